//! Moves queues to the cold store: messages when memory is short, and everything at a checkpoint.
//!
//! Shards and followers keep their queues in slots of their own. They decide when to spill, and when the
//! writes may reach the cold store, because this depends on their log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Deref, DerefMut, RangeInclusive};

use warren_broker::ids::QueueId;
use warren_broker::maps::{Map, Set};
use warren_broker::queue::{ChunkWrite, MemoryPressure, Queue, SPILL_BYTES_MIN};

use super::cold::ColdLink;
use crate::base::containment::contain;
use crate::base::resources::message_budget::{Account, Grant, SWEEP_INTERVAL_MS};

/// Queues with less than this in memory are spilled only under high pressure, or when they are idle.
const SMALL_QUEUE_BYTES: usize = 16 * 1024;
/// Maximum number of the largest queues per spilling round, and of those that take turns.
const SPILL_CANDIDATES_MAX: usize = 256;
/// A queue that has had no command for this time gives back its memory when the node is short of it.
const IDLE_MS: u64 = 5000;
/// Delay after a spilling round in which most queues had nothing to give back.
const SPILL_RETRY_DELAY_MS: u64 = 10;
/// Maximum number of bytes being spilled at a time, because spilling keeps more than one copy in memory.
const SPILLING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes written per checkpoint round, so that the task does not stall.
const CHECKPOINT_ROUND_BYTES: usize = 4 * 1024 * 1024;
/// Each queue counts as this number of bytes in addition to its data.
const CHECKPOINT_QUEUE_BYTES: usize = 64;

/// A queue, with its state as last counted in [`QueueMemory`] and as last written by a [`CheckpointWriter`].
pub struct TrackedQueue {
    queue: Queue,
    counted_bytes: usize,
    /// Whether the queue has a share of memory for its next messages, see [`QueueMemory::add_reader`].
    is_reader: bool,
    written_row: Vec<u8>,
    /// Whether the queue has panicked. It is then neither changed, nor spilled, nor written.
    is_broken: bool,
    /// The panic, until [`QueueMemory`] has noted it.
    panic: Option<Box<str>>,
}

impl TrackedQueue {
    pub fn new(queue: Queue) -> Self {
        Self {
            queue,
            counted_bytes: 0,
            is_reader: false,
            written_row: Vec::new(),
            is_broken: false,
            panic: None,
        }
    }

    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    pub(crate) fn mark_broken(&mut self) {
        self.is_broken = true;
    }

    /// Returns `None` if the queue is broken, or breaks now. The next [`QueueMemory::update`] notes the panic.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.is_broken {
            return None;
        }
        contain(|| change(self))
            .map_err(|reason| (self.is_broken, self.panic) = (true, Some(reason.into())))
            .ok()
    }

    pub fn into_inner(self) -> Queue {
        self.queue
    }

    /// Writes the queue with its current `row` and returns the size, unless nothing has changed.
    fn write_changes(&mut self, id: QueueId, mut row: Vec<u8>, cold: &mut ColdLink) -> Option<usize> {
        if row == self.written_row && !self.queue.needs_checkpoint() {
            return None;
        }
        let chunks = self.queue.checkpoint();
        self.written_row.clone_from(&row);
        self.queue.append_tables(&mut row);
        let bytes = row.len() + chunks.iter().map(ChunkWrite::length).sum::<usize>();
        cold.store_queue(id, &row, chunks);
        Some(bytes)
    }
}

impl Deref for TrackedQueue {
    type Target = Queue;

    fn deref(&self) -> &Queue {
        &self.queue
    }
}

impl DerefMut for TrackedQueue {
    fn deref_mut(&mut self) -> &mut Queue {
        &mut self.queue
    }
}

/// The memory that the queues of a shard or a replica use for messages. It is a part of the node's budget.
pub struct QueueMemory {
    account: Account,
    grant: Grant,
    hot_bytes: usize,
    /// While `hot_bytes` is in this range, there is nothing to report or to spill.
    quiet_range: RangeInclusive<usize>,
    /// Queues that are not small, grouped by the binary logarithm of their size.
    classes: BTreeMap<u32, Set<QueueId>>,
    /// All queues that are worth spilling, and the one that has had the last turn.
    spillable: BTreeSet<QueueId>,
    last_turn: QueueId,
    /// Number of queues that have a share for their next messages.
    readers: usize,
    /// Number of chunks being spilled.
    spilling: usize,
    next_spill_ms: u64,
    next_sweep_ms: u64,
    /// See [`Queue::take_garbage_bytes`].
    garbage_bytes: u64,
    /// Queues that have panicked since the last [`Self::take_panics`].
    panics: Vec<(QueueId, Box<str>)>,
}

