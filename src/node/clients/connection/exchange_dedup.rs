//! Publishes to exchanges with deduplication. The exchange's internal queue checks each message before it is
//! routed.

use std::sync::Arc;

use super::publish::UncachedRoute;
use super::session::{Session, channel_not_open};
use crate::broker::batch::{self, Message};
use crate::broker::channel::outgoing::PendingConfirms;
use crate::node::inputs::ShardInput;
use crate::node::queues::exchange_dedup::{DedupRequest, MandatoryReturn, Publisher, RoutedMessage};
use crate::protocol::error::AmqpError;
use crate::protocol::inbound::Publish;
use crate::protocol::properties::Properties;

impl Session {
    /// Sends a message through the internal queue. Messages without an ID take the same path, so that all
    /// keep their order.
    pub(super) fn publish_deduplicated(
        &mut self,
        publish: &Publish<'_>,
        message: &Message<'_>,
        delayed: &Message<'_>,
        route: &UncachedRoute,
    ) -> Result<(), AmqpError> {
        let Some(check) = &route.dedup_check else { return Ok(()) };
        let channel = self.channels.get_mut(publish.channel).ok_or_else(channel_not_open)?;
        let (number, epoch) = (publish.channel, channel.epoch);
        let confirm = channel.confirms.as_mut().map(|confirms| confirms.publish(1));
        if let (Some(confirm), Some(_)) = (confirm, self.unverified.version()) {
            // If the message had to be repeated later, it would be dropped as a duplicate.
            channel.confirms.iter_mut().for_each(|confirms| confirms.complete(&[(confirm, 1)], false));
            self.write_confirms(number);
            return Ok(());
        }
        let confirm =
            confirm.map(|confirm| PendingConfirms { channel: number, epoch, ranges: vec![(confirm, 1)] });
        let publisher = confirm.map(|confirm| Publisher { client: Arc::clone(&self.link), confirm });
        let is_returned = publish.mandatory && route.is_unroutable();
        let headers = Properties::parse(message.header).ok().and_then(|properties| properties.headers);
        let copies = [(message, &*route.targets), (delayed, &*route.delay_queues)];
        let copies = copies.map(|(message, targets)| RoutedMessage::of(message, targets));
        let bytes = copies.iter().map(|copy| copy.record.len()).sum();
        let request = DedupRequest {
            id: check.deduplication.message_id(headers).filter(|_| !route.waiting.is_only_request()),
            id_expires_at_ms: check.deduplication.expires_at_ms(headers, self.now_ms),
            routed: copies.into_iter().filter(|copy| !copy.targets.is_empty()).collect(),
            publisher,
            mandatory_return: is_returned.then(|| MandatoryReturn::of(&self.link, (number, epoch), message)),
        };
        let shard = self.shared.shard(check.internal_queue);
        shard.push_counted(ShardInput::Deduplicate(check.internal_queue.id, Box::new(request)), bytes);
        // The internal queue does not apply back-pressure for its targets, so the publisher must.
        let receivers = route.targets.iter().chain(&route.delay_queues).chain([&check.internal_queue]);
        receivers.for_each(|target| self.full_receivers.add_if_full(&self.shared, *target));
        Ok(())
    }

    /// Returns a new mandatory message that matched no queue.
    pub(super) fn return_message(&mut self, number: u16, epoch: u32, record: &[u8]) {
        let Some((message, _)) = batch::read(record) else { return };
        if self.channels.get(number).is_none_or(|channel| channel.epoch != epoch) {
            return;
        }
        self.return_unroutable(number, &message);
    }
}
