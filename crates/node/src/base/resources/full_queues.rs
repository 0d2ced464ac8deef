//! Queues whose publishers must wait although the shard has capacity.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use warren_broker::ids::QueueId;
use warren_broker::maps::Set;
use warren_platform::sync::lock;

use crate::base::signal::Signal;

/// The full queues of all shards of this node.
#[derive(Debug)]
pub(crate) struct FullQueues {
    ids: Mutex<Set<QueueId>>,
    /// Number of full queues, by the lowest byte of their ID. Publishers check each batch, and those to other queues
    /// should not need the lock.
    counts: [AtomicUsize; 256],
    relieved: Signal,
}

impl Default for FullQueues {
    fn default() -> Self {
        Self {
            ids: Mutex::default(),
            counts: [const { AtomicUsize::new(0) }; 256],
            relieved: Signal::default(),
        }
    }
}

impl FullQueues {
    /// Notes that a queue has become full or has capacity again.
    pub(crate) fn set_full(&self, id: QueueId, is_full: bool) {
        let mut ids = lock(&self.ids);
        if is_full && ids.insert(id) {
            self.count(id).fetch_add(1, Ordering::Relaxed);
        } else if !is_full && ids.remove(&id) {
            self.count(id).fetch_sub(1, Ordering::Relaxed);
            self.relieved.raise();
        }
    }

    #[inline]
    pub(crate) fn contains(&self, id: QueueId) -> bool {
        self.count(id).load(Ordering::Relaxed) > 0 && lock(&self.ids).contains(&id)
    }

    pub(crate) async fn capacity_available(&self, id: QueueId) {
        self.relieved.until(|| !self.contains(id)).await;
    }

    #[inline]
    fn count(&self, id: QueueId) -> &AtomicUsize {
        let [lowest, ..] = id.0.to_le_bytes();
        &self.counts[usize::from(lowest)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_queues_are_reported() {
        let queues = FullQueues::default();
        let full = |ids: [u64; 3]| ids.map(|id| queues.contains(QueueId(id)));
        // They share a counter.
        let ids = [1, 0x101, 0x201];
        for is_full in [true, true, false, false] {
            queues.set_full(QueueId(ids[1]), is_full);
            assert_eq!(full(ids), [false, is_full, false]);
        }
        assert_eq!(queues.count(QueueId(1)).load(Ordering::Relaxed), 0);
    }
}
