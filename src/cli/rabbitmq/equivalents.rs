//! The `warren` commands for those of `rabbitmqctl` and `rabbitmq-diagnostics` that Warren does not accept.

use warren_core::broker::advised_command::quote;

/// Commands of RabbitMQ with the arguments of `warren` that do the same on a running node.
const EQUIVALENTS: [(&str, &str); 40] = [
    ("alarms", "health alarms"),
    ("check_certificate_expiration", "health certificate-expiration/NUMBER/UNIT"),
    ("check_if_node_is_quorum_critical", "health node-is-quorum-critical"),
    ("check_port_listener", "health port-listener/PORT"),
    ("check_protocol_listener", "health protocol-listener/PROTOCOL"),
    ("clear_operator_policy", "delete operator-policy NAME"),
    ("clear_parameter", "delete parameter COMPONENT NAME"),
    ("clear_permissions", "delete permissions USER"),
    ("clear_policy", "delete policy NAME"),
    ("close_connection", "close connection NAME"),
    ("cluster_status", "cluster status"),
    ("delete_queue", "delete queue NAME"),
    ("delete_user", "delete user NAME"),
    ("delete_vhost", "delete vhost NAME"),
    ("enable_feature_flag", "cluster finalize-upgrade"),
    ("export_definitions", "export FILE"),
    ("force_boot", "cluster continue-alone"),
    ("forget_cluster_node", "cluster forget NAME"),
    ("is_running", "status"),
    ("list_bindings", "list bindings"),
    ("list_channels", "list channels"),
    ("list_connections", "list connections"),
    ("list_consumers", "list consumers"),
    ("list_exchanges", "list exchanges"),
    ("list_permissions", "list permissions"),
    ("list_policies", "list policies"),
    ("list_queues", "list queues"),
    ("list_user_permissions", "list permissions"),
    ("list_users", "list users"),
    ("list_vhosts", "list vhosts"),
    ("purge_queue", "purge NAME"),
    ("set_cluster_name", "set global-parameter cluster_name NAME"),
    ("set_global_parameter", "set global-parameter NAME VALUE"),
    ("set_log_level", "log-level LEVEL"),
    ("set_operator_policy", "set operator-policy NAME PATTERN DEFINITION"),
    ("set_parameter", "set parameter COMPONENT NAME VALUE"),
    ("set_topic_permissions", "set topic-permissions USER EXCHANGE WRITE READ"),
    ("set_user_limits", "set user-limit USER LIMIT VALUE"),
    ("set_vhost_limits", "set vhost-limit LIMIT VALUE"),
    ("shovel_status", "list shovels"),
];

/// Returns the complete `warren` command that does the same as one of RabbitMQ, on the node with this data directory.
pub(super) fn of(command: &str, data_dir: &std::path::Path) -> Option<String> {
    match command {
        "environment" => Some("warren config show".to_owned()),
        "version" | "server_version" => Some("warren --version".to_owned()),
        _ => {
            let (_, arguments) = EQUIVALENTS.iter().find(|(name, _)| *name == command)?;
            Some(format!("warren {arguments} --data-dir {}", quote(&data_dir.to_string_lossy())?))
        }
    }
}