impl QueueMemory {
    /// `spilling` is the number of chunks that the previous owner of the queues is still spilling.
    pub fn new(account: Account, spilling: usize) -> Self {
        Self {
            grant: account.report(0, 0),
            account,
            hot_bytes: 0,
            quiet_range: 0..=0,
            classes: BTreeMap::new(),
            spillable: BTreeSet::new(),
            last_turn: QueueId::default(),
            readers: 0,
            spilling,
            next_spill_ms: 0,
            next_sweep_ms: 0,
            garbage_bytes: 0,
            panics: Vec::new(),
        }
    }

    /// Reports the memory to the node's budget if it has changed enough. Returns whether the node exceeds the budget.
    #[inline]
    pub fn check(&mut self, now_ms: u64) -> bool {
        let is_quiet =
            *self.quiet_range.start() <= self.hot_bytes && self.hot_bytes <= *self.quiet_range.end();
        if !is_quiet {
            self.report(now_ms);
        }
        self.grant.is_exceeded
    }

    /// Reports the memory to the node's budget, and gets a new limit.
    #[inline(never)]
    pub fn report(&mut self, now_ms: u64) {
        let (bytes, step) = (self.hot_bytes, self.account.step_bytes());
        self.grant = self.account.report(bytes, now_ms);
        self.quiet_range = bytes.saturating_sub(step)..=(bytes + step).min(self.grant.limit_bytes);
    }

