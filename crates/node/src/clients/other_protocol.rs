//! Reports clients that have connected to the port of another protocol.

use std::net::SocketAddr;

use crate::base::statistics::{Failure, FailureReason, FailureRecorder};

/// `spoken` is a name from [`warren_protocol::negotiation::protocol_of`], and `expected` is what the port serves.
pub(super) fn record_other_protocol(
    failures: &FailureRecorder,
    peer: SocketAddr,
    spoken: Option<&str>,
    expected: &str,
) {
    let (spoken, reason) = (spoken.unwrap_or("an unknown protocol"), FailureReason::OtherProtocol);
    let hint = match spoken {
        "AMQP 0-9-1" | "AMQP 1.0" => "connect it to the port of listener.bind",
        "STOMP" => "connect it to the port of stomp.bind, which is closed by default",
        "MQTT" => "connect it to the port of mqtt.bind, which is closed by default",
        "HTTP" => "connect it to the port of management.bind, stomp.websocket_bind or mqtt.websocket_bind",
        _ => reason.hint(),
    };
    let text = format!("the client speaks {spoken}, but this port expects {expected}");
    tracing::info!(%peer, hint, "connection closed: {text}");
    let failure = Failure { detail: spoken.to_owned(), hint: hint.to_owned(), ..Failure::new(reason, text) };
    failures.record_at(peer.ip(), failure);
}
