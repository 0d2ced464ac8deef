//! With `WARREN_TEST_CLUSTER`, each broker of the tests is a cluster of three nodes, and clients use the node that leads no
//! group. `scripts/check --long` runs the tests of the protocol this way too, because one node and a cluster must follow the
//! same rules. `scripts/suites.sh` lists the remaining differences.
//!
//! Tests about one process are left out: those with a temporary broker, and those that start theirs in [`single_node`].

use std::process::Command;

use super::broker::{ANY_PORT, Broker, program, reserve_port};
use super::program::run;
use super::wait::eventually;

pub(crate) fn is_enabled() -> bool {
    std::env::var_os("WARREN_TEST_CLUSTER").is_some()
}

/// Starts the broker of a test that restarts or signals its process, or reads its files or its use of resources. Returns
/// `None` if brokers are clusters. That is not reported as a skip, because the test runs in the phase for single nodes.
pub(crate) fn single_node<T>(start: impl FnOnce() -> Option<T>) -> Option<T> {
    if is_enabled() { None } else { start() }
}

/// Starts three nodes with this configuration. Returns the one that leads nothing, and the other two.
pub(super) fn start(bind: &str, config: &str) -> (Broker, Vec<Broker>) {
    let mut reserved = Vec::new();
    let seed = reserve_port(ANY_PORT, &mut reserved);
    let start_node = |number: u8| {
        let (own_address, seeds) = if number == 1 { (&*seed, "[]") } else { (ANY_PORT, &*seed) };
        let mut command = Command::new(program());
        command.envs([
            ("WARREN_CLUSTER__NAME", &*format!("node{number}")),
            ("WARREN_CLUSTER__BIND", own_address),
            ("WARREN_CLUSTER__SEEDS", seeds),
            // With the metadata that makes two groups, so the leaders are balanced when one node has none.
            ("WARREN_CLUSTER__GROUPS", "1"),
            // A busy machine must not move the leaders.
            ("WARREN_CLUSTER__ELECTION_TIMEOUT_MS", "3000"),
            ("WARREN_CLUSTER__SLOW_DISK_MS", "3600000"),
        ]);
        Broker::start_command(command, bind, config)
    };
    let mut nodes: Vec<_> = (1..=3).map(start_node).collect();
    let data_dir = nodes[0].data_dir().display().to_string();
    let status = ["cluster", "status", "--wait", "60", "--nodes", "3", "-o", "json", "--data-dir", &data_dir];
    let idle = eventually("one leader on each of two nodes", || {
        let status = run(&[], &status, "").json();
        let leaders: Vec<_> = status["nodes"].as_array()?.iter().map(|node| &node["leaders"]).collect();
        let is_balanced = leaders.iter().filter(|count| ***count == 1).count() == 2;
        leaders.iter().position(|count| **count == 0).filter(|_| is_balanced)
    });
    (nodes.remove(idle), nodes)
}
