//! The cluster as the tasks of one node see it.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{GroupId, METADATA_GROUP, MailboxLayout, NodeId, QueueId, RunNumber};
use warren_node::base::cluster::{ClusterState, GroupNodes, LocalGroups, OtherNodes};
use warren_node::base::connections::replies::RemoteReply;
use warren_node::base::inputs::ShardInput;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::node_requests::EncodedResponse;

use super::inputs::{
    GroupControl, GroupInput, GroupStatus, ManagerInput, MetadataGroupInput, QueueClientInput,
};
use super::peer::PeerMessage;
use super::queue_requests::{QueueHome, RequestBatch};
use super::rescue::Rescue;
use crate::manager::admin_requests::{AdminRequest, AdminResponse, decode, encode};

/// Timeout for the answers of the tasks of this node.
pub(crate) const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Links to other nodes.
pub trait Peers: fmt::Debug + Send + Sync {
    /// Sends a message. Messages with the same home keep their order, except prioritized ones
    /// (`PeerMessage::is_prioritized`). A message that cannot be sent is dropped, and all tasks are then
    /// notified that the link is down.
    fn send(&self, to: NodeId, message: PeerMessage);
    /// Returns whether few enough requests are queued for a node to send more now.
    fn has_capacity(&self, node: NodeId) -> bool;
    /// Returns whether there is a link to the node.
    fn is_up(&self, node: NodeId) -> bool;
    /// Returns the highest known run of a node; 0 if none is known. Links learn of a restart before the metadata.
    fn known_run(&self, _node: NodeId) -> RunNumber {
        0
    }
}

/// The tasks of a node in a cluster, and its links to the other nodes.
#[derive(Debug)]
pub struct Cluster {
    /// Assigns mailboxes to queues. Also contains the ID of this node and the number of groups.
    pub layout: MailboxLayout,
    /// The part that shards and clients need too.
    pub state: Arc<ClusterState>,
    pub peers: Arc<dyn Peers>,
    /// Mailbox of the metadata task for everything that a single node does not have.
    pub metadata: Mailbox<MetadataGroupInput>,
    /// Mailboxes of the tasks of groups 1, 2, ... Every node runs a task for each group, even if it is not a
    /// member.
    pub groups: Vec<Arc<Mailbox<GroupInput>>>,
    /// Mailboxes of the queue clients: one for each group and one for each other node.
    pub queue_clients: BTreeMap<QueueHome, Arc<Mailbox<QueueClientInput>>>,
    /// Mailbox of the task that serves this node's shards to other nodes.
    pub(crate) queue_server: Arc<Mailbox<QueueServerInput>>,
    pub manager: Arc<Mailbox<ManagerInput>>,
    /// Mailbox of the task that writes rescued messages to files.
    pub rescues: Mailbox<Rescue>,
    /// The groups that new queues avoid; see `maintenance::majorities`.
    pub(crate) groups_without_majority: Mutex<Vec<GroupId>>,
    /// This node has applied the metadata log up to this index.
    metadata_index: AtomicU64,
}

/// Inputs of the task that serves this node's shards to other nodes.
#[derive(Debug)]
pub(crate) enum QueueServerInput {
    Requests(RequestBatch),
    Link(NodeId, super::peer::LinkState),
    /// The metadata log was applied up to a higher index.
    MetadataApplied,
}

impl Cluster {
    pub fn new(
        layout: MailboxLayout,
        peers: Arc<dyn Peers>,
        nodes: impl Iterator<Item = NodeId>,
        mailbox_bytes: usize,
    ) -> Self {
        let homes = (1..=layout.groups).map(QueueHome::Group).chain(nodes.map(QueueHome::Node));
        let groups: Vec<_> = (0..layout.groups).map(|_| Arc::new(Mailbox::new(mailbox_bytes))).collect();
        let manager = Arc::new(Mailbox::new(mailbox_bytes));
        let other_nodes = LinkedNodes { peers: Arc::clone(&peers), manager: Arc::clone(&manager) };
        let state =
            ClusterState::new(layout, Box::new(GroupMailboxes(groups.clone())), Box::new(other_nodes));
        Self {
            layout,
            state: Arc::new(state),
            peers,
            metadata: Mailbox::new(mailbox_bytes),
            groups,
            queue_clients: homes.map(|home| (home, Arc::new(Mailbox::new(mailbox_bytes)))).collect(),
            queue_server: Arc::new(Mailbox::new(mailbox_bytes)),
            manager,
            rescues: Mailbox::new(mailbox_bytes),
            groups_without_majority: Mutex::default(),
            metadata_index: AtomicU64::new(0),
        }
    }

