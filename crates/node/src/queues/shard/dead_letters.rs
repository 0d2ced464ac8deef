//! Transfers that begin in a shard, mostly dead letters: limits their work, and waits for full targets.
//!
//! A queue marks the messages that it may have sent before, and consumers get them as redelivered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use warren_core::broker::batch::{self, Message};
use warren_core::broker::dead_letter::death_count;
use warren_core::broker::ids::{QueueId, TargetQueue};
use warren_core::broker::queue::{DeathReason, QueueCommand};
use warren_core::broker::role::QueueRole;
use warren_core::broker::source::Source;
use warren_core::broker::topology::{QueueEntry, Topology};
use warren_core::broker::undeliverable::Reason;
use warren_machine::sometimes;

use super::blockers::{Blocker, Blockers};
use super::log::take_up_to;
use super::pending_transfers::{PendingTransfer, PendingTransfers};
use super::undeliverable::UndeliverableMessages;
use super::{Shard, Slot};
use crate::base::hold::Held;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::Leadership;
use crate::base::resources::disk_budget::copied_bytes;
use crate::base::shared::Shared;
use crate::base::statistics::FailureRecorder;
use crate::base::statistics::{Failure, FailureReason};
use crate::base::ticket::{Origin, Ticket};
use crate::queues::transfer::{BATCH_BYTES, TransferBatch, TransferBatches};

/// Maximum work for transfers per round, so that publishes and other tasks have their turn. A unit takes about a
/// microsecond. It is a copy of a small message, or this number of copied bytes or steps for routing.
const ROUND_WORK_MAX: usize = 2048;
const BYTES_PER_UNIT: usize = 512;
const STEPS_PER_UNIT: usize = 64;
/// Work for each transfer in addition to its copies.
const TRANSFER_WORK: usize = 4;

/// A message for more queues than this is not sent to a full shard.
const TARGETS_WHILE_FULL_MAX: usize = 16;
/// A source that has sent this much to a full shard pauses until the shard has room.
const WHOLE_ALLOWANCE_BYTES: usize = BATCH_BYTES + 1;

/// Messages being transferred to other queues.
#[derive(Default)]
pub(super) struct Transfers {
    pub(super) pending: PendingTransfers,
    pub(super) undeliverable: UndeliverableMessages,
    /// Queues that are about to be deleted. Their dead letters do not wait for targets.
    closing: BTreeSet<QueueId>,
    /// Work for transfers in this round.
    round_work: usize,
    pub(super) batches: TransferBatches,
    /// For groups: the term of this leader, and until when no other node can lead, Unix milliseconds.
    lease: Option<(Leadership, u64)>,
    /// For groups: dead letters stay in their queues, because the leader hands over.
    is_held: bool,
    /// Batches that must wait until the records up to this index are safe.
    uncommitted: VecDeque<(u64, TransferBatch)>,
    /// By source queue: the target that its next dead letter waits for, and the disk space that it needs, in bytes.
    blocked: BTreeMap<QueueId, (TargetQueue, u64)>,
    /// By source queue: messages sent to a full shard of this node.
    sent_while_full: BTreeMap<QueueId, SentWhileFull>,
    /// Queues of half messages that wait before their next checks, with their check queues.
    pub(super) paused_checks: BTreeMap<QueueId, Option<TargetQueue>>,
    pub(super) blockers: Blockers,
    targets: Vec<TargetQueue>,
}

/// Messages sent to a shard of this node although it was full. Shards always accept dead letters, and a full
/// shard waits only for its disk, log or consumers, never for dead letters. Two shards therefore cannot block
/// each other. Each source may send one batch, so that those with few dead letters do not wait behind the others.
struct SentWhileFull {
    target: TargetQueue,
    bytes: usize,
}

impl Transfers {
    pub(super) fn count_routing_steps(&mut self, steps: usize) {
        self.round_work += steps / STEPS_PER_UNIT;
    }

    /// Whether a target of the queue's next dead letter is not available.
    pub(super) fn is_blocked(&self, id: QueueId) -> bool {
        self.blocked.contains_key(&id) || self.undeliverable.is_stalled(id)
    }

