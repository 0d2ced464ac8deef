//! Messages that are withheld for some time, and neither ready nor unacknowledged.
//!
//! A retry delay postpones the redelivery of a requeued message (RabbitMQ: Quorum Queues, Delayed Retry). Its segment
//! stores the end of the delay, so that it survives a restart.
//!
//! A claim withholds a ready message that an operator moves, until it is stored elsewhere or released. Claims are not
//! logged. After a crash or a leader change, claimed messages are ready again.

use std::collections::{BTreeMap, BTreeSet};

use std::ops::Range;

use super::MessageStates;
use crate::exit::Exit;
use crate::queue::store::{Change, Segment, SegmentPosition};
use crate::queue::{BrowsedMessage, Effect, MessageState};

#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    was_delivered: bool,
    /// The job has logged the release of this delayed message, and no target has got it. If the job gives the message back,
    /// the release is undone, so that it can be cancelled again.
    undoes_release: bool,
}

/// Messages in a retry delay, by message number and by the end of the delay.
#[derive(Debug, Default)]
pub(in crate::queue) struct Retries {
    due_by_seq: BTreeMap<u64, u64>,
    seqs_by_due: BTreeSet<(u64, u64)>,
}

impl Retries {
    pub(in crate::queue) fn len(&self) -> u64 {
        self.due_by_seq.len() as u64
    }

    pub(in crate::queue) fn first(&self) -> Option<(u64, u64)> {
        self.seqs_by_due.first().copied()
    }

    pub(in crate::queue) fn contains(&self, seq: u64) -> bool {
        self.due_by_seq.contains_key(&seq)
    }

    /// Returns the end of a message's delay.
    #[cfg(test)]
    pub(in crate::queue) fn due_at_ms(&self, seq: u64) -> Option<u64> {
        self.due_by_seq.get(&seq).copied()
    }

    fn insert(&mut self, seq: u64, due_at_ms: u64) {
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
    fn remove(&mut self, seq: u64) -> bool {
        let Some(due_at_ms) = self.due_by_seq.remove(&seq) else { return false };
        self.seqs_by_due.remove(&(due_at_ms, seq))
    }
}

impl MessageStates {
    pub(in crate::queue) fn claim(&mut self, seqs: &[u64]) -> Vec<u64> {
        let mut claimed = Vec::new();
        for BrowsedMessage { seq, state, redelivered, .. } in BrowsedMessage::find(self, seqs) {
            if state == MessageState::Ready && !self.is_claimed(seq) {
                self.withhold_ready(seq);
                self.claims.insert(seq, Claim { was_delivered: redelivered, undoes_release: false });
                claimed.push(seq);
            }
        }
        claimed
    }

    pub(in crate::queue) fn is_claimed(&self, seq: u64) -> bool {
        self.claims.contains_key(&seq)
    }

    /// Sets whether the end of a claim undoes the release of its message.
    pub(in crate::queue) fn set_undoes_release(&mut self, seq: u64, undoes_release: bool) {
        if let Some(claim) = self.claims.get_mut(&seq) {
            claim.undoes_release = undoes_release;
        }
    }

    pub(in crate::queue) fn settle_claimed(&mut self, seqs: &[u64], exit: Exit) {
        for seq in seqs.iter().copied() {
            if self.claims.remove(&seq).is_some() {
                self.withheld.remove(&seq);
                self.settle(seq, seq + 1, exit);
                self.watch.state_changed(seq);
            }
        }
    }

    pub(in crate::queue) fn release_claims(&mut self, seqs: &[u64], effects: &mut Vec<Effect>) {
        for seq in seqs.iter().copied() {
            // A claim ends with its leader, or when the message is settled.
            let Some(Claim { was_delivered, undoes_release }) = self.claims.remove(&seq) else { continue };
            if undoes_release {
                self.store.record(&Change::UndoRelease(seq));
            }
            self.count_body(seq, true);
            self.release_withheld(seq, was_delivered, effects);
        }
    }

