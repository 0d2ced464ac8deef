//! Access to the node that leads a queue.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::broker::ids::{Home, NodeId, QueueId};
use crate::broker::queue::{Operation, OperationResult, QueueCounts};
use crate::broker::topology::QueueEntry;
use crate::node::cluster::inputs::{GroupControl, GroupInput};
use crate::node::inputs::ShardInput;
use crate::node::mailbox::Mailbox;
use crate::node::queues::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::node::shared::Shared;

const DELETED: &str = "the queue was deleted";
const MOVED: &str = "the queue is led by another node now";

/// Access to a queue on this node.
#[derive(Clone)]
pub(crate) struct QueueAccess {
    pub(crate) id: QueueId,
    pub(crate) entry: Arc<QueueEntry>,
    mailbox: QueueMailbox,
}

#[derive(Clone)]
enum QueueMailbox {
    Shard(Arc<Mailbox<ShardInput>>),
    Group(Arc<Mailbox<GroupInput>>),
}

impl QueueAccess {
    /// Returns access to a queue for which [`find_leader`] has returned this node.
    pub(super) fn new(shared: &Shared, entry: Arc<QueueEntry>) -> Self {
        let group = match (&shared.cluster, entry.home) {
            (Some(cluster), Home::Group(group)) => cluster.group(group),
            _ => None,
        };
        let mailbox = match group {
            Some(group) => QueueMailbox::Group(Arc::clone(group)),
            None => QueueMailbox::Shard(Arc::clone(shared.shard(entry.target()))),
        };
        Self { id: entry.id, entry, mailbox }
    }

    pub(super) async fn counts(&self) -> Result<QueueCounts, String> {
        let (reply_to, response) = ReplyTo::requester();
        self.push(ShardInput::Request(self.id, QueueRequest::Counts, reply_to));
        let QueueResponse::Counts(counts) = response.wait().await else { return Err(MOVED.to_owned()) };
        counts.ok_or_else(|| DELETED.to_owned())
    }

    /// Executes an operation with the records that it needs.
    pub(super) async fn operate(
        &self,
        operation: Operation,
        records: Vec<(u64, Bytes)>,
    ) -> Result<OperationResult, String> {
        self.request(|reply| ShardInput::Operate(self.id, Box::new((operation, records)), reply)).await
    }

    /// Sends an input to the queue's shard. A group that this node no longer leads drops it.
    pub(crate) fn push(&self, input: ShardInput) {
        match &self.mailbox {
            QueueMailbox::Shard(mailbox) => mailbox.push(input),
            QueueMailbox::Group(mailbox) => mailbox.push(GroupInput::Inspect(Box::new(input))),
        }
    }

    /// Sends a request to the queue's shard.
    ///
    /// # Errors
    /// When the queue was deleted or is led by another node now.
    pub(crate) async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<Option<T>>) -> ShardInput,
    ) -> Result<T, String> {
        let (reply, answer) = oneshot::channel();
        self.push(request(reply));
        answer.await.map_err(|_| MOVED)?.ok_or_else(|| DELETED.to_owned())
    }
}

/// Finds the node that leads a queue.
///
/// # Errors
/// When there is no leader, as far as this node knows.
pub(crate) async fn find_leader(shared: &Shared, entry: &QueueEntry) -> Result<NodeId, String> {
    let Some(cluster) = &shared.cluster else { return Ok(shared.own_node()) };
    match entry.home {
        Home::Node(node) => Ok(node),
        Home::Group(group) => {
            let no_leader = || format!("queue '{}' has no leader at the moment", entry.name);
            let (reply, status) = oneshot::channel();
            cluster
                .group(group)
                .ok_or_else(no_leader)?
                .push(GroupInput::Control(GroupControl::Status(reply)));
            status.await.ok().and_then(|status| status.leader).ok_or_else(no_leader)
        }
    }
}
