//! Limits the memory for the IDs of deduplicated messages on a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use warren_broker::ids::QueueId;
use warren_broker::maps::Map;

use super::Slot;

/// Memory for the message IDs of a shard, which is part of the node's total.
pub(super) struct MessageIdAccount {
    node_bytes: Arc<AtomicUsize>,
    bytes: usize,
    /// Warn only once, because a client can exceed the limit again and again.
    has_warned: bool,
}

impl MessageIdAccount {
    pub(super) fn new(node_bytes: Arc<AtomicUsize>) -> Self {
        Self { node_bytes, bytes: 0, has_warned: false }
    }

    pub(super) fn is_used(&self) -> bool {
        self.bytes > 0
    }

    pub(super) fn queue_changed(&mut self, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        self.node_bytes.fetch_add(after, Ordering::Relaxed);
        self.node_bytes.fetch_sub(before, Ordering::Relaxed);
    }

    /// If the node has too many message IDs, the queues with most of them forget the oldest. A shard always keeps
    /// its share of the limit, so that others cannot take it. The total is therefore less than twice the limit.
    /// Returns these queues and the bytes that each may keep.
    pub(super) fn limits(
        &mut self,
        limit_bytes: usize,
        share_bytes: usize,
        slots: &Map<QueueId, Box<Slot>>,
    ) -> Vec<(QueueId, usize)> {
        let (bytes, node_bytes) = (self.bytes, self.node_bytes.load(Ordering::Relaxed));
        if node_bytes <= limit_bytes || bytes <= share_bytes {
            return Vec::new();
        }
        // Slightly more than necessary, because it takes time to find the queues.
        let excess_bytes = node_bytes - limit_bytes / 8 * 7;
        let mut bytes_left = bytes.saturating_sub(excess_bytes).max(share_bytes / 8 * 7);
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                limit_bytes,
                "too many message IDs for deduplication: the queues with the most IDs evict their oldest; \
                 reduce x-cache-size, or raise memory.message_ids_bytes"
            );
        }
        let sizes = slots.iter().map(|(id, slot)| (slot.id_bytes, *id)).filter(|(bytes, _)| *bytes > 0);
        let mut sizes: Vec<_> = sizes.collect();
        sizes.sort_unstable();
        let mut limits = Vec::new();
        // From the smallest queue on, each gets an equal part of the memory that is left.
        for (position, (bytes, id)) in sizes.iter().enumerate() {
            let bytes_max = bytes_left / (sizes.len() - position);
            if *bytes > bytes_max {
                limits.push((*id, bytes_max));
            }
            bytes_left -= bytes.min(&bytes_max);
        }
        limits
    }
}

impl Drop for MessageIdAccount {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
