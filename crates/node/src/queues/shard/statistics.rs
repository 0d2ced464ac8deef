//! Queue statistics of a shard.

use warren_broker::exit::Exit;

use super::Slot;
use crate::base::clock::Clock;
use crate::base::containment::contain;
use crate::base::statistics::{QueueConsumers, QueueHead, QueueStats, Statistics};

impl Slot {
    /// Reading changes nothing, so a panic costs only the numbers.
    pub(super) fn stats(&self, clock: &Clock, now_ms: u64, with_consumers: bool) -> QueueStats {
        let stats = contain(|| self.read_stats(clock, now_ms, with_consumers)).unwrap_or_default();
        QueueStats { id: self.entry.id.0, is_stopped: self.is_stopped, ..stats }
    }

    fn read_stats(&self, clock: &Clock, now_ms: u64, with_consumers: bool) -> QueueStats {
        let queue = &self.queue;
        let (counts, sizes, is_delay_queue) = (queue.counts(), queue.sizes(), queue.delays_messages());
        QueueStats {
            ready: counts.ready,
            ready_bytes: sizes.ready_bytes,
            unacked: counts.unacked,
            delayed: counts.delayed,
            bytes: sizes.bytes,
            in_memory: sizes.in_memory.0,
            in_memory_bytes: sizes.in_memory.1,
            persistent: sizes.persistent.0,
            persistent_bytes: sizes.persistent.1,
            memory_bytes: (queue.hot_bytes() + size_of::<Self>()) as u64,
            consumers: QueueConsumers {
                count: counts.consumers,
                had_consumer: queue.had_consumer(),
                ids: if with_consumers { queue.consumer_ids() } else { Vec::new() },
                active: queue.active_consumer(),
                standby: queue.standby_consumers(),
                capacity: queue.consumer_capacity(now_ms),
            },
            head: QueueHead {
                oldest_ms: sizes.oldest_ms,
                timestamp_s: sizes.head_timestamp_s,
                is_delay_queue,
                next_due_ms: is_delay_queue.then(|| queue.next_expiry_ms()).flatten(),
            },
            active_ms: queue.last_active_ms().max(queue.last_used_ms()),
            counts: queue.message_counts(),
            flow: queue.flow(),
            features: queue.feature_stats(now_ms, &|at_ms| clock.to_unix_ms(at_ms)),
            obstacles: queue.obstacles(now_ms),
            ..QueueStats::default()
        }
    }

    /// Adds the counters of a queue that was deleted or has moved to another node to this node's totals.
    pub(super) fn retain_counts(&self, statistics: &Statistics, is_deleted: bool) {
        let mut flow = self.queue.flow();
        if is_deleted {
            flow.leave(Exit::QueueDeleted, flow.remaining());
        }
        statistics.add_deleted_queue(self.entry.settings.queue_type, &self.queue.message_counts(), &flow);
    }
}
