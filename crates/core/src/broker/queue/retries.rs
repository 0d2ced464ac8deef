//! Delayed retry of requeued messages (RabbitMQ: Quorum Queues, Delayed Retry).
//!
//! These messages are withheld from delivery, and neither ready nor unacknowledged. Their segment stores the
//! end of the delay, so that it survives a restart.

use std::collections::{BTreeMap, BTreeSet};

use super::Queue;
use super::effect::{Effect, RetryRun};
use super::segment::Segment;

/// Messages in a retry delay, by message number and by the end of the delay.
#[derive(Debug, Default)]
pub(super) struct Retries {
    due_by_seq: BTreeMap<u64, u64>,
    seqs_by_due: BTreeSet<(u64, u64)>,
}

impl Retries {
    pub(super) fn len(&self) -> u64 {
        self.due_by_seq.len() as u64
    }

    pub(super) fn first(&self) -> Option<(u64, u64)> {
        self.seqs_by_due.first().copied()
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.due_by_seq.contains_key(&seq)
    }

    /// Returns the end of a message's delay.
    #[cfg(test)]
    pub(super) fn due_at_ms(&self, seq: u64) -> Option<u64> {
        self.due_by_seq.get(&seq).copied()
    }

    pub(super) fn insert(&mut self, seq: u64, due_at_ms: u64) {
        self.due_by_seq.insert(seq, due_at_ms);
        self.seqs_by_due.insert((due_at_ms, seq));
    }

    fn pop_due(&mut self, now_ms: u64) -> Option<u64> {
        let (_, seq) = self.first().filter(|(due_at_ms, _)| *due_at_ms <= now_ms)?;
        self.seqs_by_due.pop_first();
        self.due_by_seq.remove(&seq);
        Some(seq)
    }

    /// Returns false if the message was not delayed.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        let Some(due_at_ms) = self.due_by_seq.remove(&seq) else { return false };
        self.seqs_by_due.remove(&(due_at_ms, seq))
    }

    /// Removes all messages and returns their numbers.
    fn take_all(&mut self) -> impl Iterator<Item = u64> {
        self.seqs_by_due.clear();
        std::mem::take(&mut self.due_by_seq).into_keys()
    }
}

impl Queue {
    /// Delays the redelivery of a message. Adds the delay to `runs` if it must be logged.
    pub(super) fn delay_redelivery(&mut self, seq: u64, due_at_ms: u64, runs: &mut Vec<RetryRun>) {
        self.messages.record_retry(seq, due_at_ms);
        self.withheld.insert(seq);
        self.retries.insert(seq, due_at_ms);
        let segment = self.messages.position(seq).and_then(|at| self.messages.get(at));
        if self.options.durable && segment.is_some_and(Segment::has_persistent) {
            match runs.last_mut() {
                Some((first, length, last_due_ms))
                    if *last_due_ms == due_at_ms && *first + *length == seq =>
                {
                    *length += 1;
                }
                Some(_) | None => runs.push((seq, 1, due_at_ms)),
            }
        }
    }

    /// Makes messages ready again at their old positions when their delay has ended.
    pub(super) fn end_retries(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        while let Some(seq) = self.retries.pop_due(now_ms) {
            self.withheld.remove(&seq);
            if seq < self.messages.cursor(seq) {
                self.put_back(seq);
            }
            self.ready += 1;
            self.record_due_time(seq, effects);
        }
    }

    /// Drops all messages in a retry delay.
    pub(super) fn purge_retries(&mut self) {
        for seq in self.retries.take_all() {
            self.withheld.remove(&seq);
            self.messages.settle(seq, seq + 1);
        }
    }

    /// Restores unfinished delays after a replay.
    pub(super) fn restore_retries(&mut self, now_ms: u64) {
        for (seq, due_at_ms) in self.messages.segments().flat_map(Segment::retries).collect::<Vec<_>>() {
            if due_at_ms > now_ms && self.is_ready(seq) {
                self.withheld.insert(seq);
                self.retries.insert(seq, due_at_ms);
                self.ready -= 1;
            }
        }
    }
}
