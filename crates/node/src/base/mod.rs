//! Everything that all tasks of a node need, and that needs none of them.
//!
//! - `shared`: the list of these parts; `cluster`: the node's knowledge of its cluster
//! - `current_topology`: snapshots of the declared objects
//! - `clock`, `timer`: time
//! - `mailbox`, `inputs`: messages between tasks; `concurrent_map`: a map for all tasks; `signal`: waits for a change
//! - `queue_mailboxes`: sends requests to queues; `routing`: finds the queues for a message
//! - `requests`, `commit`, `ticket`: what is asked of a queue, and where its answer goes
//! - `node_requests`: what is asked of other nodes
//! - `queue_deletion`: the steps before a queue is deleted
//! - `metadata_sync`: how far declarations are on disk
//! - `connections`: the open connections of clients; `tls`: TLS for clients and nodes
//! - `resources`: limits for memory, disk space and file descriptors
//! - `statistics`, `events`: the counters that tasks raise, and the events that they publish
//! - `refused_publishes`: counts and logs the publishes that no queue has stored
//! - `shutdown`: the orderly stop; `containment`: limits the damage of a panic
//! - `hold`: the wait of all queues at the start of a backup
//! - `patience`: waits for states of a cluster that pass by themselves

pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod commit;
pub(crate) mod concurrent_map;
pub(crate) mod connections;
pub(crate) mod containment;
pub(crate) mod current_topology;
pub(crate) mod events;
pub(crate) mod hold;
pub(crate) mod inputs;
pub(crate) mod mailbox;
pub(crate) mod metadata_sync;
pub(crate) mod node_requests;
pub(crate) mod patience;
mod queue_deletion;
pub(crate) mod queue_mailboxes;
pub(crate) mod refused_publishes;
pub(crate) mod requests;
pub(crate) mod resources;
pub(crate) mod routing;
pub(crate) mod shared;
pub(crate) mod shutdown;
pub(crate) mod signal;
pub mod statistics;
pub(crate) mod ticket;
pub(crate) mod timer;
pub(crate) mod tls;
