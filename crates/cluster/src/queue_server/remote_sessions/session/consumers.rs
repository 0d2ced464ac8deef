//! Consumers of a session and their unsettled deliveries. Both end with the attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Context;

use warren_broker::channel::unacked::Settlement;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::queue::{CommitSettlement, ConsumerId, Delivery, GetReply, SeqRange};
use warren_node::base::commit::Commit;
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::{PendingResponse, QueueRequest, QueueResponse, ReplyTo};

use super::{ShardRequest, ToShard};
use crate::queue_server::remote_sessions::UnackedDeliveries;

#[derive(Debug, Default)]
pub(super) struct SessionConsumers {
    by_id: BTreeMap<ConsumerId, QueueId>,
    unacked: UnackedDeliveries,
    shutdown: Shutdown,
    /// Gets of an ended attempt. The messages that they receive are requeued.
    orphaned_gets: Vec<ShardRequest>,
}

/// Cleanup of an attempt that has ended.
#[derive(Debug, Default)]
enum Shutdown {
    #[default]
    None,
    Requested,
    /// After these responses, its consumers receive no more messages.
    Suspending(Vec<PendingResponse>),
}

impl Shutdown {
    fn can_continue(&mut self, has_arrived: impl FnMut(&mut PendingResponse) -> bool) -> bool {
        match self {
            Self::None => false,
            Self::Requested => true,
            Self::Suspending(responses) => responses.iter_mut().all(has_arrived),
        }
    }
}

impl SessionConsumers {
    pub(super) fn add(&mut self, consumer: ConsumerId, queue: QueueId) {
        self.by_id.insert(consumer, queue);
    }

    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        self.by_id.remove(&consumer);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn queues(&self) -> BTreeSet<QueueId> {
        self.by_id.values().copied().collect()
    }

    /// Records a delivery. Returns whether it must be sent to the session.
    pub(super) fn record_delivery(&mut self, delivery: &Delivery) -> bool {
        let Some(queue) = self.by_id.get(&delivery.consumer) else {
            debug_unreachable!("a shard sends the last deliveries of a consumer before it reports its end");
            return false;
        };
        self.unacked.add(*queue, delivery.consumer, delivery.entries.iter().map(|entry| entry.seq));
        matches!(self.shutdown, Shutdown::None)
    }

    /// Records the message of a `basic.get`, and returns the ID under which the session must settle it.
    ///
    /// The end of an attempt returns its messages, and another client of the same node may fetch them again. If all gets
    /// had one ID, the former holder could then commit or requeue that client's delivery. So the ID is the number of the
    /// attempt. No consumer has it, because the highest bits of a consumer's ID are its node.
    pub(super) fn record_get(&mut self, queue: QueueId, seq: u64, attempt: u64) -> ConsumerId {
        self.unacked.add(queue, attempt, std::iter::once(seq));
        attempt
    }

    /// Takes over deliveries of the previous leader.
    pub(super) fn recover(&mut self, queue: QueueId, consumer: ConsumerId, ranges: &[SeqRange]) {
        self.unacked.add_ranges(queue, consumer, ranges);
    }

    /// Takes the messages that a request settles as deliveries of the previous leader.
    ///
    /// A settlement that was in flight when the leader changed is repeated before the report of the deliveries, and its
    /// messages are not in that report. Without this step a commit would be refused, a stream would repeat acknowledged
    /// messages, and a requeued one would skip its retry delay.
    pub(super) fn recover_settled(&mut self, queue: QueueId, request: &QueueRequest, send: ToShard<'_>) {
        let mut recover = |queue, consumer, settled: &[SeqRange]| {
            let (_, ranges) = self.unacked.remove(queue, consumer, settled.to_vec());
            self.unacked.add_ranges(queue, consumer, settled);
            send(ShardInput::Request(
                queue,
                QueueRequest::RecoverDeliveries { consumer, ranges },
                ReplyTo::None,
            ));
        };
        match request {
            QueueRequest::Settle { consumer, ranges, .. } => recover(queue, *consumer, ranges),
            QueueRequest::Commit(commit) => {
                for (queue, settlement) in commit.settlements() {
                    settlement.consumer.into_iter().for_each(|id| recover(queue, id, &settlement.ranges));
                }
            }
            _ => {}
        }
    }

    /// Settles the deliveries that the consumer holds, and returns the others.
    pub(super) fn settle(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        kind: Settlement,
        ranges: Vec<SeqRange>,
        send: ToShard<'_>,
    ) -> Vec<SeqRange> {
        let (held, others) = self.unacked.remove(queue, consumer, ranges);
        if !held.is_empty() {
            send(settlement(queue, consumer, kind, held));
        }
        others
    }