    #[inline]
    pub fn take_garbage_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.garbage_bytes)
    }

    pub fn hot_bytes(&self) -> usize {
        self.hot_bytes
    }

    pub fn limit_bytes(&self) -> usize {
        self.grant.limit_bytes
    }

    pub(crate) fn is_over_limit(&self) -> bool {
        self.hot_bytes > self.grant.limit_bytes
    }

    pub fn spilling_chunks(&self) -> usize {
        self.spilling
    }

    /// Counts the memory of a queue after a change.
    #[inline]
    pub fn update(&mut self, id: QueueId, queue: &mut TrackedQueue) {
        // A broken queue cannot be spilled. If it counted, it could leave no memory for all others.
        let hot_bytes = if queue.is_broken {
            self.panics.extend(queue.panic.take().map(|reason| (id, reason)));
            0
        } else {
            self.garbage_bytes += queue.take_garbage_bytes();
            queue.hot_bytes()
        };
        if queue.is_reader && queue.stored_count() == 0 {
            queue.is_reader = false;
            queue.set_memory_share(0);
            self.readers -= 1;
        }
        if hot_bytes != queue.counted_bytes {
            self.queue_changed(id, queue.counted_bytes, hot_bytes);
            queue.counted_bytes = hot_bytes;
        }
    }

    pub(crate) fn check_invariants<'q>(&self, queues: impl Iterator<Item = &'q TrackedQueue> + Clone) {
        assert_eq!(self.hot_bytes, queues.clone().map(|queue| queue.counted_bytes).sum::<usize>());
        let is_counted = |queue: &TrackedQueue| queue.is_broken || queue.counted_bytes == queue.hot_bytes();
        assert!(queues.clone().all(is_counted), "the memory of each queue must be counted");
        assert_eq!(self.readers, queues.clone().filter(|queue| queue.is_reader).count());
        assert_eq!(
            self.spillable.len(),
            queues.filter(|queue| queue.counted_bytes >= SPILL_BYTES_MIN).count()
        );
    }

    pub fn take_panics(&mut self) -> Vec<(QueueId, Box<str>)> {
        std::mem::take(&mut self.panics)
    }

    pub fn has_panics(&self) -> bool {
        !self.panics.is_empty()
    }

    pub fn remove(&mut self, id: QueueId, queue: &TrackedQueue) {
        self.readers -= usize::from(queue.is_reader);
        self.queue_changed(id, queue.counted_bytes, 0);
    }

    fn queue_changed(&mut self, id: QueueId, before: usize, after: usize) {
        self.hot_bytes = self.hot_bytes + after - before;
        if before < SPILL_BYTES_MIN && after >= SPILL_BYTES_MIN {
            self.spillable.insert(id);
        } else if before >= SPILL_BYTES_MIN && after < SPILL_BYTES_MIN {
            self.spillable.remove(&id);
        }
        let (before, after) = (class(before), class(after));
        if before == after {
            return;
        }
        if let Some(queues) = before.and_then(|class| self.classes.get_mut(&class)) {
            queues.remove(&id);
        }
        if let Some(class) = after {
            self.classes.entry(class).or_default().insert(id);
        }
    }

    /// Gives a queue whose backlog is being read a share of memory for its next messages, until the queue is empty.
    ///
    /// The readers divide three quarters of the guaranteed memory equally. Spilling does not touch their shares, and can
    /// still reach the limit. Queues that are not read need no share: their messages are written once and read once,
    /// whenever they leave memory.
    pub(crate) fn add_reader(&mut self, queue: &mut TrackedQueue) {
        self.readers += usize::from(!std::mem::replace(&mut queue.is_reader, true));
        queue.set_memory_share(self.reader_share());
    }

    fn reader_share(&self) -> usize {
        self.grant.guaranteed_bytes / 4 * 3 / self.readers.max(1)
    }

    pub(crate) fn pressure(&self) -> MemoryPressure {
        if self.hot_bytes > self.limit_bytes() / 2 * 3 {
            MemoryPressure::High
        } else {
            MemoryPressure::Normal
        }
    }

    /// Returns when [`Self::spill`] should be called next, which may be in the past.
    pub fn next_spill_ms(&self) -> Option<u64> {
        self.is_over_limit().then_some(self.next_spill_ms)
    }

    /// Brings the memory below its limit, beginning with the queues that use most. Under high pressure, the smaller ones
    /// follow in turns. Returns the queues that were asked, with their chunks. The caller writes the chunks, and reports
    /// each to [`Self::chunk_stored`].
    pub fn spill(
        &mut self,
        slots: &mut Map<QueueId, impl AsMut<TrackedQueue>>,
        pressure: fn(&Self) -> MemoryPressure,
        now_ms: u64,
    ) -> Vec<(QueueId, Vec<ChunkWrite>)> {
        if self.next_spill_ms().is_none_or(|spill_ms| now_ms < spill_ms) {
            return Vec::new();
        }
        let mut bytes_left =
            self.hot_bytes.saturating_sub(self.limit_bytes() / 8 * 7).min(SPILLING_BYTES_MAX);
        let largest: Vec<_> =
            self.classes.values().rev().flatten().take(SPILL_CANDIDATES_MAX).copied().collect();
        let turns = if pressure(self) == MemoryPressure::High { self.next_turns() } else { Vec::new() };
        let (mut spilled, mut useful) = (Vec::new(), 0);
        for id in largest.iter().chain(&turns).copied() {
            if bytes_left == 0 {
                return spilled;
            }
            if spilled.len() >= largest.len() {
                self.last_turn = id;
            }
            let Some(queue) = slots.get_mut(&id).map(AsMut::as_mut) else { continue };
            let bytes_before = queue.counted_bytes;
            let chunks = self.spill_queue(id, queue, bytes_left, pressure(self), now_ms);
            useful += usize::from(!chunks.is_empty() || queue.counted_bytes < bytes_before);
            // A large queue may have nothing left to spill. It must not keep all smaller ones in memory.
            let share = if queue.is_reader { self.reader_share() } else { 0 };
            let bytes_after =
                if self.spilling > 0 { share.min(queue.counted_bytes) } else { queue.counted_bytes };
            bytes_left = bytes_left.saturating_sub(bytes_before.saturating_sub(bytes_after));
            spilled.push((id, chunks));
        }
        if bytes_left > 0 && useful * 8 <= spilled.len() {
            self.next_spill_ms = now_ms + SPILL_RETRY_DELAY_MS;
        }
        spilled
    }

    /// Spills idle queues while the node exceeds its budget, and returns them like [`Self::spill`].
    ///
    /// Spilling only the largest queues would be unfair to a busy one. A thousand forgotten backlogs of 40 KiB would keep
    /// their memory for good, while its backlog of 5 MiB went through the disk all day.
    pub fn sweep(
        &mut self,
        slots: &mut Map<QueueId, impl AsMut<TrackedQueue>>,
        now_ms: u64,
    ) -> Vec<(QueueId, Vec<ChunkWrite>)> {
        let (mut spilled, mut bytes_left) = (Vec::new(), SPILLING_BYTES_MAX);
        // Each report of a shortage causes one sweep at most.
        if !std::mem::take(&mut self.grant.is_exceeded) || now_ms < self.next_sweep_ms {
            return spilled;
        }
        self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
        for id in self.next_turns() {
            if bytes_left == 0 {
                break;
            }
            self.last_turn = id;
            let queue = slots.get_mut(&id).map(AsMut::as_mut);
            if let Some(queue) = queue.filter(|queue| queue.last_active_ms() + IDLE_MS <= now_ms) {
                let bytes = queue.counted_bytes.min(bytes_left);
                bytes_left -= bytes;
                spilled.push((id, self.spill_queue(id, queue, bytes, MemoryPressure::Normal, now_ms)));
            }
        }
        spilled
    }

    fn next_turns(&self) -> Vec<QueueId> {
        let after_last = self.spillable.range((Bound::Excluded(self.last_turn), Bound::Unbounded));
        after_last
            .chain(self.spillable.range(..=self.last_turn))
            .take(SPILL_CANDIDATES_MAX)
            .copied()
            .collect()
    }

    fn spill_queue(
        &mut self,
        id: QueueId,
        queue: &mut TrackedQueue,
        bytes: usize,
        pressure: MemoryPressure,
        now_ms: u64,
    ) -> Vec<ChunkWrite> {
        if queue.is_reader || queue.has_consumers() {
            self.add_reader(queue);
        }
        let chunks = queue.change(|queue| queue.spill(bytes, pressure, now_ms)).unwrap_or_default();
        self.spilling += chunks.len();
        self.update(id, queue);
        chunks
    }

    /// Notes that the cold store has a chunk. A spilled one leaves memory. The queue may have been deleted.
    pub fn chunk_stored(
        &mut self,
        slots: &mut Map<QueueId, impl AsMut<TrackedQueue>>,
        id: QueueId,
        first: u64,
        is_spilled: bool,
        now_ms: u64,
    ) {
        self.spilling = self.spilling.saturating_sub(usize::from(is_spilled));
        if let Some(queue) = slots.get_mut(&id).map(AsMut::as_mut) {
            queue.change(|queue| queue.chunk_stored(first, is_spilled, now_ms));
            self.update(id, queue);
        }
    }
}

