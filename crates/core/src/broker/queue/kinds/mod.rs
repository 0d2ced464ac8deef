//! The kinds of queues. All share the store, the states of messages and the consumers. They differ in which message a
//! consumer gets next, and in what happens when a message is due.
//!
//! | Kind | Delivery | A message that is due | Selected by |
//! |---|---|---|---|
//! | `in_order` | by priority and arrival | expires | default |
//! | `keyed` | as groups and tenants allow | expires | `x-message-group-header`, `x-tenant-header` |
//! | `stream` | each consumer reads all | has no due time | `x-queue-type: stream` |
//! | `waiting` | none | is routed, or checked | the internal queue of an exchange |
//! | `retained` | none; subscriptions of MQTT read a table | is skipped | the internal queue of a vhost |
//!
//! `holders` has the consumers and deliveries of all kinds.

mod holders;
mod in_order;
mod keyed;
mod retained;
mod stream;
mod waiting;

use serde::{Deserialize, Serialize};

use super::states::MessageStates;
use super::store::SegmentPosition;
use super::store::{Change, Layout};
use super::{ConsumerId, DeathReason, Effect, ProducerStats, Queue};
use super::{LastReader, Options};
use crate::broker::batch::{self, Batch, Message};
use crate::broker::role::QueueRole;
use crate::broker::trace::Event;
pub(super) use keyed::TenantShares;
pub use keyed::{GroupInfo, GroupStats, TenantInfo, TenantStats};
use keyed::{Groups, KeyedDelivery, Tenants, is_stalled};
pub use retained::{RetainedMessage, RetainedPage};
use stream::Stream;
pub use stream::{OffsetInfo, StreamStats};
use waiting::FailedResolutions;
pub use waiting::WaitingStats;

/// The state that only a leader of this kind has.
#[derive(Debug, Default)]
pub(super) enum Kind {
    #[default]
    InOrder,
    Keyed(Box<KeyedDelivery>),
    Stream(Box<Stream>),
    Waiting(Box<FailedResolutions>),
}

impl Kind {
    #[inline]
    pub(super) fn keyed(&self) -> Option<&KeyedDelivery> {
        if let Self::Keyed(keyed) = self { Some(keyed) } else { None }
    }

    #[inline]
    pub(super) fn keyed_mut(&mut self) -> Option<&mut KeyedDelivery> {
        if let Self::Keyed(keyed) = self { Some(keyed) } else { None }
    }

    #[inline]
    pub(super) fn stream(&self) -> Option<&Stream> {
        if let Self::Stream(stream) = self { Some(stream) } else { None }
    }

    #[inline]
    fn stream_mut(&mut self) -> Option<&mut Stream> {
        if let Self::Stream(stream) = self { Some(stream) } else { None }
    }

    pub(super) fn groups(&self) -> Option<&Groups> {
        self.keyed()?.groups()
    }

    #[inline]
    pub(super) fn tenants(&self) -> Option<&Tenants> {
        self.keyed()?.tenants()
    }

    #[inline]
    pub(super) fn tenants_mut(&mut self) -> Option<&mut Tenants> {
        self.keyed_mut()?.tenants_mut()
    }

    /// Notes new messages. `is_synced` says that the log has them already.
    #[inline(always)]
    pub(super) fn note_added(
        &mut self,
        options: &Options,
        first: u64,
        batch: &Batch,
        is_synced: bool,
        effects: &mut Vec<Effect>,
    ) {
        let Self::Stream(stream) = self else { return };
        stream.add(first, batch);
        // A group delivers nothing before its commit anyway.
        if options.durable && !is_synced && !options.replicated {
            stream.hide_until_synced(first, effects);
        }
    }

    /// Returns the segments that should leave memory first, unless that follows from the queue's cursor.
    pub(super) fn spill_candidates(
        &mut self,
        states: &MessageStates,
        bytes: usize,
    ) -> Option<Vec<SegmentPosition>> {
        Some(self.stream_mut()?.spill_candidates(states, bytes))
    }

    /// Returns the consumer that is furthest behind, if each has its own cursor.
    pub(super) fn last_reader(&self, states: &MessageStates, now_ms: u64) -> Option<LastReader> {
        self.stream()?.last_reader(states, now_ms)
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
    /// A policy has changed tenants or groups, and waits until the queue is empty.
    pub is_policy_waiting: bool,
    /// See [`Queue::pending_commits`].
    pub pending_commits: u64,
}

impl Queue {
    /// Whether the queue has tables, may get them, or is in a grace period. Other queues skip a few steps of each command.
    #[inline]
    #[must_use]
    pub fn has_features(&self) -> bool {
        self.options.uses_features()
            || self.states.store.has_tables()
            || self.consumers.grace_ends_at_ms.is_some()
    }

