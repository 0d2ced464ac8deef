//! Handles requests from clients in the same way as a shard.

use std::sync::Arc;

use super::consumers::ConsumerState;
use super::in_flight::{PendingRequest, ReplyHandle};
use super::{Operation, QueueClient};
use crate::broker::batch::{self, Batch, Role};
use crate::broker::ids::QueueId;
use crate::broker::queue::{BASIC_GET_CONSUMER, ConsumerId, QueueCommand, SeqRange};
use crate::broker::versions;
use crate::node::cluster::queue_client::request_batching::Urgency;
use crate::node::cluster::queue_requests::{PublishSource, SettleKind};
use crate::node::inputs::{ClientInput, CommitPart, CommitResponder, ReplyTo, ShardInput, TransactionInput};
use crate::node::queues::exchange_dedup::Publisher;

impl QueueClient {
    pub(super) fn handle_request(&mut self, input: ShardInput) {
        match input {
            ShardInput::Publish(queue, batch, reply_to) => self.publish(queue, batch, reply_to),
            ShardInput::Command(queue, command) => self.command(queue, command, None),
            ShardInput::Apply(commands, responder) => {
                for (queue, command) in commands {
                    self.command(queue, command, responder.as_ref());
                }
            }
            ShardInput::Counts(queue, reply) => {
                self.submit(queue, Operation::Counts, ReplyHandle::Counts(reply));
            }
            ShardInput::Consume(queue, spec, client, reply) => {
                let operation = self.consumers.add(queue, &spec, client);
                self.submit(queue, operation, ReplyHandle::Consume(reply, spec.id));
            }
            ShardInput::Suspend(queue, consumer, reply) => {
                if let Some(attached) = self.consumers.get_mut(consumer) {
                    attached.set_state(ConsumerState::Suspended);
                }
                self.end_consumer(queue, consumer, Operation::Suspend(consumer), ReplyHandle::Unit(reply));
                self.requeue_withheld(consumer);
            }
            ShardInput::Cancel(queue, consumer, reply) => {
                self.cancel(queue, consumer, ReplyHandle::Unit(reply));
            }
            ShardInput::Get(queue, no_ack, reply) => {
                // Acknowledge the message after it has arrived, so that it cannot be lost on the way.
                self.submit(queue, Operation::Get { no_ack: false }, ReplyHandle::Get(reply, no_ack));
            }
            ShardInput::Purge(queue, reply) => {
                self.submit(queue, Operation::Purge, ReplyHandle::Purge(reply));
            }
            ShardInput::Delete(queue, condition, reply) => {
                self.submit(queue, Operation::Delete(condition), ReplyHandle::Delete(reply));
            }
            other => self.reject_unsupported(other),
        }
    }

    /// Handles inputs that only a local shard supports.
    fn reject_unsupported(&self, input: ShardInput) {
        match input {
            ShardInput::Deduplicate(_, request) => {
                if let Some(Publisher { client, confirm }) = request.publisher {
                    client.mailbox.push(ClientInput::Confirmed(confirm, false));
                }
            }
            ShardInput::Reserve(reserve) => {
                let queue = reserve.publishes.first().map_or(QueueId(0), |(queue, ..)| *queue);
                let error = Err(self.shared.unavailable_error_for(queue));
                let reply = TransactionInput::Reserved(reserve.transaction, reserve.part, error);
                self.shared.transactions.push(reply);
            }
            ShardInput::ReconfigureBarrier(reply) | ShardInput::Stop(reply) => {
                // The sender may be gone.
                let _ = reply.send(());
            }
            // Dropping the reply channel reports the failure.
            _ => {}
        }
    }

    fn publish(&mut self, queue: QueueId, batch: Batch, reply_to: ReplyTo) {
        self.names_publishers =
            self.names_publishers || self.shared.topology().cluster_version() >= versions::QUEUE_TABLES;
        let is_named = batch.publisher != 0 && self.names_publishers;
        let (count, source) = (
            batch.count,
            if is_named { PublishSource::Connection(batch.publisher) } else { source_of(&reply_to) },
        );
        let batch = self.with_home_durability(batch);
        let is_stream = self.in_flight.is_stream(&reply_to);
        let is_committed =
            batch::read(&batch.records).is_some_and(|(first, _)| first.role == Role::Committed);
        let handle = ReplyHandle::Publish(reply_to, count, Vec::new());
        let mut pending = PendingRequest::new(queue, Operation::Publish { batch, source }, handle);
        if is_committed {
            // The current round may contain the commit, which waits for this request.
            pending.urgency = Urgency::Immediate;
        } else if is_stream {
            pending.urgency = Urgency::Stream;
            self.cluster.request_batching.record_stream_batch(self.now_us);
        }
        self.submit_pending(pending);
    }

    /// Marks all messages for a group as persistent, because groups store every message.
    fn with_home_durability(&self, batch: Batch) -> Batch {
        if self.is_replicated() { batch.into_persistent() } else { batch }
    }

