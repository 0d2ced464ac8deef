//! Transfers that begin in a shard, mostly dead letters: limits their work, and waits for full targets.
//!
//! A queue marks the messages that it may have sent before, and consumers get them as redelivered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use warren_broker::batch::{self, Message};
use warren_broker::dead_letter::death_count;
use warren_broker::debug_unreachable;
use warren_broker::ids::{QueueId, TargetQueue};
use warren_broker::queue::{DeathReason, QueueCommand};
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::topology::{QueueEntry, Topology};
use warren_broker::undeliverable::Reason;
use warren_platform::sometimes;

use super::blockers::{Blocker, Blockers};
use super::core::Core;
use super::log::take_up_to;
use super::pending_transfers::{PendingTransfer, PendingTransfers};
use super::transfer_routing::Transfer;
use super::undeliverable::UndeliverableMessages;
use super::{Slot, quota};
use crate::base::barrier::Held;
use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::Leadership;
use crate::base::resources::disk_budget::copied_bytes;
use crate::base::shared::Shared;
use crate::base::statistics::{Failure, FailureReason, FailureRecorder};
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
    pub(super) lease: Option<(Leadership, u64)>,
    /// For groups: dead letters stay in their queues, because the leader hands over.
    pub(super) is_held: bool,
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

/// A pending message with its new header and its targets.
struct Routed<'a> {
    pending: &'a PendingTransfer,
    transfer: Transfer<'a>,
    targets: &'a [TargetQueue],
    /// The disk space that the copies need.
    disk_bytes: u64,
}

impl Routed<'_> {
    /// Returns the queues that get a copy, now or for a delay.
    fn queues(&self) -> impl Iterator<Item = &TargetQueue> {
        self.targets.iter().chain(self.transfer.waiting_queues())
    }

    fn queue_count(&self) -> usize {
        self.targets.len() + self.transfer.waiting_queues().len()
    }

    /// Returns the ticket with which a refused message has arrived, or a new one.
    fn ticket(&self, mailbox: &Arc<Mailbox<ShardInput>>, is_deferred: bool) -> Arc<Ticket> {
        let PendingTransfer { source, seq, ticket, .. } = self.pending;
        ticket.clone().unwrap_or_else(|| {
            let origin =
                seq.map_or(Origin::RefusedPublish, |seq| Origin::Queue(source.id, seq, self.transfer.exit()));
            let is_at_least_once = self.transfer.is_at_least_once(source) || is_deferred && seq.is_some();
            Ticket::with_sender(mailbox, origin, Some(Arc::clone(source)), is_at_least_once)
        })
    }
}

/// What happens to a routed message.
enum Decision {
    /// The targets get it. `copies` counts the copies of the original message, see [`copies_after`].
    Send { copies: u32 },
    /// It stays in its queue until the shard of this target has room.
    WaitForShard(TargetQueue),
    /// It stays in its queue until the blocker has ended for this target.
    Wait(TargetQueue, Blocker),
    /// It cannot reach its targets. The broker retries a deferred message until its vhost has room for the copies.
    Undeliverable { reason: Reason, is_deferred: bool },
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

    /// Whether [`Self::take_unblocked`] has anything to look at.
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

    /// Adds a dead letter of a queue to the pending transfers.
    pub(super) fn add_dead_letter(
        &mut self,
        core: &Core,
        id: QueueId,
        seq: u64,
        reason: DeathReason,
        record: Bytes,
    ) {
        let Some(slot) = core.slots.get(&id) else {
            return debug_unreachable!("only a queue of this shard has dead letters");
        };
        let source = Arc::clone(&slot.entry);
        let is_repeated = slot.queue.may_have_sent(seq, reason, &record);
        let record = if is_repeated { batch::mark_as_duplicates(&record) } else { record };
        self.pending.push(PendingTransfer { source, reason, record, seq: Some(seq), ticket: None });
    }

    /// Returns dead letters to their queue until its next turn.
    pub(super) fn keep_dead_letters(&mut self, core: &mut Core, id: QueueId, kept: &[(u64, DeathReason)]) {
        if let Some(slot) = core.slots.get_mut(&id) {
            slot.queue.postpone_dead_letters(kept);
            self.pending.wait_for_turn(id);
        }
    }

    /// Begins the transfers of a round, which does only a limited amount of work for them.
    pub(super) fn begin_round(&mut self) {
        self.round_work = 0;
    }

