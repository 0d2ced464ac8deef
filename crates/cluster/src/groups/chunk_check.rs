//! Reads all stored messages of a replica, to prove that it can replace another one.
//!
//! The receiver of a snapshot deletes its own replica first. If the sender found damage only halfway through, one bad
//! copy would have cost another, which may have had the very messages that the sender lacks. So a leader sends no
//! snapshot before this check has passed. It also finds chunks of which only the descriptor is left, which a snapshot
//! would pass on unnoticed.

use warren_broker::ids::QueueId;
use warren_broker::queue::part_count;
use warren_storage::cold::ChunkState;
use warren_storage::{ColdStore, StorageError};

/// A step ends after this many bytes, because its thread has other work too.
const STEP_BYTES: u64 = 4 << 20;
/// Cost of a queue or a chunk in addition to its messages, in bytes.
const LOOKUP_BYTES: u64 = 4 << 10;

/// The chunks that are still to be read.
#[derive(Debug)]
pub struct ChunkCheck {
    queues: Vec<QueueId>,
    /// The rest of one queue, by the number of their first message. They are listed at once, so that the check of a
    /// growing queue ends.
    chunks: Vec<(QueueId, u64)>,
}

#[derive(Debug)]
pub enum CheckProgress {
    Incomplete(ChunkCheck),
    AllReadable,
    Unreadable(QueueId),
}

impl ChunkCheck {
    pub(super) fn new(queues: Vec<QueueId>) -> Self {
        Self { queues, chunks: Vec::new() }
    }

    pub(super) fn step(mut self, store: &ColdStore) -> Result<CheckProgress, StorageError> {
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            bytes += LOOKUP_BYTES;
            let Some((queue, first)) = self.chunks.pop() else {
                let Some(queue) = self.queues.pop() else { return Ok(CheckProgress::AllReadable) };
                let chunks = store.chunks(queue.0).map(|chunk| chunk.map(|(first, _)| (queue, first)));
                self.chunks = chunks.collect::<Result<_, _>>()?;
                continue;
            };
            match store.verify_chunk(queue.0, first, part_count)? {
                ChunkState::Intact(length) => bytes += length,
                ChunkState::Damaged => return Ok(CheckProgress::Unreadable(queue)),
                ChunkState::Deleted => {}
            }
        }
        Ok(CheckProgress::Incomplete(self))
    }
}
