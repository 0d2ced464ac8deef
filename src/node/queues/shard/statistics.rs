//! Queue statistics of a shard.

use super::inputs::send_reply;
use super::{Shard, Slot};
use crate::node::admin::statistics::{QueueStats, TotalsByType, type_index};
use crate::node::inputs::{QueueStatsReplyTo, QueueStatsRequest};

impl Shard {
    /// Sends statistics of the requested queues. Queues of other shards are omitted.
    pub(super) fn reply_statistics(&self, request: QueueStatsRequest) {
        let slots = request.queues.iter().filter_map(|id| self.slots.get(id));
        match request.reply {
            QueueStatsReplyTo::PerQueue(reply) => {
                send_reply(reply, slots.map(|slot| self.queue_stats(slot, request.with_consumers)).collect());
            }
            QueueStatsReplyTo::Totals(reply) => {
                let mut totals = TotalsByType::default();
                for slot in slots {
                    totals[type_index(slot.entry.settings.queue_type)].add(&self.queue_stats(slot, false));
                }
                send_reply(reply, totals);
            }
        }
    }

    fn queue_stats(&self, slot: &Slot, with_consumers: bool) -> QueueStats {
        let Slot { entry, queue, hot_bytes, .. } = slot;
        let (counts, sizes) = (queue.counts(), queue.sizes());
        QueueStats {
            id: entry.id.0,
            ready: counts.ready,
            ready_bytes: sizes.ready_bytes,
            unacked: counts.unacked,
            delayed: counts.delayed,
            bytes: sizes.bytes,
            in_memory: sizes.in_memory.0,
            in_memory_bytes: sizes.in_memory.1,
            persistent: sizes.persistent.0,
            persistent_bytes: sizes.persistent.1,
            memory_bytes: (hot_bytes + size_of::<Slot>()) as u64,
            consumers: counts.consumers,
            consumer_ids: if with_consumers { queue.consumer_ids() } else { Vec::new() },
            active_consumer: queue.active_consumer(),
            consumer_capacity: queue.consumer_capacity(self.shared.clock.now_ms()),
            oldest_ms: sizes.oldest_ms,
            head_timestamp_s: sizes.head_timestamp_s,
            active_ms: queue.last_active_ms().max(queue.last_used_ms()),
            counts: queue.message_counts(),
            rates: None,
            features: queue
                .feature_stats(self.shared.clock.now_ms(), &|at_ms| self.shared.clock.to_unix_ms(at_ms)),
        }
    }

    /// Adds the counters of a removed queue to the node's totals.
    pub(super) fn retain_counts(&self, slot: &Slot) {
        let queue_type = slot.entry.settings.queue_type;
        self.shared.statistics.add_deleted_queue(queue_type, &slot.queue.message_counts());
    }

    /// Does the same for all queues.
    pub(crate) fn retain_all_counts(&self) {
        self.slots.values().for_each(|slot| self.retain_counts(slot));
    }
}