    /// Transfers pending messages until the round has done enough work for them. Returns early with a queue whose turn
    /// has come: the caller resumes its dead letters, and calls this again.
    pub(super) fn transfer_pending(&mut self, core: &mut Core, now_ms: u64) -> Option<QueueId> {
        while self.round_work < ROUND_WORK_MAX && !self.pending.is_empty() {
            self.round_work += 1;
            match self.pending.next_turn() {
                Some(id) if self.is_waiting_for_target(id) => {}
                Some(id) => return Some(id),
                None => self.transfer_next(core, now_ms),
            }
        }
        None
    }

    /// Whether the queue continues when a target has capacity again.
    fn is_waiting_for_target(&self, id: QueueId) -> bool {
        let is_paused = |sent: &SentWhileFull| sent.bytes >= WHOLE_ALLOWANCE_BYTES;
        self.is_blocked(id) || self.sent_while_full.get(&id).is_some_and(is_paused)
    }

    /// Sends and logs the undeliverable messages of this round. Returns the queues that have waited for that.
    pub(super) fn send_undeliverable(&mut self, core: &Core, now_ms: u64) -> Vec<QueueId> {
        self.undeliverable.send(&core.shared, &mut self.batches, &mut self.blockers, now_ms)
    }

    /// Lets the present dead letters of a queue become undeliverable if their targets are not available. Returns whether
    /// the queue has waited for such a target, and must be resumed.
    pub(super) fn give_up_dead_letters(&mut self, id: QueueId) -> bool {
        let was_blocked = self.blocked.remove(&id).is_some();
        if was_blocked {
            self.closing.insert(id);
        }
        was_blocked
    }

    /// Returns the queues whose targets have capacity again, so that the caller resumes their dead letters.
    pub(super) fn take_unblocked(&mut self, core: &mut Core, now_ms: u64) -> Vec<QueueId> {
        self.resume_checks(core);
        // The deletion may have been refused.
        self.closing.retain(|id| core.slots.get(id).is_some_and(|slot| slot.queue.dead_letter_count() > 0));
        let Self { sent_while_full, blocked, blockers, is_held, .. } = self;
        let mut sources = Vec::new();
        let mut keeps_waiting = |id: &QueueId, blocker: Option<Blocker>| {
            sources.extend(blocker.is_none().then_some(*id));
            blockers.note(blocker)
        };
        sent_while_full
            .retain(|id, sent| keeps_waiting(id, Blocker::of_mailbox(&core.shared.queues, sent.target)));
        blocked.retain(|id, (target, disk_bytes)| {
            let blocker = |slot: &Slot| {
                blocker_of_node(&core.shared, *is_held, *disk_bytes, now_ms)
                    .or_else(|| blocker_of_target(&core.shared.queues, &slot.entry, *target))
            };
            keeps_waiting(id, core.slots.get(id).and_then(|slot| blocker(slot)))
        });
        sources
    }

    fn resume_checks(&mut self, core: &mut Core) {
        let own_mailbox = (!core.mailbox.has_capacity()).then_some(Blocker::OwnMailbox);
        if self.paused_checks.is_empty() || self.blockers.note(own_mailbox) {
            return;
        }
        for (id, target) in std::mem::take(&mut self.paused_checks) {
            // The exchange may have been deleted.
            let Some(slot) = core.slots.get_mut(&id) else { continue };
            if self.blockers.note(slot.blocker_of_checks(&core.shared.queues, &core.shared.resources, target))
            {
                self.paused_checks.insert(id, target);
            } else {
                slot.queue.set_checks_paused(false);
                core.update_slot(self, id);
            }
        }
    }

    /// Removes the state of a deleted queue, and reports its dead letters as dropped. Those in flight still arrive, or
    /// become undeliverable.
    pub(super) fn forget(&mut self, core: &Core, slot: &Slot) {
        let (source, count) = (&slot.entry, slot.queue.dead_letter_count());
        slot.share_dead_letters(core.shared.clock.steady_ms());
        self.blocked.remove(&source.id);
        self.sent_while_full.remove(&source.id);
        // The queue of an exchange is deleted on request, with all messages that wait in it.
        if count > 0 && !source.role.serves_exchange() {
            core.shared.statistics.count_undeliverable(0, count);
            tracing::warn!(
                vhost = &*source.vhost,
                source_queue = &*source.name,
                count,
                "queue deleted before its dead letters had reached their target queues: they may be lost"
            );
        }
        if slot.queue.pending_commits() > 0 {
            tracing::warn!(
                vhost = &*source.vhost,
                source_queue = &*source.name,
                transactions = slot.queue.pending_commits(),
                "queue deleted while it was forwarding committed messages to other queues: they are lost if \
                 the node crashes before they arrive"
            );
        }
    }

