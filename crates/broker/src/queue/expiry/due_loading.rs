//! Loads messages from the cold store before they are due.
//!
//! All messages with a due time are known to the queue in one of three ways: their segment is in memory, their
//! record was loaded because they are due soon, or they follow [`DueIndex::next`] of their segment. Requests
//! return the next messages of all segments together, so that their number does not depend on how many
//! messages wait.

use std::cmp::Reverse;

use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::batch;
use crate::debug_unreachable;
use crate::queue::states::MessageStates;
use crate::queue::store::{
    BitSet, DueIndex, DuePosition, DueTime, Segment, SegmentPosition, records_in_part, to_usize,
};
use crate::queue::{Effect, MemoryPressure};

/// Messages are loaded at the latest this time before they are due.
pub(in crate::queue) const LOAD_AHEAD_MS: u64 = 5000;
/// Messages that are due later than this are not loaded.
const LOADED_MS_MAX: u64 = 60_000;
/// Messages that are due earlier than this stay in memory when their segment leaves it.
const KEPT_MS_MIN: u64 = 2 * LOAD_AHEAD_MS;
/// Maximum size of the messages that a request returns.
const LOAD_BYTES_MAX: usize = if crate::HAS_SMALL_LIMITS { 2048 } else { 4 * 1024 * 1024 };
/// Maximum size of the messages that a request returns while memory is short.
const LOAD_BYTES_UNDER_PRESSURE: usize = if crate::HAS_SMALL_LIMITS { 1024 } else { 512 * 1024 };
/// Maximum number of loaded messages that the queue adds at once. Adding a whole response would take tens of
/// milliseconds, in which no due message could leave.
const ADDED_PER_STEP: usize = if crate::HAS_SMALL_LIMITS { 8 } else { 512 };
/// Precedes all messages, so a request that follows it need not wait for any of them.
const AT_ONCE: DueTime = (0, 0);

/// State of the queue's requests for due messages.
#[derive(Debug, Default)]
pub(in crate::queue) struct DueLoading {
    /// First message that must still be loaded. It may have been settled.
    next: Option<DueTime>,
    is_loading: bool,
    /// The part of the last response that was not added yet.
    response: Option<Box<DueMessages>>,
    /// The next request follows when the messages up to this one have left. Each request resets it.
    reload_after: DueTime,
}

#[cfg(test)]
impl DueLoading {
    pub(in crate::queue) fn is_adding(&self) -> bool {
        self.response.is_some()
    }
}

/// A request for the messages that are due next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueRequest {
    until_ms: u64,
    bytes_max: usize,
    /// In the order of their message numbers.
    chunks: Vec<DueChunk>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DueChunk {
    first: u64,
    /// First due time of each part.
    parts: Arc<[u64]>,
    next: DuePosition,
    settled: BitSet,
}

/// Response to a [`DueRequest`].
#[derive(Debug, Default)]
pub struct DueMessages {
    /// In the order of the due times.
    advances: VecDeque<DueAdvance>,
    reload_after: DueTime,
    /// Chunks that are missing or damaged in the cold store.
    pub lost_chunks: Vec<u64>,
}

/// Moves the next position of a chunk forward. Each one is complete in itself, so the queue may change between them.
#[derive(Debug)]
struct DueAdvance {
    /// First message number of the chunk.
    first: u64,
    from: DuePosition,
    to: DuePosition,
    /// The message at `from`, unless only settled messages are passed.
    record: Option<Bytes>,
}

impl DueMessages {
    /// Returns the number of messages.
    #[must_use]
    pub fn count(&self) -> usize {
        self.advances.iter().filter(|advance| advance.record.is_some()).count()
    }
}

