//! Handles responses from the server.

use super::QueueClient;
use super::consumers::ConsumerState;
use super::in_flight::{PendingRequest, ReplyHandle};
use crate::broker::arguments::describe_object;
use crate::broker::ids::QueueId;
use crate::broker::queue::{BASIC_GET_CONSUMER, Delivery, GetReply};
use crate::node::cluster::queue_requests::{Operation, OperationReply, Response, ResponseBatch, SettleKind};
use crate::node::inputs::{ClientInput, ReplyTo};
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

impl QueueClient {
    /// Ignores responses to earlier attempts, because their requests were repeated.
    pub(super) fn handle_responses(&mut self, batch: ResponseBatch) {
        for response in batch.responses {
            let is_current = batch.session == self.session && batch.attempt == self.attempt;
            if !is_current || !self.is_connected {
                return;
            }
            self.handle_response(response);
        }
    }

    fn handle_response(&mut self, response: Response) {
        if !matches!(response, Response::NotLeader | Response::ResendFrom(_)) {
            self.leader_responded();
        }
        match response {
            Response::Rejected(number, positions) => {
                if let Some(PendingRequest {
                    reply: ReplyHandle::Publish(.., rejected) | ReplyHandle::Commit(.., rejected),
                    ..
                }) = self.in_flight.get_mut(number)
                {
                    *rejected = positions;
                }
            }
            Response::Done(first, last) | Response::PublishesDone(first, last) => {
                for pending in self.in_flight.take_range(first, last) {
                    self.complete(pending);
                }
            }
            Response::Reply(number, reply) => self.handle_reply(number, reply),
            Response::Deliver(delivery) => self.deliver(delivery),
            Response::StreamPosition(id, offset) => {
                if let Some(attached) = self.consumers.get_mut(id) {
                    attached.continue_at(offset);
                }
            }
            Response::ConsumerCancelled(id) => {
                self.requeue_withheld(id);
                if let Some(attached) = self.consumers.remove(id) {
                    attached.client.mailbox.push(ClientInput::ConsumerCancelled(id));
                }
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
        let Some(attached) = self.consumers.get_mut(consumer) else { return };
        if is_replicated && attached.needs_ack() {
            self.unacked.add(attached.queue, consumer, delivery.entries.iter().map(|entry| entry.seq));
        }
        attached.deliver(delivery);
        if matches!(attached.state, ConsumerState::Suspended | ConsumerState::Cancelled) {
            // The client never receives these messages, so it cannot settle them.
            self.requeue_withheld(consumer);
        }
    }

    fn complete(&mut self, pending: PendingRequest) {
        self.remove_cancelled_consumer(&pending);
        let queue = pending.request.queue;
        match pending.reply {
            ReplyHandle::Publish(reply_to, count, rejected) => report_outcome(reply_to, count, &rejected),
            ReplyHandle::Commit(part, rejected) if rejected.is_empty() => part.done(),
            ReplyHandle::Commit(part, _) => part.fail(self.queue_full_error(queue)),
            // There is no reply to send, or dropping the channel reports the failure.
            _ => {}
        }
    }

    /// No deliveries follow the end of a consumer.
    pub(super) fn remove_cancelled_consumer(&mut self, pending: &PendingRequest) {
        if let Operation::Cancel(consumer) = pending.request.operation {
            self.consumers.remove(consumer);
        }
    }

    fn queue_full_error(&self, queue: QueueId) -> AmqpError {
        let topology = self.shared.topology();
        let queue = topology.queue_by_id(queue);
        let queue =
            queue.map_or_else(String::new, |queue| describe_object("queue", &queue.name, &queue.vhost));
        let text = format!("cannot commit: {queue} is full and rejects publishes");
        AmqpError::channel(ReplyCode::PreconditionFailed, text)
    }

    fn handle_reply(&mut self, number: u64, reply: OperationReply) {
        let Some(pending) = self.in_flight.get_mut(number) else { return };
        let queue = pending.request.queue;
        // The client may be gone. The cases in which this matters are handled.
        match (std::mem::replace(&mut pending.reply, ReplyHandle::None), reply) {
            (ReplyHandle::Counts(sender), OperationReply::Counts(counts)) => drop(sender.send(counts)),
            (ReplyHandle::Unit(sender), OperationReply::Done) => drop(sender.send(())),
            (ReplyHandle::Purge(sender), OperationReply::Purge(count)) => drop(sender.send(count)),
            (ReplyHandle::Delete(sender), OperationReply::Delete(deleted)) => drop(sender.send(deleted)),
            (ReplyHandle::Consume(sender, id), OperationReply::Consume(accepted)) => {
                let is_accepted = accepted.is_ok();
                if !is_accepted {
                    self.consumers.remove(id);
                }
                if sender.send(accepted).is_err() && is_accepted {
                    self.cancel(queue, id, ReplyHandle::None);
                } else if let Some(attached) = self.consumers.get_mut(id) {
                    attached.activate();
                }
            }
            (ReplyHandle::Recover(id), OperationReply::Consume(Err(_))) => {
                if let Some(attached) = self.consumers.remove(id) {
                    attached.client.mailbox.push(ClientInput::ConsumerCancelled(id));
                }
            }
            (ReplyHandle::Get(sender, no_ack), OperationReply::Get(message)) => {
                let seq = match &message {
                    Some(GetReply::Message { seq, .. }) => Some(*seq),
                    Some(GetReply::Empty) | None => None,
                };
                if seq.is_some() && self.is_replicated() {
                    self.unacked.add(queue, BASIC_GET_CONSUMER, seq.into_iter());
                }
                let is_received = sender.send(message).is_ok();
                if let Some(seq) = seq.filter(|_| no_ack || !is_received) {
                    self.settle_fetched(
                        queue,
                        seq,
                        if is_received { SettleKind::Ack } else { SettleKind::Requeue },
                    );
                }
            }
            _ => {}
        }
    }
}

/// Reports the result of a publish in the same way as a shard.
pub(super) fn report_outcome(reply_to: ReplyTo, count: u32, rejected: &[(u32, u32)]) {
    match reply_to {
        ReplyTo::None => {}
        ReplyTo::Publisher(client, confirm) | ReplyTo::Transfer(client, confirm) if rejected.is_empty() => {
            client.mailbox.push(ClientInput::Confirmed(confirm, true));
        }
        ReplyTo::Publisher(client, confirm) | ReplyTo::Transfer(client, confirm) => {
            let (accepted, nacked) = confirm.split(count, rejected);
            client.mailbox.push(ClientInput::Confirmed(nacked, false));
            if !accepted.ranges.is_empty() {
                client.mailbox.push(ClientInput::Confirmed(accepted, true));
            }
        }
        // The server has dead-lettered rejected messages again or dropped them.
        ReplyTo::DeadLetters(tickets) => tickets.iter().flatten().for_each(|ticket| ticket.target_done()),
        ReplyTo::Dedup(tickets) => {
            for (position, ticket) in (0..).zip(tickets) {
                ticket.done(!contains(position, rejected));
            }
        }
    }
}

fn contains(position: u32, ranges: &[(u32, u32)]) -> bool {
    ranges.iter().any(|(first, count)| (*first..first.saturating_add(*count)).contains(&position))
}
