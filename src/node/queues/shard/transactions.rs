//! Requests of the transactions task.

use std::sync::Arc;

use super::Shard;
use crate::broker::arguments::describe_object;
use crate::broker::batch::Batch;
use crate::broker::channel::unacked::Settlement;
use crate::broker::ids::QueueId;
use crate::broker::queue::QueueCommand;
use crate::node::inputs::{CommitResponder, ReservationReply, ReservationRequest, TransactionInput};
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

impl Shard {
    /// Reserves sequence numbers for the messages of a transaction, or rejects all of them.
    pub(super) fn reserve(&mut self, request: &ReservationRequest, now_ms: u64) {
        let reservation = self.reserve_all(&request.publishes, now_ms).map(|publishes| {
            let logged_settlements =
                request.settlements.iter().map(|(id, settlement)| self.is_final(*id, *settlement)).collect();
            let mut targets = request.publishes.iter().filter_map(|(id, ..)| self.slots.get(id));
            let logs_dedup_ids = targets.any(|slot| slot.queue.drops_duplicates());
            ReservationReply { publishes, logged_settlements, logs_dedup_ids }
        });
        // Settled messages must precede their settlement in the log, or a replay would restore them. A replay also
        // needs the tables for the new messages.
        let mut targets = request.publishes.iter().filter_map(|(id, ..)| self.slots.get(id));
        if !request.settlements.is_empty() || targets.any(|slot| slot.entry.settings.features.is_some()) {
            self.log.flush_enqueues();
        }
        let reply = TransactionInput::Reserved(request.transaction, request.part, reservation);
        self.shared.transactions.push(reply);
    }

    /// The commands applied last belong to a commit. Answers its client when they are synced.
    pub(super) fn answer_commit_when_synced(&mut self, responder: Arc<CommitResponder>) {
        self.log.hurry();
        self.log.when_synced(move || drop(responder));
    }

    /// A deleted queue needs no sequence numbers, because its messages are gone.
    fn reserve_all(
        &mut self,
        publishes: &[(QueueId, Batch, u64)],
        now_ms: u64,
    ) -> Result<Vec<Vec<(u64, Batch)>>, AmqpError> {
        let mut reserved = Vec::with_capacity(publishes.len());
        for (id, batch, body_bytes) in publishes {
            // Expired messages must not count towards the queue's limit.
            self.apply(*id, QueueCommand::Tick, now_ms);
            let Some(slot) = self.slots.get_mut(id) else {
                reserved.push(Vec::new());
                continue;
            };
            let Some(batches) = slot.queue.reserve(batch, *body_bytes) else {
                let queue = describe_object("queue", &slot.entry.name, &slot.entry.vhost);
                let text = format!("cannot commit: {queue} is full and rejects publishes");
                self.release_reserved(publishes, &reserved, now_ms);
                return Err(AmqpError::channel(ReplyCode::PreconditionFailed, text));
            };
            reserved.push(batches);
            if slot.entry.settings.features().tenants.is_some() {
                // Logs the lanes that tenants have just taken. A crash may follow the commit at once.
                self.apply(*id, QueueCommand::Tick, now_ms);
            }
        }
        Ok(reserved)
    }

    fn release_reserved(
        &mut self,
        publishes: &[(QueueId, Batch, u64)],
        reserved: &[Vec<(u64, Batch)>],
        now_ms: u64,
    ) {
        for ((id, ..), batches) in publishes.iter().zip(reserved) {
            for (first, _) in batches {
                self.apply(*id, QueueCommand::ReleaseReservation(*first), now_ms);
            }
        }
    }

    /// Whether a settlement removes messages immediately and must therefore be logged.
    fn is_final(&self, id: QueueId, settlement: Settlement) -> bool {
        self.slots.get(&id).filter(|slot| slot.entry.durable && !slot.entry.settings.is_stream()).is_some_and(
            |slot| match settlement {
                Settlement::Ack => true,
                Settlement::Requeue | Settlement::Fail => false,
                Settlement::Reject => slot.entry.settings.dead_letter_exchange.is_none(),
            },
        )
    }
}
