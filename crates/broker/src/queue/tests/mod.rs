//! Tests of the queue: single behaviours, and random histories that are compared with a simple model.
//!
//! - `test_queue`: a queue with simulated consumers, clock, log and cold store
//! - `disk`: the way of changes through the log, and of a queue through the cold store
//! - `model`, `checks`: random histories, and the invariants after every command
//! - `recovery`: crashes during random histories
//! - `replica`: followers of random histories that become the leader
//! - `features`: streams, groups, tenants, producer sequences, named messages, and all of them together

mod browse;
mod checks;
mod cold;
mod compaction;
mod dead_letters;
mod delays;
mod delivery;
mod disk;
mod due_loading;
mod duplicates;
mod expiry;
mod features;
mod limits;
mod model;
mod priorities;
mod queue_lifetime;
mod quota;
mod read_ahead;
mod reconfigure;
mod recovery;
mod replica;
mod requeues;
mod reservation;
mod retries;
mod settling;
mod test_queue;
mod version_1;

use super::*;
use crate::batch::Batch;
use test_queue::TestQueue;

/// Creates an empty queue with these options.
fn test_queue(options: Options) -> TestQueue {
    TestQueue::new(options, 1000)
}

fn default_queue() -> TestQueue {
    test_queue(Options::default())
}

fn dead_lettering_queue() -> TestQueue {
    test_queue(Options { dead_letters: true, ..Options::default() })
}

/// Returns the first byte of each body.
fn bodies(entries: &[(ConsumerId, Vec<u8>, bool)]) -> Vec<u8> {
    entries.iter().filter_map(|(_, body, _)| body.first().copied()).collect()
}
