//! `basic.ack`, `basic.nack`, `basic.reject`, `basic.recover`.

use warren_broker::channel::Channel;
use warren_broker::channel::unacked::{DeliverySource, Settlement};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use super::context::Context;
use crate::base::inputs::ShardInput;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::QueueRequest;

impl Context {
    #[inline]
    pub(super) fn settle(
        &mut self,
        number: u16,
        tag: u64,
        multiple: bool,
        settlement: Settlement,
    ) -> Result<(), AmqpError> {
        let channel = self.channel(number)?;
        let unknown = || {
            precondition_failed(format!("unknown delivery tag {tag}")).with_hint(
                "settle each delivery once, on its own channel, and not with automatic acknowledgement",
            )
        };
        let count = if channel.transaction.is_some() {
            // The delivery occupies the prefetch limit until the commit.
            channel.unacked.settle_in_transaction(tag, multiple, settlement).ok_or_else(unknown)?
        } else {
            let count = channel.unacked.settle(tag, multiple, settlement).ok_or_else(unknown)?;
            channel.shared_prefetch.release(channel.unacked.take_freed_places());
            count
        };
        if settlement == Settlement::Ack {
            self.count_messages(number, |counts| counts.ack += count);
        }
        Ok(())
    }

    /// `basic.recover`: requeues all unacknowledged messages.
    pub(super) fn recover(&mut self, number: u16, requeue: bool) -> Result<(), AmqpError> {
        if !requeue {
            return Err(AmqpError::connection(ReplyCode::NotImplemented, "requeue=false"));
        }
        let channel = self.channel(number)?;
        let keeps = |id| channel.consumers.get_mut(id).is_some_and(|consumer| consumer.ignores_recover);
        channel.unacked.requeue_except(keeps);
        channel.shared_prefetch.release(channel.unacked.take_freed_places());
        Ok(())
    }

    /// Takes back the unacknowledged messages of a channel that come from one source.
    pub(super) fn release_from(&mut self, number: u16, source: DeliverySource) {
        if let Some(channel) = self.channels.get_mut(number) {
            channel.unacked.requeue_from(source, Settlement::Release);
            channel.shared_prefetch.release(channel.unacked.take_freed_places());
        }
        self.send_settled();
    }

    #[cold]
    pub(super) fn offer_places(&mut self, number: u16) {
        if let Some(channel) = self.channels.get_mut(number) {
            resume_consumers(channel, &self.shared.queues);
        }
    }

    /// Sends the settlements of all channels to the queues.
    #[inline]
    pub(super) fn send_settled(&mut self) {
        for channel in self.channels.iter_mut().filter(|channel| channel.unacked.has_settled()) {
            send_settled(channel, &self.shared.queues);
        }
    }
}

fn send_settled(channel: &mut Channel, queues: &QueueMailboxes) {
    let is_limited = channel.shared_prefetch.is_limited();
    for settled in channel.unacked.take_settled() {
        if is_limited {
            channel.consumers.record_turn(settled.source.consumer);
        }
        let shard = queues.of(settled.source.target);
        shard.push(ShardInput::settle(settled));
    }
    if is_limited {
        resume_consumers(channel, queues);
    }
}

/// Resumes the channel's consumers in turn after the shared prefetch limit has free places.
pub(super) fn resume_consumers(channel: &Channel, queues: &QueueMailboxes) {
    if channel.shared_prefetch.is_limited() {
        for (id, target) in channel.consumers.in_turn_order() {
            queues.send(target, QueueRequest::Resume(id));
        }
    }
}
