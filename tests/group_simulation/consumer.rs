//! Consumers that acknowledge, requeue and reject messages, and sometimes cancel and start again.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::clients::{
    Broker, Client, ClientContext, Connection, ConnectionState, PendingSettlements, note_delivery,
};
use super::cluster::SimulatedCluster;
use super::history::Observation;
use super::random::Random;
use crate::broker::channel::unacked::Settlement;
use crate::broker::ids::QueueId;
use crate::broker::queue::{ConsumerId, ConsumerSpec, Delivery, SeqRange};
use crate::node::inputs::{ClientInput, ShardInput};
use crate::node::queues::requests::{QueueRequest, QueueResponse, ReplyTo};

pub(super) struct Consumer {
    queue: QueueId,
    prefetch: u16,
    no_ack: bool,
    pause_us: u64,
    /// Chances of requeueing or failing a message, rejecting it, and cancelling the consumer.
    requeues_per_mille: u64,
    rejects_per_mille: u64,
    cancels_per_mille: u64,
    subscription: Option<Subscription>,
    held: VecDeque<u64>,
    settlements: PendingSettlements,
    random: Random,
}

struct Subscription {
    connection: Connection,
    id: ConsumerId,
    reply: Option<oneshot::Receiver<QueueResponse>>,
    /// Set while the consumer is being cancelled; answered when no more deliveries will follow.
    suspended: Option<oneshot::Receiver<QueueResponse>>,
}

impl Consumer {
    pub(super) fn new(queue: QueueId, mut random: Random) -> Self {
        Self {
            queue,
            prefetch: u16::try_from(random.skewed(1, 100)).unwrap(),
            no_ack: random.per_mille(200),
            pause_us: random.skewed(2_000, 500_000),
            rejects_per_mille: random.below(60),
            requeues_per_mille: random.below(150),
            cancels_per_mille: random.below(10),
            subscription: None,
            held: VecDeque::new(),
            settlements: PendingSettlements::default(),
            random,
        }
    }

