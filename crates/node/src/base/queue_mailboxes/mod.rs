//! Sends requests to queues, wherever they are.
//!
//! A queue is behind one mailbox: that of its shard on this node, or that of the queue client for its group or node.
//! Both take the same inputs, so a sender need not know which it is.
//!
//! - `errors`: errors for queues that do not respond

mod errors;

use std::sync::Arc;

use warren_broker::batch::Batch;
use warren_broker::ids::{GroupId, MailboxLayout, NodeId, TargetQueue};
use warren_broker::queue::{ConsumerId, ConsumerSpec, GetReply, QueueCounts};
use warren_broker::source::Source;
use warren_broker::topology::QueueEntry;
use warren_config::Config;
use warren_protocol::error::AmqpError;

pub(crate) use self::errors::stopped_error;
use super::cluster::ClusterState;
use super::current_topology::CurrentTopology;
use super::inputs::{ClientLink, ShardInput};
use super::mailbox::Mailbox;
use super::requests::{Goal, PendingResponse, QueueRequest, QueueResponse, ReplyTo};
use super::resources::Resources;
use super::resources::disk_budget::batch_bytes;
use super::shutdown::Shutdown;

/// The mailboxes of all queues of the cluster.
#[derive(Debug)]
pub struct QueueMailboxes {
    config: Arc<Config>,
    layout: MailboxLayout,
    mailboxes: Vec<Arc<Mailbox<ShardInput>>>,
    /// Messages spend from the disk budget when they are sent.
    resources: Arc<Resources>,
    cluster: Option<Arc<ClusterState>>,
    current_topology: Arc<CurrentTopology>,
    shutdown: Shutdown,
}

impl QueueMailboxes {
    pub(super) fn new(
        config: Arc<Config>,
        layout: MailboxLayout,
        resources: Arc<Resources>,
        cluster: Option<Arc<ClusterState>>,
        current_topology: Arc<CurrentTopology>,
        shutdown: Shutdown,
    ) -> Self {
        let mailbox = |_| Arc::new(Mailbox::new(config.limits.mailbox_bytes));
        let mailboxes = (0..layout.mailbox_count()).map(mailbox).collect();
        Self { config, layout, mailboxes, resources, cluster, current_topology, shutdown }
    }

    #[inline]
    pub fn layout(&self) -> MailboxLayout {
        self.layout
    }

    /// Returns the ID of this node, which is 1 outside a cluster.
    pub fn own_node(&self) -> NodeId {
        self.layout.node
    }

