//! Link to one other node.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwapOption;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use warren_broker::ids::NodeId;
use warren_platform::sync::lock;

use super::PeerHandler;
use super::connection::Connection;
use crate::peer::{LinkState, PeerMessage};
use crate::transport::wire::estimated_bytes;

/// Another node.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) name: String,
    address: Mutex<String>,
    /// Current connection, for senders.
    current: ArcSwapOption<Connection>,
    /// Locked while messages are delivered or link changes reported, so that nothing is delivered after the
    /// end of a connection.
    state: Mutex<PeerState>,
    /// Wakes the dialer after a lost link, a call or a changed address.
    pub(super) changed: Notify,
    dialer: Mutex<Option<AbortHandle>>,
    /// Highest run number of the node that this one knows.
    known_run: AtomicU64,
    /// Whether one of the two nodes is leaving the cluster, so that the end of their link is planned.
    is_parting: AtomicBool,
}

#[derive(Debug, Default)]
struct PeerState {
    connection: Option<Arc<Connection>>,
    /// Run and attempt number of the newest connection.
    newest_connection: (u64, u64),
    is_dead: bool,
    is_removed: bool,
}

impl Peer {
    pub(super) fn new(node: NodeId, name: &str, address: &str) -> Self {
        Self { node, name: name.to_owned(), address: Mutex::new(address.to_owned()), ..Self::default() }
    }

    pub(super) fn note_run(&self, run: u64) {
        self.known_run.fetch_max(run, Ordering::AcqRel);
    }

    pub(super) fn set_parting(&self, is_parting: bool) {
        self.is_parting.store(is_parting, Ordering::Relaxed);
    }

    pub(super) fn log_lost_link(&self, reason: &std::io::Error) {
        if self.is_parting.load(Ordering::Relaxed) {
            tracing::info!(
                node = self.name,
                %reason,
                "link closed, because a node is leaving the cluster"
            );
        } else {
            tracing::warn!(node = self.name, %reason, "link lost");
        }
    }

    pub(super) fn known_run(&self) -> u64 {
        self.known_run.load(Ordering::Acquire)
    }

    /// Returns why a connection from this run must be rejected: a node with outdated data has lost votes and
    /// acknowledged entries.
    pub(super) fn outdated_reason(&self, run: u64) -> Option<String> {
        let (name, known) = (&self.name, self.known_run());
        (run < known).then(|| {
            format!(
                "node '{name}' reports start number {run}, but the cluster has already seen start number \
                 {known}: its data directory is outdated. Start it with an empty data directory while a \
                 majority of the other nodes is up"
            )
        })
    }

    pub(super) fn address(&self) -> String {
        lock(&self.address).clone()
    }

    pub(super) fn set_address(&self, address: &str) {
        let mut old = lock(&self.address);
        if *old != address {
            address.clone_into(&mut old);
            self.changed.notify_one();
        }
    }

    pub(super) fn set_dialer(&self, dialer: AbortHandle) {
        *lock(&self.dialer) = Some(dialer);
    }

    /// Sends a message if there is a link. If the outbox is too full, Raft entries and direct replies are
    /// dropped. Other messages are limited by their senders: forwarded requests by missing answers,
    /// deliveries by the consumers' windows.
    pub(super) fn send(&self, message: PeerMessage, drop_above_bytes: usize) {
        let current = self.current.load();
        let Some(connection) = current.as_ref() else { return };
        if message.is_prioritized() {
            return connection.priority_outbox.push(message);
        }
        let may_be_lost = matches!(message, PeerMessage::Raft(..) | PeerMessage::DirectReply(_));
        if may_be_lost && connection.outbox_bytes.load(Ordering::Acquire) >= drop_above_bytes {
            return;
        }
        let bytes = estimated_bytes(&message);
        connection.outbox_bytes.fetch_add(bytes, Ordering::AcqRel);
        if matches!(message, PeerMessage::Requests(_)) {
            connection.forwarded_bytes.fetch_add(bytes, Ordering::AcqRel);
        }
        connection.outbox.push((message, bytes));
    }

    /// Returns the size of the forwarded requests in the outbox.
    pub(super) fn forwarded_bytes(&self) -> usize {
        self.current
            .load()
            .as_ref()
            .map_or(0, |connection| connection.forwarded_bytes.load(Ordering::Acquire))
    }