impl DueRequest {
    /// Loads the messages. `read` returns the part of a chunk with this key.
    ///
    /// # Errors
    /// When `read` fails.
    pub fn load<E>(&self, mut read: impl FnMut(u64) -> Result<Option<Bytes>, E>) -> Result<DueMessages, E> {
        let mut search = DueSearch::new(self);
        while let Some((index, part)) = search.next_part() {
            let chunk = &self.chunks[index];
            let bytes = read(chunk.first.saturating_add(u64::from(part)))?;
            let records = bytes.as_deref().and_then(records_in_part);
            if records.is_none() {
                search.lost_chunks.push(chunk.first);
            }
            search.add_part(index, part, &records.unwrap_or_default());
        }
        Ok(search.finish())
    }
}

/// A message that was found for a request.
struct FoundMessage {
    due: DueTime,
    chunk: usize,
    part: u32,
    /// Range in [`DueSearch::bytes`].
    from: usize,
    to: usize,
}

/// Merges the parts of all chunks by due time.
struct DueSearch<'r> {
    request: &'r DueRequest,
    /// First due time, chunk and number of the next part of each chunk.
    parts: BinaryHeap<Reverse<(u64, usize, u32)>>,
    /// Messages from here on are not needed.
    end: DueTime,
    found: Vec<FoundMessage>,
    bytes: Vec<u8>,
    /// How far each chunk was read.
    read_up_to: Vec<DuePosition>,
    /// First message of each chunk that was found but exceeds the maximum size.
    dropped: Vec<DuePosition>,
    is_truncated: bool,
    lost_chunks: Vec<u64>,
}

impl<'r> DueSearch<'r> {
    fn new(request: &'r DueRequest) -> Self {
        let chunks = request.chunks.iter().enumerate();
        Self {
            request,
            parts: chunks.map(|(index, chunk)| Reverse((chunk.next.due.0, index, chunk.next.part))).collect(),
            end: (request.until_ms, u64::MAX),
            found: Vec::new(),
            bytes: Vec::new(),
            read_up_to: request.chunks.iter().map(|chunk| chunk.next).collect(),
            dropped: vec![DuePosition::END; request.chunks.len()],
            is_truncated: false,
            lost_chunks: Vec::new(),
        }
    }

    /// Returns the chunk and the number of the part that must be read next.
    fn next_part(&mut self) -> Option<(usize, u32)> {
        let Reverse((due_at_ms, index, part)) = self.parts.pop()?;
        ((due_at_ms, self.request.chunks[index].first) < self.end).then_some((index, part))
    }

    fn add_part(&mut self, index: usize, part: u32, records: &[(u32, &[u8])]) {
        let chunk = &self.request.chunks[index];
        let mut after_part = (0, 0);
        for (position, record) in records {
            // A chunk may also contain messages without a due time.
            let Some(due_at_ms) = batch::read(record).and_then(|(message, _)| message.due_at_ms) else {
                continue;
            };
            let due = (due_at_ms, chunk.first.saturating_add(u64::from(*position)));
            after_part = (due.0, due.1.saturating_add(1)).max(after_part);
            if due < chunk.next.due || chunk.settled.get(*position) {
                continue;
            }
            if due >= self.end {
                self.dropped[index] = self.dropped[index].min(DuePosition { due, part });
            } else {
                let from = self.bytes.len();
                self.bytes.extend_from_slice(record);
                self.found.push(FoundMessage { due, chunk: index, part, from, to: self.bytes.len() });
            }
        }
        let following = chunk.parts.get(to_usize(part + 1)).filter(|due_at_ms| **due_at_ms < u64::MAX);
        self.read_up_to[index] = following.map_or(DuePosition::END, |due_at_ms| DuePosition {
            due: after_part.max((*due_at_ms, 0)),
            part: part + 1,
        });
        let following = following.filter(|_| self.dropped[index] == DuePosition::END);
        self.parts.extend(following.map(|due_at_ms| Reverse((*due_at_ms, index, part + 1))));
        if self.bytes.len() > 2 * self.request.bytes_max {
            self.truncate();
        }
    }

