//! Simulation of a cluster from a seed. Groups, queues, log and queue clients are the real code; clocks,
//! disks and network are simulated.
//!
//! Everything runs on one thread, and the seed determines the order of all events. A failing seed therefore
//! always fails:
//!
//! ```text
//! WARREN_SIMULATION_SEED=n       run only this seed
//! WARREN_SIMULATION_SEEDS=n      number of seeds
//! WARREN_SIMULATION_FIRST=n      first seed (1)
//! WARREN_SIMULATION_TRACE=1      print all events
//! ```
//! - `random`, `event_queue`, `clock`, `network`: building blocks
//! - `cluster`: nodes and everything that happens to them; `faults`: random faults
//! - `raft_node`, `raft_tests`: Raft groups without queues
//! - `broker_node`, `broker_tests`: whole nodes with clients
//! - `metadata_node`, `metadata_tests`: declarations, and publishes that depend on them
//! - `formation_tests`: new nodes that look for each other; `old_disk_tests`: a disk that is reset to a snapshot
//! - `clients`, `publisher`, `consumer`, `get_client`: the clients
//! - `membership`: nodes that join, leave and lose their disks
//! - `run`: runs clients and faults together and returns the outcome
//! - `history`, `checker`: records what clients observed, and checks it

#![expect(clippy::cast_possible_truncation, reason = "numbers in the simulation are small")]

mod broker_node;
mod broker_tests;
mod checker;
mod checker_tests;
mod clients;
mod clock;
mod cluster;
mod consumer;
mod event_queue;
mod faults;
mod formation_tests;
mod get_client;
mod history;
mod membership;
mod metadata_node;
mod metadata_tests;
mod network;
mod old_disk_tests;
mod publisher;
mod raft_node;
mod raft_tests;
mod random;
mod run;

use std::path::PathBuf;

/// Returns the seeds to run, `default_count` unless the environment says otherwise.
fn seeds(default_count: u64) -> Vec<u64> {
    if let Some(seed) = number("WARREN_SIMULATION_SEED") {
        return vec![seed];
    }
    let first = number("WARREN_SIMULATION_FIRST").unwrap_or(1);
    (first..first + number("WARREN_SIMULATION_SEEDS").unwrap_or(default_count)).collect()
}

fn is_traced() -> bool {
    number("WARREN_SIMULATION_TRACE").is_some()
}

#[expect(clippy::disallowed_methods, reason = "seeds are chosen by environment variables")]
fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn print_trace(now_us: u64, text: &str) {
    println!("{:>12.3} ms  {text}", now_us as f64 / 1000.0);
}

/// Creates a temporary directory, in memory if possible to make the simulation faster.
fn temp_dir() -> tempfile::TempDir {
    let memory = PathBuf::from("/dev/shm");
    let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    dir.unwrap()
}
