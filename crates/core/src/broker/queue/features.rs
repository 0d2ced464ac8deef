//! The places where optional features join in a command. A queue without them pays one branch at each place.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::keyed::{GroupStats, KeyedDelivery, TenantStats, is_stalled};
use super::migration::MigratedItem;
use super::named::{FailedResolutions, NamedMessages, WaitingStats};
use super::producers::{ProducerStats, Producers, SequenceChecker, Sequences};
use super::stream::{Stream, StreamQueue, StreamStats, accepts_name, offset_of};
use super::tables::Change;
use super::ways::Way;
use super::{Effect, OffsetInfo, Operation, OperationResult, Queue, QueueCommand, Settlement};
use crate::broker::arguments::StreamStart;
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::exit::Exit;
use crate::broker::trace::Event;

/// State that a leader derives from its messages and tables. Followers have none.
#[derive(Debug, Default)]
pub(super) struct FeatureState {
    pub(super) stream: Option<Box<Stream>>,
    pub(super) keyed: Option<Box<KeyedDelivery>>,
    pub(super) sequences: Option<Box<SequenceChecker>>,
    pub(super) failed_resolutions: Option<Box<FailedResolutions>>,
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
    /// Whether the queue has tables or may get them.
    #[inline]
    #[must_use]
    pub fn has_features(&self) -> bool {
        self.options.features.is_some() || self.tables.exist() || self.options.is_delay_queue
    }

    /// Postpones [`Self::configure_features`] to the next command, because only a leader may change tables.
    pub(super) fn reconfigure_features(&mut self) {
        self.are_features_outdated = self.options.features.is_some() || self.tables.exist();
    }

    pub(super) fn configure_features(&mut self, now_ms: u64) {
        self.are_features_outdated = false;
        if let Some(settings) = self.options.settings().stream {
            self.features.stream.get_or_insert_default();
            self.with_stream(|stream, queue| stream.configure(queue, settings.initial_offset));
        }
        self.features.configure_keyed(&mut self.states, &self.options, &mut self.tables, now_ms);
        self.sequences().configure(now_ms);
    }

