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

/// The node that leads a queue.
pub(crate) enum QueueLocation {
    /// This node.
    Here(QueueAccess),
    /// Another node.
    Node(NodeId),
}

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
        match answer.await {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(DELETED.to_owned()),
            Err(_) => Err(MOVED.to_owned()),
        }
    }
}

/// Finds the node that leads a queue.
///
/// # Errors
/// When there is no leader, as far as this node knows.
pub(crate) async fn locate(shared: &Shared, entry: &QueueEntry) -> Result<QueueLocation, String> {
    let here = |mailbox| {
        Ok(QueueLocation::Here(QueueAccess { id: entry.id, entry: Arc::new(entry.clone()), mailbox }))
    };
    let Some(cluster) = &shared.cluster else {
        return here(QueueMailbox::Shard(Arc::clone(shared.shard(entry.target()))));
    };
    match entry.home {
        Home::Node(node) if node == cluster.own_node() => {
            here(QueueMailbox::Shard(Arc::clone(shared.shard(entry.target()))))
        }
        Home::Node(node) => Ok(QueueLocation::Node(node)),
        Home::Group(number) => {
            let no_leader = || format!("queue '{}' has no leader at the moment", entry.name);
            let group = cluster.group(number).ok_or_else(no_leader)?;
            let (reply, status) = oneshot::channel();
            group.push(GroupInput::Control(GroupControl::Status(reply)));
            match status.await.map_err(|_| no_leader())?.leader.ok_or_else(no_leader)? {
                leader if leader == cluster.own_node() => here(QueueMailbox::Group(Arc::clone(group))),
                leader => Ok(QueueLocation::Node(leader)),
            }
        }
    }
}
