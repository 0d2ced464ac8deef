//! Handles requests from clients in the same way as a shard.

use std::sync::Arc;

use warren_broker::batch::Batch;
use warren_broker::channel::unacked::Settlement;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::queue::{ConsumerId, SeqRange};
use warren_broker::source::Source;
use warren_node::base::inputs::ShardInput;
use warren_node::base::refused_publishes::RefusalReason;
use warren_node::base::requests::{Leadership, QueueRequest, ReplyTo};
use warren_protocol::translation::Credit;

use super::QueueClient;
use super::consumers::ConsumerState;
use super::in_flight::PendingRequest;

impl QueueClient {
    pub(super) fn handle_request(&mut self, input: ShardInput) {
        match input {
            ShardInput::Request(queue, request, reply_to) => self.forward(queue, request, reply_to),
            ShardInput::ReconfigureBarrier(reply) | ShardInput::Stop(reply) => {
                // The sender may be gone.
                let _ = reply.send(());
            }
            ShardInput::AwaitPublishes(publisher, waiter) => {
                self.in_flight.await_publishes(publisher, &waiter);
            }
            // Only for local shards.
            _ => {}
        }
    }

    fn forward(&mut self, queue: QueueId, request: QueueRequest, reply_to: ReplyTo) {
        match request {
            QueueRequest::Publish { batch, source, leadership } => {
                return self.publish(queue, batch, source, leadership, reply_to);
            }
            QueueRequest::Consume(spec) => {
                let ReplyTo::Consumer(client, _) = &reply_to else {
                    return debug_unreachable!("a request to consume names its client");
                };
                let request = self.consumers.add(queue, &spec, Arc::clone(client));
                return self.submit(queue, request, reply_to);
            }
            QueueRequest::Suspend(consumer) => {
                if let Some(attached) = self.consumers.get_mut(consumer) {
                    attached.set_state(ConsumerState::Suspended);
                }
                self.acknowledge_arrived(consumer);
                self.end_consumer(queue, consumer, request, reply_to);
                return self.requeue_withheld(consumer);
            }
            QueueRequest::Cancel(consumer) | QueueRequest::ConsumerLost(consumer) => {
                return self.cancel(queue, consumer, request, reply_to);
            }
            QueueRequest::Resume(consumer) => return self.resume(queue, consumer),
            // An operator's request cannot be sent to another node. The requester gets `QueueResponse::Unavailable`.
            QueueRequest::Operator(_) => return,
            QueueRequest::Settle { consumer, ref ranges, .. } => {
                self.unacked.discard(queue, consumer, ranges);
            }
            QueueRequest::Commit(ref commit) if !commit.is_check => {
                for (queue, settlement) in commit.settlements() {
                    if let Some(consumer) = settlement.consumer {
                        self.unacked.discard(queue, consumer, &settlement.ranges);
                    }
                }
            }
            QueueRequest::SetCredit(consumer, credit) => {
                self.consumers.get_mut(consumer).into_iter().for_each(|attached| attached.set_credit(credit));
                if !self.discovery.is_connected() {
                    return;
                }
            }
            QueueRequest::RefillWindow(consumer, bytes) => {
                self.consumers.refill_window(consumer, bytes);
                if !self.discovery.is_connected() {
                    return;
                }
            }
            _ => {}
        }
        self.submit(queue, request, reply_to);
    }

    fn publish(
        &mut self,
        queue: QueueId,
        batch: Batch,
        source: Source,
        leadership: Option<Leadership>,
        reply_to: ReplyTo,
    ) {
        // The queue has ended with its node since the message was routed. A nack would make the publisher repeat it to all others.
        if source.is_client()
            && !self.is_replicated()
            && !self.discovery.is_connected()
            && self.shared.topology().queue_by_id(queue).is_none()
        {
            self.shared.failures.count_refused_by(RefusalReason::QueueDeleted, queue, batch.count.into());
            return reply_to.report_gone(queue, batch);
        }
        // Groups store every message.
        let batch = if self.is_replicated() { batch.into_persistent() } else { batch };
        self.submit(queue, QueueRequest::Publish { batch, source, leadership }, reply_to);
    }

    /// The prefetch limit shared by the channel's consumers has capacity again or has changed.
    fn resume(&mut self, queue: QueueId, consumer: ConsumerId) {
        let has_leader = self.discovery.has_leader();
        // The server may have cancelled the consumer, and its client does not know that yet.
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        let limit = attached.take_changed_prefetch();
        if !has_leader {
            // Withheld deliveries will be repeated, and the next leader gets the limit with the consumer.
            return;
        }
        attached.deliver_withheld();
        let credit = attached.take_turn();
        if let Some(prefetch) = limit {
            self.submit(queue, QueueRequest::SetPrefetch(consumer, prefetch), ReplyTo::None);
        }
        self.grant(queue, credit.map(|credit| (consumer, credit)));
    }