    /// Returns the command that is left for the queue itself.
    pub(super) fn before_command(
        &mut self,
        mut command: QueueCommand,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> QueueCommand {
        if self.are_features_outdated {
            self.configure_features(now_ms);
        }
        self.features.set_time(now_ms);
        self.tables.forget_old_outcomes(&mut self.states, &self.options, now_ms);
        self.check_stored_publishes(effects);
        if command.new_messages().is_some() {
            return command;
        }
        if self.options.is_stream() {
            let rest = self.with_stream(|stream, queue| stream.execute(queue, command, now_ms, effects));
            return rest.unwrap_or(QueueCommand::Tick);
        }
        let (event, ranges) = match command {
            QueueCommand::Settle(Settlement::Ack | Settlement::Migrate, _, ref ranges) => {
                (Event::Acknowledged, ranges)
            }
            QueueCommand::Settle(Settlement::Reject, _, ref ranges) => (Event::Rejected, ranges),
            QueueCommand::Settle(_, _, ref ranges) => (Event::Requeued, ranges),
            QueueCommand::DeadLettered(ref seqs, Exit::DeadLettered) => {
                for seq in seqs.iter().filter(|seq| self.states.withheld().contains(seq)) {
                    self.states.messages.trace(&self.options, Event::DeadLettered, *seq, effects);
                }
                return command;
            }
            QueueCommand::Purge => {
                if let Some(groups) = self.features.groups() {
                    groups.all_states_changed(&mut self.states);
                }
                return command;
            }
            _ => return command,
        };
        let is_counted = self.features.tenants().is_some() || self.options.settings().is_traced;
        if is_counted || self.features.keyed.is_some() {
            for seq in self.states.messages.delivered_seqs(ranges) {
                self.states.watch.state_changed(seq);
                if is_counted && self.states.is_unacked(seq) {
                    if let Some(tenants) = self.features.tenants_mut() {
                        tenants.end_delivery(seq);
                    }
                    self.states.messages.trace(&self.options, event, seq, effects);
                }
            }
        }
        command
    }

    pub(super) fn after_command(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let may_deliver = self.may_deliver();
        self.with_stream(|stream, queue| stream.work(queue, may_deliver, now_ms, effects));
        if let Some(keyed) = &mut self.features.keyed {
            keyed.update(&mut self.states);
        }
        if let Some(checker) = &mut self.features.sequences {
            checker.report(self.tables.producers(), now_ms, effects);
        }
        self.tables.log_changes(effects);
    }

    /// Returns when a feature needs the next tick.
    #[inline]
    pub(super) fn features_due_at_ms(&self) -> Option<u64> {
        if !self.has_features() {
            return None;
        }
        let has_keyed_work = self.features.keyed.as_ref().is_some_and(|keyed| keyed.has_more());
        if self.are_features_outdated || has_keyed_work && !self.has_overdue_messages {
            return Some(0);
        }
        let stream_ms = self.features.stream.as_ref().map(|stream| stream.due_at_ms(self.may_deliver()));
        let gaps_ms = self.features.sequences.as_ref().and_then(|checker| checker.due_at_ms());
        stream_ms.into_iter().chain(gaps_ms).min()
    }

    /// Returns new messages as this queue stores them: persistent if it stores all, and in a stream without a due time.
    /// Every way into the queue passes here.
    #[inline]
    pub(super) fn adapt_batch(&self, batch: Batch) -> Batch {
        let messages = batch::messages(&batch.records);
        if self.options.is_stream() && messages.clone().any(|message| message.due_at_ms.is_some()) {
            let kept = messages.map(|message| Message { due_at_ms: None, persistent: true, ..message });
            return Batch { publisher: batch.publisher, ..Batch::of(kept) };
        }
        drop(messages);
        if self.options.stores_all() { batch.into_persistent() } else { batch }
    }

    /// Handles messages that were just added, before they are logged.
    pub(super) fn on_arrival(&mut self, first: u64, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.options.is_delay_queue {
            self.states.messages.index_names(first, batch);
        }
        self.with_stream(|stream, _| stream.add(first, batch));
        self.sequences().record_batch(batch, now_ms);
        if self.options.settings().is_traced {
            (first..first + u64::from(batch.count))
                .for_each(|seq| self.states.messages.trace(&self.options, Event::Routed, seq, effects));
        }
    }

    /// Enqueues messages that come from a job, a rescue or a backup. These ways skip deduplication, but the first
    /// resolution of a transaction is final. A second half message with a resolved ID could never be resolved again, so
    /// one whose ID is pending or resolved is dropped, as if it were published.
    pub(super) fn admit_from_operator(
        &mut self,
        way: Way,
        mut rest: Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.options.settings().transactions.is_none() {
            return self.admit(way, &rest, 0, now_ms, effects);
        }
        let count = rest.count;
        while rest.count > 0 {
            let position = count - rest.count;
            let run = self.named().split_new_half_messages(&mut rest);
            if run.count > 0 {
                self.admit(way, &run, position, now_ms, effects);
            } else {
                let mut is_first = true;
                let repeated = rest.split_while(|_| std::mem::take(&mut is_first));
                self.states.messages.pass_through(Exit::Duplicate, repeated.count.into());
                effects.push(Effect::DuplicatesDropped);
            }
        }
    }

    /// Returns the stored offsets of a stream, also of one that has not executed a command yet.
    #[must_use]
    pub fn stream_offsets(&self, now_ms: u64) -> Option<Vec<OffsetInfo>> {
        let idle = Stream::default();
        let stream = self.features.stream.as_deref().unwrap_or(&idle);
        self.options.is_stream().then(|| stream.offsets(&self.states, &self.tables, now_ms))
    }

    fn may_deliver(&self) -> bool {
        !self.options.paused && !self.are_deliveries_recovering
    }

    /// Returns `None` if the queue is not the leader of a stream.
    fn with_stream<T>(&mut self, work: impl FnOnce(&mut Stream, &mut StreamQueue<'_>) -> T) -> Option<T> {
        let Self { options, states, consumers, counters, tables, features, .. } = self;
        let stream = features.stream.as_mut()?;
        Some(work(stream, &mut StreamQueue { options, states, consumers, counters, tables }))
    }

    pub(super) fn named(&mut self) -> NamedMessages<'_> {
        let Self { options, states, tables, dead_letters, features, .. } = self;
        let failed_resolutions = &mut features.failed_resolutions;
        NamedMessages { options, states, tables, dead_letters, failed_resolutions }
    }

    pub(super) fn sequences(&mut self) -> Sequences<'_> {
        let Self { options, states, tables, features, .. } = self;
        Sequences { options, states, tables, state: &mut features.sequences }
    }

    /// Returns `None` if the queue uses no feature. `to_unix_ms` converts times of the node for operators.
    #[must_use]
    pub fn feature_stats(&self, now_ms: u64, to_unix_ms: &dyn Fn(u64) -> u64) -> Option<Box<FeatureStats>> {
        let Self { options, states, features, .. } = self;
        self.has_features().then(|| {
            let sequences = features.sequences.as_ref().zip(self.tables.producers());
            let failed = features.failed_resolutions.as_deref();
            Box::new(FeatureStats {
                stream: features.stream.as_ref().map(|stream| stream.stats(states, to_unix_ms)),
                groups: features.groups().map(|groups| groups.stats(states, is_stalled(states, options))),
                tenants: features.tenants().map(|tenants| tenants.stats(states, now_ms)),
                producers: sequences
                    .map(|(checker, producers)| checker.stats(producers, options.detects_gaps())),
                waiting: options.is_delay_queue.then(|| WaitingStats::new(states, failed, to_unix_ms)),
            })
        })
    }

