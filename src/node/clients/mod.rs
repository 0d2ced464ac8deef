//! Connections of clients.
//!
//! - `listener`: accepts connections; `proxy`: the PROXY protocol
//! - `connection`: one task for each connection
//! - `auth`: authentication and permissions
//! - `tls`: TLS; `certificates`: reloads changed certificates
//! - `replies`: direct reply-to
//! - `client_endpoint`, `connection_registry`, `connection_slots`: addresses, open connections and their maximum number
//! - `bound_socket`, `http_listeners`: sockets for AMQP and HTTP; `control_socket`: HTTP without a login

pub(crate) mod auth;
pub(crate) mod bound_socket;
pub(crate) mod certificates;
pub(crate) mod client_endpoint;
pub(crate) mod connection;
pub(crate) mod connection_registry;
pub(crate) mod connection_slots;
pub(crate) mod control_socket;
pub(crate) mod http_listeners;
pub(crate) mod listener;
pub(crate) mod proxy;
pub(crate) mod replies;
pub(crate) mod tls;

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::broker::ids::ConnectionId;
use crate::config::Config;
use crate::node::concurrent_map::ConcurrentMap;
use crate::node::inputs::ClientLink;
use connection_registry::ConnectionRegistry;
use connection_slots::ConnectionSlots;
use replies::Replies;

/// All connections of a node.
#[derive(Debug)]
pub(crate) struct Clients {
    /// Every connection holds a slot. The configuration and the limit of open files determine their number.
    pub(crate) slots: Arc<ConnectionSlots>,
    pub(crate) links: ConcurrentMap<ConnectionId, Arc<ClientLink>>,
    /// Those that have opened a vhost.
    pub(crate) registry: ConnectionRegistry,
    /// Channels that wait for direct replies.
    pub(crate) replies: Replies,
    /// Connections with expensive routing wait here, so that only about one of them for each thread is ready to run.
    routing_turns: Semaphore,
}

impl Clients {
    pub(crate) fn new(config: &Config, shards: u16) -> Self {
        Self {
            slots: ConnectionSlots::new(config.listener.connections_max),
            links: ConcurrentMap::default(),
            registry: ConnectionRegistry::default(),
            replies: Replies::default(),
            routing_turns: Semaphore::new(usize::from(shards.max(1))),
        }
    }

    /// Forgets a connection that has ended.
    fn remove(&self, id: ConnectionId) {
        self.registry.unregister(id);
        self.links.remove(&id);
    }
}