/// Writes all queues that exist at the start of a checkpoint, in several rounds.
pub struct CheckpointWriter {
    remaining: Vec<QueueId>,
}

impl CheckpointWriter {
    pub fn new<S>(slots: &Map<QueueId, S>) -> Self {
        let mut remaining: Vec<_> = slots.keys().copied().collect();
        remaining.sort_unstable();
        Self { remaining }
    }

    pub fn is_complete(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Adds the next changed queues to the writes of `cold`, and returns them and the broken ones. Queues without a
    /// row are skipped.
    pub fn write_round<S: AsMut<TrackedQueue>>(
        &mut self,
        slots: &mut Map<QueueId, S>,
        has_row: impl Fn(&S) -> bool,
        row_of: fn(&Queue) -> Vec<u8>,
        cold: &mut ColdLink,
    ) -> Vec<QueueId> {
        let (mut written, mut bytes) = (Vec::new(), 0);
        while bytes < CHECKPOINT_ROUND_BYTES
            && let Some(id) = self.remaining.pop()
        {
            bytes += CHECKPOINT_QUEUE_BYTES;
            let Some(slot) = slots.get_mut(&id).filter(|slot| has_row(slot)) else { continue };
            let changed = slot.as_mut().change(|queue| queue.write_changes(id, row_of(queue), cold));
            if let Some(queue_bytes) = changed.unwrap_or(Some(0)) {
                bytes += queue_bytes;
                written.push(id);
            }
        }
        written
    }
}

/// Returns the size class of a queue, or `None` if it is small.
fn class(bytes: usize) -> Option<u32> {
    (bytes >= SMALL_QUEUE_BYTES).then(|| bytes.ilog2())
}
