//! Lanes: one for the messages of each priority. A queue without priorities has one lane.
//!
//! In a queue with priorities, the upper eight bits of a message number contain the inverted priority.
//! Ascending numbers are therefore the order of delivery, also for chunks, due times and requeued messages.
//! Lanes are created on first use. A migrated queue with very many priorities uses nine bits, see `migration`.

use std::collections::VecDeque;

use super::segment::{Segment, StoreState};

/// Number of lower bits in a message number that count messages.
const COUNT_BITS: u32 = 56;
const COUNT_MAX: u64 = (1 << COUNT_BITS) - 1;
/// Number of empty lanes that an empty queue keeps for reuse.
const IDLE_LANES_MAX: usize = if crate::HAS_SMALL_LIMITS { 2 } else { 16 };

/// Returns the number of lower bits in a message number that count the messages of its lane.
pub(super) fn count_bits(is_halved: bool) -> u32 {
    COUNT_BITS - u32::from(is_halved)
}

/// Whether two message numbers of a queue with priorities belong to the same lane.
pub(super) fn is_same_lane(one: u64, other: u64) -> bool {
    one >> COUNT_BITS == other >> COUNT_BITS
}

/// Returns the lowest number that [`is_same_lane`] as `seq`.
pub(super) fn start_of_lane(seq: u64) -> u64 {
    seq & !COUNT_MAX
}

