//! Keeps the next messages of a backlog in memory, and loads them from the cold store before they are needed.
//!
//! One rule decides both what is loaded ahead and what survives spilling: the next messages, as far as they fit into the
//! queue's *allowance*. If the two differed, a queue would load chunks that the next spill drops again, and read them
//! once for every job. When not even the first chunk fits, the queue keeps a *window* of it, which is a copy of its next
//! messages, and reads the chunk again when the window is used up.

use std::ops::Range;

use super::core::Core;
use super::states::MessageStates;
use super::store::{LARGE_SEGMENT_BYTES, Layout, SegmentPosition, to_usize};
use super::{Effect, MemoryPressure};
use crate::debug_unreachable;

/// Number of chunks that are loaded before they are needed.
const CHUNKS_READ_AHEAD: usize = 2;
/// A queue is fast if its consumers have waited for two chunks within this time.
const FAST_MISSES_MS: u32 = 100;
/// A queue remains fast until it has loaded no chunk for this time.
const FAST_LOADS_MS: u32 = 1000;

/// The memory that a queue may use for its next messages.
///
/// An equal share is not enough for every queue. Beside ten thousand backlogs with stuck consumers, it would be a few
/// kilobytes, and a fast consumer would wait for the disk every few messages. So a fast queue may exceed its share. Only
/// few queues can be fast at the same time, because each of them takes a part of the node's throughput.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allowance {
    /// The fields are narrow because each queue has them, and there may be 100,000.
    share_kib: u16,
    is_fast: bool,
    /// The last time at which consumers have waited for a chunk, or at which a fast queue has loaded any. It wraps around.
    loaded_ms: u32,
}

impl Allowance {
    #[inline]
    pub(super) fn bytes(self) -> usize {
        let share_bytes = usize::from(self.share_kib) * 1024;
        if self.is_fast { share_bytes.max(LARGE_SEGMENT_BYTES) } else { share_bytes }
    }

    /// Limits a queue to its share again if it has slowed down, or if memory is short.
    pub(super) fn review(&mut self, pressure: MemoryPressure, now_ms: u64) {
        self.is_fast &= pressure == MemoryPressure::Normal && self.ms_since_load(now_ms) < FAST_LOADS_MS;
    }

    #[expect(clippy::cast_possible_truncation, reason = "only short intervals matter")]
    fn ms_since_load(self, now_ms: u64) -> u32 {
        (now_ms as u32).wrapping_sub(self.loaded_ms)
    }
}

/// Sets the memory in bytes that the next messages may use.
pub(super) fn set_memory_share(core: &mut Core, bytes: usize) {
    core.states.allowance.share_kib = u16::try_from(bytes / 1024).unwrap_or(u16::MAX);
}

/// Notes that a chunk has been loaded, to find out whether the queue is fast.
pub(super) fn note_load(core: &mut Core, at: SegmentPosition, now_ms: u64) {
    let mut allowance = core.states.allowance;
    allowance.review(MemoryPressure::Normal, now_ms);
    let is_miss = match core.states.store.layout() {
        // Each consumer has a position of its own, and may wait for any chunk.
        Layout { is_stream: true, .. } => true,
        // Even a slow consumer waits for one chunk after another, as it goes from tenant to tenant.
        Layout { tenants: Some(_), .. } => false,
        _ => next_segments(core).next() == Some(at),
    };
    if allowance.is_fast || is_miss {
        let passed_ms = allowance.ms_since_load(now_ms);
        allowance.is_fast |= passed_ms < FAST_MISSES_MS;
        allowance.loaded_ms = allowance.loaded_ms.wrapping_add(passed_ms);
    }
    core.states.allowance = allowance;
}

/// Returns the segments with the next messages.
pub(super) fn next_segments(core: &Core) -> impl Iterator<Item = SegmentPosition> {
    next_segments_in(core, 0..core.states.lanes().count())
}

