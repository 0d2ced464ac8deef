//! Passes the new requests of a session to the shard.

use std::sync::Arc;

use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::QueueId;
use warren_broker::queue::QueueCommand;
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::{QueueRequest, ReplyTo};

use super::{RemoteSession, Report, ServerStatus, ShardRequest, ToShard};
use crate::queue_requests::ForwardedRequest;

impl RemoteSession {
    pub(super) fn apply(
        &mut self,
        number: u64,
        request: ForwardedRequest,
        server: ServerStatus,
        send: ToShard<'_>,
    ) {
        let ForwardedRequest { queue, operation: mut request } = request;
        let is_believed = server.recovers_deliveries && self.report != Report::Refused;
        if is_believed {
            self.consumers.recover_settled(queue, &request, send);
        } else if server.recovers_deliveries
            && let QueueRequest::Consume(spec) = &mut request
        {
            // An earlier leader has given up on this consumer. One that is merely late for this leader keeps its place.
            spec.was_active = false;
        }
        if let QueueRequest::Settle { kind: kind @ Settlement::Unseen, .. } = &mut request
            && server.recovers_deliveries
        {
            // The former leader may have executed this request too, and have given the messages to another consumer.
            *kind = Settlement::Withdraw;
        }
        if let QueueRequest::Commit(commit) = &mut request {
            self.consumers.find_holders(commit);
            if !commit.is_check {
                self.progress.request_mark();
            }
        }
        match request {
            QueueRequest::Settle { consumer, kind, ranges } => {
                let others = self.consumers.settle(queue, consumer, kind, ranges, send);
                // Messages that the consumer does not hold were delivered before the last change of the
                // leader or link, and were requeued then. The next leader of a group still accepts their ack
                // or reject, unless another consumer has them by now. A home node ignores it, like the
                // ack of a cancelled consumer.
                let is_final = kind.is_final();
                if !others.is_empty() && is_final && !self.is_stateless() {
                    send(ShardInput::Command(queue, QueueCommand::SettleReturned(kind, others)));
                }
                self.progress.await_log(number);
            }
            // The messages have been delivered again, possibly to others.
            QueueRequest::RecoverDeliveries { .. } if !is_believed => {
                self.responses.completed.push(number);
            }
            QueueRequest::Noop => self.responses.completed.push(number),
            request if request.batch().is_some() || request.result_count() > 0 => {
                self.publish(number, queue, request, send);
            }
            request if request.has_response() => {
                let (reply_to, response) = if let QueueRequest::Consume(spec) = &request {
                    self.consumers.add(spec.id, queue);
                    ReplyTo::consumer(&self.link)
                } else {
                    ReplyTo::requester()
                };
                send(ShardInput::Request(queue, request.clone(), reply_to));
                self.shard_requests.push(ShardRequest { number, queue, request, response });
            }
            request => {
                if let QueueRequest::RecoverDeliveries { consumer, ranges } = &request {
                    self.consumers.recover(queue, *consumer, ranges);
                }
                send(ShardInput::Request(queue, request, ReplyTo::None));
                self.responses.completed.push(number);
            }
        }
    }

    fn publish(&mut self, number: u64, queue: QueueId, request: QueueRequest, send: ToShard<'_>) {
        let count = request.result_count();
        debug_assert!(count > 0, "a batch has messages");
        let first = self.publishes.begin(number, count);
        self.progress.request_mark();
        let reply_to = if request.has_dead_letters() {
            self.dead_letters.begin(number, first, 0..count, request.is_at_least_once())
        } else {
            let confirm = PendingConfirms { channel: None, ranges: vec![(first, count.into())] };
            ReplyTo::Publisher(Arc::clone(&self.link), confirm)
        };
        send(ShardInput::Request(queue, request, reply_to));
    }
}
