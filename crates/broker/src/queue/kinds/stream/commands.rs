//! The commands and requests that a stream executes differently from other queues.

use super::{OffsetInfo, Stream, offset_of};
use crate::arguments::{StreamSettings, StreamStart};
use crate::queue::core::Core;
use crate::queue::kinds::Kind;
use crate::queue::store::Change;
use crate::queue::{Effect, GetReply, OperationResult, QueueCommand};
use crate::source::Source;

/// More messages than a stream gets in a millisecond, counted from the start of 2026. Such offsets fit into a number of
/// JavaScript for 70 years.
const OFFSETS_PER_MS: u64 = 4000;
const OFFSETS_EPOCH_MS: u64 = 1_767_225_600_000;
/// The skip of a node whose clock is behind. A million messages per second need 11 days for this number.
const SKIPPED_WITHOUT_CLOCK: u64 = 1_000_000_000_000;

impl Kind {
    /// Executes the stream's part of a command. Returns whether the part that all queues share must follow.
    #[inline(never)]
    pub(in crate::queue) fn execute_in_stream(
        &mut self,
        core: &mut Core,
        command: &mut QueueCommand,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> bool {
        use QueueCommand as Command;
        let stream = self.stream_mut().expect("the queue is a stream");
        match command {
            // Clients get an error for these two.
            Command::Get { .. } => {
                effects.push(Effect::ReplyToGet(GetReply::Empty));
                return false;
            }
            Command::Purge => return false,
            Command::EntriesLost => drop(skip_offsets(core, now_ms)),
            Command::Synced => stream.synced(),
            Command::RefillWindow(id, _)
            | Command::Resume(id)
            | Command::SetPrefetch(id, _)
            | Command::SetCredit(id, _) => stream.wake(*id),
            Command::ChunkLoaded(first, _) => stream.chunk_loaded(&mut core.states, *first),
            // Readers stop before reserved offsets.
            Command::Commit(_) | Command::Abort(_) => stream.wake_waiting(),
            Command::Enqueue(_, Source::Restore { first_offset: offset }) => {
                // An offset that was used stays in the command, which is then rejected.
                if let Some(unused) = offset.take_if(|offset| *offset >= core.states.store.next_seq(0)) {
                    core.states.store.record(&Change::SkipTo(unused));
                }
            }
            Command::Enqueue(..) => skip_restored_offsets(core, now_ms),
            _ => {}
        }
        true
    }

    /// In a stream: chooses the active consumer of each name.
    pub(in crate::queue) fn elect_readers(&mut self, core: &mut Core, now_ms: u64) {
        if let Some(stream) = self.stream_mut() {
            stream.elect_all(core, now_ms);
        }
    }

    /// Returns an offset before which no message has arrived since this time; 0 unless the queue is a stream.
    pub(in crate::queue) fn first_offset_since(&self, core: &Core, since_ms: u64) -> u64 {
        self.stream().map_or(0, |_| offset_of(&core.states, StreamStart::TimeMs(since_ms)))
    }

    /// Stores or deletes the offset of a named consumer. Returns `None` unless the queue is a stream.
    pub(in crate::queue) fn set_offset(
        &mut self,
        core: &mut Core,
        name: String,
        start: Option<StreamStart>,
        now_ms: u64,
    ) -> Option<OperationResult> {
        Some(self.stream_mut()?.set_offset(core, name, start, now_ms))
    }

    /// Returns the stored offsets of a stream, also of one that has not executed a command yet.
    pub(in crate::queue) fn stream_offsets(&self, core: &Core, now_ms: u64) -> Option<Vec<OffsetInfo>> {
        let idle = Stream::default();
        core.options.is_stream().then(|| self.stream().unwrap_or(&idle).offsets(&core.states, now_ms))
    }
}

/// Whether the stream can store an offset under this name.
pub(in crate::queue) fn accepts_consumer_name(core: &Core, name: &str) -> bool {
    super::names::accepts_name(core.states.store.tables(), name)
}

/// Must run before a message that is not from a backup gets its offset. The first one in a restored stream skips all
/// offsets that the original stream may have used.
pub(in crate::queue) fn skip_restored_offsets(core: &mut Core, now_ms: u64) {
    if core.options.features().stream.is_some_and(|it| core.states.store.next_seq(0) < it.restored_below) {
        skip_offsets(core, now_ms);
    }
}

/// Lets a stream that may have lost its newest messages continue above their offsets. Returns the offset of its next
/// message, or `None` if the queue is no stream.
///
/// The new offset follows from the time. A fixed distance would not do: two restores of one backup would continue at
/// the same offset, and a consumer that has read the messages after the first would miss those after the second.
pub(in crate::queue) fn skip_offsets(core: &mut Core, now_ms: u64) -> Option<u64> {
    let StreamSettings { initial_offset: initial, restored_below, .. } = core.options.features().stream?;
    let used = core.states.store.next_seq(0).max(initial).max(restored_below);
    let by_time = now_ms
        .checked_sub(OFFSETS_EPOCH_MS)
        .map(|ms| initial.saturating_add(ms.saturating_mul(OFFSETS_PER_MS)));
    let next =
        by_time.filter(|next| *next >= used).unwrap_or_else(|| used.saturating_add(SKIPPED_WITHOUT_CLOCK));
    core.states.store.record(&Change::SkipTo(next));
    Some(next)
}