    /// Makes the layout and the kind follow the options, after a recovery or a change of the policy.
    pub(super) fn configure_kind(&mut self, now_ms: u64) {
        self.configure_layout();
        let (layout, groups) = (self.states.store.layout(), self.options.features().groups.clone());
        self.kind = match std::mem::take(&mut self.kind) {
            kind @ (Kind::Stream(_) | Kind::Waiting(_)) => kind,
            _ if layout.is_stream => Kind::Stream(Box::default()),
            _ if self.options.role.serves_exchange() => Kind::Waiting(Box::default()),
            _ if groups.is_none() && layout.tenants.is_none() => {
                self.states.watch.stop();
                Kind::InOrder
            }
            old => {
                let mut keyed = if let Kind::Keyed(keyed) = old { keyed } else { Box::default() };
                keyed.configure(groups, self.options.features().limits.tenant_rate, &mut self.states, now_ms);
                Kind::Keyed(keyed)
            }
        };
        self.with_stream(Stream::configure);
    }

    /// Changes the way in which new messages get their lanes, as far as no order can break.
    ///
    /// Order holds only within a lane. Suppose that "created" waits in the queue, a policy adds tenants, and "paid"
    /// arrives for the same tenant. It gets a lane of its own, and is delivered first. The same happens if tenants are
    /// removed, or if a queue begins to respect the priorities that it has ignored for its groups. So these changes wait
    /// until the queue is empty. Ignoring priorities is safe at any time, because new messages then follow all others.
    fn configure_layout(&mut self) {
        let (settings, current) = (self.options.features(), self.states.store.layout());
        let ignores_priorities = settings.groups.is_some() && self.options.priorities.is_some();
        let wanted = Layout {
            is_stream: settings.stream.is_some(),
            ignores_priorities,
            tenants: settings.tenants.clone(),
        };
        let mut next = wanted.clone();
        if !self.states.store.is_empty() {
            next.ignores_priorities |= current.ignores_priorities;
            if current.tenants.as_ref().map(|it| &it.key) != wanted.tenants.as_ref().map(|it| &it.key) {
                next.tenants.clone_from(&current.tenants);
            }
        }
        self.is_layout_waiting = next != wanted;
        if next != *current {
            self.states.store.record(&Change::Configure(next));
        }
    }

    /// Returns new messages as this queue stores them: persistent if it stores all, and in a stream without a due time.
    /// A queue that does not store all messages is no stream either, so it may skip this.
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

    /// Delivers ready messages as far as consumers have capacity.
    #[inline(always)]
    pub(super) fn serve_consumers(&mut self, effects: &mut Vec<Effect>) {
        if self.has_overdue_messages || self.are_deliveries_recovering {
            return;
        }
        if self.options.is_replaced() {
            self.turn_clients_away(effects);
        }
        self.consumers.begin_round(self.states.unacked());
        match self.kind {
            Kind::InOrder => self.serve_in_order(effects),
            Kind::Keyed(_) => self.serve_by_key(effects),
            // The readers of a stream take their turns once, at the end of the command.
            Kind::Stream(_) | Kind::Waiting(_) => {}
        }
    }

    #[inline(never)]
    fn serve_by_key(&mut self, effects: &mut Vec<Effect>) {
        let mut kind = std::mem::take(&mut self.kind);
        kind.keyed_mut().into_iter().for_each(|keyed| keyed.serve(self, effects));
        self.kind = kind;
    }

    /// Handles a message whose time has come. Unacknowledged messages do not expire (RabbitMQ: Time-To-Live).
    pub(super) fn expire_ready(&mut self, seq: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        match self.kind {
            _ if !self.states.is_ready(seq) => {}
            Kind::Waiting(_) if self.options.role == QueueRole::HalfMessages => {
                self.check_half_message(seq, now_ms, effects);
            }
            Kind::Waiting(_) => {
                if self.options.replicated {
                    self.log_release(seq);
                }
                self.dead_letters.remove_ready(&mut self.states, seq, DeathReason::Due, effects);
            }
            Kind::InOrder | Kind::Keyed(_) => {
                self.states.trace(&self.options, Event::Expired, seq, effects);
                self.dead_letters.remove_ready(&mut self.states, seq, DeathReason::Expired, effects);
            }
            Kind::Stream(_) => debug_assert!(false, "only retention removes messages from a stream"),
        }
    }