    /// Whether messages wait for their turn, or for a target that will soon accept them.
    pub(super) fn is_busy(&self) -> bool {
        !self.pending.is_empty()
            || !self.blocked.is_empty()
            || !self.sent_while_full.is_empty()
            || self.undeliverable.is_waiting()
    }

    /// Whether there is nothing to send or to report.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
            && self.batches.is_empty()
            && self.uncommitted.is_empty()
            && !self.undeliverable.is_waiting()
            && self.undeliverable.next_report_ms().is_none()
    }

    /// Whether [`Shard::retry_blocked_transfers`] has anything to look at.
    #[inline]
    pub(super) fn has_paused_sources(&self) -> bool {
        !(self.blocked.is_empty()
            && self.sent_while_full.is_empty()
            && self.paused_checks.is_empty()
            && self.closing.is_empty())
    }

    /// Adds a message that its targets treat as a dead letter.
    pub(super) fn add(
        &mut self,
        targets: &[TargetQueue],
        message: &Message<'_>,
        copies: u32,
        ticket: Option<&Arc<Ticket>>,
    ) {
        self.batches.add(Source::DeadLetters, targets, message, copies, ticket);
    }
}

impl Shard {
    /// Adds a dead letter of a queue to the pending transfers.
    pub(super) fn dead_letter(&mut self, id: QueueId, seq: u64, reason: DeathReason, record: Bytes) {
        let Some(slot) = self.slots.get(&id) else { return };
        let source = Arc::clone(&slot.entry);
        let is_repeated = slot.queue.may_have_sent(seq, reason, &record);
        let record = if is_repeated { batch::mark_as_duplicates(&record) } else { record };
        self.transfers.pending.push(PendingTransfer { source, reason, record, seq: Some(seq), ticket: None });
    }

