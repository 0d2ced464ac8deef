//! Links to the other nodes of a cluster. Each pair of nodes shares one TCP connection.
//!
//! The node with the lower ID connects. The other one *calls* it while there is no link, and so detects
//! immediately if its process has ended.
//!
//! A link is bound to one connection. If either direction fails, both nodes report [`LinkState::Down`] and
//! start again with a new connection. All messages of a connection are delivered before its end is reported,
//! and none afterwards.
//!
//! - `acceptor`, `dialer`: accept and establish connections
//! - `connection`: reads and writes a connection
//! - `fragments`: splits large messages, so that others can overtake them
//! - `link_handshake`: authentication, optionally with TLS
//! - `node`: the link to one other node
//! - `pending_handshakes`: limits connections that have not authenticated
//! - `request`: single requests without a link

mod acceptor;
mod connection;
mod dialer;
mod fragments;
pub mod handshake;
pub mod link_handshake;
mod node;
mod pending_handshakes;
mod request;
pub mod security;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use warren_broker::ids::NodeId;
use warren_node::base::clock::Clock;
use warren_platform::net::TcpListener;
use warren_platform::sync::lock;
use warren_platform::task;
use warren_storage::log::PAYLOAD_BYTES_MAX;

use crate::handle::Peers;
use crate::peer::{LinkState, PeerMessage};
use crate::transport::handshake::PeerIdentity;
use crate::transport::security::Security;
use node::Peer;
pub use request::{answer_all, send_request};

/// Limit for a message of an authenticated node: the largest log record, and the entries that are sent with it.
/// It does not depend on the limits for clients, because these can be reloaded and can differ between nodes.
const LINK_MESSAGE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + (32 << 20);

/// Receives messages and link changes of other nodes. Methods must not block, nor change the set of linked
/// nodes.
pub trait PeerHandler: fmt::Debug + Send + Sync {
    /// Handles a message over an established link.
    fn message(&self, from: NodeId, message: PeerMessage);
    /// Handles a link change. Links are initially down; this is not reported.
    fn link(&self, node: NodeId, state: LinkState);
    /// Handles the end of a time in which [`Peers::has_capacity`] was false for a node.
    fn capacity_available(&self) {}
    /// Handles a change of `PeerLinks::is_responsive` for a link that stays up.
    fn responsiveness_changed(&self) {}
    /// Handles a request without a link ([`send_request`]). The sender knows the secret but need not be a
    /// member. Dropping `reply` closes the connection.
    fn request(&self, request: Bytes, reply: oneshot::Sender<Bytes>);
}

/// Settings of links.
#[derive(Clone, Debug)]
pub struct LinkOptions {
    pub security: Security,
    /// Limit for forwarded requests in the outbox. Above it, the queue client pauses.
    pub forwarded_bytes_max: usize,
    /// Outbox size above which messages that may be lost are dropped.
    pub drop_above_bytes: usize,
    /// Maximum message size. A larger message closes the link.
    pub message_bytes_max: usize,
    /// The heartbeats of links follow this clock, like all regular work of the node.
    pub clock: Clock,
    /// Interval of heartbeats on an idle link.
    pub ping_interval: Duration,
    /// Time without received data after which a node counts as unresponsive.
    pub unresponsive_after: Duration,
    /// Time without received data after which the link is closed.
    pub link_timeout: Duration,
    /// Timeout for connecting, and for the handshake.
    pub connect_timeout: Duration,
    /// Initial and maximum delay between connection attempts.
    pub retry_delay: (Duration, Duration),
}

impl LinkOptions {
    /// Returns default settings.
    pub fn new(security: Security) -> Self {
        Self {
            security,
            forwarded_bytes_max: 8 << 20,
            drop_above_bytes: 48 << 20,
            message_bytes_max: LINK_MESSAGE_BYTES_MAX,
            clock: Clock::start(),
            ping_interval: Duration::from_millis(200),
            unresponsive_after: Duration::from_millis(800),
            link_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(2),
            retry_delay: (Duration::from_millis(50), Duration::from_secs(1)),
        }
    }
}

/// All links of a node.
#[derive(Debug)]
pub struct PeerLinks {
    context: Arc<LinkContext>,
    acceptor: AbortHandle,
    /// Serializes changes of the linked nodes.
    changes: Mutex<()>,
}

/// State shared by the tasks of all links.
#[derive(Debug)]
struct LinkContext {
    own: PeerIdentity,
    options: LinkOptions,
    incoming: Arc<dyn PeerHandler>,
    nodes: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    /// Next connection number.
    attempts: AtomicU64,
}

