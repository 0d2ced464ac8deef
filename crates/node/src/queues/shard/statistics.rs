//! Queue statistics of a shard.

use warren_core::broker::exit::Exit;
use warren_core::broker::ids::QueueId;

use super::inputs::send_reply;
use super::{Shard, Slot};
use crate::base::clock::Clock;
use crate::base::containment::contain;
use crate::base::inputs::QueueStatsRequest;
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

impl Shard {
    pub(super) fn answer_statistics(&mut self, request: QueueStatsRequest, now_ms: u64) {
        let clock = &self.shared.clock;
        match request {
            QueueStatsRequest::PerQueue { queues, with_consumers, reply } => {
                let slots = queues.iter().filter_map(|id| self.slots.get(id));
                send_reply(
                    reply,
                    slots.map(|slot| slot.stats(clock, clock.now_ms(), with_consumers)).collect(),
                );
            }
            QueueStatsRequest::Changes { observer, is_last, reply } => {
                send_reply(reply, self.totals.take_changes(observer, is_last, &mut self.slots, clock));
            }
            QueueStatsRequest::StoredBytes { queues, reply } => {
                self.forget_expired_ids(&queues, now_ms);
                let measure = |id: &QueueId| {
                    Some((*id, contain(|| self.slots.get_mut(id).map(|slot| slot.measure())).ok()??))
                };
                send_reply(reply, queues.iter().filter_map(measure).collect());
            }
        }
    }

    /// Adds the counters of all queues to the node's totals, before the shard is dropped.
    pub(crate) fn retain_all_counts(&self) {
        self.slots
            .values()
            .filter(|slot| !slot.is_stopped)
            .for_each(|slot| slot.retain_counts(&self.shared.statistics, false));
    }

    /// Returns a digest of each queue's contents. `read` returns chunks that are only in the cold store.
    #[cfg(test)]
    pub(crate) fn digests(
        &self,
        read: &dyn Fn(QueueId, u64) -> Option<bytes::Bytes>,
    ) -> std::collections::BTreeMap<QueueId, Option<warren_core::broker::queue::Digest>> {
        self.slots.iter().map(|(id, slot)| (*id, slot.queue.digest(|first| read(*id, first)))).collect()
    }
}
