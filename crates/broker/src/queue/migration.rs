//! Migration: a queue that replaces another one and receives its messages.
//!
//! The migrated messages use separate lanes, which precede those for newly published messages of the same
//! priority. So they are delivered first, whenever they arrive. Until the migration is complete, only
//! migrated messages are delivered.
//!
//! A queue that drops duplicates is never migrated. Its successor would accept publishes before it has the old IDs and
//! sequence numbers, and could not tell which of them are repetitions.

use super::core::Core;
use super::incoming::priorities::split_by_priority;
use super::incoming::publishing;
use super::kinds::{Kind, in_order};
use super::ranks::{LaneUse, MIGRATED_PRIORITY_MAX};
use super::store::Change;
use super::{Effect, Options, expiry};
use crate::batch::Batch;

/// Progress of a migration from another queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MigrationState {
    /// The queue does not replace another one.
    #[default]
    None,
    /// The predecessor still has messages.
    InProgress,
    /// The queue is the predecessor, and delivers only to the migration.
    Replaced,
    /// All messages of the predecessor have arrived, except those that a late node still publishes to it.
    Complete,
}

impl Options {
    #[inline]
    pub(super) fn is_successor(&self) -> bool {
        matches!(self.migration, MigrationState::InProgress | MigrationState::Complete)
    }

    /// Whether messages will arrive that must be delivered before those that were published to this queue.
    #[inline]
    pub(super) fn awaits_older_messages(&self) -> bool {
        self.migration == MigrationState::InProgress
    }

    #[inline]
    pub(super) fn is_replaced(&self) -> bool {
        self.migration == MigrationState::Replaced
    }
}

/// Enqueues messages of the predecessor. They ignore length limits and count as redelivered, because the
/// predecessor may have delivered them.
pub(super) fn enqueue_migrated(
    core: &mut Core,
    kind: &mut Kind,
    batch: &Batch,
    requeues: u32,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let parts = match publishing::lane_priorities(core) {
        Some(priorities) => split_by_priority(batch, priorities),
        None => vec![(MIGRATED_PRIORITY_MAX, batch.clone())],
    };
    let mut changes = Vec::new();
    for (priority, part) in parts {
        let (first, count) = (
            core.states.store.next_seq(core.options.lane_base(LaneUse::OfPredecessor(priority))),
            part.count.into(),
        );
        changes.push(Change::append(first, part));
        changes.extend((requeues > 0).then_some(Change::Requeued((first, count), requeues)));
    }
    changes.iter().for_each(|change| core.states.store.record(change));
    for (first, _) in changes.iter().filter_map(Change::appended) {
        core.states.mark_redelivered(core.states.lanes().lane_of(first));
    }
    core.log_known_marks(now_ms);
    publishing::on_added(core, kind, &changes, false, effects);
    expiry::expire(core, kind, now_ms, effects);
}

/// In a predecessor: leaves all messages to the migration.
#[cold]
pub(super) fn turn_clients_away(core: &mut Core, effects: &mut Vec<Effect>) {
    core.consumers.suspend_clients();
    while core.consumers.next_get().is_some() {
        in_order::answer_empty(core, effects);
        core.consumers.pop_get();
    }
}
