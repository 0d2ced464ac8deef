//! A node's knowledge of its cluster. The tasks in `warren_cluster` keep it up to date.
//!
//! - `members`: the nodes
//! - `placement`: zones, and the number of replicas that they allow

pub mod members;
pub mod placement;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use bytes::Bytes;
use warren_broker::ids::{GroupId, Home, MailboxLayout, NodeId, QueueId};
use warren_broker::queue::Queue;
use warren_broker::topology::QueueEntry;
use warren_config::Config;
use warren_platform::sync::lock;

use super::connections::replies::RemoteReply;
use super::inputs::ShardInput;
use super::node_requests::EncodedResponse;
use super::requests::Leadership;
use crate::base::clock::Clock;
use crate::base::signal::Signal;
use members::ClusterMembers;
use tokio::sync::{oneshot, watch};

/// The tasks of the groups on this node, as far as those that know nothing of Raft need them.
pub trait LocalGroups: fmt::Debug + Send + Sync {
    /// Passes an input to the shard of a group. It is dropped unless this node leads the group.
    fn inspect(&self, group: GroupId, input: ShardInput);
    /// Asks a group to get the messages of a queue from another replica.
    fn report_unreadable(&self, group: GroupId, queue: QueueId);
}

/// The links to the other nodes, as far as tasks that know nothing of the transport need them.
pub trait OtherNodes: fmt::Debug + Send + Sync {
    /// Returns whether there is a link to the node.
    fn is_linked(&self, node: NodeId) -> bool;
    /// Sends a direct reply to a channel on another node. The reply is lost if the link is down or
    /// overloaded.
    fn send_reply(&self, node: NodeId, reply: RemoteReply);
    /// Sends an encoded request for [`Shared::ask`](super::shared::Shared::ask).
    fn request(&self, node: NodeId, request: Bytes) -> oneshot::Receiver<EncodedResponse>;
    /// Sends an encoded request for [`Shared::ask_all`](super::shared::Shared::ask_all).
    fn request_all(&self, request: Bytes) -> oneshot::Receiver<Vec<(NodeId, EncodedResponse)>>;
    /// Asks all nodes where a group is. Works also on a node that is not a member of the group.
    fn locate(&self, group: GroupId) -> Pin<Box<dyn Future<Output = Option<GroupNodes>> + Send + '_>>;
}

/// The nodes of a group.
#[derive(Debug)]
pub struct GroupNodes {
    /// 0 if the group has no leader.
    pub leader: NodeId,
    pub members: Vec<NodeId>,
}

/// Returns a node's name for display. `cluster` is `None` for a single node.
pub(crate) fn node_name(config: &Config, cluster: Option<&ClusterState>, node: NodeId) -> String {
    cluster.map_or_else(|| config.node.name.clone(), |cluster| cluster.node_name(node))
}

#[derive(Debug)]
pub struct ClusterState {
    groups: Box<dyn LocalGroups>,
    other_nodes: Box<dyn OtherNodes>,
    /// Until this time, Unix milliseconds, this node knows all metadata whose declaration was confirmed.
    up_to_date_until_ms: AtomicU64,
    renewed: Signal,
    is_applying: AtomicBool,
    members: ArcSwap<ClusterMembers>,
    /// For each remote mailbox, whether too many dead letters wait for its leader or home node. If so,
    /// further ones stay in their source queues.
    dead_letter_backlogs: Vec<AtomicBool>,
    backlog_cleared: Signal,
    /// For each remote mailbox, whether its home node is down or its group has no majority.
    outages: Vec<AtomicBool>,
    /// Raised at the start and the end of each of these outages.
    pub outage_changed: Signal,
    /// See [`Self::changes`].
    changes: watch::Sender<()>,
    /// The highest known term of each group, by its number.
    terms: Vec<AtomicU64>,
    /// Set from the first start of this node until all groups have their replicas.
    pub is_forming: AtomicBool,
    /// Number of this node's replicas that wait for a repair.
    pub damaged_replicas: AtomicU64,
    /// Number of files with rescued messages (`rescue`).
    pub rescued_files: AtomicU64,
    /// While this is set, all replicas of this node count as diverged, and accept no snapshot.
    pub is_rescued: AtomicBool,
    /// Set when a replica has diverged, until `rescue` has noted that in its folder.
    pub has_diverged: AtomicBool,
    /// Queues whose messages were recovered while their declarations were in a damaged part of the log.
    undeclared_queues: Mutex<BTreeMap<QueueId, Queue>>,
}

impl ClusterState {
    pub fn new(
        layout: MailboxLayout,
        groups: Box<dyn LocalGroups>,
        other_nodes: Box<dyn OtherNodes>,
    ) -> Self {
        Self {
            groups,
            other_nodes,
            up_to_date_until_ms: AtomicU64::new(0),
            renewed: Signal::default(),
            is_applying: AtomicBool::new(false),
            members: ArcSwap::default(),
            dead_letter_backlogs: (0..layout.mailbox_count()).map(|_| AtomicBool::new(false)).collect(),
            backlog_cleared: Signal::default(),
            outages: (0..layout.mailbox_count()).map(|_| AtomicBool::new(false)).collect(),
            outage_changed: Signal::default(),
            changes: watch::Sender::default(),
            terms: (0..=layout.groups).map(|_| AtomicU64::new(0)).collect(),
            is_forming: AtomicBool::new(false),
            damaged_replicas: AtomicU64::new(0),
            rescued_files: AtomicU64::new(0),
            is_rescued: AtomicBool::new(false),
            has_diverged: AtomicBool::new(false),
            undeclared_queues: Mutex::default(),
        }
    }

