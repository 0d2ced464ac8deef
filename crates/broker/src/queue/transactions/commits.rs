//! A queue's part of a `tx.commit`. It is decided first, then logged, and only then takes effect.
//!
//! [`Queue::reserve`](crate::queue::Queue::reserve) makes all checks, and turns the part into changes: the new messages
//! with their numbers, IDs and sequence numbers, the settlements, and the offsets of streams. The caller logs the
//! changes of all queues in one record, and then sends [`crate::queue::QueueCommand::Commit`], which applies exactly
//! these. A restart applies the same record, so it has nothing to check again, and cannot find a message without its
//! ID.
//!
//! Between the two steps the messages are in no queue, so they cannot be delivered, expire or be stored. They count
//! towards the limits, and their IDs and numbers are claimed, see [`Queue::must_wait`](crate::queue::Queue::must_wait).

use serde::{Deserialize, Serialize};

use crate::batch::{self, Batch};
use crate::debug_unreachable;
use crate::exit::Exit;
use crate::ids::QueueId;
use crate::queue::core::Core;
use crate::queue::incoming::admission::{Claims, Verdict};
use crate::queue::incoming::producers::TOO_MANY_PRODUCERS;
use crate::queue::incoming::{admission, producers, publishing};
use crate::queue::kinds::stream::commands;
use crate::queue::kinds::{Kind, retained};
use crate::queue::store::{Change, Forward, LARGE_SEGMENT_BYTES, Prepared, SEGMENT_BYTES_MAX};
use crate::queue::{Changes, CommitKey, CommitSettlement, DeathReason, Effect, TransactionId, expiry, kinds};
use crate::role::QueueRole;
use crate::source::Source;
use crate::undeliverable::ObjectName;

const NO_ROOM: &str = "has no room: its vhost has reached max-stored-bytes, or at-least-once dead letters use up its \
                       length limit";
const ABANDONED: &str = "received the transaction too late: the other queues have already rolled it back";

/// Everything that a transaction does in one queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CommitPart {
    /// The published messages; may be empty. The encoding between nodes adds them without a copy.
    #[serde(skip)]
    pub batch: Batch,
    pub settlements: Vec<CommitSettlement>,
    /// Present if another participant decides. The queue then only checks the messages, and prepares the settlements.
    pub prepares_for: Option<TransactionId>,
}

/// The parts of a transaction for queues of other participants, which the coordinator sends on.
#[derive(Clone, Debug, Default)]
pub struct Forwards {
    /// See [`Queue::is_forwarding`](crate::queue::Queue::is_forwarding).
    pub token: u64,
    pub parts: Vec<ForwardedPart>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ForwardedPart {
    pub target: QueueId,
    /// The messages are kept under this name if the target is deleted before they arrive.
    pub name: ObjectName,
    /// The target has prepared settlements, and waits for the outcome.
    pub is_prepared: bool,
    /// May be empty if the target has prepared settlements. The encoding between nodes adds the messages without a copy.
    #[serde(skip)]
    pub batch: Batch,
}

/// Reason why a queue refuses its part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartRefusal {
    /// A check of `admission` refuses a message. The text follows the queue's name.
    Rule(String),
    /// A settled message no longer belongs to the channel.
    Returned,
    /// A named consumer of a stream has settled a message before an earlier one.
    OutOfOrder,
}

/// A part that the queue has accepted.
#[derive(Debug)]
pub struct Reserved {
    /// For [`crate::queue::QueueCommand::Commit`] or [`crate::queue::QueueCommand::Abort`], one of which must follow.
    pub number: u64,
    /// The caller must log these before the commit. A replicated queue logs its changes itself, because all records of
    /// a round are atomic in a group.
    pub changes: Option<Changes>,
}

/// The leader's state of a reserved part.
#[derive(Debug)]
pub(in crate::queue) struct PendingCommit {
    number: u64,
    claims: Claims,
    settlements: Vec<CommitSettlement>,
    published: u64,
    publisher: u32,
}

/// Whether these messages must wait until the reserved commits have ended, because one repeats an ID or a sequence
/// number of such a commit.
///
/// Neither answer would be right before that. If the message were dropped as a duplicate and the commit then failed,
/// a confirmed message would be lost. If it were stored and the commit succeeded, the queue would have it twice.
#[inline]
pub(in crate::queue) fn must_wait(core: &Core, batch: &Batch) -> bool {
    core.commits.iter().any(|commit| commit.claims.are_repeated_in(core, batch))
}

