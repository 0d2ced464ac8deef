//! The cluster as the tasks of one node see it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use tokio::sync::{Notify, oneshot};

use super::inputs::{GroupInput, ManagerInput, QueueClientInput};
use super::members::ClusterMembers;
use super::peer::PeerMessage;
use super::queue_requests::{QueueHome, RequestBatch};
use crate::broker::ids::{GroupId, Home, MailboxLayout, NodeId, QueueId};
use crate::broker::queue::Queue;
use crate::broker::topology::QueueEntry;
use crate::node::cluster::manager::admin_requests::{AdminRequest, AdminResponse};
use crate::node::cluster::queue_client::request_batching::RequestBatching;
use crate::node::lock;
use crate::node::mailbox::Mailbox;
use crate::node::queues::requests::Leadership;

/// Links to other nodes.
pub(crate) trait Peers: fmt::Debug + Send + Sync {
    /// Sends a message. Messages to a node keep their order, except prioritized ones
    /// ([`PeerMessage::is_prioritized`]). A message that cannot be sent is dropped, and all tasks are then
    /// notified that the link is down.
    fn send(&self, to: NodeId, message: PeerMessage);
    /// Returns whether few enough requests are queued for a node to send more now.
    fn has_capacity(&self, node: NodeId) -> bool;
    /// Returns whether there is a link to the node.
    fn is_up(&self, node: NodeId) -> bool;
}

