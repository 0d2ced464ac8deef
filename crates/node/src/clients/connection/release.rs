//! Cleanup when a channel or connection ends: consumers, unacknowledged messages and exclusive queues.
//!
//! The cause of the end decides how the unacknowledged messages return. They have failed ([`Settlement::Fail`]) if the
//! client has closed, crashed or made a mistake. If the broker or an operator is the cause, they are withdrawn.

use tokio::sync::oneshot;
use warren_broker::channel::Channel;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::TargetQueue;
use warren_broker::queue::ConsumerId;
use warren_broker::topology::Command;

use super::context::Context;
use super::session::Session;
use crate::base::inputs::MetadataInput;
use crate::base::requests::QueueRequest;

/// A client with this capability only passes messages on, so the end of its channel is no failure to process them.
/// Shovels have it. Otherwise restarting a shovel whose destination is full would use up the source's delivery limit.
/// An auto-delete queue also waits for the consumers of such a client, or that restart would delete it.
pub(super) const UNCOUNTED_REQUEUES: &str = "uncounted_requeues";

impl Session {
    /// Ends a channel and requeues its unacknowledged messages in their original order.
    pub(super) async fn release_channel(&mut self, number: u16, settlement: Settlement) {
        // Earlier publishes are still valid. The protocol machine drops everything that follows.
        self.publisher.send_pending(&mut self.context);
        let consumers = self.context.channels.get(number).map(channel_consumers).unwrap_or_default();
        self.suspend_consumers(&consumers).await;
        self.end_channel(number, self.unless_excused(settlement)).await;
    }

    /// Returns `settlement`, or [`Settlement::Withdraw`] if no end of this connection can be a failure of its client.
    ///
    /// A stop and the deletion of a user close the connection, but the end can look like the client's doing. At a stop,
    /// the connection is released only when the client answers or leaves. A deleted user loses its permissions first,
    /// so a busy worker gets 403 for its next result before its connection is closed.
    fn unless_excused(&self, settlement: Settlement) -> Settlement {
        let Context { shared, access, .. } = &self.context;
        let is_user_deleted =
            access.identity().token.is_none() && shared.topology().user(access.user()).is_none();
        let is_excused =
            is_user_deleted || self.is_sent_away() || self.connection.has_capability(UNCOUNTED_REQUEUES);
        if is_excused { Settlement::Withdraw } else { settlement }
    }

    /// Suspends consumers. When this returns, all their deliveries have been handled.
    pub(super) async fn suspend_consumers(&mut self, consumers: &[(ConsumerId, TargetQueue)]) {
        self.context.shared.queues.request_for_each(consumers, QueueRequest::Suspend).await;
        self.drain_mailbox();
    }

    /// Suspends all consumers and cancels those of direct replies. No delivery is written after this returns.
    pub(super) async fn stop_deliveries(&mut self) {
        let consumers: Vec<_> =
            self.context.channels.iter().flat_map(|(_, channel)| channel_consumers(channel)).collect();
        self.suspend_consumers(&consumers).await;
        for number in self.context.channels.numbers().collect::<Vec<_>>() {
            self.cancel_reply_consumer(number);
        }
    }

    /// Ends a channel whose consumers are suspended.
    async fn end_channel(&mut self, number: u16, settlement: Settlement) {
        // After an acknowledgement timeout, the channel is released a second time when it is closed.
        let Some(consumers) = self.context.channels.get(number).map(channel_consumers) else { return };
        self.cancel_reply_consumer(number);
        if let Some(channel) = self.context.channels.get_mut(number) {
            channel.unacked.release_all(settlement);
        }
        self.publisher.drop_transaction(&mut self.context, number);
        self.context.send_settled();
        // Cancel only now: another consumer must not take over before the requeued messages, which are older,
        // are back.
        let end = if self.is_sent_away() { QueueRequest::ConsumerLost } else { QueueRequest::Cancel };
        self.context.shared.queues.request_for_each(&consumers, end).await;
        self.drain_mailbox();
        for (id, _) in consumers {
            self.consumers.remove(&mut self.context, id);
        }
        self.context.write_last_returns(number);
        self.context.channels.remove(number);
        self.context.emit_channel_event("channel.closed", number);
        self.context.shared.statistics.count_churn(|churn| churn.channel_closed += 1);
        self.context.counters.report_soon();
        self.context.shared.connections.registry.close_channel(self.context.link.id);
    }

