//! Accepts connections and handles the PROXY protocol, TLS and WebSocket before their own protocol begins.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use warren_config::{Config, Port};
use warren_platform::net::{TcpListener, TcpStream};
use warren_platform::task;

use super::bound_socket::BoundSocket;
use super::{proxy, websocket};
use crate::base::connections::Connections;
use crate::base::connections::slots::ConnectionSlot;
use crate::base::statistics::FailureRecorder;
use crate::base::statistics::{Failure, FailureReason};
use crate::base::tls::{Tls, TlsSession, certificate_refusal};
use crate::clients::client_endpoint::ClientEndpoint;
use crate::clients::connection::Socket;
use crate::clients::{Clients, connection};

/// Delay after a failed accept, for instance when no file descriptors are left.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until the node stops. During a drain the port is closed, which is all that many load balancers check.
pub async fn run(
    clients: Arc<Clients>,
    mut listener: TcpListener,
    address: SocketAddr,
    port: &'static Port,
    tls: Option<Arc<Tls>>,
) {
    let shared = &clients.shared;
    loop {
        accept_while_in_service(&clients, &listener, port, tls.as_ref()).await;
        let _closed = shared.connections.drain.close_port();
        drop(listener);
        listener = tokio::select! {
            biased;
            () = shared.shutdown.begun() => return,
            listener = listen_after_drain( &shared.connections, address) => listener,
        };
    }
}

async fn listen_after_drain(connections: &Connections, address: SocketAddr) -> TcpListener {
    loop {
        // Bound at once, so that the system gives the port to no outgoing connection meanwhile.
        let socket = BoundSocket::bind(address);
        connections.drain.until(false).await;
        match socket.and_then(BoundSocket::listen) {
            Ok(listener) => return listener,
            Err(error) => {
                tracing::warn!(%address, %error, "cannot open the port again after a drain: retrying");
            }
        }
        tokio::time::sleep(10 * RETRY_DELAY).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "tasks are started here")]
async fn accept_while_in_service(
    clients: &Arc<Clients>,
    listener: &TcpListener,
    port: &'static Port,
    tls: Option<&Arc<Tls>>,
) {
    let shared = &clients.shared;
    loop {
        let (socket, peer) = tokio::select! {
            biased;
            () = shared.shutdown.begun() => return,
            () = shared.connections.drain.until(true) => return,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection: retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            },
        };
        let Some(slot) = clients.slots.take().map(Arc::new) else {
            tracing::warn!(
                %peer,
                connections_max = shared.config.listener.connections_max,
                "connection rejected: the limit of listener.connections_max or of open files is reached"
            );
            let text = "the limit of listener.connections_max or of open files is reached";
            shared.failures.record_at(peer.ip(), Failure::new(FailureReason::ConnectionRefused, text));
            continue;
        };
        let (clients, tls) = (Arc::clone(clients), tls.cloned());
        task::spawn(async move {
            let mut serving = pin!(serve(clients, socket, peer, port, tls, Arc::clone(&slot)));
            // `ConnectionSlot::run` would also check the slot after the login, and cause cache misses on each wake-up.
            let is_replaced = tokio::select! {
                biased;
                is_replaced = slot.is_replaced_before_protection() => is_replaced,
                () = &mut serving => return,
            };
            if is_replaced {
                tracing::info!(
                    %peer,
                    "connection closed before its login, because the limit of listener.connections_max or of open \
                     files is reached"
                );
            } else {
                serving.await;
            }
        });
    }
}

async fn serve(
    clients: Arc<Clients>,
    socket: TcpStream,
    peer: SocketAddr,
    port: &Port,
    tls: Option<Arc<Tls>>,
    slot: Arc<ConnectionSlot>,
) {
    let shared = &clients.shared;
    let timeout = Duration::from_millis(shared.live_config.load().listener.handshake_timeout_ms);
    match tokio::time::timeout(
        timeout,
        prepare(&shared.live_config, &shared.failures, socket, peer, port, tls),
    )
    .await
    {
        Ok(Some((socket, endpoint))) => connection::run(clients, socket, endpoint, Some(slot)).await,
        Ok(None) => {}
        Err(_) => {
            let text = "the PROXY, TLS or WebSocket handshake timed out";
            tracing::info!(%peer, "connection closed: {text}");
            shared.failures.record_at(peer.ip(), Failure::new(FailureReason::HandshakeFailed, text));
        }
    }
}

/// Reads the PROXY header and runs the handshakes of TLS and WebSocket. Returns `None` if one of them fails.
async fn prepare(
    live_config: &ArcSwap<Config>,
    failures: &FailureRecorder,
    mut socket: TcpStream,
    peer: SocketAddr,
    port: &Port,
    tls: Option<Arc<Tls>>,
) -> Option<(Socket, ClientEndpoint)> {
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(%peer, %error, "cannot set TCP_NODELAY");
    }
    let mut endpoint =
        ClientEndpoint { port: port.protocol, ..ClientEndpoint::new(peer, socket.local_addr().ok()) };
    if live_config.load().trusted_proxies.iter().any(|proxies| proxies.contains(peer.ip())) {
        match proxy::read(&mut socket).await {
            Ok(Some((source, destination))) => (endpoint.peer, endpoint.local) = (source, Some(destination)),
            Ok(None) => {}
            Err(error) => {
                tracing::info!(
                    %peer,
                    %error,
                    "connection from a trusted proxy closed: no valid PROXY header"
                );
                record_handshake_error(failures, peer, "PROXY", &error);
                return None;
            }
        }
    }
    let tls = match tls {
        None if port.is_websocket() => return Box::pin(websocket::accept(socket, endpoint, failures)).await,
        None => return Some((Socket::Plain(socket), endpoint)),
        // A request for a certificate would make each browser ask its user for one.
        Some(tls) if port.is_websocket() => tls.http(),
        Some(tls) => tls.amqp(),
    };
    let stream = tls.accept(socket).await.inspect_err(|error| match certificate_refusal(error) {
        Some((reason, remedy)) => {
            tracing::warn!(peer = %endpoint.peer, reason, remedy, %error, "client certificate refused");
            let failure =
                Failure { hint: remedy.to_owned(), ..Failure::new(FailureReason::LoginRefused, reason) };
            failures.record_at(endpoint.peer.ip(), failure);
        }
        None => {
            tracing::info!(peer = %endpoint.peer, %error, "connection closed: the TLS handshake failed");
            record_handshake_error(failures, endpoint.peer, "TLS", error);
        }
    });
    let stream = stream.ok()?;
    endpoint.tls = Some(Arc::new(TlsSession::of(stream.get_ref().1)));
    if port.is_websocket() {
        return Box::pin(websocket::accept(stream, endpoint, failures)).await;
    }
    Some((Socket::buffered(stream), endpoint))
}

fn record_handshake_error(failures: &FailureRecorder, peer: SocketAddr, protocol: &str, error: &io::Error) {
    // Load balancers check a port by opening a connection and closing it at once.
    if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) {
        let text = format!("this port expects {protocol}, and that handshake has failed: {error}");
        failures.record_at(peer.ip(), Failure::new(FailureReason::HandshakeFailed, text));
    }
}
