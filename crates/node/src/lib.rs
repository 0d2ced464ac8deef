//! The way of a message through one node: drives the state machines of `warren_broker` and `warren_protocol` with tasks,
//! sockets, a clock and a disk. It contains no code of a cluster; a queue on another node is only another mailbox.
//!
//! The folders are floors. Each uses only those above it in this list, which `crates/tidy` enforces:
//!
//! | Floor | Content | Its handle |
//! |---|---|---|
//! | `base` | time, mailboxes and their inputs, the topology, limits, counters and events | `Shared` |
//! | `queues` | the tasks that own queues, transactions, the threads of the cold store | |
//! | `clients` | connections of clients, and their logins | `Clients` |
//!
//! `warren_cluster` builds on the first two floors, and `warren_server` starts the tasks of both crates.

pub mod base;
pub mod clients;
pub mod queues;