    /// Returns dead letters to their queue until its next turn.
    pub(super) fn keep_dead_letters(&mut self, id: QueueId, kept: &[(u64, DeathReason)]) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.queue.postpone_dead_letters(kept);
            self.transfers.pending.wait_for_turn(id);
        }
    }

    /// Transfers pending messages until the round has done enough work for them.
    pub(super) fn transfer_pending(&mut self, now_ms: u64) {
        self.transfers.round_work = 0;
        while self.transfers.round_work < ROUND_WORK_MAX && !self.transfers.pending.is_empty() {
            match self.transfers.pending.next_turn() {
                Some(id) if self.is_waiting_for_target(id) => {}
                Some(id) => _ = self.apply(id, QueueCommand::ResumeDeadLetters, now_ms),
                None => self.transfer_next(now_ms),
            }
            self.transfers.round_work += 1;
        }
    }

    /// Whether the queue continues when a target has capacity again.
    fn is_waiting_for_target(&self, id: QueueId) -> bool {
        let is_paused = |sent: &SentWhileFull| sent.bytes >= WHOLE_ALLOWANCE_BYTES;
        self.transfers.is_blocked(id) || self.transfers.sent_while_full.get(&id).is_some_and(is_paused)
    }

    /// Returns when transfers need a round although no blocker has ended.
    #[inline]
    pub(super) fn transfers_due_ms(&self) -> Option<u64> {
        self.commits
            .deletions
            .timeout_at_ms()
            .into_iter()
            .chain(self.transfers.undeliverable.next_due_ms())
            .min()
    }

    /// Sends and logs the undeliverable messages of this round, and resumes the queues that have waited for that.
    pub(super) fn send_undeliverable(&mut self, now_ms: u64) {
        let Transfers { undeliverable, batches, blockers, .. } = &mut self.transfers;
        for id in undeliverable.send(&self.shared, batches, blockers, now_ms) {
            self.apply(id, QueueCommand::ResumeDeadLetters, now_ms);
        }
    }

    /// Lets the present dead letters of a queue become undeliverable if their targets are not available.
    pub(super) fn give_up_dead_letters(&mut self, id: QueueId, now_ms: u64) {
        if self.transfers.blocked.remove(&id).is_some() {
            self.transfers.closing.insert(id);
            self.apply(id, QueueCommand::ResumeDeadLetters, now_ms);
        }
    }

    /// Resumes the dead letters of queues whose targets have capacity again.
    pub(super) fn retry_blocked_transfers(&mut self, now_ms: u64) {
        self.resume_checks();
        // The deletion may have been refused.
        self.transfers
            .closing
            .retain(|id| self.slots.get(id).is_some_and(|slot| slot.queue.dead_letter_count() > 0));
        let Transfers { sent_while_full, blocked, blockers, is_held, .. } = &mut self.transfers;
        let mut sources = Vec::new();
        let mut keeps_waiting = |id: &QueueId, blocker: Option<Blocker>| {
            sources.extend(blocker.is_none().then_some(*id));
            blockers.note(blocker)
        };
        sent_while_full
            .retain(|id, sent| keeps_waiting(id, Blocker::of_mailbox(&self.shared.queues, sent.target)));
        blocked.retain(|id, (target, disk_bytes)| {
            let blocker = |slot: &Slot| {
                blocker_of_node(&self.shared, *is_held, *disk_bytes, now_ms)
                    .or_else(|| blocker_of_target(&self.shared.queues, &slot.entry, *target))
            };
            keeps_waiting(id, self.slots.get(id).and_then(|slot| blocker(slot)))
        });
        for id in sources {
            self.apply(id, QueueCommand::ResumeDeadLetters, now_ms);
        }
    }

    fn resume_checks(&mut self) {
        let own_mailbox = (!self.mailbox.has_capacity()).then_some(Blocker::OwnMailbox);
        if self.transfers.paused_checks.is_empty() || self.transfers.blockers.note(own_mailbox) {
            return;
        }
        for (id, target) in std::mem::take(&mut self.transfers.paused_checks) {
            let Some(slot) = self.slots.get_mut(&id) else { continue };
            if self.transfers.blockers.note(slot.blocker_of_checks(
                &self.shared.queues,
                &self.shared.resources,
                target,
            )) {
                self.transfers.paused_checks.insert(id, target);
            } else {
                slot.queue.set_checks_paused(false);
                self.update_slot(id);
            }
        }
    }

    /// Removes the state of a deleted queue, and reports its dead letters as dropped. Those in flight still arrive, or
    /// become undeliverable.
    pub(super) fn forget_transfers(&mut self, slot: &Slot) {
        let (source, count) = (&slot.entry, slot.queue.dead_letter_count());
        slot.share_dead_letters(self.shared.clock.steady_ms());
        self.transfers.blocked.remove(&source.id);
        self.transfers.sent_while_full.remove(&source.id);
        // The queue of an exchange is deleted on request, with all messages that wait in it.
        if count > 0 && !source.role.serves_exchange() {
            self.shared.statistics.count_undeliverable(0, count);
            tracing::warn!(
                vhost = &*source.vhost,
                source_queue = &*source.name,
                count,
                "queue deleted before its dead letters had arrived: they may be lost"
            );
        }
        if slot.queue.pending_commits() > 0 {
            tracing::warn!(
                vhost = &*source.vhost,
                source_queue = &*source.name,
                transactions = slot.queue.pending_commits(),
                "queue deleted while it sent the messages of transactions: a crash before their arrival loses them"
            );
        }
    }

    /// Transfers the next pending message to its targets; its ticket completes when all have stored it. If a target is
    /// full, the message stays in its queue.
    ///
    /// The source keeps the message until the ticket completes, and only then logs its removal. A crash in between
    /// leaves it in both queues. The other order, removal first, would leave it in neither.
    pub(super) fn transfer_next(&mut self, now_ms: u64) {
        let is_overloaded = self.has_too_many_refused();
        let Some(pending) = self.transfers.pending.pop() else { return };
        self.for_queue(pending.source.id, |shard| shard.transfer(pending, is_overloaded, now_ms));
    }

    fn transfer(&mut self, pending: PendingTransfer, is_overloaded: bool, now_ms: u64) {
        let PendingTransfer { source, reason, record, seq, ticket } = &pending;
        if seq.is_some() && self.is_waiting_for_target(source.id) {
            return self.return_to_queue(pending);
        }
        let mut targets = std::mem::take(&mut self.transfers.targets);
        targets.clear();
        let Some(transfer) =
            self.transfers.prepare_transfer(&self.shared, source, *reason, record, now_ms, &mut targets)
        else {
            // A policy has removed the dead-letter exchange since the message died.
            match (seq, ticket) {
                (Some(seq), _) => {
                    self.apply(source.id, QueueCommand::DeadLettered(vec![*seq], reason.exit()), now_ms);
                }
                (None, Some(ticket)) => Arc::clone(ticket).refuse(source.id, record.clone()),
                (None, None) => {}
            }
            return;
        };
        let count = targets.len() + transfer.delay_queues().len();
        self.transfers.round_work += TRANSFER_WORK + count * (1 + record.len() / BYTES_PER_UNIT);
        // The allowance of each source is too much for wide fan-outs. With 8,000 queues that dead-letter to all of them, one
        // message would put 64 million copies into the mailboxes, and the publishes of all vhosts behind them.
        if count > TARGETS_WHILE_FULL_MAX
            && seq.is_some()
            && let Some(full) = targets.iter().copied().find(|target| self.is_local_and_full(*target))
        {
            self.transfers.targets = targets;
            self.note_sent_while_full(source.id, full, WHOLE_ALLOWANCE_BYTES);
            return self.return_to_queue(pending);
        }
        let bytes_for = |queues| copied_bytes(&self.shared.queues, queues, record.len());
        let disk_bytes = (bytes_for(&targets) + bytes_for(transfer.delay_queues())).max(record.len() as u64);
        let blocked_by = || {
            if let Some(blocker) = blocker_of_node(&self.shared, self.transfers.is_held, disk_bytes, now_ms) {
                return Some((source.target(), blocker));
            }
            let mut all = targets.iter().chain(transfer.delay_queues());
            all.find_map(|target| Some((*target, blocker_of_target(&self.shared.queues, source, *target)?)))
        };
        // An undeliverable message needs disk space too. The whole backlog of a queue that an operator deletes to free the
        // disk would otherwise be written once more, and stop the node.
        let may_give_up = || {
            self.transfers.closing.contains(&source.id)
                && self.shared.resources.disk_budget.has_room_for(record.len() as u64)
        };
        // Queues that dead-letter to each other multiply messages without any publish. Far above the limit of its vhost, a
        // message therefore waits as one at-least-once copy, which the broker retries until there is room.
        let is_deferred = count > 1 && transfer.failure().is_none() && !self.may_copy(source.id);
        let copies = match seq.is_some().then(blocked_by).flatten() {
            Some(_) if may_give_up() => Err(Reason::SourceDeleted),
            Some((target, blocker)) => {
                self.transfers.blockers.note(Some(blocker));
                self.transfers.blocked.insert(source.id, (target, disk_bytes));
                self.transfers.targets = targets;
                return self.return_to_queue(pending);
            }
            None if is_deferred => Err(Reason::TargetFull),
            None => self.copies_after(&pending, count, is_overloaded),
        };
        let ticket = ticket.clone().unwrap_or_else(|| {
            let origin =
                seq.map_or(Origin::RefusedPublish, |seq| Origin::Queue(source.id, seq, transfer.exit()));
            Ticket::with_sender(
                &self.mailbox,
                origin,
                Some(Arc::clone(source)),
                transfer.is_at_least_once(source) || is_deferred && seq.is_some(),
            )
        });
        match transfer.failure().map_or(copies, Err) {
            Ok(copies) => {
                if self.log.is_group() {
                    // Sending spends too, but a group sends only after its commit, which may be many rounds later.
                    self.shared.resources.spend(disk_bytes);
                }
                ticket.split_target(count);
                // Only a federation link has matched, which holds the message back.
                if count == 0 {
                    ticket.target_done();
                }
                // If the only target of a dead letter is gone, a retry may look for another. That would be wrong if
                // other queues have the message, if it has a delay, or if a full queue passes it on.
                if targets.len() != 1 || count > 1 || pending.ticket.is_some() {
                    name_targets(
                        &self.shared.topology(),
                        &ticket,
                        targets.iter().chain(transfer.delay_queues()),
                    );
                }
                let key = seq.and_then(|seq| self.slots.get(&source.id)?.queue.commit_key(source.id, seq));
                let of_dead_letters = Source::of_dead_letters(ticket.is_at_least_once());
                let way = key.map_or(of_dead_letters, Source::HalfMessage);
                transfer.add_to(&mut self.transfers, way, &targets, copies, Some(&ticket), now_ms);
            }
            Err(failure) if pending.ticket.is_some() => {
                self.fail_refused(source, record.clone(), failure, ticket);
            }
            Err(failure) => {
                if let Some(slot) = self.slots.get_mut(&source.id).filter(|_| seq.is_none()) {
                    slot.queue.count_undeliverable(failure);
                }
                let (description, message) = transfer.describe(&self.shared.clock, source, failure, now_ms);
                self.transfers.undeliverable.add(
                    &self.shared,
                    source,
                    &description,
                    &message,
                    ticket,
                    now_ms,
                );
                if failure == Reason::NoRoute {
                    // The targets are histories of exchanges, which also record messages that match no queue.
                    transfer.add_to(&mut self.transfers, Source::DeadLetters, &targets, 0, None, now_ms);
                }
            }
        }
        self.shared.statistics.count_deaths(*reason, 1);
        if matches!(reason, DeathReason::Rejected | DeathReason::DeliveryLimit) {
            note_retries(&self.shared.failures, source, record, *reason);
        }
        self.transfers.targets = targets;
    }

    /// Returns a message and all later ones to their queue until the target has capacity.
    ///
    /// The later ones may have targets with room, but must not pass this one: with the same routing key they go to the
    /// same queue, where dead letters keep the order in which they died.
    fn return_to_queue(&mut self, message: PendingTransfer) {
        let id = message.source.id;
        let later = self.transfers.pending.take_back(id);
        let messages = std::iter::once(message).chain(later);
        let kept: Vec<_> = messages.filter_map(|message| Some((message.seq?, message.reason))).collect();
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.queue.postpone_dead_letters(&kept);
            self.update_slot(id);
        }
    }

    /// Returns the number of copies of a message after its transfer to this number of queues, or the reason why it
    /// is undeliverable.
    ///
    /// RabbitMQ only prevents that a copy returns to a queue. If many queues dead-letter to each other, the number
    /// of copies then grows like a factorial. The first distribution to several queues is always allowed, and so are
    /// transfers to one queue. Consumers limit the pace of rejections, so the count starts again there.
    fn copies_after(
        &self,
        message: &PendingTransfer,
        targets: usize,
        is_overloaded: bool,
    ) -> Result<u32, Reason> {
        let before = match message.reason {
            DeathReason::Rejected => 1,
            DeathReason::Due | DeathReason::Committed => batch::copies(&message.record),
            _ => batch::copies(&message.record).max(1),
        };
        let after = before.saturating_mul(u32::try_from(targets).unwrap_or(u32::MAX));
        if targets > 1 && before > 1 && after > self.shared.config.limits.dead_letter_copies_max {
            return Err(Reason::TooManyCopies);
        }
        if targets > 1 && is_overloaded && message.seq.is_none() {
            return Err(Reason::TooManyCopies);
        }
        Ok(after)
    }

    /// For groups: sets whether further dead letters and due messages are left to the next leader.
    pub(crate) fn hold_dead_letters(&mut self, is_held: bool) {
        self.transfers.is_held = is_held;
    }

    /// For groups: sets the term of this leader and the end of its lease.
    pub(crate) fn set_lease(&mut self, leadership: Leadership, until_ms: u64) {
        self.transfers.lease = Some((leadership, until_ms));
    }

    /// Sends the batches whose causes are safe.
    ///
    /// A group waits until its records are committed, and needs the leader lease. Otherwise a leader that was replaced
    /// could dead-letter a message that the next one delivers. A single node sends dead letters at once, because a crash
    /// then only causes a second copy, which is marked. But it waits for the outcome of a half message: a crash would
    /// make it pending again after a consumer has got it, and its producer could still roll it back.
    pub(super) fn send_transfers(&mut self, now_ms: u64) {
        let Transfers { batches, uncommitted, lease, .. } = &mut self.transfers;
        if batches.is_empty() && uncommitted.is_empty() {
            return;
        }
        let (mut ready, is_group) = (batches.take(), self.log.is_group());
        let waiting =
            ready.extract_if(.., |batch| is_group || matches!(batch.source(), Source::HalfMessage(_)));
        uncommitted.extend(waiting.map(|batch| (self.log.last_index(), batch)));
        let leadership = lease.filter(|(_, until_ms)| now_ms < *until_ms).map(|(leadership, _)| leadership);
        if !is_group || leadership.is_some() {
            ready.extend(take_up_to(uncommitted, self.log.synced_index()));
            ready.iter_mut().for_each(|batch| batch.set_leadership(leadership));
        }
        if !uncommitted.is_empty() {
            self.log.hurry();
        }
        ready.into_iter().for_each(|batch| self.send_transfer_batch(batch));
    }

    fn is_local_and_full(&self, target: TargetQueue) -> bool {
        self.shared.queues.local().get(usize::from(target.shard)).is_some_and(|shard| !shard.has_capacity())
    }

    fn send_transfer_batch(&mut self, batch: TransferBatch) {
        if self.is_local_and_full(batch.target()) {
            batch
                .source_queues()
                .for_each(|(id, bytes)| self.note_sent_while_full(id, batch.target(), bytes));
        }
        sometimes!("dead letters or due messages leave their queue");
        batch.send(&self.shared.queues);
    }

    /// Notes bytes sent to a full shard. A source that exceeds its allowance keeps its next dead letters.
    fn note_sent_while_full(&mut self, id: QueueId, target: TargetQueue, bytes: usize) {
        // Messages rejected by a queue of this shard may come from another shard.
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let sent = self.transfers.sent_while_full.entry(id).or_insert(SentWhileFull { target, bytes: 0 });
        self.transfers.blockers.note(Some(Blocker::FullMailbox(target.shard)));
        sent.target = target;
        sent.bytes += bytes;
        if sent.bytes >= WHOLE_ALLOWANCE_BYTES {
            slot.queue.pause_dead_letters();
            self.update_slot(id);
        }
    }
}

