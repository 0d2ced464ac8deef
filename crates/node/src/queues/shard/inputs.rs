//! Requests to a shard.

use std::sync::Arc;
use std::vec::Drain;

use tokio::sync::oneshot;
use warren_core::broker::batch::{self, Batch};
use warren_core::broker::exit::Exit;
use warren_core::broker::ids::QueueId;
use warren_core::broker::queue::{
    ConsumerSpec, Operation, OperationResult, Queue, QueueCommand, QueueCounts,
};
use warren_core::broker::source::Source;
use warren_core::broker::topology::QueueEntry;

use super::deletion::answer_for_closed_queue;
use super::{Applied, Shard, Slot, queue_options, undeliverable};
use crate::base::hold::HoldInput;
use crate::base::inputs::{ClientLink, ShardInput};
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::{ConsumeError, OperatorRequest, QueueRequest, QueueResponse, ReplyTo};
use crate::base::ticket::Origin;
use crate::queues::restore::declared_queue;

/// Queues reconfigured per round.
const QUEUES_PER_ROUND: usize = 512;
/// Each input counts as this many messages in addition to its own, so that a publish to thousands of queues does not
/// delay other connections.
const INPUT_COST_MESSAGES: usize = 16;

/// An entry of the work list for changed settings.
pub(super) enum Reconfiguration {
    Queue(Arc<QueueEntry>),
    /// Answered when all earlier entries are done.
    Notify(oneshot::Sender<()>),
}

/// Returns the queue, the exit and the number of a message if the input reports that it has left.
fn finished_transfer(input: &ShardInput) -> Option<((QueueId, Exit), u64)> {
    let ShardInput::Transferred(Origin::Queue(id, seq, exit), _) = input else { return None };
    Some(((*id, *exit), *seq))
}

impl Shard {
    /// Handles inputs in order, and stops after about `messages_left` messages. Consecutive finished transfers of a
    /// queue are settled with one log record.
    #[inline]
    pub(super) fn handle_all(
        &mut self,
        inputs: &mut Drain<'_, ShardInput>,
        mut messages_left: usize,
        now_ms: u64,
    ) {
        while messages_left > 0 && inputs.len() > 0 {
            let Some(input) = inputs.next() else { return };
            messages_left = messages_left.saturating_sub(INPUT_COST_MESSAGES + input.message_count());
            let Some(((id, exit), first)) = finished_transfer(&input) else {
                self.handle_input(input, now_ms);
                continue;
            };
            let others = inputs.as_slice().iter().take(messages_left / INPUT_COST_MESSAGES);
            let others = others.map_while(finished_transfer).take_while(|(other, _)| *other == (id, exit));
            let seqs: Vec<_> = std::iter::once(first).chain(others.map(|(_, seq)| seq)).collect();
            let count = seqs.len() - 1;
            inputs.by_ref().take(count).for_each(drop);
            messages_left -= count * INPUT_COST_MESSAGES;
            self.settle_transferred(id, seqs, exit, now_ms);
        }
    }

