//! Effects that queues request from their shard.

use std::sync::Arc;

use warren_broker::ids::QueueId;
use warren_broker::queue::record::LogRecord;
use warren_broker::queue::{CommitKey, ConsumerId, Effect, ForwardedPart, GetReply, QueueCommand, record};

use super::commits::Commits;
use super::core::Core;
use super::dead_letters::Transfers;
use super::outcomes;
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

/// Executes effects in order.
#[inline]
pub(super) fn execute(
    core: &mut Core,
    transfers: &mut Transfers,
    commits: &mut Commits,
    id: QueueId,
    applied: &mut Applied,
    now_ms: u64,
) {
    let (mut effects, mut kept_dead_letters) = (std::mem::take(&mut core.effects), Vec::new());
    for effect in effects.drain(..) {
        match effect {
            Effect::Deliver(delivery) => {
                core.memory.delivered(delivery.data.len());
                send_to_consumer(core, delivery.consumer, ClientInput::Deliver(delivery));
            }
            Effect::DeliverCopies(delivery) => {
                send_to_consumer(core, delivery.consumer, ClientInput::Deliver(delivery));
            }
            Effect::StreamPosition(consumer, offset) => {
                send_to_consumer(core, consumer, ClientInput::StreamPosition(consumer, offset));
            }
            Effect::Drained(consumer) => send_to_consumer(core, consumer, ClientInput::Drained(consumer)),
            Effect::AwaitSync => {
                let mailbox = Arc::clone(&core.mailbox);
                core.log.when_synced(move || mailbox.push(ShardInput::Command(id, QueueCommand::Synced)));
            }
            Effect::SyncNow => core.log.hurry(),
            Effect::AwaitTransfer(seq) => applied.committed.push(seq),
            Effect::Check(record, count) => {
                if let Some(slot) = core.slots.get_mut(&id) {
                    slot.send_check(
                        &core.shared,
                        transfers,
                        core.mailbox.has_capacity(),
                        &record,
                        count,
                        now_ms,
                    );
                }
            }
            Effect::Notify(notice) => {
                if let Some(slot) = core.slots.get(&id) {
                    slot.report(&core.shared.events, *notice);
                }
            }
            // Written before, together with those of deliveries.
            Effect::Trace(..) => {}
            Effect::ReplyToGet(reply) => answer_get(core, id, reply),
            Effect::Log(changes) => {
                // A publisher does not wait for the removal of other messages.
                let is_awaited = !changes.only_settles();
                let LogRecord { kind, head, body } = record::encode(&[(id, changes)]);
                let index = core.log.append(kind, head, body);
                applied.log_index = applied.log_index.max(is_awaited.then_some(index));
            }
            Effect::Forward { target, name, number, completed_below, batch } => {
                commits.forward(
                    core,
                    CommitKey { source: id, number, completed_below },
                    ForwardedPart { target, name, is_prepared: false, batch: *batch },
                );
            }
            Effect::SendOutcome { target, token } => outcomes::send_outcome(core, id, target, token),
            Effect::AskForOutcome(transaction) => outcomes::ask_for_outcome(core, id, transaction),
            // A duplicate logs nothing, but its confirm must wait for the first copy, whose record is among those
            // logged so far. Otherwise a publisher that repeats an unconfirmed message would get a confirm at once,
            // and a crash before the sync would lose the only copy.
            Effect::DuplicatesDropped => applied.log_index = Some(core.log.last_index()),
            Effect::DeadLetter { seq, reason, record } => {
                // Once one dead letter stays in the queue, the later ones stay too. Otherwise message 2 could be
                // transferred while message 1 waits for the queue's next turn, and the target would get them in the
                // wrong order.
                if transfers.pending.is_full() || !kept_dead_letters.is_empty() {
                    kept_dead_letters.push((seq, reason));
                } else {
                    transfers.add_dead_letter(core, id, seq, reason, record);
                }
            }
            Effect::PublishRejected { position, count, records } => {
                applied.rejected.push(((position, count), records));
            }
            Effect::LoadChunk(first) => {
                core.shared.statistics.count_cold_read();
                core.cold.load_chunk(id, first);
            }
            Effect::DeleteChunk(first) => {
                core.memory.delete_chunk_later(core.log.last_index(), id, first);
            }
            Effect::LoadDueMessages(request) => {
                core.shared.statistics.count_cold_read();
                core.cold.load_due_messages(id, request);
            }
            Effect::AutoDelete => core.shared.metadata.push(MetadataInput::DropQueue(id, None)),
            Effect::QueueExpired => core.shared.metadata.push(MetadataInput::DropQueue(id, Some(now_ms))),
        }
    }
    core.effects = effects;
    if !kept_dead_letters.is_empty() {
        transfers.keep_dead_letters(core, id, &kept_dead_letters);
    }
}

#[inline]
fn send_to_consumer(core: &Core, consumer: ConsumerId, input: ClientInput) {
    if let Some(client) = core.consumers.get(&consumer) {
        client.mailbox.push(input);
    }
}

fn answer_get(core: &mut Core, id: QueueId, reply: GetReply) {
    if let Some(pending_get) = core.slots.get_mut(&id).and_then(|slot| slot.pending_gets.pop_front()) {
        pending_get.respond(QueueResponse::Get(Some(reply)));
    }
}