    /// Makes a withheld message ready again at its old position. Its body must be in the byte count.
    fn release_withheld(&mut self, seq: u64, was_delivered: bool, effects: &mut Vec<Effect>) {
        self.withheld.remove(&seq);
        if seq < self.cursor(seq) {
            self.put_back(seq, was_delivered);
        }
        self.ready += 1;
        self.record_due_time(seq, effects);
    }

    pub(in crate::queue) fn delay_redelivery(&mut self, seq: u64, due_at_ms: u64) {
        self.count_body(seq, true);
        self.store.record(&Change::Retry((seq, 1), due_at_ms));
        self.withhold_delivery(seq);
        self.retries.insert(seq, due_at_ms);
    }

    /// Lets a retry delay end now. Returns false if the message has none.
    pub(in crate::queue) fn shorten_retry(&mut self, seq: u64, now_ms: u64) -> bool {
        let is_delayed = self.retries.remove(seq);
        if is_delayed {
            self.store.record(&Change::Retry((seq, 1), now_ms));
            self.retries.insert(seq, now_ms);
        }
        is_delayed
    }

    /// Removes the retry delay of a message, which stays withheld. Returns false if it has none.
    pub(in crate::queue) fn cancel_retry(&mut self, seq: u64) -> bool {
        let is_delayed = self.retries.remove(seq);
        if is_delayed {
            self.count_body(seq, false);
        }
        is_delayed
    }

    /// Makes messages ready again when their delay has ended.
    pub(in crate::queue) fn end_retries(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        while let Some(seq) = self.retries.pop_due(now_ms) {
            self.release_withheld(seq, true, effects);
        }
    }

    /// Makes the first of these messages that is in a retry delay ready, and returns it.
    pub(in crate::queue) fn end_first_retry(
        &mut self,
        seqs: Range<u64>,
        effects: &mut Vec<Effect>,
    ) -> Option<(SegmentPosition, u64)> {
        let seq = *self.retries.due_by_seq.range(seqs).next()?.0;
        let at = self.store.position(seq)?;
        self.retries.remove(seq);
        self.release_withheld(seq, true, effects);
        Some((at, seq))
    }

    /// Ends the retry delays of these messages without making them ready, and returns those that had one.
    pub(super) fn withdraw_retries(&mut self, seqs: Range<u64>) -> Vec<u64> {
        let delayed: Vec<_> = self.retries.due_by_seq.range(seqs).map(|(seq, _)| *seq).collect();
        for seq in &delayed {
            self.cancel_retry(*seq);
            self.withheld.remove(seq);
            self.watch.state_changed(*seq);
        }
        delayed
    }

    /// Drops all messages in a retry delay.
    pub(super) fn purge_retries(&mut self) {
        for seq in std::mem::take(&mut self.retries).due_by_seq.into_keys() {
            self.withheld.remove(&seq);
            self.settle(seq, seq + 1, Exit::Purged);
        }
    }

    /// Restores unfinished delays after a replay.
    pub(super) fn restore_retries(&mut self, now_ms: u64) {
        for (seq, due_at_ms) in self.store.segments().flat_map(Segment::retries).collect::<Vec<_>>() {
            if due_at_ms > now_ms && self.is_ready(seq) {
                self.withheld.insert(seq);
                self.retries.insert(seq, due_at_ms);
                self.ready -= 1;
            }
        }
    }

    /// Settles withheld messages in `from..to`. Their acknowledgement was accepted, so the next leader must
    /// not deliver them again. Dead letters or moved copies that are already in flight may still arrive.
    pub(in crate::queue) fn settle_withheld(&mut self, from: u64, to: u64, exit: Exit) {
        for seq in self.withheld.range(from..to).copied().collect::<Vec<_>>() {
            self.withheld.remove(&seq);
            self.claims.remove(&seq);
            self.cancel_retry(seq);
            self.settle(seq, seq + 1, exit);
        }
    }
}