    pub(super) fn handle_input(&mut self, input: ShardInput, now_ms: u64) {
        match input {
            ShardInput::Request(id, request, reply_to) if self.takes_all_requests(id) => {
                let outer = self.current_queue.replace(id);
                self.execute(id, request, reply_to, now_ms);
                self.current_queue = outer;
            }
            input if self.must_wait(&input) => self.commits.hold_back(input),
            ShardInput::Request(id, request, reply_to) => {
                self.for_queue(id, |shard| shard.execute_unless_refused(id, request, reply_to, now_ms));
            }
            ShardInput::Transferred(origin, _) => self.transferred(origin, now_ms),
            ShardInput::Refused(refusal) => {
                self.transfers.undeliverable.add_refused(&self.shared, *refusal, now_ms);
            }
            ShardInput::Keep(copy, ticket) => {
                self.transfers.undeliverable.add_missing(&self.shared, *copy, ticket, now_ms);
            }
            ShardInput::Command(id, command) => _ = self.apply(id, command, now_ms),
            ShardInput::Reserve(request) => self.reserve_for_transactions_task(*request, now_ms),
            ShardInput::FinishCommit(commands) => self.finish_commit(commands, now_ms),
            ShardInput::Create(entry) => {
                self.for_queue(entry.id, |shard| {
                    let queue = declared_queue(shard.shared.cluster.as_deref(), &entry, now_ms);
                    shard.insert(entry, queue);
                });
                self.shared.statistics.count_churn(|churn| churn.queue_created += 1);
            }
            ShardInput::Reconfigure(entries) => {
                self.reconfigurations.extend(entries.into_iter().map(Reconfiguration::Queue));
            }
            ShardInput::ReconfigureBarrier(reply) => {
                self.reconfigurations.push_back(Reconfiguration::Notify(reply));
            }
            ShardInput::Statistics(request) => {
                self.answer_statistics(*request, now_ms);
            }
            ShardInput::LogSynced(index) => self.log.synced(index),
            ShardInput::MemoryShort => self.memory.queues.report(now_ms),
            ShardInput::ChunkStored(id, first, is_spilled) => {
                self.chunk_stored(id, first, is_spilled, now_ms);
            }
            ShardInput::ChunkLoaded(id, first, chunk) => self.chunk_loaded(id, first, chunk, now_ms),
            ShardInput::DueMessagesLoaded(id, messages) => self.due_messages_loaded(id, messages, now_ms),
            ShardInput::Checkpoint(reply) => self.begin_checkpoint(reply),
            ShardInput::NextDue(reply) => self.requesters.next_due = Some(reply),
            // The earlier inputs have been handled.
            ShardInput::AwaitPublishes(..) => {}
            ShardInput::Hold(input) => {
                if let HoldInput::Image(request) = *input {
                    self.requesters.image = Some(request);
                }
            }
            ShardInput::Stop(reply) => self.requesters.stop = Some(reply),
        }
    }

    /// Whether the queue runs, and has no part in an open commit.
    #[inline]
    fn takes_all_requests(&self, id: QueueId) -> bool {
        let is_free = |slot: &Slot| slot.takes_commands() && !slot.queue.has_reservations();
        !self.commits.holds_back() && self.slots.get(&id).is_some_and(|slot| is_free(slot))
    }

    #[inline(never)]
    fn execute_unless_refused(&mut self, id: QueueId, request: QueueRequest, reply_to: ReplyTo, now_ms: u64) {
        let accepted = match self.slots.get(&id).filter(|slot| !slot.takes_commands()) {
            Some(slot) if slot.is_closed => answer_for_closed_queue(request, reply_to, &mut self.log),
            Some(slot) => {
                let count = request.publish_count();
                let accepted = slot.refuse(request, reply_to, &mut self.log, now_ms);
                if accepted.is_none() {
                    self.shared.failures.count_refused_by(RefusalReason::QueueStopped, id, count);
                }
                accepted
            }
            None => Some((request, reply_to)),
        };
        if let Some((request, reply_to)) = accepted {
            self.execute(id, request, reply_to, now_ms);
        }
    }

