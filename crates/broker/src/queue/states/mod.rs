//! The leader's view of the messages in its store: which are ready, unacknowledged or withheld. Only this module
//! changes a state, and it keeps the counts. None of it is logged: after a recovery all messages are ready.
//!
//! Each message has a number. Messages below the cursor were delivered at least once, or are withheld from
//! delivery. Each lane has its own cursor:
//!
//! ```text
//!    settled | requeued (ready) | unacknowledged | withheld     cursor     ready
//! --------------------------------------------------------------^----------------- next_seq
//! ```
//!
//! `alive` = `ready` + `unacked` + `withheld` is true after every command. Withheld messages are being
//! dead-lettered, are in a retry delay, or are claimed by an operator.
//!
//! - `cursors`: how far each lane was delivered
//! - `high_water`: what the log knows about that
//! - `order`: the next ready message, and its assignment to a consumer
//! - `requeued`: the ready messages below the cursor
//! - `withheld`: retry delays and claims
//! - `limits`: length limits and the size of ready bodies
//! - `recovery`: the states after a restart or leader change
//! - `watch`: changes of states for message groups and tenants

mod cursors;
mod high_water;
mod limits;
mod order;
mod recovery;
mod requeued;
mod watch;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};

use super::expiry::due_times::DueTimes;
use super::read_ahead::Allowance;
use super::store::{Lanes, Segment, SegmentPosition, Store};
use super::{Effect, MessageState, Options, SeqRange};
use crate::batch::{self, Batch};
use crate::debug_unreachable;
use crate::exit::{Exit, MessageFlow};
use crate::trace::Event;
use cursors::Cursors;
use limits::Limits;
pub(super) use order::{DeliveredSpan, ttl_expiry_ms};
pub use recovery::Delivered;
use requeued::Requeued;
use watch::Watch;
use withheld::{Claim, Retries};

#[derive(Debug, Default)]
pub(super) struct MessageStates {
    pub(super) store: Store,
    /// Due times of ready messages in memory.
    pub(super) due_times: DueTimes,
    pub(super) watch: Watch,
    pub(super) allowance: Allowance,
    ready: u64,
    unacked: u64,
    requeued: Requeued,
    /// Messages that are neither ready nor unacknowledged: being dead-lettered, in a retry delay, or claimed.
    withheld: BTreeSet<u64>,
    retries: Retries,
    /// Messages in `withheld` that an operator moves.
    claims: BTreeMap<u64, Claim>,
    limits: Limits,
    cursors: Cursors,
    gate: Option<Box<high_water::Gate>>,
    /// Messages that have entered since the recovery, and the exits that have occurred. Most queues know one or two.
    entered: u64,
    exits: Vec<(Exit, u64)>,
}

impl MessageStates {
    #[inline]
    pub(super) fn lanes(&self) -> &Lanes {
        self.store.lanes()
    }

    #[inline]
    pub(super) fn ready(&self) -> u64 {
        self.ready
    }

    #[inline]
    pub(super) fn unacked(&self) -> u64 {
        self.unacked
    }

    #[inline]
    pub(super) fn requeued(&self) -> &Requeued {
        &self.requeued
    }

    #[inline]
    pub(super) fn withheld(&self) -> &BTreeSet<u64> {
        &self.withheld
    }

    #[inline]
    pub(super) fn retries(&self) -> &Retries {
        &self.retries
    }

    #[inline]
    pub(super) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Whether a message can be delivered now.
    pub(super) fn is_ready(&self, seq: u64) -> bool {
        let is_undelivered = seq >= self.cursor(seq) && !self.withheld.contains(&seq);
        (is_undelivered || self.requeued.contains(seq)) && self.store.is_alive(seq)
    }

    pub(super) fn is_unacked(&self, seq: u64) -> bool {
        let is_delivered = seq < self.cursor(seq) && !self.requeued.contains(seq);
        is_delivered && !self.withheld.contains(&seq) && self.store.is_alive(seq)
    }

    /// Whether all unsettled messages in `from..to` are unacknowledged. Clients can send wrong ranges, which
    /// must not settle ready messages.
    #[inline]
    pub(super) fn is_all_unacked(&self, from: u64, to: u64) -> bool {
        to <= self.cursor(from)
            && (from >= to
                || !self.requeued.has_any_in(from, to) && self.withheld.range(from..to).next().is_none())
    }

    /// Whether a ready message was delivered before.
    pub(super) fn was_returned(&self, seq: u64) -> bool {
        self.requeued.was_delivered(seq)
    }

    /// Whether a message will never be delivered again.
    pub(super) fn has_left(&self, seq: u64) -> bool {
        !self.store.is_alive(seq)
            || self.withheld.contains(&seq) && !self.retries.contains(seq) && !self.claims.contains_key(&seq)
    }