    /// Returns the ID of this node.
    pub fn own_node(&self) -> NodeId {
        self.layout.node
    }

    /// Sends a request to the manager of this node. Returns `None` if that has stopped.
    pub async fn ask_manager(&self, request: &AdminRequest) -> Option<AdminResponse> {
        ask_manager(&self.manager, request).await
    }

    /// Returns the mailbox of a group's task.
    pub fn group(&self, group: GroupId) -> Option<&Arc<Mailbox<GroupInput>>> {
        self.groups.get(usize::from(group.checked_sub(1)?))
    }

    /// Sends a control request to the task of a group, which may be the metadata group.
    pub fn control(&self, group: GroupId, control: GroupControl) {
        if group == METADATA_GROUP {
            self.metadata.push(MetadataGroupInput::Control(control));
        } else if let Some(mailbox) = self.group(group) {
            mailbox.push(GroupInput::Control(control));
        }
    }

    /// Returns the state of all groups as this node sees it, sorted by group ID.
    pub async fn group_statuses(&self) -> Vec<GroupStatus> {
        let pending: Vec<_> = (METADATA_GROUP..=self.layout.groups)
            .map(|group| {
                let (reply, answer) = oneshot::channel();
                self.control(group, GroupControl::Status(reply));
                (group, answer)
            })
            .collect();
        let mut groups = Vec::with_capacity(pending.len());
        let until = tokio::time::Instant::now() + LOCAL_TIMEOUT;
        for (group, answer) in pending {
            let status = tokio::time::timeout_at(until, answer).await;
            let unknown = || GroupStatus { group, ..GroupStatus::default() };
            groups.push(status.ok().and_then(Result::ok).unwrap_or_else(unknown));
        }
        groups
    }

    /// Returns the index up to which this node has applied the metadata log.
    pub fn metadata_index(&self) -> u64 {
        self.metadata_index.load(Ordering::Acquire)
    }

    /// Only the metadata task may call this; it also notifies the tasks that wait for the index.
    pub(crate) fn set_metadata_index(&self, index: u64) {
        self.metadata_index.store(index, Ordering::Release);
    }
}

#[derive(Debug)]
struct GroupMailboxes(Vec<Arc<Mailbox<GroupInput>>>);

impl GroupMailboxes {
    fn push(&self, group: GroupId, input: GroupInput) {
        if let Some(mailbox) = group.checked_sub(1).and_then(|index| self.0.get(usize::from(index))) {
            mailbox.push(input);
        }
    }
}

impl LocalGroups for GroupMailboxes {
    fn inspect(&self, group: GroupId, input: ShardInput) {
        self.push(group, GroupInput::Inspect(Box::new(input)));
    }

    fn report_unreadable(&self, group: GroupId, queue: QueueId) {
        self.push(group, GroupInput::Unreadable(queue));
    }
}

#[derive(Debug)]
struct LinkedNodes {
    peers: Arc<dyn Peers>,
    /// The manager matches responses with their requests.
    manager: Arc<Mailbox<ManagerInput>>,
}

impl OtherNodes for LinkedNodes {
    fn is_linked(&self, node: NodeId) -> bool {
        self.peers.is_up(node)
    }

    fn send_reply(&self, node: NodeId, reply: RemoteReply) {
        self.peers.send(node, PeerMessage::DirectReply(reply));
    }

    fn request(&self, node: NodeId, request: Bytes) -> oneshot::Receiver<EncodedResponse> {
        let (reply, response) = oneshot::channel();
        self.manager.push(ManagerInput::Ask(node, request, reply));
        response
    }

    fn request_all(&self, request: Bytes) -> oneshot::Receiver<Vec<(NodeId, EncodedResponse)>> {
        let (reply, responses) = oneshot::channel();
        self.manager.push(ManagerInput::AskAll(request, reply));
        responses
    }

    fn locate(&self, group: GroupId) -> Pin<Box<dyn Future<Output = Option<GroupNodes>> + Send + '_>> {
        Box::pin(async move {
            let response = ask_manager(&self.manager, &AdminRequest::Status { queues: false }).await?;
            let AdminResponse::Status(status) = response else { return None };
            let found = status.groups.iter().find(|found| found.group == group)?;
            Some(GroupNodes {
                leader: found.leader,
                members: found.members.iter().map(|member| member.node).collect(),
            })
        })
    }
}

async fn ask_manager(manager: &Mailbox<ManagerInput>, request: &AdminRequest) -> Option<AdminResponse> {
    let (reply, answer) = oneshot::channel();
    manager.push(ManagerInput::LocalRequest(encode(request).into(), reply));
    decode(&answer.await.ok()?)
}