impl PeerLinks {
    /// Returns whether there is a link over which data was recently received.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        self.context.nodes.load().get(&node).is_some_and(|peer| peer.is_responsive())
    }

    /// Accepts connections from now on. Connects to other nodes after [`Self::set_node`].
    ///
    /// Other nodes interpret a closed listener as the end of this process, so the links must be stopped last.
    ///
    /// # Errors
    /// Fails if the listener's address requires a secret and none is configured.
    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    pub fn start(
        own: PeerIdentity,
        options: LinkOptions,
        incoming: Arc<dyn PeerHandler>,
        listener: TcpListener,
    ) -> Result<Self, String> {
        if let Ok(address) = listener.local_addr() {
            options.security.check_address(address.ip())?;
        }
        if options.security.is_unprotected() {
            tracing::warn!(
                "neither cluster.secret nor cluster.secret_file is set: any process on this machine can join the \
                 cluster"
            );
        }
        let context = Arc::new(LinkContext {
            own,
            options,
            incoming,
            nodes: ArcSwap::default(),
            attempts: AtomicU64::new(1),
        });
        let acceptor = task::spawn(acceptor::run(Arc::clone(&context), listener)).abort_handle();
        Ok(Self { context, acceptor, changes: Mutex::default() })
    }

    /// Adds a node to link to, or changes its address (host and port).
    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    pub fn set_node(&self, node: NodeId, name: &str, address: &str) {
        let _one_at_a_time = lock(&self.changes);
        if node == self.context.own.node {
            return;
        }
        if let Some(peer) = self.context.node(node) {
            return peer.set_address(address);
        }
        let peer = Arc::new(Peer::new(node, name, address));
        self.change(|nodes| nodes.insert(node, Arc::clone(&peer)));
        let dialer = task::spawn(dialer::run(Arc::clone(&self.context), Arc::clone(&peer)));
        peer.set_dialer(dialer.abort_handle());
    }

    /// Sends a request to an address, without a link.
    /// A node of another cluster refuses the connection, unless the request `is_for_any_cluster`.
    ///
    /// # Errors
    /// Fails without a connection or a response.
    pub async fn request(
        &self,
        address: &str,
        request: &[u8],
        is_for_any_cluster: bool,
    ) -> Result<Bytes, String> {
        let mut own = self.context.own.clone();
        if is_for_any_cluster {
            own.cluster.clear();
        }
        send_request(&self.context.options, &own, address, request).await.map_err(|error| error.to_string())
    }

    /// Records a node's run number. Connections of earlier runs are rejected.
    pub(crate) fn note_run(&self, node: NodeId, run: u64) {
        if let Some(peer) = self.context.node(node) {
            peer.note_run(run);
        }
    }

    /// Notes whether the end of the link to a node is planned.
    pub(crate) fn set_parting(&self, node: NodeId, is_parting: bool) {
        self.context.node(node).iter().for_each(|peer| peer.set_parting(is_parting));
    }

    /// Removes a node and its link.
    pub(crate) fn remove_node(&self, node: NodeId) {
        let _one_at_a_time = lock(&self.changes);
        if let Some(peer) = self.context.node(node) {
            self.change(|nodes| nodes.remove(&node));
            peer.remove(&*self.context.incoming);
        }
    }

    /// Returns the approximate size of the messages waiting for a node.
    #[cfg(test)]
    pub(crate) fn outbox_bytes(&self, node: NodeId) -> usize {
        self.context.node(node).map_or(0, |peer| peer.outbox_bytes())
    }

    /// Closes all links.
    pub fn stop(&self) {
        self.acceptor.abort();
        for node in self.context.nodes.load().keys() {
            self.remove_node(*node);
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<NodeId, Arc<Peer>>) -> T) {
        let mut nodes = BTreeMap::clone(&self.context.nodes.load());
        change(&mut nodes);
        self.context.nodes.store(Arc::new(nodes));
    }
}

impl Drop for PeerLinks {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Peers for PeerLinks {
    fn send(&self, to: NodeId, message: PeerMessage) {
        if let Some(peer) = self.context.nodes.load().get(&to) {
            peer.send(message, self.context.options.drop_above_bytes);
        }
    }

    fn has_capacity(&self, node: NodeId) -> bool {
        let nodes = self.context.nodes.load();
        nodes.get(&node).is_none_or(|peer| peer.forwarded_bytes() < self.context.options.forwarded_bytes_max)
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.context.nodes.load().get(&node).is_some_and(|peer| peer.is_up())
    }

    fn known_run(&self, node: NodeId) -> u64 {
        self.context.nodes.load().get(&node).map_or(0, |peer| peer.known_run())
    }
}

impl LinkContext {
    fn node(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.nodes.load().get(&node).cloned()
    }
}
