//! Alternatives to those commands of RabbitMQ's tools that Warren does not accept.

use std::path::Path;

use warren_broker::advised_command::quote;

/// Commands of RabbitMQ with the arguments of `warren` that do the same on a running node.
const COMMANDS: [(&str, &str); 3] = [
    ("force_boot", "cluster continue-alone"),
    ("forget_cluster_node", "cluster forget NAME"),
    ("quorum_status", "cluster status --queues"),
];

/// Commands of RabbitMQ for which Warren needs no node, or has a setting.
const OTHERS: [(&str, &str); 3] = [
    ("join_cluster", "start the node with cluster.seeds (docs/guides/clusters.md)"),
    ("reset", "stop the node and delete its data directory, with all messages"),
    ("stop_app", "stop the whole node with `rabbitmqctl stop`, and start it again with `rabbitmq-server`"),
];

/// Returns the advice for a command, on the node with this data directory.
pub(super) fn of(command: &str, data_dir: &Path) -> Option<String> {
    if let Some((_, advice)) = OTHERS.iter().find(|(name, _)| *name == command) {
        return Some((*advice).to_owned());
    }
    let (_, arguments) = COMMANDS.iter().find(|(name, _)| *name == command)?;
    Some(format!("run: warren {arguments} --data-dir {}", quote(&data_dir.to_string_lossy())?))
}
