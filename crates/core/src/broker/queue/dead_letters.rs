//! Sends dead letters and expired delays in order.
//!
//! Messages leave in the order in which they were dead-lettered. If one must be loaded from the cold store,
//! later ones wait even if they are in memory. There is one exception: if the order alternates between many
//! chunks, a loaded chunk sends more messages than its turn. Otherwise it would be loaded again for almost
//! every message.

use std::collections::VecDeque;

use super::Queue;
use super::effect::{DeathReason, Effect};
use super::expiry::DEAD_LETTERS_IN_FLIGHT_MAX;
use super::lanes::SegmentPosition;
use super::segment::{Segment, to_usize};
use crate::broker::batch;

/// Maximum number of pending dead letters in memory that one command sends.
const DEAD_LETTERS_PER_STEP: usize = 1024;
/// Chunks that are loaded at the same time, and segments that are searched for them.
const CHUNKS_LOADED_AHEAD: usize = 4;
const SEGMENTS_SEARCHED_MAX: usize = 32;
/// A chunk that sends at least this many messages in its turn may be loaded again for later ones.
const RELOAD_MIN_MESSAGES: usize = 4;
/// The clock of the previous leader may have been ahead by this much.
pub(super) const CLOCK_DIFFERENCE_MS: u64 = 1000;