/// Whether a commit is reserved, and has not taken effect yet.
#[inline]
pub(in crate::queue) fn has_reservations(core: &Core) -> bool {
    !core.commits.is_empty()
}

/// Checks the queue's part of a transaction, and turns it into changes that take effect with [`commit`].
pub(in crate::queue) fn reserve(
    core: &mut Core,
    kind: &mut Kind,
    part: CommitPart,
    forwards: Forwards,
    now_ms: u64,
) -> Result<Reserved, PartRefusal> {
    let (mut part, token) =
        (CommitPart { batch: kinds::adapt_batch(core, part.batch), ..part }, forwards.token);
    if forwards.parts.iter().any(|it| it.is_prepared) && core.states.store.tables().is_abandoned(token) {
        return Err(PartRefusal::Rule(ABANDONED.to_owned()));
    }
    let (verdicts, claims) = judge_part(core, kind, &part, now_ms)?;
    let mut changes = Vec::new();
    if core.options.role == QueueRole::Retained {
        changes = judge_recorded(core, &std::mem::take(&mut part.batch), now_ms)?.0;
    }
    if part.batch.count > 0 {
        commands::skip_restored_offsets(core, now_ms);
    }
    if let Some(TransactionId { coordinator, token }) = part.prepares_for {
        let settlements = std::mem::take(&mut part).settlements;
        let prepared = Box::new(Prepared { coordinator, settlements, since_ms: now_ms });
        changes.extend((!prepared.settlements.is_empty()).then_some(Change::Prepare(token, Some(prepared))));
    } else {
        changes.extend(kind.settlement_changes(&part.settlements, now_ms));
        add_publish_changes(core, kind, &part.batch, &verdicts, now_ms, &mut changes);
    }
    let number = core.states.store.issue_stamp();
    let forward = |ForwardedPart { target, name, is_prepared, batch }| Forward {
        number,
        target,
        name,
        token,
        is_prepared,
        records: batch.records,
    };
    changes.extend(forwards.parts.into_iter().map(forward).map(Box::new).map(Change::Forward));
    core.states.store.reserve(number, changes);
    let CommitPart { batch: Batch { count, publisher, .. }, settlements, .. } = part;
    core.commits.push(PendingCommit { number, claims, settlements, published: count.into(), publisher });
    let changes =
        if core.options.replicated { None } else { core.states.store.take_reserved_changes(number) };
    // Even an empty record makes the commit wait for the first copies of its duplicates.
    let changes = changes.filter(|changes| !changes.is_empty() || core.options.drops_duplicates());
    Ok(Reserved { number, changes })
}

/// Returns the verdict for each message, unless the queue has no checks.
pub(in crate::queue) fn judge_part(
    core: &mut Core,
    kind: &Kind,
    part: &CommitPart,
    now_ms: u64,
) -> Result<(Vec<Verdict>, Claims), PartRefusal> {
    kind.check_settlements(core, &part.settlements)?;
    if !admission::has_checks(core, Source::Publisher) {
        return Ok(Default::default());
    }
    if core.options.role == QueueRole::Retained {
        return Ok((Vec::new(), judge_recorded(core, &part.batch, now_ms)?.1));
    }
    let batch = kinds::adapt_batch(core, part.batch.clone());
    let producers_max = producers::make_room(core, Source::Publisher, &batch, now_ms);
    let finals = part.settlements.iter().filter(|settlement| settlement.is_final());
    let settled: Vec<_> = finals.flat_map(|settlement| settlement.ranges.iter().copied()).collect();
    let mut gate = admission::gate(core, kind, Source::Publisher, producers_max, &settled, now_ms);
    let mut verdicts = Vec::new();
    for message in batch::messages(&batch.records) {
        let reason = match gate.judge(&message) {
            Verdict::Full => "is full and rejects publishes".to_owned(),
            Verdict::NoRoom => NO_ROOM.to_owned(),
            Verdict::AboveShare => "rejects publishes of a tenant that has more than its share".to_owned(),
            Verdict::TooManyProducers => {
                producers::count_refused_producer(core, &message, batch.count, now_ms);
                format!("refuses a producer: {TOO_MANY_PRODUCERS}")
            }
            verdict @ (Verdict::Accepted | Verdict::RepeatedNumber | Verdict::RepeatedId) => {
                verdicts.push(verdict);
                continue;
            }
        };
        return Err(PartRefusal::Rule(reason));
    }
    Ok((verdicts, gate.into_claims()))
}

