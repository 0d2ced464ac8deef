//! Passes the new requests of a session to the shard.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::super::shard_requests::{
    ReplyReceiver, ShardRequest, ToShard, consumer_spec, request_from_shard, settle_command,
};
use super::RemoteSession;
use crate::broker::batch::Batch;
use crate::broker::channel::outgoing::PendingConfirms;
use crate::broker::ids::QueueId;
use crate::broker::queue::{BASIC_GET_CONSUMER, ConsumerId, ConsumerSpec, QueueCommand, SeqRange};
use crate::node::cluster::queue_requests::{Operation, PublishSource, QueueRequest, SettleKind};
use crate::node::inputs::{ReplyTo, ShardInput};

impl RemoteSession {
    pub(super) fn apply(&mut self, number: u64, request: QueueRequest, send: ToShard<'_>) {
        let QueueRequest { queue, operation } = request;
        match operation {
            Operation::Publish { batch, source } => self.publish(number, queue, batch, source, send),
            Operation::Settle { consumer, kind, ranges } => {
                self.settle(queue, (consumer, kind, ranges), send);
                self.needs_mark = true;
                self.unlogged.push(number);
            }
            Operation::Consume(consumer) => self.consume(number, queue, consumer_spec(&consumer, None), send),
            Operation::ConsumeStream(consumer, stream) => {
                self.consume(number, queue, consumer_spec(&consumer, Some(stream)), send);
            }
            Operation::RecoverDeliveries { consumer, ranges } => {
                // Later the messages have been delivered again, possibly to others.
                if self.recovers_deliveries {
                    self.unacked.add_ranges(queue, consumer, &ranges);
                    let command = QueueCommand::RecoverDeliveries(consumer, ranges);
                    send(ShardInput::Command(queue, command));
                }
                self.completed.push(number);
            }
            Operation::Credit(consumer, bytes) => {
                send(ShardInput::Command(queue, QueueCommand::Credit(consumer, bytes)));
                self.completed.push(number);
            }
            Operation::SetPrefetch(consumer, prefetch) => {
                send(ShardInput::Command(queue, QueueCommand::SetPrefetch(consumer, prefetch)));
                self.completed.push(number);
            }
            Operation::Noop => self.completed.push(number),
            Operation::Suspend(_)
            | Operation::Cancel(_)
            | Operation::Get { .. }
            | Operation::Purge
            | Operation::Delete(_)
            | Operation::Counts => {
                if let Some(receiver) = request_from_shard(queue, operation, send) {
                    self.await_reply(number, queue, receiver);
                }
            }
        }
    }

    /// Settles deliveries. Messages that the consumer does not hold were delivered before the last change of
    /// the leader or link, and were requeued then. The next leader of a group still accepts their ack or
    /// reject, without changing a consumer's prefetch count. A home node ignores it, like the ack of a
    /// cancelled consumer.
    fn settle(
        &mut self,
        queue: QueueId,
        (consumer, kind, ranges): (ConsumerId, SettleKind, Vec<SeqRange>),
        send: ToShard<'_>,
    ) {
        let (held, others) = self.unacked.remove(queue, consumer, ranges);
        if !held.is_empty() {
            send(ShardInput::Command(queue, settle_command(consumer, kind, held)));
        }
        if !others.is_empty() && matches!(kind, SettleKind::Ack | SettleKind::Reject) && !self.is_stateless()
        {
            send(ShardInput::Command(queue, settle_command(BASIC_GET_CONSUMER, kind, others)));
        }
    }

    fn consume(&mut self, number: u64, queue: QueueId, spec: ConsumerSpec, send: ToShard<'_>) {
        self.consumers.insert(spec.id, (queue, spec.no_ack));
        let (reply, answer) = oneshot::channel();
        self.await_reply(number, queue, ReplyReceiver::Consume(answer, spec.id));
        send(ShardInput::Consume(queue, Box::new(spec), Arc::clone(&self.link), reply));
    }

    fn await_reply(&mut self, number: u64, queue: QueueId, receiver: ReplyReceiver) {
        self.shard_requests.push(ShardRequest::new(number, queue, receiver));
    }

    fn publish(
        &mut self,
        number: u64,
        queue: QueueId,
        batch: Batch,
        source: PublishSource,
        send: ToShard<'_>,
    ) {
        let first = self.publishes.begin(number, batch.count);
        if batch.count == 0 {
            return;
        }
        let count = u64::from(batch.count);
        self.needs_mark = true;
        let confirm = || PendingConfirms { channel: 0, epoch: 0, ranges: vec![(first, count)] };
        let reply_to = match source {
            PublishSource::Publisher | PublishSource::Connection(_) => {
                ReplyTo::Publisher(Arc::clone(&self.link), confirm())
            }
            PublishSource::DeadLetters => self.dead_letters.begin(number, queue, first, 0..batch.count),
            PublishSource::Transfer => ReplyTo::Transfer(Arc::clone(&self.link), confirm()),
        };
        send(ShardInput::Publish(queue, batch, reply_to));
    }
}
