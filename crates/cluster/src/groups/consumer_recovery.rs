//! Recovery of consumers after a change of leader.
//!
//! Existing consumers register again through their nodes, which also report the deliveries that their clients
//! still have. New consumers wait until all connected nodes have done so or a timeout has passed, so that an
//! exclusive consumer keeps its queue. Deliveries wait in the same way, so that clients do not receive a message
//! that another one is processing. Their timeout is shorter, because no client receives anything before.
//!
//! The recovery also lasts until the leader has a lease. A firewall can make the others elect a new leader while the former
//! one still delivers. If the queues began to work then, deliveries would pile up until the lease, and reach the clients as one
//! burst above their rate limit.

use std::collections::BTreeSet;

use warren_broker::ids::{NodeId, QueueId};
use warren_broker::queue::{ConsumerId, QueueCommand};
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::QueueRequest;

use crate::queue_server::remote_sessions::RemoteSessions;

/// Maximum time for nodes to register their consumers again.
pub(super) const RECOVERY_TIMEOUT_MS: u64 = 5_000;
/// Maximum time for nodes to report the deliveries that their clients still have.
pub(super) const DELIVERY_TIMEOUT_MS: u64 = 1_000;

/// Nodes whose consumers are still missing, and the inputs that wait for them.
#[derive(Debug)]
pub(super) struct ConsumerRecovery {
    deadline_ms: u64,
    /// When the queues start to deliver; `None` after that.
    deliver_at_ms: Option<u64>,
    /// A backup has held all requests in the last round.
    was_held: bool,
    nodes: BTreeSet<NodeId>,
    delayed: Vec<ShardInput>,
    /// IDs of the delayed consumers. Later inputs for them are delayed, too.
    delayed_consumers: BTreeSet<ConsumerId>,
}

impl ConsumerRecovery {
    /// Starts the recovery after a change of leader. `nodes` may have had consumers.
    pub(super) fn new(nodes: BTreeSet<NodeId>, now_ms: u64) -> Self {
        let (delayed, delayed_consumers) = Default::default();
        let deliver_at_ms = Some(now_ms + DELIVERY_TIMEOUT_MS);
        let deadline_ms = now_ms + RECOVERY_TIMEOUT_MS;
        Self { deadline_ms, deliver_at_ms, was_held: false, nodes, delayed, delayed_consumers }
    }

    /// The barrier of a backup also keeps the reports back, so the timeouts begin at its end. Otherwise the messages of
    /// healthy consumers would be delivered a second time.
    pub(super) fn follow_hold(&mut self, is_held: bool, now_ms: u64) {
        if std::mem::replace(&mut self.was_held, is_held) || is_held {
            self.deadline_ms = now_ms + RECOVERY_TIMEOUT_MS;
            self.deliver_at_ms = self.deliver_at_ms.map(|_| now_ms + DELIVERY_TIMEOUT_MS);
        }
    }

    pub(super) fn deadline_ms(&self) -> u64 {
        self.deliver_at_ms.unwrap_or(self.deadline_ms)
    }

    /// Returns whether deliveries wait for the reports of other nodes.
    pub(super) fn are_deliveries_waiting(&self) -> bool {
        self.deliver_at_ms.is_some()
    }

    /// Lets deliveries start after their timeout, although a node has not reported. Returns the delayed purges then,
    /// and otherwise `None`. They must not run after newer purges, whose clients rely on keeping later messages.
    pub(super) fn start_deliveries(&mut self, now_ms: u64) -> Option<Vec<ShardInput>> {
        self.deliver_at_ms.take_if(|at_ms| *at_ms <= now_ms)?;
        Some(self.delayed.extract_if(.., |input| is_purge(input)).collect())
    }

    /// Handles a lost link: the node's consumers are not waited for.
    pub(super) fn node_down(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Returns whether all nodes have registered their consumers, or the timeout has passed.
    pub(super) fn is_complete(&mut self, sessions: &RemoteSessions, now_ms: u64) -> bool {
        self.nodes.retain(|node| !sessions.are_consumers_recovered(*node));
        self.nodes.is_empty() || now_ms >= self.deadline_ms
    }

    /// Holds back inputs that must wait for the recovery. Returns all others.
    pub(super) fn delay(&mut self, input: ShardInput) -> Option<ShardInput> {
        let ShardInput::Request(_, request, _) = &input else { return Some(input) };
        let must_wait = match request {
            QueueRequest::Consume(spec) if !spec.is_recovered => {
                self.delayed_consumers.insert(spec.id);
                true
            }
            QueueRequest::Suspend(consumer)
            | QueueRequest::Cancel(consumer)
            | QueueRequest::ConsumerLost(consumer)
            | QueueRequest::RefillWindow(consumer, _)
            | QueueRequest::SetCredit(consumer, _)
            | QueueRequest::SetPrefetch(consumer, _) => self.delayed_consumers.contains(consumer),
            // Until the clients' nodes have reported, delivered messages look ready. A purge would delete them,
            // although it must leave unacknowledged messages alone, and a later requeue would find nothing.
            QueueRequest::Purge => self.are_deliveries_waiting(),
            // The queue is in use if its consumers return.
            QueueRequest::Delete(condition) => condition.if_unused,
            _ => false,
        };
        if must_wait {
            self.delayed.push(input);
            return None;
        }
        Some(input)
    }

    /// Ends the recovery. Returns a notification for each queue, then the delayed inputs.
    pub(super) fn finish(self, queues: Vec<QueueId>) -> impl Iterator<Item = ShardInput> {
        debug_assert!(
            self.are_deliveries_waiting() || !self.delayed.iter().any(is_purge),
            "a delayed purge must not run after those that came when deliveries had started"
        );
        let commands = |queue| {
            [QueueCommand::ConsumersRecovered, QueueCommand::DeliveriesRecovered]
                .map(|command| ShardInput::Command(queue, command))
        };
        queues.into_iter().flat_map(commands).chain(self.delayed)
    }
}

fn is_purge(input: &ShardInput) -> bool {
    matches!(input, ShardInput::Request(_, QueueRequest::Purge, _))
}