    /// Separates the settlements of messages that the commit's consumers do not hold here. The others belong to the
    /// commit from now on, which settles or requeues them, so the end of the attempt must not requeue them too.
    pub(super) fn find_holders(&mut self, commit: &mut Commit) {
        for (queue, part) in &mut commit.parts {
            for CommitSettlement { consumer, kind, ranges, is_named } in std::mem::take(&mut part.settlements)
            {
                let (held, others) = match consumer {
                    Some(consumer) => self.unacked.remove(*queue, consumer, ranges),
                    None => (Vec::new(), ranges),
                };
                if let Some(consumer) = consumer.filter(|_| commit.is_check && !held.is_empty()) {
                    self.unacked.add_ranges(*queue, consumer, &held);
                }
                let both = [(consumer, held), (None, others)].into_iter().filter(|(_, it)| !it.is_empty());
                part.settlements.extend(both.map(|(consumer, ranges)| CommitSettlement {
                    consumer,
                    kind,
                    ranges,
                    is_named,
                }));
            }
        }
    }

    /// Requests the cleanup of an ended attempt, with its unanswered requests.
    pub(super) fn end_attempt(&mut self, requests: impl Iterator<Item = ShardRequest>) {
        self.orphaned_gets.extend(requests.filter(ShardRequest::receives_message));
        if matches!(self.shutdown, Shutdown::None) && !(self.by_id.is_empty() && self.unacked.is_empty()) {
            self.shutdown = Shutdown::Requested;
        }
    }

    /// Requeues messages received by gets of earlier attempts.
    pub(super) fn return_orphaned_gets(&mut self, send: ToShard<'_>) {
        for ShardRequest { queue, mut response, .. } in
            self.orphaned_gets.extract_if(.., |request| request.is_answered())
        {
            if let Some(QueueResponse::Get(Some(GetReply::Message { consumer, seq, .. }))) = response.get() {
                send(settlement(queue, consumer, Settlement::Withdraw, vec![(seq, 1)]));
            }
        }
    }

    /// Continues the cleanup of an ended attempt. Consumers are suspended first, then their messages are
    /// requeued, and only then are the consumers cancelled. Otherwise other consumers would receive newer
    /// messages before the requeued ones.
    pub(super) fn suspend_if_ended(&mut self, send: ToShard<'_>) {
        if matches!(self.shutdown, Shutdown::Requested) {
            let suspend = |(consumer, queue): (&ConsumerId, &QueueId)| {
                let (reply_to, response) = ReplyTo::requester();
                send(ShardInput::Request(*queue, QueueRequest::Suspend(*consumer), reply_to));
                response
            };
            self.shutdown = Shutdown::Suspending(self.by_id.iter().map(suspend).collect());
        }
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        !matches!(self.shutdown, Shutdown::None)
    }

    /// Returns whether the next step of the cleanup is possible.
    pub(super) fn can_continue_shutdown(&mut self) -> bool {
        self.shutdown.can_continue(|response| response.get().is_some())
    }

    /// Completes the cleanup. All deliveries from before the suspension must have been recorded.
    pub(super) fn finish_shutdown(&mut self, send: ToShard<'_>) {
        for ((queue, consumer), ranges) in self.unacked.take() {
            send(settlement(queue, consumer, Settlement::Withdraw, ranges));
        }
        for (consumer, queue) in std::mem::take(&mut self.by_id) {
            send(ShardInput::Request(queue, QueueRequest::ConsumerLost(consumer), ReplyTo::None));
        }
        self.shutdown = Shutdown::None;
    }

    pub(super) fn wants_round(&mut self) -> bool {
        self.orphaned_gets.iter_mut().any(ShardRequest::is_answered) || self.can_continue_shutdown()
    }

    /// Like [`Self::wants_round`], and wakes the task when the result changes.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        let mut is_ready = false;
        for request in &mut self.orphaned_gets {
            is_ready |= request.response.poll(cx).is_ready();
        }
        is_ready | self.shutdown.can_continue(|response| response.poll(cx).is_ready())
    }
}

fn settlement(queue: QueueId, consumer: ConsumerId, kind: Settlement, ranges: Vec<SeqRange>) -> ShardInput {
    ShardInput::Request(queue, QueueRequest::Settle { consumer, kind, ranges }, ReplyTo::None)
}
