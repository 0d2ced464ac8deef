//! The queues of a shard, and everything that each of its parts needs to work on them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::{ConsumerId, Effect};
use warren_broker::report_timer::ReportTimer;
use warren_broker::topology::QueueEntry;

use super::awaited_counts::AwaitedCounts;
use super::dead_letters::Transfers;
use super::log::ShardLog;
use super::memory::MemoryAccount;
use super::message_ids::MessageIdAccount;
use super::quota::QuotaUsage;
use super::totals::{Contribution, RunningTotals};
use crate::base::inputs::{ClientLink, ShardInput};
use crate::base::mailbox::Mailbox;
use crate::base::requests::ReplyTo;
use crate::base::shared::Shared;
use crate::queues::cold::ColdLink;
use crate::queues::spill::TrackedQueue;

/// A queue and the shard's data about it.
pub(super) struct Slot {
    pub(super) entry: Arc<QueueEntry>,
    pub(super) queue: TrackedQueue,
    /// Next time at which the queue needs a tick, as registered in the shard's timers.
    pub(super) tick_at_ms: Option<u64>,
    pub(super) id_bytes: usize,
    pub(super) usage: QuotaUsage,
    pub(super) contribution: Contribution,
    /// Publishers wait for the queue.
    pub(super) is_full: bool,
    pub(super) pending_gets: VecDeque<ReplyTo>,
    /// The cold store may contain a part of the queue. Deleting there is expensive, and most temporary queues never get there.
    pub(super) is_stored: bool,
    /// For the warnings about lost checks or traces.
    pub(super) warnings: ReportTimer,
    /// The queue gets no more commands; see [`super::stopped`].
    pub(super) is_stopped: bool,
    /// The queue has agreed to its deletion, and gets no more commands; see [`super::deletion`].
    pub(super) is_closed: bool,
}

impl Slot {
    #[inline]
    pub(super) fn takes_commands(&self) -> bool {
        !self.is_stopped && !self.is_closed
    }
}

impl AsMut<TrackedQueue> for Box<Slot> {
    fn as_mut(&mut self) -> &mut TrackedQueue {
        &mut self.queue
    }
}

/// The queues of a shard, with their log, timers and memory.
pub(super) struct Core {
    pub(super) shared: Arc<Shared>,
    pub(super) mailbox: Arc<Mailbox<ShardInput>>,
    pub(super) log: ShardLog,
    pub(super) cold: ColdLink,
    /// Boxed, because a slot is large: the map has spare capacity, and copies its entries when it grows.
    pub(super) slots: Map<QueueId, Box<Slot>>,
    pub(super) consumers: Map<ConsumerId, Arc<ClientLink>>,
    pub(super) timers: BTreeSet<(u64, QueueId)>,
    pub(super) memory: MemoryAccount,
    pub(super) message_ids: MessageIdAccount,
    pub(super) totals: RunningTotals,
    /// The effects of the current command.
    pub(super) effects: Vec<Effect>,
    /// The queue for which the shard works at the moment. A panic stops this one.
    pub(super) current_queue: Option<QueueId>,
    /// Whether a panic has interrupted the shard's work since its start.
    pub(super) has_panicked: bool,
    /// Requests that wait for a state of their queue.
    pub(super) awaited_counts: AwaitedCounts,
}

impl Core {
    /// Whether a queue is gone or closed. One that has stopped while it was created or deleted has no slot either, so only
    /// the list of stopped parts knows it.
    #[inline(always)]
    pub(super) fn is_deleted(&self, id: QueueId) -> bool {
        self.slots
            .get(&id)
            .map_or_else(|| self.shared.stopped_parts.queue(id).is_none(), |slot| slot.is_closed)
    }

    /// Updates the queue's timer and its memory usage.
    pub(super) fn update_slot(&mut self, transfers: &Transfers, id: QueueId) {
        self.awaited_counts.note_change(id);
        // The queue may have been deleted while the shard waited for its disk or for another queue.
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let tick_at_ms = if slot.takes_commands() { slot.queue.next_due_at_ms() } else { None };
        if tick_at_ms != slot.tick_at_ms {
            if let Some(old_tick_ms) = slot.tick_at_ms {
                self.timers.remove(&(old_tick_ms, id));
            }
            self.timers.extend(tick_at_ms.map(|at_ms| (at_ms, id)));
            slot.tick_at_ms = tick_at_ms;
        }
        self.memory.queues.update(id, &mut slot.queue);
        self.totals.note_change(id, &mut slot.contribution);
        if !slot.is_stopped {
            slot.usage.update(&slot.queue);
        }
        let id_bytes = if slot.is_stopped { 0 } else { slot.queue.id_bytes() };
        if id_bytes != slot.id_bytes {
            self.message_ids.queue_changed(slot.id_bytes, id_bytes);
            slot.id_bytes = id_bytes;
        }
        // Publishers do not wait for a target that is not available. Replicated queues have most publishers on other
        // nodes.
        let is_full = slot.takes_commands()
            && slot.queue.is_outpaced()
            && !transfers.is_blocked(id)
            && !self.log.is_group();
        if is_full != slot.is_full {
            self.shared.resources.full_queues.set_full(id, is_full);
            slot.is_full = is_full;
        }
    }
}
