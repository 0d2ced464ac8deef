//! Commands for a queue.

use bytes::Bytes;

use super::{ConsumerId, ConsumerSpec, DeathReason, DueMessages, Options, SeqRange};
use crate::broker::batch::Batch;
use crate::broker::deduplication::Id;

#[derive(Debug)]
pub enum QueueCommand {
    Enqueue(Batch),
    /// Enqueue dead letters. They are not checked for duplicates.
    EnqueueDeadLetters(Batch),
    /// Enqueue messages that an operator moves or copies. They are not checked for duplicates.
    EnqueueMoved(Batch),
    /// Add an ID to the cache: the ID, its expiry, and whether it survives a restart.
    RecordId(Id, u64, bool),
    /// Forget the oldest IDs until the others need at most this much memory in bytes.
    ForgetIds(usize),
    /// Return copies of all ready messages. The number identifies the replay.
    ReplayHistory(u64),
    /// Enqueue the messages for the reservation that starts with this number, see [`super::Queue::reserve`]. The log
    /// already contains them.
    FillReservation(u64, Batch),
    /// Cancel the reservation that starts with this number.
    ReleaseReservation(u64),
    Ack(ConsumerId, Vec<SeqRange>),
    /// Requeue deliveries at their old positions because the client returned them.
    Requeue(ConsumerId, Vec<SeqRange>),
    /// Requeue deliveries because their consumer failed.
    Fail(ConsumerId, Vec<SeqRange>),
    /// Dead-letter or drop deliveries.
    Reject(ConsumerId, Vec<SeqRange>),
    /// Add a consumer. The caller has checked [`super::Queue::may_consume`].
    Consume(ConsumerSpec),
    /// Stop deliveries to a consumer without removing it. Its messages are requeued before it ends and
    /// another one becomes active.
    Suspend(ConsumerId),
    /// Remove a consumer. Its channel still owns the unacknowledged deliveries.
    Cancel(ConsumerId),
    /// Route a dead letter again because the node with its target queues is gone.
    ResendDeadLetter(u64, DeathReason),
    /// Continue after [`super::Queue::pause_dead_letters`] or [`super::Queue::postpone_dead_letters`].
    ResumeDeadLetters,
    /// Make messages unacknowledged again that the previous leader delivered and the client still has. Ignored
    /// after [`Self::DeliveriesRecovered`].
    RecoverDeliveries(ConsumerId, Vec<SeqRange>),
    /// Start to deliver: all nodes have reported the deliveries that their clients still have.
    DeliveriesRecovered,
    /// End consumer recovery: all consumers from before the leader change are registered or gone.
    ConsumersRecovered,
    /// Add credit for bytes that were written to the consumer's socket.
    Credit(ConsumerId, u64),
    /// Check again whether the consumer has capacity, because its shared prefetch has changed.
    Resume(ConsumerId),
    /// Set the prefetch of a consumer; 0 means unlimited.
    SetPrefetch(ConsumerId, u16),
    /// `basic.get`.
    Get {
        /// The message needs no acknowledgement.
        no_ack: bool,
    },
    /// Drop all ready messages.
    Purge,
    /// Restart the time for `x-expires` because the queue was used.
    Touch,
    /// Apply a changed policy.
    SetOptions(Box<Options>),
    /// Process everything that is due.
    Tick,
    /// The log has synced the records before the oldest [`super::Effect::AwaitSync`].
    Synced,
    /// All target queues have stored a dead letter.
    DeadLettered(u64),
    /// Settle messages from [`super::Queue::claim`].
    SettleClaimed(Vec<u64>),
    /// Make messages from [`super::Queue::claim`] ready again.
    ReleaseClaims(Vec<u64>),
    /// The chunk for [`super::Effect::LoadChunk`].
    ChunkLoaded(u64, Bytes),
    /// The chunk for [`super::Effect::LoadChunk`] is missing or damaged.
    ChunkLost(u64),
    /// The messages for [`super::Effect::LoadDueMessages`].
    DueMessagesLoaded(Box<DueMessages>),
}
