//! Deletes the oldest segments of a stream, and chooses those that leave memory.

use std::collections::VecDeque;

use crate::batch::Batch;
use crate::exit::Exit;
use crate::queue::core::Core;
use crate::queue::states::MessageStates;
use crate::queue::store::{Segment, SegmentPosition, StoreState};

const CHECK_INTERVAL_MS: u64 = 10_000;
/// A stream in which no message grows old is checked at this interval.
const STEADY_MS_MAX: u64 = 24 * 3_600_000;
/// Maximum number of segments that one command deletes.
const SEGMENTS_PER_STEP: usize = 256;
/// Loaded chunks that stay in memory: the one that a consumer reads, and those that are read ahead.
const LOADED_CHUNKS_PER_CONSUMER: usize = 3;
/// Further ones for consumers that are a little behind another. A single consumer is faster without them, because
/// its few buffers stay in the processor's cache.
const SHARED_CHUNKS: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Retention {
    /// Length of all records.
    bytes: u64,
    /// When the length is counted again, and old messages are deleted.
    check_at_ms: u64,
    /// Until then a check would find nothing, so a quiet stream needs no timer before.
    steady_until_ms: u64,
    has_excess: bool,
    /// Segments below this offset are in memory only if they were loaded.
    hot_from: u64,
    /// First offsets of the loaded segments, in the order of loading.
    loaded: VecDeque<u64>,
}

impl Retention {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn check_now(&mut self) {
        self.check_at_ms = 0;
        self.steady_until_ms = 0;
    }

    pub(super) fn due_at_ms(&self) -> u64 {
        if self.has_excess { 0 } else { self.check_at_ms.max(self.steady_until_ms) }
    }

    pub(super) fn add(&mut self, first: u64, batch: &Batch) {
        self.bytes += batch.records.len() as u64;
        self.hot_from = self.hot_from.min(first);
        self.steady_until_ms = 0;
    }

    /// Deletes segments that exceed a limit. The one with the last message before `end` stays. Returns whether it
    /// has deleted any.
    pub(super) fn enforce(&mut self, core: &mut Core, end: u64, now_ms: u64) -> bool {
        let Some(settings) = core.options.features().stream else { return false };

        let is_check_due = now_ms >= self.check_at_ms;
        if is_check_due {
            self.check_at_ms = now_ms + CHECK_INTERVAL_MS;
            self.bytes = core.states.store.segments().map(|segment| segment.extent().0).sum();
        }
        let mut deleted = 0;
        while deleted < SEGMENTS_PER_STEP
            && let lane = core.states.lanes().get(0)
            && let Some(oldest) = lane.segments().front()
        {
            let (bytes, last_ms) = oldest.extent();
            let is_too_large = settings.bytes_max.is_some_and(|max| self.bytes > max);
            let is_too_old =
                settings.age_max_ms.is_some_and(|max_ms| now_ms.saturating_sub(last_ms) > max_ms);
            // Failed transactions leave offsets without a message.
            let is_newest = || lane.next_alive(oldest.end()).is_none_or(|(_, next)| next >= end);
            if oldest.alive() == 0 || !is_too_large && !is_too_old || is_newest() {
                break;
            }
            core.states.drop_ready(oldest.first(), oldest.end(), Exit::Retention);
            self.bytes = self.bytes.saturating_sub(bytes);
            deleted += 1;
        }
        self.has_excess = deleted == SEGMENTS_PER_STEP;
        let age_max_ms = settings.age_max_ms.filter(|_| is_check_due && !self.has_excess);
        let has_trimmed = age_max_ms
            .is_some_and(|max_ms| trim_oldest(&mut core.states, end, now_ms.saturating_sub(max_ms)));
        if is_check_due {
            // The last message stays, however old it is.
            let lane = core.states.lanes().get(0);
            let oldest = lane.next_alive(0).filter(|_| lane.alive() > 1);
            let oldest_ms = oldest.and_then(|(_, seq)| core.states.store.arrival_ms(seq));
            let expiry_ms =
                oldest_ms.zip(settings.age_max_ms).map(|(at_ms, age_ms)| at_ms.saturating_add(age_ms));
            self.steady_until_ms = expiry_ms.unwrap_or(now_ms + STEADY_MS_MAX);
        }
        deleted > 0 || has_trimmed
    }