fn next_segments_in(core: &Core, searched: Range<usize>) -> impl Iterator<Item = SegmentPosition> {
    let lanes = core.states.lanes();
    let (per_lane, count) = match core.states.store.layout() {
        Layout { is_stream: true, .. } => (0, 0),
        // Each tenant has its turn soon.
        Layout { tenants: Some(_), .. } => (1, usize::MAX),
        _ => (usize::MAX, CHUNKS_READ_AHEAD + 1),
    };
    let of_lane = move |lane| {
        let state = lanes.get(lane);
        let start = state.position_from(next_in_turn(core, state.base()));
        let all = (start..state.segments().len()).map(move |index| SegmentPosition { lane, index });
        all.filter(|at| next_in_segment(core, *at).is_some()).take(per_lane)
    };
    searched.flat_map(of_lane).take(count)
}

/// Returns the number at which delivery continues in the lane of `from`, but not before `from`. With groups or
/// tenants, the ready messages behind the cursor are mostly parked, so they do not count.
fn next_in_turn(core: &Core, from: u64) -> u64 {
    let cursor = core.states.cursor(from).max(from);
    let is_keyed = core.options.features().groups.is_some() || core.states.store.layout().tenants.is_some();
    let requeued = core.states.requeued().first_from(from).filter(|_| !is_keyed);
    requeued.map_or(cursor, |seq| seq.min(cursor))
}

/// Returns the message of a segment that is delivered first.
fn next_in_segment(core: &Core, at: SegmentPosition) -> Option<u64> {
    let segment = core.states.store.get(at)?;
    segment.next_alive(next_in_turn(core, segment.first()))
}

/// Returns the part of the allowance that is left for a segment, and whether it is the first of those that share it.
/// Returns `None` unless it is one of the next segments.
fn allowance_of(core: &Core, at: SegmentPosition) -> Option<(usize, bool)> {
    let takes_turns = core.states.store.layout().tenants.is_some();
    let searched = if takes_turns { at.lane..at.lane + 1 } else { 0..at.lane + 1 };
    let mut bytes = core.states.allowance_per_lane();
    for (index, next) in next_segments_in(core, searched).enumerate() {
        let segment = core.states.store.get(next)?;
        if next == at {
            // A large message stays in memory only while a consumer can receive it.
            return Some((if segment.is_large() { 0 } else { bytes }, index == 0));
        }
        bytes = bytes.saturating_sub(segment.record_bytes());
    }
    None
}

/// Whether a segment stays in memory as it is.
pub(super) fn is_kept(core: &Core, at: SegmentPosition) -> bool {
    core.states.store.get(at).zip(allowance_of(core, at)).is_some_and(|(segment, (bytes, is_first))| {
        segment.record_bytes() <= bytes
            || is_first && has_receiver(core) && next_segments(core).next() == Some(at)
    })
}

/// Whether a lane waits for a chunk whose average message does not fit into the lane's allowance.
pub(super) fn is_loading_beyond_allowance(core: &Core, lane: usize) -> bool {
    let next = next_segments_in(core, lane..lane + 1).next().and_then(|at| core.states.store.get(at));
    next.filter(|segment| segment.is_loading() && !segment.is_lost()).is_some_and(|segment| {
        segment.record_bytes() / to_usize(segment.alive()) > core.states.allowance_per_lane()
    })
}

/// Returns the messages that stay in memory when a segment leaves it.
pub(super) fn window_of(core: &mut Core, at: SegmentPosition, now_ms: u64) -> Vec<u64> {
    let window = match (core.states.store.get(at), allowance_of(core, at), next_in_segment(core, at)) {
        (Some(segment), Some((bytes, true)), Some(next)) => segment.window_from(next, bytes),
        _ => Vec::new(),
    };
    if !window.is_empty() {
        return window;
    }
    // Out of memory, a ready message counts as having arrived with the oldest one of its segment. If that one is past
    // its time to live but cannot expire, the segment would be loaded again at once.
    let (Some(seq), Some(segment)) = (oldest_with_ttl(core, at), core.states.store.get(at)) else {
        return window;
    };
    let arrival_ms = segment.arrival_ms(segment.next_alive(segment.first()).unwrap_or(seq));
    let seems_expired = core
        .options
        .settings
        .message_ttl_ms
        .is_some_and(|ttl_ms| arrival_ms.saturating_add(ttl_ms) <= now_ms);
    if seems_expired && segment.has_in_memory(seq) { vec![seq] } else { window }
}

