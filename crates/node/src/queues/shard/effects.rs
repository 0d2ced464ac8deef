//! Effects that queues request from their shard.

use std::sync::Arc;

use warren_core::broker::ids::QueueId;
use warren_core::broker::queue::record::LogRecord;
use warren_core::broker::queue::{
    CommitKey, ConsumerId, Effect, ForwardedPart, GetReply, QueueCommand, record,
};

use super::Shard;
use crate::base::inputs::{ClientInput, MetadataInput, ShardInput};
use crate::base::requests::QueueResponse;

/// The results of a command for the sender of its messages.
#[derive(Default)]
pub(super) struct Applied {
    /// The messages are durable when the log is synced up to this index; `None` if nothing was logged.
    pub(super) log_index: Option<u64>,
    /// Rejected messages: their position in the batch and their number, and their records.
    pub(super) rejected: Vec<((u32, u32), bytes::Bytes)>,
    /// Numbers of the half messages that were committed.
    pub(super) committed: Vec<u64>,
}

impl Shard {
    /// Executes effects in order.
    pub(super) fn execute_effects(&mut self, id: QueueId, applied: &mut Applied, now_ms: u64) {
        let (mut effects, mut kept_dead_letters) = (std::mem::take(&mut self.effects), Vec::new());
        for effect in effects.drain(..) {
            match effect {
                Effect::Deliver(delivery) => {
                    self.memory.delivered(delivery.data.len());
                    self.send_to_consumer(delivery.consumer, ClientInput::Deliver(delivery));
                }
                Effect::DeliverCopies(delivery) => {
                    self.send_to_consumer(delivery.consumer, ClientInput::Deliver(delivery));
                }
                Effect::StreamPosition(consumer, offset) => {
                    self.send_to_consumer(consumer, ClientInput::StreamPosition(consumer, offset));
                }
                Effect::Drained(consumer) => self.send_to_consumer(consumer, ClientInput::Drained(consumer)),
                Effect::AwaitSync => {
                    let mailbox = Arc::clone(&self.mailbox);
                    self.log.when_synced(move || mailbox.push(ShardInput::Command(id, QueueCommand::Synced)));
                }
                Effect::SyncNow => self.log.hurry(),
                Effect::AwaitTransfer(seq) => applied.committed.push(seq),
                Effect::Check(record, count) => {
                    if let Some(slot) = self.slots.get_mut(&id) {
                        slot.send_check(
                            &self.shared,
                            &mut self.transfers,
                            self.mailbox.has_capacity(),
                            &record,
                            count,
                            now_ms,
                        );
                    }
                }
                Effect::Notify(notice) => {
                    if let Some(slot) = self.slots.get(&id) {
                        slot.report(&self.shared.events, *notice);
                    }
                }
                // Written before, together with those of deliveries.
                Effect::Trace(..) => {}
                Effect::ReplyToGet(reply) => self.answer_get(id, reply),
                Effect::Log(changes) => {
                    // A publisher does not wait for the removal of other messages.
                    let is_awaited = !changes.only_settles();
                    let LogRecord { kind, head, body } = record::encode(&[(id, changes)]);
                    let index = self.log.append(kind, head, body);
                    applied.log_index = applied.log_index.max(is_awaited.then_some(index));
                }
                Effect::Forward { target, name, number, completed_below, batch } => {
                    self.forward(
                        CommitKey { source: id, number, completed_below },
                        ForwardedPart { target, name, has_promise: false, batch: *batch },
                    );
                }
                Effect::SendOutcome { target, token } => self.send_outcome(id, target, token),
                Effect::AskForOutcome(transaction) => self.ask_for_outcome(id, transaction),
                // A duplicate logs nothing, but its confirm must wait for the first copy, whose record is among those
                // logged so far. Otherwise a publisher that repeats an unconfirmed message would get a confirm at once,
                // and a crash before the sync would lose the only copy.
                Effect::DuplicatesDropped => applied.log_index = Some(self.log.last_index()),
                Effect::DeadLetter { seq, reason, record } => {
                    // Once one dead letter stays in the queue, the later ones stay too. Otherwise message 2 could be
                    // transferred while message 1 waits for the queue's next turn, and the target would get them in the
                    // wrong order.
                    if self.transfers.pending.is_full() || !kept_dead_letters.is_empty() {
                        kept_dead_letters.push((seq, reason));
                    } else {
                        self.dead_letter(id, seq, reason, record);
                    }
                }
                Effect::PublishRejected { position, count, records } => {
                    applied.rejected.push(((position, count), records));
                }
                Effect::LoadChunk(first) => {
                    self.shared.statistics.count_cold_read();
                    self.cold.load_chunk(id, first);
                }
                Effect::DeleteChunk(first) => {
                    self.memory.delete_chunk_later(self.log.last_index(), id, first);
                }
                Effect::LoadDueMessages(request) => {
                    self.shared.statistics.count_cold_read();
                    self.cold.load_due_messages(id, request);
                }
                Effect::AutoDelete => self.shared.metadata.push(MetadataInput::DropQueue(id, None)),
                Effect::QueueExpired => self.shared.metadata.push(MetadataInput::DropQueue(id, Some(now_ms))),
            }
        }
        self.effects = effects;
        if !kept_dead_letters.is_empty() {
            self.keep_dead_letters(id, &kept_dead_letters);
        }
    }

    #[inline]
    fn send_to_consumer(&self, consumer: ConsumerId, input: ClientInput) {
        if let Some(client) = self.consumers.get(&consumer) {
            client.mailbox.push(input);
        }
    }

    fn answer_get(&mut self, id: QueueId, reply: GetReply) {
        if let Some(pending_get) = self.slots.get_mut(&id).and_then(|slot| slot.pending_gets.pop_front()) {
            pending_get.respond(QueueResponse::Get(Some(reply)));
        }
    }
}
