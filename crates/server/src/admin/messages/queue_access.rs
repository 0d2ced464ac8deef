//! Access to the node that leads a queue.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{Home, NodeId};
use warren_broker::queue::{
    BrowsePage, BrowseRequest, BrowsedMessage, Operation, OperationResult, QueueCounts,
};
use warren_broker::topology::QueueEntry;
use warren_cluster::inputs::{GroupControl, GroupInput};
use warren_cluster::manager::admin_requests::{AdminRequest, AdminResponse};
use warren_node::base::inputs::ShardInput;
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::requests::{OperatorRequest, QueueRequest, QueueResponse, ReplyTo};

use crate::admin::Admin;
use crate::admin::control::{ControlError, ask_manager};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessError {
    Deleted,
    /// This node no longer leads the queue. The request may have been executed.
    Moved,
}

impl From<AccessError> for String {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Deleted => "the queue was deleted".to_owned(),
            AccessError::Moved => "the queue is led by another node now".to_owned(),
        }
    }
}

impl From<AccessError> for ControlError {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Deleted => Self::Invalid(error.into()),
            AccessError::Moved => Self::Unavailable(error.into()),
        }
    }
}

/// Access to a queue on this node. Requests fail when the queue was deleted or is led by another node now.
#[derive(Clone)]
pub(crate) struct QueueAccess {
    pub(crate) entry: Arc<QueueEntry>,
    queues: Arc<QueueMailboxes>,
}

impl QueueAccess {
    /// Returns access to a queue for which [`find_leader`] has returned this node.
    pub(crate) fn new(queues: &Arc<QueueMailboxes>, entry: Arc<QueueEntry>) -> Self {
        Self { entry, queues: Arc::clone(queues) }
    }

    pub(super) async fn counts(&self) -> Result<QueueCounts, AccessError> {
        let response = self.request(QueueRequest::Counts).await;
        let QueueResponse::Counts(counts) = response else { return Err(AccessError::Moved) };
        counts.ok_or(AccessError::Deleted)
    }

    pub(super) async fn browse(&self, request: BrowseRequest) -> Result<Box<BrowsePage>, AccessError> {
        let response = self.request(OperatorRequest::Browse(request)).await;
        let QueueResponse::Browse(page) = response else { return Err(AccessError::Moved) };
        page.ok_or(AccessError::Deleted)
    }

    pub(super) async fn browse_messages(&self, seqs: Vec<u64>) -> Result<Vec<BrowsedMessage>, AccessError> {
        let response = self.request(OperatorRequest::BrowseMessages(seqs)).await;
        let QueueResponse::BrowseMessages(messages) = response else { return Err(AccessError::Moved) };
        messages.ok_or(AccessError::Deleted)
    }

    /// Returns `None` if the chunk or its queue is gone.
    pub(super) async fn read_chunk(&self, first: u64) -> Option<Bytes> {
        let response = self.request(OperatorRequest::ReadChunk(first)).await;
        let QueueResponse::ReadChunk(chunk) = response else { return None };
        chunk
    }

    pub(super) async fn claim(&self, seqs: Vec<u64>) -> Result<Vec<u64>, AccessError> {
        let response = self.request(OperatorRequest::Claim(seqs)).await;
        let QueueResponse::Claim(claimed) = response else { return Err(AccessError::Moved) };
        claimed.ok_or(AccessError::Deleted)
    }

    /// Executes an operation with the records that it needs.
    pub(super) async fn operate(
        &self,
        operation: Operation,
        records: Vec<(u64, Bytes)>,
    ) -> Result<OperationResult, AccessError> {
        let response = self.request(OperatorRequest::Operate { operation, records }).await;
        let QueueResponse::Operate(result) = response else { return Err(AccessError::Moved) };
        result.ok_or(AccessError::Deleted)
    }

    /// Waits until all earlier changes are durable.
    pub(super) async fn sync(&self) -> Result<(), AccessError> {
        let QueueResponse::Done = self.request(OperatorRequest::Sync).await else {
            return Err(AccessError::Moved);
        };
        Ok(())
    }

    async fn request(&self, request: impl Into<QueueRequest>) -> QueueResponse {
        let (reply_to, response) = ReplyTo::requester();
        self.send(request, reply_to);
        response.wait().await
    }

    /// Sends a request to the queue's shard. A group that this node no longer leads drops it.
    pub(super) fn send(&self, request: impl Into<QueueRequest>, reply_to: ReplyTo) {
        let input = ShardInput::Request(self.entry.id, request.into(), reply_to);
        match self.entry.home {
            Home::Node(_) => self.queues.of(self.entry.target()).push(input),
            Home::Group(group) => self.queues.tell_led_group(group, input),
        }
    }
}

/// Finds the node that leads a queue.
///
/// # Errors
/// When there is no leader, as far as this node can find out.
pub(crate) async fn find_leader(admin: &Admin, entry: &QueueEntry) -> Result<NodeId, String> {
    let mut leader = known_leader(admin, entry).await;
    // A node that takes no part in the group must ask the others.
    if leader.is_none()
        && let Home::Group(group) = entry.home
        && let Ok(AdminResponse::Status(status)) =
            ask_manager(admin, &AdminRequest::Status { queues: false }).await
    {
        let found = status.groups.iter().find(|found| found.group == group && found.has_leader());
        leader = found.map(|found| found.leader);
    }
    leader.ok_or_else(|| format!("queue '{}' has no leader at the moment", entry.name))
}

pub(crate) async fn is_led_here(admin: &Admin, entry: &QueueEntry) -> bool {
    known_leader(admin, entry).await == Some(admin.shared.queues.own_node())
}

async fn known_leader(admin: &Admin, entry: &QueueEntry) -> Option<NodeId> {
    let Some(cluster) = &admin.cluster else { return Some(admin.shared.queues.own_node()) };
    match entry.home {
        Home::Node(node) => Some(node),
        Home::Group(group) => {
            let (reply, status) = oneshot::channel();
            cluster.group(group)?.push(GroupInput::Control(GroupControl::Status(reply)));
            status.await.ok()?.leader
        }
    }
}
