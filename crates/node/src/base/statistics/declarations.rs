//! Finds the clients that still declare the previous arguments of a changed queue.
//!
//! Two kinds of clients would be refused if the queue forgot those arguments. A worker that connected before the change
//! declares them again when it reconnects, so each connection remembers what it has declared. A short job is gone before
//! anyone looks, so the node also remembers who has declared them lately.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use warren_broker::topology::{QueueEntry, Topology, fingerprint};
use warren_platform::sync::lock;
use warren_protocol::wire::truncate;

use super::model::client_name;
use super::{ConnectionRecord, Statistics};

/// A client that has disconnected is reported for this time after its last declaration.
const MEMORY_MS: u64 = 60 * 60 * 1000;
const CLIENTS_PER_QUEUE_MAX: usize = 20;
const QUEUES_PER_CONNECTION_MAX: usize = 256;

/// An application, whose connections come and go.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Declarer {
    /// The name that the client has chosen for its connection.
    pub name: Option<String>,
    pub user: Box<str>,
    pub host: IpAddr,
}

impl Declarer {
    fn of(connection: &ConnectionRecord) -> Self {
        let name = client_name(&connection.client_properties).map(|name| truncate(name, 255).to_owned());
        Self { name, user: connection.user.clone(), host: connection.peer.ip() }
    }
}

/// The vhost and the name of a queue.
type QueueKey = (Arc<str>, Arc<str>);

/// For each queue, its latest declarations with previous arguments: the client, their fingerprint, and the time.
pub(super) type RecentDeclarations = BTreeMap<QueueKey, Vec<(Declarer, u64, u64)>>;

/// For each queue, the clients with its previous arguments. Those that are no longer connected have the time of their
/// last declaration.
pub type OutdatedClients = BTreeMap<QueueKey, BTreeMap<Declarer, Option<u64>>>;

impl Statistics {
    /// Records a declaration that the queue has accepted, with its previous arguments or its current ones.
    pub(crate) fn note_declaration(
        &self,
        connection: &ConnectionRecord,
        queue: &QueueEntry,
        has_previous_arguments: bool,
        now_ms: u64,
    ) {
        let previous = queue.previous_arguments.as_ref().filter(|_| has_previous_arguments);
        let declared = fingerprint(previous.map_or(&queue.arguments, |previous| &previous.0));
        {
            let mut queues = lock(&connection.activity.declared_queues);
            if queues.len() < QUEUES_PER_CONNECTION_MAX || queues.contains_key(&queue.name) {
                queues.insert(Arc::clone(&queue.name), declared);
            }
        }
        if previous.is_some() {
            let (mut all, client) = (lock(&self.recent_declarations), Declarer::of(connection));
            let recent = all.entry((Arc::clone(&queue.vhost), Arc::clone(&queue.name))).or_default();
            recent.retain(|(known, ..)| *known != client);
            recent.insert(0, (client, declared, now_ms));
            recent.truncate(CLIENTS_PER_QUEUE_MAX);
        }
    }

    /// Returns the clients of this node that declare the previous arguments of a queue.
    pub fn outdated_clients(&self, topology: &Topology, now_ms: u64) -> OutdatedClients {
        let outdated_queue = |vhost: &str, name: &str, declared: u64| {
            let queue = topology.queue(vhost, name)?;
            (fingerprint(&queue.previous_arguments.as_ref()?.0) == declared)
                .then(|| (Arc::clone(&queue.vhost), Arc::clone(&queue.name)))
        };
        let mut all = OutdatedClients::new();
        lock(&self.recent_declarations).retain(|(vhost, name), recent| {
            recent.retain(|(client, declared, at_ms)| {
                let queue = outdated_queue(vhost, name, *declared).filter(|_| now_ms < at_ms + MEMORY_MS);
                queue
                    .map(|queue| all.entry(queue).or_default().insert(client.clone(), Some(*at_ms)))
                    .is_some()
            });
            !recent.is_empty()
        });
        for connection in self.connection_records() {
            for (name, declared) in &*lock(&connection.activity.declared_queues) {
                if let Some(queue) = outdated_queue(&connection.vhost, name, *declared) {
                    all.entry(queue).or_default().insert(Declarer::of(&connection), None);
                }
            }
        }
        all
    }
}
