//! The commands and requests that a stream executes differently from other queues.

use super::{OffsetInfo, Stream, offset_of};
use crate::broker::arguments::{StreamSettings, StreamStart};
use crate::broker::queue::store::Change;
use crate::broker::queue::{ConsumerId, Effect, GetReply, OperationResult, Queue, QueueCommand};
use crate::broker::source::Source;

/// More messages than a stream gets in a millisecond, counted from the start of 2026. Such offsets fit into a number of
/// JavaScript for 70 years.
const OFFSETS_PER_MS: u64 = 4000;
const OFFSETS_EPOCH_MS: u64 = 1_767_225_600_000;
/// The skip of a node whose clock is behind. A million messages per second need 11 days for this number.
const SKIPPED_WITHOUT_CLOCK: u64 = 1_000_000_000_000;

impl Queue {
    /// Executes the stream's part of a command, and then the part that all queues share.
    #[inline(never)]
    pub(in crate::broker::queue) fn execute_in_stream(
        &mut self,
        mut command: QueueCommand,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        use QueueCommand as Command;
        let stream = self.kind.stream_mut().expect("the queue is a stream");
        match &mut command {
            // Clients get an error for these two.
            Command::Get { .. } => return effects.push(Effect::ReplyToGet(GetReply::Empty)),
            Command::Purge => return,
            Command::EntriesLost => drop(self.skip_offsets(now_ms)),
            Command::Synced => stream.synced(),
            Command::RefillWindow(id, _)
            | Command::Resume(id)
            | Command::SetPrefetch(id, _)
            | Command::SetCredit(id, _) => stream.wake(*id),
            Command::ChunkLoaded(first, _) => stream.chunk_loaded(&mut self.states, *first),
            // Readers stop before reserved offsets.
            Command::Commit(_) | Command::Abort(_) => stream.wake_waiting(),
            Command::Enqueue(_, Source::Restore { first_offset: offset }) => {
                // An offset that was used stays in the command, which is then rejected.
                if let Some(unused) = offset.take_if(|offset| *offset >= self.states.store.next_seq(0)) {
                    self.states.store.record(&Change::SkipTo(unused));
                }
            }
            Command::Enqueue(..) => self.skip_restored_offsets(now_ms),
            _ => {}
        }
        let ends_recovery = matches!(command, Command::DeliveriesRecovered | Command::ConsumersRecovered);
        self.execute(command, now_ms, effects);
        if ends_recovery {
            self.with_stream(|stream, queue| stream.elect_all(queue, now_ms));
        }
    }

    /// Returns an offset before which no message has arrived since this time; 0 unless the queue is a stream.
    pub(in crate::broker::queue) fn first_offset_since(&self, since_ms: u64) -> u64 {
        self.kind.stream().map_or(0, |_| offset_of(&self.states, StreamStart::TimeMs(since_ms)))
    }

    /// Stores or deletes the offset of a named consumer. Returns `None` unless the queue is a stream.
    pub(in crate::broker::queue) fn set_offset(
        &mut self,
        name: String,
        start: Option<StreamStart>,
        now_ms: u64,
    ) -> Option<OperationResult> {
        self.with_stream(|stream, queue| stream.set_offset(queue, name, start, now_ms))
    }

    /// Returns the named consumers of a stream that wait behind others.
    #[must_use]
    pub fn standby_consumers(&self) -> Vec<ConsumerId> {
        self.kind.stream().map(|stream| stream.standby_readers().collect()).unwrap_or_default()
    }

    /// Returns the stored offsets of a stream, also of one that has not executed a command yet.
    #[must_use]
    pub fn stream_offsets(&self, now_ms: u64) -> Option<Vec<OffsetInfo>> {
        let idle = Stream::default();
        self.options.is_stream().then(|| self.kind.stream().unwrap_or(&idle).offsets(&self.states, now_ms))
    }

    /// Whether the stream can store an offset under this name.
    #[must_use]
    pub fn accepts_consumer_name(&self, name: &str) -> bool {
        super::names::accepts_name(self.states.store.tables(), name)
    }

    /// Whether the recovered state is that of a stream. This is known without the declaration.
    #[must_use]
    pub fn has_stream_state(&self) -> bool {
        self.states.store.layout().is_stream
    }

    /// Must run before a message that is not from a backup gets its offset. The first one in a restored stream skips all
    /// offsets that the original stream may have used.
    pub(in crate::broker::queue) fn skip_restored_offsets(&mut self, now_ms: u64) {
        if self.options.features().stream.is_some_and(|it| self.states.store.next_seq(0) < it.restored_below)
        {
            self.skip_offsets(now_ms);
        }
    }

    /// Lets a stream that may have lost its newest messages continue above their offsets. Returns the offset of its next
    /// message, or `None` if the queue is no stream.
    ///
    /// The new offset follows from the time. A fixed distance would not do: two restores of one backup would continue at
    /// the same offset, and a consumer that has read the messages after the first would miss those after the second.
    pub fn skip_offsets(&mut self, now_ms: u64) -> Option<u64> {
        let StreamSettings { initial_offset: initial, restored_below, .. } = self.options.features().stream?;
        let used = self.states.store.next_seq(0).max(initial).max(restored_below);
        let by_time = now_ms
            .checked_sub(OFFSETS_EPOCH_MS)
            .map(|ms| initial.saturating_add(ms.saturating_mul(OFFSETS_PER_MS)));
        let next = by_time
            .filter(|next| *next >= used)
            .unwrap_or_else(|| used.saturating_add(SKIPPED_WITHOUT_CLOCK));
        self.states.store.record(&Change::SkipTo(next));
        Some(next)
    }
}
