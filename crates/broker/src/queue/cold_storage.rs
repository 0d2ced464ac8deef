//! Chooses the messages that move from memory to the cold store: checkpoints and spilling.

use super::core::Core;
use super::kinds::Kind;
use super::read_ahead;
use super::store::{ADOPT_BYTES, ChunkWrite, SEGMENT_MESSAGES_MAX, Segment, SegmentPosition, StoreState};
use crate::debug_unreachable;

/// Queues that use less memory are not spilled.
pub const SPILL_BYTES_MIN: usize = 1024;
/// Unless memory is short, spilling pauses after this many messages with due times. Each takes about a microsecond to
/// sort and to unload, in which no due message can leave.
const TIMED_MESSAGES_PER_SPILL: u32 = SEGMENT_MESSAGES_MAX / 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryPressure {
    #[default]
    Normal,
    /// Spilling has not kept up. No queue keeps more than its share, and fewer due messages are loaded at a time.
    High,
}

/// Returns the data that a restart needs and the cold store does not have.
pub(super) fn checkpoint(core: &mut Core) -> Vec<ChunkWrite> {
    let is_durable = core.options.durable;
    if is_durable {
        core.states.store.seal_last_segments();
    }
    let mut writes = Vec::new();
    for at in core.states.store.positions() {
        let Some(segment) = core.states.store.get(at) else {
            debug_unreachable!("a position refers to a segment");
            break;
        };
        if is_durable && segment.needs_chunk_write() {
            writes.push(prepare_write(core, at));
        } else if segment.needs_descriptor_write() {
            let knows_all_due_times = knows_all_due_times(core, at);
            writes.push(core.states.store.prepare_descriptor(at, knows_all_due_times));
        }
    }
    writes
}

fn prepare_write(core: &mut Core, at: SegmentPosition) -> ChunkWrite {
    let counts_bytes = core.states.limits().counts_bytes();
    core.states.store.prepare_write(at, counts_bytes)
}

/// Whether all unsettled messages of a segment will be found when they are due, because they are loaded
/// or will be. Others are known only after they are requeued.
fn knows_all_due_times(core: &Core, at: SegmentPosition) -> bool {
    let is_cold = |segment: &&Segment| !segment.is_hot() && !segment.is_window() && !segment.is_loading();
    let Some(segment) = core.states.store.get(at).filter(is_cold) else { return false };
    let mut withheld = core.states.withheld().range(segment.first()..segment.end());
    segment.first() >= core.states.marks_of(at.lane).cursor
        && withheld.all(|seq| segment.record(*seq).is_some())
}

/// Frees about `bytes_to_free` bytes of memory, but keeps the next messages as far as they fit into the queue's
/// [share](Self::set_memory_share).
pub(super) fn spill(
    core: &mut Core,
    kind: &mut Kind,
    bytes_to_free: usize,
    pressure: MemoryPressure,
    now_ms: u64,
) -> Vec<ChunkWrite> {
    core.memory_pressure = pressure;
    core.states.allowance.review(pressure, now_ms);
    let bytes_to_keep = core.states.store.hot_bytes().saturating_sub(bytes_to_free);
    let mut candidates = spill_candidates(core, kind, bytes_to_free);
    let sealed = candidates.iter().filter_map(|at| core.states.store.get(*at));
    if sealed.map(Segment::hot_bytes).sum::<usize>() < bytes_to_free && seal_for_spill(core) {
        candidates = spill_candidates(core, kind, bytes_to_free);
    }
    let mut writes = Vec::new();
    let (mut writing, mut timed) = (0, 0);
    for at in candidates {
        if core.states.store.hot_bytes().saturating_sub(writing) <= bytes_to_keep {
            break;
        }
        if core.memory_pressure == MemoryPressure::Normal && timed >= TIMED_MESSAGES_PER_SPILL {
            return writes;
        }
        let Some(segment) = core.states.store.get(at) else {
            debug_unreachable!("a position refers to a segment");
            break;
        };
        timed += if segment.has_due_times() { segment.alive() } else { 0 };
        match segment.store_state() {
            StoreState::Stored => unload(core, at, now_ms),
            StoreState::Absent => {
                writing += segment.hot_bytes();
                writes.push(prepare_write(core, at));
            }
            StoreState::Writing => writing += segment.hot_bytes(),
        }
    }
    if core.states.store.hot_bytes().saturating_sub(writing) > bytes_to_keep {
        core.due_loading.release_due_messages(&mut core.states, core.memory_pressure);
        if let Some(stream) = kind.stream() {
            stream.shrink_loaded(&mut core.states, bytes_to_keep + writing);
        }
    }
    writes
}