/// Shared state of a node in a cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Assigns mailboxes to queues. Also contains the ID of this node and the number of groups.
    pub(crate) layout: MailboxLayout,
    pub(crate) peers: Arc<dyn Peers>,
    /// Mailboxes of the tasks of groups 1, 2, ... Every node runs a task for each group, even if it is not a
    /// member.
    pub(crate) groups: Vec<Arc<Mailbox<GroupInput>>>,
    /// Mailboxes of the queue clients: one for each group and one for each other node.
    pub(crate) queue_clients: BTreeMap<QueueHome, Arc<Mailbox<QueueClientInput>>>,
    pub(crate) request_batching: RequestBatching,
    /// Mailbox of the task that serves this node's shards to other nodes.
    pub(crate) queue_server: Arc<Mailbox<QueueServerInput>>,
    pub(crate) manager: Arc<Mailbox<ManagerInput>>,
    /// Notified when the policies of queues may have changed.
    pub(crate) policies_changed: Notify,
    /// This node has applied the metadata log up to this index.
    metadata_index: AtomicU64,
    /// Until this time, Unix milliseconds, this node knows all metadata whose declaration was confirmed.
    up_to_date_until_ms: AtomicU64,
    members: ArcSwap<ClusterMembers>,
    /// For each remote mailbox, whether too many dead letters wait for its leader or home node. If so,
    /// further ones stay in their source queues.
    dead_letter_backlogs: Vec<AtomicBool>,
    /// The highest known term of each group, by its number.
    terms: Vec<AtomicU64>,
    /// Number of this node's replicas that wait for a repair.
    pub(crate) damaged_replicas: AtomicU64,
    /// Number of files with rescued messages (`rescue`).
    pub(crate) rescued_files: AtomicU64,
    /// Set when a replica has diverged, until `rescue` has noted that in its folder.
    pub(crate) has_diverged: AtomicBool,
    /// Queues whose messages were recovered while their declarations were in a damaged part of the log.
    undeclared_queues: Mutex<BTreeMap<QueueId, Queue>>,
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
    pub(crate) fn new(
        layout: MailboxLayout,
        peers: Arc<dyn Peers>,
        nodes: impl Iterator<Item = NodeId>,
        mailbox_bytes: usize,
    ) -> Self {
        let homes = (1..=layout.groups).map(QueueHome::Group).chain(nodes.map(QueueHome::Node));
        Self {
            layout,
            peers,
            groups: (0..layout.groups).map(|_| Arc::new(Mailbox::new(mailbox_bytes))).collect(),
            queue_clients: homes.map(|home| (home, Arc::new(Mailbox::new(mailbox_bytes)))).collect(),
            request_batching: RequestBatching::default(),
            queue_server: Arc::new(Mailbox::new(mailbox_bytes)),
            manager: Arc::new(Mailbox::new(mailbox_bytes)),
            policies_changed: Notify::new(),
            metadata_index: AtomicU64::new(0),
            up_to_date_until_ms: AtomicU64::new(0),
            members: ArcSwap::default(),
            dead_letter_backlogs: (0..layout.mailbox_count()).map(|_| AtomicBool::new(false)).collect(),
            terms: (0..=layout.groups).map(|_| AtomicU64::new(0)).collect(),
            damaged_replicas: AtomicU64::new(0),
            rescued_files: AtomicU64::new(0),
            has_diverged: AtomicBool::new(false),
            undeclared_queues: Mutex::default(),
        }
    }

    /// Reports that stored messages of a queue cannot be read. Returns whether it belongs to a group, which then gets
    /// the messages from another replica. They must not be dropped in that case, or the replicas would differ.
    pub(crate) fn report_unreadable(&self, queue: &QueueEntry) -> bool {
        let Home::Group(group) = queue.home else { return false };
        self.group(group).map(|group| group.push(GroupInput::Unreadable(queue.id))).is_some()
    }

    /// Returns the number of problems that make the health check fail, besides unreadable files.
    pub(crate) fn damage_alarms(&self) -> u64 {
        self.damaged_replicas.load(Ordering::Relaxed) + self.rescued_files.load(Ordering::Relaxed)
    }

    /// Keeps recovered queues until their declarations arrive from the other nodes.
    pub(crate) fn keep_undeclared_queues(&self, queues: BTreeMap<QueueId, Queue>) {
        *lock(&self.undeclared_queues) = queues;
    }

    pub(crate) fn undeclared_queues(&self) -> Vec<QueueId> {
        lock(&self.undeclared_queues).keys().copied().collect()
    }

    pub(crate) fn take_undeclared_queue(&self, id: QueueId) -> Option<Queue> {
        lock(&self.undeclared_queues).remove(&id)
    }

    /// Returns the ID of this node.
    pub(crate) fn own_node(&self) -> NodeId {
        self.layout.node
    }

    /// Sends a request to all other nodes. Returns the response of each, if there is one.
    pub(crate) async fn request_all(&self, request: AdminRequest) -> Vec<(NodeId, Option<AdminResponse>)> {
        let (reply, responses) = oneshot::channel();
        self.manager.push(ManagerInput::RequestAll(request, reply));
        responses.await.unwrap_or_default()
    }

    /// Sends a request to all other nodes. Returns whether at least one confirms it.
    pub(crate) async fn any_node_confirms(&self, request: AdminRequest) -> bool {
        let responses = self.request_all(request).await;
        responses.into_iter().any(|(_, response)| matches!(response, Some(AdminResponse::Done(_))))
    }

    /// Returns the mailbox of a group's task.
    pub(crate) fn group(&self, group: GroupId) -> Option<&Arc<Mailbox<GroupInput>>> {
        self.groups.get(usize::from(group.checked_sub(1)?))
    }

    /// Returns the index up to which this node has applied the metadata log.
    pub(crate) fn metadata_index(&self) -> u64 {
        self.metadata_index.load(Ordering::Acquire)
    }

    /// Returns whether this node knows all metadata whose declaration was confirmed before `now_ms`.
    pub(crate) fn is_up_to_date(&self, now_ms: u64) -> bool {
        now_ms < self.up_to_date_until_ms()
    }

    pub(crate) fn up_to_date_until_ms(&self) -> u64 {
        self.up_to_date_until_ms.load(Ordering::Acquire)
    }

    /// Only the metadata task may call this.
    pub(crate) fn set_up_to_date_until_ms(&self, until_ms: u64) {
        self.up_to_date_until_ms.store(until_ms, Ordering::Release);
    }

    /// Returns whether too many dead letters wait for the queues behind this mailbox. Further ones must stay
    /// in their source queues.
    pub(crate) fn has_dead_letter_backlog(&self, mailbox: u16) -> bool {
        self.dead_letter_backlogs.get(usize::from(mailbox)).is_some_and(|full| full.load(Ordering::Acquire))
    }

    /// Only the queue client of this mailbox may call this.
    pub(crate) fn set_dead_letter_backlog(&self, mailbox: u16, is_full: bool) {
        if let Some(full) = self.dead_letter_backlogs.get(usize::from(mailbox)) {
            full.store(is_full, Ordering::Release);
        }
    }

    /// Records that a group has reached a term. Returns its highest known term.
    pub(crate) fn observe_term(&self, Leadership { group, term }: Leadership) -> u64 {
        let known = self.terms.get(usize::from(group));
        known.map_or(term, |known| known.fetch_max(term, Ordering::AcqRel).max(term))
    }

    /// Returns the members of the cluster, as far as this node knows.
    pub(crate) fn members(&self) -> Arc<ClusterMembers> {
        self.members.load_full()
    }

    /// Only the metadata task may call this.
    pub(crate) fn set_members(&self, members: ClusterMembers) {
        self.members.store(Arc::new(members));
    }

    /// Only the metadata task may call this; it also notifies the tasks that wait for the index.
    pub(crate) fn set_metadata_index(&self, index: u64) {
        self.metadata_index.store(index, Ordering::Release);
    }
}
