//! Lanes: the sequences in which a queue keeps its messages. Order holds within each. Most queues have one lane.
//!
//! A lane is named by its *rank*, from 255 down to 0. The upper eight bits of a message number contain the inverted rank, so
//! ascending numbers go from the highest rank to the lowest, also for chunks, due times and requeued messages. Lanes are
//! created on first use. The store does not know what they are for; `queue/ranks.rs` decides that.

use std::collections::VecDeque;

use super::{Segment, StoreState};

/// Number of lower bits in a message number that count messages.
const COUNT_BITS: u32 = 56;
const COUNT_MAX: u64 = (1 << COUNT_BITS) - 1;
/// Number of empty lanes that an empty queue keeps for reuse.
const IDLE_LANES_MAX: usize = if crate::HAS_SMALL_LIMITS { 2 } else { 16 };

/// Returns the lowest number in the lane of `seq`, unless the queue is a stream.
pub(crate) fn start_of_lane(seq: u64) -> u64 {
    seq & !COUNT_MAX
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentPosition {
    pub(crate) lane: usize,
    pub(crate) index: usize,
}

/// A sequence of messages, in segments sorted by message number.
#[derive(Debug, Default)]
pub(crate) struct Lane {
    pub(super) segments: VecDeque<Segment>,
    /// Number of unsettled messages.
    pub(super) alive: u64,
    /// Lowest possible message number.
    pub(super) base: u64,
    /// Number of the next message.
    pub(super) next_seq: u64,
    /// At the last checkpoint, all messages below this number were in a chunk or settled.
    pub(super) stored_below: u64,
    /// Followers only: all messages below this number are in a chunk, settled or replayed. Chunks may contain
    /// later ones.
    pub(super) replayed_below: u64,
}

impl Lane {
    #[inline]
    pub(crate) fn segments(&self) -> &VecDeque<Segment> {
        &self.segments
    }

    #[inline]
    pub(crate) fn alive(&self) -> u64 {
        self.alive
    }

    #[inline]
    pub(crate) fn base(&self) -> u64 {
        self.base
    }

    /// Returns the number after the last message that was added. Commits may have reserved higher ones.
    #[inline]
    pub(crate) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    pub(crate) fn stored_below(&self) -> u64 {
        self.stored_below
    }

    /// Returns the index of the first segment that ends after a message number.
    #[inline]
    pub(crate) fn position_from(&self, seq: u64) -> usize {
        if self.segments.front().is_none_or(|first| seq < first.end()) {
            return 0;
        }
        self.segments.partition_point(|segment| segment.end() <= seq)
    }

    /// Returns the first unsettled message from `from` on, and the index of its segment.
    #[inline]
    pub(crate) fn next_alive(&self, from: u64) -> Option<(usize, u64)> {
        (self.position_from(from)..self.segments.len())
            .find_map(|at| Some((at, self.segments[at].next_alive(from)?)))
    }

    /// Keeps an empty last segment for the next batch. Returns false if the segment cannot be reused.
    pub(super) fn reuse(&mut self, index: usize) -> bool {
        let is_last = index + 1 == self.segments.len();
        let segment = &mut self.segments[index];
        let keep = is_last && segment.is_open() && segment.store_state == StoreState::Absent;
        if keep {
            segment.reuse(self.next_seq);
        }
        keep
    }

    pub(super) fn is_idle(&self) -> bool {
        self.segments.iter().all(|segment| segment.alive == 0)
    }
}

/// The lanes of a queue, the highest rank first.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// The only lane, or the one for rank 255.
    first: Lane,
    others: Vec<Lane>,
    /// All message numbers belong to the first lane, because they are the offsets of a stream.
    is_joined: bool,
    /// Minimum counter for new lanes, because a dropped lane may have used all lower numbers.
    floor: u64,
}

