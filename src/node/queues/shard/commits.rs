//! A shard's part of a `tx.commit`.
//!
//! A group has one shard, and all records of a round become one Raft entry, so its leader can [`execute`] a commit at
//! once. A node has several shards. Each of them can only [`reserve`] numbers, and the transactions task writes the record.
//! Both make the same checks before anything takes effect.

use super::Shard;
use crate::broker::channel::unacked::Settlement;
use crate::broker::ids::QueueId;
use crate::broker::queue::{Queue, QueueCommand};
use crate::node::inputs::{ReservationReply, ReservationRequest, ReservedBatch, TransactionInput};
use crate::node::queues::commit::{Commit, CommitPublish, CommitRefusal, CommitSettlement};

/// Executes a commit in a group, or refuses it and requeues its deliveries.
pub(super) fn execute(shard: &mut Shard, mut commit: Commit, now_ms: u64) -> Result<(), CommitRefusal> {
    debug_assert!(shard.log.is_group(), "only an entry of a group makes several records atomic");
    let checked = check(shard, &commit, now_ms);
    if commit.is_check {
        return checked;
    }
    let result = checked.and_then(|()| {
        let early = commit.take_early_settlements(&deduplicating_targets(shard, &commit));
        settle(shard, early, now_ms);
        commit.publishes.drain(..).try_for_each(|publish| enqueue(shard, publish, now_ms))
    });
    match result {
        Ok(()) => settle(shard, commit.settlements, now_ms),
        Err(_) => commit.requeues().for_each(|request| shard.handle_input(request, now_ms)),
    }
    result
}

fn settle(shard: &mut Shard, settlements: Vec<CommitSettlement>, now_ms: u64) {
    for request in settlements.into_iter().filter_map(CommitSettlement::into_request) {
        shard.handle_input(request, now_ms);
    }
}

fn enqueue(shard: &mut Shard, publish: CommitPublish, now_ms: u64) -> Result<(), CommitRefusal> {
    let CommitPublish { queue, batch, .. } = publish;
    let count = batch.count;
    shard.memory.batch_received(batch.records.len());
    let Some(applied) = shard.apply(queue, QueueCommand::Enqueue(batch.into_persistent()), now_ms) else {
        // The queue was deleted. If it has panicked instead, the leader proposes nothing of this round.
        shard.shared.statistics.count_deleted_with_queue(count.into());
        return Ok(());
    };
    let is_stored = applied.rejected.is_empty();
    debug_assert!(is_stored, "a queue takes the messages of a transaction that it has checked");
    is_stored.then_some(()).ok_or_else(|| CommitRefusal::Target(queue, "rejects publishes".to_owned()))
}

/// Reserves numbers for all messages of a commit, or for none, and answers the transactions task.
pub(super) fn reserve(shard: &mut Shard, request: &ReservationRequest, now_ms: u64) {
    let commit = &request.commit;
    let reply = if commit.is_check {
        check(shard, commit, now_ms).map(|()| ReservationReply::default())
    } else {
        check_settlements(shard, commit).and_then(|()| reserve_all(shard, commit, now_ms))
    };
    // Settled messages must precede their settlement in the log, or a replay would restore them. A replay also
    // needs the tables for the new messages.
    let mut targets = commit.publishes.iter().filter_map(|publish| shard.slots.get(&publish.queue));
    if !commit.settlements.is_empty() || targets.any(|slot| slot.entry.settings.features.is_some()) {
        shard.log.flush_enqueues();
    }
    shard.stop_panicked_queues();
    shard.shared.transactions.push(TransactionInput::Reserved(request.transaction, request.shard, reply));
}

