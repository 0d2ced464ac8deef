//! Delivery acknowledgement timeout: requeues the messages and cancels the consumer (RabbitMQ: Consumers,
//! Delivery Acknowledgement Timeout).

use super::session::Session;
use crate::broker::channel::unacked::{AckTimeout, DeliverySource};
use crate::broker::topology::QueueEntry;
use crate::node::queues::requests::QueueRequest;
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

/// Maximum time between checks, because the timeout of a queue may change while messages are unacknowledged.
const CHECK_INTERVAL_MAX_MS: u64 = 60_000;

impl Session {
    /// Schedules a check for unacknowledged deliveries within `after_ms`.
    pub(super) fn schedule_delivery_check(&mut self, after_ms: u64) {
        let at_ms = self.now_ms.saturating_add(after_ms.min(CHECK_INTERVAL_MAX_MS));
        self.delivery_check_ms = Some(self.delivery_check_ms.map_or(at_ms, |old_ms| old_ms.min(at_ms)));
    }

    /// Times out overdue deliveries if a check is due.
    pub(super) async fn check_deliveries(&mut self) {
        if self.delivery_check_ms.is_none_or(|at_ms| at_ms > self.now_ms) {
            return;
        }
        self.delivery_check_ms = None;
        for number in self.channels.numbers().collect::<Vec<_>>() {
            while let Some((source, timeout_ms)) = self.overdue(number) {
                self.time_out_consumer(number, source, timeout_ms).await;
            }
        }
    }

    /// Returns the source of an overdue delivery and its timeout. If there is none, schedules the next check.
    fn overdue(&mut self, number: u16) -> Option<(DeliverySource, u64)> {
        let unacked = &self.channels.get(number)?.unacked;
        let timeouts_ms: Vec<_> =
            unacked.sources().iter().map(|source| self.ack_timeout_ms(source)).collect();
        match unacked.check_timeouts(self.now_ms, &timeouts_ms)? {
            AckTimeout::Exceeded(source) => Some((source, self.ack_timeout_ms(&source))),
            AckTimeout::NextCheckIn(left_ms) => {
                self.schedule_delivery_check(left_ms);
                None
            }
        }
    }

    /// Returns the acknowledgement timeout for a source. The consumer's setting precedes that of the queue
    /// and of the node.
    pub(super) fn ack_timeout_ms(&self, source: &DeliverySource) -> u64 {
        let topology = self.shared.topology();
        // Messages of a deleted queue cannot be requeued, so they never time out.
        let queue = topology.queue_by_id(source.target.id);
        queue.map_or(u64::MAX, |queue| self.queue_ack_timeout_ms(queue, source.timeout_ms))
    }

    /// Returns the acknowledgement timeout for a queue, given the consumer's own setting.
    pub(super) fn queue_ack_timeout_ms(&self, queue: &QueueEntry, own_ms: Option<u64>) -> u64 {
        let timeout_ms = own_ms.or(queue.settings.consumer_timeout_ms);
        let timeout_ms =
            timeout_ms.unwrap_or_else(|| self.shared.live_config.load().limits.consumer_timeout_ms);
        if timeout_ms == 0 { u64::MAX } else { timeout_ms }
    }

    /// Requeues all messages of this source and cancels its consumer. If the client does not support cancel
    /// notifications, its channel is closed.
    async fn time_out_consumer(&mut self, number: u16, source: DeliverySource, timeout_ms: u64) {
        let consumer = self.channels.get(number).and_then(|channel| channel.consumers.get(source.consumer));
        let tag = consumer.map(|consumer| consumer.tag.clone());
        let tag = tag.filter(|_| self.connection.has_capability("consumer_cancel_notify"));
        let Some(tag) = tag else {
            return self.close_with_error(number, &ack_timed_out(number, timeout_ms), (0, 0)).await;
        };
        let (consumer, target) = (source.consumer, source.target);
        tracing::warn!(
            connection = self.link.id,
            channel = number,
            timeout_ms,
            "consumer cancelled: it did not acknowledge in time"
        );
        self.send_pending();
        // The requeued messages are older than the next ready ones. Suspending the consumer keeps others from
        // taking over before they are back.
        self.shared.request(target, QueueRequest::Suspend(consumer)).wait().await;
        self.drain_mailbox();
        if let Some(channel) = self.channels.get_mut(number) {
            channel.unacked.requeue_from(source);
            channel.shared_prefetch.release(channel.unacked.take_freed_places());
        }
        self.send_settled();
        self.end_consumer(number, consumer, target).await;
        self.out.cancel(number, &tag, true);
    }
}

fn ack_timed_out(number: u16, timeout_ms: u64) -> AmqpError {
    let text = format!(
        "delivery acknowledgement on channel {number} timed out. Timeout value used: {timeout_ms} ms. This timeout \
         value can be configured, see consumers doc guide to learn more"
    );
    AmqpError::channel(ReplyCode::PreconditionFailed, text)
}