/// Returns the changes for the part of the queue for retained messages. That has one publish with QoS 2, or no message if the
/// queue only coordinates.
fn judge_recorded(core: &mut Core, batch: &Batch, now_ms: u64) -> Result<(Vec<Change>, Claims), PartRefusal> {
    let Some((message, _)) = batch::read(&batch.records) else { return Ok(Default::default()) };
    let changes = retained::judge(core, Source::Publisher, &message, now_ms);
    Ok((
        changes.map_err(|refusal| PartRefusal::Rule(refusal.text().to_owned()))?,
        Claims::of_retained(&message),
    ))
}

fn add_publish_changes(
    core: &mut Core,
    kind: &mut Kind,
    batch: &Batch,
    verdicts: &[Verdict],
    now_ms: u64,
    changes: &mut Vec<Change>,
) {
    let (mut rest, mut accepted) = (batch.clone(), batch.clone());
    for run in verdicts.chunk_by(|one, other| one == other) {
        let mut left = run.iter();
        let messages = rest.split_while(|_| left.next().is_some());
        producers::add_sequence_changes(core, Source::Publisher, &messages, run[0], now_ms, changes);
    }
    if verdicts.iter().any(|verdict| *verdict != Verdict::Accepted) {
        let judged = batch::messages(&batch.records).zip(verdicts);
        accepted = Batch::of(
            judged.filter(|(_, verdict)| **verdict == Verdict::Accepted).map(|(message, _)| message),
        );
    }
    if accepted.count > 0 {
        let mut added = Vec::new();
        publishing::add_message_changes(core, kind, accepted, false, now_ms, &mut added);
        for change in added {
            add_in_pieces(change, changes);
        }
    }
}

/// Applies a reserved part, whose changes are in the log or will be logged with this command.
pub(in crate::queue) fn commit(
    core: &mut Core,
    kind: &mut Kind,
    number: u64,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let Some(commit) = take_commit(core, number) else {
        return debug_unreachable!("only a reserved transaction is committed");
    };
    // A requeued message comes before a copy that follows it, unless it has expired. New messages are added after the
    // expiry, because with a time to live of 0 they may still be delivered at once.
    apply_settlements(core, kind, commit.settlements.iter().filter(|it| !it.is_final()), now_ms, effects);
    expiry::expire(core, kind, now_ms, effects);
    let changes = core.states.store.commit(number);
    apply_settlements(core, kind, commit.settlements.iter().filter(|it| it.is_final()), now_ms, effects);
    let stored: u64 =
        changes.iter().filter_map(Change::appended).map(|(_, batch)| u64::from(batch.count)).sum();
    core.counters.messages.publish += commit.published;
    core.states.pass_through(Exit::Duplicate, commit.published - stored);
    producers::note_sequences(core, &changes, commit.publisher, now_ms, effects);
    publishing::on_added(core, kind, &changes, true, effects);
    if changes.iter().any(|change| matches!(change, Change::Forward(_))) {
        send_forwards(core, |forward| forward.number == number, effects);
    }
}

pub(in crate::queue) fn apply_settlements<'s>(
    core: &mut Core,
    kind: &mut Kind,
    settlements: impl IntoIterator<Item = &'s CommitSettlement>,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    for CommitSettlement { consumer, kind: settlement, ranges, .. } in settlements {
        if let Some(id) = consumer {
            kind.settle(core, *settlement, *id, ranges, now_ms, effects);
        }
    }
}

pub(in crate::queue) fn abort(core: &mut Core, number: u64) {
    take_commit(core, number);
    core.states.store.abort(number);
}

fn take_commit(core: &mut Core, number: u64) -> Option<PendingCommit> {
    let at = core.commits.iter().position(|commit| commit.number == number)?;
    Some(core.commits.remove(at))
}

fn send_forwards(core: &Core, is_sent: impl Fn(&Forward) -> bool, effects: &mut Vec<Effect>) {
    let forwards = core.states.store.tables().forwards().filter(|it| is_sent(it));
    effects.extend(forwards.map(|it| match it.is_prepared {
        true => Effect::SendOutcome { target: it.target, token: it.token },
        false => forward_messages(core, it),
    }));
}