    fn command(&mut self, queue: QueueId, command: QueueCommand, commit: Option<&Arc<CommitResponder>>) {
        match command {
            QueueCommand::Enqueue(batch) => {
                let batch = self.with_home_durability(batch);
                let handle = commit.map_or(ReplyHandle::None, |responder| {
                    ReplyHandle::Commit(CommitPart::new(responder), Vec::new())
                });
                self.submit(queue, Operation::Publish { batch, source: PublishSource::Publisher }, handle);
            }
            QueueCommand::Ack(consumer, ranges) => {
                self.settle(queue, (consumer, SettleKind::Ack, ranges), commit);
            }
            QueueCommand::Requeue(consumer, ranges) => {
                self.settle(queue, (consumer, SettleKind::Requeue, ranges), commit);
            }
            QueueCommand::Fail(consumer, ranges) => {
                self.settle(queue, (consumer, SettleKind::Fail, ranges), commit);
            }
            QueueCommand::Reject(consumer, ranges) => {
                self.settle(queue, (consumer, SettleKind::Reject, ranges), commit);
            }
            QueueCommand::Cancel(consumer) => {
                self.cancel(queue, consumer, ReplyHandle::None);
            }
            QueueCommand::Credit(consumer, bytes) => {
                self.consumers.credit(consumer, bytes);
                if self.is_connected {
                    self.submit(queue, Operation::Credit(consumer, bytes), ReplyHandle::None);
                }
            }
            QueueCommand::Resume(consumer) => self.resume(queue, consumer),
            // Only for local shards.
            _ => {}
        }
    }

    /// The prefetch limit shared by the channel's consumers has capacity again or has changed.
    fn resume(&mut self, queue: QueueId, consumer: ConsumerId) {
        let has_leader = self.has_leader();
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        let limit = attached.take_changed_prefetch();
        if !has_leader {
            // Withheld deliveries will be repeated, and the next leader gets the limit with the consumer.
            return;
        }
        attached.deliver_withheld();
        if let Some(prefetch) = limit {
            self.submit(queue, Operation::SetPrefetch(consumer, prefetch), ReplyHandle::None);
        }
    }

    pub(super) fn settle(
        &mut self,
        queue: QueueId,
        (consumer, kind, ranges): (ConsumerId, SettleKind, Vec<SeqRange>),
        commit: Option<&Arc<CommitResponder>>,
    ) {
        let handle = commit.map_or(ReplyHandle::None, |responder| {
            ReplyHandle::Commit(CommitPart::new(responder), Vec::new())
        });
        self.unacked.discard(queue, consumer, &ranges);
        self.submit(queue, Operation::Settle { consumer, kind, ranges }, handle);
    }

    /// Settles a message received by a get that was automatic or whose client is gone.
    pub(super) fn settle_fetched(&mut self, queue: QueueId, seq: u64, kind: SettleKind) {
        self.settle(queue, (BASIC_GET_CONSUMER, kind, vec![(seq, 1)]), None);
    }

    /// Cancels a consumer. Deliveries in flight reach its client if that waits for the end and has prefetch
    /// capacity; otherwise they are requeued.
    pub(super) fn cancel(&mut self, queue: QueueId, consumer: ConsumerId, handle: ReplyHandle) {
        let is_gone = matches!(handle, ReplyHandle::None);
        if let Some(attached) = self.consumers.get_mut(consumer)
            && attached.state != ConsumerState::Cancelled
        {
            attached.set_state(if is_gone { ConsumerState::Cancelled } else { ConsumerState::Suspended });
            if !is_gone && attached.has_withheld() {
                // Suspend the consumer first. Otherwise the requeued messages could be delivered to it again,
                // or after newer ones.
                self.end_consumer(queue, consumer, Operation::Suspend(consumer), ReplyHandle::None);
            }
        }
        self.requeue_withheld(consumer);
        self.end_consumer(queue, consumer, Operation::Cancel(consumer), handle);
    }

    /// Requeues messages that the consumer's client will not receive.
    pub(super) fn requeue_withheld(&mut self, consumer: ConsumerId) {
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        let (queue, ranges) = (attached.queue, attached.take_withheld());
        if !ranges.is_empty() {
            self.settle(queue, (consumer, SettleKind::Requeue, ranges), None);
        }
    }

    /// Ends a consumer. Without a server nothing needs to be sent, because the consumer will not be restored
    /// on the next one.
    fn end_consumer(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        operation: Operation,
        handle: ReplyHandle,
    ) {
        let pending = PendingRequest::new(queue, operation, handle);
        if self.has_leader() {
            return self.in_flight.push(pending);
        }
        let is_consume =
            |pending: &PendingRequest| pending.request.operation.started_consumer() == Some(consumer);
        self.in_flight.take_if(is_consume).into_iter().for_each(|pending| self.fail(pending));
        self.fail(pending);
    }

    fn submit(&mut self, queue: QueueId, operation: Operation, handle: ReplyHandle) {
        self.submit_pending(PendingRequest::new(queue, operation, handle));
    }

    fn submit_pending(&mut self, pending: PendingRequest) {
        if self.rejects(&pending) {
            self.fail(pending);
        } else {
            self.in_flight.push(pending);
        }
    }

    /// Repeats a request that is not numbered permanently.
    pub(super) fn request_again(&mut self, pending: PendingRequest) {
        match &pending.request.operation {
            // Consumers and their deliveries are restored with their current values.
            Operation::Credit(..)
            | Operation::Noop
            | Operation::SetPrefetch(..)
            | Operation::RecoverDeliveries { .. } => {}
            Operation::Suspend(_) | Operation::Cancel(_) => self.fail(pending),
            _ if matches!(pending.reply, ReplyHandle::Recover(_)) => {}
            // The consumer was cancelled before the server replied.
            operation if operation.started_consumer().is_some_and(|id| !self.consumers.is_requested(id)) => {
                self.fail(pending);
            }
            _ if pending.is_abandoned() => self.fail(pending),
            _ => self.in_flight.push(pending),
        }
    }
}

fn source_of(reply_to: &ReplyTo) -> PublishSource {
    match reply_to {
        ReplyTo::None | ReplyTo::Publisher(..) | ReplyTo::Dedup(_) => PublishSource::Publisher,
        ReplyTo::DeadLetters(_) => PublishSource::DeadLetters,
        ReplyTo::Transfer(..) => PublishSource::Transfer,
    }
}
