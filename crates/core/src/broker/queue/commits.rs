//! A queue's part of a `tx.commit`. It is decided first, then logged, and only then takes effect.
//!
//! [`Queue::reserve`] makes all checks, and turns the part into changes: the new messages with their numbers, IDs and
//! sequence numbers, the settlements, and the offsets of streams. The caller logs the changes of all queues in one
//! record, and then sends [`super::QueueCommand::Commit`], which applies exactly these. A restart applies the same
//! record, so it has nothing to check again, and cannot find a message without its ID.
//!
//! Between the two steps the messages are in no queue, so they cannot be delivered, expire or be stored. They count
//! towards the limits, and their IDs and numbers are claimed, see [`Queue::must_wait`].

use serde::{Deserialize, Serialize};

use super::admission::{Claims, Verdict, Way};
use super::producers::TOO_MANY_PRODUCERS;
use super::store::{Change, Forward, LARGE_SEGMENT_BYTES, SEGMENT_BYTES_MAX};
use super::{
    BASIC_GET_CONSUMER, Changes, CommitKey, ConsumerId, DeathReason, Effect, Queue, SeqRange, Settlement,
};
use crate::broker::batch::{self, Batch};
use crate::broker::exit::Exit;
use crate::broker::ids::QueueId;
use crate::broker::undeliverable::ObjectName;

const NO_ROOM: &str = "has no room: its vhost has reached max-stored-bytes, or at-least-once dead letters use up its \
                       length limit";

/// Everything that a transaction does in one queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CommitPart {
    /// The published messages; may be empty. The encoding between nodes adds them without a copy.
    #[serde(skip)]
    pub batch: Batch,
    pub settlements: Vec<CommitSettlement>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommitSettlement {
    /// `None` if the channel's consumer is known not to hold these messages, because they were delivered before a link
    /// broke or the leader changed.
    pub consumer: Option<ConsumerId>,
    pub kind: Settlement,
    pub ranges: Vec<SeqRange>,
    /// The consumer reads a stream under a name, so its settlements move a stored offset.
    pub is_named: bool,
}

impl CommitSettlement {
    /// Whether the messages will not be delivered again.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(self.kind, Settlement::Ack | Settlement::Reject)
    }
}

/// The messages of a transaction for queues in other places, which the deciding queue sends on.
#[derive(Clone, Debug, Default)]
pub struct Forwards {
    /// See [`Queue::is_forwarding`].
    pub token: u64,
    pub batches: Vec<(QueueId, ObjectName, Batch)>,
}

/// Reason why a queue refuses its part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartRefusal {
    /// The queue has no room for the messages or their producer. The text follows the queue's name.
    Rule(String),
    /// A settled message no longer belongs to the channel.
    Returned,
    /// A named consumer of a stream has settled a message before an earlier one.
    OutOfOrder,
}

/// A part that the queue has accepted.
#[derive(Debug)]
pub struct Reserved {
    /// For [`super::QueueCommand::Commit`] or [`super::QueueCommand::Abort`], one of which must follow.
    pub number: u64,
    /// The caller must log these before the commit. A replicated queue logs its changes itself, because all records of
    /// a round are atomic in a group.
    pub changes: Option<Changes>,
}

/// The leader's state of a reserved part.
#[derive(Debug)]
pub(super) struct PendingCommit {
    number: u64,
    claims: Claims,
    settlements: Vec<CommitSettlement>,
    published: u64,
    publisher: u32,
}

impl Queue {
    /// Whether these messages must wait until the reserved commits have ended, because one repeats an ID or a sequence
    /// number of such a commit.
    ///
    /// Neither answer would be right before that. If the message were dropped as a duplicate and the commit then failed,
    /// a confirmed message would be lost. If it were stored and the commit succeeded, the queue would have it twice.
    #[must_use]
    #[inline]
    pub fn must_wait(&self, batch: &Batch) -> bool {
        self.commits.iter().any(|commit| commit.claims.are_repeated_in(self, batch))
    }