    /// Keeps the messages that are due first, up to the maximum size.
    fn truncate(&mut self) {
        self.found.sort_unstable_by_key(|message| message.due);
        let mut length = 0;
        let mut fits = |message: &FoundMessage| {
            length += message.to - message.from;
            length <= self.request.bytes_max
        };
        let kept = self.found.iter().take_while(|message| fits(message)).count().max(1);
        let Some(first_dropped) = self.found.get(kept) else { return };
        self.end = first_dropped.due;
        self.is_truncated = true;
        for message in self.found.drain(kept..) {
            let dropped = &mut self.dropped[message.chunk];
            *dropped = (*dropped).min(DuePosition { due: message.due, part: message.part });
        }
        let mut bytes = Vec::with_capacity(self.found.iter().map(|message| message.to - message.from).sum());
        for message in &mut self.found {
            let from = bytes.len();
            bytes.extend_from_slice(&self.bytes[message.from..message.to]);
            message.from = from;
            message.to = bytes.len();
        }
        self.bytes = bytes;
    }

    fn finish(mut self) -> DueMessages {
        if self.bytes.len() > self.request.bytes_max {
            self.truncate();
        }
        self.found.sort_unstable_by_key(|message| message.due);
        let middle = self.found.get(self.found.len() / 2).filter(|_| self.is_truncated);
        let reload_after = middle.map_or(AT_ONCE, |message| message.due);
        let bytes = Bytes::from(self.bytes);
        let ends = self.read_up_to.into_iter().zip(self.dropped).map(|(read, dropped)| read.min(dropped));
        let (chunks, mut next) = (&self.request.chunks, ends.collect::<Vec<_>>());
        let mut advances = VecDeque::with_capacity(self.found.len() + chunks.len());
        for message in self.found.iter().rev() {
            let from = DuePosition { due: message.due, part: message.part };
            let to = std::mem::replace(&mut next[message.chunk], from);
            let record = Some(bytes.slice(message.from..message.to));
            advances.push_front(DueAdvance { first: chunks[message.chunk].first, from, to, record });
        }
        for (chunk, to) in chunks.iter().zip(next).filter(|(chunk, to)| chunk.next != *to) {
            advances.push_front(DueAdvance { first: chunk.first, from: chunk.next, to, record: None });
        }
        DueMessages { advances, reload_after, lost_chunks: self.lost_chunks }
    }
}

impl DueAdvance {
    fn apply(self, states: &mut MessageStates) {
        let Self { first, from, to, record } = self;
        // The messages may have been settled while they were read.
        let Some(at) = states.store.position_of_first(first) else { return };
        // The whole chunk may have been loaded in the meantime, with all its due times.
        let Some(segment) = states.store.get(at).filter(|segment| !segment.is_hot()) else { return };
        // A message that is not ready is loaded with its chunk when it is requeued.
        let record = record.filter(|_| states.is_ready(from.due.1));
        let record = record.map(|record| (segment.position(from.due.1), record));
        states.due_times.extend(record.is_some().then_some(from.due));
        states.store.change_due_index(at, |index| {
            // If the position has changed, earlier messages have left memory in the meantime.
            if index.next() == from {
                index.set_next(to);
            }
            if let Some((position, record)) = record {
                index.insert_record(position, record);
            }
        });
    }
}

impl DueLoading {
    /// Returns when the next messages must be loaded.
    pub(in crate::queue) fn next_load_ms(&self, states: &MessageStates) -> Option<u64> {
        let Self { next, is_loading, reload_after, response: None } = *self else {
            return Some(0);
        };
        let is_needed = |next: &DueTime| {
            !is_loading
                && (*next < reload_after || states.due_times.first().is_none_or(|first| first > reload_after))
        };
        next.filter(is_needed).map(|(due_at_ms, _)| due_at_ms.saturating_sub(LOAD_AHEAD_MS))
    }