/// Returns the highest number of each lane before that of `seq`.
pub(super) fn ends_of_earlier_lanes(seq: u64) -> impl Iterator<Item = u64> {
    (0..seq >> COUNT_BITS).map(|lane| (lane << COUNT_BITS) | COUNT_MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentPosition {
    pub(super) lane: usize,
    pub(super) index: usize,
}

/// Messages of one priority, in segments sorted by message number.
#[derive(Debug, Default)]
pub(super) struct Lane {
    pub(super) segments: VecDeque<Segment>,
    /// Number of unsettled messages.
    pub(super) alive: u64,
    /// Lowest possible message number.
    pub(super) base: u64,
    /// Number of the next message.
    pub(super) next_seq: u64,
    /// First message number that was never delivered.
    pub(super) cursor: u64,
    /// Messages below this number may have been delivered before a restart or leader change.
    pub(super) redelivered_below: u64,
    /// At the last checkpoint, all messages below this number were in a chunk or settled.
    pub(super) stored_below: u64,
    /// Followers only: all messages below this number are in a chunk, settled or replayed. Chunks may contain
    /// later ones.
    pub(super) replayed_below: u64,
    /// Bodies below this number are not yet included in the byte count, because the limit for bytes is newer
    /// than the messages.
    pub(super) uncounted_below: u64,
}

impl Lane {
    /// Returns the index of the first segment that ends after a message number.
    pub(super) fn position_from(&self, seq: u64) -> usize {
        if self.segments.front().is_none_or(|first| seq < first.end()) {
            return 0;
        }
        self.segments.partition_point(|segment| segment.end() <= seq)
    }

    /// Returns the first unsettled message from `from` on, and the index of its segment.
    pub(super) fn next_alive(&self, from: u64) -> Option<(usize, u64)> {
        let start = self.position_from(from);
        self.segments.range(start..).enumerate().find_map(|(at, segment)| {
            segment.next_alive(from.max(segment.first)).map(|seq| (start + at, seq))
        })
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

    /// Returns the first message number that was certainly never delivered.
    pub(super) fn delivered_below(&self) -> u64 {
        self.cursor.max(self.redelivered_below)
    }
}

/// The lanes of a queue, the highest priority first.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// The only lane, or the one for priority 255.
    first: Lane,
    others: Vec<Lane>,
    /// Whether message numbers contain the priority.
    is_split: bool,
    /// Whether each priority has two lanes, with half of its message numbers each.
    is_halved: bool,
    /// Minimum counter for new lanes, because a dropped lane may have used all lower numbers.
    floor: u64,
    /// Replicated queues keep all lanes. Otherwise the next message number would depend on which lanes a
    /// leader has dropped.
    keeps_idle: bool,
}

impl Lanes {
    pub(super) fn count(&self) -> usize {
        1 + self.others.len()
    }

    pub(super) fn set_keep_idle(&mut self, keeps_idle: bool) {
        self.keeps_idle = keeps_idle;
    }

    pub(super) fn is_split(&self) -> bool {
        self.is_split
    }

    pub(super) fn is_halved(&self) -> bool {
        self.is_halved
    }

    /// Must precede [`Self::split`].
    pub(super) fn set_halved(&mut self, is_halved: bool) {
        self.is_halved = is_halved;
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    #[inline]
    pub(super) fn get(&self, lane: usize) -> &Lane {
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

    pub(super) fn iter(&self) -> impl Iterator<Item = &Lane> {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Lane> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    /// Returns the index of the lane that contains a message number.
    #[inline]
    pub(super) fn lane_of(&self, seq: u64) -> usize {
        if self.others.is_empty() {
            return 0;
        }
        self.others.partition_point(|lane| lane.base <= seq)
    }

    #[inline]
    pub(super) fn containing(&self, seq: u64) -> &Lane {
        self.get(self.lane_of(seq))
    }

    /// Returns the lane for this priority if it exists.
    pub(super) fn find(&self, priority: u8) -> Option<&Lane> {
        let base = base_of(priority);
        Some(self.containing(base)).filter(|lane| lane.base == base)
    }

    /// Returns the lane for this priority and creates it if necessary.
    pub(super) fn lane_of_priority(&mut self, priority: u8) -> usize {
        self.lane_or_new(base_of(priority))
    }

    /// Returns the lane for this message number and creates it if necessary. A new lane starts after all
    /// numbers that an earlier one may have used.
    pub(super) fn lane_or_new(&mut self, seq: u64) -> usize {
        let base = seq >> count_bits(self.is_halved) << count_bits(self.is_halved);
        let lane = self.lane_of(seq);
        if !self.is_split || self.get(lane).base == base {
            return lane;
        }
        let from = base + self.floor;
        let new_lane = Lane {
            base,
            next_seq: from,
            cursor: base,
            stored_below: from,
            replayed_below: from,
            ..Lane::default()
        };
        self.others.insert(lane, new_lane);
        lane + 1
    }

    /// Adds the priority to message numbers from now on, and distributes existing segments to lanes.
    pub(super) fn split(&mut self) {
        if self.is_split {
            return;
        }
        self.is_split = true;
        let all = std::mem::take(&mut self.first);
        let last = self.lane_or_new(all.next_seq);
        self.get_mut(last).next_seq = all.next_seq;
        for segment in all.segments {
            let at = self.lane_or_new(segment.first);
            let lane = self.get_mut(at);
            lane.next_seq = lane.next_seq.max(segment.end());
            lane.alive += u64::from(segment.alive);
            lane.segments.push_back(segment);
        }
        for lane in self.iter_mut() {
            lane.cursor = all.cursor.clamp(lane.base, lane.next_seq);
            lane.redelivered_below = all.redelivered_below.min(lane.next_seq);
            lane.stored_below = all.stored_below.min(lane.next_seq);
            lane.uncounted_below = all.uncounted_below.min(lane.next_seq);
            lane.replayed_below = all.replayed_below.clamp(lane.base, lane.next_seq);
        }
    }

    /// Whether all message numbers in the range belong to one lane.
    pub(super) fn is_single_lane(&self, first: u64, end: u64) -> bool {
        !self.is_split || first >= end || is_same_lane(first, end - 1)
    }

    /// Makes sure that future messages get higher numbers than `floor`.
    pub(super) fn raise_floor(&mut self, floor: u64) {
        if !self.is_split {
            self.first.next_seq = self.first.next_seq.max(floor);
            return;
        }
        let floor = floor.min(COUNT_MAX);
        self.floor = self.floor.max(floor);
        for lane in self.iter_mut() {
            lane.next_seq = lane.next_seq.max(lane.base + floor);
        }
    }

    /// Returns the number of the next message with this priority.
    pub(super) fn next_seq(&self, priority: u8) -> u64 {
        let base = if self.is_split { base_of(priority) } else { 0 };
        let lane = self.containing(base);
        if lane.base == base { lane.next_seq } else { base + self.floor }
    }

    /// Drops the lanes of an empty queue if there are many. Returns their segments.
    #[inline]
    pub(super) fn drop_idle(&mut self) -> Vec<Segment> {
        if self.others.len() <= IDLE_LANES_MAX { Vec::new() } else { self.drop_idle_slow() }
    }

    #[cold]
    fn drop_idle_slow(&mut self) -> Vec<Segment> {
        let mut dropped = Vec::new();
        if self.keeps_idle {
            return dropped;
        }
        for lane in self.others.extract_if(.., |lane| lane.is_idle()) {
            self.floor = self.floor.max((lane.next_seq - lane.base).min(COUNT_MAX));
            dropped.extend(lane.segments);
        }
        self.others.shrink_to_fit();
        dropped
    }
}

/// Returns the lowest message number of a priority.
pub(super) fn base_of(priority: u8) -> u64 {
    u64::from(u8::MAX - priority) << COUNT_BITS
}

pub(super) fn priority_of(seq: u64) -> u8 {
    !seq.to_be_bytes()[0]
}