/// Pending dead letters in the order in which they will be sent.
#[derive(Debug, Default)]
pub(super) struct PendingDeadLetters {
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
    pub(super) fn len(&self) -> u64 {
        self.count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    fn first(&self) -> Option<(u64, DeathReason)> {
        self.runs.front().map(|run| (run.first, run.reason))
    }

    pub(super) fn push(&mut self, seq: u64, reason: DeathReason) {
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
        let Some(run) = self.runs.front_mut() else { return };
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

impl Queue {
    /// Whether this dead letter may have been sent before the restart or leader change. Messages that became due
    /// only afterwards were not, so most of a backlog of delays is unaffected.
    #[must_use]
    pub fn may_have_sent(&self, seq: u64, reason: DeathReason, record: &[u8]) -> bool {
        if let Some(was_released) = self.was_released_before_recovery(seq) {
            return was_released;
        }
        let was_due = |(message, _): (batch::Message<'_>, usize)| {
            let by_queue_ms =
                self.options.message_ttl_ms.map(|ttl_ms| message.enqueued_ms.saturating_add(ttl_ms));
            by_queue_ms
                .into_iter()
                .chain(message.due_at_ms)
                .any(|at_ms| at_ms <= self.recovered_ms + CLOCK_DIFFERENCE_MS)
        };
        let lanes = &self.messages.lanes;
        seq < lanes.get(lanes.lane_of(seq)).redelivered_below
            && (reason != DeathReason::Expired || batch::read(record).is_some_and(was_due))
    }

    /// Stops sending dead letters and loading chunks for them, because their targets are full.
    /// [`super::QueueCommand::ResumeDeadLetters`] continues.
    pub fn pause_dead_letters(&mut self) {
        self.are_dead_letters_paused = true;
    }

    /// Takes back dead letters of the last command because a mailbox on the way to the target is full. They
    /// will be the first to be sent after [`super::QueueCommand::ResumeDeadLetters`].
    pub fn postpone_dead_letters(&mut self, dead_letters: &[(u64, DeathReason)]) {
        self.are_dead_letters_postponed = true;
        dead_letters
            .iter()
            .rev()
            .for_each(|(seq, reason)| self.pending_dead_letters.push_front(*seq, *reason));
    }

    /// Whether the targets have capacity and the limit for delayed messages in flight is not reached.
    pub(super) fn may_send_dead_letters(&self) -> bool {
        !self.are_dead_letters_paused
            && (!self.options.is_delay_queue
                || self.dead_letters_in_flight() < DEAD_LETTERS_IN_FLIGHT_MAX as u64)
    }

    /// Returns the number of pending and sent dead letters.
    pub(super) fn dead_letter_count(&self) -> u64 {
        let count = self.withheld.len().saturating_sub(self.claims.len()) as u64;
        count.saturating_sub(self.retries.len())
    }

    /// Returns the number of dead letters that were sent but not yet stored by their targets.
    pub(super) fn dead_letters_in_flight(&self) -> u64 {
        self.dead_letter_count().saturating_sub(self.pending_dead_letters.len())
    }

    /// Sends a withheld message to the dead-letter exchange. It becomes pending if its chunk must be loaded
    /// or others are pending.
    pub(super) fn send_dead_letter(&mut self, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
        let segment = self.segment_of(seq).filter(|_| self.pending_dead_letters.is_empty());
        match segment.and_then(|segment| segment.share_record(seq)) {
            Some(record) => effects.push(Effect::DeadLetter { seq, reason, record }),
            None => self.pending_dead_letters.push(seq, reason),
        }
    }

    /// Sends a dead letter again because its targets were deleted.
    pub(super) fn resend_dead_letter(&mut self, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
        if self.withheld.contains(&seq) {
            self.send_dead_letter(seq, reason, effects);
        }
    }

    /// Whether pending dead letters can be sent now, without waiting for a chunk that is already loading.
    pub(super) fn can_send_pending_dead_letters(&self) -> bool {
        let first = self
            .pending_dead_letters
            .first()
            .filter(|_| !self.are_dead_letters_postponed && self.may_send_dead_letters());
        first.is_some_and(|(seq, _)| {
            self.segment_of(seq).is_none_or(|segment| !segment.is_loading || !must_load(segment, seq))
        })
    }

    /// Sends pending dead letters that are in memory, and requests the chunks for the next ones. Only a few
    /// are loaded at a time, so that a large expired queue does not fill the memory.
    pub(super) fn send_pending_dead_letters(&mut self, effects: &mut Vec<Effect>) {
        if self.pending_dead_letters.is_empty()
            || self.are_dead_letters_postponed
            || !self.may_send_dead_letters()
        {
            return;
        }
        self.send_pending(DEAD_LETTERS_PER_STEP, effects);
        for at in self.next_dead_letter_chunks(None) {
            self.ensure_hot(at, effects);
        }
    }

    /// Sends the dead letters of a loaded chunk. Returns whether later ones will need the chunk soon.
    pub(super) fn send_dead_letters_of(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) -> bool {
        let is_idle = self.pending_dead_letters.is_empty() || self.are_dead_letters_postponed;
        let Some(segment) = self.messages.get(at).filter(|_| !is_idle) else { return false };
        let (first, end) = (segment.first, segment.end());
        let (max, before) = (to_usize(segment.alive).max(DEAD_LETTERS_PER_STEP), effects.len());
        self.send_pending(max, effects);
        if self.next_dead_letter_chunks(Some(at)).contains(&at) {
            return true;
        }
        let is_of_chunk =
            |effect: &&Effect| matches!(effect, Effect::DeadLetter { seq, .. } if (first..end).contains(seq));
        let sent = effects.iter().skip(before).filter(is_of_chunk).count();
        if (1..RELOAD_MIN_MESSAGES).contains(&sent) {
            for run in self.pending_dead_letters.take_near(first, end) {
                (run.first..run.end()).for_each(|seq| self.send_if_loaded(seq, run.reason, effects));
            }
        }
        false
    }

    /// Sends up to `max` pending dead letters, until one must be loaded first.
    fn send_pending(&mut self, max: usize, effects: &mut Vec<Effect>) {
        for _ in 0..max {
            let Some((seq, reason)) = self.pending_dead_letters.first() else { return };
            // Skip messages that were settled in the meantime or cannot be read.
            let is_missing = self.segment_of(seq).is_some_and(|segment| must_load(segment, seq));
            if is_missing && self.withheld.contains(&seq) {
                return;
            }
            self.pending_dead_letters.pop();
            self.send_if_loaded(seq, reason, effects);
        }
    }

    /// Sends a dead letter if it is in memory and was not settled in the meantime.
    fn send_if_loaded(&self, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
        let segment = self.segment_of(seq).filter(|_| self.withheld.contains(&seq));
        let record = segment.and_then(|segment| segment.share_record(seq));
        effects.extend(record.map(|record| Effect::DeadLetter { seq, reason, record }));
    }

    /// Returns the chunks that are needed for the next dead letters, including the one that was just loaded.
    fn next_dead_letter_chunks(&self, loaded: Option<SegmentPosition>) -> Vec<SegmentPosition> {
        let mut chunks = Vec::new();
        let runs = self.pending_dead_letters.runs.iter();
        let segments = runs.flat_map(|run| self.segments_with(*run).map(move |at| (*run, at)));
        for (run, at) in segments.take(SEGMENTS_SEARCHED_MAX) {
            let is_next = loaded == Some(at) || self.must_load_any(at, run);
            if is_next && chunks.len() < CHUNKS_LOADED_AHEAD && !chunks.contains(&at) {
                chunks.push(at);
            }
        }
        chunks
    }

    /// Returns the segments with unsettled messages of a run.
    fn segments_with(&self, run: DeadLetterRun) -> impl Iterator<Item = SegmentPosition> {
        let lane = self.messages.lanes.lane_of(run.first);
        let state = self.messages.lanes.get(lane);
        let start = state.position_from(run.first);
        let segments = state.segments.range(start..).take_while(move |segment| segment.first < run.end());
        let positions = segments.enumerate().filter(move |(_, segment)| {
            let (from, to) = (run.first.max(segment.first), run.end().min(segment.end()));
            self.withheld.range(from..to).next().is_some()
        });
        positions.map(move |(index, _)| SegmentPosition { lane, index: start + index })
    }

    /// Whether a segment must be loaded to send the dead letters of a run.
    fn must_load_any(&self, at: SegmentPosition, run: DeadLetterRun) -> bool {
        self.messages.get(at).is_some_and(|segment| {
            let (from, to) = (run.first.max(segment.first), run.end().min(segment.end()));
            self.withheld.range(from..to).any(|seq| must_load(segment, *seq))
        })
    }

    pub(super) fn segment_of(&self, seq: u64) -> Option<&Segment> {
        self.messages.position(seq).and_then(|at| self.messages.get(at))
    }
}

/// Whether a segment must be loaded to read this message.
fn must_load(segment: &Segment, seq: u64) -> bool {
    segment.must_be_read() && segment.record(seq).is_none()
}
