//! Sends dead letters and expired delays in order.
//!
//! Messages leave in the order in which they were dead-lettered. If one must be loaded from the cold store,
//! later ones wait even if they are in memory. There is one exception: if the order alternates between many
//! chunks, a loaded chunk sends more messages than its turn. Otherwise it would be loaded again for almost
//! every message.

use std::collections::VecDeque;

use bytes::BytesMut;

use crate::batch;
use crate::debug_unreachable;
use crate::queue::Options;
use crate::queue::effect::{DeathReason, Effect};
use crate::queue::states::MessageStates;
use crate::queue::store::{Segment, SegmentPosition, to_usize};
use crate::role::QueueRole;
use crate::seq_set::SeqSet;

/// Maximum number of a queue's dead letters and delayed messages that are in flight to their targets.
pub(in crate::queue) const DEAD_LETTERS_IN_FLIGHT_MAX: usize =
    if crate::HAS_SMALL_LIMITS { 64 } else { 16 * 1024 };
/// Maximum number of pending dead letters in memory that one command sends.
const DEAD_LETTERS_PER_STEP: usize = 1024;
/// A command stops after it has copied this much of them. The shard would return more.
const COPIED_BYTES_PER_STEP: usize = 256 * 1024;
/// Chunks that are loaded at the same time, and segments that are searched for them.
const CHUNKS_LOADED_AHEAD: usize = 4;
const SEGMENTS_SEARCHED_MAX: usize = 32;
/// A chunk that sends at least this many messages in its turn may be loaded again for later ones.
const RELOAD_MIN_MESSAGES: usize = 4;

#[derive(Debug, Default)]
pub(in crate::queue) struct DeadLetters {
    /// Dead letters that must be loaded first, and those after them.
    pending: PendingDeadLetters,
    /// Messages with a later due time were not sent before the restart or leader change; 0 for a new queue.
    pub(in crate::queue) sent_until_ms: u64,
    /// Commits with lower numbers are from before that restart or change.
    first_commit: u64,
    /// Whether the queue has a dead-letter exchange.
    is_enabled: bool,
    belongs_to_exchange: bool,
    /// The targets are full.
    is_paused: bool,
    /// Dead letters were taken back because a mailbox on the way to the target was full.
    is_postponed: bool,
    /// The log or the check queue cannot take more transaction checks.
    are_checks_paused: bool,
}

/// Pending dead letters in the order in which they will be sent.
#[derive(Debug, Default)]
struct PendingDeadLetters {
    runs: VecDeque<DeadLetterRun>,
    count: u64,
}

/// Dead letters with consecutive message numbers.
#[derive(Clone, Copy, Debug)]
struct DeadLetterRun {
    first: u64,
    length: u32,
    reason: DeathReason,
}

impl DeadLetterRun {
    fn end(&self) -> u64 {
        self.first + u64::from(self.length)
    }
}

impl PendingDeadLetters {
    /// Includes messages that were settled since they were added.
    fn len(&self) -> u64 {
        self.count
    }

    fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    fn first(&self) -> Option<(u64, DeathReason)> {
        self.runs.front().map(|run| (run.first, run.reason))
    }

    fn push(&mut self, seq: u64, reason: DeathReason) {
        self.count += 1;
        match self.runs.back_mut() {
            Some(run) if run.end() == seq && run.reason == reason && run.length < u32::MAX => run.length += 1,
            Some(_) | None => self.runs.push_back(DeadLetterRun { first: seq, length: 1, reason }),
        }
    }

    fn push_front(&mut self, seq: u64, reason: DeathReason) {
        self.count += 1;
        match self.runs.front_mut() {
            Some(run) if seq + 1 == run.first && run.reason == reason && run.length < u32::MAX => {
                run.first = seq;
                run.length += 1;
            }
            Some(_) | None => self.runs.push_front(DeadLetterRun { first: seq, length: 1, reason }),
        }
    }

    fn pop(&mut self) {
        let Some(run) = self.runs.front_mut() else {
            return debug_unreachable!("callers have just read the first dead letter");
        };
        self.count -= 1;
        run.first += 1;
        run.length -= 1;
        if run.length == 0 {
            self.runs.pop_front();
        }
    }

