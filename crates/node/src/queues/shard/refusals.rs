//! Messages that a queue refuses, usually because it is full: they get a nack, return to their sources, or become dead
//! letters.

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::arguments::Overflow;
use warren_broker::batch;
use warren_broker::ids::QueueId;
use warren_broker::queue::DeathReason;
use warren_broker::source::Source;
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::Reason;

use super::core::Core;
use super::dead_letters::Transfers;
use super::pending_transfers::PendingTransfer;
use super::{Slot, undeliverable};
use crate::base::requests::ReplyTo;
use crate::base::ticket::Ticket;

/// Messages of one batch that a queue has refused.
pub(super) struct Refused {
    /// The records of each run of consecutive messages.
    pub(super) runs: Vec<Bytes>,
    pub(super) source: Source,
    /// The quota of the queue has left no room.
    pub(super) has_no_room: bool,
}

impl Transfers {
    /// Handles messages that a queue has refused. It dead-letters them if its overflow mode asks for it.
    /// Otherwise their publishers get a nack, and dead letters return to their sources. That is also so if its quota
    /// has left no room, because the dead letters would use the storage that was refused.
    pub(super) fn refuse(
        &mut self,
        core: &mut Core,
        id: QueueId,
        Refused { runs, source, has_no_room }: Refused,
        reply_to: ReplyTo,
        now_ms: u64,
    ) {
        let tickets = match reply_to {
            ReplyTo::Tickets(tickets) if source.is_final() => tickets,
            reply_to => {
                core.log.reject(reply_to);
                Vec::new()
            }
        };
        let passes_on = |slot: &&Slot| {
            slot.entry.settings.overflow == Overflow::RejectPublishDlx
                && slot.entry.settings.dead_letter_exchange.is_some()
                && !source.is_operator()
                && source != Source::Shovel
                && !has_no_room
        };
        let records = runs.into_iter().flat_map(batch::split_records);
        let Some(queue) =
            core.slots.get(&id).map(Box::as_ref).filter(passes_on).map(|slot| Arc::clone(&slot.entry))
        else {
            let returned =
                tickets.into_iter().zip(records).filter_map(|(ticket, record)| Some((ticket?, record)));
            for (ticket, record) in returned {
                ticket.refuse(id, record);
            }
            return;
        };
        let mut tickets = tickets.into_iter();
        for record in records {
            // A dead letter stays in its source until the next targets have stored it.
            let ticket = tickets.next().flatten().inspect(|ticket| ticket.mark_passed_on());
            // Routing each of many copies that will fail anyway would delay all other queues of the shard.
            let is_excess = batch::copies(&record) > 1
                && self.pending.refused_bytes() + size_of::<PendingTransfer>() + record.len()
                    > core.shared.config.limits.mailbox_bytes;
            if let Some(ticket) = ticket.clone().filter(|_| is_excess) {
                self.fail_refused(core, &queue, record, Reason::TooManyCopies, ticket);
                continue;
            }
            let (source, reason) = (Arc::clone(&queue), DeathReason::MaxLength);
            self.pending.push(PendingTransfer { source, reason, record, ticket, seq: None });
            // No queue has these messages, so their memory is limited. Above the limit they are transferred now.
            while self.has_too_many_refused(core) {
                self.transfer_next(core, now_ms);
            }
        }
    }

    /// Ends a dead letter that a full queue cannot pass on. It returns to its source if that keeps it, for example
    /// because it has promised at-least-once. Others end here, because returning many copies would delay the shard.
    ///
    /// The ticket of a dead letter from another node or group has no sender. Only its source knows whether to keep it, so
    /// it always returns. If it ended here, the source would take it for stored, and remove the last copy.
    pub(super) fn fail_refused(
        &mut self,
        core: &Core,
        queue: &Arc<QueueEntry>,
        record: Bytes,
        reason: Reason,
        ticket: Arc<Ticket>,
    ) {
        let is_persistent = batch::summarize(&record).is_some_and(|summary| summary.persistent);
        let is_kept = |sender: &QueueEntry| {
            undeliverable::is_kept(
                &core.shared.live_config,
                &core.shared.current_topology,
                sender,
                &ticket,
                is_persistent,
            )
        };
        if ticket.sender().is_none_or(is_kept) {
            ticket.refuse(queue.id, record);
        } else {
            self.undeliverable.give_up(
                &core.shared.current_topology,
                &core.shared.statistics,
                queue,
                reason,
                &ticket,
            );
        }
    }

    pub(super) fn has_too_many_refused(&self, core: &Core) -> bool {
        self.pending.refused_bytes() > core.shared.config.limits.mailbox_bytes
    }
}
