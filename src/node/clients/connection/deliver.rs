//! Input from shards: deliveries, confirms and cancelled consumers.

use super::named_publish::REQUEST_CHANNEL;
use super::session::Session;
use crate::broker::arguments::OFFSET;
use crate::broker::batch;
use crate::broker::channel::consumers::ChannelConsumer;
use crate::broker::channel::outgoing::PendingConfirms;
use crate::broker::channel::unacked::DeliverySource;
use crate::broker::delivery_count;
use crate::broker::delivery_templates::{DeliveryTemplate, DeliveryTemplates};
use crate::broker::queue::{ConsumerId, Delivery};
use crate::node::inputs::ClientInput;
use crate::protocol::inbound::LARGE_BODY_BYTES;
use crate::protocol::properties;

impl Session {
    /// Handles everything in the mailbox. Returns false if it was empty.
    pub(super) fn drain_mailbox(&mut self) -> bool {
        let mut inputs = std::mem::take(&mut self.inputs);
        self.link.mailbox.take(&mut inputs);
        let has_inputs = !inputs.is_empty();
        for input in inputs.drain(..) {
            match input {
                ClientInput::Deliver(delivery) => {
                    self.deliver(&delivery);
                    if self.is_traced {
                        self.trace_delivery(&delivery);
                    }
                }
                ClientInput::Confirmed(confirm, accepted) if confirm.channel == REQUEST_CHANNEL => {
                    self.on_request_result(&confirm, accepted);
                }
                ClientInput::Confirmed(confirm, accepted) => self.on_confirmed(&confirm, accepted),
                ClientInput::ConsumerCancelled(consumer) => self.on_consumer_cancelled(consumer),
                ClientInput::QueueMigrated(queue) if self.uses_queue(queue) => {
                    self.migrated_queues.push(queue);
                }
                ClientInput::Reply { channel, consumer, record } => {
                    self.deliver_reply(channel, consumer, &record);
                }
                ClientInput::MajorityMissing => self.block_for_missing_majority(),
                ClientInput::Close(error) => self.forced_close = Some(error),
                ClientInput::StreamPosition(..) => {}
                // These only wake the task, whose loop checks the state itself.
                ClientInput::QueueMigrated(_)
                | ClientInput::MetadataSynced
                | ClientInput::AlarmsCleared
                | ClientInput::ContinueLargeMessage
                | ClientInput::Stopping => {}
            }
        }
        self.inputs = inputs;
        has_inputs
    }

    fn deliver(&mut self, delivery: &Delivery) {
        let Some(number) = self.consumers.get(&delivery.consumer).copied() else { return };
        let Some(channel) = self.channels.get_mut(number) else { return };
        let Some(consumer) = channel.consumers.get_mut(delivery.consumer) else { return };
        let ChannelConsumer { target, id, timeout_ms, is_stream, .. } = *consumer;
        // Messages without acknowledgement need no source, because they are never settled.
        let source = (!consumer.no_ack)
            .then(|| channel.unacked.source(DeliverySource { target, consumer: id, timeout_ms }));
        channel.unacked.set_time(self.now_ms);
        let initial_timeout_ms = Some(consumer.initial_timeout_ms).filter(|_| !consumer.no_ack);
        let queued_before = self.out.length();
        let (mut bytes, mut redelivered) = (0, 0);
        let mut templates = DeliveryTemplates::default();
        let mut stream_header = Vec::new();
        for entry in &delivery.entries {
            let record = usize::try_from(entry.offset).ok().and_then(|offset| delivery.data.get(offset..));
            let record = record.unwrap_or_default();
            let tag = match source {
                Some(source) => channel.unacked.deliver(source, entry.seq),
                None => channel.unacked.next_tag(),
            };
            let is_first = !entry.redelivered && entry.requeues == 0;
            if is_first
                && let Some(((template, after_offset), body, length)) = templates.find(record)
                && body.len() < LARGE_BODY_BYTES
                && self.out.copy_delivery(template, tag, body)
            {
                if is_stream {
                    self.out.overwrite_in_header(after_offset, body, entry.seq);
                }
                bytes += length as u64;
                continue;
            }
            let Some((message, length)) = batch::read(record) else {
                debug_assert!(false, "deliveries contain complete records");
                continue;
            };
            let header = delivery_count::header_with_count(message.header, entry.requeues.into());
            let with_offset = || {
                properties::with_integer_header(
                    message.header,
                    OFFSET.as_bytes(),
                    entry.seq,
                    &mut stream_header,
                )
            };
            let after_offset = is_stream.then(with_offset).flatten();
            let is_redelivered = entry.redelivered || message.may_be_duplicate;
            let is_large = message.body.len() >= LARGE_BODY_BYTES;
            let written = self.out.deliver(
                number,
                &consumer.tag,
                tag,
                is_redelivered,
                message.exchange,
                message.routing_key,
                if after_offset.is_some() {
                    &stream_header
                } else {
                    header.as_deref().unwrap_or(message.header)
                },
                if is_large { &[] } else { message.body },
            );
            if is_large {
                self.out.queue_large_body(number, delivery.data.slice_ref(message.body));
                templates = DeliveryTemplates::default();
            } else if let (true, Some(written), Some(template)) =
                (is_first && !is_redelivered, written, DeliveryTemplate::new(record, &message))
            {
                templates.insert(template, (written, after_offset.unwrap_or(0)));
            }
            bytes += length as u64;
            redelivered += u64::from(is_redelivered);
        }
        self.queued_delivery_bytes += self.out.length() - queued_before;
        if consumer.uncredited_bytes == 0 {
            self.uncredited.push(consumer.id);
        }
        consumer.uncredited_bytes += bytes;
        let (count, no_ack) = (delivery.entries.len() as u64, consumer.no_ack);
        self.count_messages(number, |counts| {
            *(if no_ack { &mut counts.deliver_no_ack } else { &mut counts.deliver }) += count;
            counts.redeliver += redelivered;
        });
        if let Some(initial_timeout_ms) = initial_timeout_ms {
            self.schedule_delivery_check(initial_timeout_ms);
        }
    }

    pub(super) fn on_confirmed(&mut self, confirm: &PendingConfirms, accepted: bool) {
        let Some(channel) = self.channels.get_mut(confirm.channel) else { return };
        if channel.epoch != confirm.epoch {
            return;
        }
        if let Some(confirms) = &mut channel.confirms {
            confirms.complete(&confirm.ranges, accepted);
        }
        self.write_confirms(confirm.channel);
    }

    /// The queue was deleted (RabbitMQ: Consumer Cancel Notification).
    pub(super) fn on_consumer_cancelled(&mut self, id: ConsumerId) {
        let Some(number) = self.consumers.remove(&id) else { return };
        self.unregister_consumer(id);
        let consumer = self.channels.get_mut(number).and_then(|channel| channel.consumers.remove(id));
        if let Some(consumer) = consumer.filter(|_| self.connection.has_capability("consumer_cancel_notify"))
        {
            self.out.cancel(number, &consumer.tag, true);
        }
    }
}
