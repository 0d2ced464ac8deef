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
//! - `barrier`: the wait of all queues at the start of a backup; `conversion`: their wait during an upgrade
//! - `retry_deadline`: waits for states of a cluster that pass by themselves

pub mod barrier;
pub mod clock;
pub mod cluster;
pub mod commit;
pub mod concurrent_map;
pub mod connections;
pub mod containment;
pub mod conversion;
pub mod current_topology;
pub mod events;
pub mod inputs;
pub mod mailbox;
pub mod metadata_sync;
pub mod node_requests;
mod queue_deletion;
pub mod queue_mailboxes;
pub mod refused_publishes;
pub mod requests;
pub mod resources;
pub mod retry_deadline;
pub mod routing;
pub mod shared;
pub mod shutdown;
pub mod signal;
pub mod statistics;
pub mod ticket;
pub mod timer;
pub mod tls;
