//! Messages that are meant for one connection, whatever the permissions of other users allow.

use crate::ids::ConnectionId;
use crate::topology::Topology;

/// Stands for a connection that the topology does not know. No connection has this ID.
const UNKNOWN_CONNECTION: ConnectionId = ConnectionId::MAX;

/// Prefix of the names that the broker generates for queues and for direct replies.
const GENERATED_PREFIX: &[u8] = b"amq.";

/// Returns the only connection that may see a message with this exchange and routing key; `None` if permissions decide.
///
/// Every reader of a named exchange could bind a queue to it, so only the default exchange has private messages: those
/// for an exclusive queue, and direct replies. A reply whose client has just left with its generated queue is private
/// too. Clients cannot declare such a name, so there is no other way to get that message.
#[must_use]
pub fn private_to(topology: &Topology, vhost: &str, exchange: &[u8], key: &[u8]) -> Option<ConnectionId> {
    if !exchange.is_empty() {
        return None;
    }
    match topology.queue(vhost, &String::from_utf8_lossy(key)) {
        Some(queue) => queue.exclusive,
        None => key.starts_with(GENERATED_PREFIX).then_some(UNKNOWN_CONNECTION),
    }
}