    /// Removes the messages in `from..to` that would be sent soon.
    fn take_near(&mut self, from: u64, to: u64) -> Vec<DeadLetterRun> {
        let mut count = 0;
        let is_near = |run: &&DeadLetterRun| {
            count += to_usize(run.length);
            count <= DEAD_LETTERS_IN_FLIGHT_MAX
        };
        let near = self.runs.iter().take_while(is_near).count();
        let is_taken = |run: &DeadLetterRun| from <= run.first && run.end() <= to;
        let (taken, others): (Vec<_>, Vec<_>) = self.runs.drain(..near).partition(is_taken);
        others.into_iter().rev().for_each(|run| self.runs.push_front(run));
        self.count -= taken.iter().map(|run| u64::from(run.length)).sum::<u64>();
        taken
    }
}

impl DeadLetters {
    pub(in crate::queue) fn set_recovered(&mut self, sent_until_ms: u64, first_commit: u64) {
        self.sent_until_ms = sent_until_ms;
        self.first_commit = first_commit;
    }

    pub(in crate::queue) fn set_checks_paused(&mut self, is_paused: bool) {
        self.are_checks_paused = is_paused;
    }

    pub(in crate::queue) fn pause(&mut self) {
        self.is_paused = true;
    }

    pub(in crate::queue) fn postpone(&mut self, dead_letters: &[(u64, DeathReason)]) {
        self.is_postponed = true;
        dead_letters.iter().rev().for_each(|(seq, reason)| self.pending.push_front(*seq, *reason));
    }

    pub(in crate::queue) fn resume(&mut self) {
        self.is_paused = false;
        self.is_postponed = false;
    }

    #[inline]
    pub(in crate::queue) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    #[cfg(test)]
    pub(in crate::queue) fn pending_count(&self) -> u64 {
        self.pending.len()
    }

    /// Returns the dead letters that wait for their turn. This leader has sent none of them.
    pub(in crate::queue) fn unsent(&self) -> SeqSet {
        let mut unsent = SeqSet::default();
        self.pending.runs.iter().for_each(|run| unsent.insert(run.first, run.end()));
        unsent
    }

    pub(in crate::queue) fn configure(&mut self, options: &Options) {
        self.is_enabled = options.dead_letters;
        self.belongs_to_exchange = options.role.serves_exchange();
    }

    pub(in crate::queue) fn may_have_sent(
        &self,
        states: &MessageStates,
        options: &Options,
        seq: u64,
        reason: DeathReason,
        record: &[u8],
    ) -> bool {
        if options.role == QueueRole::HalfMessages {
            // A half message leaves only after its commit, whose number says when that was.
            return states
                .store
                .tables()
                .released()
                .get(&seq)
                .is_some_and(|number| *number < self.first_commit);
        }
        // A length limit can push out any message, and the log does not say when. Its TTL may have ended since then.
        if states.limits().may_drop() {
            return states.may_have_left(seq);
        }
        let was_due = |(message, _): (batch::Message<'_>, usize)| {
            let by_queue_ms =
                options.settings.message_ttl_ms.map(|ttl_ms| message.enqueued_ms.saturating_add(ttl_ms));
            by_queue_ms.into_iter().chain(message.due_at_ms).any(|at_ms| self.was_due_before_recovery(at_ms))
        };
        match reason {
            DeathReason::Expired | DeathReason::Due => {
                states.may_have_left(seq) && batch::read(record).is_some_and(was_due)
            }
            DeathReason::Rejected | DeathReason::DeliveryLimit => states.may_have_been_delivered(seq),
            DeathReason::MaxLength | DeathReason::QueueExpired | DeathReason::Committed => {
                states.may_have_left(seq)
            }
        }
    }

    /// Whether the queue may have found a message with this due time due before the restart or leader change.
    pub(in crate::queue) fn was_due_before_recovery(&self, due_at_ms: u64) -> bool {
        due_at_ms <= self.sent_until_ms
    }

    /// Whether the targets have capacity and the limit for delayed messages in flight is not reached.
    pub(in crate::queue) fn may_send(&self, states: &MessageStates) -> bool {
        !self.is_paused
            && (!self.belongs_to_exchange || self.in_flight(states) < DEAD_LETTERS_IN_FLIGHT_MAX as u64)
    }