fn forward_messages(core: &Core, forward: &Forward) -> Effect {
    let Forward { number, target, name, records, .. } = forward.clone();
    let (completed_below, batch) =
        (core.states.store.commits_completed_below(), Batch::parse(records).unwrap_or_default());
    Effect::Forward { target, name, number, completed_below, batch: Box::new(batch) }
}

/// Continues with the messages for a target that has learned the outcome.
pub(in crate::queue) fn outcome_sent(
    core: &mut Core,
    target: QueueId,
    token: u64,
    is_logged: bool,
    effects: &mut Vec<Effect>,
) {
    let forward = core.states.store.tables().forwards().find(|it| (it.target, it.token) == (target, token));
    match forward {
        None => {}
        Some(_) if !is_logged => effects.push(Effect::SendOutcome { target, token }),
        Some(forward) if !forward.records.is_empty() => effects.push(forward_messages(core, forward)),
        Some(&Forward { number, .. }) => core.states.store.record(&Change::Forwarded(number, target)),
    }
}

/// Completes what was unfinished before a restart or leader change: sends the messages of commits again, and
/// dead-letters those that were rejected or have exceeded the delivery limit.
pub(in crate::queue) fn resume(core: &mut Core, effects: &mut Vec<Effect>) {
    send_forwards(core, |_| true, effects);
    let tables = core.states.store.tables();
    // A released delayed message waits for its due time. Sent now, one that a job has released would arrive early.
    let has_half_messages = core.options.role == QueueRole::HalfMessages;
    let released = tables.released().keys().filter(|_| has_half_messages);
    let released = released.map(|seq| (*seq, DeathReason::Committed));
    let reason = |seq| match core.options.settings.delivery_limit {
        Some(limit) if u64::from(core.states.store.requeues(seq)) > limit => DeathReason::DeliveryLimit,
        _ => DeathReason::Rejected,
    };
    let leaving: Vec<_> = released.chain(tables.rejected().iter().map(|seq| (*seq, reason(*seq)))).collect();
    for (seq, reason) in leaving {
        if core.states.is_ready(seq) {
            core.dead_letters.send_later(&mut core.states, seq, reason);
        } else if reason != DeathReason::Committed && core.states.cancel_retry(seq) {
            core.dead_letters.send(&core.states, seq, reason, effects);
        }
    }
}

/// Whether a target has not yet stored its messages of the transaction with this [`Forwards::token`].
pub(in crate::queue) fn is_forwarding(core: &Core, token: u64) -> bool {
    core.states.store.tables().forwards().any(|forward| forward.token == token)
}

/// Returns the number of decided transactions whose messages have not reached all their targets.
pub(in crate::queue) fn pending_commits(core: &Core) -> u64 {
    let mut numbers: Vec<_> = core.states.store.tables().forwards().map(|forward| forward.number).collect();
    numbers.dedup();
    numbers.len() as u64
}

/// Returns the key by which targets recognise a committed half message of this queue, whose ID is `source`.
pub(in crate::queue) fn commit_key(core: &Core, source: QueueId, seq: u64) -> Option<CommitKey> {
    // Delayed messages are released too, but travel as dead letters, which a full target may refuse.
    if core.options.role != QueueRole::HalfMessages {
        return None;
    }
    let number = *core.states.store.tables().released().get(&seq)?;
    Some(CommitKey { source, number, completed_below: core.states.store.commits_completed_below() })
}

/// Adds a change, and divides it if it has many megabytes of messages.
///
/// A batch becomes one chunk on disk, and damage costs a whole chunk. So one bad sector could cost all messages of a
/// large transaction. The pieces are copies: as slices, the last one in memory would keep the memory of all.
fn add_in_pieces(change: Change, changes: &mut Vec<Change>) {
    let is_large = |(_, batch): &(u64, &Batch)| batch.count > 1 && batch.records.len() >= LARGE_SEGMENT_BYTES;
    let Some((mut first, mut rest)) =
        change.appended().filter(is_large).map(|(first, batch)| (first, batch.clone()))
    else {
        return changes.push(change);
    };
    while rest.count > 0 {
        let mut bytes = 0;
        let piece = rest.split_while(|message| {
            let is_first = bytes == 0;
            bytes += message.length();
            is_first || bytes <= SEGMENT_BYTES_MAX
        });
        changes
            .push(Change::append(first, Batch::new(piece.records.to_vec(), piece.count, piece.persistent)));
        first += u64::from(piece.count);
    }
}