    fn subscribe<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) {
        let Some(connection) = context.connect(cluster, &mut self.random) else { return };
        let (reply, answer) = oneshot::channel();
        let id = connection.shared.next_id();
        let spec = ConsumerSpec {
            id,
            no_ack: self.no_ack,
            exclusive: false,
            prefetch: self.prefetch,
            priority: 0,
            window_bytes: 1 << 40,
            shared: Arc::default(),
            is_recovered: false,
            was_active: false,
            stream: None,
        };
        let input = ShardInput::Request(
            self.queue,
            QueueRequest::Consume(Box::new(spec)),
            ReplyTo::Consumer(Arc::clone(&connection.link), reply),
        );
        cluster.trace(|| format!("consumer {id} begins, connection {}", connection.number));
        connection.send(cluster, self.queue, input);
        self.subscription = Some(Subscription { connection, id, reply: Some(answer), suspended: None });
    }

    fn is_cancelling(&self) -> bool {
        self.subscription.as_ref().is_some_and(|subscription| subscription.suspended.is_some())
    }

    /// Forgets all state after the node was lost.
    fn detach(&mut self) {
        self.subscription = None;
        self.held.clear();
        self.settlements.forget();
    }

    fn receive<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) {
        let Some(subscription) = &mut self.subscription else { return };
        let mut is_refused = false;
        if let Some(reply) = &mut subscription.reply {
            match reply.try_recv() {
                Ok(QueueResponse::Consume(result)) => {
                    (subscription.reply, is_refused) = (None, result.is_err());
                }
                Err(oneshot::error::TryRecvError::Empty) => {}
                Ok(_) | Err(oneshot::error::TryRecvError::Closed) => is_refused = true,
            }
        }
        let id = subscription.id;
        for input in subscription.connection.receive() {
            match input {
                ClientInput::Deliver(delivery) if delivery.consumer == id => {
                    self.receive_delivery(cluster.now_us, &delivery, context);
                }
                ClientInput::ConsumerCancelled(consumer) => is_refused |= consumer == id,
                _ => {}
            }
        }
        if is_refused {
            self.start_cancel(cluster);
        }
    }

    fn receive_delivery(&mut self, now_us: u64, delivery: &Delivery, context: &mut ClientContext) {
        // Consumer IDs are unique per node and run only, so the history uses the connection number.
        let subscription = self.subscription.as_ref();
        let consumer = subscription.map_or(0, |subscription| subscription.connection.number);
        for entry in &delivery.entries {
            let at = usize::try_from(entry.offset).unwrap();
            let record = delivery.data.get(at..).unwrap_or_default();
            let emitted_us =
                subscription.and_then(|subscription| context.take_emitted_us(subscription.id, entry.seq));
            let given = (consumer, emitted_us.unwrap_or(now_us));
            note_delivery(now_us, context, (self.queue, entry.seq), record, given, entry.redelivered);
            if self.no_ack {
                // With automatic acknowledgement the message was removed before it was sent.
                let position = (self.queue, entry.seq);
                context.history.record(now_us, Observation::AckSent(position));
                context.history.record(now_us, Observation::AckCommitted(position));
            } else {
                self.held.push_back(entry.seq);
            }
        }
    }

    fn settle<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) {
        let Some(subscription) = &self.subscription else { return };
        self.settlements.check(cluster, subscription.connection.node, context);
        let count =
            if context.is_draining { self.held.len() } else { self.random.index(self.held.len() + 1) };
        let mut acked: Vec<SeqRange> = Vec::new();
        for _ in 0..count {
            let Some(seq) = self.held.pop_front() else { break };
            if !context.is_draining && self.random.per_mille(self.requeues_per_mille) {
                let ranges = vec![(seq, 1)];
                let command = if self.random.per_mille(500) {
                    QueueRequest::Settle { consumer: subscription.id, kind: Settlement::Requeue, ranges }
                } else {
                    QueueRequest::Settle { consumer: subscription.id, kind: Settlement::Fail, ranges }
                };
                subscription.connection.send(
                    cluster,
                    self.queue,
                    ShardInput::Request(self.queue, command, ReplyTo::None),
                );
                continue;
            }
            let has_dead_letter_queue = context.history.dead_letter_targets.contains_key(&self.queue);
            if has_dead_letter_queue && !context.is_draining && self.random.per_mille(self.rejects_per_mille)
            {
                let command = QueueRequest::Settle {
                    consumer: subscription.id,
                    kind: Settlement::Reject,
                    ranges: vec![(seq, 1)],
                };
                subscription.connection.send(
                    cluster,
                    self.queue,
                    ShardInput::Request(self.queue, command, ReplyTo::None),
                );
                continue;
            }
            self.settlements.sent(cluster.now_us, (self.queue, seq), context);
            acked.push((seq, 1));
        }
        if !acked.is_empty() {
            let command =
                QueueRequest::Settle { consumer: subscription.id, kind: Settlement::Ack, ranges: acked };
            subscription.connection.send(
                cluster,
                self.queue,
                ShardInput::Request(self.queue, command, ReplyTo::None),
            );
        }
    }

    /// Cancels the consumer in the same steps as a client task: stop deliveries, requeue unacknowledged
    /// messages, cancel.
    fn start_cancel<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>) {
        let Some(subscription) = &mut self.subscription else { return };
        let (reply, answer) = oneshot::channel();
        cluster.trace(|| format!("consumer {} ends", subscription.id));
        subscription.suspended = Some(answer);
        let input = ShardInput::Request(
            self.queue,
            QueueRequest::Suspend(subscription.id),
            ReplyTo::Requester(reply),
        );
        subscription.connection.send(cluster, self.queue, input);
    }

    fn finish_cancel<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>) {
        let Some(subscription) = &mut self.subscription else { return };
        let is_waiting = |answer: &mut oneshot::Receiver<QueueResponse>| {
            matches!(answer.try_recv(), Err(oneshot::error::TryRecvError::Empty))
        };
        if subscription.suspended.as_mut().is_some_and(is_waiting) {
            return;
        }
        let mut held: Vec<SeqRange> = self.held.iter().map(|seq| (*seq, 1)).collect();
        for input in subscription.connection.receive() {
            if let ClientInput::Deliver(delivery) = input {
                held.extend(delivery.entries.iter().map(|entry| (entry.seq, 1)));
            }
        }
        let (queue, id) = (self.queue, subscription.id);
        cluster.trace(|| format!("consumer {id} has ended, and gives ranges {held:?}"));
        if !held.is_empty() && !self.no_ack {
            let ranges = ShardInput::Request(
                queue,
                QueueRequest::Settle { consumer: id, kind: Settlement::Requeue, ranges: held },
                ReplyTo::None,
            );
            subscription.connection.send(cluster, queue, ranges);
        }
        // The response does not matter.
        let (reply, _) = oneshot::channel();
        subscription.connection.send(
            cluster,
            queue,
            ShardInput::Request(queue, QueueRequest::Cancel(id), ReplyTo::Requester(reply)),
        );
        self.detach();
    }
}

impl<P: Broker> Client<P> for Consumer {
    fn act(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) -> u64 {
        match self.subscription.as_ref().map(|subscription| subscription.connection.state(cluster)) {
            None => self.subscribe(cluster, context),
            Some(ConnectionState::Lost) => self.detach(),
            Some(ConnectionState::Paused) => {}
            Some(ConnectionState::Up) if self.is_cancelling() => self.finish_cancel(cluster),
            Some(ConnectionState::Up) => {
                self.receive(cluster, context);
                self.settle(cluster, context);
                if !self.is_cancelling()
                    && !context.is_draining
                    && self.random.per_mille(self.cancels_per_mille)
                {
                    self.start_cancel(cluster);
                }
            }
        }
        self.random.skewed(self.pause_us / 4 + 1, self.pause_us * 2)
    }

    fn is_done(&self) -> bool {
        self.held.is_empty() && !self.is_cancelling()
    }

    fn pending_work(&self) -> Option<String> {
        (!Client::<P>::is_done(self)).then(|| format!("consumer of {} holds {:?}", self.queue.0, self.held))
    }
}