fn reserve_all(shard: &mut Shard, commit: &Commit, now_ms: u64) -> Result<ReservationReply, CommitRefusal> {
    let mut batches = Vec::<ReservedBatch>::new();
    for CommitPublish { queue, batch, body_bytes } in &commit.publishes {
        let numbered = ask(shard, *queue, now_ms, |queue| queue.reserve(batch, *body_bytes));
        let numbered = numbered.inspect_err(|_| {
            for reserved in &batches {
                shard.apply(reserved.queue, QueueCommand::ReleaseReservation(reserved.first), now_ms);
            }
        })?;
        let is_durable = shard.slots.get(queue).is_some_and(|slot| slot.entry.durable);
        batches.extend(numbered.into_iter().map(|(first, batch)| ReservedBatch {
            queue: *queue,
            first,
            is_logged: is_durable && batch.persistent > 0,
            batch,
        }));
    }
    let logged_settlements = commit.settlements.iter().map(|it| is_logged(shard, it)).collect();
    let deduplicating_targets = deduplicating_targets(shard, commit);
    Ok(ReservationReply { batches, logged_settlements, deduplicating_targets })
}

fn check(shard: &mut Shard, commit: &Commit, now_ms: u64) -> Result<(), CommitRefusal> {
    check_settlements(shard, commit)?;
    let checked = commit.publishes.iter().try_for_each(|CommitPublish { queue, batch, body_bytes }| {
        ask(shard, *queue, now_ms, |queue| queue.check_transaction(batch, *body_bytes))
    });
    shard.stop_panicked_queues();
    checked
}

/// Messages of a deleted queue may be settled, because no other worker can get them.
fn check_settlements(shard: &Shard, commit: &Commit) -> Result<(), CommitRefusal> {
    for CommitSettlement { queue, consumer, ranges, .. } in &commit.settlements {
        let Some(slot) = shard.slots.get(queue) else { continue };
        if slot.is_stopped {
            return Err(CommitRefusal::Stopped(*queue));
        }
        if !slot.queue.may_settle_in_transaction(ranges, consumer.is_some()) {
            return Err(CommitRefusal::Returned(*queue));
        }
    }
    Ok(())
}

/// Asks a target whether it takes its messages. A deleted queue takes everything, and returns the default.
fn ask<T: Default>(
    shard: &mut Shard,
    id: QueueId,
    now_ms: u64,
    question: impl FnOnce(&mut Queue) -> Result<T, String>,
) -> Result<T, CommitRefusal> {
    // Expired messages must not count towards the queue's limit.
    shard.apply(id, QueueCommand::Tick, now_ms);
    let Some(slot) = shard.slots.get_mut(&id) else {
        // A queue that has stopped while it was created has no slot, so only the list knows it.
        let stop = shard.shared.admin.stopped.queue(id);
        return stop.map_or_else(|| Ok(T::default()), |_| Err(CommitRefusal::Stopped(id)));
    };
    let is_stopped = slot.is_stopped;
    let answer = slot.queue.change(|queue| (!is_stopped).then(|| question(queue))).flatten();
    shard.memory.queues.update(id, &mut slot.queue);
    let features = slot.entry.settings.features();
    if features.tenants.is_some() || features.producers.is_some() {
        // Logs the lanes that tenants have just taken, and the producers that were seen, forgotten or
        // refused. A crash may follow the commit at once.
        shard.apply(id, QueueCommand::Tick, now_ms);
    }
    answer.ok_or(CommitRefusal::Stopped(id))?.map_err(|reason| CommitRefusal::Target(id, reason))
}

fn deduplicating_targets(shard: &Shard, commit: &Commit) -> Vec<QueueId> {
    let targets = commit.publishes.iter().map(|publish| publish.queue);
    targets.filter(|id| shard.slots.get(id).is_some_and(|slot| slot.queue.drops_duplicates())).collect()
}

/// Whether a settlement removes messages immediately and must therefore be in the commit's record.
fn is_logged(shard: &Shard, settlement: &CommitSettlement) -> bool {
    let entry = shard.slots.get(&settlement.queue).map(|slot| &slot.entry);
    entry.filter(|entry| entry.durable && !entry.settings.is_stream()).is_some_and(|entry| {
        match settlement.kind {
            Settlement::Ack | Settlement::Migrate => true,
            Settlement::Requeue | Settlement::Fail | Settlement::Recall | Settlement::Withdraw => false,
            Settlement::Reject => entry.settings.dead_letter_exchange.is_none(),
        }
    })
}
