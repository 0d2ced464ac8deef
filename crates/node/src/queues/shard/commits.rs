//! A shard's part of a `tx.commit`.
//!
//! Each queue first decides its part and reserves it, and applies it only when all have agreed. A group has one shard,
//! and all records of a round become one Raft entry, so its leader does both at once. A node has several shards. Each of
//! them returns the changes of its queues to the transactions task, which logs them in one record.
//!
//! If the transaction has targets of other participants, its first queue keeps their messages, and the shard transfers
//! them.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_broker::batch;
use warren_broker::ids::{Home, QueueId};
use warren_broker::queue::{CommitKey, ForwardedPart};
use warren_broker::source::Source;
use warren_broker::topology::QueueEntry;
use warren_platform::sometimes;

use super::blockers::Blocker;
use super::core::Core;
use super::dead_letters::Transfers;
use super::deletion::WaitingDeletions;
use super::half_messages::CommitConfirms;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::inputs::ShardInput;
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
    /// Requests of [`QueueRequest::AwaitCommit`]: the coordinator and the token.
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

    /// Returns the inputs that have waited for a commit, in their order.
    pub(super) fn take_held_back(&mut self) -> Vec<ShardInput> {
        self.blocked_queues.clear();
        self.held_back_bytes = 0;
        self.is_reservation_blocked = false;
        std::mem::take(&mut self.held_back)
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

    /// Whether an input must wait until a reserved commit has ended, see [`Queue::must_wait`].
    #[inline]
    pub(super) fn must_wait(&self, core: &Core, input: &ShardInput) -> bool {
        let repeats_claim =
            |id, batch| core.slots.get(id).is_some_and(|it| !it.is_stopped && it.queue.must_wait(batch));
        let is_blocked = |id| self.blocked_queues.contains(id);
        match input {
            ShardInput::Request(id, QueueRequest::Publish { batch, .. }, _) => {
                is_blocked(id) || repeats_claim(id, batch)
            }
            // The queue may be about to send the messages of a commit to other participants. If it were deleted between its
            // reservation and the sync, the rest of the transaction would take effect without them.
            ShardInput::Request(id, QueueRequest::Delete(_), _) => {
                is_blocked(id)
                    || core.slots.get(id).is_some_and(|it| !it.is_stopped && it.queue.has_reservations())
            }
            ShardInput::Request(id, ..) => is_blocked(id),
            ShardInput::Reserve(request) => {
                self.is_reservation_blocked
                    || request
                        .commit
                        .parts
                        .iter()
                        .any(|(id, part)| is_blocked(id) || repeats_claim(id, &part.batch))
            }
            _ => false,
        }
    }

    /// Notes messages of a decided transaction, which [`Self::send_forwards`] sends.
    pub(super) fn forward(&mut self, core: &Core, key: CommitKey, forward: ForwardedPart) {
        let source = core.slots.get(&key.source).map(|slot| Arc::clone(&slot.entry));
        self.unsent_forwards.extend(source.map(|source| (source, key, forward)));
    }

    /// Sends the messages of decided transactions.
    pub(super) fn send_forwards(&mut self, core: &Core, transfers: &mut Transfers, now_ms: u64) {
        for (source, key, forward) in std::mem::take(&mut self.unsent_forwards) {
            let id = forward.target;
            let target = core.shared.topology().queue_by_id(id).map(|queue| queue.target());
            // After a restart the node may not know a new queue yet, and must not take it for a deleted one.
            if target.is_none()
                && id >= core.shared.topology().next_queue_id()
                && !core.shared.is_up_to_date(now_ms)
            {
                transfers.blockers.note(Some(Blocker::Outdated));
                self.unsent_forwards.push((source, key, forward));
                continue;
            }
            sometimes!("a decided transaction sends messages to another participant");
            let origin = Origin::Forward { source: key.source, number: key.number, target: id };
            let ticket = Ticket::with_sender(&core.mailbox, origin, Some(source), false);
            let ForwardedPart { name, batch, .. } = forward;
            ticket.name_targets([(id, name)]);
            ticket.split_target(batch.count as usize);
            match target {
                Some(target) => {
                    transfers.batches.add_batch(Source::Transaction(key), target, batch, &ticket);
                }
                None => {
                    for record in batch::split_records(batch.records) {
                        Arc::clone(&ticket).refuse(id, record);
                    }
                }
            }
        }
    }

    /// Answers the requests that wait until the messages of a transaction have arrived.
    pub(super) fn answer_awaited(&mut self, core: &Core) {
        for (id, token, reply_to) in std::mem::take(&mut self.awaited) {
            let result = match core.slots.get(&id) {
                Some(slot) if slot.is_stopped => Err(CommitRefusal::Stopped(id)),
                Some(slot) if slot.queue.is_forwarding(token) => {
                    self.awaited.extend(reply_to.is_waiting().then_some((id, token, reply_to)));
                    continue;
                }
                Some(_) => Ok(()),
                None => Err(CommitRefusal::Deleted(id)),
            };
            reply_to.respond(QueueResponse::Commit(result));
        }
    }
}

/// Returns a deleted queue that was to store or to forward messages of a commit. A part that only settles needs no
/// queue, because no other worker can get the messages of a deleted one.
pub(super) fn deleted_target(core: &Core, commit: &Commit) -> Option<QueueId> {
    let coordinator = commit.first_queue().filter(|_| !commit.forwards.is_empty());
    let targets = commit
        .parts
        .iter()
        .filter(|(_, part)| part.batch.count > 0 && part.prepares_for.is_none())
        .map(|(id, _)| *id);
    coordinator.into_iter().chain(targets).filter(|_| !commit.is_check).find(|id| core.is_deleted(*id))
}

/// Marks committed messages as redelivered if an earlier run of this node may have delivered them.
///
/// A queue without replicas delivers before its sync. A power failure then takes the messages together with the key of their
/// commit, so that the queue cannot recognise them when their source repeats them.
pub(super) fn mark_if_in_doubt(core: &Core, id: QueueId, mut committed: batch::Batch) -> batch::Batch {
    let is_older =
        |(message, _): (batch::Message<'_>, _)| message.enqueued_ms < core.shared.clock.started_ms();
    if batch::read(&committed.records).is_some_and(is_older)
        && core.slots.get(&id).is_some_and(|slot| matches!(slot.entry.home, Home::Node(_)))
    {
        committed.records = batch::mark_as_duplicates(&committed.records);
    }
    committed
}
