//! The orderly stop of a node.

use std::sync::Arc;

use tokio::sync::SetOnce;
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;

use super::connections::Connections;
use super::inputs::ClientInput;

/// Begins the stop, and lets tasks wait for it. Clones share their state.
#[derive(Clone, Debug)]
pub struct Shutdown {
    has_begun: Arc<SetOnce<()>>,
    connections: Arc<Connections>,
}

impl Shutdown {
    pub(super) fn new(connections: Arc<Connections>) -> Self {
        Self { has_begun: Arc::default(), connections }
    }

    pub fn begin(&self) {
        // Fails if the shutdown has begun already.
        let _ = self.has_begun.set(());
        // A client that registers later checks the flag itself.
        self.connections.notify_all(|| ClientInput::Stopping);
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun.initialized()
    }

    /// Waits for the start of the shutdown.
    pub async fn begun(&self) {
        self.has_begun.wait().await;
    }
}

/// Returns the error for requests during a shutdown.
#[must_use]
pub(crate) fn shutdown_error() -> AmqpError {
    AmqpError::connection(
        ReplyCode::ConnectionForced,
        "broker forced connection closure with reason 'shutdown'",
    )
    .with_cause(Cause::Shutdown)
}
