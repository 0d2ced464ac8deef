//! The queues of this node and their storage.
//!
//! - `shard`: a few tasks that own all queues
//! - `commit`: the steps of a `tx.commit` in a cluster
//! - `transactions`: one task that makes a commit atomic over the shards of this node
//! - `spill`: chooses and writes what goes to the cold store
//! - `transfer`: how messages get from one queue to others
//! - `routed_transfers`: the same for jobs and shovels, whose messages may reach only some of their targets
//! - `cold`: the threads of the cold store
//! - `snapshots`: reads and writes snapshots of queues for other nodes
//! - `restore`, `replay`: load a queue from the cold store, and apply the log to it
//!
//! The thread that writes the log is in `storage/log`.

pub mod cold;
pub(crate) mod commit;
pub mod replay;
pub mod restore;
pub mod routed_transfers;
pub mod shard;
pub mod snapshots;
pub mod spill;
pub mod transactions;
pub mod transfer;