    /// Whether messages in the cold store have due times.
    #[inline]
    pub(in crate::queue) fn is_active(&self) -> bool {
        self.next.is_some() || self.response.is_some()
    }

    /// Returns the earliest due time that is not in memory.
    pub(in crate::queue) fn next_in_cold_store(&self) -> Option<DueTime> {
        self.next
    }

    /// Whether a message that is due must still be loaded.
    pub(in crate::queue) fn is_behind(&self, now_ms: u64) -> bool {
        self.next.is_some_and(|(due_at_ms, _)| due_at_ms <= now_ms)
    }

    /// Requests the messages that are due next if it is time.
    pub(in crate::queue) fn request_due(
        &mut self,
        states: &MessageStates,
        memory_pressure: MemoryPressure,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_loading || self.next_load_ms(states).is_none_or(|load_at_ms| load_at_ms > now_ms) {
            return;
        }
        self.find_next_unloaded(states);
        if self.next_load_ms(states).is_none_or(|load_at_ms| load_at_ms > now_ms) {
            return;
        }
        let until_ms = now_ms.saturating_add(LOADED_MS_MAX);
        let chunks = states.store.segments().filter_map(|segment| {
            let next = segment.next_unloaded().filter(|next| next.due.0 <= until_ms)?;
            let parts = Arc::clone(segment.due_index()?.parts());
            Some(DueChunk { first: segment.first(), parts, next, settled: segment.settled().clone() })
        });
        let request =
            DueRequest { until_ms, bytes_max: load_bytes_max(memory_pressure), chunks: chunks.collect() };
        self.is_loading = true;
        self.reload_after = AT_ONCE;
        effects.push(Effect::LoadDueMessages(request));
    }

    /// A chunk that was not read yet knows only the time of its first message. Its number must not count as 0: the chunk
    /// would then precede loaded messages with the same time, and be requested again and again without ever fitting.
    fn find_next_unloaded(&mut self, states: &MessageStates) {
        let next_of = |segment: &Segment| {
            let (due_at_ms, seq) = segment.next_unloaded()?.due;
            Some((due_at_ms, seq.max(segment.first())))
        };
        self.next = states.store.segments().filter_map(next_of).min();
    }

    pub(in crate::queue) fn receive(&mut self, response: Box<DueMessages>) {
        self.is_loading = true;
        self.response = Some(response);
    }

    /// Adds the next messages of the last response, if any are left.
    pub(in crate::queue) fn add_loaded_messages(&mut self, states: &mut MessageStates) {
        let Some(mut response) = self.response.take() else { return };
        let count = response.advances.len().min(ADDED_PER_STEP);
        response.advances.drain(..count).for_each(|advance| advance.apply(states));
        if response.advances.is_empty() {
            // A release during the request knows better than the response what fits into memory. Otherwise two chunks
            // take turns without end: the response for one causes a request for what was released of the other, and
            // is itself released before that request is answered.
            let reload_after =
                if self.reload_after == AT_ONCE { response.reload_after } else { self.reload_after };
            *self = Self { reload_after, ..Self::default() };
            self.find_next_unloaded(states);
        } else {
            self.response = Some(response);
        }
    }

    /// Prepares the search for due messages after a recovery.
    pub(in crate::queue) fn reset(&mut self, states: &mut MessageStates) {
        for at in states.store.positions() {
            states.store.change_due_index(at, DueIndex::reset);
        }
        *self = Self::default();
        self.find_next_unloaded(states);
    }

