//! The open connections of clients, as far as other tasks must find them.
//!
//! - `registry`: connections by vhost and user, with their limits
//! - `replies`: direct reply-to
//! - `service`: whether clients should use this node
//! - `slots`: the maximum number of connections of a listener
//! - `takeover`: ends the previous connection of an MQTT client ID, or its waiting will

pub mod registry;
pub mod replies;
pub mod service;
pub mod slots;
pub mod takeover;

use std::sync::Arc;

use warren_broker::ids::ConnectionId;

use super::concurrent_map::ConcurrentMap;
use super::inputs::{ClientInput, ClientLink};
use super::signal::Signal;
use registry::ConnectionRegistry;
use replies::Replies;

#[derive(Debug, Default)]
pub struct Connections {
    pub links: ConcurrentMap<ConnectionId, Arc<ClientLink>>,
    /// The connections that have opened a vhost.
    pub registry: ConnectionRegistry,
    /// Channels that wait for direct replies.
    pub replies: Replies,
    pub wills: Arc<takeover::Wills>,
    pub stalls: takeover::Stalls,
    pub drain: service::Drain,
    removed: Signal,
}

impl Connections {
    /// Forgets a connection that has ended.
    pub fn remove(&self, id: ConnectionId) {
        self.registry.unregister(id);
        self.links.remove(&id);
        self.removed.raise();
    }

    /// Waits until no connection is left, and the wills of MQTT clients are published.
    pub async fn all_ended(&self) {
        self.removed.until(|| self.links.is_empty()).await;
        self.wills.all_ended().await;
    }

    pub fn notify_all(&self, input: impl Fn() -> ClientInput) {
        for client in &self.links {
            client.mailbox.push(input());
        }
    }
}
