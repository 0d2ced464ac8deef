//! Server side of the sessions: used by the leader of a group, and by a node for its local shards.
//!
//! To the shard, each session looks like a client. Requests are passed on once and in the order of their
//! numbers, and the shard's answers go back to the session. This module reads no clock and never blocks.
//!
//! An **attempt** of a session ends when its link breaks. Its consumers are then cancelled and their
//! unsettled messages requeued; the next attempt restores the consumers. Completed publishes and settlements
//! remain valid: a repeated request gets a response but is not executed again.
//!
//! - `session`: a single session
//! - `session_publishes`, `dead_letters`: messages that wait for the shard
//! - `unacked`: unsettled deliveries
//! - `table`: replicated progress of the sessions

mod dead_letters;
mod session;
mod session_publishes;
pub mod table;
#[cfg(test)]
mod tests;
mod unacked;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::task::{Context, Poll};

use warren_broker::ids::{NodeId, QueueId};
use warren_node::base::inputs::ShardInput;

use crate::queue_requests::{QueueHome, RequestBatch, Response, ResponseBatch};
use session::{RemoteSession, ServerStatus};
pub(crate) use table::SessionTable;
pub(crate) use unacked::UnackedDeliveries;

/// Limit for the messages that all sessions pass on in one round; the last batch may exceed it. Their effects
/// become one log entry, which must fit into one message to the other members.
const ROUND_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Responses and the node that receives them.
pub(crate) type NodeResponses = (NodeId, ResponseBatch);

/// All sessions with a group or with the local shards, at most one per node.
#[derive(Debug)]
pub(crate) struct RemoteSessions {
    home: QueueHome,
    by_node: BTreeMap<NodeId, RemoteSession>,
    /// The node whose session last used up the budget of a round. Rounds begin with the session after it.
    last_served: NodeId,
    /// Progress of the sessions when this node became the leader.
    table: SessionTable,
    accepts_messages: bool,
    /// This node is a new leader that has delivered nothing, so it can take over deliveries.
    recovers_deliveries: bool,
}

impl RemoteSessions {
    /// Creates the sessions with the progress that the group has replicated. For local shards, the table is
    /// empty.
    pub(crate) fn new(home: QueueHome, table: SessionTable) -> Self {
        // If these nodes do not report, their sessions must log that the deliveries are lost.
        let holders = table.holders().map(|(node, record)| {
            let mut session = RemoteSession::new(home, node);
            session.reset(record.session, Some(record));
            (node, session)
        });
        Self {
            home,
            by_node: holders.collect(),
            last_served: 0,
            table,
            accepts_messages: true,
            recovers_deliveries: false,
        }
    }

    /// Receives requests of a session. [`Self::take_requests`] passes them on.
    pub(crate) fn receive(&mut self, batch: RequestBatch) {
        let (node, id) = (batch.from, batch.session);
        let session = self.by_node.entry(node).or_insert_with(|| RemoteSession::new(self.home, node));
        if session.id != id {
            session.reset(id, self.table.record(node, id));
        }
        session.receive(batch);
    }

    /// Passes executable requests to `each`, in order, up to the limit of a round. Requests wait until this
    /// node has applied the metadata that they depend on.
    pub(crate) fn take_requests(&mut self, metadata_index: u64, each: &mut dyn FnMut(ShardInput)) {
        let Self { accepts_messages, recovers_deliveries, last_served, .. } = *self;
        let server = ServerStatus { metadata_index, accepts_messages, recovers_deliveries };
        let mut budget_bytes = ROUND_BYTES_MAX;
        for nodes in [(Excluded(last_served), Unbounded), (Unbounded, Included(last_served))] {
            for (node, session) in self.by_node.range_mut(nodes) {
                let had_budget = budget_bytes > 0;
                // Also without a budget: the session may have to cancel consumers, or ask for another round.
                session.take_requests(server, &mut budget_bytes, each);
                if had_budget && budget_bytes == 0 {
                    self.last_served = *node;
                }
            }
        }
    }

    /// Returns the progress of the sessions since the last call. The shard must have reported rejected messages before.
    ///
    /// The progress must be in the same Raft entry as the effects of the requests. If only the effects were committed,
    /// the next leader would execute a repeated publish again and store it twice. If only the progress were, it would
    /// confirm a message that no queue has.
    pub(crate) fn marks(&mut self) -> Option<Vec<u8>> {
        let mut marks = Vec::new();
        for session in self.by_node.values_mut() {
            session.update_holds_since(self.recovers_deliveries);
            session.mark(&mut marks);
        }
        (!marks.is_empty()).then_some(marks)
    }

    /// Sets the log index at which all requests since the last call are durable.
    pub(crate) fn logged(&mut self, index: u64) {
        self.by_node.values_mut().for_each(|session| session.logged(index));
    }

    /// Returns the responses that can be sent when the log is synced up to this index. `has_lease` says whether
    /// the leader's lease is valid.
    pub(crate) fn take_responses(
        &mut self,
        synced: u64,
        has_lease: bool,
    ) -> impl Iterator<Item = NodeResponses> {
        self.by_node.values_mut().filter_map(move |session| session.take_responses(synced, has_lease))
    }

    /// Ends the attempt of a node's session. [`Self::take_requests`] then cancels its consumers and requeues
    /// their messages.
    pub(crate) fn node_down(&mut self, node: NodeId) {
        if let Some(session) = self.by_node.get_mut(&node) {
            session.close();
        }
    }

    /// Returns the queues in which a node has consumers.
    pub(crate) fn queues_consumed_by(&self, node: NodeId) -> BTreeSet<QueueId> {
        self.by_node.get(&node).map(RemoteSession::consumed_queues).unwrap_or_default()
    }

    /// Returns whether a node has restored all consumers from before the leader change.
    pub(crate) fn are_consumers_recovered(&self, node: NodeId) -> bool {
        self.by_node.get(&node).is_some_and(|session| session.are_consumers_recovered)
    }

    /// Sets whether clients keep the deliveries of the previous leader.
    pub(crate) fn set_recovers_deliveries(&mut self, recovers_deliveries: bool) {
        self.recovers_deliveries = recovers_deliveries;
    }

    /// Sets whether the shard accepts more messages.
    pub(crate) fn set_accepts_messages(&mut self, accepts_messages: bool) {
        if self.accepts_messages != accepts_messages {
            self.accepts_messages = accepts_messages;
            self.by_node.values_mut().for_each(|session| session.report_accepts_messages(accepts_messages));
        }
    }

    /// Returns the notifications that this node is no longer the leader.
    pub(crate) fn resign(self) -> impl Iterator<Item = NodeResponses> {
        let open_sessions = self.by_node.into_values().filter(RemoteSession::is_open);
        open_sessions.map(|session| session.response_batch(vec![Response::NotLeader]))
    }

    /// Returns whether [`Self::take_requests`] or [`Self::take_responses`] has new output without new
    /// requests.
    pub(crate) fn wants_round(&mut self) -> bool {
        self.by_node.values_mut().any(RemoteSession::wants_round)
    }

    /// Becomes ready when [`Self::wants_round`] returns true, and wakes the task then.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut poll = Poll::Pending;
        for session in self.by_node.values_mut() {
            if session.poll(cx).is_ready() {
                poll = Poll::Ready(());
            }
        }
        poll
    }
}

/// Returns the response of a node that is not the leader.
pub(crate) fn not_leader(batch: &RequestBatch) -> NodeResponses {
    let RequestBatch { session, home, attempt, .. } = *batch;
    (batch.from, ResponseBatch { session, home, attempt, responses: vec![Response::NotLeader] })
}
