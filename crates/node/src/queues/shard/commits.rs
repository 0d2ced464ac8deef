//! A shard's part of a `tx.commit`.
//!
//! Each queue first decides its part and reserves it, and applies it only when all have agreed. A group has one shard,
//! and all records of a round become one Raft entry, so its leader does both at once. A node has several shards. Each of
//! them returns the changes of its queues to the transactions task, which logs them in one record.
//!
//! If the transaction has targets in other places, its first queue keeps their messages, and the shard transfers them.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_core::broker::batch;
use warren_core::broker::ids::{Home, QueueId};
use warren_core::broker::queue::{
    CommitKey, CommitPart, ForwardedPart, Forwards, PartRefusal, Queue, QueueCommand, Reserved,
};
use warren_core::broker::source::Source;
use warren_core::broker::topology::QueueEntry;
use warren_machine::sometimes;

use super::Shard;
use super::blockers::Blocker;
use super::deletion::WaitingDeletions;
use super::half_messages::CommitConfirms;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::inputs::{ReservationRequest, ShardInput, TransactionInput};
use crate::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::base::ticket::{Origin, Ticket};

/// Work of a shard that waits for commits.
#[derive(Default)]
pub(super) struct Commits {
    /// Inputs that need the outcome of a reserved commit, in their order, and their size.
    held_back: Vec<ShardInput>,
    held_back_bytes: usize,
    /// The queues of these inputs. Their later requests wait too, so that none passes an earlier one.
    blocked_queues: BTreeSet<QueueId>,
    /// Once a reservation waits, all later ones do. Each shard gets them in the same order, so a transaction then only
    /// waits for older ones. Otherwise two of them could each wait in one shard for the other's reservation.
    is_reservation_blocked: bool,
    /// Messages of decided transactions: the queue that has them, and their key.
    unsent_forwards: Vec<(Arc<QueueEntry>, CommitKey, ForwardedPart)>,
    /// Requests of [`QueueRequest::AwaitCommit`]: the deciding queue and the token.
    awaited: Vec<(QueueId, u64, ReplyTo)>,
    pub(super) deletions: WaitingDeletions,
    pub(super) confirms: CommitConfirms,
}

impl Commits {
    pub(super) fn hold_back(&mut self, input: ShardInput) {
        sometimes!("a request waits for the outcome of a commit");
        match &input {
            ShardInput::Request(id, request, _) => {
                self.blocked_queues.insert(*id);
                self.held_back_bytes += request.message_bytes();
            }
            _ => self.is_reservation_blocked = true,
        }
        self.held_back.push(input);
    }

    pub(super) fn held_back_bytes(&self) -> usize {
        self.held_back_bytes
    }

    pub(super) fn holds_back(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// Whether nothing waits for the arrival of committed messages.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.unsent_forwards.is_empty()
            && self.awaited.is_empty()
            && self.deletions.is_empty()
            && self.confirms.is_empty()
    }

    pub(super) fn await_forwards(&mut self, id: QueueId, token: u64, reply_to: ReplyTo) {
        self.awaited.push((id, token, reply_to));
    }
}

impl Shard {
    /// Whether an input must wait until a reserved commit has ended, see [`Queue::must_wait`].
    #[inline]
    pub(super) fn must_wait(&self, input: &ShardInput) -> bool {
        let repeats_claim =
            |id, batch| self.slots.get(id).is_some_and(|it| !it.is_stopped && it.queue.must_wait(batch));
        let is_blocked = |id| self.commits.blocked_queues.contains(id);
        match input {
            ShardInput::Request(id, QueueRequest::Publish { batch, .. }, _) => {
                is_blocked(id) || repeats_claim(id, batch)
            }
            // The queue may be about to send the messages of a commit to other places. If it were deleted between its
            // reservation and the sync, the rest of the transaction would take effect without them.
            ShardInput::Request(id, QueueRequest::Delete(_), _) => {
                is_blocked(id)
                    || self.slots.get(id).is_some_and(|it| !it.is_stopped && it.queue.has_reservations())
            }
            ShardInput::Request(id, ..) => is_blocked(id),
            ShardInput::Reserve(request) => {
                self.commits.is_reservation_blocked
                    || request
                        .commit
                        .parts
                        .iter()
                        .any(|(id, part)| is_blocked(id) || repeats_claim(id, &part.batch))
            }
            _ => false,
        }
    }