    #[cfg(test)]
    pub(super) fn outbox_bytes(&self) -> usize {
        self.current.load().as_ref().map_or(0, |connection| connection.outbox_bytes.load(Ordering::Acquire))
    }

    pub(super) fn is_up(&self) -> bool {
        self.current.load().is_some()
    }

    pub(super) fn is_responsive(&self) -> bool {
        self.current.load().as_ref().is_some_and(|connection| !connection.is_silent())
    }

    /// Replaces the current connection. `run` and `attempt` belong to the new one. Returns
    /// false if it is older, or from an earlier run.
    pub(super) fn up(
        &self,
        connection: &Arc<Connection>,
        run: u64,
        attempt: u64,
        incoming: &dyn PeerHandler,
    ) -> bool {
        let mut state = lock(&self.state);
        let (last_run, last_attempt) = state.newest_connection;
        let is_outdated = run < self.known_run.fetch_max(run, Ordering::AcqRel);
        if state.is_removed || is_outdated || last_run == run && last_attempt >= attempt {
            return false;
        }
        self.drop_link(&mut state, incoming);
        // The previous process of the node has ended.
        if last_run != 0 && last_run != run && !state.is_dead {
            incoming.link(self.node, LinkState::Dead);
        }
        *state = PeerState {
            connection: Some(Arc::clone(connection)),
            newest_connection: (run, attempt),
            is_dead: false,
            is_removed: false,
        };
        // The handler may send messages immediately.
        self.current.store(Some(Arc::clone(connection)));
        incoming.link(self.node, LinkState::Up);
        true
    }

    /// Handles the end of a connection.
    pub(super) fn down(&self, connection: &Arc<Connection>, incoming: &dyn PeerHandler) {
        let mut state = lock(&self.state);
        if state.is_current(connection) {
            self.drop_link(&mut state, incoming);
        }
    }

    /// Handles a call: the node is running but has no link.
    pub(super) fn call_received(&self, run: u64) {
        let state = lock(&self.state);
        // The link of an earlier run is obsolete. In the same run, the call may have been sent just before
        // the link was established.
        if let Some(connection) = state.connection.as_ref().filter(|_| state.newest_connection.0 != run) {
            connection.end("the node has restarted");
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Handles a refused connection: the node's process has ended.
    pub(super) fn mark_dead(&self, incoming: &dyn PeerHandler) {
        let mut state = lock(&self.state);
        if state.connection.is_none() && !state.is_dead && !state.is_removed {
            state.is_dead = true;
            incoming.link(self.node, LinkState::Dead);
        }
    }

    /// Delivers messages of a connection. Returns false if the connection has been replaced.
    pub(super) fn deliver(
        &self,
        connection: &Arc<Connection>,
        messages: &mut Vec<PeerMessage>,
        incoming: &dyn PeerHandler,
    ) -> bool {
        let state = lock(&self.state);
        let is_link = state.is_current(connection);
        if is_link {
            messages.drain(..).for_each(|message| incoming.message(self.node, message));
        }
        is_link
    }

    /// Removes the node from the cluster.
    pub(super) fn remove(&self, incoming: &dyn PeerHandler) {
        let mut state = lock(&self.state);
        self.drop_link(&mut state, incoming);
        state.is_removed = true;
        drop(state);
        if let Some(dialer) = lock(&self.dialer).take() {
            dialer.abort();
        }
    }

    /// Breaks the connection.
    #[cfg(test)]
    pub(super) fn end_link(&self) {
        if let Some(connection) = self.current.load().as_ref() {
            connection.end("closed by a test");
        }
    }

    fn drop_link(&self, state: &mut PeerState, incoming: &dyn PeerHandler) {
        if let Some(connection) = state.connection.take() {
            connection.end("replaced by another connection, or the node was removed");
            self.current.store(None);
            incoming.link(self.node, LinkState::Down);
            self.changed.notify_one();
        }
    }
}

impl PeerState {
    fn is_current(&self, connection: &Arc<Connection>) -> bool {
        self.connection.as_ref().is_some_and(|current| Arc::ptr_eq(current, connection))
    }
}
