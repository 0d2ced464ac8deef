//! Connections to the port for other nodes that have not authenticated yet.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use warren_node::base::connections::slots::{ConnectionSlot, ConnectionSlots};
use warren_platform::net::{TcpListener, TcpStream};

use super::link_handshake::LinkError;

/// Maximum number of concurrent handshakes. Then, each new one ends the oldest: nodes respond within
/// milliseconds, while a stranger may stay silent until the timeout.
const HANDSHAKES_MAX: usize = 256;

/// Delay after a failed accept, for example if no file descriptors are left.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct PendingHandshakes(Arc<ConnectionSlots>);

impl Default for PendingHandshakes {
    fn default() -> Self {
        Self(ConnectionSlots::new(HANDSHAKES_MAX))
    }
}

impl PendingHandshakes {
    /// Accepts a connection and returns it with its place. Retries after errors.
    pub(super) async fn accept(&self, listener: &TcpListener) -> (TcpStream, SocketAddr, ConnectionSlot) {
        loop {
            match listener.accept().await {
                Ok((socket, address)) => {
                    if let Some(slot) = self.0.take() {
                        return (socket, address, slot);
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection from another node; trying again");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Runs a handshake until it ends or a newer one takes its place.
pub(super) async fn run_handshake<T>(
    slot: &ConnectionSlot,
    handshake: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    let finished = slot.run(pin!(handshake)).await;
    finished.unwrap_or_else(|| {
        Err(LinkError::Other("too many connections are waiting for a handshake".to_owned()))
    })
}
