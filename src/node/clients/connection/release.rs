//! Cleanup when a channel or connection ends: consumers, unacknowledged messages and exclusive queues.

use tokio::sync::oneshot;

use super::session::Session;
use crate::broker::channel::Channel;
use crate::broker::ids::TargetQueue;
use crate::broker::queue::ConsumerId;
use crate::broker::topology::Command;
use crate::node::admin::statistics::ChurnEvent;
use crate::node::inputs::MetadataInput;
use crate::node::queues::requests::QueueRequest;

impl Session {
    /// Ends a channel and requeues its unacknowledged messages in their original order.
    pub(super) async fn release_channel(&mut self, number: u16) {
        // Earlier publishes are still valid. The protocol machine drops everything that follows.
        self.send_pending();
        let consumers = self.channels.get(number).map(channel_consumers).unwrap_or_default();
        self.suspend_consumers(&consumers).await;
        self.end_channel(number).await;
    }

    /// Suspends consumers. When this returns, all their deliveries have been handled.
    pub(super) async fn suspend_consumers(&mut self, consumers: &[(ConsumerId, TargetQueue)]) {
        self.shared.request_for_each(consumers, QueueRequest::Suspend).await;
        self.drain_mailbox();
    }

    /// Ends a channel whose consumers are suspended.
    async fn end_channel(&mut self, number: u16) {
        let Some(consumers) = self.channels.get(number).map(channel_consumers) else { return };
        self.cancel_reply_consumer(number);
        if let Some(channel) = self.channels.get_mut(number) {
            channel.unacked.release_all();
        }
        self.drop_transaction(number);
        self.send_settled();
        // Cancel only now: another consumer must not take over before the requeued messages, which are older,
        // are back.
        self.shared.request_for_each(&consumers, QueueRequest::Cancel).await;
        self.drain_mailbox();
        consumers.into_iter().for_each(|(id, _)| self.forget_consumer(number, id));
        self.channels.remove(number);
        self.emit_channel_event("channel.closed", number);
        self.shared.statistics.count_churn(ChurnEvent::ChannelClosed, 1);
        self.counters.report_soon();
        self.shared.connection_registry.close_channel(self.link.id);
    }

    /// Ends the connection: first all channels, then the exclusive queues. Later calls do nothing.
    pub(super) async fn release(&mut self) {
        if std::mem::replace(&mut self.is_released, true) {
            return;
        }
        self.send_pending();
        // Suspend all consumers first. Otherwise messages requeued by one channel would be delivered to the
        // next, and each time count as a failed delivery.
        let consumers: Vec<_> =
            self.channels.iter().flat_map(|(_, channel)| channel_consumers(channel)).collect();
        self.suspend_consumers(&consumers).await;
        self.end_idle_channels();
        let numbers: Vec<_> = self.channels.numbers().collect();
        for number in numbers {
            self.end_channel(number).await;
        }
        self.unregister_connection();
        // Exclusive queues are deleted even if the reply cannot arrive any more.
        let _ = self.shared.apply(&self.user, Command::DeleteExclusiveQueues { owner: self.link.id }).await;
        self.shared.connection_registry.unregister(self.link.id);
        self.shared.clients.remove(&self.link.id);
    }
}

impl Session {
    /// Ends all channels without consumers at once. Ending them one by one would take quadratic time, because
    /// each end searches the remaining channels. The consumers of the other channels are suspended.
    fn end_idle_channels(&mut self) {
        let is_idle =
            |channel: &Channel| channel.consumers.iter().next().is_none() && channel.reply_consumer.is_none();
        for channel in self.channels.iter_mut().filter(|channel| is_idle(channel)) {
            channel.unacked.release_all();
        }
        self.send_settled();
        let before = self.channels.len();
        if self.shared.has_event_listeners() {
            let idle = self.channels.iter().filter(|(_, channel)| is_idle(channel));
            idle.for_each(|(number, _)| self.emit_channel_event("channel.closed", number));
        }
        self.channels.retain(|channel| !is_idle(channel));
        self.shared.statistics.count_churn(ChurnEvent::ChannelClosed, (before - self.channels.len()) as u64);
        (self.channels.len()..before)
            .for_each(|_| self.shared.connection_registry.close_channel(self.link.id));
    }
}

pub(super) fn channel_consumers(channel: &Channel) -> Vec<(ConsumerId, TargetQueue)> {
    channel.consumers.iter().map(|consumer| (consumer.id, consumer.target)).collect()
}

/// A panicking task must not keep messages, consumers or its share of the large-message budget.
impl Drop for Session {
    fn drop(&mut self) {
        if self.is_released {
            return;
        }
        if std::thread::panicking() {
            tracing::error!(
                connection = self.link.id,
                peer = %self.peer,
                "client task panicked: closing its connection"
            );
        }
        self.leave_budget();
        // Deliveries in the mailbox belong to this client, so take them before the consumers are cancelled.
        self.drain_mailbox();
        for channel in self.channels.iter_mut() {
            channel.unacked.release_all();
        }
        self.shared.statistics.count_churn(ChurnEvent::ChannelClosed, self.channels.len() as u64);
        self.unregister_connection();
        for consumer in self.channels.iter().flat_map(|(_, channel)| channel.consumers.iter()) {
            self.shared.statistics.consumers.remove(&consumer.id);
            self.shared.send(consumer.target, QueueRequest::Cancel(consumer.id));
        }
        for replies in self.channels.iter().filter_map(|(_, channel)| channel.reply_consumer.as_ref()) {
            self.shared.replies.remove(&replies.name);
        }
        self.send_settled();
        let (reply, _) = oneshot::channel();
        let command = Command::DeleteExclusiveQueues { owner: self.link.id };
        self.shared.metadata.push(MetadataInput::Apply(Box::new(command), reply));
        self.shared.connection_registry.unregister(self.link.id);
        self.shared.clients.remove(&self.link.id);
    }
}
