//! Clients of the simulated brokers. They replace client tasks and talk directly to the mailboxes of a node's
//! shards and queue clients.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::cluster::{NodeProcess, SimulatedCluster};
use super::history::{History, MessageId, Observation, Position};
use super::random::Random;
use crate::broker::batch;
use crate::broker::ids::{NodeId, QueueId};
use crate::broker::queue::ConsumerId;
use crate::node::inputs::{ClientInput, ClientLink, ShardInput};
use crate::node::mailbox::Mailbox;
use crate::node::shared::Shared;

/// A node that serves clients.
pub(super) trait Broker: NodeProcess {
    fn shared(&self) -> &Arc<Shared>;
    /// Returns whether all settlements of this message by clients of this node are committed.
    fn is_settled(&self, position: Position) -> bool;
}

/// A client's connection to a node.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) number: u64,
    pub(super) node: NodeId,
    run: u64,
    pub(super) shared: Arc<Shared>,
    pub(super) link: Arc<ClientLink>,
}

/// State shared by all clients.
pub(super) struct ClientContext {
    pub(super) history: History,
    pub(super) queues: Vec<QueueId>,
    /// When leaders sent messages that have not arrived yet, by consumer and sequence number, oldest first.
    pub(super) emitted: BTreeMap<(ConsumerId, u64), VecDeque<u64>>,
    connections: u64,
    /// Clients finish their work but start nothing new.
    pub(super) is_draining: bool,
}

impl ClientContext {
    pub(super) fn new(queues: Vec<QueueId>) -> Self {
        Self {
            history: History::default(),
            queues,
            emitted: BTreeMap::new(),
            connections: 0,
            is_draining: false,
        }
    }

    /// Returns when the leader sent a message that has just arrived at the consumer, if known.
    pub(super) fn take_emitted_us(&mut self, consumer: ConsumerId, seq: u64) -> Option<u64> {
        self.emitted.get_mut(&(consumer, seq))?.pop_front()
    }

    /// Connects to a random running node.
    pub(super) fn connect<P: Broker>(
        &mut self,
        cluster: &mut SimulatedCluster<P>,
        random: &mut Random,
    ) -> Option<Connection> {
        let up: Vec<_> = cluster.nodes.keys().copied().filter(|node| cluster.is_up(*node)).collect();
        let node = random.pick(&up).filter(|node| !cluster.is_paused(*node))?;
        let shared = Arc::clone(cluster.process(node)?.shared());
        self.connections += 1;
        let number = self.connections;
        let link = Arc::new(ClientLink { id: shared.next_id(), mailbox: Mailbox::new(usize::MAX) });
        Some(Connection { number, node, run: cluster.nodes[&node].host.run, shared, link })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionState {
    Up,
    /// The node's process is paused.
    Paused,
    Lost,
}

impl Connection {
    pub(super) fn state<P: Broker>(&self, cluster: &SimulatedCluster<P>) -> ConnectionState {
        let node =
            cluster.nodes.get(&self.node).filter(|node| node.host.run == self.run && node.process.is_some());
        match node {
            None => ConnectionState::Lost,
            Some(_) if cluster.is_paused(self.node) => ConnectionState::Paused,
            Some(_) => ConnectionState::Up,
        }
    }

    /// Sends a request to the shard of a queue. Ignored if the queue does not exist.
    pub(super) fn send<P: Broker>(
        &self,
        cluster: &mut SimulatedCluster<P>,
        queue: QueueId,
        input: ShardInput,
    ) {
        let target = self.shared.topology().queue_by_id(queue).map(|entry| entry.target());
        if let Some(target) = target {
            self.shared.shard(target).push(input);
        }
        cluster.wake(self.node);
    }

    pub(super) fn receive(&self) -> Vec<ClientInput> {
        let mut received = Vec::new();
        self.link.mailbox.take(&mut received);
        received
    }
}

/// A client program.
pub(super) trait Client<P: Broker> {
    /// Does the next step; returns the delay in microseconds until the following one.
    fn act(&mut self, cluster: &mut SimulatedCluster<P>, context: &mut ClientContext) -> u64;
    /// Returns whether the client has nothing left to do.
    fn is_done(&self) -> bool;
    /// Describes unfinished work for error messages; `None` if there is none.
    fn pending_work(&self) -> Option<String>;
}

/// Acknowledgements that are not known to be committed.
#[derive(Debug, Default)]
pub(super) struct PendingSettlements(Vec<Position>);

impl PendingSettlements {
    pub(super) fn sent(&mut self, now_us: u64, position: Position, context: &mut ClientContext) {
        context.history.record(now_us, Observation::AckSent(position));
        self.0.push(position);
    }

    /// Records the acknowledgements that have been committed since the last call.
    pub(super) fn check<P: Broker>(
        &mut self,
        cluster: &mut SimulatedCluster<P>,
        node: NodeId,
        context: &mut ClientContext,
    ) {
        let now_us = cluster.now_us;
        let Some(process) = cluster.process(node) else { return };
        self.0.retain(|position| {
            let is_safe = process.is_settled(*position);
            if is_safe {
                context.history.record(now_us, Observation::AckCommitted(*position));
            }
            !is_safe
        });
    }

    /// Drops all entries after the connection was lost, because their outcome is unknown.
    pub(super) fn forget(&mut self) {
        self.0.clear();
    }
}

/// Returns the message ID in a record, and the length of the record.
pub(super) fn message_of(record: &[u8]) -> (Option<MessageId>, usize) {
    let Some((message, length)) = batch::read(record) else { return (None, record.len()) };
    (MessageId::of_body(message.body), length)
}

/// Records the delivery of a message to `consumer`; `emitted_us` is the time at which the leader sent it.
pub(super) fn note_delivery(
    now_us: u64,
    context: &mut ClientContext,
    position: Position,
    record: &[u8],
    (consumer, emitted_us): (ConsumerId, u64),
    redelivered: bool,
) {
    // An invalid body is reported as a message that was never sent.
    let unknown = MessageId { publisher: u32::MAX, number: 0, attempt: 0 };
    let message = message_of(record).0.unwrap_or(unknown);
    let redelivered = redelivered || batch::read(record).is_some_and(|(message, _)| message.may_be_duplicate);
    context
        .history
        .record(now_us, Observation::Delivered { message, position, consumer, emitted_us, redelivered });
}