    /// Transfers the next pending message to its targets; its ticket completes when all have stored it. If a target is
    /// full, the message stays in its queue.
    ///
    /// The source keeps the message until the ticket completes, and only then logs its removal. A crash in between
    /// leaves it in both queues. The other order, removal first, would leave it in neither.
    pub(super) fn transfer_next(&mut self, core: &mut Core, now_ms: u64) {
        let is_overloaded = self.has_too_many_refused(core);
        let Some(pending) = self.pending.pop() else {
            return debug_unreachable!("callers check that a message is pending");
        };
        let outer = core.current_queue.replace(pending.source.id);
        let mut targets = std::mem::take(&mut self.targets);
        targets.clear();
        self.transfer(core, &pending, &mut targets, is_overloaded, now_ms);
        self.targets = targets;
        core.current_queue = outer;
    }

    fn transfer(
        &mut self,
        core: &mut Core,
        pending: &PendingTransfer,
        targets: &mut Vec<TargetQueue>,
        is_overloaded: bool,
        now_ms: u64,
    ) {
        let PendingTransfer { source, reason, record, seq, .. } = pending;
        if seq.is_some() && self.is_waiting_for_target(source.id) {
            return self.return_to_queue(core, pending);
        }
        let Some(transfer) = self.prepare_transfer(&core.shared, source, *reason, record, now_ms, targets)
        else {
            return end_without_exchange(core, pending);
        };
        let bytes_for = |queues| copied_bytes(&core.shared.queues, queues, record.len());
        let disk_bytes = (bytes_for(targets) + bytes_for(transfer.waiting_queues())).max(record.len() as u64);
        let routed = Routed { pending, transfer, targets, disk_bytes };
        self.round_work += TRANSFER_WORK + routed.queue_count() * (1 + record.len() / BYTES_PER_UNIT);

        match self.decide(core, &routed, is_overloaded, now_ms) {
            Decision::Send { copies } => self.send_copies(core, routed, copies, now_ms),
            Decision::Undeliverable { reason, is_deferred } => {
                self.set_aside(core, &routed, reason, is_deferred, now_ms);
            }
            Decision::WaitForShard(target) => {
                self.note_sent_while_full(core, source.id, target, WHOLE_ALLOWANCE_BYTES);
                return self.return_to_queue(core, pending);
            }
            Decision::Wait(target, blocker) => {
                self.blockers.note(Some(blocker));
                self.blocked.insert(source.id, (target, disk_bytes));
                return self.return_to_queue(core, pending);
            }
        }
        core.shared.statistics.count_deaths(*reason, 1);
        if matches!(reason, DeathReason::Rejected | DeathReason::DeliveryLimit) {
            note_retries(&core.shared.failures, source, record, *reason);
        }
    }

    /// Decides about a message without changing anything. Only a message that is still in its queue can wait.
    fn decide(&self, core: &Core, routed: &Routed<'_>, is_overloaded: bool, now_ms: u64) -> Decision {
        let (pending, count) = (routed.pending, routed.queue_count());
        let failure = routed.transfer.failure();
        // Queues that dead-letter to each other multiply messages without any publish. Far above the limit of its vhost, a
        // message therefore waits as one at-least-once copy, which the broker retries until there is room.
        let is_deferred = count > 1 && failure.is_none() && !quota::may_copy(core, pending.source.id);
        let undeliverable =
            |reason| Decision::Undeliverable { reason: failure.unwrap_or(reason), is_deferred };
        if pending.seq.is_some() {
            if let Some(target) = full_shard_of_fan_out(core, routed) {
                return Decision::WaitForShard(target);
            }
            match self.first_blocker(core, routed, now_ms) {
                Some(_) if self.may_give_up(core, pending) => return undeliverable(Reason::SourceDeleted),
                Some((target, blocker)) => return Decision::Wait(target, blocker),
                None => {}
            }
        }
        match failure {
            Some(reason) => undeliverable(reason),
            None if is_deferred => undeliverable(Reason::TargetFull),
            None => copies_after(core, pending, count, is_overloaded)
                .map_or_else(undeliverable, |copies| Decision::Send { copies }),
        }
    }

