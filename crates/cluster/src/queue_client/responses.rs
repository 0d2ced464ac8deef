//! Handles responses from the server.

use warren_broker::channel::unacked::Settlement;
use warren_broker::queue::{Delivery, GetReply};
use warren_node::base::commit::CommitRefusal;
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};

use super::QueueClient;
use super::in_flight::PendingRequest;
use crate::queue_requests::{Response, ResponseBatch};

impl QueueClient {
    /// Ignores responses to earlier attempts, because their requests were repeated.
    pub(super) fn handle_responses(&mut self, mut batch: ResponseBatch) {
        for response in std::mem::take(&mut batch.responses) {
            if self.sender.is_current(&batch) && self.discovery.is_connected() {
                self.handle_response(response);
            }
        }
    }

    fn handle_response(&mut self, response: Response) {
        if !matches!(response, Response::NotLeader | Response::ResendFrom(_)) {
            // The response proves that the server is the leader.
            if self.discovery.leader_confirmed() {
                self.resend_all();
            }
            self.leader_loss.end(&self.shared.resources, &self.shared.connections, self.mailbox_index);
        }
        match response {
            Response::Rejected(number, positions) => {
                if let Some(pending) = self.in_flight.get_mut(number) {
                    pending.rejected = positions;
                }
            }
            Response::Failed(number, failure) => {
                if let Some(pending) = self.in_flight.get_mut(number) {
                    pending.failure = Some(failure);
                }
            }
            Response::QueueGone(number) => {
                if let Some(pending) = self.in_flight.get_mut(number) {
                    pending.is_queue_gone = true;
                }
            }
            Response::Done(first, last) | Response::PublishesDone(first, last) => {
                self.in_flight.numbers(first, last).for_each(|number| self.complete(number));
            }
            Response::Reply(number, reply) => self.handle_reply(number, reply),
            Response::Deliver(delivery) => self.deliver(delivery),
            Response::StreamPosition(id, offset) => {
                if let Some(attached) = self.consumers.get_mut(id) {
                    attached.continue_at(offset);
                }
            }
            Response::Drained(id) => {
                if let Some(attached) = self.consumers.get_mut(id) {
                    let (queue, credit) = (attached.queue, attached.end_credit());
                    self.grant(queue, credit.map(|credit| (id, credit)));
                }
            }
            Response::ConsumerCancelled(id) => {
                self.requeue_withheld(id);
                if let Some(attached) = self.consumers.remove(id) {
                    attached.report_cancelled();
                }
            }
            Response::DeliveriesReturned => {
                self.sender.deliveries_returned();
                for ((_, consumer), _) in self.unacked.take() {
                    self.consumers.report_returned(consumer);
                }
                self.consumers.forget_active_roles();
            }
            Response::AcceptsMessages(accepts_messages) => self.server_accepts_messages = accepts_messages,
            Response::NotLeader => self.disconnect(),
            // The server missed a request, or its link was interrupted.
            Response::ResendFrom(_) => {
                self.disconnect();
                self.connect_if_up();
            }
        }
    }

    fn deliver(&mut self, delivery: Delivery) {
        let consumer = delivery.consumer;
        let is_replicated = self.is_replicated();
        // A consumer ends here without the server's answer if its request fails (`QueueClient::fail`). The
        // server requeues unacknowledged deliveries when the attempt ends.
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        if is_replicated {
            self.unacked.add(attached.queue, consumer, delivery.entries.iter().map(|entry| entry.seq));
        }
        attached.deliver(delivery);
        self.settle_for_client(consumer);
    }

    fn complete(&mut self, number: u64) {
        // The request has failed after a timeout or was set aside, or its number was sent as a `Noop`.
        let Some(mut pending) = self.in_flight.take(number) else { return };
        if let Some(batch) = pending.request.batch().filter(|_| pending.request.has_dead_letters()) {
            pending.reply.refuse_dead_letters(pending.queue, batch, &pending.rejected);
        }
        self.remove_cancelled_consumer(&pending);
        // A group answers a repeated commit without a reply, because it remembers only whether it has refused it.
        if pending.request.effective_commit().is_some() && self.is_replicated() {
            let result = pending.rejected.is_empty().then_some(()).ok_or(CommitRefusal::Forgotten);
            pending.reply.respond(QueueResponse::Commit(result));
        } else if let Some(batch) = pending.request.batch().filter(|_| pending.is_queue_gone) {
            pending.reply.report_gone(pending.queue, batch.clone());
        } else {
            pending.failure.into_iter().for_each(|failure| pending.reply.report_failure(failure));
            pending.reply.report(pending.request.result_count(), &pending.rejected);
        }
    }

    /// No deliveries follow the end of a consumer.
    pub(super) fn remove_cancelled_consumer(&mut self, pending: &PendingRequest) {
        if let QueueRequest::Cancel(consumer) | QueueRequest::ConsumerLost(consumer) = pending.request {
            self.consumers.remove(consumer);
        }
    }

    fn handle_reply(&mut self, number: u64, response: QueueResponse) {
        // The request may have failed after a timeout.
        let Some(pending) = self.in_flight.get_mut(number) else { return };
        let queue = pending.queue;
        let is_received = std::mem::take(&mut pending.reply).respond(response.clone());
        match (pending.request.clone(), response) {
            (QueueRequest::Consume(spec), QueueResponse::Consume(Err(_))) => {
                if let Some(attached) = self.consumers.remove(spec.id).filter(|_| spec.is_recovered) {
                    attached.report_cancelled();
                }
            }
            (QueueRequest::Consume(spec), _) if !spec.is_recovered => {
                if !is_received {
                    self.cancel(queue, spec.id, QueueRequest::Cancel(spec.id), ReplyTo::None);
                } else if let Some(attached) = self.consumers.get_mut(spec.id) {
                    attached.activate();
                    self.settle_for_client(spec.id);
                }
            }
            (
                QueueRequest::Get { no_ack },
                QueueResponse::Get(Some(GetReply::Message { consumer, seq, .. })),
            ) => {
                if no_ack || !is_received {
                    let kind = if is_received { Settlement::Ack } else { Settlement::Withdraw };
                    self.settle(queue, consumer, kind, vec![(seq, 1)]);
                } else if self.is_replicated() {
                    self.unacked.add(queue, consumer, std::iter::once(seq));
                }
            }
            _ => {}
        }
    }
}
