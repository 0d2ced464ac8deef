//! Warren, an AMQP 0-9-1 message broker.
//!
//! Layers; each may use only itself and the ones above it in this list. The first four are in `crates/`.
//!
//! - [`protocol`]: AMQP encoding and decoding, and the state of one connection; no I/O
//! - [`broker`]: queues, exchanges, channels as pure state machines
//! - [`storage`]: the log and the cold store
//! - [`replication`]: Raft groups that keep this state on several nodes
//! - [`config`]: reads and validates the configuration
//! - [`node`]: a running broker with its tasks, sockets and clock
//! - [`management`]: the HTTP API, metrics and web UI

pub mod config;
pub mod management;
pub mod node;

pub use warren_core::{broker, protocol};
pub use warren_replication as replication;
pub use warren_storage as storage;
