//! Followers of a replicated queue.
//!
//! A follower is a continuing recovery: it replays the leader's records with the functions of
//! [`super::recovery`]. Its caller ends each round with [`Queue::finish_replay_round`], and spills and
//! checkpoints the queue as usual. [`Queue::finish_recovery`] makes the follower the leader.
//!
//! Messages that the previous leader delivered are then ready again, until the nodes of the clients have
//! reported which of them the clients still have. Clients may settle such messages in any state.

use bytes::Bytes;
use crc32c::crc32c_append;

use super::segment::Segment;
use super::{ConsumerId, DeathReason, Effect, Queue, SeqRange};

/// Summary of the messages in a queue. It is equal on all replicas that have replayed the same records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Number of unsettled messages.
    pub alive: u64,
    /// Checksum of message numbers, records and requeue counts.
    pub checksum: u32,
}

impl Queue {
    /// Ends a round of replay. Returns the chunks that can be deleted.
    pub fn finish_replay_round(&mut self) -> Vec<u64> {
        // The log already contains these settlements.
        self.messages.settled.clear();
        self.remove_settled_ids();
        std::mem::take(&mut self.messages.obsolete_chunks)
    }

    /// Drops empty segments. The cold store covers the log up to here, so their messages cannot be replayed
    /// again.
    pub fn drop_empty(&mut self) {
        for at in self.messages.positions() {
            if self.messages.get(at).is_some_and(|segment| segment.alive == 0) {
                self.messages.change(at, Segment::seal);
            }
        }
        self.messages.drop_empty();
    }

    /// Starts the recovery of deliveries, which ends with [`super::QueueCommand::DeliveriesRecovered`].
    pub fn begin_delivery_recovery(&mut self) {
        self.are_deliveries_recovering = true;
    }

    /// Makes messages unacknowledged that the previous leader delivered to a consumer.
    pub(super) fn recover_deliveries(&mut self, consumer: ConsumerId, ranges: &[SeqRange]) {
        if !self.are_deliveries_recovering {
            return;
        }
        for (first, length) in ranges {
            let end = first.saturating_add(*length);
            self.move_cursor_to(*first, end);
            for seq in self.ready_in(*first, end) {
                self.withdraw_ready(seq);
                self.unacked += 1;
                self.features.recover_delivery(seq);
            }
        }
        self.consumers.recover_unacked(consumer, ranges.iter().map(|(_, length)| length).sum());
    }

    /// Moves the cursor of the lane that contains `first` up to `end`. Ready messages that it passes count as
    /// requeued.
    fn move_cursor_to(&mut self, first: u64, end: u64) {
        let lane = self.messages.lanes.lane_of(first);
        let state = self.messages.lanes.get(lane);
        let (mut from, end) = (state.cursor, end.min(state.next_seq));
        while let Some((_, seq)) = state.next_alive(from).filter(|(_, seq)| *seq < end) {
            if !self.withheld.contains(&seq) {
                self.requeued.insert(seq);
            }
            self.features.examine(seq);
            from = seq + 1;
        }
        let state = self.messages.lanes.get_mut(lane);
        state.cursor = state.cursor.max(end);
    }

    /// Settles ready messages in `from..to` that a previous leader had delivered.
    pub(super) fn settle_ready(&mut self, from: u64, to: u64) {
        if !self.options.replicated {
            return;
        }
        for seq in self.ready_in(from, to) {
            self.withdraw_ready(seq);
            self.messages.settle(seq, seq + 1);
        }
    }

    /// Settles withheld messages in `from..to`. Their acknowledgement was accepted, so the next leader must
    /// not deliver them again. Dead letters or moved copies that are already in flight may still arrive.
    pub(super) fn settle_withheld(&mut self, from: u64, to: u64) {
        if !self.options.replicated {
            return;
        }
        for seq in self.withheld.range(from..to).copied().collect::<Vec<_>>() {
            self.withheld.remove(&seq);
            self.claims.remove(&seq);
            if self.retries.remove(seq) {
                self.count_body(seq, false);
            }
            self.messages.settle(seq, seq + 1);
        }
    }

    /// Dead-letters rejected messages that are ready or in a retry delay, because a previous leader had
    /// delivered them.
    pub(super) fn reject_ready(&mut self, ranges: &[SeqRange], effects: &mut Vec<Effect>) {
        if !self.options.replicated {
            return;
        }
        for (first, length) in ranges {
            let end = first.saturating_add(*length);
            for seq in self.ready_in(*first, end) {
                self.remove_ready(seq, DeathReason::Rejected, effects);
            }
            for seq in self.withheld.range(*first..end).copied().collect::<Vec<_>>() {
                if self.retries.remove(seq) {
                    self.count_body(seq, false);
                    self.send_dead_letter(seq, DeathReason::Rejected, effects);
                }
            }
        }
    }

    fn ready_in(&self, from: u64, to: u64) -> Vec<u64> {
        let lanes = &self.messages.lanes;
        let end = to.min(lanes.get(lanes.lane_of(from)).next_seq);
        (from..end).filter(|seq| self.is_ready(*seq)).collect()
    }

    /// Returns the digest. `read` loads chunks from the cold store. Returns `None` if one is missing or
    /// damaged.
    pub fn digest(&self, mut read: impl FnMut(u64) -> Option<Bytes>) -> Option<Digest> {
        let mut digest = Digest::default();
        for segment in self.messages.segments().filter(|segment| segment.alive > 0) {
            if segment.is_hot() {
                digest.add(segment, segment);
            } else {
                let mut loaded = Segment::restore(segment.first, &segment.descriptor())?;
                loaded.load(&read(segment.first)?)?;
                digest.add(segment, &loaded);
            }
        }
        Some(digest)
    }
}

impl Digest {
    fn add(&mut self, segment: &Segment, records: &Segment) {
        for seq in segment.alive() {
            self.alive += 1;
            self.update(&seq.to_le_bytes());
            self.update(&segment.requeues(seq).to_le_bytes());
            self.update(records.record(seq).unwrap_or_default());
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        self.checksum = crc32c_append(self.checksum, bytes);
    }
}
