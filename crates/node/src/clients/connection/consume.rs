//! Starts and ends consumers; `basic.get` and `basic.qos`.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::FieldTable;
use bytes::Bytes;
use warren_broker::arguments::{
    PARTITION_INDEX, Partition, QueueType, StreamConsumer, StreamStart, describe_object, integer, type_name,
};
use warren_broker::channel::consumers::ChannelConsumer;
use warren_broker::channel::unacked::{DeliverySource, Settlement};
use warren_broker::ids::TargetQueue;
use warren_broker::queue::{ConsumerId, ConsumerSpec, GetReply};
use warren_broker::topology::{QueueEntry, consumer_bytes};
use warren_broker::{batch, delivery_count};
use warren_protocol::error::{AmqpError, Cause, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use super::context::queue_not_found;
use super::declare::{generate_name, unimplemented};
use super::release::{UNCOUNTED_REQUEUES, channel_consumers};
use super::session::Session;
use super::timeouts::{ack_timed_out, ack_timeout_ms, queue_ack_timeout_ms};
use crate::base::connections::replies::REPLY_TO;
use crate::base::queue_mailboxes::stopped_error;
use crate::base::requests::{ConsumeError, QueueRequest, QueueResponse};
use crate::base::statistics::{Failure, FailureReason};

/// With smaller windows, refills would cost more than the saved memory is worth.
const WINDOW_BYTES_MIN: usize = 16 * 1024;

impl Session {
    pub(super) async fn on_basic(&mut self, number: u16, method: basic::AMQPMethod) -> Result<(), AmqpError> {
        use basic::AMQPMethod as Basic;
        match method {
            Basic::Qos(qos) => self.qos(number, &qos),
            Basic::Consume(consume) => self.consume(number, consume).await,
            Basic::Cancel(cancel) => self.cancel(number, cancel).await,
            Basic::Get(get) => self.get(number, &get).await,
            Basic::Recover(recover) => {
                self.context.recover(number, recover.requeue)?;
                let ok = Basic::RecoverOk(basic::RecoverOk {});
                self.context.reply(number, false, AMQPClass::Basic(ok));
                Ok(())
            }
            Basic::RecoverAsync(recover) => self.context.recover(number, recover.requeue),
            other => Err(unimplemented(&AMQPClass::Basic(other))),
        }
    }

    fn qos(&mut self, number: u16, qos: &basic::Qos) -> Result<(), AmqpError> {
        let now_ms = self.context.now_ms;
        let channel = self.context.channel(number)?;
        // AMQP has no method for this purpose, and every client library can send this one.
        channel.unacked.renew_timeouts(now_ms);
        if qos.global {
            self.set_channel_prefetch(number, qos.prefetch_count)?;
        } else {
            channel.prefetch = qos.prefetch_count;
            // As in RabbitMQ, a limit per consumer replaces the limit of the channel.
            if channel.shared_prefetch.is_limited() {
                self.set_channel_prefetch(number, 0)?;
            }
        }
        self.context.reply(number, false, AMQPClass::Basic(basic::AMQPMethod::QosOk(basic::QosOk {})));
        Ok(())
    }

    /// Sets the prefetch limit that the channel's consumers share; 0 means unlimited. Resumes consumers,
    /// because a higher limit may allow more deliveries.
    fn set_channel_prefetch(&mut self, number: u16, limit: u16) -> Result<(), AmqpError> {
        let channel = self.context.channel(number)?;
        channel.shared_prefetch.set_limit(limit);
        for (id, target) in channel_consumers(channel) {
            self.context.shared.queues.send(target, QueueRequest::Resume(id));
        }
        Ok(())
    }

    async fn consume(&mut self, number: u16, consume: basic::Consume) -> Result<(), AmqpError> {
        let name = self.context.queue_name(number, consume.queue.as_str())?;
        let tag = match consume.consumer_tag.as_str() {
            "" => generate_name("amq.ctag-")?,
            tag => tag.to_owned(),
        };
        let channel = self.context.channel(number)?;
        // As in RabbitMQ, a second reply consumer is rejected with its own error, even if its tag is in use.
        let is_taken =
            channel.consumers.has_tag(tag.as_bytes()) || name != REPLY_TO && channel.has_tag(tag.as_bytes());
        if is_taken {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(AmqpError::connection(ReplyCode::NotAllowed, text));
        }
        let (count, max) = (channel.consumers.len(), self.context.shared.config.limits.channel_consumers_max);
        if max > 0 && count >= max {
            let text = format!("reached maximum ({max}) of consumers per channel");
            return Err(AmqpError::connection(ReplyCode::NotAllowed, text));
        }
        if name == REPLY_TO {
            self.context.consume_replies(number, tag, &consume)?;
            self.has_reply_consumer = true;
            return Ok(());
        }
        let entry = self.context.find_readable_queue(name)?;
        let (bytes, bytes_max) = (consumer_bytes(&consume.arguments), self.context.shared.vhost_bytes_max());
        self.context.shared.connections.registry.check_consumer(&entry.vhost, bytes, bytes_max)?;
        let timeout_ms = consumer_timeout(&consume.arguments, &entry)?;
        let spec = self.consumer_spec(number, &consume, &tag, &entry)?;
        let (id, window_bytes) = (spec.id, spec.window_bytes);
        let is_named = spec.stream.as_ref().is_some_and(|stream| stream.name.is_some());
        if is_named {
            self.context.shared.admit_to_disk(bytes, "the offset of a named consumer")?;
        }
        let initial_timeout_ms = ack_timeout_ms(
            &self.context.shared.live_config,
            &self.context.shared.current_topology,
            &DeliverySource { target: entry.target(), consumer: id, timeout_ms, is_named },
        );
        let consumer_spec = Box::new(spec.clone());
        self.context.output.unmark_deliveries();
        let QueueResponse::Consume(result) =
            self.context.shared.queues.consume(entry.target(), consumer_spec, &self.context.link).await
        else {
            return Err(self.context.shared.queues.unavailable_error(&entry));
        };
        result.map_err(|reason| consume_error(reason, &entry))?;
        self.consumers.add(id, number);
        let consumer = ChannelConsumer {
            id,
            tag: Bytes::from(tag.clone()),
            target: entry.target(),
            no_ack: consume.no_ack,
            is_stream: spec.stream.is_some(),
            is_named,
            ignores_recover: spec.stream.as_ref().is_some_and(|stream| stream.name.is_none()),
            used_window_bytes: 0,
            window_bytes,
            timeout_ms,
            initial_timeout_ms,
            last_turn: 0,
        };
        self.context.register_consumer(number, &consumer, &spec, consume.arguments, &entry);
        self.context.channel(number)?.consumers.add(consumer);
        let ok = basic::AMQPMethod::ConsumeOk(basic::ConsumeOk { consumer_tag: tag.into() });
        self.context.reply(number, consume.nowait, AMQPClass::Basic(ok));
        Ok(())
    }

    fn consumer_spec(
        &mut self,
        number: u16,
        consume: &basic::Consume,
        tag: &str,
        entry: &QueueEntry,
    ) -> Result<ConsumerSpec, AmqpError> {
        if self.context.endpoint.is_translated() {
            check_stream_filters(&consume.arguments, entry)?;
        }
        let priority = priority(&consume.arguments, entry)?;
        let is_limited = self.context.channel(number)?.shared_prefetch.is_limited();
        check_global_limit(entry, is_limited)?;
        let stream =
            entry.settings.is_stream().then(|| self.stream_consumer(number, consume, entry)).transpose()?;
        let is_one_active =
            stream.as_ref().map_or(entry.settings.single_active_consumer, |it| it.name.is_some());
        let queue = describe_object("queue", &entry.name, &entry.vhost);
        Partition::check(&consume.arguments, is_one_active, consume.no_ack, &queue)
            .map_err(|error| error.about_queue(&entry.name))?;
        let window = self.context.shared.config.limits.outbox_bytes / (self.consumers.len() + 1);
        let (id, connection) = (self.context.shared.next_id(), self.context.link.id);
        let channel = self.context.channel(number)?;
        Ok(ConsumerSpec {
            id,
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch: channel.prefetch,
            credit: channel.credit,
            delivered: 0,
            priority,
            window_bytes: window.max(WINDOW_BYTES_MIN) as u64,
            channel: Some((connection, number)),
            shared: Arc::clone(&channel.shared_prefetch),
            is_remote: false,
            is_recovered: false,
            was_active: false,
            may_return: self.connection.has_capability(UNCOUNTED_REQUEUES),
            stream,
            partition: Partition::read(&consume.arguments, &entry.name, connection, tag),
        })
    }

    fn stream_consumer(
        &mut self,
        number: u16,
        consume: &basic::Consume,
        entry: &QueueEntry,
    ) -> Result<Box<StreamConsumer>, AmqpError> {
        let queue = describe_object("queue", &entry.name, &entry.vhost);
        if consume.no_ack {
            Partition::check(&consume.arguments, true, true, &queue)
                .map_err(|error| error.about_queue(&entry.name))?;
        }
        let (clock, tag) = (&self.context.shared.clock, consume.consumer_tag.as_str());
        let mut stream =
            StreamConsumer::parse(&consume.arguments, tag, &queue, clock.to_unix_ms(self.context.now_ms))
                .map_err(|error| error.about_queue(&entry.name))?;
        if let StreamStart::TimeMs(at_ms) = &mut stream.start {
            *at_ms = clock.node_ms_of(*at_ms);
        }
        let channel = self.context.channel(number)?;
        if channel.prefetch == 0 && channel.credit.is_none() {
            let text = format!("consumer prefetch count is not set for stream {queue}");
            return Err(precondition_failed(text));
        }
        if consume.no_ack {
            let text = format!("automatic acknowledgement not supported by stream {queue}");
            return Err(AmqpError::connection(ReplyCode::NotImplemented, text));
        }
        Ok(Box::new(stream))
    }

    async fn cancel(&mut self, number: u16, cancel: basic::Cancel) -> Result<(), AmqpError> {
        let tag = cancel.consumer_tag;
        let channel = self.context.channel(number)?;
        let tag_bytes = tag.as_str().as_bytes();
        let consumer = channel.consumers.by_tag(tag_bytes).map(|consumer| (consumer.id, consumer.target));
        if let Some((id, target)) = consumer {
            self.end_consumer(id, target).await;
        } else if channel.has_tag(tag_bytes) {
            self.cancel_reply_consumer(number);
        }
        let ok = basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag: tag });
        self.context.reply(number, cancel.nowait, AMQPClass::Basic(ok));
        Ok(())
    }

    /// Ends a consumer. Handles deliveries that are already in the mailbox first, so that none follows
    /// `basic.cancel-ok`. Returns false if its queue has cancelled it first.
    pub(super) async fn end_consumer(&mut self, id: ConsumerId, target: TargetQueue) -> bool {
        self.context.shared.queues.request(target, QueueRequest::Cancel(id)).wait().await;
        self.drain_mailbox();
        self.consumers.remove(&mut self.context, id).is_some()
    }

    /// Removes a consumer that the client has not cancelled (RabbitMQ: Consumer Cancel Notification).
    pub(super) fn on_consumer_cancelled(&mut self, id: ConsumerId) {
        if let Some(queue) =
            self.context.shared.statistics.consumers.get(&id).map(|it| it.queue.name.to_string())
        {
            let text = format!("queue '{queue}' was deleted, or cannot be reached");
            self.record_failure(Failure::new(FailureReason::ConsumerCancelled, text).of_queue(Some(&queue)));
        }
        if let Some((number, consumer)) = self.consumers.remove(&mut self.context, id)
            && self.connection.has_capability("consumer_cancel_notify")
        {
            self.context.output.frames.cancel(number, &consumer.tag, true);
        }
    }

    /// Cancels a channel's reply consumer. Handles replies in the mailbox first, so that none follows the
    /// cancellation.
    pub(super) fn cancel_reply_consumer(&mut self, number: u16) {
        let consumer = self.context.channels.get(number).and_then(|channel| channel.reply_consumer.as_ref());
        let Some(consumer) = consumer else { return };
        self.context.shared.connections.replies.remove(&consumer.name);
        self.drain_mailbox();
        // Repliers no longer wait for this consumer. If another channel has one, the next flush pauses them
        // again.
        self.context.link.mailbox.set_paused(false);
        if let Some(channel) = self.context.channels.get_mut(number) {
            channel.reply_consumer = None;
        }
    }

    /// Times out overdue deliveries if a check is due.
    pub(super) async fn check_deliveries(&mut self) {
        if !self.ack_timeouts.begin_check(self.context.now_ms) {
            return;
        }
        for number in self.context.channels.numbers().collect::<Vec<_>>() {
            while let Some((source, timeout_ms)) = self.ack_timeouts.overdue(&self.context, number) {
                self.time_out_consumer(number, source, timeout_ms).await;
            }
        }
    }

    /// Requeues all messages of this source and cancels its consumer. If there is no consumer, or the client
    /// does not support cancel notifications, the channel is closed. So it is for a classic queue, as in RabbitMQ:
    /// many workers ignore a cancellation, and would stay alive without a consumer. A translator needs the error, to
    /// tell its client the reason.
    async fn time_out_consumer(&mut self, number: u16, source: DeliverySource, timeout_ms: u64) {
        let text = format!("a message was not acknowledged within the consumer timeout of {timeout_ms} ms");
        self.record_for_queue(Some(source.target.id), Failure::new(FailureReason::AckTimeout, text));
        let consumer =
            self.context.channels.get(number).and_then(|channel| channel.consumers.get(source.consumer));
        let tag = consumer.map(|consumer| consumer.tag.clone());
        let queue_type = self
            .context
            .shared
            .topology()
            .queue_by_id(source.target.id)
            .map(|queue| queue.settings.queue_type);
        let may_cancel = queue_type != Some(QueueType::Classic)
            && !self.context.endpoint.is_translated()
            && self.connection.has_capability("consumer_cancel_notify");
        let Some(tag) = tag.filter(|_| may_cancel) else {
            // The error would count all deliveries of the channel as failed, also those of its other consumers.
            self.release_channel(number, Settlement::Release).await;
            return self.close_after_failure(number, &ack_timed_out(number, timeout_ms), (0, 0)).await;
        };
        let (consumer, target) = (source.consumer, source.target);
        tracing::warn!(
            connection = self.context.link.id,
            channel = number,
            timeout_ms,
            "consumer cancelled: it did not acknowledge in time"
        );
        self.publisher.send_pending(&mut self.context);
        // The requeued messages are older than the next ready ones. Suspending the consumer keeps others from
        // taking over before they are back.
        self.context.shared.queues.request(target, QueueRequest::Suspend(consumer)).wait().await;
        self.drain_mailbox();
        self.context.release_from(number, source);
        // If its queue was deleted in the meantime, the consumer has been cancelled. A second `basic.cancel` would make
        // pika and amqplib fail.
        if self.end_consumer(consumer, target).await {
            self.context.output.frames.cancel(number, &tag, true);
        }
    }

    async fn get(&mut self, number: u16, get: &basic::Get) -> Result<(), AmqpError> {
        let name = self.context.queue_name(number, get.queue.as_str())?;
        let entry = self.context.find_readable_queue(name)?;
        entry.check_not_stream("basic.get")?;
        check_get(&entry)?;
        let target = entry.target();
        let no_ack = get.no_ack;
        let reply = self.context.shared.queues.get(&entry, no_ack).await?;
        let reply = reply.ok_or_else(|| queue_not_found(&entry.name, &entry.vhost))?;
        let GetReply::Message { consumer, seq, record, redelivered, requeues, ready } = reply else {
            self.context.count_messages(number, |counts| counts.get_empty += 1);
            let empty = basic::AMQPMethod::GetEmpty(basic::GetEmpty {});
            self.context.reply(number, false, AMQPClass::Basic(empty));
            return Ok(());
        };
        let Some((message, _)) = batch::read(&record) else {
            return Err(AmqpError::connection(ReplyCode::InternalError, "a stored message cannot be read"));
        };
        let source = DeliverySource { target, consumer, timeout_ms: None, is_named: false };
        if !no_ack {
            self.ack_timeouts.schedule_check(
                queue_ack_timeout_ms(&self.context.shared.live_config, &entry, None),
                self.context.now_ms,
            );
        }
        let now_ms = self.context.now_ms;
        let channel = self.context.channel(number)?;
        let tag = if no_ack {
            channel.unacked.next_tag()
        } else {
            channel.unacked.set_time(now_ms);
            let source = channel.unacked.source(source);
            if channel.shared_prefetch.is_limited() {
                channel.unacked.deliver_outside_prefetch(source, seq)
            } else {
                // As in RabbitMQ, the message counts against a limit that is set before it is acknowledged.
                channel.shared_prefetch.take_many(1);
                channel.unacked.deliver(source, seq)
            }
        };
        let header = delivery_count::header_with_count(message.header, requeues);
        let (header, ready) =
            (header.as_deref().unwrap_or(message.header), u32::try_from(ready).unwrap_or(u32::MAX));
        self.context.output.frames.stored(number, &record, message.body, |frames, body| {
            frames.get_ok(
                number,
                tag,
                redelivered,
                message.exchange,
                message.routing_key,
                ready,
                header,
                body,
            );
        });
        self.context.count_messages(number, |counts| {
            *(if no_ack { &mut counts.get_no_ack } else { &mut counts.get }) += 1;
            counts.redeliver += u64::from(redelivered);
        });
        if self.publisher.is_traced() {
            self.publisher.trace_delivered(&self.context, number, target.id, &message, redelivered);
        }
        Ok(())
    }
}

