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

pub(super) mod holders;
pub(super) mod in_order;
mod keyed;
pub(super) mod retained;
pub(super) mod stream;
pub(super) mod waiting;

use serde::{Deserialize, Serialize};

use super::states::MessageStates;
use super::store::{Change, Layout, SegmentPosition};
use super::{ConsumerId, DeathReason, Effect, LastReader, Options, ProducerStats};
use crate::batch::{self, Batch, Message};
use crate::debug_unreachable;
use crate::queue::core::Core;
use crate::queue::deletion::grace_period;
use crate::queue::incoming::{duplicates, producers};
use crate::queue::kinds::waiting::half_messages;
use crate::queue::transactions::{commits, prepared};
use crate::role::QueueRole;
use crate::trace::Event;
pub(super) use keyed::TenantShares;
pub use keyed::{GroupInfo, GroupStats, TenantInfo, TenantStats};
use keyed::{KeyedDelivery, MessageGroups, Tenants, is_stalled};
pub use retained::{MarkerAction, MarkerRequest, RetainedMessage, RetainedPage};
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

    pub(super) fn groups(&self) -> Option<&MessageGroups> {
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

    /// Makes the layout and the kind follow the options, after a recovery or a change of the policy.
    pub(super) fn configure(&mut self, core: &mut Core, now_ms: u64) {
        configure_layout(core);
        let (layout, groups) = (core.states.store.layout(), core.options.features().groups.clone());
        match self {
            Self::Stream(_) | Self::Waiting(_) => {}
            _ if layout.is_stream => *self = Self::Stream(Box::default()),
            _ if core.options.role.serves_exchange() => *self = Self::Waiting(Box::default()),
            _ if groups.is_none() && layout.tenants.is_none() => {
                core.states.watch.stop();
                *self = Self::InOrder;
            }
            Self::InOrder => *self = Self::Keyed(Box::default()),
            Self::Keyed(_) => {}
        }
        match self {
            Self::Keyed(keyed) => {
                keyed.configure(groups, core.options.features().limits.tenant_rate, &mut core.states, now_ms);
            }
            Self::Stream(stream) => stream.configure(core),
            Self::InOrder | Self::Waiting(_) => {}
        }
    }

    /// Delivers ready messages as far as consumers have capacity.
    #[inline(always)]
    pub(super) fn serve_consumers(&mut self, core: &mut Core, effects: &mut Vec<Effect>) {
        if core.has_overdue_messages || core.are_deliveries_recovering {
            return;
        }
        core.consumers.begin_round(core.states.unacked());
        match self {
            Self::InOrder => in_order::serve(core, effects),
            Self::Keyed(keyed) => keyed.serve(core, effects),
            // The readers of a stream take their turns once, at the end of the command.
            Self::Stream(_) | Self::Waiting(_) => {}
        }
    }

    /// Handles a message whose time has come. Unacknowledged messages do not expire (RabbitMQ: Time-To-Live).
    pub(super) fn expire_ready(&mut self, core: &mut Core, seq: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        match self {
            _ if !core.states.is_ready(seq) => {}
            Self::Waiting(_) if core.options.role == QueueRole::HalfMessages => {
                half_messages::check(core, self, seq, now_ms, effects);
            }
            Self::Waiting(_) => {
                if core.options.replicated {
                    waiting::log_release(core, seq);
                }
                core.dead_letters.remove_ready(&mut core.states, seq, DeathReason::Due, effects);
            }
            Self::InOrder | Self::Keyed(_) => {
                core.states.trace(&core.options, Event::Expired, seq, effects);
                core.dead_letters.remove_ready(&mut core.states, seq, DeathReason::Expired, effects);
            }
            Self::Stream(_) => debug_unreachable!("only retention removes messages from a stream"),
        }
    }

    /// Does the work of features that precedes each command.
    pub(super) fn before_command(&mut self, core: &mut Core, now_ms: u64) {
        if core.is_layout_waiting && core.states.store.is_empty() {
            self.configure(core, now_ms);
        }
        if let Some(keyed) = self.keyed_mut() {
            keyed.set_time(now_ms);
        }
        if core.states.store.tables().has_old_outcomes(now_ms) {
            core.states.store.record(&Change::ForgetOutcomes(now_ms));
        }
    }

    /// Does the work of features that follows each command.
    pub(super) fn after_command(&mut self, core: &mut Core, now_ms: u64, effects: &mut Vec<Effect>) {
        if let Some(stream) = self.stream_mut() {
            stream.work(core, core.may_deliver(), now_ms, effects);
        }
        if let Some(keyed) = self.keyed_mut() {
            keyed.update(&mut core.states);
        }
        if let Some(watch) = &mut core.producers {
            watch.report(core.states.store.tables().producers(), now_ms, effects);
        }
        core.consumers.throttle.log(&mut core.states.store);
        if let Some(tenants) = self.tenants_mut() {
            tenants.limits.log(&mut core.states.store);
        }
        prepared::ask_for_outcomes(core, now_ms, effects);
        duplicates::forget_ids(core, usize::MAX);
        grace_period::check(core, now_ms);
    }

    /// Returns when a feature needs the next tick.
    #[inline]
    pub(super) fn features_due_at_ms(&self, core: &Core) -> Option<u64> {
        if !core.has_features() {
            return None;
        }
        let has_keyed_work = self.keyed().is_some_and(KeyedDelivery::has_more) && !core.has_overdue_messages;
        if core.pending_start.is_some()
            || has_keyed_work
            || core.is_layout_waiting && core.states.store.is_empty()
        {
            return Some(0);
        }
        let stream_ms = self.stream().map(|stream| stream.due_at_ms(core.may_deliver()));
        stream_ms
            .into_iter()
            .chain(self.next_token_ms(core))
            .chain(prepared::next_question_ms(core))
            .chain(core.consumers.grace_ends_at_ms)
            .chain(core.producers.as_ref().and_then(|watch| watch.due_at_ms()))
            .min()
    }

    /// Returns when a rate limit allows the next delivery, if a message and a consumer are waiting for that.
    fn next_token_ms(&self, core: &Core) -> Option<u64> {
        let is_waiting = core.states.ready() > 0 && core.has_ready_consumer() && !core.has_overdue_messages;
        let of_tenants = || self.tenants()?.limits.next_token_ms();
        core.consumers.throttle.next_token_ms().or_else(of_tenants).filter(|_| is_waiting)
    }

    /// Whether a consumer with capacity may get more messages when the queue has done its pending work.
    pub(super) fn has_slow_messages_for(
        &self,
        core: &Core,
        id: ConsumerId,
        is_loading: impl FnOnce() -> bool,
    ) -> bool {
        core.may_deliver()
            && match self {
                Self::Stream(stream) => stream.is_behind(id, &core.states),
                Self::Keyed(keyed) if keyed.has_more() => true,
                _ => {
                    core.states.ready() > 0
                        && (core.has_overdue_messages
                            || core.states.do_deliveries_await_mark()
                            || is_loading())
                }
            }
    }

    /// Returns `None` if the queue uses no feature.
    pub(super) fn feature_stats(
        &self,
        core: &Core,
        now_ms: u64,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Option<Box<FeatureStats>> {
        let (options, states) = (&core.options, &core.states);
        let failed = if let Self::Waiting(failed) = self { Some(&**failed) } else { None };
        core.has_features().then(|| {
            Box::new(FeatureStats {
                stream: self.stream().map(|stream| stream.stats(states, to_unix_ms)),
                groups: self.groups().map(|groups| groups.stats(states, is_stalled(states, options))),
                tenants: self.tenants().map(|tenants| tenants.stats(states, now_ms)),
                producers: producers::stats(core),
                waiting: options
                    .role
                    .serves_exchange()
                    .then(|| WaitingStats::new(states, failed, to_unix_ms)),
                is_policy_waiting: core.is_layout_waiting,
                pending_commits: commits::pending_commits(core),
            })
        })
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
    /// See [`Queue::pending_commits`](crate::queue::Queue::pending_commits).
    pub pending_commits: u64,
}

/// Changes the way in which new messages get their lanes, as far as no order can break.
///
/// Order holds only within a lane. Suppose that "created" waits in the queue, a policy adds tenants, and "paid"
/// arrives for the same tenant. It gets a lane of its own, and is delivered first. The same happens if tenants are
/// removed, or if a queue begins to respect the priorities that it has ignored for its groups. So these changes wait
/// until the queue is empty. Ignoring priorities is safe at any time, because new messages then follow all others.
fn configure_layout(core: &mut Core) {
    let (settings, current) = (core.options.features(), core.states.store.layout());
    let ignores_priorities = settings.groups.is_some() && core.options.priorities.is_some();
    let wanted = Layout {
        is_stream: settings.stream.is_some(),
        ignores_priorities,
        tenants: settings.tenants.clone(),
    };
    let mut next = wanted.clone();
    if !core.states.store.is_empty() {
        next.ignores_priorities |= current.ignores_priorities;
        if current.tenants.as_ref().map(|it| &it.key) != wanted.tenants.as_ref().map(|it| &it.key) {
            next.tenants.clone_from(&current.tenants);
        }
    }
    core.is_layout_waiting = next != wanted;
    if next != *current {
        core.states.store.record(&Change::Configure(next));
    }
}

/// Returns new messages as this queue stores them: persistent if it stores all, and in a stream without a due time.
/// A queue that does not store all messages is no stream either, so it may skip this.
#[inline]
pub(super) fn adapt_batch(core: &Core, batch: Batch) -> Batch {
    let messages = batch::messages(&batch.records);
    if core.options.is_stream() && messages.clone().any(|message| message.due_at_ms.is_some()) {
        let kept = messages.map(|message| Message { due_at_ms: None, persistent: true, ..message });
        return Batch { publisher: batch.publisher, ..Batch::of(kept) };
    }
    drop(messages);
    if core.options.stores_all() { batch.into_persistent() } else { batch }
}