    /// Whether a commit is reserved, and has not taken effect yet.
    #[must_use]
    pub fn has_reservations(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Checks whether the queue would accept its part now, and appends the effects of due work.
    ///
    /// # Errors
    /// Returns why it would not.
    pub fn check_commit(
        &mut self,
        part: &CommitPart,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), PartRefusal> {
        self.answer(now_ms, effects, |queue, _| queue.judge_part(part, now_ms).map(drop))
    }

    /// Decides the queue's part, unless it [must wait](Self::must_wait).
    ///
    /// # Errors
    /// Returns why the queue refuses it. Nothing of the part has an effect then.
    pub fn reserve(
        &mut self,
        part: CommitPart,
        forwards: Forwards,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<Reserved, PartRefusal> {
        debug_assert!(!self.must_wait(&part.batch), "the outcome of an earlier commit is needed first");
        self.answer(now_ms, effects, |queue, _| {
            let part = CommitPart { batch: queue.adapt_batch(part.batch), ..part };
            let (verdicts, claims) = queue.judge_part(&part, now_ms)?;
            let mut changes = queue.settlement_changes(&part.settlements, now_ms);
            queue.add_publish_changes(&part.batch, &verdicts, now_ms, &mut changes);
            let (number, token) = (queue.states.store.issue_stamp(), forwards.token);
            let forward = |(target, name, batch): (_, _, Batch)| Forward {
                number,
                target,
                name,
                token,
                records: batch.records,
            };
            changes.extend(forwards.batches.into_iter().map(forward).map(Box::new).map(Change::Forward));
            queue.states.store.reserve(number, changes);
            let CommitPart { batch: Batch { count, publisher, .. }, settlements } = part;
            queue.commits.push(PendingCommit {
                number,
                claims,
                settlements,
                published: count.into(),
                publisher,
            });
            let changes = if queue.options.replicated {
                None
            } else {
                queue.states.store.take_reserved_changes(number)
            };
            // Even an empty record makes the commit wait for the first copies of its duplicates.
            let changes = changes.filter(|changes| !changes.is_empty() || queue.options.drops_duplicates());
            Ok(Reserved { number, changes })
        })
    }

    /// Returns the verdict for each message, unless the queue has no checks.
    fn judge_part(&mut self, part: &CommitPart, now_ms: u64) -> Result<(Vec<Verdict>, Claims), PartRefusal> {
        if !part.settlements.iter().all(|settlement| self.may_settle(settlement)) {
            return Err(PartRefusal::Returned);
        }
        if self.kind.stream().is_some_and(|stream| stream.skips_message(&part.settlements)) {
            return Err(PartRefusal::OutOfOrder);
        }
        if !self.has_checks(Way::Transaction) {
            return Ok(Default::default());
        }
        let batch = self.adapt_batch(part.batch.clone());
        let producers_max = self.make_room_for_producers(Way::Transaction, &batch, now_ms);
        let finals = part.settlements.iter().filter(|settlement| settlement.is_final());
        let settled: Vec<_> = finals.flat_map(|settlement| settlement.ranges.iter().copied()).collect();
        let mut gate = self.gate(Way::Transaction, producers_max, &settled, now_ms);
        let mut verdicts = Vec::new();
        for message in batch::messages(&batch.records) {
            let reason = match gate.judge(&message) {
                Verdict::Full => "is full and rejects publishes".to_owned(),
                Verdict::NoRoom => NO_ROOM.to_owned(),
                Verdict::AboveShare => {
                    "rejects publishes of a tenant that has more than its share".to_owned()
                }
                Verdict::TooManyProducers => {
                    self.count_refused_producer(&message, batch.count, now_ms);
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

    /// Whether the messages of a settlement still belong to its channel.
    ///
    /// After a change of the leader or a broken link, two workers can have the same job. If both could commit, the job
    /// would have two results, so a message must still be unacknowledged. A commit that was in flight during the change
    /// reaches the new leader before the report of its deliveries. These messages are ready then, and have not been
    /// given to anyone else while the leader still waits for such reports.
    fn may_settle(&self, settlement: &CommitSettlement) -> bool {
        let mut seqs =
            settlement.ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
        if let Some(stream) = self.kind.stream() {
            !settlement.is_named || stream.holds(&self.states, settlement)
        } else if settlement.consumer.is_some() {
            seqs.all(|seq| self.states.is_unacked(seq))
        } else {
            self.are_deliveries_recovering && seqs.all(|seq| self.states.is_ready(seq))
        }
    }

    /// Returns what a restart must know about the settlements. It requeues all deliveries anyway.
    fn settlement_changes(&self, settlements: &[CommitSettlement], now_ms: u64) -> Vec<Change> {
        if let Some(stream) = self.kind.stream() {
            return stream.offset_changes(settlements, now_ms);
        }
        let mut changes = Vec::new();
        for CommitSettlement { kind, ranges, .. } in settlements.iter().filter(|it| it.is_final()) {
            // A policy may add or remove the dead-letter exchange before the commit, so that is left open here.
            if *kind == Settlement::Reject {
                changes.extend(
                    ranges.iter().flat_map(|(first, count)| *first..first + count).map(Change::Rejected),
                );
            } else {
                changes.extend(ranges.iter().copied().map(Change::Settle));
            }
        }
        changes
    }

    fn add_publish_changes(
        &mut self,
        batch: &Batch,
        verdicts: &[Verdict],
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let (mut rest, mut accepted) = (batch.clone(), batch.clone());
        for run in verdicts.chunk_by(|one, other| one == other) {
            let mut left = run.iter();
            let messages = rest.split_while(|_| left.next().is_some());
            self.add_sequence_changes(Way::Transaction, &messages, run[0], now_ms, changes);
        }
        if verdicts.iter().any(|verdict| *verdict != Verdict::Accepted) {
            let judged = batch::messages(&batch.records).zip(verdicts);
            accepted = Batch::of(
                judged.filter(|(_, verdict)| **verdict == Verdict::Accepted).map(|(message, _)| message),
            );
        }
        if accepted.count > 0 {
            let mut added = Vec::new();
            self.add_message_changes(accepted, false, now_ms, &mut added);
            added.into_iter().for_each(|change| add_in_pieces(change, changes));
        }
    }

    /// Applies a reserved part, whose changes are in the log or will be logged with this command.
    pub(super) fn commit(&mut self, number: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(commit) = self.take_commit(number) else { return };
        self.expire(now_ms, effects);
        let changes = self.states.store.commit(number);
        // The settlements precede the deliveries, so that a requeued message comes before a copy that follows it.
        for settlement in commit.settlements {
            // Messages that no consumer holds are in the queue already, and need no requeue.
            if let Some(consumer) =
                settlement.consumer.or_else(|| settlement.is_final().then_some(BASIC_GET_CONSUMER))
            {
                self.settle(settlement.kind, consumer, &settlement.ranges, now_ms, effects);
            }
        }

        let stored: u64 =
            changes.iter().filter_map(Change::appended).map(|(_, batch)| u64::from(batch.count)).sum();
        self.counters.messages.publish += commit.published;
        self.states.pass_through(Exit::Duplicate, commit.published - stored);
        self.note_sequences(&changes, commit.publisher, now_ms, effects);
        self.on_added(&changes, true, effects);
        if changes.iter().any(|change| matches!(change, Change::Forward(_))) {
            self.send_forwards(|forward| forward.number == number, effects);
        }
    }

    pub(super) fn abort(&mut self, number: u64) {
        self.take_commit(number);
        self.states.store.abort(number);
    }

    fn take_commit(&mut self, number: u64) -> Option<PendingCommit> {
        // Readers of a stream stop before reserved offsets.
        self.kind.stream_mut().into_iter().for_each(|stream| stream.wake_waiting());
        let at = self.commits.iter().position(|commit| commit.number == number)?;
        Some(self.commits.remove(at))
    }

    fn send_forwards(&self, is_sent: impl Fn(&Forward) -> bool, effects: &mut Vec<Effect>) {
        let completed_below = self.states.store.commits_completed_below();
        for Forward { number, target, name, records, .. } in
            self.states.store.tables().forwards().filter(|it| is_sent(it))
        {
            let batch = Box::new(Batch::parse(records.clone()).unwrap_or_default());
            effects.push(Effect::Forward {
                target: *target,
                name: name.clone(),
                number: *number,
                completed_below,
                batch,
            });
        }
    }

    /// Completes what commits had left unfinished before a restart or leader change: sends their messages again, and
    /// dead-letters the rejected ones.
    pub(super) fn resume_commits(&mut self, effects: &mut Vec<Effect>) {
        self.send_forwards(|_| true, effects);
        let tables = self.states.store.tables();
        let released = tables.released().keys().map(|seq| (*seq, DeathReason::Expired));
        let leaving: Vec<_> =
            released.chain(tables.rejected().iter().map(|seq| (*seq, DeathReason::Rejected))).collect();
        for (seq, reason) in leaving {
            if self.states.is_ready(seq) {
                self.dead_letters.send_later(&mut self.states, seq, reason);
            }
        }
    }

    /// Whether a target has not yet stored its messages of the transaction with this [`Forwards::token`].
    #[must_use]
    pub fn is_forwarding(&self, token: u64) -> bool {
        self.states.store.tables().forwards().any(|forward| forward.token == token)
    }

    /// Returns the number of decided transactions whose messages have not reached all their targets.
    #[must_use]
    pub fn pending_commits(&self) -> u64 {
        let mut numbers: Vec<_> =
            self.states.store.tables().forwards().map(|forward| forward.number).collect();
        numbers.dedup();
        numbers.len() as u64
    }

    /// Returns the key by which targets recognise a committed half message of this queue, whose ID is `source`.
    #[must_use]
    pub fn commit_key(&self, source: QueueId, seq: u64) -> Option<CommitKey> {
        let number = *self.states.store.tables().released().get(&seq)?;
        Some(CommitKey { source, number, completed_below: self.states.store.commits_completed_below() })
    }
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
