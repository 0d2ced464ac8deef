//! Moves consumers and open transactions to the successor when a queue is migrated to a replicated type. Clients do not
//! notice the migration.

use std::sync::Arc;

use warren_broker::arguments::Partition;
use warren_broker::channel::transaction::QueuePublishes;
use warren_broker::channel::unacked::Settlement;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::queue::{ConsumerId, ConsumerSpec};
use warren_broker::topology::{QueueEntry, Topology};

use super::session::Session;
use crate::base::requests::{QueueRequest, QueueResponse};
use crate::base::statistics::ConsumerRecord;

impl Session {
    /// Whether this connection consumes from a queue or holds unacknowledged messages of it.
    pub(super) fn uses_queue(&self, queue: QueueId) -> bool {
        self.context.channels.iter().any(|(_, channel)| {
            channel.consumers.iter().any(|consumer| consumer.target.id == queue)
                || channel.unacked.sources().iter().any(|source| source.target.id == queue)
        })
    }

    /// Moves consumers of migrated queues to their successors.
    pub(super) async fn migrate_consumers(&mut self) {
        // After `connection.close`, the consumers must stay suspended.
        while let Some(queue) = self.migrated_queues.pop()
            && self.connection.is_running()
        {
            let successor = self.context.shared.topology().successor_of(queue).cloned();
            // The queue or its successor may have been deleted since the notification.
            let Some(successor) = successor else { continue };
            for number in self.context.channels.numbers().collect::<Vec<_>>() {
                self.migrate_queue(number, queue, &successor).await;
            }
        }
    }

    /// Requeues unacknowledged messages first, unless the queue [restricts them](QueueEntry::restricts_unacked). The
    /// successor delivers them again, and late acknowledgements are ignored.
    async fn migrate_queue(&mut self, number: u16, queue: QueueId, successor: &Arc<QueueEntry>) {
        let Some(channel) = self.context.channels.get(number) else {
            return debug_unreachable!("no channel is closed while consumers are moved");
        };
        let of_queue = channel.consumers.iter().filter(|consumer| consumer.target.id == queue);
        let mut consumers: Vec<_> = of_queue.map(|consumer| (consumer.id, consumer.target)).collect();
        // Oldest first, so that a single active consumer stays active.
        consumers.sort_unstable_by_key(|(id, _)| *id);
        self.suspend_consumers(&consumers).await;
        if !successor.restricts_unacked() {
            self.context.requeue_from(number, Settlement::Withdraw, |source| source.target.id == queue);
        }
        for (id, target) in consumers {
            self.context.shared.queues.request(target, QueueRequest::Cancel(id)).wait().await;
            self.drain_mailbox();
            self.consume_from_successor(number, id, successor).await;
        }
    }

    async fn consume_from_successor(&mut self, number: u16, id: ConsumerId, successor: &Arc<QueueEntry>) {
        let record =
            self.context.shared.statistics.consumers.get(&id).map(|record| Arc::clone(record.value()));
        let channel = self.context.channels.get(number);
        let consumer = channel.and_then(|channel| Some((channel.consumers.get(id)?, channel)));
        let (Some(record), Some((consumer, channel))) = (record, consumer) else {
            return self.on_consumer_cancelled(id);
        };
        let spec = Box::new(ConsumerSpec {
            id,
            no_ack: consumer.no_ack,
            exclusive: record.exclusive,
            prefetch: record.prefetch,
            credit: channel.credit,
            delivered: channel.unacked.last_tag(),
            priority: record.priority,
            window_bytes: consumer.window_bytes,
            channel: Some((self.context.link.id, number)),
            shared: Arc::clone(&channel.shared_prefetch),
            is_remote: false,
            is_recovered: false,
            was_active: false,
            may_return: self.connection.has_capability(super::release::UNCOUNTED_REQUEUES),
            stream: None,
            partition: Partition::read(
                &record.arguments,
                &successor.name,
                self.context.link.id,
                &String::from_utf8_lossy(&record.tag),
            ),
        });
        let target = successor.target();
        let result = self.context.shared.queues.consume(target, spec, &self.context.link).await;
        if !matches!(result, QueueResponse::Consume(Ok(()))) {
            return self.on_consumer_cancelled(id);
        }
        let channel = self.context.channels.get_mut(number);
        if let Some(consumer) = channel.and_then(|channel| channel.consumers.get_mut(id)) {
            consumer.target = target;
            consumer.used_window_bytes = 0;
        }
        let record = ConsumerRecord { queue: Arc::clone(successor), ..ConsumerRecord::clone(&record) };
        self.context.shared.statistics.consumers.insert(id, Arc::new(record));
    }
}

/// Transactional publishes are routed when they are published; their queue may have been migrated since. Later ones
/// have then been routed to the successor, which must get all of them as one batch.
pub(super) fn retarget_publishes(topology: &Topology, publishes: &mut Vec<QueuePublishes>) {
    for at in 0..publishes.len() {
        let Some(successor) = publishes.get(at).and_then(|it| topology.successor_of(it.target.id)) else {
            continue;
        };
        publishes[at].target = successor.target();
        if let Some(later) = (at + 1..publishes.len()).find(|at| publishes[*at].target.id == successor.id) {
            let later = publishes.remove(later);
            publishes[at].append(&later);
        }
    }
}
