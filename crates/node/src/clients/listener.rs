//! Accepts connections and handles the PROXY protocol and TLS before AMQP begins.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use warren_machine::net::{TcpListener, TcpStream};
use warren_machine::task;

use super::proxy;
use crate::base::connections::slots::ConnectionSlot;
use crate::base::shared::Shared;
use crate::base::tls::{Tls, TlsSession, certificate_refusal};
use crate::clients::client_endpoint::ClientEndpoint;
use crate::clients::connection::Socket;
use crate::clients::{Clients, connection};

/// Delay after a failed accept, for instance when no file descriptors are left.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until the node stops.
#[expect(clippy::disallowed_methods, reason = "tasks are started here")]
pub(crate) async fn run(clients: Arc<Clients>, listener: TcpListener, tls: Option<Arc<Tls>>) {
    let shared = &clients.shared;
    loop {
        let (socket, peer) = tokio::select! {
            biased;
            () = shared.stopped() => return,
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
            continue;
        };
        let (clients, tls) = (Arc::clone(&clients), tls.clone());
        task::spawn(async move {
            let mut serving = pin!(serve(clients, socket, peer, tls, Arc::clone(&slot)));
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
    tls: Option<Arc<Tls>>,
    slot: Arc<ConnectionSlot>,
) {
    let shared = &clients.shared;
    let timeout = Duration::from_millis(shared.live_config.load().listener.handshake_timeout_ms);
    match tokio::time::timeout(timeout, prepare(shared, socket, peer, tls)).await {
        Ok(Some((socket, endpoint))) => connection::run(clients, socket, endpoint, slot).await,
        Ok(None) => {}
        Err(_) => tracing::info!(%peer, "connection closed: the PROXY or TLS handshake timed out"),
    }
}

/// Reads the PROXY header and runs the TLS handshake. Returns `None` if one of them fails.
async fn prepare(
    shared: &Shared,
    mut socket: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<Tls>>,
) -> Option<(Socket, ClientEndpoint)> {
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(%peer, %error, "cannot set TCP_NODELAY");
    }
    let mut endpoint = ClientEndpoint::new(peer, socket.local_addr().ok());
    if shared.live_config.load().trusted_proxies.iter().any(|proxies| proxies.contains(peer.ip())) {
        match proxy::read(&mut socket).await {
            Ok(Some((source, destination))) => (endpoint.peer, endpoint.local) = (source, Some(destination)),
            Ok(None) => {}
            Err(error) => {
                tracing::info!(%peer, %error, "connection of a trusted proxy closed: no valid PROXY header");
                return None;
            }
        }
    }
    let Some(tls) = tls else { return Some((Socket::Plain(socket), endpoint)) };
    let stream = tls.amqp().accept(socket).await.inspect_err(|error| match certificate_refusal(error) {
        Some((reason, remedy)) => {
            tracing::warn!(peer = %endpoint.peer, reason, remedy, %error, "client certificate refused");
        }
        None => tracing::info!(peer = %endpoint.peer, %error, "connection closed: the TLS handshake failed"),
    });
    let stream = stream.ok()?;
    endpoint.tls = Some(Arc::new(TlsSession::of(stream.get_ref().1)));
    Some((Socket::buffered(stream), endpoint))
}
