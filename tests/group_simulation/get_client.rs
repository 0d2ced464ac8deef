//! A client that gets single messages and sometimes purges a queue.

use tokio::sync::oneshot;

use super::clients::{
    Broker, Client, ClientContext, Connection, ConnectionState, PendingSettlements, note_delivery,
};
use super::cluster::SimulatedCluster;
use super::history::Observation;
use super::random::Random;
use crate::broker::channel::unacked::Settlement;
use crate::broker::ids::QueueId;
use crate::broker::queue::{BASIC_GET_CONSUMER, GetReply};
use crate::node::inputs::ShardInput;
use crate::node::queues::requests::{QueueRequest, QueueResponse, ReplyTo};

/// Set in the consumer ID of messages from `basic.get`, to distinguish them from deliveries.
const GET_FLAG: u64 = 1 << 62;

pub(super) struct GetClient {
    pause_us: u64,
    purges_per_mille: u64,
    connection: Option<Connection>,
    pending: Option<PendingRequest>,
    held: Vec<(QueueId, u64)>,
    settlements: PendingSettlements,
    fetched: u64,
    random: Random,
}

enum PendingRequest {
    Get(QueueId, oneshot::Receiver<QueueResponse>),
    Purge(QueueId, oneshot::Receiver<QueueResponse>),
}

impl GetClient {
    pub(super) fn new(mut random: Random) -> Self {
        Self {
            pause_us: random.skewed(20_000, 2_000_000),
            purges_per_mille: if random.per_mille(150) { random.below(50) } else { 0 },
            connection: None,
            pending: None,
            held: Vec::new(),
            settlements: PendingSettlements::default(),
            fetched: 0,
            random,
        }
    }

    fn send_request<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) {
        let Some(connection) = &self.connection else { return };
        let Some(queue) = self.random.pick(&context.queues) else { return };
        if self.random.per_mille(self.purges_per_mille) {
            let (reply, answer) = oneshot::channel();
            context.history.record(cluster.now_us, Observation::PurgeStarted(queue));
            connection.send(
                cluster,
                queue,
                ShardInput::Request(queue, QueueRequest::Purge, ReplyTo::Requester(reply)),
            );
            self.pending = Some(PendingRequest::Purge(queue, answer));
        } else {
            let (reply, answer) = oneshot::channel();
            connection.send(
                cluster,
                queue,
                ShardInput::Request(queue, QueueRequest::Get { no_ack: false }, ReplyTo::Requester(reply)),
            );
            self.pending = Some(PendingRequest::Get(queue, answer));
        }
    }

    /// Handles the response if it has arrived. A purge without a response may still happen, so the history
    /// keeps it open.
    fn receive(&mut self, now_us: u64, context: &mut ClientContext) {
        use oneshot::error::TryRecvError::Empty;
        match self.pending.take() {
            None => {}
            Some(PendingRequest::Get(queue, mut answer)) => match answer.try_recv() {
                Ok(QueueResponse::Get(Some(GetReply::Message { seq, record, redelivered, .. }))) => {
                    self.fetched += 1;
                    let connection = self.connection.as_ref().map_or(0, |connection| connection.number);
                    // Each get counts as a separate consumer, because there is no order between them.
                    let consumer = GET_FLAG | connection << 24 | self.fetched;
                    // The time at which the leader sent it is unknown, but earlier than now.
                    note_delivery(now_us, context, (queue, seq), &record, (consumer, 0), redelivered);
                    self.held.push((queue, seq));
                }
                Ok(_) => {}
                Err(Empty) => self.pending = Some(PendingRequest::Get(queue, answer)),
                Err(_) => {}
            },
            Some(PendingRequest::Purge(queue, mut answer)) => match answer.try_recv() {
                Ok(QueueResponse::Purge(Some(_))) => {
                    context.history.record(now_us, Observation::PurgeFinished(queue));
                }
                Err(Empty) => self.pending = Some(PendingRequest::Purge(queue, answer)),
                Ok(_) | Err(_) => {}
            },
        }
    }

    fn settle<P: Broker>(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) {
        let Some(connection) = &self.connection else { return };
        self.settlements.check(cluster, connection.node, context);
        for (queue, seq) in std::mem::take(&mut self.held) {
            let (ranges, is_acked) = (vec![(seq, 1)], context.is_draining || self.random.per_mille(700));
            let command = if is_acked {
                QueueRequest::Settle { consumer: BASIC_GET_CONSUMER, kind: Settlement::Ack, ranges }
            } else {
                QueueRequest::Settle { consumer: BASIC_GET_CONSUMER, kind: Settlement::Requeue, ranges }
            };
            if is_acked {
                self.settlements.sent(cluster.now_us, (queue, seq), context);
            }
            connection.send(cluster, queue, ShardInput::Request(queue, command, ReplyTo::None));
        }
    }

    fn detach(&mut self) {
        self.connection = None;
        self.pending = None;
        self.held.clear();
        self.settlements.forget();
    }
}

impl<P: Broker> Client<P> for GetClient {
    fn act(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) -> u64 {
        match self.connection.as_ref().map(|connection| connection.state(cluster)) {
            None => self.connection = context.connect(cluster, &mut self.random),
            Some(ConnectionState::Lost) => self.detach(),
            Some(ConnectionState::Paused) => {}
            Some(ConnectionState::Up) => {
                self.receive(cluster.now_us, context);
                self.settle(cluster, context);
                if self.pending.is_none() && !context.is_draining {
                    self.send_request(cluster, context);
                }
            }
        }
        self.random.skewed(self.pause_us / 4 + 1, self.pause_us * 2)
    }

    fn is_done(&self) -> bool {
        self.pending.is_none() && self.held.is_empty()
    }

    fn pending_work(&self) -> Option<String> {
        (!Client::<P>::is_done(self)).then(|| {
            format!("get client: request pending {}, unsettled {:?}", self.pending.is_some(), self.held)
        })
    }
}
