//! The queues of this node and their storage.
//!
//! - `requests`: what clients ask of a queue
//! - `shard`: a few tasks that own all queues
//! - `commit`: a `tx.commit` as a request, and the order of its parts in a cluster
//! - `transactions`: one task that makes a commit atomic over the shards of this node
//! - `spill`: chooses and writes what goes to the cold store
//! - `transfer`: how messages get from one queue to others
//! - `full_queues`: queues whose publishers must wait
//! - `cold`: the threads of the cold store
//! - `checkpoint`: keeps the log within its size limit
//! - `broken`: the checkpoint of queues that have panicked
//! - `scrub`: looks for damage in log and cold store
//! - `recover`, `replay`: restore the state from disk
//!
//! The thread that writes the log is in `storage/log`.

mod broken;
pub(crate) mod checkpoint;
pub(crate) mod cold;
pub(crate) mod commit;
pub(crate) mod full_queues;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod requests;
pub(crate) mod scrub;
pub(crate) mod shard;
pub(crate) mod spill;
pub(crate) mod transactions;
pub(crate) mod transfer;