fn consume_error(reason: ConsumeError, entry: &QueueEntry) -> AmqpError {
    match reason {
        ConsumeError::QueueGone => queue_not_found(&entry.name, &entry.vhost),
        ConsumeError::Stopped => stopped_error(entry),
        ConsumeError::TooManyNames => {
            invalid_argument("x-stream-consumer-name", entry, "too many stored offsets; delete unused ones")
        }
        ConsumeError::OtherPartition => invalid_argument(
            PARTITION_INDEX,
            entry,
            "the other consumers use a different index; use the same index for all, or omit it",
        ),
        ConsumeError::Exclusive => {
            let text = format!("queue '{}' in vhost '{}' in exclusive use", entry.name, entry.vhost);
            AmqpError::channel(ReplyCode::AccessRefused, text)
                .with_cause(Cause::ExclusiveConsumer)
                .about_queue(&entry.name)
        }
    }
}

/// Like RabbitMQ, rejects a consumer of a stream on a channel with a global prefetch.
fn check_global_limit(entry: &QueueEntry, is_limited: bool) -> Result<(), AmqpError> {
    if !is_limited || !entry.settings.is_stream() {
        return Ok(());
    }
    let queue = describe_object("queue", &entry.name, &entry.vhost);
    let text = format!("{queue} does not support global qos");
    Err(AmqpError::connection(ReplyCode::NotImplemented, text).about_queue(&entry.name))
}

