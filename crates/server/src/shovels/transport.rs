//! Opens the byte stream to a broker: a TCP socket, a TLS stream, or a pipe to this node.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::io::DuplexStream;
use tokio_rustls::TlsConnector;
use warren_broker::topology::{Topology, User};
use warren_config::Config;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::clients::auth::Identity;
use warren_node::clients::client_endpoint::ClientEndpoint;
use warren_node::clients::connection::{ByteStream, Socket};
use warren_node::clients::{Clients, connection};
use warren_platform::net::TcpStream;
use warren_platform::task;
use warren_protocol::uri::AmqpUri;

use super::budget::{CountedSocket, SocketPermit};
use super::tls;

const PIPE_BYTES: usize = 256 * 1024;

pub(super) type OpenError = Box<dyn Error + Send + Sync>;

/// Connects to a broker. On this broker, a URI without a password logs in as `owner`.
pub(super) async fn open(
    clients: &Arc<Clients>,
    uri: &AmqpUri,
    owner: Option<&str>,
    take_permit: impl FnOnce() -> Result<SocketPermit, String>,
) -> Result<Pin<Box<dyn ByteStream>>, OpenError> {
    let shared = &clients.shared;
    let check_login =
        || check_local_login(&shared.live_config, &shared.current_topology, uri.login().0, owner);
    let Some((host, port)) = uri.address() else {
        // A pipe counts as a connection from this machine.
        let identity = match uri.has_password() {
            true => check_login().map(|()| None)?,
            false => Some(identity_of(&shared.topology(), owner)?),
        };
        return Ok(Box::pin(open_pipe(clients, identity)));
    };
    let permit = take_permit()?;
    let socket = TcpStream::connect((host, port)).await?;
    socket.set_nodelay(true)?;
    // The address decides and not the URI, because any name can lead to this machine.
    if socket.peer_addr()?.ip().to_canonical().is_loopback() {
        check_login()?;
    }
    let socket = CountedSocket(socket, permit);
    if !uri.is_tls() {
        return Ok(Box::pin(socket));
    }
    let name = tls::server_name(uri, host)?;
    let uri = uri.clone();
    let config = task::spawn_blocking(move || tls::client_config(&uri)).await??;
    Ok(Box::pin(TlsConnector::from(Arc::new(config)).connect(name, socket).await?))
}

/// A user that works only from this machine, such as `guest`, must not be open to every policymaker through a shovel.
fn check_local_login(
    live_config: &ArcSwap<Config>,
    current_topology: &CurrentTopology,
    user: &str,
    owner: Option<&str>,
) -> Result<(), String> {
    let is_restricted = live_config.load().security.loopback_users.iter().any(|name| name == user);
    let is_trusted = |owner: &str| {
        owner == user || current_topology.snapshot().user(owner).is_some_and(User::is_administrator)
    };
    if !is_restricted || owner.is_none_or(is_trusted) {
        return Ok(());
    }
    Err(format!(
        "only the shovels and upstreams of administrators may log in on this machine as '{user}' (security.loopback_users): name \
         another user in the URI, or leave out its host and login"
    ))
}

fn identity_of(topology: &Topology, owner: Option<&str>) -> Result<Identity, String> {
    let Some(owner) = owner else { return Ok(Identity::unrestricted(INTERNAL_USER)) };
    let mut found = topology.user(owner).map(Identity::of);
    // Administrators could give themselves this tag, without which messages of other users cannot be moved.
    if let Some(administrator) = found.as_mut().filter(|identity| identity.has_tag("administrator")) {
        administrator.tags.push("impersonator".to_owned());
    }
    found.ok_or_else(|| {
        format!("user '{owner}', who set this URI, has been deleted: set the shovel or the upstream again")
    })
}

#[expect(clippy::disallowed_methods, reason = "tasks are started here")]
fn open_pipe(clients: &Arc<Clients>, identity: Option<Identity>) -> DuplexStream {
    // Connections are named by their addresses, so each pipe gets different ones. No socket has port 0.
    let [node, .., high, middle, low] = clients.shared.next_id().to_be_bytes();
    let address = |ip: Ipv4Addr| SocketAddr::from((ip, 0));
    let (peer, local) = (address([127, high, middle, low].into()), address([127, 0, node, 1].into()));
    let endpoint = ClientEndpoint {
        is_shovel: true,
        identity: identity.map(Box::new),
        ..ClientEndpoint::new(peer, Some(local))
    };
    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    task::spawn(connection::run(Arc::clone(clients), Socket::buffered(server), endpoint, None));
    client
}