    pub fn is_clustered(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns all mailboxes: first those of the local shards, then those of groups and other nodes ([`MailboxLayout`]).
    pub fn all(&self) -> &[Arc<Mailbox<ShardInput>>] {
        &self.mailboxes
    }

    /// Returns the mailboxes of this node's shards.
    pub fn local(&self) -> &[Arc<Mailbox<ShardInput>>] {
        &self.mailboxes[..usize::from(self.layout.shards)]
    }

    /// Returns the mailbox of a queue.
    #[inline]
    pub fn of(&self, target: TargetQueue) -> &Arc<Mailbox<ShardInput>> {
        &self.mailboxes[usize::from(target.shard)]
    }

    /// Whether a queue is in a shard of this node, and not in a group or on another node.
    #[inline]
    pub fn is_local(&self, target: TargetQueue) -> bool {
        target.shard < self.layout.shards
    }

    /// Passes an input to the shard of a group. It is dropped unless this node leads the group.
    pub fn tell_led_group(&self, group: GroupId, input: ShardInput) {
        if let Some(cluster) = &self.cluster {
            cluster.groups().inspect(group, input);
        }
    }

    /// Returns whether dead letters can be sent to this queue now. Local queues always accept them and
    /// respond later if they are full. For remote queues, the number of waiting dead letters is limited.
    pub fn accepts_dead_letters(&self, target: TargetQueue) -> bool {
        self.is_local(target) || self.of(target).has_capacity() && !self.has_dead_letter_backlog(target)
    }

    /// Whether many dead letters are in flight to the group or node of a queue.
    pub(crate) fn has_dead_letter_backlog(&self, target: TargetQueue) -> bool {
        !self.is_local(target)
            && self.cluster.as_ref().is_some_and(|cluster| cluster.has_dead_letter_backlog(target.shard))
    }

    /// Whether the node of a queue is down, or its group has no majority.
    pub fn is_unavailable(&self, target: TargetQueue) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.has_outage(target.shard))
    }

    /// Waits until the disks have room for this many bytes of messages.
    pub(crate) async fn disk_room_available(&self, copied_bytes: u64) {
        self.resources.checked.until(|| self.resources.disk_budget.has_room_for(copied_bytes)).await;
    }

    /// Sends a request whose result is not needed.
    pub fn send(&self, target: TargetQueue, request: QueueRequest) {
        self.of(target).push(ShardInput::Request(target.id, request, ReplyTo::None));
    }

    /// Sends messages to a queue. Their size counts against the capacity of its mailbox and the disk budget.
    #[inline]
    pub fn send_batch(&self, target: TargetQueue, batch: Batch, source: Source, reply_to: ReplyTo) {
        self.send_messages(target, QueueRequest::publish(batch, source), reply_to);
    }

    /// Sends a request with messages, and counts their size like [`Self::send_batch`].
    #[inline(always)]
    pub fn send_messages(&self, target: TargetQueue, request: QueueRequest, reply_to: ReplyTo) {
        let bytes = request.message_bytes();
        self.resources.spend(request.batch().map_or(0, |batch| batch_bytes(self, target, &batch.records)));
        self.of(target).push_counted(ShardInput::Request(target.id, request, reply_to), bytes);
    }

    /// Sends a request at once, also if the response is not awaited yet.
    pub fn request(&self, target: TargetQueue, request: QueueRequest) -> PendingResponse {
        let (reply_to, response) = ReplyTo::requester();
        self.of(target).push(ShardInput::Request(target.id, request, reply_to));
        response
    }

    /// Starts a consumer whose deliveries go to `client`.
    pub async fn consume(
        &self,
        target: TargetQueue,
        spec: Box<ConsumerSpec>,
        client: &Arc<ClientLink>,
    ) -> QueueResponse {
        let (reply_to, response) = ReplyTo::consumer(client);
        self.of(target).push(ShardInput::Request(target.id, QueueRequest::Consume(spec), reply_to));
        response.wait().await
    }

    /// Returns `None` if the queue was deleted, and an error if it cannot be reached.
    pub async fn counts(&self, queue: &QueueEntry) -> Result<Option<QueueCounts>, AmqpError> {
        match self.request(queue.target(), QueueRequest::Counts).wait().await {
            QueueResponse::Counts(counts) => Ok(counts),
            _ => Err(self.unavailable_error(queue)),
        }
    }

    /// Waits until a queue has reached a goal, and returns its counts. Returns `None` if it is deleted or cannot be reached.
    pub async fn await_counts(&self, queue: &QueueEntry, goal: Goal) -> Option<QueueCounts> {
        loop {
            match self.request(queue.target(), QueueRequest::AwaitCounts(goal)).wait().await {
                QueueResponse::Counts(Some(counts)) if goal.is_reached(&counts) => return Some(counts),
                QueueResponse::Counts(Some(_)) => {}
                _ => return None,
            }
        }
    }

    /// Returns the number of deleted messages, otherwise like [`Self::counts`].
    pub async fn purge(&self, queue: &QueueEntry) -> Result<Option<u64>, AmqpError> {
        match self.request(queue.target(), QueueRequest::Purge).wait().await {
            QueueResponse::Purge(count) => Ok(count),
            QueueResponse::Stopped => Err(stopped_error(queue)),
            _ => Err(self.unavailable_error(queue)),
        }
    }

    /// Executes `basic.get`, with results like [`Self::counts`].
    pub async fn get(&self, queue: &QueueEntry, no_ack: bool) -> Result<Option<GetReply>, AmqpError> {
        match self.request(queue.target(), QueueRequest::Get { no_ack }).wait().await {
            QueueResponse::Get(reply) => Ok(reply),
            QueueResponse::Stopped => Err(stopped_error(queue)),
            _ => Err(self.unavailable_error(queue)),
        }
    }

    /// Sends a request for each consumer and waits for all responses.
    pub(crate) async fn request_for_each(
        &self,
        consumers: &[(ConsumerId, TargetQueue)],
        request: fn(ConsumerId) -> QueueRequest,
    ) {
        let responses: Vec<_> =
            consumers.iter().map(|(id, target)| self.request(*target, request(*id))).collect();
        for response in responses {
            response.wait().await;
        }
    }
}
