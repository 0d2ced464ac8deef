//! Accepts connections from other nodes.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use warren_platform::net::{TcpListener, TcpStream};
use warren_platform::sync::lock;
use warren_platform::task;

use super::connection::Connection;
use super::link_handshake::{LinkError, NOT_A_MEMBER, Stream, accept_peer, configure_socket};
use super::pending_handshakes::{PendingHandshakes, run_handshake};
use super::{LinkContext, request};
use crate::transport::handshake::{HandshakeError, Hello, Purpose};

/// Minimum interval between log messages about the same rejection.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Last rejection in the log.
type LastRefusal = Mutex<Option<LoggedRefusal>>;

struct LoggedRefusal {
    text: String,
    since: Instant,
    logged_at: Instant,
}

#[expect(clippy::disallowed_methods, reason = "tasks are started here")]
pub(super) async fn run(context: Arc<LinkContext>, listener: TcpListener) {
    let handshakes = PendingHandshakes::default();
    let last_refusal = Arc::new(LastRefusal::default());
    loop {
        let (socket, address, slot) = handshakes.accept(&listener).await;
        let (context, last_refusal) = (Arc::clone(&context), Arc::clone(&last_refusal));
        task::spawn(async move {
            let accepted = run_handshake(&slot, accept_handshake(&context, socket)).await;
            drop(slot);
            match accepted {
                Ok((stream, hello)) => serve(&context, stream, &hello, address).await,
                Err(problem) => log_refusal(&last_refusal, address, &problem),
            }
        });
    }
}

async fn accept_handshake(context: &LinkContext, socket: TcpStream) -> Result<(Stream, Hello), LinkError> {
    configure_socket(&socket)?;
    let handshake = accept_peer(&context.options, &context.own, socket, |hello| check_peer(context, hello));
    let handshake = timeout(context.options.connect_timeout, handshake).await;
    handshake.unwrap_or_else(|_| Err(LinkError::Other("the handshake timed out".to_owned())))
}

fn check_peer(context: &LinkContext, hello: &Hello) -> Result<(), HandshakeError> {
    let (own, from) = (&context.own, &hello.from);
    let is_expected = match hello.purpose {
        Purpose::Request => return Ok(()),
        Purpose::Link => from.node < own.node,
        Purpose::Callback => from.node > own.node,
    };
    if let Some(peer) = context.node(from.node).filter(|_| is_expected) {
        return peer.outdated_reason(from.run).map_or(Ok(()), |reason| Err(HandshakeError(reason)));
    }
    Err(HandshakeError(format!("node '{}' does not know node '{}' {NOT_A_MEMBER}", own.name, from.name)))
}

async fn serve(context: &LinkContext, stream: Stream, hello: &Hello, address: SocketAddr) {
    if hello.purpose == Purpose::Request {
        return request::answer(context, stream).await;
    }
    let Some(peer) = context.node(hello.from.node) else { return };
    if hello.purpose == Purpose::Callback {
        return peer.call_received(hello.from.run);
    }
    let connection = Connection::new();
    if !peer.up(&connection, hello.from.run, hello.attempt, &*context.incoming) {
        return;
    }
    tracing::info!(node = peer.name, %address, version = hello.version, "link established");
    let reason = connection.run(context, &peer, stream).await;
    peer.log_lost_link(&reason);
}

fn log_refusal(last_refusal: &LastRefusal, address: SocketAddr, problem: &LinkError) {
    let text = format!("{} {problem}", address.ip());
    let now = Instant::now();
    let mut last_refusal = lock(last_refusal);
    let previous = last_refusal.as_ref().filter(|previous| previous.text == text);
    if previous.is_some_and(|previous| now - previous.logged_at < LOG_INTERVAL) {
        return;
    }
    let since = previous.map_or(now, |previous| previous.since);
    if problem.is_transient() && now - since < LOG_INTERVAL {
        tracing::info!(peer = %address, error = %problem, "connection from a node rejected temporarily");
    } else {
        tracing::warn!(peer = %address, error = %problem, "connection from a node rejected");
    }
    *last_refusal = Some(LoggedRefusal { text, since, logged_at: now });
}
