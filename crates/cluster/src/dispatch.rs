//! Routes messages from other nodes to the tasks that handle them.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{GroupId, METADATA_GROUP, NodeId};
use warren_node::base::refused_publishes::RefusalReason;
use warren_node::base::shared::Shared;

use super::handle::{Cluster, QueueServerInput};
use super::inputs::{GroupInput, ManagerInput, QueueClientInput};
use super::peer::{LinkState, PeerMessage};
use super::queue_requests::{QueueHome, RequestBatch, ResponseBatch};
use crate::inputs::MetadataGroupInput;
use crate::transport::PeerHandler;

/// Passes messages from other nodes to the tasks. Before the tasks run, all messages are ignored.
#[derive(Debug, Default)]
pub struct Dispatcher(OnceLock<(Arc<Shared>, Arc<Cluster>)>);

impl Dispatcher {
    /// Sets the running tasks.
    pub fn set_tasks(&self, shared: &Arc<Shared>, cluster: &Arc<Cluster>) {
        // Later calls have no effect.
        let _ = self.0.set((Arc::clone(shared), Arc::clone(cluster)));
    }

    fn tasks(&self) -> Option<(&Shared, &Cluster)> {
        self.0.get().map(|(shared, cluster)| (&**shared, &**cluster))
    }
}

impl PeerHandler for Dispatcher {
    fn message(&self, from: NodeId, message: PeerMessage) {
        let Some((shared, cluster)) = self.tasks() else { return };
        match message {
            PeerMessage::Requests(batch) => dispatch_requests(cluster, batch),
            PeerMessage::Responses(batch) => dispatch_responses(cluster, batch),
            PeerMessage::Raft(group, messages) if group != METADATA_GROUP => {
                to_group(cluster, group, GroupInput::Raft(from, messages));
            }
            PeerMessage::Snapshot(piece) if piece.group() != METADATA_GROUP => {
                to_group(cluster, piece.group(), GroupInput::Snapshot(from, piece));
            }
            PeerMessage::Leadership(groups) => {
                for (group, term) in groups {
                    dispatch_leadership(cluster, from, group, term);
                }
            }
            PeerMessage::Raft(..)
            | PeerMessage::Snapshot(_)
            | PeerMessage::Propose(..)
            | PeerMessage::ProposalRejected(..)
            | PeerMessage::MetadataProgress(_) => {
                cluster.metadata.push(MetadataGroupInput::Peer(from, message));
            }
            PeerMessage::AdminRequest(number, request) => {
                cluster.manager.push(ManagerInput::PeerRequest(from, number, request));
            }
            PeerMessage::NodeSpace(space) => shared.space_reported(from, Some(space)),
            PeerMessage::DirectReply(reply) => {
                if !shared.connections.replies.deliver_remote(shared.clock.now_ms(), &reply) {
                    shared.failures.count_refused(RefusalReason::ReplyDropped, "", None, 1);
                }
            }
            PeerMessage::AdminResponse(number, answer) => {
                cluster.manager.push(ManagerInput::PeerResponse(number, answer));
            }
        }
    }

    fn link(&self, node: NodeId, state: LinkState) {
        let Some((shared, cluster)) = self.tasks() else { return };
        if state != LinkState::Up {
            shared.space_reported(node, None);
        }
        cluster.groups.iter().for_each(|group| group.push(GroupInput::Link(node, state)));
        for (home, queue_client) in &cluster.queue_clients {
            if matches!(home, QueueHome::Group(_)) || *home == QueueHome::Node(node) {
                queue_client.push(QueueClientInput::Link(node, state));
            }
        }
        cluster.queue_server.push(QueueServerInput::Link(node, state));
        cluster.metadata.push(MetadataGroupInput::Link(node, state));
        cluster.manager.push(ManagerInput::Link(node, state));
        cluster.state.note_change();
    }

    fn capacity_available(&self) {
        let Some((_, cluster)) = self.tasks() else { return };
        cluster.queue_clients.values().for_each(|client| client.push(QueueClientInput::LinkHasCapacity));
    }

    fn responsiveness_changed(&self) {
        if let Some((_, cluster)) = self.tasks() {
            cluster.manager.push(ManagerInput::ResponsivenessChanged);
            cluster.state.note_change();
        }
    }

    fn request(&self, request: Bytes, reply: oneshot::Sender<Bytes>) {
        if let Some((_, cluster)) = self.tasks() {
            cluster.manager.push(ManagerInput::ExternalRequest(request, reply));
        }
    }
}

/// Ignores a group that does not exist. Its number comes from the network, so a wrong one must not cause a
/// panic.
fn to_group(cluster: &Cluster, group: GroupId, input: GroupInput) {
    if let Some(mailbox) = cluster.group(group) {
        mailbox.push(input);
    }
}

fn dispatch_requests(cluster: &Cluster, batch: RequestBatch) {
    match batch.home {
        QueueHome::Group(group) => to_group(cluster, group, GroupInput::Requests(batch)),
        QueueHome::Node(_) => cluster.queue_server.push(QueueServerInput::Requests(batch)),
    }
}

/// Like [`to_group`], ignores a home that does not exist.
fn dispatch_responses(cluster: &Cluster, batch: ResponseBatch) {
    if let Some(queue_client) = cluster.queue_clients.get(&batch.home) {
        queue_client.push(QueueClientInput::Responses(batch));
    }
}

fn dispatch_leadership(cluster: &Cluster, node: NodeId, group: GroupId, term: u64) {
    if group == METADATA_GROUP {
        cluster.metadata.push(MetadataGroupInput::Peer(node, PeerMessage::Leadership(vec![(group, term)])));
    } else if let Some(queue_client) = cluster.queue_clients.get(&QueueHome::Group(group)) {
        queue_client.push(QueueClientInput::Leader(Some(node), term));
    }
}