    fn execute(&mut self, id: QueueId, request: QueueRequest, reply_to: ReplyTo, now_ms: u64) {
        let mut apply = |command| {
            self.apply(id, command, now_ms);
            QueueResponse::Done
        };
        let response = match request {
            QueueRequest::Publish { mut batch, source, leadership } => {
                if let (Some(leadership), Some(cluster)) = (leadership, &self.shared.cluster)
                    && cluster.is_replaced(leadership)
                    && !source.is_commit()
                {
                    // The next leader may have sent these messages already.
                    batch.records = batch::mark_as_duplicates(&batch.records);
                }
                return self.publish(id, batch, source, reply_to, now_ms);
            }
            QueueRequest::ChangeWaiting { request, .. } => {
                return self.change_waiting(id, &request, reply_to, now_ms);
            }
            QueueRequest::Settle { consumer, kind, ranges } => {
                apply(QueueCommand::Settle(kind, consumer, ranges))
            }
            QueueRequest::RecoverDeliveries { consumer, ranges } => {
                apply(QueueCommand::RecoverDeliveries(consumer, ranges))
            }
            QueueRequest::Suspend(consumer) => apply(QueueCommand::Suspend(consumer)),
            QueueRequest::Resume(consumer) => apply(QueueCommand::Resume(consumer)),
            QueueRequest::RefillWindow(consumer, bytes) => apply(QueueCommand::RefillWindow(consumer, bytes)),
            QueueRequest::SetCredit(consumer, credit) => apply(QueueCommand::SetCredit(consumer, credit)),
            QueueRequest::SetPrefetch(consumer, prefetch) => {
                apply(QueueCommand::SetPrefetch(consumer, prefetch))
            }
            QueueRequest::Consume(spec) => {
                let ReplyTo::Consumer(client, _) = &reply_to else { return };
                let is_named = spec.stream.as_ref().is_some_and(|stream| stream.name.is_some());
                let response = QueueResponse::Consume(self.consume(id, *spec, Arc::clone(client), now_ms));
                // Without the record of its consumer, a stream would not mark its repetitions after a crash. The responses
                // of a group wait anyway.
                if is_named && !self.log.is_group() {
                    return self.log.respond_when_synced(reply_to, response);
                }
                response
            }
            QueueRequest::Cancel(consumer) => {
                let response = apply(QueueCommand::Cancel(consumer));
                self.consumers.remove(&consumer);
                response
            }
            QueueRequest::ConsumerLost(consumer) => {
                let response = apply(QueueCommand::ConsumerLost(consumer));
                self.consumers.remove(&consumer);
                response
            }
            QueueRequest::Get { no_ack } => match self.slots.get_mut(&id) {
                Some(slot) => {
                    slot.pending_gets.push_back(reply_to);
                    self.apply(id, QueueCommand::Get { no_ack }, now_ms);
                    return;
                }
                None => QueueResponse::Get(None),
            },
            QueueRequest::Purge => {
                // `queue.purge-ok` promises that the messages are gone. Before the sync, a power failure would bring
                // them back.
                let response = QueueResponse::Purge(self.purge(id, now_ms));
                return self.log.respond_when_synced(reply_to, response);
            }
            QueueRequest::Delete(condition) => return self.delete(id, condition, reply_to, now_ms),
            QueueRequest::Counts => QueueResponse::Counts(self.counts(id, now_ms)),
            QueueRequest::AwaitCounts(goal) => return self.requesters.counts.add(id, goal, reply_to, now_ms),
            QueueRequest::MessageBytes => {
                QueueResponse::MessageBytes(self.slots.get(&id).map_or(0, |slot| slot.queue.sizes().bytes))
            }
            QueueRequest::ReadRetained(query) => {
                let page = self.slots.get(&id).map(|slot| slot.queue.read_retained(&query, now_ms));
                QueueResponse::Retained(Box::new(page.unwrap_or_default()))
            }
            QueueRequest::Operator(request) => {
                return self.execute_for_operator(id, *request, reply_to, now_ms);
            }
            QueueRequest::GiveUpDeadLetters => return self.give_up_dead_letters(id, now_ms),
            QueueRequest::Commit(commit) => QueueResponse::Commit(self.commit_in_group(*commit, now_ms)),
            QueueRequest::AwaitCommit(token) => return self.commits.await_forwards(id, token, reply_to),
            QueueRequest::EndPromise { token, is_committed } => {
                return self.end_promise(id, token, is_committed, reply_to, now_ms);
            }
            QueueRequest::Abandon(token) => return self.abandon(id, token, reply_to, now_ms),
            QueueRequest::Noop => return,
        };
        reply_to.respond(response);
    }