/// Seals the growing segments that need not stay in memory, so that they can be written. Returns whether it did.
///
/// Small segments are written as they are, because there may be many small queues. But each chunk costs some memory
/// too, so the more chunks a queue has, the larger its next one must be.
fn seal_for_spill(core: &mut Core) -> bool {
    let store = &core.states.store;
    let open = store.lanes().iter().enumerate().filter_map(|(lane, state)| {
        let last = state.segments().back().filter(|last| last.is_open())?;
        let at = SegmentPosition { lane, index: state.segments().len() - 1 };
        (!read_ahead::is_kept(core, at)).then_some((lane, last.hot_bytes()))
    });
    let (lanes, sizes): (Vec<_>, Vec<_>) = open.unzip();
    let bytes_min = store.segments().take(ADOPT_BYTES / SPILL_BYTES_MIN).count() * SPILL_BYTES_MIN;
    if lanes.is_empty() || sizes.iter().sum::<usize>() < bytes_min {
        return false;
    }
    for lane in lanes {
        core.states.store.seal_last(lane);
    }
    true
}

/// Records that a chunk was written.
pub(super) fn chunk_stored(core: &mut Core, first: u64, spilling: bool, now_ms: u64) {
    // The messages may have been settled while their chunk was written.
    let Some(at) = core.states.store.position_of_first(first) else { return };
    core.states.store.mark_stored(at);
    if spilling && !read_ahead::is_kept(core, at) {
        unload(core, at, now_ms);
    }
}

/// Drops a loaded segment from memory again, unless it contains the next messages.
pub(super) fn unload_unless_next(core: &mut Core, at: SegmentPosition, now_ms: u64) {
    if !read_ahead::next_segments(core).any(|next| next == at)
        && read_ahead::oldest_with_ttl(core, at).is_none()
    {
        unload(core, at, now_ms);
    }
}

/// Drops the data of a stored segment, except for the messages that are needed next.
fn unload(core: &mut Core, at: SegmentPosition, now_ms: u64) {
    let window = read_ahead::window_of(core, at, now_ms);
    let is_needed = |segment: &Segment| !window.is_empty() && window.len() == segment.records_in_memory();
    if !core.states.store.get(at).is_some_and(is_needed) {
        core.due_loading.unload(&mut core.states, core.memory_pressure, at, &window, now_ms);
    }
}

/// Returns segments in the order in which they can be spilled: first the newest of the lowest priority,
/// last the unacknowledged ones.
pub(super) fn spill_candidates(core: &Core, kind: &mut Kind, bytes_to_free: usize) -> Vec<SegmentPosition> {
    if let Some(candidates) = kind.spill_candidates(&core.states, bytes_to_free) {
        return candidates;
    }
    let states = &core.states;
    let delivered = (0..states.lanes().count()).rev().flat_map(|lane| {
        let state = states.lanes().get(lane);
        (0..state.position_from(states.marks(state).cursor)).map(move |index| SegmentPosition { lane, index })
    });
    let all = states.undelivered_segments().rev().chain(delivered);
    // Most segments of a backlog are cold, so that is checked first.
    let in_memory = all.filter(|at| states.store.get(*at).is_some_and(|it| it.records_in_memory() > 0));
    states.store.take_spillable(in_memory.filter(|at| !read_ahead::is_kept(core, *at)), bytes_to_free)
}