    /// Whether the client is expected to continue on another node. A cancel would then delete a replicated auto-delete queue
    /// with its messages in each rolling restart.
    fn is_sent_away(&self) -> bool {
        self.is_dismissed || self.context.shared.shutdown.has_begun()
    }

    /// Ends the connection: first all channels, then the exclusive queues. Later calls do nothing.
    pub(super) async fn release(&mut self, settlement: Settlement) {
        if std::mem::replace(&mut self.is_released, true) {
            return;
        }
        self.publisher.send_held(&self.context);
        self.publisher.send_pending(&mut self.context);
        // Suspend all consumers first. Otherwise messages requeued by one channel would be delivered to the
        // next, and each time count as a failed delivery.
        self.stop_deliveries().await;
        let settlement = self.unless_excused(settlement);
        self.end_idle_channels(settlement);
        let numbers: Vec<_> = self.context.channels.numbers().collect();
        for number in numbers {
            self.end_channel(number, settlement).await;
        }
        debug_assert_eq!(self.publisher.transaction_bytes(), 0, "transactions end with their channels");
        self.report_counters();
        self.context.unregister_connection();
        let Context { shared, link, .. } = &self.context;
        let exclusive_queues = shared.topology().exclusive_queues(link.id);
        shared.wait_for_dead_letters(&exclusive_queues).await;
        if self.mqtt.is_some() {
            // The next connection of the device may need this one's place under the limits.
            shared.connections.registry.unregister(link.id);
            Box::pin(self.end_mqtt_session()).await;
        }
        let Context { shared, link, access, .. } = &self.context;
        // Exclusive queues are deleted even if the reply cannot arrive any more.
        let _ = shared.apply(access.user(), Command::DeleteExclusiveQueues { owner: link.id }).await;
        self.context.shared.connections.remove(self.context.link.id);
    }

    /// Ends all channels without consumers at once. Ending them one by one would take quadratic time, because
    /// each end searches the remaining channels. The consumers of the other channels are suspended.
    fn end_idle_channels(&mut self, settlement: Settlement) {
        let is_idle = |channel: &Channel| channel.consumers.iter().next().is_none();
        for number in self.context.channels.numbers().collect::<Vec<_>>() {
            if self.context.channels.get(number).is_some_and(is_idle) {
                self.context.write_last_returns(number);
                self.publisher.drop_transaction(&mut self.context, number);
            }
        }
        for channel in self.context.channels.iter_mut().filter(|channel| is_idle(channel)) {
            channel.unacked.release_all(settlement);
        }
        self.context.send_settled();
        let before = self.context.channels.len();
        if self.context.shared.events.has_listeners() {
            let idle = self.context.channels.iter().filter(|(_, channel)| is_idle(channel));
            idle.for_each(|(number, _)| self.context.emit_channel_event("channel.closed", number));
        }
        let Context { shared, link, channels, .. } = &mut self.context;
        channels.retain(|channel| !is_idle(channel));
        shared.statistics.count_churn(|churn| churn.channel_closed += (before - channels.len()) as u64);
        (channels.len()..before).for_each(|_| shared.connections.registry.close_channel(link.id));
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
                connection = self.context.link.id,
                peer = %self.context.endpoint.peer,
                "client task panicked: closing its connection"
            );
        }
        self.budget.leave(&self.context);
        // Deliveries in the mailbox belong to this client, so take them before the consumers are cancelled.
        self.drain_mailbox();
        let Context { shared, channels, .. } = &mut self.context;
        channels.iter_mut().for_each(|channel| channel.unacked.release_all(Settlement::Withdraw));
        shared.statistics.count_churn(|churn| churn.channel_closed += channels.len() as u64);
        self.report_counters();
        self.context.unregister_connection();
        let Context { shared, channels, .. } = &self.context;
        for consumer in channels.iter().flat_map(|(_, channel)| channel.consumers.iter()) {
            shared.statistics.consumers.remove(&consumer.id);
            shared.queues.send(consumer.target, QueueRequest::Cancel(consumer.id));
        }
        for replies in channels.iter().filter_map(|(_, channel)| channel.reply_consumer.as_ref()) {
            shared.connections.replies.remove(&replies.name);
        }
        self.context.send_settled();
        let Context { shared, link, .. } = &self.context;
        let release = self.mqtt.as_ref().and_then(|mqtt| mqtt.release_command(&self.context));
        for command in [Command::DeleteExclusiveQueues { owner: link.id }].into_iter().chain(release) {
            shared.metadata.push(MetadataInput::Apply(Box::new(command), oneshot::channel().0));
        }
        shared.connections.remove(link.id);
    }
}