    /// Executes a commit in a group, or refuses it and requeues its deliveries.
    pub(super) fn commit_in_group(&mut self, mut commit: Commit, now_ms: u64) -> Result<(), CommitRefusal> {
        debug_assert!(self.log.is_group(), "only an entry of a group makes several records atomic");
        self.memory.batch_received(commit.message_bytes());
        // Groups store every message.
        commit
            .parts
            .iter_mut()
            .for_each(|(_, part)| part.batch = std::mem::take(&mut part.batch).into_persistent());
        let requeues: Vec<_> = commit.requeues().filter(|_| !commit.is_check).collect();
        let reserved = self.reserve_without_deleted(commit, now_ms).inspect_err(|_| {
            requeues.into_iter().for_each(|request| self.handle_input(request, now_ms));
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
        while let Some(id) = self.deleted_target(&commit) {
            commit.forward_deleted(&self.shared.topology(), id)?;
        }
        self.reserve(commit, now_ms)
    }

    /// Returns a deleted queue that was to store or to forward messages of a commit. A part that only settles needs no
    /// queue, because no other worker can get the messages of a deleted one.
    fn deleted_target(&self, commit: &Commit) -> Option<QueueId> {
        let deciding = commit.first_queue().filter(|_| !commit.forwards.is_empty());
        let targets = commit
            .parts
            .iter()
            .filter(|(_, part)| part.batch.count > 0 && part.promised_to.is_none())
            .map(|(id, _)| *id);
        deciding.into_iter().chain(targets).filter(|_| !commit.is_check).find(|id| self.is_deleted(*id))
    }

    pub(super) fn reserve_for_transactions_task(&mut self, request: ReservationRequest, now_ms: u64) {
        let ReservationRequest { transaction, shard, commit } = request;
        self.memory.batch_received(commit.message_bytes());
        let reply = match self.deleted_target(&commit) {
            Some(id) => Err(CommitRefusal::Deleted(id)),
            None => self.reserve(commit, now_ms),
        };
        // The record of the commit must follow those on which it builds. If its settlement preceded the message in the
        // log, a replay would restore that message. A duplicate that it drops needs the first copy, and the messages of
        // a tenant need the name of their lane.
        self.log.flush_without_hurry();
        self.shared.transactions.push(TransactionInput::Reserved(transaction, shard, reply));
    }

    /// Reserves the parts of all queues, or of none. A commit that is only checked reserves nothing.
    fn reserve(&mut self, commit: Commit, now_ms: u64) -> Result<Vec<(QueueId, Reserved)>, CommitRefusal> {
        let Commit { parts, forwards, token, is_check, .. } = commit;
        let (mut forwards, mut all) =
            (Forwards { token, parts: forwards }, Vec::<(QueueId, Reserved)>::new());
        for (id, part) in parts {
            match self.reserve_part(id, part, std::mem::take(&mut forwards), is_check, now_ms) {
                Ok(reserved) => all.extend(reserved.map(|reserved| (id, reserved))),
                Err(refusal) => {
                    all.into_iter()
                        .for_each(|(id, it)| _ = self.apply(id, QueueCommand::Abort(it.number), now_ms));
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
            self.with_charges(id, Source::Publisher, |shard| shard.run_on_queue(id, None, now_ms, decide));
        match decided {
            Some(Ok(reserved)) => Ok(reserved),
            Some(Err(PartRefusal::Returned)) => Err(CommitRefusal::Returned(id)),
            Some(Err(PartRefusal::OutOfOrder)) => Err(CommitRefusal::OutOfOrder(id)),
            Some(Err(PartRefusal::Rule(reason))) => Err(CommitRefusal::Target(id, reason)),
            None if !self.is_deleted(id) => Err(CommitRefusal::Stopped(id)),
            // The queue is deleted, and its part has no messages or is only checked, see `deleted_target`.
            None => Ok(None),
        }
    }

    /// Commits or aborts reserved parts, and continues with the inputs that have waited for that.
    pub(super) fn finish_commit(&mut self, commands: Vec<(QueueId, QueueCommand)>, now_ms: u64) {
        commands.into_iter().for_each(|(id, command)| _ = self.apply(id, command, now_ms));
        let commits = &mut self.commits;
        commits.blocked_queues.clear();
        (commits.held_back_bytes, commits.is_reservation_blocked) = (0, false);
        for input in std::mem::take(&mut commits.held_back) {
            // After a panic the shard would continue with its next input, and the others of this list would be lost.
            let outer = self.current_queue.take();
            self.handle(input, now_ms);
            self.current_queue = outer;
        }
    }

    /// Marks committed messages as redelivered if an earlier run of this node may have delivered them.
    ///
    /// A queue without replicas delivers before its sync. A power failure then takes the messages together with the key of their
    /// commit, so that the queue cannot recognise them when their source repeats them.
    pub(super) fn mark_if_in_doubt(&self, id: QueueId, mut committed: batch::Batch) -> batch::Batch {
        let is_older =
            |(message, _): (batch::Message<'_>, _)| message.enqueued_ms < self.shared.clock.started_ms();
        if batch::read(&committed.records).is_some_and(is_older)
            && self.slots.get(&id).is_some_and(|slot| matches!(slot.entry.home, Home::Node(_)))
        {
            committed.records = batch::mark_as_duplicates(&committed.records);
        }
        committed
    }

    /// Notes messages of a decided transaction, which [`Self::continue_commits`] sends.
    pub(super) fn forward(&mut self, key: CommitKey, forward: ForwardedPart) {
        let source = self.slots.get(&key.source).map(|slot| Arc::clone(&slot.entry));
        self.commits.unsent_forwards.extend(source.map(|source| (source, key, forward)));
    }

    /// Sends the messages of decided transactions, and answers the requests that wait for their arrival.
    pub(super) fn continue_commits(&mut self, now_ms: u64) {
        for (source, key, forward) in std::mem::take(&mut self.commits.unsent_forwards) {
            let id = forward.target;
            let target = self.shared.topology().queue_by_id(id).map(|queue| queue.target());
            // After a restart the node may not know a new queue yet, and must not take it for a deleted one.
            if target.is_none()
                && id >= self.shared.topology().next_queue_id()
                && !self.shared.is_up_to_date(now_ms)
            {
                self.transfers.blockers.note(Some(Blocker::Outdated));
                self.commits.unsent_forwards.push((source, key, forward));
                continue;
            }
            sometimes!("a decided transaction sends messages to another place");
            let origin = Origin::Forward { source: key.source, number: key.number, target: id };
            let ticket = Ticket::with_sender(&self.mailbox, origin, Some(source), false);
            let ForwardedPart { name, batch, .. } = forward;
            ticket.name_targets([(id, name)]);
            ticket.split_target(batch.count as usize);
            match target {
                Some(target) => {
                    self.transfers.batches.add_batch(Source::Transaction(key), target, batch, &ticket);
                }
                None => batch::split_records(batch.records)
                    .for_each(|record| Arc::clone(&ticket).refuse(id, record)),
            }
        }
        for (id, token, reply_to) in std::mem::take(&mut self.commits.awaited) {
            let result = match self.slots.get(&id) {
                Some(slot) if slot.is_stopped => Err(CommitRefusal::Stopped(id)),
                Some(slot) if slot.queue.is_forwarding(token) => {
                    self.commits.awaited.extend(reply_to.is_waiting().then_some((id, token, reply_to)));
                    continue;
                }
                Some(_) => Ok(()),
                None => Err(CommitRefusal::Deleted(id)),
            };
            reply_to.respond(QueueResponse::Commit(result));
        }
        self.continue_deletions(now_ms);
    }
}
