//! Requests to a shard.

use std::sync::Arc;
use std::vec::Drain;

use tokio::sync::oneshot;
use warren_broker::batch::{self, Batch};
use warren_broker::debug_unreachable;
use warren_broker::exit::Exit;
use warren_broker::ids::QueueId;
use warren_broker::named;
use warren_broker::named::{Action, Refusal};
use warren_broker::queue::{
    CommitPart, ConsumerSpec, Forwards, Operation, OperationResult, PartRefusal, Queue, QueueCommand,
    QueueCounts, Reserved,
};
use warren_broker::source::Source;
use warren_broker::topology::QueueEntry;

use super::deletion::answer_for_closed_queue;
use super::refusals::Refused;
use super::{Applied, Shard, Slot, commits, deletion, outcomes, queue_options, quota, undeliverable};
use crate::base::barrier::BarrierInput;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::containment::contain;
use crate::base::inputs::{ClientLink, QueueStatsRequest, ReservationRequest, ShardInput, TransactionInput};
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::{
    ConsumeError, DeleteCondition, OperatorRequest, QueueRequest, QueueResponse, ReplyTo,
};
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
        while messages_left > 0
            && let Some(input) = inputs.next()
        {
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
                let outer = self.core.current_queue.replace(id);
                self.execute(id, request, reply_to, now_ms);
                self.core.current_queue = outer;
            }
            input if self.commits.must_wait(&self.core, &input) => self.commits.hold_back(input),
            ShardInput::Request(id, request, reply_to) => {
                self.for_queue(id, |shard| shard.execute_unless_refused(id, request, reply_to, now_ms));
            }
            ShardInput::Transferred(origin, _) => self.transferred(origin, now_ms),
            ShardInput::Refused(refusal) => {
                self.transfers.undeliverable.add_refused(&self.core.shared, *refusal, now_ms);
            }
            ShardInput::Keep(copy, ticket) => {
                self.transfers.undeliverable.add_missing(&self.core.shared, *copy, ticket, now_ms);
            }
            ShardInput::Command(id, command) => _ = self.apply(id, command, now_ms),
            ShardInput::Reserve(request) => self.reserve_for_transactions_task(*request, now_ms),
            ShardInput::FinishCommit(commands) => self.finish_commit(commands, now_ms),
            ShardInput::Create(entry) => {
                self.for_queue(entry.id, |shard| {
                    let queue = declared_queue(shard.core.shared.cluster.as_deref(), &entry, now_ms);
                    shard.insert(entry, queue);
                });
                self.core.shared.statistics.count_churn(|churn| churn.queue_created += 1);
            }
            ShardInput::ReleaseDurable(reply) => {
                deletion::release_durable(&mut self.core, &mut self.transfers);
                // The node may be stopping.
                let _ = reply.send(());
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
            ShardInput::LogSynced(index) => self.core.log.synced(index),
            ShardInput::MemoryShort => self.core.memory.queues.report(now_ms),
            ShardInput::ChunkStored(id, first, is_spilled) => {
                self.chunk_stored(id, first, is_spilled, now_ms);
            }
            ShardInput::ChunkLoaded(id, first, chunk) => self.chunk_loaded(id, first, chunk, now_ms),
            ShardInput::DueMessagesLoaded(id, messages) => self.due_messages_loaded(id, messages, now_ms),
            ShardInput::Checkpoint(reply) => self.begin_checkpoint(reply),
            ShardInput::NextDue(reply) => self.requesters.next_due = Some(reply),
            // The earlier inputs have been handled.
            ShardInput::AwaitPublishes(..) => {}
            ShardInput::Barrier(input) => {
                if let BarrierInput::Image(request) = *input {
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
        !self.commits.holds_back() && self.core.slots.get(&id).is_some_and(|slot| is_free(slot))
    }

    #[inline(never)]
    fn execute_unless_refused(&mut self, id: QueueId, request: QueueRequest, reply_to: ReplyTo, now_ms: u64) {
        let accepted = match self.core.slots.get(&id).filter(|slot| !slot.takes_commands()) {
            Some(slot) if slot.is_closed => answer_for_closed_queue(request, reply_to, &mut self.core.log),
            Some(slot) => {
                let count = request.publish_count();
                let accepted = slot.refuse(request, reply_to, &mut self.core.log, now_ms);
                if accepted.is_none() {
                    self.core.shared.failures.count_refused_by(RefusalReason::QueueStopped, id, count);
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
                if let (Some(leadership), Some(cluster)) = (leadership, &self.core.shared.cluster)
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
                let ReplyTo::Consumer(client, _) = &reply_to else {
                    return debug_unreachable!("a new consumer comes with its client");
                };
                let is_named = spec.stream.as_ref().is_some_and(|stream| stream.name.is_some());
                let response = QueueResponse::Consume(self.consume(id, *spec, Arc::clone(client), now_ms));
                // Without the record of its consumer, a stream would not mark its repetitions after a crash. The responses
                // of a group wait anyway.
                if is_named && !self.core.log.is_group() {
                    return self.core.log.respond_when_synced(reply_to, response);
                }
                response
            }
            QueueRequest::Cancel(consumer) => {
                let response = apply(QueueCommand::Cancel(consumer));
                self.core.consumers.remove(&consumer);
                response
            }
            QueueRequest::ConsumerLost(consumer) => {
                let response = apply(QueueCommand::ConsumerLost(consumer));
                self.core.consumers.remove(&consumer);
                response
            }
            QueueRequest::Get { no_ack } => match self.core.slots.get_mut(&id) {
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
                return self.core.log.respond_when_synced(reply_to, response);
            }
            QueueRequest::Delete(condition) => {
                return self.delete(id, condition, reply_to, now_ms);
            }
            QueueRequest::Counts => QueueResponse::Counts(self.counts(id, now_ms)),
            QueueRequest::AwaitCounts(goal) => {
                return self.core.awaited_counts.add(id, goal, reply_to, now_ms);
            }
            QueueRequest::MessageBytes => QueueResponse::MessageBytes(
                self.core.slots.get(&id).map_or(0, |slot| slot.queue.sizes().bytes),
            ),
            QueueRequest::ReadRetained(query) => {
                let page = self.core.slots.get(&id).map(|slot| slot.queue.read_retained(&query, now_ms));
                QueueResponse::Retained(Box::new(page.unwrap_or_default()))
            }
            QueueRequest::Marker(request) => {
                let found = self.run_on_queue(id, None, now_ms, |queue, effects| {
                    queue.handle_marker(&request, now_ms, effects)
                });
                return self.core.log.respond_when_synced(reply_to, QueueResponse::Marker(found.flatten()));
            }
            QueueRequest::Operator(request) => {
                return self.execute_for_operator(id, *request, reply_to, now_ms);
            }
            QueueRequest::GiveUpDeadLetters => {
                if self.transfers.give_up_dead_letters(id) {
                    self.resume_dead_letters([id], now_ms);
                }
                return;
            }
            QueueRequest::Commit(commit) => QueueResponse::Commit(self.commit_in_group(*commit, now_ms)),
            QueueRequest::AwaitCommit(token) => return self.commits.await_forwards(id, token, reply_to),
            QueueRequest::ResolvePrepared { token, is_committed } => {
                return self.resolve_prepared(id, token, is_committed, reply_to, now_ms);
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
        let queue = self.core.slots.get_mut(&id).map(|slot| &mut slot.queue);
        let response = match request {
            OperatorRequest::Browse(request) => {
                QueueResponse::Browse(queue.map(|queue| Box::new(queue.browse(request))))
            }
            OperatorRequest::BrowseMessages(seqs) => {
                QueueResponse::BrowseMessages(queue.map(|queue| queue.find_messages(&seqs)))
            }
            OperatorRequest::ReadChunk(first) => return self.core.cold.read_chunk(id, first, reply_to),
            OperatorRequest::Claim(seqs) => {
                let claimed = queue.map(|queue| queue.claim(&seqs));
                self.core.update_slot(&self.transfers, id);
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
                self.core.update_slot(&self.transfers, id);
                QueueResponse::Done
            }
            OperatorRequest::Sync => return self.core.log.respond_when_synced(reply_to, QueueResponse::Done),
            OperatorRequest::Operate { operation, records } => {
                let response = QueueResponse::Operate(self.operate(id, operation, records, now_ms));
                return self.core.log.respond_when_synced(reply_to, response);
            }
        };
        reply_to.respond(response);
    }

    #[inline(always)]
    fn publish(&mut self, id: QueueId, batch: Batch, source: Source, mut reply_to: ReplyTo, now_ms: u64) {
        let count = batch.count;
        if source.is_client() && self.core.is_deleted(id) {
            self.core.shared.failures.count_refused(RefusalReason::QueueDeleted, "", None, count.into());
            return reply_to.report_gone(id, batch);
        }
        let dead_letters = source.is_final().then(|| batch.clone());
        self.core.memory.batch_received(batch.records.len());
        let batch = if source.is_commit() { commits::mark_if_in_doubt(&self.core, id, batch) } else { batch };
        let command = QueueCommand::Enqueue(batch, source);
        let mut applied = Applied::default();
        let (is_applied, has_no_room) = self
            .with_quota(id, source, |shard| shard.apply_for_sender(id, command, Some(&mut applied), now_ms));
        if let Some(batch) = dead_letters.filter(|_| !is_applied) {
            return reply_to.refuse_dead_letters(id, &batch, &[(0, count)]);
        }
        // The queue has stopped, or was deleted. Moved messages stay in their source.
        if !is_applied {
            if source.is_client() {
                self.core.shared.failures.count_refused_by(RefusalReason::QueueStopped, id, count.into());
            }
            return self.core.log.reject(reply_to);
        }
        let Applied { log_index, rejected, .. } = applied;
        if !rejected.is_empty() {
            let (positions, records): (Vec<_>, Vec<_>) = rejected.into_iter().unzip();
            if source.is_client() {
                quota::count_rejected(
                    &self.core,
                    id,
                    positions.iter().map(|(_, count)| u64::from(*count)).sum(),
                    has_no_room,
                );
            }
            self.transfers.refuse(
                &mut self.core,
                id,
                Refused { runs: records, source, has_no_room },
                reply_to.split_off(count, &positions),
                now_ms,
            );
        }
        if !source.is_final()
            && matches!(reply_to, ReplyTo::Tickets(_))
            && let Some(index) = log_index
        {
            self.core.log.hurry_up_to(index);
        }
        self.core.log.confirm_at(log_index, reply_to);
    }

    /// Deletes or closes a queue if it fulfils the condition, and responds with its number of ready messages.
    fn delete(&mut self, id: QueueId, condition: DeleteCondition, reply_to: ReplyTo, now_ms: u64) {
        let result = deletion::check(&self.core, id, condition);
        let is_still_declared = condition.only_closes || !matches!(reply_to, ReplyTo::None);
        if result.is_ok() && is_still_declared && deletion::has_pending_commits(&self.core, id) {
            return self.commits.deletions.add(id, condition, reply_to, now_ms);
        }
        if let Some(slot) = self.core.slots.get(&id).filter(|slot| result.is_ok() && slot.takes_commands()) {
            // Without a requester, the declaration has gone first: with the queue's connection, or with its node.
            let is_temporary = !slot.entry.survives_restart();
            if condition.is_automatic || is_temporary && matches!(reply_to, ReplyTo::None) {
                slot.log_dropped_messages();
            }
        }
        if result.is_ok() && condition.only_closes {
            if self.apply(id, QueueCommand::Close, now_ms) {
                deletion::note_closed(&mut self.core, &self.transfers, id);
            }
            // A queue that opened again after a crash could confirm messages while its deletion is being committed.
            return self.core.log.respond_when_synced(reply_to, QueueResponse::Delete(result));
        }
        if result.is_ok() {
            deletion::remove(&mut self.core, &mut self.transfers, id);
        }
        reply_to.respond(QueueResponse::Delete(result));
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
            self.core.shared.statistics.count_confirmed_dead_letters(seqs.len() as u64);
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
        let shared = Arc::clone(&self.core.shared);
        let to_unix_ms = |at_ms| shared.clock.to_unix_ms(at_ms);
        let operate = |queue: &mut Queue, effects: &mut _| {
            queue.operate(operation, records, now_ms, &to_unix_ms, effects)
        };
        self.run_on_queue(id, None, now_ms, operate)
    }

    fn counts(&mut self, id: QueueId, now_ms: u64) -> Option<QueueCounts> {
        let is_applied = self.apply(id, QueueCommand::Touch, now_ms);
        self.core.slots.get(&id).filter(|_| is_applied).map(|slot| slot.queue.counts())
    }

    #[inline(never)]
    fn consume(
        &mut self,
        id: QueueId,
        spec: ConsumerSpec,
        client: Arc<ClientLink>,
        now_ms: u64,
    ) -> Result<(), ConsumeError> {
        let slot = self.core.slots.get(&id).ok_or(ConsumeError::QueueGone)?;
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
        self.core.consumers.insert(spec.id, client);
        self.apply(id, QueueCommand::Consume(spec), now_ms);
        Ok(())
    }

    #[inline(never)]
    fn purge(&mut self, id: QueueId, now_ms: u64) -> Option<u64> {
        let slot = self.core.slots.get(&id)?;
        let counts = slot.queue.counts();
        self.core.cold.count_deleted(bytes_on_disk(slot));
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
        let Some(slot) = self.core.slots.get_mut(&id) else { return };
        let options = undeliverable::with_limits(
            queue_options(&entry),
            &entry,
            &self.core.shared.config,
            &self.core.shared.resources,
        );
        slot.entry = entry;
        self.apply(id, QueueCommand::SetOptions(Box::new(options)), now_ms);
    }

    /// Runs `work`, which offers messages of this source to a queue, under the quota of the queue. Also returns whether
    /// it has left no room.
    #[inline(always)]
    fn with_quota<T>(&mut self, id: QueueId, source: Source, work: impl FnOnce(&mut Self) -> T) -> (T, bool) {
        let Some(quota) = quota::of_queue(&self.core, &self.transfers, id, source) else {
            return (work(self), false);
        };
        quota::replace(&mut self.core, id, Some(quota));
        let result = work(self);
        (result, quota::replace(&mut self.core, id, None).is_some_and(|left| left.room_bytes == 0))
    }

    /// Prepares a measurement of stored bytes. A vhost that IDs have filled takes no new ones, so nothing else would remove
    /// the expired ones, and it would stay full.
    fn forget_expired_ids(&mut self, queues: &[QueueId], now_ms: u64) {
        for id in queues {
            let slot = self.core.slots.get(id).filter(|slot| slot.takes_commands());
            if let Some(bytes_max) = slot.and_then(|slot| slot.queue.unexpired_id_bytes(now_ms)) {
                self.for_queue(*id, |shard| {
                    shard.apply(*id, QueueCommand::ForgetIds(bytes_max), now_ms);
                });
            }
        }
    }

    /// Executes a commit in a group, or refuses it and requeues its deliveries.
    pub(super) fn commit_in_group(&mut self, mut commit: Commit, now_ms: u64) -> Result<(), CommitRefusal> {
        debug_assert!(self.core.log.is_group(), "only an entry of a group makes several records atomic");
        self.core.memory.batch_received(commit.message_bytes());
        // Groups store every message.
        for (_, part) in &mut commit.parts {
            part.batch = std::mem::take(&mut part.batch).into_persistent();
        }
        let requeues: Vec<_> = commit.requeues().filter(|_| !commit.is_check).collect();
        let reserved = self.reserve_without_deleted(commit, now_ms).inspect_err(|_| {
            for request in requeues {
                self.handle_input(request, now_ms);
            }
        })?;
        // If a queue panics here, the leader proposes nothing of this round.
        for (id, Reserved { number, .. }) in reserved {
            self.apply(id, QueueCommand::Commit(number), now_ms);
        }
        Ok(())
    }

    /// A group has all queues of its part in this shard, so it knows beforehand which of them are deleted.
    fn reserve_without_deleted(
        &mut self,
        mut commit: Commit,
        now_ms: u64,
    ) -> Result<Vec<(QueueId, Reserved)>, CommitRefusal> {
        while let Some(id) = commits::deleted_target(&self.core, &commit) {
            commit.forward_deleted(&self.core.shared.topology(), id)?;
        }
        self.reserve(commit, now_ms)
    }

    fn reserve_for_transactions_task(&mut self, request: ReservationRequest, now_ms: u64) {
        let ReservationRequest { transaction, shard, commit } = request;
        self.core.memory.batch_received(commit.message_bytes());
        let reply = match commits::deleted_target(&self.core, &commit) {
            Some(id) => Err(CommitRefusal::Deleted(id)),
            None => self.reserve(commit, now_ms),
        };
        // The record of the commit must follow those on which it builds. If its settlement preceded the message in the
        // log, a replay would restore that message. A duplicate that it drops needs the first copy, and the messages of
        // a tenant need the name of their lane.
        self.core.log.flush_without_hurry();
        self.core.shared.transactions.push(TransactionInput::Reserved(transaction, shard, reply));
    }

    /// Reserves the parts of all queues, or of none. A commit that is only checked reserves nothing.
    fn reserve(&mut self, commit: Commit, now_ms: u64) -> Result<Vec<(QueueId, Reserved)>, CommitRefusal> {
        let Commit { parts, forwards, token, is_check, .. } = commit;
        let mut forwards = Forwards { token, parts: forwards };
        let mut all = Vec::<(QueueId, Reserved)>::new();
        for (id, part) in parts {
            match self.reserve_part(id, part, std::mem::take(&mut forwards), is_check, now_ms) {
                Ok(reserved) => all.extend(reserved.map(|reserved| (id, reserved))),
                Err(refusal) => {
                    for (id, reserved) in all {
                        self.apply(id, QueueCommand::Abort(reserved.number), now_ms);
                    }
                    return Err(refusal);
                }
            }
        }
        Ok(all)
    }

    fn reserve_part(
        &mut self,
        id: QueueId,
        part: CommitPart,
        forwards: Forwards,
        is_check: bool,
        now_ms: u64,
    ) -> Result<Option<Reserved>, CommitRefusal> {
        if self.commits.deletions.contains(id) && !forwards.parts.is_empty() {
            return Err(CommitRefusal::Target(id, "is being deleted".to_owned()));
        }
        let decide = |queue: &mut Queue, effects: &mut _| match is_check {
            true => queue.check_commit(&part, now_ms, effects).map(|()| None),
            false => queue.reserve(part, forwards, now_ms, effects).map(Some),
        };
        let (decided, _) =
            self.with_quota(id, Source::Publisher, |shard| shard.run_on_queue(id, None, now_ms, decide));
        match decided {
            Some(Ok(reserved)) => Ok(reserved),
            Some(Err(PartRefusal::Returned)) => Err(CommitRefusal::Returned(id)),
            Some(Err(PartRefusal::OutOfOrder)) => Err(CommitRefusal::OutOfOrder(id)),
            Some(Err(PartRefusal::Rule(reason))) => Err(CommitRefusal::Target(id, reason)),
            None if !self.core.is_deleted(id) => Err(CommitRefusal::Stopped(id)),
            // The queue is deleted, and its part has no messages or is only checked, see `deleted_target`.
            None => Ok(None),
        }
    }

    /// Commits or aborts reserved parts, and continues with the inputs that have waited for that.
    fn finish_commit(&mut self, commands: Vec<(QueueId, QueueCommand)>, now_ms: u64) {
        for (id, command) in commands {
            self.apply(id, command, now_ms);
        }
        for input in self.commits.take_held_back() {
            // After a panic the shard would continue with its next input, and the others of this list would be lost.
            let outer = self.core.current_queue.take();
            self.handle(input, now_ms);
            self.core.current_queue = outer;
        }
    }

    /// Executes a request, and confirms it when its result is durable and a committed message has reached its targets.
    #[inline(never)]
    fn change_waiting(&mut self, id: QueueId, request: &named::Request, reply_to: ReplyTo, now_ms: u64) {
        let mut applied = Applied::default();
        let result = self.run_on_queue(id, Some(&mut applied), now_ms, |queue, effects| {
            queue.change_waiting(request, now_ms, effects)
        });
        match result {
            Some(Ok(())) => {}
            Some(Err(Refusal::Failed(failure))) if request.is_mandatory => reply_to.report_failure(failure),
            Some(Err(Refusal::Failed(failure))) if failure.is_confirmed() => {}
            Some(Err(_)) => {
                quota::count_rejected(&self.core, id, 1, false);
                return self.core.log.reject(reply_to);
            }
            // The messages were deleted with their exchange.
            None if request.action == Action::Cancel && !request.is_mandatory && self.core.is_deleted(id) => {
            }
            None => {
                self.core.shared.failures.count_refused(RefusalReason::QueueDeleted, "", None, 1);
                return self.core.log.reject(reply_to);
            }
        }
        let index = self.core.log.last_index();
        // In a group, an outcome is replicated while its half message may still be read from disk.
        if matches!(reply_to, ReplyTo::Tickets(_))
            || self.core.log.is_group() && !applied.committed.is_empty()
        {
            self.core.log.hurry_up_to(index);
        }
        if applied.committed.is_empty() {
            self.core.log.confirm_at(Some(index), reply_to);
        } else {
            self.commits.confirms.hold(id, applied.committed, Some(index), reply_to);
        }
    }

    fn resolve_prepared(
        &mut self,
        id: QueueId,
        token: u64,
        is_committed: bool,
        reply_to: ReplyTo,
        now_ms: u64,
    ) {
        let applied = self.apply(id, QueueCommand::ResolvePrepared { token, is_committed }, now_ms);
        outcomes::respond(&mut self.core, id, applied.then_some(QueueResponse::Done), reply_to);
    }

    fn abandon(&mut self, id: QueueId, token: u64, reply_to: ReplyTo, now_ms: u64) {
        let result =
            self.run_on_queue(id, None, now_ms, |queue, effects| queue.abandon(token, now_ms, effects));
        let response =
            result.map(|has_failed| if has_failed { QueueResponse::Done } else { QueueResponse::Decided });
        outcomes::respond(&mut self.core, id, response, reply_to);
    }

    fn answer_statistics(&mut self, request: QueueStatsRequest, now_ms: u64) {
        let clock = &self.core.shared.clock;
        match request {
            QueueStatsRequest::PerQueue { queues, with_consumers, reply } => {
                let slots = queues.iter().filter_map(|id| self.core.slots.get(id));
                send_reply(
                    reply,
                    slots.map(|slot| slot.stats(clock, clock.now_ms(), with_consumers)).collect(),
                );
            }
            QueueStatsRequest::Changes { observer, is_last, reply } => {
                send_reply(
                    reply,
                    self.core.totals.take_changes(observer, is_last, &mut self.core.slots, clock),
                );
            }
            QueueStatsRequest::StoredBytes { queues, reply } => {
                self.forget_expired_ids(&queues, now_ms);
                let measure = |id: &QueueId| {
                    Some((*id, contain(|| self.core.slots.get_mut(id).map(|slot| slot.measure())).ok()??))
                };
                send_reply(reply, queues.iter().filter_map(measure).collect());
            }
        }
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