fn name_targets<'a>(topology: &Topology, ticket: &Ticket, targets: impl Iterator<Item = &'a TargetQueue>) {
    let queues = targets.filter_map(|target| topology.queue_by_id(target.id));
    ticket.name_targets(queues.map(|queue| (queue.id, queue.object_name())));
}

/// Returns why no dead letter of this size can leave its queue now.
///
/// It stays until this node knows all declarations, because a binding may be missing. It also waits for disk space, even
/// with one target: that may be on other disks, and the source frees its space only later.
fn blocker_of_node(shared: &Shared, is_handing_over: bool, disk_bytes: u64, now_ms: u64) -> Option<Blocker> {
    if is_handing_over {
        Some(Blocker::Handover)
    } else if shared.hold.holds(Held::Transfers) {
        Some(Blocker::Backup)
    } else if !shared.is_up_to_date(now_ms) {
        Some(Blocker::Outdated)
    } else {
        (!shared.resources.disk_budget.has_room_for(disk_bytes)).then_some(Blocker::Space)
    }
}

/// Returns why a message cannot be sent to this target now. Local queues always accept it, and respond later if they are full.
///
/// Committed half messages do not wait for room in the mailbox of a remote target, because that would be a deadlock. If
/// the exchange is in the same place, the mailbox may be full of commits. Each of them stays there until its message has
/// arrived, and that message would wait for them to leave.
fn blocker_of_target(queues: &QueueMailboxes, source: &QueueEntry, target: TargetQueue) -> Option<Blocker> {
    if queues.is_local(target) || source.role == QueueRole::HalfMessages {
        return Blocker::of_backlog(queues, target);
    }
    let blocker = Blocker::of_backlog(queues, target).or_else(|| Blocker::of_mailbox(queues, target));
    // The queue client returns the dead letters for an unavailable durable queue at once, so they need no room.
    match target.durable {
        true => blocker.filter(|_| !queues.is_unavailable(target)).map(|_| Blocker::BusyTarget(target.shard)),
        false => blocker,
    }
}

/// Records a message that keeps returning from its dead-letter exchange, and failing again.
fn note_retries(failures: &FailureRecorder, source: &QueueEntry, record: &[u8], reason: DeathReason) {
    /// Applications that count their attempts seldom allow more.
    const ATTEMPTS_MAX: i64 = 10;
    let before = batch::read(record).map_or(0, |(message, _)| death_count(&message, &source.name, reason));
    if before >= ATTEMPTS_MAX {
        let text =
            format!("a message was rejected again after {before} rounds through the dead-letter exchange");
        let failure = Failure::new(FailureReason::RejectedAgain, text).of_queue(Some(&source.name));
        failures.record_in(&source.vhost, failure, 1);
    }
}