/// Returns the oldest ready message of a lane, if it is in this segment and the queue has a time to live. Only the
/// record has the exact time at which that message expires.
pub(super) fn oldest_with_ttl(core: &mut Core, at: SegmentPosition) -> Option<u64> {
    core.options.settings.message_ttl_ms?;
    core.states.oldest_ready_of(at.lane).filter(|(oldest, _)| *oldest == at).map(|(_, seq)| seq)
}

/// Whether a consumer or a `basic.get` can receive a message now.
fn has_receiver(core: &Core) -> bool {
    core.consumers.any_ready(&core.options) || core.consumers.next_get().is_some()
}

impl MessageStates {
    /// Returns whether a message is in memory. Requests the chunk of its segment if it is not.
    #[inline(always)]
    pub(super) fn ensure_in_memory(
        &mut self,
        at: SegmentPosition,
        seq: u64,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.store.get(at).is_some_and(|segment| segment.has_in_memory(seq)) || self.ensure_hot(at, effects)
    }

    /// Returns whether a whole segment is in memory. Requests its chunk if it is not.
    #[inline]
    pub(super) fn ensure_hot(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) -> bool {
        let Some(segment) = self.store.get(at) else {
            debug_unreachable!("a position refers to a segment");
            return false;
        };
        let is_hot = segment.is_hot();
        if !is_hot && !segment.is_loading() {
            effects.push(Effect::LoadChunk(segment.first()));
            self.store.mark_loading(at);
        }
        is_hot
    }

    /// Returns the segments with undelivered messages in the order of delivery.
    pub(super) fn undelivered_segments(&self) -> impl DoubleEndedIterator<Item = SegmentPosition> {
        let all = (0..self.lanes().count()).flat_map(|lane| {
            let state = self.lanes().get(lane);
            (state.position_from(self.marks(state).cursor)..state.segments().len())
                .map(move |index| SegmentPosition { lane, index })
        });
        all.filter(|at| self.store.get(*at).is_some_and(|segment| segment.alive() > 0))
    }

    /// Returns the allowance. Tenants take turns, so their lanes divide it among themselves.
    #[inline]
    fn allowance_per_lane(&self) -> usize {
        let lanes = if self.store.layout().tenants.is_some() { self.lanes().count() } else { 1 };
        self.allowance.bytes() / lanes
    }

    /// Requests the chunks that follow this segment in the order of delivery.
    pub(super) fn read_ahead(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) {
        let in_lane = (self.lanes().get(at.lane).segments().len() - at.index - 1).min(CHUNKS_READ_AHEAD);
        let mut in_lower_lanes = Vec::new();
        if in_lane < CHUNKS_READ_AHEAD && at.lane + 1 < self.lanes().count() {
            let lower = self.undelivered_segments().filter(|next| next.lane > at.lane);
            in_lower_lanes.extend(lower.take(CHUNKS_READ_AHEAD - in_lane));
        } else if in_lane == 0 {
            return;
        }
        let following = (1..=in_lane).map(|step| SegmentPosition { index: at.index + step, ..at });
        self.load_within_allowance(at, following.chain(in_lower_lanes), effects);
    }

    /// Requests the next chunk of a lane when the delivery of this segment begins.
    #[inline]
    pub(super) fn read_ahead_in_lane(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) {
        if self.store.get(at).is_some_and(|segment| self.marks_of(at.lane).cursor <= segment.first()) {
            self.load_within_allowance(
                at,
                [SegmentPosition { index: at.index + 1, ..at }].into_iter(),
                effects,
            );
        }
    }

    /// Requests those of the `following` chunks that fit into the allowance together with the `current` segment.
    fn load_within_allowance(
        &mut self,
        current: SegmentPosition,
        following: impl Iterator<Item = SegmentPosition>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(current) = self.store.get(current).filter(|it| it.is_hot() && !it.is_large()) else {
            return;
        };
        let (mut bytes, bytes_max) = (current.record_bytes(), self.allowance_per_lane());
        for at in following {
            let Some(segment) = self.store.get(at).filter(|segment| !segment.is_large()) else { return };
            bytes += segment.record_bytes();
            if bytes > bytes_max {
                return;
            }
            // A window in a later segment remains when requeued messages or a higher priority come first.
            if !segment.is_window() {
                self.ensure_hot(at, effects);
            }
        }
    }
}
