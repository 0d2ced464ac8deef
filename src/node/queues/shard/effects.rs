//! Effects that queues request from their shard.

use std::sync::Arc;

use super::inputs::send_reply;
use super::overflow::RejectedRun;
use super::{Shard, record};
use crate::broker::ids::QueueId;
use crate::broker::queue::{ConsumerId, Effect, GetReply, QueueCommand};
use crate::node::inputs::{ClientInput, MetadataInput, ShardInput};

impl Shard {
    /// Executes effects in order. Returns the log index of messages that were made durable, or 0.
    pub(super) fn execute_effects(&mut self, id: QueueId, effects: &mut Vec<Effect>, now_ms: u64) -> u64 {
        let mut index = 0;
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
                Effect::AwaitSync => {
                    let mailbox = Arc::clone(&self.mailbox);
                    self.when_synced(move || mailbox.push(ShardInput::Command(id, QueueCommand::Synced)));
                }
                Effect::SyncNow => self.is_sync_urgent = true,
                Effect::AwaitTransfer(seq) => self.commit_confirms.add(seq),
                Effect::Check(record, count) => drop(self.send_check(id, &record, count, now_ms)),
                Effect::Notify(notice) => self.report(id, *notice),
                // Written before, together with those of deliveries.
                Effect::Trace(..) => {}
                Effect::ReplyToGet(reply) => self.answer_get(id, reply),
                Effect::LogEnqueue { first, records, ids, .. } if ids.is_empty() => {
                    index = self.append(record::ENQUEUE, record::enqueue(id, first), records);
                }
                Effect::LogEnqueue { first, records, ids, .. } => {
                    let head = record::enqueue_with_ids(id, first, &ids);
                    index = self.append(record::ENQUEUE_WITH_IDS, head, records);
                }
                Effect::LogIds(ids) => {
                    index = self.append(record::IDS, record::ids(id, &ids), bytes::Bytes::new());
                }
                // The original message's record is among those logged so far.
                Effect::DuplicatesDropped => index = self.index,
                Effect::LogSettle(ranges) => {
                    self.append(record::SETTLE, record::settle(id, &ranges), bytes::Bytes::new());
                }
                Effect::LogRequeues(runs) => {
                    self.append(record::REQUEUED, record::changes(id, &runs), bytes::Bytes::new());
                }
                Effect::LogRetries(runs) => {
                    self.append(record::RETRY, record::changes(id, &runs), bytes::Bytes::new());
                }
                Effect::DeadLetter { seq, reason, record } => {
                    self.dead_letter(id, seq, reason, record);
                }
                Effect::PublishRejected { position, count, records } => {
                    self.rejected.push(RejectedRun { position, count, records });
                }
                Effect::HistoryMessage(number, record) => self.replay_message(number, &record, now_ms),
                Effect::HistoryReplayDone(number) => self.finish_history_replay(number),
                Effect::LoadChunk(first) => self.cold.load_chunk(id, first),
                Effect::DeleteChunk(first) => self.memory.delete_chunk_later(self.index, id, first),
                Effect::LoadDueMessages(request) => self.cold.load_due_messages(id, request),
                Effect::AutoDelete => self.shared.metadata.push(MetadataInput::DropQueue(id, None)),
                Effect::QueueExpired => self.shared.metadata.push(MetadataInput::DropQueue(id, Some(now_ms))),
            }
        }
        self.keep_dead_letters(id);
        index
    }

    #[inline]
    fn send_to_consumer(&self, consumer: ConsumerId, input: ClientInput) {
        if let Some(client) = self.consumers.get(&consumer) {
            client.mailbox.push(input);
        }
    }

    fn answer_get(&mut self, id: QueueId, reply: GetReply) {
        if let Some(pending_get) = self.slots.get_mut(&id).and_then(|slot| slot.pending_gets.pop_front()) {
            send_reply(pending_get, Some(reply));
        }
    }
}