    /// Returns the number of dead letters that were sent but not yet stored by their targets.
    pub(in crate::queue) fn in_flight(&self, states: &MessageStates) -> u64 {
        states.dead_letter_count().saturating_sub(self.pending.len())
    }

    /// Whether the maximum number of dead letters is in flight. Further messages above a limit then stay ready, where
    /// they can leave memory.
    pub(in crate::queue) fn has_many(&self, states: &MessageStates) -> bool {
        self.is_enabled && states.dead_letter_count() >= DEAD_LETTERS_IN_FLIGHT_MAX as u64
    }

    /// Whether new dead letters must wait, mostly because too many are in flight.
    pub(in crate::queue) fn must_wait(&self, states: &MessageStates) -> bool {
        self.has_many(states)
            || !self.may_send(states)
            || self.are_checks_paused
            || states.does_expiry_await_mark()
    }

    /// Dead-letters or drops a ready message.
    pub(in crate::queue) fn remove_ready(
        &mut self,
        states: &mut MessageStates,
        seq: u64,
        reason: DeathReason,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_enabled {
            states.withhold_ready(seq);
            self.send(states, seq, reason, effects);
        } else {
            states.discard_ready(seq, reason.exit());
        }
    }

    /// Sends a withheld message to the dead-letter exchange. It becomes pending if its chunk must be loaded
    /// or others are pending.
    pub(in crate::queue) fn send(
        &mut self,
        states: &MessageStates,
        seq: u64,
        reason: DeathReason,
        effects: &mut Vec<Effect>,
    ) {
        let segment = states.store.segment_of(seq).filter(|_| self.pending.is_empty());
        match segment.and_then(|segment| segment.share_record(seq)) {
            Some(record) => effects.push(Effect::DeadLetter { seq, reason, record }),
            None => self.pending.push(seq, reason),
        }
    }

    /// Adds a ready message to the pending dead letters.
    pub(in crate::queue) fn send_later(&mut self, states: &mut MessageStates, seq: u64, reason: DeathReason) {
        states.withhold_ready(seq);
        self.pending.push(seq, reason);
    }

    /// Whether pending dead letters can be sent now, without waiting for a chunk that is already loading.
    pub(in crate::queue) fn can_continue(&self, states: &MessageStates) -> bool {
        let first = self.pending.first().filter(|_| !self.is_postponed && self.may_send(states));
        first.is_some_and(|(seq, _)| {
            let segment = states.store.segment_of(seq);
            segment.is_none_or(|segment| !segment.is_loading() || !must_load(segment, seq))
        })
    }

    /// Sends pending dead letters that are in memory, and requests the chunks for the next ones. Only a few
    /// are loaded at a time, so that a large expired queue does not fill the memory.
    pub(in crate::queue) fn continue_sending(
        &mut self,
        states: &mut MessageStates,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_postponed || !self.may_send(states) {
            return;
        }
        self.send_pending(states, DEAD_LETTERS_PER_STEP, COPIED_BYTES_PER_STEP, effects);
        for at in self.next_chunks(states, None) {
            states.ensure_hot(at, effects);
        }
    }

    /// Sends the dead letters of a loaded chunk. Returns whether later ones will need the chunk soon.
    pub(in crate::queue) fn send_from_chunk(
        &mut self,
        states: &MessageStates,
        at: SegmentPosition,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let is_idle = self.pending.is_empty() || self.is_postponed;
        let Some(segment) = states.store.get(at).filter(|_| !is_idle) else { return false };
        let (first, end) = (segment.first(), segment.end());
        let (max, before) = (to_usize(segment.alive()).max(DEAD_LETTERS_PER_STEP), effects.len());
        // With a limit of bytes, the later messages of this chunk could overtake others.
        self.send_pending(states, max, usize::MAX, effects);
        if self.next_chunks(states, Some(at)).contains(&at) {
            return true;
        }
        let is_of_chunk =
            |effect: &&Effect| matches!(effect, Effect::DeadLetter { seq, .. } if (first..end).contains(seq));
        let sent = effects.iter().skip(before).filter(is_of_chunk).count();
        if (1..RELOAD_MIN_MESSAGES).contains(&sent) {
            for run in self.pending.take_near(first, end) {
                (run.first..run.end()).for_each(|seq| send_if_loaded(states, seq, run.reason, effects));
            }
        }
        false
    }