    /// Drops a segment that the cold store has from memory. Keeps the messages that are due soon, and those in `window`.
    pub(in crate::queue) fn unload(
        &mut self,
        states: &mut MessageStates,
        memory_pressure: MemoryPressure,
        at: SegmentPosition,
        window: &[u64],
        now_ms: u64,
    ) {
        let Some(segment) = states.store.get(at) else {
            return debug_unreachable!("a position refers to a segment");
        };
        // If the segment is a window already, only its index knows the due times of the other messages.
        let unloaded = segment.next_unloaded().unwrap_or(DuePosition::END);
        let keep_until = self.keep_until(memory_pressure, now_ms);
        let (mut kept, mut next) = (Vec::new(), None);
        // In order, so that consecutive removals use the same part of the tree.
        let mut due_times: Vec<_> = segment.due_times().collect();
        due_times.sort_unstable();
        for due in due_times {
            if due < keep_until && states.due_times.contains(due) {
                kept.push(due.1);
            } else {
                states.due_times.remove(due);
                next = Some(next.map_or(due, |next: DueTime| next.min(due)));
            }
        }
        kept.sort_unstable();
        let kept = segment.copy_records(&kept);
        states.drop_bytes(at, window);
        states.store.change_due_index(at, |index| {
            index.set_next(unloaded);
            for (position, record) in kept {
                index.insert_record(position, record);
            }
            if let Some(due) = next {
                index.rewind(due);
            }
        });
        self.next = self.next.into_iter().chain(next).min();
    }

    /// Returns the due time before which messages stay in memory. Usually all those that precede the next
    /// unloaded message do, so that later requests need not search for them.
    fn keep_until(&self, memory_pressure: MemoryPressure, now_ms: u64) -> DueTime {
        let earliest = (now_ms.saturating_add(KEPT_MS_MIN), 0);
        let latest = (now_ms.saturating_add(LOADED_MS_MAX), 0);
        match (self.next, memory_pressure) {
            (Some(next), MemoryPressure::Normal) => next.clamp(earliest, latest),
            (None, _) | (_, MemoryPressure::High) => earliest,
        }
    }

    /// Limits the memory of messages that were loaded because they are due soon. Keeps those that are due
    /// first.
    pub(in crate::queue) fn release_due_messages(
        &mut self,
        states: &mut MessageStates,
        memory_pressure: MemoryPressure,
    ) {
        let indexes = || states.store.segments().filter_map(|segment| Some((segment, segment.due_index()?)));
        let bytes_max = load_bytes_max(memory_pressure);
        if indexes().map(|(_, index)| index.record_bytes()).sum::<usize>() <= 2 * bytes_max {
            return;
        }
        let loaded = indexes().flat_map(|(segment, index)| {
            let loaded = index.loaded();
            loaded.map(|(due_at_ms, position, length)| {
                ((due_at_ms, segment.first() + u64::from(position)), length)
            })
        });
        // Dead letters in flight stay.
        let mut loaded: Vec<_> = loaded.filter(|(due, _)| states.due_times.contains(*due)).collect();
        loaded.sort_unstable();
        let mut bytes = 0;
        let fits = |(_, length): &&(DueTime, usize)| {
            bytes += length;
            bytes <= bytes_max
        };
        // The first one stays whatever its size, as in a request. Otherwise it would be loaded and released without end.
        let kept = loaded.iter().take_while(fits).count().max(1);
        for (due, _) in loaded.iter().skip(kept) {
            states.due_times.remove(*due);
            let Some(at) = states.store.position(due.1) else {
                debug_unreachable!("a loaded message is in a segment");
                continue;
            };
            let position = states.store.get(at).map_or(0, |segment| segment.position(due.1));
            states.store.change_due_index(at, |index| index.release_record(position, *due));
        }
        let next = loaded.get(kept).map(|(due, _)| *due);
        self.next = self.next.into_iter().chain(next).min();
        self.reload_after = loaded.get(kept / 2).map_or(AT_ONCE, |(due, _)| *due);
    }
}

fn load_bytes_max(memory_pressure: MemoryPressure) -> usize {
    match memory_pressure {
        MemoryPressure::Normal => LOAD_BYTES_MAX,
        MemoryPressure::High => LOAD_BYTES_UNDER_PRESSURE,
    }
}