    pub(super) fn message_state(&self, seq: u64) -> MessageState {
        if self.retries.contains(seq) {
            MessageState::Delayed
        } else if self.withheld.contains(&seq) {
            MessageState::DeadLettering
        } else if seq >= self.cursor(seq) || self.requeued.contains(seq) {
            MessageState::Ready
        } else {
            MessageState::Unacked
        }
    }

    /// Returns the pending and sent dead letters.
    pub(super) fn dead_letters(&self) -> impl Iterator<Item = u64> {
        self.withheld.iter().copied().filter(|seq| !self.is_claimed(*seq) && !self.retries.contains(*seq))
    }

    /// Returns the number of pending and sent dead letters.
    pub(super) fn dead_letter_count(&self) -> u64 {
        let count = self.withheld.len().saturating_sub(self.claims.len()) as u64;
        count.saturating_sub(self.retries.len())
    }

    /// Makes messages ready that the store has just added. Those of a commit count as requeued if the cursor has passed
    /// their numbers in the meantime.
    #[inline]
    pub(super) fn add_ready(&mut self, first: u64, batch: &Batch) {
        let (count, marks) = (u64::from(batch.count), self.marks_at(first));
        self.entered += count;
        self.ready += count;
        if self.limits.counts_bytes() && first >= marks.uncounted_below {
            self.count_batch(batch);
        }
        if first < marks.cursor {
            (first..first + count).for_each(|seq| self.put_back(seq, false));
        }
    }

    /// Settles `from..to`, which must be in one lane. Returns how many of the messages were unsettled.
    ///
    /// This is the one exit of a queue: no other code removes a message, so each one is counted with its reason.
    #[inline]
    fn settle(&mut self, from: u64, to: u64, exit: Exit) -> u64 {
        let count = self.store.settle(from, to);
        self.count_exit(exit, count);
        count
    }

    /// Settles consecutive numbers together, so that a segment does not compact the rest of them first. Lanes have no
    /// adjacent numbers. Returns how many of the messages were unsettled.
    fn settle_runs(&mut self, seqs: &[u64], exit: Exit) -> u64 {
        let runs = seqs.chunk_by(|seq, next| seq + 1 == *next);
        runs.map(|run| self.settle(run[0], run[0] + run.len() as u64, exit)).sum()
    }

    fn count_exit(&mut self, exit: Exit, count: u64) {
        match self.exits.iter_mut().find(|(known, _)| *known == exit) {
            Some((_, sum)) => *sum += count,
            None if count > 0 => self.exits.push((exit, count)),
            None => {}
        }
    }

    /// Counts messages that leave without having been stored.
    pub(super) fn pass_through(&mut self, exit: Exit, count: u64) {
        self.entered += count;
        self.count_exit(exit, count);
    }

    /// Whether a client has taken a message for good since the recovery.
    pub(super) fn has_finished_deliveries(&self) -> bool {
        self.exits.iter().any(|(exit, _)| matches!(exit, Exit::Acknowledged | Exit::NoAck))
    }

    pub(super) fn flow(&self) -> MessageFlow {
        let mut flow = MessageFlow::default();
        flow.enter(self.entered);
        self.exits.iter().for_each(|(exit, count)| flow.leave(*exit, *count));
        flow
    }

    /// Returns the message numbers in these ranges that were delivered at least once.
    pub(super) fn delivered_seqs(&self, ranges: &[SeqRange]) -> impl Iterator<Item = u64> + use<> {
        let ranges = ranges
            .iter()
            .map(|(first, length)| *first..first.saturating_add(*length).min(self.cursor(*first)));
        ranges.collect::<Vec<_>>().into_iter().flatten()
    }

    #[inline]
    pub(super) fn trace(&self, options: &Options, event: Event, seq: u64, effects: &mut Vec<Effect>) {
        if options.features().is_traced {
            let record = self.store.segment_of(seq).and_then(|segment| segment.share_record(seq));
            effects.push(Effect::Trace(event, seq, record));
        }
    }

    /// Adds a message below the cursor to the ready ones.
    fn put_back(&mut self, seq: u64, was_delivered: bool) {
        self.requeued.insert(seq, was_delivered);
        self.watch.examine(seq);
    }

    /// Updates the state for a message that is no longer ready.
    fn withdraw_ready(&mut self, seq: u64) {
        if let Some(segment) = self.store.segment_of(seq) {
            remove_due_time(segment, seq, &mut self.due_times);
        }
        self.count_body(seq, false);
        self.requeued.remove(seq);
        self.watch.state_changed(seq);
        self.ready -= 1;
    }