    /// Returns why a message cannot leave its queue now, and the target to which that applies.
    fn first_blocker(&self, core: &Core, routed: &Routed<'_>, now_ms: u64) -> Option<(TargetQueue, Blocker)> {
        let source = &routed.pending.source;
        if let Some(blocker) = blocker_of_node(&core.shared, self.is_held, routed.disk_bytes, now_ms) {
            return Some((source.target(), blocker));
        }
        routed
            .queues()
            .find_map(|target| Some((*target, blocker_of_target(&core.shared.queues, source, *target)?)))
    }

    /// Whether a blocked message becomes undeliverable instead of waiting, because its queue is being deleted.
    ///
    /// An undeliverable message needs disk space too. The whole backlog of a queue that an operator deletes to free the
    /// disk would otherwise be written once more, and stop the node.
    fn may_give_up(&self, core: &Core, pending: &PendingTransfer) -> bool {
        self.closing.contains(&pending.source.id)
            && core.shared.resources.disk_budget.has_room_for(pending.record.len() as u64)
    }

    /// Adds the message to the batches for its targets.
    fn send_copies(&mut self, core: &Core, routed: Routed<'_>, copies: u32, now_ms: u64) {
        let (pending, count) = (routed.pending, routed.queue_count());
        if core.log.is_group() {
            // Sending spends too, but a group sends only after its commit, which may be many rounds later.
            core.shared.resources.spend(routed.disk_bytes);
        }
        let ticket = routed.ticket(&core.mailbox, false);
        ticket.split_target(count);
        // Only a federation link has matched, which holds the message back.
        if count == 0 {
            ticket.target_done();
        }
        // If the only target of a dead letter is gone, a retry may look for another. That would be wrong if
        // other queues have the message, if it has a delay, or if a full queue passes it on.
        if routed.targets.len() != 1 || count > 1 || pending.ticket.is_some() {
            name_targets(&core.shared.topology(), &ticket, routed.queues());
        }
        let id = pending.source.id;
        let key = pending.seq.and_then(|seq| core.slots.get(&id)?.queue.commit_key(id, seq));
        let source =
            key.map_or_else(|| Source::of_dead_letters(ticket.is_at_least_once()), Source::HalfMessage);
        routed.transfer.add_to(&mut self.batches, source, routed.targets, copies, &ticket, now_ms);
    }

    /// Keeps a message as undeliverable, or returns a refused dead letter to its source.
    fn set_aside(
        &mut self,
        core: &mut Core,
        routed: &Routed<'_>,
        reason: Reason,
        is_deferred: bool,
        now_ms: u64,
    ) {
        let PendingTransfer { source, record, seq, .. } = routed.pending;
        let ticket = routed.ticket(&core.mailbox, is_deferred);
        if routed.pending.ticket.is_some() {
            return self.fail_refused(core, source, record.clone(), reason, ticket);
        }
        if let Some(slot) = core.slots.get_mut(&source.id).filter(|_| seq.is_none()) {
            slot.queue.count_undeliverable(reason);
        }
        let (description, message) = routed.transfer.describe(&core.shared.clock, source, reason, now_ms);
        self.undeliverable.add(&core.shared, source, &description, &message, ticket, now_ms);
    }

    /// Returns a message and all later ones to their queue until the target has capacity.
    ///
    /// The later ones may have targets with room, but must not pass this one: with the same routing key they go to the
    /// same queue, where dead letters keep the order in which they died.
    fn return_to_queue(&mut self, core: &mut Core, message: &PendingTransfer) {
        let id = message.source.id;
        let later = self.pending.take_back(id);
        let messages = std::iter::once(message).chain(&later);
        let kept: Vec<_> = messages.filter_map(|message| Some((message.seq?, message.reason))).collect();
        if let Some(slot) = core.slots.get_mut(&id) {
            slot.queue.postpone_dead_letters(&kept);
            core.update_slot(self, id);
        }
    }

