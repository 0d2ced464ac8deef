//! Direct reply-to, `amq.rabbitmq.reply-to`: replies go directly to the requester without a queue (RabbitMQ:
//! Direct Reply-To).

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic, queue};
use bytes::Bytes;
use warren_broker::batch;
use warren_broker::channel::ReplyConsumer;
use warren_broker::debug_unreachable;
use warren_broker::ids::node_of;
use warren_broker::queue::ConsumerId;
use warren_protocol::error::{AmqpError, precondition_failed};

use super::context::{Context, queue_not_found};
use super::declare::generate_name;
use crate::base::connections::replies::{
    HasReplyConsumer, REPLY_TO, REPLY_TO_PREFIX, ReplyRoute, Requester, reply_to_prefix,
};

impl Context {
    /// `basic.consume` on [`REPLY_TO`]. The tag must be free.
    pub(super) fn consume_replies(
        &mut self,
        number: u16,
        tag: String,
        consume: &basic::Consume,
    ) -> Result<(), AmqpError> {
        let channel = self.channel(number)?;
        if channel.reply_consumer.is_some() {
            return Err(precondition_failed("reply consumer already set"));
        }
        if !consume.no_ack {
            return Err(precondition_failed("reply consumer cannot acknowledge")
                .with_hint("consume with automatic acknowledgement"));
        }
        let name = generate_name(&reply_to_prefix(node_of(self.link.id)))?;
        let id = self.shared.next_id();
        let requester = Requester::new(self.access.vhost().to_owned(), Arc::clone(&self.link), number, id);
        self.shared.connections.replies.add(name.clone(), requester);

        let tag_bytes = Bytes::from(tag.clone());
        self.channel(number)?.reply_consumer = Some(ReplyConsumer { id, tag: tag_bytes, name });
        let ok = basic::AMQPMethod::ConsumeOk(basic::ConsumeOk { consumer_tag: tag.into() });
        self.reply(number, consume.nowait, AMQPClass::Basic(ok));
        Ok(())
    }

    pub(super) fn deliver_reply(&mut self, number: u16, id: ConsumerId, record: &[u8]) {
        // A replier may have found the consumer just before it was cancelled, or its channel was closed.
        let Some(channel) = self.channels.get_mut(number) else { return };
        let Some(consumer) = channel.reply_consumer.as_ref().filter(|consumer| consumer.id == id) else {
            return;
        };
        let Some((message, _)) = batch::read(record) else {
            return debug_unreachable!("a reply is a complete record");
        };
        let tag = channel.unacked.next_tag();
        let queued_before = self.output.frames.length();
        self.output.frames.deliver(
            number,
            &consumer.tag,
            tag,
            false,
            message.exchange,
            message.routing_key,
            message.header,
            message.body,
        );
        self.output.mark_replies(queued_before);
    }

    /// Returns the generated name that replaces `reply_to` in a request, or `None` if the request does not
    /// use direct reply-to.
    #[inline(always)]
    pub(super) fn reply_name(
        &mut self,
        number: u16,
        reply_to: Option<&[u8]>,
    ) -> Result<Option<String>, AmqpError> {
        if reply_to != Some(REPLY_TO.as_bytes()) {
            return Ok(None);
        }
        let consumer = self.channel(number)?.reply_consumer.as_ref();
        let name = consumer.map(|consumer| consumer.name.clone());
        name.map(Some).ok_or_else(|| {
            precondition_failed("fast reply consumer does not exist")
                .with_hint("consume from amq.rabbitmq.reply-to on this channel before publishing")
        })
    }

    /// Returns the receivers of replies published with these keys to the default exchange, without
    /// duplicates.
    pub(super) fn reply_routes(&self, keys: &[&str]) -> Vec<ReplyRoute> {
        let mut names: Vec<_> = keys.iter().filter(|key| is_reply_name(key)).collect();
        names.sort_unstable();
        names.dedup();
        let (replies, cluster) = (&self.shared.connections.replies, &self.shared.cluster);
        let is_reached = |node| cluster.as_ref().is_some_and(|cluster| cluster.other_nodes().is_linked(node));
        names.iter().filter_map(|name| replies.route(self.access.vhost(), name, is_reached)).collect()
    }

    /// Whether any node has a reply consumer with this name.
    pub(super) async fn has_reply_consumer_anywhere(&self, name: &str) -> bool {
        match self.reply_routes(&[name]).pop() {
            Some(ReplyRoute::Remote(..)) => {
                let question =
                    HasReplyConsumer { vhost: self.access.vhost().to_owned(), name: name.to_owned() };
                self.shared.any_node_confirms(&question).await
            }
            route => route.is_some(),
        }
    }

    /// Handles `queue.declare` for a reply name. It declares nothing; clients use it to check that the
    /// requester still exists.
    pub(super) async fn declare_reply_queue(
        &mut self,
        number: u16,
        declare: &queue::Declare,
    ) -> Result<(), AmqpError> {
        let name = declare.queue.as_str();
        if name != REPLY_TO && !self.has_reply_consumer_anywhere(name).await {
            return Err(queue_not_found(name, self.access.vhost()));
        }
        self.channel(number)?.last_queue = Some(name.to_owned());
        let ok = queue::DeclareOk { queue: name.into(), message_count: 0, consumer_count: 1 };
        self.reply(number, declare.nowait, AMQPClass::Queue(queue::AMQPMethod::DeclareOk(ok)));
        Ok(())
    }
}

/// Whether a routing key of the default exchange names a reply consumer, existing or gone. No queue has such
/// a name.
pub(super) fn is_reply_name(name: &str) -> bool {
    name.starts_with(REPLY_TO_PREFIX)
}
