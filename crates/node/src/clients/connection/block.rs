//! Stops reading from publishing connections while a resource alarm is on (RabbitMQ: Memory and Disk Alarms).

use warren_core::protocol::connection::Connection;

use super::context::Context;
use super::{Client, READ_BYTES_MAX};
use crate::base::shared::Shared;

/// How often a blocked connection is checked for a closed socket or a pending `connection.close`.
pub(super) const CHECK_INTERVAL_MS: u64 = 1000;

/// Effect of resource alarms on this connection.
#[derive(Debug, Default)]
pub(super) enum BlockState {
    /// The client has not published during an alarm.
    #[default]
    Unblocked,
    /// A publish is held back. `is_notified`: the client was sent `connection.blocked`.
    Blocked { is_notified: bool, next_check_ms: u64 },
    /// The client is closing the connection. Its remaining input is handled, because other clients may be
    /// waiting for messages that it holds.
    Closing,
}

impl BlockState {
    /// Whether publishes must wait for alarms. Checked once per read.
    pub(super) fn respects_alarms(&self, shared: &Shared) -> bool {
        shared.resources.alarms.any_active() && !matches!(self, Self::Closing)
    }

    /// Whether the next method must wait until the alarm ends. Closing connections are never blocked.
    pub(super) fn is_blocked(&self, connection: &Connection) -> bool {
        matches!(self, Self::Blocked { .. }) && connection.is_running()
    }

    /// Blocks the connection if an alarm is on. Called before a publish is read.
    pub(super) fn block(&mut self, context: &mut Context, connection: &Connection) -> bool {
        let Some(reason) = context.shared.resources.alarms.reason() else { return false };
        if !connection.is_running() {
            return false;
        }
        tracing::debug!(connection = context.link.id, peer = %context.endpoint.peer, reason, "connection blocked");
        let is_notified = connection.send_blocked(reason, &mut context.output.frames);
        context.counters.report_soon();
        *self = Self::Blocked { is_notified, next_check_ms: context.now_ms + CHECK_INTERVAL_MS };
        true
    }

    /// Blocks a connection whose unconfirmed publishes wait for a majority, so that a client that waits for
    /// confirms is notified too.
    pub(super) fn block_for_missing_majority(&mut self, context: &mut Context, connection: &Connection) {
        if matches!(self, Self::Unblocked) {
            self.block(context, connection);
        }
    }

    /// Unblocks the connection when all alarms are over.
    pub(super) fn check_alarms(&mut self, context: &mut Context, connection: &Connection) {
        if let Self::Blocked { is_notified, .. } = *self
            && !context.shared.resources.alarms.any_active()
        {
            *self = Self::Unblocked;
            context.counters.report_soon();
            if is_notified && connection.is_running() {
                connection.send_unblocked(&mut context.output.frames);
            }
        }
    }

    pub(super) fn check_at_ms(&self) -> Option<u64> {
        match *self {
            Self::Blocked { next_check_ms, .. } => Some(next_check_ms),
            Self::Unblocked | Self::Closing => None,
        }
    }
}

impl Client {
    /// Periodically checks whether a blocked client has closed its socket, or has sent `connection.close` and
    /// waits for the reply.
    pub(super) async fn check_blocked_peer(&mut self) {
        let BlockState::Blocked { next_check_ms, .. } = &mut self.session.block else { return };
        if *next_check_ms > self.session.context.now_ms {
            return;
        }
        *next_check_ms = self.session.context.now_ms + CHECK_INTERVAL_MS;
        if self.is_peer_leaving().await {
            self.session.block = BlockState::Closing;
        }
    }

    /// Whether a client from which nothing is read has closed its socket, or has sent `connection.close`.
    pub(super) async fn is_peer_leaving(&mut self) -> bool {
        if self.socket.is_half_closed().await {
            return true;
        }
        let mut input = self.read.get(self.consumed..).unwrap_or_default().to_vec();
        let buffered = input.len();
        input.resize(buffered + READ_BYTES_MAX, 0);
        let peeked = self.socket.peek(input.get_mut(buffered..).unwrap_or_default()).await;
        input.truncate(buffered + peeked);
        self.inbound.contains_connection_close(&input)
    }
}