    /// Whether the stream can store an offset under this name.
    #[must_use]
    pub fn accepts_consumer_name(&self, name: &str) -> bool {
        accepts_name(&self.tables, name)
    }

    /// Executes an operation and appends its effects. `records` answer [`OperationResult::NeedsRecords`].
    /// `to_unix_ms` converts the times in the result. The caller sends [`QueueCommand::Tick`] before and after it.
    pub fn operate(
        &mut self,
        operation: Operation,
        records: Vec<(u64, Bytes)>,
        now_ms: u64,
        to_unix_ms: &dyn Fn(u64) -> u64,
        effects: &mut Vec<Effect>,
    ) -> OperationResult {
        use OperationResult as Result;
        let result = match operation {
            Operation::Statistics => self.feature_stats(now_ms, to_unix_ms).map(Result::Statistics),
            Operation::Locate { since_ms, tenant } => {
                let since = since_ms.filter(|_| self.options.is_stream()).map(StreamStart::TimeMs);
                let all = since.map_or(0, |since| offset_of(&self.states, since))..u64::MAX;
                let of_tenant = tenant.and_then(|name| self.features.tenants()?.seqs_of(&self.states, &name));
                Some(Result::Range(of_tenant.unwrap_or(all)))
            }
            Operation::Offsets => self.stream_offsets(now_ms).map(Result::Offsets),
            Operation::SetOffset(name, start) => {
                self.with_stream(|stream, queue| stream.set_offset(queue, name, start, now_ms))
            }
            Operation::Groups(count) => self
                .features
                .groups_mut()
                .map(|groups| Result::Groups(groups.list(&mut self.states, count, to_unix_ms))),
            Operation::Tenants(count) => self
                .features
                .tenants()
                .map(|tenants| Result::Tenants(tenants.list(&self.states, count, now_ms))),
            Operation::Producers(count) => self.tables.producers().map(|producers| {
                Result::Producers(producers.list(count, self.options.detects_gaps(), now_ms, to_unix_ms))
            }),
            Operation::Producer(name) => {
                let producer = self.tables.producers().and_then(|producers| {
                    producers.describe(name.as_bytes(), self.options.detects_gaps(), now_ms, to_unix_ms)
                });
                producer.map(|producer| Result::Producers(vec![producer]))
            }
            Operation::ForgetProducer(name) => {
                self.sequences().forget_producer(name.into()).then_some(Result::Done(1))
            }
            Operation::ReleaseRetries(seqs) => {
                Some(Result::Done(self.settling().release_retries(&seqs, now_ms, effects)))
            }
            Operation::Cancel(id) => {
                Some(self.named().request_by_operator(Role::Cancel, &id, now_ms, effects))
            }
            Operation::Commit(id) => {
                Some(self.named().request_by_operator(Role::Commit, &id, now_ms, effects))
            }
            Operation::Rollback(id) => {
                Some(self.named().request_by_operator(Role::Rollback, &id, now_ms, effects))
            }
            Operation::Reschedule(id, _) | Operation::Check(id) if records.is_empty() => {
                Some(self.named().find_waiting(&id))
            }
            Operation::Reschedule(_, delay_ms) => {
                Some(Result::Done(self.reschedule(&records, delay_ms, now_ms, effects)))
            }
            Operation::Check(_) => Some(self.named().check_now(records, effects)),
            Operation::Seal => Some(self.seal()),
        };
        result.unwrap_or(Result::NotFound)
    }

    fn seal(&mut self) -> OperationResult {
        self.tables.change(&mut self.states, &self.options, Change::Seal);
        if self.states.reservations.iter().next().is_some() {
            return OperationResult::Conflict("a commit is in progress".to_owned());
        }
        let producers = self.tables.producers().into_iter().flat_map(Producers::iter);
        let producers = producers.map(|(name, known)| MigratedItem::Producer(name.to_vec(), known.clone()));
        let (mut records, mut header) = (Vec::new(), Vec::new());
        for item in
            self.ids.export(&self.states, &self.options).chain(producers).chain([MigratedItem::EndOfIds])
        {
            item.to_message(&mut header, &[]).encode(&mut records);
        }
        OperationResult::Sealed(records)
    }

    /// Returns how many of the messages were still waiting.
    fn reschedule(
        &mut self,
        records: &[(u64, Bytes)],
        delay_ms: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        let mut count = 0;
        for (seq, record) in records {
            if let Some(copy) = self.named().reschedule(*seq, record, delay_ms, now_ms) {
                self.enqueue_copy(&copy, now_ms, effects);
                count += 1;
            }
        }
        count
    }
}