    pub(super) fn withhold_ready(&mut self, seq: u64) {
        self.withdraw_ready(seq);
        self.withheld.insert(seq);
    }

    /// Settles a ready message.
    pub(super) fn discard_ready(&mut self, seq: u64, exit: Exit) {
        self.withdraw_ready(seq);
        self.settle(seq, seq + 1, exit);
    }

    /// Settles the ready messages in `from..to`, which must not be requeued. Leaves due times and the byte count to
    /// the caller.
    pub(super) fn drop_ready(&mut self, from: u64, to: u64, exit: Exit) {
        self.ready -= self.settle(from, to, exit);
    }

    /// Makes an unacknowledged message ready again.
    pub(super) fn requeue_delivery(&mut self, seq: u64, was_seen: bool, effects: &mut Vec<Effect>) {
        self.count_body(seq, true);
        self.put_back(seq, was_seen);
        self.record_due_time(seq, effects);
        self.unacked -= 1;
        self.ready += 1;
    }

    pub(super) fn withhold_delivery(&mut self, seq: u64) {
        self.withheld.insert(seq);
        self.unacked -= 1;
    }

    /// Settles `from..to`, which must contain no ready or withheld messages. Returns how many were unsettled.
    #[inline]
    pub(super) fn settle_deliveries(&mut self, from: u64, to: u64, exit: Exit) -> u64 {
        let count = self.settle(from, to, exit);
        self.unacked -= count;
        count
    }

    /// Drops ready messages and those in a retry delay. Deliveries and dead letters in flight stay.
    pub(super) fn purge(&mut self) {
        self.purge_retries();
        for seq in std::mem::take(&mut self.requeued).iter() {
            self.ready -= self.settle(seq, seq + 1, Exit::Purged);
        }
        (0..self.store.lanes().count()).for_each(|lane| self.purge_lane(lane));
        self.limits.ready_bytes = 0;
        self.due_times.clear();
    }

    fn purge_lane(&mut self, lane: usize) {
        let end = self.lanes().get(lane).next_seq();
        let mut from = std::mem::replace(&mut self.marks_mut(lane).cursor, end).min(end);
        while let Some(&withheld) = self.withheld.range(from..end).next() {
            self.ready -= self.settle(from, withheld, Exit::Purged);
            from = withheld + 1;
        }
        self.ready -= self.settle(from, end, Exit::Purged);
    }

    /// Settles dead letters that their targets have stored.
    pub(super) fn dead_lettered(&mut self, mut seqs: Vec<u64>, exit: Exit) {
        seqs.retain(|seq| self.withheld.remove(seq));
        self.settle_runs(&seqs, exit);
    }

    /// Records the due times of the ready messages in a batch.
    pub(super) fn record_due_times(&mut self, first: u64, batch: &Batch) {
        let segment = self.store.segment_of(first);
        if !segment.is_some_and(|segment| segment.has_due_times()) {
            return;
        }
        for (seq, message) in (first..).zip(batch::messages(&batch.records)) {
            if let Some(due_at_ms) = message.due_at_ms.filter(|_| self.is_ready(seq)) {
                self.due_times.insert((due_at_ms, seq));
            }
        }
    }

    /// Records the due time of a requeued message. Requests its chunk if the message is not in memory.
    pub(super) fn record_due_time(&mut self, seq: u64, effects: &mut Vec<Effect>) {
        let Some(at) = self.store.position(seq) else {
            return debug_unreachable!("a ready message is in a segment");
        };
        let Some(segment) = self.store.get(at).filter(|segment| segment.has_due_times()) else { return };
        if segment.record(seq).is_some() || self.ensure_hot(at, effects) {
            let due_at_ms = self.store.get(at).and_then(|segment| segment.message(seq)?.due_at_ms);
            self.due_times.extend(due_at_ms.map(|due_at_ms| (due_at_ms, seq)));
        }
    }

    /// Records the due times of all ready messages in a loaded segment.
    pub(super) fn record_segment_due_times(&mut self, at: SegmentPosition) {
        let Some(segment) = self.store.get(at) else {
            return debug_unreachable!("a position refers to a segment");
        };
        let due_times = segment.due_times().filter(|(_, seq)| self.is_ready(*seq)).collect::<Vec<_>>();
        self.due_times.extend(due_times);
    }
}

/// Removes the due time of a message that is no longer ready. Only ready messages expire.
fn remove_due_time(segment: &Segment, seq: u64, due_times: &mut DueTimes) {
    if segment.has_due_times()
        && let Some(due_at_ms) = segment.message(seq).and_then(|message| message.due_at_ms)
    {
        due_times.remove((due_at_ms, seq));
    }
}
