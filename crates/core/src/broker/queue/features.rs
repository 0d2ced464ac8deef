//! The places where optional features join in a command. A queue without them pays one branch at each place.

use serde::{Deserialize, Serialize};

use super::keyed::{GroupStats, KeyedDelivery, TenantStats};
use super::named::{FailedResolutions, WaitingStats};
use super::producers::{ProducerStats, SequenceChecker};
use super::stream::{Stream, StreamStats};
use super::{Effect, Queue, QueueCommand};
use crate::broker::arguments::Features;
use crate::broker::batch::{self, Batch, Message};
use crate::broker::trace::Event;

/// State that a leader derives from its messages and tables. Followers have none.
#[derive(Debug, Default)]
pub(super) struct FeatureState {
    pub(super) stream: Option<Box<Stream>>,
    pub(super) keyed: Option<Box<KeyedDelivery>>,
    pub(super) sequences: Option<Box<SequenceChecker>>,
    pub(super) failed_resolutions: Option<Box<FailedResolutions>>,
    /// The log or the check queue cannot take more transaction checks.
    pub(super) are_checks_paused: bool,
    /// The state must be adapted to the options before the next command.
    is_outdated: bool,
}

impl FeatureState {
    /// Whether a feature chooses the messages for consumers.
    #[inline]
    pub(super) fn delivers(&self) -> bool {
        self.stream.is_some() || self.keyed.is_some()
    }
}

/// Statistics of the features that a queue uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FeatureStats {
    pub stream: Option<StreamStats>,
    pub groups: Option<GroupStats>,
    pub tenants: Option<TenantStats>,
    pub producers: Option<ProducerStats>,
    /// Present in the queues of exchanges.
    pub waiting: Option<WaitingStats>,
}

impl Queue {
    #[inline]
    pub(super) fn settings(&self) -> &Features {
        Features::or_none(self.options.features.as_deref())
    }

    /// Whether the queue has tables or may get them.
    #[inline]
    #[must_use]
    pub fn has_features(&self) -> bool {
        self.options.features.is_some() || self.tables.is_some() || self.options.is_delay_queue
    }

    /// Postpones [`Self::configure_features`] to the next command, because only a leader may change tables.
    pub(super) fn reconfigure_features(&mut self) {
        self.features.is_outdated = self.options.features.is_some() || self.tables.is_some();
    }

    pub(super) fn configure_features(&mut self, now_ms: u64) {
        self.features.is_outdated = false;
        self.configure_stream();
        self.configure_keyed(now_ms);
        self.configure_sequences(now_ms);
    }

    /// Returns the command that is left for the queue itself.
    pub(super) fn before_command(
        &mut self,
        command: QueueCommand,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> QueueCommand {
        if self.features.is_outdated {
            self.configure_features(now_ms);
        }
        self.features.set_time(now_ms);
        let (event, ranges) = match command {
            QueueCommand::Enqueue(batch) => return QueueCommand::Enqueue(self.adapt_batch(batch)),
            QueueCommand::EnqueueMoved(batch) => return QueueCommand::EnqueueMoved(self.adapt_batch(batch)),
            QueueCommand::EnqueueDeadLetters(batch) => {
                return QueueCommand::EnqueueDeadLetters(self.adapt_batch(batch));
            }
            _ if self.is_stream() => {
                let rest = self.with_stream(|stream, queue| stream.execute(queue, command, now_ms, effects));
                return rest.unwrap_or(QueueCommand::Tick);
            }
            QueueCommand::Ack(_, ref ranges) => (Event::Acknowledged, ranges),
            QueueCommand::Reject(_, ref ranges) => (Event::Rejected, ranges),
            QueueCommand::Requeue(_, ref ranges) | QueueCommand::Fail(_, ref ranges) => {
                (Event::Requeued, ranges)
            }
            QueueCommand::DeadLettered(seq) if self.withheld.contains(&seq) => {
                self.trace(Event::DeadLettered, seq, effects);
                return command;
            }
            QueueCommand::Purge => {
                self.features.all_states_changed();
                return command;
            }
            _ => return command,
        };
        if self.features.keyed.is_some() || self.settings().is_traced {
            for seq in self.delivered_seqs(ranges) {
                self.features.state_changed(seq);
                if self.is_unacked(seq) {
                    self.features.end_delivery(seq);
                    self.trace(event, seq, effects);
                }
            }
        }
        command
    }

    pub(super) fn after_command(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        self.with_stream(|stream, queue| stream.work(queue, now_ms, effects));
        self.update_keyed();
        self.report_gaps(now_ms, effects);
        self.log_table_changes(effects);
    }

    /// Returns when a feature needs the next tick.
    #[inline]
    pub(super) fn features_due_at_ms(&self) -> Option<u64> {
        if !self.has_features() {
            return None;
        }
        if self.features.is_outdated || self.has_keyed_work() {
            return Some(0);
        }
        let stream_ms = self.features.stream.as_ref().map(|stream| stream.due_at_ms(self));
        stream_ms
            .into_iter()
            .chain(self.features.sequences.as_ref().and_then(|checker| checker.due_at_ms()))
            .min()
    }

    /// Messages in streams do not expire. They are all persistent, and so are those whose sequence numbers are
    /// remembered.
    pub(super) fn adapt_batch(&self, batch: Batch) -> Batch {
        let messages = batch::messages(&batch.records);
        if self.is_stream() && messages.clone().any(|message| message.due_at_ms.is_some()) {
            let kept = messages.map(|message| Message { due_at_ms: None, persistent: true, ..message });
            return Batch { publisher: batch.publisher, ..Batch::of(kept) };
        }
        drop(messages);
        if self.is_stream() || self.settings().producers.is_some() { batch.into_persistent() } else { batch }
    }

    /// Handles messages that were just added, before they are logged.
    pub(super) fn on_arrival(&mut self, first: u64, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.options.is_delay_queue {
            self.messages.index_names(first, batch);
        }
        self.with_stream(|stream, _| stream.add(first, batch));
        self.record_sequences(batch, now_ms);
        if self.settings().is_traced {
            (first..first + u64::from(batch.count)).for_each(|seq| self.trace(Event::Routed, seq, effects));
        }
    }

    #[inline]
    pub(super) fn trace(&self, event: Event, seq: u64, effects: &mut Vec<Effect>) {
        if self.settings().is_traced {
            let record = self.segment_of(seq).and_then(|segment| segment.share_record(seq));
            effects.push(Effect::Trace(event, seq, record));
        }
    }

    /// Returns `None` if the queue uses no feature. `to_unix_ms` converts times of the node for operators.
    #[must_use]
    pub fn feature_stats(&self, now_ms: u64, to_unix_ms: &dyn Fn(u64) -> u64) -> Option<Box<FeatureStats>> {
        self.has_features().then(|| {
            Box::new(FeatureStats {
                stream: self.features.stream.as_ref().map(|stream| stream.stats(self, to_unix_ms)),
                groups: self.group_stats(),
                tenants: self.tenant_stats(now_ms),
                producers: self.producer_stats(),
                waiting: self.options.is_delay_queue.then(|| self.waiting_stats(to_unix_ms)),
            })
        })
    }
}