impl Lanes {
    pub(crate) fn count(&self) -> usize {
        1 + self.others.len()
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    #[inline]
    pub(crate) fn get(&self, lane: usize) -> &Lane {
        match lane.checked_sub(1) {
            None => &self.first,
            Some(at) => &self.others[at],
        }
    }

    #[inline]
    pub(super) fn get_mut(&mut self, lane: usize) -> &mut Lane {
        match lane.checked_sub(1) {
            None => &mut self.first,
            Some(at) => &mut self.others[at],
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Lane> {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Lane> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    /// Returns the index of the lane that contains a message number.
    #[inline]
    pub(crate) fn lane_of(&self, seq: u64) -> usize {
        if self.others.is_empty() {
            return 0;
        }
        self.others.partition_point(|lane| lane.base <= seq)
    }

    #[inline]
    pub(crate) fn containing(&self, seq: u64) -> &Lane {
        self.get(self.lane_of(seq))
    }

    /// Returns the lane for this rank if it exists.
    pub(crate) fn find(&self, rank: u8) -> Option<&Lane> {
        let base = base_of(rank);
        Some(self.containing(base)).filter(|lane| lane.base == base)
    }

    /// Returns the base of the lane for a message number, whether that lane exists or not.
    #[inline]
    pub(super) fn base_for(&self, seq: u64) -> u64 {
        if self.is_joined { 0 } else { start_of_lane(seq) }
    }

    /// Returns the lane for this message number and creates it if necessary. A new lane starts after all
    /// numbers that an earlier one may have used.
    #[inline]
    pub(super) fn lane_or_new(&mut self, seq: u64) -> usize {
        let (base, lane) = (self.base_for(seq), self.lane_of(seq));
        if self.get(lane).base == base {
            return lane;
        }
        let from = base + self.floor;
        let new_lane =
            Lane { base, next_seq: from, stored_below: from, replayed_below: from, ..Lane::default() };
        self.others.insert(lane, new_lane);
        lane + 1
    }

    /// Puts all messages into the first lane from now on. A restart may have restored chunks of a stream before the
    /// record that says that it is one.
    pub(super) fn join(&mut self) {
        self.is_joined = true;
        for lane in self.others.drain(..) {
            self.first.segments.extend(lane.segments);
            self.first.alive += lane.alive;
            self.first.next_seq = self.first.next_seq.max(lane.next_seq);
        }
    }

    /// Whether all message numbers in the range belong to one lane.
    pub(super) fn is_single_lane(&self, first: u64, end: u64) -> bool {
        first >= end || self.base_for(first) == self.base_for(end - 1)
    }

    /// Makes sure that future messages get higher numbers than `floor`.
    pub(super) fn raise_floor(&mut self, floor: u64) {
        let floor = floor.min(COUNT_MAX);
        self.floor = self.floor.max(floor);
        for lane in self.iter_mut() {
            lane.next_seq = lane.next_seq.max(lane.base + floor);
        }
    }

    /// Makes sure that future messages in the lane of `next` get no lower number.
    pub(super) fn skip_to(&mut self, next: u64) {
        let lane = self.lane_or_new(next);
        let lane = self.get_mut(lane);
        lane.next_seq = lane.next_seq.max(next);
        lane.replayed_below = lane.replayed_below.max(next);
    }

    /// Returns the number after the last message in the lane with this base, whether that lane exists or not.
    #[inline]
    pub(super) fn next_seq(&self, base: u64) -> u64 {
        let lane = self.containing(base);
        if lane.base == base { lane.next_seq } else { base + self.floor }
    }

    /// Drops the lanes of an empty queue if there are many. Returns their segments.
    #[cold]
    pub(super) fn drop_idle(&mut self) -> Vec<Segment> {
        let mut dropped = Vec::new();
        if self.others.len() > IDLE_LANES_MAX {
            for lane in self.others.extract_if(.., |lane| lane.is_idle()) {
                self.floor = self.floor.max((lane.next_seq - lane.base).min(COUNT_MAX));
                dropped.extend(lane.segments);
            }
            self.others.shrink_to_fit();
        }
        dropped
    }
}

/// Returns the lowest message number of a rank.
pub(crate) fn base_of(rank: u8) -> u64 {
    u64::from(u8::MAX - rank) << COUNT_BITS
}

pub(crate) fn rank_of(seq: u64) -> u8 {
    !seq.to_be_bytes()[0]
}