    /// Does the work of features that precedes each command.
    pub(super) fn before_command(&mut self, now_ms: u64) {
        if self.is_layout_waiting && self.states.store.is_empty() {
            self.configure_kind(now_ms);
        }
        if let Some(keyed) = self.kind.keyed_mut() {
            keyed.set_time(now_ms);
        }
        if self.states.store.tables().has_old_outcomes(now_ms) {
            self.states.store.record(&Change::ForgetOutcomes(now_ms));
        }
    }

    /// Does the work of features that follows each command.
    pub(super) fn after_command(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let may_deliver = self.may_deliver();
        self.with_stream(|stream, queue| stream.work(queue, may_deliver, now_ms, effects));
        if let Some(keyed) = self.kind.keyed_mut() {
            keyed.update(&mut self.states);
        }
        if let Some(watch) = &mut self.producers {
            watch.report(self.states.store.tables().producers(), now_ms, effects);
        }
        self.consumers.throttle.log(&mut self.states.store);
        if let Some(tenants) = self.kind.tenants_mut() {
            tenants.limits.log(&mut self.states.store);
        }
        self.ask_about_promises(now_ms, effects);
        self.forget_ids(usize::MAX);
        self.check_grace_period(now_ms);
    }

    /// Returns when a feature needs the next tick.
    #[inline]
    pub(super) fn features_due_at_ms(&self) -> Option<u64> {
        if !self.has_features() {
            return None;
        }
        let has_keyed_work =
            self.kind.keyed().is_some_and(KeyedDelivery::has_more) && !self.has_overdue_messages;
        if self.pending_start.is_some()
            || has_keyed_work
            || self.is_layout_waiting && self.states.store.is_empty()
        {
            return Some(0);
        }
        let stream_ms = self.kind.stream().map(|stream| stream.due_at_ms(self.may_deliver()));
        stream_ms
            .into_iter()
            .chain(self.next_token_ms())
            .chain(self.next_question_ms())
            .chain(self.consumers.grace_ends_at_ms)
            .chain(self.producers.as_ref().and_then(|watch| watch.due_at_ms()))
            .min()
    }

    /// Returns when a rate limit allows the next delivery, if a message and a consumer are waiting for that.
    fn next_token_ms(&self) -> Option<u64> {
        let is_waiting = self.states.ready() > 0 && self.has_ready_consumer() && !self.has_overdue_messages;
        let of_tenants = || self.kind.tenants()?.limits.next_token_ms();
        self.consumers.throttle.next_token_ms().or_else(of_tenants).filter(|_| is_waiting)
    }

    /// Whether a consumer with capacity may get more messages when the queue has done its pending work.
    pub(super) fn has_slow_messages_for(&self, id: ConsumerId, is_loading: impl FnOnce() -> bool) -> bool {
        self.may_deliver()
            && match &self.kind {
                Kind::Stream(stream) => stream.is_behind(id, &self.states),
                Kind::Keyed(keyed) if keyed.has_more() => true,
                _ => {
                    self.states.ready() > 0
                        && (self.has_overdue_messages
                            || self.states.do_deliveries_await_mark()
                            || is_loading())
                }
            }
    }

    fn may_deliver(&self) -> bool {
        !self.options.paused && !self.are_deliveries_recovering
    }

    /// Lets the stream work on the rest of the queue. Returns `None` if the queue is of another kind.
    #[inline]
    fn with_stream<T>(&mut self, work: impl FnOnce(&mut Stream, &mut Self) -> T) -> Option<T> {
        self.kind.stream()?;
        let mut kind = std::mem::take(&mut self.kind);
        let result = kind.stream_mut().map(|stream| work(stream, self));
        self.kind = kind;
        result
    }

    /// Returns `None` if the queue uses no feature. `to_unix_ms` converts times of the node for operators.
    #[must_use]
    pub fn feature_stats(&self, now_ms: u64, to_unix_ms: &dyn Fn(u64) -> u64) -> Option<Box<FeatureStats>> {
        let Self { options, states, kind, .. } = self;
        let failed = if let Kind::Waiting(failed) = kind { Some(&**failed) } else { None };
        self.has_features().then(|| {
            Box::new(FeatureStats {
                stream: kind.stream().map(|stream| stream.stats(states, to_unix_ms)),
                groups: kind.groups().map(|groups| groups.stats(states, is_stalled(states, options))),
                tenants: kind.tenants().map(|tenants| tenants.stats(states, now_ms)),
                producers: self.producer_stats(),
                waiting: options
                    .role
                    .serves_exchange()
                    .then(|| WaitingStats::new(states, failed, to_unix_ms)),
                is_policy_waiting: self.is_layout_waiting,
                pending_commits: self.pending_commits(),
            })
        })
    }
}
