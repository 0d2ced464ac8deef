//! Connections of the client library lapin.

use std::io;
use std::time::Duration;

use lapin::{Connection, ConnectionProperties};

/// Half of the time that tests wait for a condition, so that a client which reconnects gets another attempt.
const CONNECT_TIMEOUT: Duration = super::wait::PATIENCE.checked_div(2).unwrap();

/// Connects to `uri`, or fails after a timeout. In lapin 4.12, `Connection::connect` never returns if the socket closes
/// during the handshake, which happens whenever a test kills a node at that moment.
pub(crate) async fn connect(uri: &str) -> lapin::Result<Connection> {
    let connecting = Connection::connect(uri, ConnectionProperties::default());
    tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(io::Error::from)?
}
