//! The machines on which the nodes run. The operations and the model are the same for both kinds.
//!
//! - `simulated`: `Node::start` on machines in memory, in a build with the feature `simulation`
//! - `real`: processes of the program, with RocksDB and the system's sockets

#[cfg_attr(feature = "simulation", path = "simulated.rs")]
#[cfg_attr(not(feature = "simulation"), path = "real.rs")]
mod kind;

use std::net::SocketAddr;

pub(crate) use kind::{Machines, Report, SLOWNESS, address, note_first_delivery, run};
use serde_json::{Value, json};

use crate::scenario::{NodeId, Setup};

/// Name and password of the only user.
pub(crate) const USER: &str = "tester";
/// The exchanges of definitions files begin with this.
pub(crate) const FROM_FILE: &str = "from-file";
/// So small that a few messages use it up.
pub(crate) const ALARM_BUDGET_BYTES: usize = 4096;

/// A release whose part the program plays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Release {
    /// Runs beside the current release.
    Next,
    /// Must convert the data of both others.
    Later,
}

impl Release {
    fn variable(self) -> &'static str {
        match self {
            Self::Next => "WARREN_TEST_NEXT_VERSION",
            Self::Later => "WARREN_TEST_LATER_VERSION",
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Port {
    Amqp,
    Http,
    Peers,
}

pub(crate) fn name(node: NodeId) -> String {
    format!("n{node}")
}

/// Returns the exchange that a node finds in its definitions file at a start. Each start has another one.
fn exchange_from_file(node: NodeId, start: u32) -> String {
    format!("{FROM_FILE}-{node}-{start}")
}

/// Returns the definitions file of a node. The first start of the first node creates the user.
fn definitions(setup: &Setup, node: NodeId, start: u32) -> Value {
    let mut file = json!({});
    if (node, start) == (0, 1) {
        // The usual hash of a new password would take longer than the rest of the run.
        let hash = warren_server::rabbitmq_hash(USER).unwrap();
        file["users"] = json!([{"name": USER, "password_hash": hash, "tags": ["administrator"]}]);
        file["permissions"] =
            json!([{"user": USER, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}]);
    }
    if setup.has_definitions_file {
        let name = exchange_from_file(node, start);
        file["exchanges"] = json!([{"name": name, "vhost": "/", "type": "direct", "durable": true}]);
    }
    file
}

/// Returns the settings that do not depend on the kind of machine.
fn settings(setup: &Setup, node: NodeId) -> Vec<(&'static str, String)> {
    let (limits, at) = (setup.limits, |node, port| SocketAddr::to_string(&address(node, port)));
    let mut settings = vec![
        ("node.name", name(node)),
        ("node.shards", limits.shards.to_string()),
        ("node.finalize_upgrade_after_s", "1".to_owned()),
        ("listener.bind", at(node, Port::Amqp)),
        ("management.bind", at(node, Port::Http)),
        ("metrics.enabled", "false".to_owned()),
        ("storage.sync", if limits.is_sync_relaxed { "interval" } else { "always" }.to_owned()),
        ("storage.scrub_interval_s", "5".to_owned()),
        ("disk.free_bytes_min", (4 << 20).to_string()),
        // Outages of days must not end the time for which undeliverable messages are kept.
        ("undeliverable.age_max_s", "315360000".to_owned()),
    ];
    if setup.nodes > 1 {
        let seeds: Vec<_> = (0..setup.nodes).map(|seed| at(seed, Port::Peers)).collect();
        settings.extend([
            ("cluster.bind", at(node, Port::Peers)),
            ("cluster.seeds", json!(seeds).to_string()),
            ("cluster.groups", limits.groups.to_string()),
            ("cluster.replicas", limits.replicas.to_string()),
            ("cluster.secret", "a simulated secret".to_owned()),
            ("cluster.minority", if limits.nacks_in_minority { "nack" } else { "block" }.to_owned()),
            ("cluster.finalize_upgrade_after_s", "1".to_owned()),
        ]);
    }
    settings
}