    #[inline(never)]
    fn execute_for_operator(
        &mut self,
        id: QueueId,
        request: OperatorRequest,
        reply_to: ReplyTo,
        now_ms: u64,
    ) {
        let queue = self.slots.get_mut(&id).map(|slot| &mut slot.queue);
        let response = match request {
            OperatorRequest::Browse(request) => {
                QueueResponse::Browse(queue.map(|queue| Box::new(queue.browse(request))))
            }
            OperatorRequest::BrowseMessages(seqs) => {
                QueueResponse::BrowseMessages(queue.map(|queue| queue.find_messages(&seqs)))
            }
            OperatorRequest::ReadChunk(first) => return self.cold.read_chunk(id, first, reply_to),
            OperatorRequest::Claim(seqs) => {
                let claimed = queue.map(|queue| queue.claim(&seqs));
                self.update_slot(id);
                QueueResponse::Claim(claimed)
            }
            OperatorRequest::SettleClaimed(seqs, exit) => {
                self.apply(id, QueueCommand::SettleClaimed(seqs, exit), now_ms);
                QueueResponse::Done
            }
            OperatorRequest::ReleaseClaims(seqs) => {
                self.apply(id, QueueCommand::ReleaseClaims(seqs), now_ms);
                QueueResponse::Done
            }
            OperatorRequest::MarkAsSent(seqs) => {
                if let Some(queue) = queue {
                    queue.mark_as_sent(&seqs);
                }
                self.update_slot(id);
                QueueResponse::Done
            }
            OperatorRequest::Sync => return self.log.respond_when_synced(reply_to, QueueResponse::Done),
            OperatorRequest::Operate { operation, records } => {
                let response = QueueResponse::Operate(self.operate(id, operation, records, now_ms));
                return self.log.respond_when_synced(reply_to, response);
            }
        };
        reply_to.respond(response);
    }

    #[inline(always)]
    fn publish(&mut self, id: QueueId, batch: Batch, source: Source, mut reply_to: ReplyTo, now_ms: u64) {
        let count = batch.count;
        if source.is_client() && self.is_deleted(id) {
            self.shared.failures.count_refused(RefusalReason::QueueDeleted, "", None, count.into());
            return reply_to.report_gone(id, batch);
        }
        let dead_letters = source.is_final().then(|| batch.clone());
        self.memory.batch_received(batch.records.len());
        let batch = if source.is_commit() { self.mark_if_in_doubt(id, batch) } else { batch };
        let command = QueueCommand::Enqueue(batch, source);
        let mut applied = Applied::default();
        let (is_applied, has_no_room) = self.with_charges(id, source, |shard| {
            shard.apply_for_sender(id, command, Some(&mut applied), now_ms)
        });
        if let Some(batch) = dead_letters.filter(|_| !is_applied) {
            return reply_to.refuse_dead_letters(id, &batch, &[(0, count)]);
        }
        // The queue has stopped, or was deleted. Moved messages stay in their source.
        if !is_applied {
            if source.is_client() {
                self.shared.failures.count_refused_by(RefusalReason::QueueStopped, id, count.into());
            }
            return self.log.reject(reply_to);
        }
        let Applied { log_index, rejected, .. } = applied;
        if !rejected.is_empty() {
            let (positions, records): (Vec<_>, Vec<_>) = rejected.into_iter().unzip();
            if source.is_client() {
                self.count_rejected(
                    id,
                    positions.iter().map(|(_, count)| u64::from(*count)).sum(),
                    has_no_room,
                );
            }
            self.refuse(id, records, source, has_no_room, reply_to.split_off(count, &positions), now_ms);
        }
        if !source.is_final()
            && matches!(reply_to, ReplyTo::Tickets(_))
            && let Some(index) = log_index
        {
            self.log.hurry_up_to(index);
        }
        self.log.confirm_at(log_index, reply_to);
    }

    /// All targets of a transfer have responded.
    #[inline(never)]
    fn transferred(&mut self, origin: Origin, now_ms: u64) {
        match origin {
            Origin::Queue(id, seq, exit) => self.settle_transferred(id, vec![seq], exit, now_ms),
            Origin::Forward { source, number, target } => {
                self.apply(source, QueueCommand::Forwarded(number, target), now_ms);
            }
            Origin::Task(_) | Origin::RefusedPublish => {}
        }
    }

