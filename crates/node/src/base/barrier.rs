//! The short wait at the start of a backup. `crates/server/src/admin/messages/backup/begin.rs` explains its stages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::QueueId;
use warren_broker::queue::QueueImage;
use warren_broker::topology::QueueEntry;

use super::requests::ReplyTo;
use super::signal::Signal;

/// The work that waits. Each stage includes those before it.
#[derive(Clone, Copy, Debug)]
pub enum Held {
    Nothing,
    /// New commits, and the next steps of message jobs.
    Commits,
    /// Dead letters and due messages that have not left their queues yet.
    Transfers,
    /// All requests to queues.
    Requests,
}

/// The present stage on this node.
#[derive(Debug, Default)]
pub struct Barrier {
    stage: AtomicU8,
    changed: Signal,
}

impl Barrier {
    #[inline]
    pub fn holds(&self, work: Held) -> bool {
        self.stage.load(Ordering::Acquire) >= work as u8
    }

    pub fn set(&self, stage: Held) {
        self.stage.store(stage as u8, Ordering::Release);
        self.changed.raise();
    }

    /// Waits until this work may continue.
    pub async fn pass(&self, work: Held) {
        self.changed.until(|| !self.holds(work)).await;
    }
}

/// Inputs of shards during a barrier.
#[derive(Debug)]
pub enum BarrierInput {
    Image(ImageRequest),
    /// For groups: responds if this node still leads in this term, when the state of its image is committed.
    Confirm(u64, ReplyTo),
    /// For groups: only causes a round, in which the waiting requests are executed.
    Resume,
}

#[derive(Debug)]
pub struct ImageRequest {
    /// The queues that are not wanted. A list of the wanted ones would lack those that are being declared.
    pub excluded: Arc<BTreeSet<QueueId>>,
    pub reply: oneshot::Sender<ShardImage>,
}

/// The durable queues of a shard at one moment, except those that a panic has broken.
#[derive(Debug)]
pub struct ShardImage {
    /// The term of a group's leader.
    pub term: Option<u64>,
    pub queues: Vec<(Arc<QueueEntry>, QueueImage)>,
    /// `None` if all messages were in memory.
    pub chunks: Option<Arc<dyn KeptChunks>>,
}

/// The chunks of an image. They keep their disk space until this is dropped.
pub trait KeptChunks: std::fmt::Debug + Send + Sync {
    /// Reads a chunk. The sender is dropped if it is damaged.
    fn read(&self, queue: QueueId, first: u64) -> oneshot::Receiver<Bytes>;
}