/// Like RabbitMQ, rejects `basic.get` on quorum queues with a single active consumer.
fn check_get(entry: &QueueEntry) -> Result<(), AmqpError> {
    if entry.settings.queue_type != QueueType::Quorum || !entry.settings.single_active_consumer {
        return Ok(());
    }
    let text = format!(
        "cannot obtain access to locked queue '{}' in vhost '{}'. basic.get operations are not supported by \
         <<\"quorum\">> queues with single active consumer",
        entry.name, entry.vhost
    );
    Err(AmqpError::channel(ReplyCode::ResourceLocked, text).about_queue(&entry.name))
}

/// `x-priority` (RabbitMQ: Consumer Priorities).
fn priority(arguments: &FieldTable, entry: &QueueEntry) -> Result<i32, AmqpError> {
    let number = integer_argument(arguments, "x-priority", entry)?.unwrap_or(0);
    Ok(i32::try_from(number).unwrap_or(if number < 0 { i32::MIN } else { i32::MAX }))
}

/// `x-consumer-timeout`, milliseconds (RabbitMQ: Consumers, Delivery Acknowledgement Timeout).
fn consumer_timeout(arguments: &FieldTable, entry: &QueueEntry) -> Result<Option<u64>, AmqpError> {
    const NAME: &str = "x-consumer-timeout";
    let Some(number) = integer_argument(arguments, NAME, entry)? else { return Ok(None) };
    let timeout_ms = u64::try_from(number);
    timeout_ms.map(Some).map_err(|_| {
        invalid_argument(NAME, entry, &format!("{{value_negative,{number}}}"))
            .with_hint("use milliseconds, or 0 for no limit")
    })
}