    fn settle_transferred(&mut self, id: QueueId, seqs: Vec<u64>, exit: Exit, now_ms: u64) {
        if exit == Exit::DeadLettered {
            self.shared.statistics.count_confirmed_dead_letters(seqs.len() as u64);
        }
        self.apply(id, QueueCommand::DeadLettered(seqs, exit), now_ms);
    }

    fn operate(
        &mut self,
        id: QueueId,
        operation: Operation,
        records: Vec<(u64, bytes::Bytes)>,
        now_ms: u64,
    ) -> Option<OperationResult> {
        let shared = Arc::clone(&self.shared);
        let to_unix_ms = |at_ms| shared.clock.to_unix_ms(at_ms);
        let operate = |queue: &mut Queue, effects: &mut _| {
            queue.operate(operation, records, now_ms, &to_unix_ms, effects)
        };
        self.run_on_queue(id, None, now_ms, operate)
    }

    fn counts(&mut self, id: QueueId, now_ms: u64) -> Option<QueueCounts> {
        let is_applied = self.apply(id, QueueCommand::Touch, now_ms);
        self.slots.get(&id).filter(|_| is_applied).map(|slot| slot.queue.counts())
    }

    #[inline(never)]
    fn consume(
        &mut self,
        id: QueueId,
        spec: ConsumerSpec,
        client: Arc<ClientLink>,
        now_ms: u64,
    ) -> Result<(), ConsumeError> {
        let slot = self.slots.get(&id).ok_or(ConsumeError::QueueGone)?;
        if !slot.queue.may_consume(spec.exclusive) {
            return Err(ConsumeError::Exclusive);
        }
        if !slot.queue.fits_partition(&spec) {
            return Err(ConsumeError::OtherPartition);
        }
        let name = spec.stream.as_ref().and_then(|stream| stream.name.as_deref());
        if name.is_some_and(|name| !slot.queue.accepts_consumer_name(name)) {
            return Err(ConsumeError::TooManyNames);
        }
        self.consumers.insert(spec.id, client);
        self.apply(id, QueueCommand::Consume(spec), now_ms);
        Ok(())
    }

    #[inline(never)]
    fn purge(&mut self, id: QueueId, now_ms: u64) -> Option<u64> {
        let slot = self.slots.get(&id)?;
        let counts = slot.queue.counts();
        self.cold.count_deleted(bytes_on_disk(slot));
        self.apply(id, QueueCommand::Purge, now_ms);
        Some(counts.ready + counts.delayed)
    }

    /// Applies changed settings to some queues. A policy may change all queues at once, so this takes several rounds.
    #[inline(never)]
    pub(super) fn reconfigure(&mut self, now_ms: u64) {
        for _ in 0..QUEUES_PER_ROUND {
            match self.reconfigurations.pop_front() {
                Some(Reconfiguration::Queue(entry)) => {
                    self.for_queue(entry.id, |shard| shard.reconfigure_queue(entry, now_ms));
                }
                Some(Reconfiguration::Notify(reply)) => send_reply(reply, ()),
                None => return,
            }
        }
    }

    fn reconfigure_queue(&mut self, entry: Arc<QueueEntry>, now_ms: u64) {
        let id = entry.id;
        // The queue may have been deleted.
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let options = undeliverable::with_limits(
            queue_options(&entry),
            &entry,
            &self.shared.config,
            &self.shared.resources,
        );
        slot.entry = entry;
        self.apply(id, QueueCommand::SetOptions(Box::new(options)), now_ms);
    }
}

/// Returns the approximate size of a queue's messages in log and cold store.
pub(super) fn bytes_on_disk(slot: &Slot) -> u64 {
    let sizes = slot.queue.sizes();
    let spilled_bytes = sizes.bytes.saturating_sub(sizes.in_memory.1);
    // Persistent messages may be spilled too, so a sum could count them twice.
    if slot.entry.survives_restart() { sizes.persistent.1.max(spilled_bytes) } else { spilled_bytes }
}

/// Sends a reply. The requester may be gone, which is no error.
pub(super) fn send_reply<T>(reply: oneshot::Sender<T>, value: T) {
    let _ = reply.send(value);
}
