//! A commit that is decided, but whose messages have not reached their queues on other nodes.
//!
//! If one of these nodes is down, that takes minutes. The connection reads nothing in this time, because later methods
//! must wait for `commit-ok`. But its task keeps running. Otherwise it would send no heartbeats, an operator could not
//! close it, and it would keep its other jobs long after its client has gone.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, tx};
use tokio::task::JoinHandle;
use warren_broker::channel::ChannelId;
use warren_platform::task;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use super::Client;
use super::block::CHECK_INTERVAL_MS;
use super::context::Context;
use crate::base::inputs::ClientInput;
use crate::queues::commit::Arrival;

pub(super) struct PendingCommit {
    channel: ChannelId,
    /// Sends [`ClientInput::CommitArrived`].
    task: JoinHandle<()>,
    /// Whether the messages have arrived, once that is known.
    has_arrived: Option<bool>,
    /// The next time at which the connection looks whether its client has gone.
    check_at_ms: u64,
}

impl PendingCommit {
    #[expect(clippy::disallowed_methods, reason = "a task for each commit over several places")]
    pub(super) fn start(context: &Context, channel: ChannelId, arrival: Arrival) -> Self {
        let (shared, link) = (Arc::clone(&context.shared), Arc::clone(&context.link));
        let wait = async move {
            link.mailbox.push(ClientInput::CommitArrived(
                arrival.wait(&shared.current_topology, &shared.queues, shared.cluster.as_deref()).await,
            ));
        };
        let check_at_ms = context.shared.clock.now_ms() + CHECK_INTERVAL_MS;
        Self { channel, task: task::spawn(wait), has_arrived: None, check_at_ms }
    }

    pub(super) fn finish(&mut self, has_arrived: bool) {
        self.has_arrived = Some(has_arrived);
    }

    pub(super) fn check_at_ms(&self) -> u64 {
        self.check_at_ms
    }
}

impl Drop for PendingCommit {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Client {
    /// Answers a pending commit whose wait has ended, or whose client is leaving.
    pub(super) async fn continue_commit(&mut self) {
        let Some(mut commit) = self.session.publisher.pending_commit().take() else { return };
        let (now_ms, is_running) = (self.session.context.now_ms, self.session.connection.is_running());
        if commit.has_arrived.is_none() && commit.check_at_ms <= now_ms {
            commit.check_at_ms = now_ms + CHECK_INTERVAL_MS;
            commit.has_arrived = self.is_peer_leaving().await.then_some(false);
        }
        if commit.has_arrived.is_none() && is_running {
            *self.session.publisher.pending_commit() = Some(commit);
            return;
        }
        // Methods that have followed the commit may already be in the buffer.
        self.has_unhandled_inputs = true;
        let ChannelId { number, epoch } = commit.channel;
        let context = &mut self.session.context;
        if is_running && commit.has_arrived == Some(false) {
            // After an error on its channel, a client would take the transaction for refused, and repeat it.
            let text =
                "the transaction is committed, but one of its queues is not available; do not repeat it";
            self.session.force_close(&AmqpError::connection(ReplyCode::ConnectionForced, text)).await;
        } else if is_running && context.channels.get(number).is_some_and(|channel| channel.epoch == epoch) {
            context.reply(number, false, AMQPClass::Tx(tx::AMQPMethod::CommitOk(tx::CommitOk {})));
        }
    }
}