    /// Sends credits that last only for this attempt.
    pub(super) fn grant(&mut self, queue: QueueId, credits: impl IntoIterator<Item = (ConsumerId, Credit)>) {
        for (consumer, credit) in credits {
            self.submit(queue, QueueRequest::SetCredit(consumer, credit), ReplyTo::None);
        }
    }

    /// Settles the deliveries of a consumer that its client will not settle: its surplus, and those with `no_ack`.
    pub(super) fn settle_for_client(&mut self, consumer: ConsumerId) {
        if let Some(attached) = self.consumers.get_mut(consumer).filter(|attached| attached.has_surplus()) {
            let queue = attached.queue;
            if attached.state == ConsumerState::Active {
                attached.count_withheld();
                // First, or the server would deliver the same messages again.
                let credits = self.consumers.end_turns_beside(consumer);
                self.grant(queue, credits);
            }
            self.requeue_withheld(consumer);
        }
        self.acknowledge_arrived(consumer);
    }

    pub(super) fn settle(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        kind: Settlement,
        ranges: Vec<SeqRange>,
    ) {
        self.forward(queue, QueueRequest::Settle { consumer, kind, ranges }, ReplyTo::None);
    }

    /// Cancels a consumer. Deliveries in flight reach its client if that waits for the end and has prefetch
    /// capacity; otherwise they are requeued.
    pub(super) fn cancel(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        request: QueueRequest,
        reply_to: ReplyTo,
    ) {
        let is_gone = matches!(reply_to, ReplyTo::None);
        if let Some(attached) = self.consumers.get_mut(consumer)
            && attached.state != ConsumerState::Cancelled
        {
            attached.set_state(if is_gone { ConsumerState::Cancelled } else { ConsumerState::Suspended });
            if !is_gone && attached.has_withheld() {
                // Suspend the consumer first. Otherwise the requeued messages could be delivered to it again,
                // or after newer ones.
                self.end_consumer(queue, consumer, QueueRequest::Suspend(consumer), ReplyTo::None);
            }
        }
        self.acknowledge_arrived(consumer);
        self.requeue_withheld(consumer);
        self.end_consumer(queue, consumer, request, reply_to);
    }

    /// Acknowledges the messages that were passed to a client with `no_ack`.
    fn acknowledge_arrived(&mut self, consumer: ConsumerId) {
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        let (queue, ranges) = (attached.queue, attached.take_arrived());
        if !ranges.is_empty() {
            self.settle(queue, consumer, Settlement::Ack, ranges);
        }
    }

    /// Requeues messages that the consumer's client will not receive.
    pub(super) fn requeue_withheld(&mut self, consumer: ConsumerId) {
        // A client may still suspend or cancel a consumer that the server has cancelled.
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        let queue = attached.queue;
        for (kind, ranges) in attached.take_withheld() {
            self.settle(queue, consumer, kind, ranges);
        }
    }

    /// Ends a consumer. Without a server nothing needs to be sent, because the consumer will not be restored
    /// on the next one.
    fn end_consumer(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        operation: QueueRequest,
        reply_to: ReplyTo,
    ) {
        let pending = PendingRequest::new(queue, operation, reply_to);
        if self.discovery.has_leader() {
            return self.in_flight.push(pending);
        }
        self.fail_all(|pending| pending.request.started_consumer() == Some(consumer));
        self.fail(pending);
    }

    fn submit(&mut self, queue: QueueId, operation: QueueRequest, reply_to: ReplyTo) {
        let pending = PendingRequest::new(queue, operation, reply_to);
        if self.rejects(&pending) {
            self.fail(pending);
        } else if self.must_set_aside(&pending) {
            pending.set_aside();
        } else {
            self.in_flight.push(pending);
        }
    }

    /// Repeats a request that is not numbered permanently.
    pub(super) fn request_again(&mut self, pending: PendingRequest) {
        match &pending.request {
            // Consumers and their deliveries are restored with their current values.
            QueueRequest::RefillWindow(..)
            | QueueRequest::Noop
            | QueueRequest::SetCredit(..)
            | QueueRequest::SetPrefetch(..)
            | QueueRequest::RecoverDeliveries { .. } => {}
            QueueRequest::Suspend(_) | QueueRequest::Cancel(_) | QueueRequest::ConsumerLost(_) => {
                self.fail(pending);
            }
            QueueRequest::Consume(spec) if spec.is_recovered => {}
            // The consumer was cancelled before the server replied.
            operation if operation.started_consumer().is_some_and(|id| !self.consumers.is_requested(id)) => {
                self.fail(pending);
            }
            _ if pending.is_abandoned() => self.fail(pending),
            _ => self.in_flight.push(pending),
        }
    }
}