    pub fn groups(&self) -> &dyn LocalGroups {
        &*self.groups
    }

    pub(crate) fn other_nodes(&self) -> &dyn OtherNodes {
        &*self.other_nodes
    }

    /// Reports that stored messages of a queue cannot be read. Returns whether it belongs to a group, which then gets
    /// the messages from another replica. They must not be dropped in that case, or the replicas would differ.
    pub fn report_unreadable(&self, queue: &QueueEntry) -> bool {
        let Home::Group(group) = queue.home else { return false };
        self.groups.report_unreadable(group, queue.id);
        true
    }

    /// Returns the number of problems that make the health check fail, besides unreadable files.
    pub fn damage_alarms(&self) -> u64 {
        self.damaged_replicas.load(Ordering::Relaxed) + self.rescued_files.load(Ordering::Relaxed)
    }

    /// Keeps recovered queues until their declarations arrive from the other nodes.
    pub fn keep_undeclared_queues(&self, queues: BTreeMap<QueueId, Queue>) {
        *lock(&self.undeclared_queues) = queues;
    }

    pub fn undeclared_queues(&self) -> Vec<QueueId> {
        lock(&self.undeclared_queues).keys().copied().collect()
    }

    pub(crate) fn take_undeclared_queue(&self, id: QueueId) -> Option<Queue> {
        lock(&self.undeclared_queues).remove(&id)
    }

    /// Returns whether this node knows all metadata whose declaration was confirmed before `now_ms`.
    pub fn is_up_to_date(&self, now_ms: u64) -> bool {
        now_ms < self.up_to_date_until_ms()
    }

    /// Waits until this node knows all metadata whose declaration was confirmed.
    pub async fn up_to_date(&self, clock: &Clock) {
        self.renewed.until(|| self.is_up_to_date(clock.now_ms())).await;
    }

    pub fn up_to_date_until_ms(&self) -> u64 {
        self.up_to_date_until_ms.load(Ordering::Acquire)
    }

    /// Only the metadata task may call this.
    pub fn set_up_to_date_until_ms(&self, until_ms: u64) {
        self.up_to_date_until_ms.store(until_ms, Ordering::Release);
        self.renewed.raise();
    }

    /// Returns whether this node is busy with committed changes of the metadata.
    pub fn is_applying(&self) -> bool {
        self.is_applying.load(Ordering::Relaxed)
    }

    /// Only the metadata task may call this.
    pub fn set_applying(&self, is_applying: bool) {
        self.is_applying.store(is_applying, Ordering::Relaxed);
    }

    /// Returns whether too many dead letters wait for the queues behind this mailbox. Further ones must stay
    /// in their source queues.
    pub(crate) fn has_dead_letter_backlog(&self, mailbox: u16) -> bool {
        self.dead_letter_backlogs.get(usize::from(mailbox)).is_some_and(|full| full.load(Ordering::Acquire))
    }

    /// Only the queue client of this mailbox may call this.
    pub fn set_dead_letter_backlog(&self, mailbox: u16, is_full: bool) {
        if let Some(full) = self.dead_letter_backlogs.get(usize::from(mailbox))
            && full.swap(is_full, Ordering::AcqRel)
            && !is_full
        {
            self.backlog_cleared.raise();
        }
    }

    pub(crate) async fn dead_letter_backlog_cleared(&self, mailbox: u16) {
        self.backlog_cleared.until(|| !self.has_dead_letter_backlog(mailbox)).await;
    }

    /// Returns whether the queues behind this mailbox are unavailable, for longer than an election takes.
    pub fn has_outage(&self, mailbox: u16) -> bool {
        self.outages.get(usize::from(mailbox)).is_some_and(|it| it.load(Ordering::Acquire))
    }

    /// Only the queue client of this mailbox may call this.
    pub fn set_outage(&self, mailbox: u16, has_outage: bool) {
        if self.has_outage(mailbox) != has_outage
            && let Some(flag) = self.outages.get(usize::from(mailbox))
        {
            flag.store(has_outage, Ordering::Release);
            self.outage_changed.raise();
        }
    }

    /// Returns a receiver that is marked by each later change of the members, of a link, or of the groups that this node
    /// leads.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Reports one of the [`Self::changes`], after it has taken effect.
    pub fn note_change(&self) {
        self.changes.send_replace(());
    }

    /// Records that a group has reached a term. Returns its highest known term.
    pub fn observe_term(&self, Leadership { group, term }: Leadership) -> u64 {
        let known = self.terms.get(usize::from(group));
        known.map_or(term, |known| known.fetch_max(term, Ordering::AcqRel).max(term))
    }

    /// Whether the group has had a later leader, which may have sent the same dead letters.
    pub fn is_replaced(&self, leadership: Leadership) -> bool {
        leadership.term < self.observe_term(leadership)
    }

    /// Returns the members of the cluster, as far as this node knows.
    pub fn members(&self) -> Arc<ClusterMembers> {
        self.members.load_full()
    }

    /// Returns a node's name for display, or its number if it is not a known member.
    pub fn node_name(&self, node: NodeId) -> String {
        self.members().name(node).map_or_else(|| node.to_string(), str::to_owned)
    }

    /// Only the metadata task may call this.
    pub fn set_members(&self, members: ClusterMembers) {
        self.members.store(Arc::new(members));
        self.note_change();
    }
}
