//! Serves the queues of this node's shards to other nodes.
//!
//! To the shards, each session looks like a client; see `RemoteSessions`. A session ends with the link to
//! its node. Its consumers are then cancelled and their unsettled messages requeued.

pub mod remote_sessions;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use warren_broker::debug_unreachable;
use warren_node::base::inputs::{ShardInput, TransactionInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::requests::QueueRequest;

use crate::handle::{Cluster, QueueServerInput};
use crate::peer::{LinkState, PeerMessage};
use crate::queue_requests::QueueHome;
use crate::queue_server::remote_sessions::{RemoteSessions, SessionTable};

pub struct QueueServer {
    queues: Arc<QueueMailboxes>,
    transactions: Arc<Mailbox<TransactionInput>>,
    cluster: Arc<Cluster>,
    mailbox: Arc<Mailbox<QueueServerInput>>,
    sessions: RemoteSessions,
    accepts_messages: bool,
    inputs: Vec<QueueServerInput>,
}

impl QueueServer {
    pub fn new(
        queues: &Arc<QueueMailboxes>,
        transactions: &Arc<Mailbox<TransactionInput>>,
        cluster: Arc<Cluster>,
    ) -> Self {
        let home = QueueHome::Node(cluster.own_node());
        Self {
            queues: Arc::clone(queues),
            transactions: Arc::clone(transactions),
            mailbox: Arc::clone(&cluster.queue_server),
            cluster,
            sessions: RemoteSessions::new(home, SessionTable::default()),
            accepts_messages: true,
            inputs: Vec::new(),
        }
    }

    /// Runs until the runtime shuts down.
    pub async fn run(mut self) {
        loop {
            self.wait().await;
            self.round();
            tokio::task::consume_budget().await;
        }
    }

    /// Waits for an input, or until overloaded shards accept messages again.
    async fn wait(&mut self) {
        let Self { queues, mailbox, sessions, accepts_messages, .. } = self;
        let mut capacity = pin!(async {
            for shard in queues.local() {
                shard.capacity_available().await;
            }
        });
        poll_fn(|cx| {
            let is_filled = mailbox.poll_filled(cx).is_ready() | sessions.poll(cx).is_ready();
            if is_filled || !*accepts_messages && capacity.as_mut().poll(cx).is_ready() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Returns whether shards have sent something for [`Self::round`] to forward.
    #[cfg(test)]
    pub(crate) fn wants_round(&mut self) -> bool {
        !self.mailbox.is_empty() || self.sessions.wants_round()
    }

    /// Handles all inputs.
    pub fn round(&mut self) {
        let mut inputs = std::mem::take(&mut self.inputs);
        self.mailbox.take(&mut inputs);
        inputs.drain(..).for_each(|input| self.handle_input(input));
        self.inputs = inputs;
        let metadata_index = self.cluster.metadata_index();
        let Self { queues, transactions, sessions, .. } = self;
        sessions.take_requests(metadata_index, &mut |input| hand_over(queues, transactions, input));
        // Passing a request to the shard is enough, as for local clients.
        sessions.logged(0);
        self.check_backpressure();
        self.send_responses();
    }

    fn handle_input(&mut self, input: QueueServerInput) {
        match input {
            QueueServerInput::Requests(batch) => self.sessions.receive(batch),
            QueueServerInput::Link(node, LinkState::Down | LinkState::Dead) => self.sessions.node_down(node),
            // The other node starts the session. Waiting requests are checked in every round.
            QueueServerInput::Link(_, LinkState::Up) | QueueServerInput::MetadataApplied => {}
        }
    }

    fn check_backpressure(&mut self) {
        self.accepts_messages = self.queues.local().iter().all(|shard| shard.has_capacity());
        self.sessions.set_accepts_messages(self.accepts_messages);
    }

    fn send_responses(&mut self) {
        for (node, responses) in self.sessions.take_responses(0, true) {
            self.cluster.peers.send(node, PeerMessage::Responses(responses));
        }
    }
}

fn hand_over(queues: &QueueMailboxes, transactions: &Mailbox<TransactionInput>, input: ShardInput) {
    let ShardInput::Request(queue, request, reply_to) = input else {
        return debug_unreachable!("only the sessions of a group send commands");
    };
    if let QueueRequest::Commit(commit) = request {
        return transactions.push(TransactionInput::Commit(commit, reply_to));
    }
    let Some(shard) = queues.local().get(usize::from(queues.layout().local_shard(queue))) else {
        return debug_unreachable!("each queue ID maps to a local shard");
    };
    let bytes = request.message_bytes();
    shard.push_counted(ShardInput::Request(queue, request, reply_to), bytes);
}