    /// Notes a chunk that is about to be loaded, and drops earlier ones.
    pub(super) fn add_loaded(&mut self, states: &mut MessageStates, first: u64, consumers: usize) {
        self.loaded.retain(|other| *other != first);
        let shared = if consumers > 1 { SHARED_CHUNKS } else { 0 };
        let excess = self.loaded.len().saturating_sub(shared + LOADED_CHUNKS_PER_CONSUMER * consumers);
        for first in self.loaded.drain(..excess) {
            if let Some((at, _)) = stored_segment(states, first) {
                states.drop_bytes(at, &[]);
            }
        }
        self.loaded.push_back(first);
    }

    /// Returns segments of about this size that have been in memory since they were published. The oldest come first,
    /// because most consumers read the newest.
    pub(super) fn spill_candidates(&mut self, states: &MessageStates, bytes: usize) -> Vec<SegmentPosition> {
        let lane = states.lanes().get(0);
        let is_published = |segment: &Segment| segment.is_hot() && !self.loaded.contains(&segment.first());
        let mut published = (lane.position_from(self.hot_from)..lane.segments().len())
            .filter(|index| is_published(&lane.segments()[*index]))
            .peekable();
        self.hot_from =
            published.peek().map_or_else(|| lane.next_seq(), |index| lane.segments()[*index].first());
        states.store.take_spillable(published.map(|index| SegmentPosition { lane: 0, index }), bytes)
    }

    /// Reduces loaded chunks to windows until the stream needs at most `bytes_max`. The consumers continue at `offsets`,
    /// which ascend, and divide the stream's allowance among themselves.
    pub(super) fn shrink_loaded(&self, states: &mut MessageStates, offsets: &[u64], bytes_max: usize) {
        let window_bytes = states.allowance.bytes() / offsets.len().max(1);
        for first in &self.loaded {
            if states.store.hot_bytes() <= bytes_max {
                return;
            }
            let Some((at, segment)) = stored_segment(states, *first) else { continue };
            let [from, to] =
                [*first, segment.end()].map(|seq| offsets.partition_point(|offset| *offset < seq));
            if segment.records_in_memory() == 0 || segment.record_bytes() <= window_bytes * (to - from) {
                continue;
            }
            let mut window: Vec<_> = offsets[from..to]
                .iter()
                .flat_map(|offset| segment.window_from(*offset, window_bytes))
                .collect();
            window.sort_unstable();
            window.dedup();
            states.drop_bytes(at, &window);
        }
    }
}

/// Returns the segment that begins at this offset, if the cold store has it.
fn stored_segment(states: &MessageStates, first: u64) -> Option<(SegmentPosition, &Segment)> {
    let at = states.store.position_of_first(first)?;
    Some((at, states.store.get(at).filter(|segment| segment.store_state() == StoreState::Stored)?))
}

/// Deletes the messages of the oldest segment that arrived before `kept_from_ms`, except the last one before `end`.
/// Returns whether it has deleted any. A quiet stream may need years to fill a segment, so deleting only whole ones
/// would never apply its maximum age.
fn trim_oldest(states: &mut MessageStates, end: u64, kept_from_ms: u64) -> bool {
    let lane = states.lanes().get(0);
    let Some(oldest) = lane.segments().front() else { return false };
    let (_, last_ms) = oldest.extent();
    let is_old = |seq: u64| oldest.message(seq).map_or(last_ms, |message| message.enqueued_ms) < kept_from_ms;
    let has_successor = |seq: u64| lane.next_alive(seq + 1).is_some_and(|(_, next)| next < end);
    let Some(last) = oldest.alive_seqs().take_while(|seq| is_old(*seq) && has_successor(*seq)).last() else {
        return false;
    };
    let first = oldest.first();
    states.drop_ready(first, last + 1, Exit::Retention);
    true
}