    /// Sends the batches whose causes are safe.
    ///
    /// A group waits until its records are committed, and needs the leader lease. Otherwise a leader that was replaced
    /// could dead-letter a message that the next one delivers. A single node sends dead letters at once, because a crash
    /// then only causes a second copy, which is marked. But it waits for the outcome of a half message: a crash would
    /// make it pending again after a consumer has got it, and its producer could still roll it back.
    pub(super) fn send_batches(&mut self, core: &mut Core, now_ms: u64) {
        let Self { batches, uncommitted, lease, .. } = self;
        if batches.is_empty() && uncommitted.is_empty() {
            return;
        }
        let (mut ready, is_group) = (batches.take(), core.log.is_group());
        let waiting =
            ready.extract_if(.., |batch| is_group || matches!(batch.source(), Source::HalfMessage(_)));
        uncommitted.extend(waiting.map(|batch| (core.log.last_index(), batch)));
        let leadership = lease.filter(|(_, until_ms)| now_ms < *until_ms).map(|(leadership, _)| leadership);
        if !is_group || leadership.is_some() {
            ready.extend(take_up_to(uncommitted, core.log.synced_index()));
            for batch in &mut ready {
                batch.set_leadership(leadership);
            }
        }
        if !uncommitted.is_empty() {
            core.log.hurry();
        }
        for batch in ready {
            self.send_batch(core, batch);
        }
    }

    fn send_batch(&mut self, core: &mut Core, batch: TransferBatch) {
        if is_local_and_full(core, batch.target()) {
            for (id, bytes) in batch.source_queues() {
                self.note_sent_while_full(core, id, batch.target(), bytes);
            }
        }
        sometimes!("dead letters or due messages leave their queue");
        batch.send(&core.shared.queues);
    }

    /// Notes bytes sent to a full shard. A source that exceeds its allowance keeps its next dead letters.
    fn note_sent_while_full(&mut self, core: &mut Core, id: QueueId, target: TargetQueue, bytes: usize) {
        // Messages rejected by a queue of this shard may come from another shard.
        let Some(slot) = core.slots.get_mut(&id) else { return };
        let sent = self.sent_while_full.entry(id).or_insert(SentWhileFull { target, bytes: 0 });
        self.blockers.note(Some(Blocker::FullMailbox(target.shard)));
        sent.target = target;
        sent.bytes += bytes;
        if sent.bytes >= WHOLE_ALLOWANCE_BYTES {
            slot.queue.pause_dead_letters();
            core.update_slot(self, id);
        }
    }
}

/// Returns a target in a full shard of this node, if the message has many targets.
///
/// The allowance of each source is too much for wide fan-outs. With 8,000 queues that dead-letter to all of them, one
/// message would put 64 million copies into the mailboxes, and the publishes of all vhosts behind them.
fn full_shard_of_fan_out(core: &Core, routed: &Routed<'_>) -> Option<TargetQueue> {
    if routed.queue_count() <= TARGETS_WHILE_FULL_MAX {
        return None;
    }
    routed.targets.iter().copied().find(|target| is_local_and_full(core, *target))
}

/// Ends a message whose dead-letter exchange a policy has removed since the message died.
fn end_without_exchange(core: &Core, pending: &PendingTransfer) {
    let PendingTransfer { source, reason, record, seq, ticket } = pending;
    if let Some(seq) = seq {
        let command = QueueCommand::DeadLettered(vec![*seq], reason.exit());
        core.mailbox.push(ShardInput::Command(source.id, command));
    } else if let Some(ticket) = ticket {
        Arc::clone(ticket).refuse(source.id, record.clone());
    }
}

/// Returns the number of copies of a message after its transfer to this number of queues, or the reason why it
/// is undeliverable.
///
/// RabbitMQ only prevents that a copy returns to a queue. If many queues dead-letter to each other, the number
/// of copies then grows like a factorial. The first distribution to several queues is always allowed, and so are
/// transfers to one queue. Consumers limit the pace of rejections, so the count starts again there.
fn copies_after(
    core: &Core,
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
    if targets > 1 && before > 1 && after > core.shared.config.limits.dead_letter_copies_max {
        return Err(Reason::TooManyCopies);
    }
    if targets > 1 && is_overloaded && message.seq.is_none() {
        return Err(Reason::TooManyCopies);
    }
    Ok(after)
}

fn is_local_and_full(core: &Core, target: TargetQueue) -> bool {
    core.shared.queues.local().get(usize::from(target.shard)).is_some_and(|shard| !shard.has_capacity())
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
    } else if shared.barrier.holds(Held::Transfers) {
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
/// the exchange is in the same group or node, the mailbox may be full of commits. Each of them stays there until its
/// message has arrived, and that message would wait for them to leave.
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
