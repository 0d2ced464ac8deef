//! The consumers of a connection and their deliveries.

use warren_broker::arguments::OFFSET;
use warren_broker::channel::consumers::ChannelConsumer;
use warren_broker::channel::unacked::DeliverySource;
use warren_broker::debug_unreachable;
use warren_broker::ids::TargetQueue;
use warren_broker::maps::Map;
use warren_broker::queue::{ConsumerId, Delivery};
use warren_broker::{batch, delivery_count};
use warren_protocol::properties;

use super::context::Context;
use super::timeouts::AckTimeouts;
use crate::base::requests::{OperatorRequest, QueueRequest};

#[derive(Default)]
pub(super) struct Consumers {
    /// Channel number of each consumer.
    numbers: Map<ConsumerId, u16>,
    /// Consumers that have used a quarter of their window since their last refill.
    due_refills: Vec<ConsumerId>,
    /// Queues that must be synced before the output is written; see [`super::session::Session::hold_calls`].
    unsynced: Vec<TargetQueue>,
}

impl Consumers {
    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// Returns the number of a consumer's channel.
    pub(super) fn channel_of(&self, id: ConsumerId) -> Option<u16> {
        self.numbers.get(&id).copied()
    }

    pub(super) fn add(&mut self, id: ConsumerId, number: u16) {
        self.numbers.insert(id, number);
    }

    /// Removes a consumer that its queue has already removed. Returns it with the number of its channel.
    pub(super) fn remove(&mut self, context: &mut Context, id: ConsumerId) -> Option<(u16, ChannelConsumer)> {
        let number = self.numbers.remove(&id)?;
        context.unregister_consumer(id);
        Some((number, context.channels.get_mut(number)?.consumers.remove(id)?))
    }

    #[inline]
    pub(super) fn deliver(&mut self, context: &mut Context, delivery: &Delivery, timeouts: &mut AckTimeouts) {
        // While the node stops, a channel may end without cancelling its consumers
        // (`Session::ends_with_node`). A former leader's delivery can still arrive for them.
        let Some(number) = self.channel_of(delivery.consumer) else { return };
        let Some(channel) = context.channels.get_mut(number) else {
            return debug_unreachable!("consumers are removed before their channel");
        };
        let Some(consumer) = channel.consumers.get_mut(delivery.consumer) else {
            return debug_unreachable!("a consumer is added to, and removed from, both tables at once");
        };
        let ChannelConsumer { target, id, timeout_ms, is_stream, is_named, .. } = *consumer;
        // Messages without acknowledgement need no source, because they are never settled.
        let source = (!consumer.no_ack)
            .then(|| channel.unacked.source(DeliverySource { target, consumer: id, timeout_ms, is_named }));
        channel.unacked.set_time(context.now_ms);
        let initial_timeout_ms = (!consumer.no_ack).then_some(consumer.initial_timeout_ms);
        let queued_before = context.output.begin_deliveries();
        let (mut bytes, mut redelivered) = (0, 0);
        let mut stream_header = Vec::new();
        for entry in &delivery.entries {
            let record = usize::try_from(entry.offset).ok().and_then(|offset| delivery.data.get(offset..));
            let record = record.unwrap_or_default();
            let tag = match source {
                Some(source) => channel.unacked.deliver(source, entry.seq),
                None => channel.unacked.next_tag(),
            };
            let Some((message, length)) = batch::read(record) else {
                debug_unreachable!("deliveries contain complete records");
                continue;
            };
            let header = delivery_count::header_with_count(message.header, entry.requeues.into());
            let has_offset = is_stream
                && properties::with_integer_header(
                    message.header,
                    OFFSET.as_bytes(),
                    entry.seq,
                    &mut stream_header,
                )
                .is_some();
            let is_redelivered = entry.redelivered || message.may_be_duplicate;
            let header =
                if has_offset { &stream_header } else { header.as_deref().unwrap_or(message.header) };
            let (exchange, key) = (message.exchange, message.routing_key);
            context.output.frames.stored(number, &delivery.data, message.body, |frames, body| {
                frames.deliver(number, &consumer.tag, tag, is_redelivered, exchange, key, header, body);
            });
            bytes += length as u64;
            redelivered += u64::from(is_redelivered);
        }
        context.output.mark_deliveries(queued_before);
        let refill_at_bytes = consumer.window_bytes / 4;
        if consumer.used_window_bytes < refill_at_bytes
            && consumer.used_window_bytes + bytes >= refill_at_bytes
        {
            self.due_refills.push(consumer.id);
        }
        consumer.used_window_bytes += bytes;
        let (count, no_ack) = (delivery.entries.len() as u64, consumer.no_ack);
        context.count_messages(number, |counts| {
            *(if no_ack { &mut counts.deliver_no_ack } else { &mut counts.deliver }) += count;
            counts.redeliver += redelivered;
        });
        if let Some(initial_timeout_ms) = initial_timeout_ms {
            timeouts.schedule_check(initial_timeout_ms, context.now_ms);
        }
    }

    /// One queue for each shard is enough, because its queues share a log.
    pub(super) fn await_sync_of(&mut self, queue: TargetQueue) {
        if self.unsynced.iter().all(|other| other.shard != queue.shard) {
            self.unsynced.push(queue);
        }
    }

    #[inline]
    pub(super) fn awaits_sync(&self) -> bool {
        !self.unsynced.is_empty()
    }

    pub(super) async fn sync(&mut self, context: &Context) {
        for queue in self.unsynced.drain(..) {
            context
                .shared
                .queues
                .request(queue, QueueRequest::Operator(Box::new(OperatorRequest::Sync)))
                .wait()
                .await;
        }
    }

    /// Refills the windows of which much is used, now that all output is written.
    pub(super) fn refill_window(&mut self, context: &mut Context) {
        let Context { channels, shared, .. } = context;
        while let Some(id) = self.due_refills.pop() {
            let channel = self.numbers.get(&id).and_then(|number| channels.get_mut(*number));
            if let Some(consumer) = channel.and_then(|channel| channel.consumers.get_mut(id)) {
                let bytes = std::mem::take(&mut consumer.used_window_bytes);
                shared.queues.send(consumer.target, QueueRequest::RefillWindow(id, bytes));
            }
        }
    }
}