fn integer_argument(
    arguments: &FieldTable,
    name: &str,
    entry: &QueueEntry,
) -> Result<Option<i64>, AmqpError> {
    let Some(value) = arguments.inner().get(name) else { return Ok(None) };
    let reason = || format!("\"expected integer, got {}\"", type_name(value));
    integer(value)
        .map(Some)
        .ok_or_else(|| invalid_argument(name, entry, &reason()).with_hint("use an integer, without quotes"))
}

fn invalid_argument(name: &str, entry: &QueueEntry, reason: &str) -> AmqpError {
    let queue = describe_object("queue", &entry.name, &entry.vhost);
    precondition_failed(format!("invalid arg '{name}' for {queue}: {reason}")).about_queue(&entry.name)
}

/// Refuses the filters of a stream on another queue, whose consumer would get and remove all messages. Only clients of AMQP 0-9-1
/// may send them there, because RabbitMQ accepts that.
fn check_stream_filters(arguments: &FieldTable, entry: &QueueEntry) -> Result<(), AmqpError> {
    match ["x-stream-offset", "x-stream-filter"].into_iter().find(|name| arguments.contains_key(name)) {
        Some(name) if !entry.settings.is_stream() => {
            let queue = describe_object("queue", &entry.name, &entry.vhost);
            let text = format!(
                "{queue} is not a stream, so it cannot apply {name}: remove that filter, or consume from a stream"
            );
            Err(precondition_failed(text).about_queue(&entry.name))
        }
        _ => Ok(()),
    }
}