    /// Sends up to `max` pending dead letters, until one must be loaded first or `bytes_left` were copied.
    fn send_pending(
        &mut self,
        states: &MessageStates,
        max: usize,
        mut bytes_left: usize,
        effects: &mut Vec<Effect>,
    ) {
        // An open segment cannot share its bytes, so the copies of its records share a buffer.
        let mut copies = BytesMut::new();
        for _ in 0..max {
            let Some((seq, reason)) = self.pending.first().filter(|_| bytes_left > 0) else { return };
            // Skip messages that were settled in the meantime or cannot be read.
            let segment = states.store.segment_of(seq).filter(|_| states.withheld().contains(&seq));
            if segment.is_some_and(|segment| must_load(segment, seq)) {
                return;
            }
            if let Some(record) =
                segment.filter(|segment| segment.is_open()).and_then(|open| open.record(seq))
            {
                if copies.capacity() < record.len() {
                    let count = usize::try_from(self.pending.len()).unwrap_or(max).min(max);
                    copies = BytesMut::with_capacity(
                        record.len() * count.min(COPIED_BYTES_PER_STEP.div_ceil(record.len())),
                    );
                }
                copies.extend_from_slice(record);
                bytes_left = bytes_left.saturating_sub(record.len());
                effects.push(Effect::DeadLetter { seq, reason, record: copies.split().freeze() });
            } else {
                send_if_loaded(states, seq, reason, effects);
            }
            self.pending.pop();
        }
    }

    /// Returns the chunks that are needed for the next dead letters, including the one that was just loaded.
    fn next_chunks(&self, states: &MessageStates, loaded: Option<SegmentPosition>) -> Vec<SegmentPosition> {
        let mut chunks = Vec::new();
        let runs = self.pending.runs.iter();
        let segments = runs.flat_map(|run| segments_with(states, *run).map(move |at| (*run, at)));
        for (run, at) in segments.take(SEGMENTS_SEARCHED_MAX) {
            let is_next = loaded == Some(at) || must_load_any(states, at, run);
            if is_next && chunks.len() < CHUNKS_LOADED_AHEAD && !chunks.contains(&at) {
                chunks.push(at);
            }
        }
        chunks
    }
}

/// Sends a dead letter if it is in memory and was not settled in the meantime.
fn send_if_loaded(states: &MessageStates, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
    let segment = states.store.segment_of(seq).filter(|_| states.withheld().contains(&seq));
    let record = segment.and_then(|segment| segment.share_record(seq));
    effects.extend(record.map(|record| Effect::DeadLetter { seq, reason, record }));
}

/// Returns the segments with unsettled messages of a run.
fn segments_with(states: &MessageStates, run: DeadLetterRun) -> impl Iterator<Item = SegmentPosition> {
    let lane = states.lanes().lane_of(run.first);
    let state = states.lanes().get(lane);
    let start = state.position_from(run.first);
    let segments = state.segments().range(start..).take_while(move |segment| segment.first() < run.end());
    let positions = segments.enumerate().filter(move |(_, segment)| {
        let (from, to) = (run.first.max(segment.first()), run.end().min(segment.end()));
        states.withheld().range(from..to).next().is_some()
    });
    positions.map(move |(index, _)| SegmentPosition { lane, index: start + index })
}

/// Whether a segment must be loaded to send the dead letters of a run.
fn must_load_any(states: &MessageStates, at: SegmentPosition, run: DeadLetterRun) -> bool {
    states.store.get(at).is_some_and(|segment| {
        let (from, to) = (run.first.max(segment.first()), run.end().min(segment.end()));
        states.withheld().range(from..to).any(|seq| must_load(segment, *seq))
    })
}

/// Whether a segment must be loaded to read this message.
fn must_load(segment: &Segment, seq: u64) -> bool {
    segment.must_be_read() && segment.record(seq).is_none()
}
