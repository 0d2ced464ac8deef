//! The commands that list objects, with RabbitMQ's columns.

use serde_json::Value;

use super::call::Call;
use super::format::{Column, Style, Table};
use super::{Command, EXIT_UNAVAILABLE, EXIT_USAGE, Outcome, command};
use crate::cli::error::CliError;
use crate::cli::http::encode_segment;
use crate::cli::output::items;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    command("list_queues [COLUMNS...]", "Timeout: {timeout}.0 seconds ...\nListing queues for vhost {vhost} ...", list_queues)
        .if_no_vhost(0),
    command("list_exchanges [COLUMNS...]", "Listing exchanges for vhost {vhost} ...",
        |call| EXCHANGES.print(call, "exchanges/{vhost}")).if_no_vhost(0),
    command("list_bindings [COLUMNS...]", "Listing bindings for vhost {vhost}...",
        |call| BINDINGS.print(call, "bindings/{vhost}")).if_no_vhost(0),
    command("list_connections [COLUMNS...]", "Listing connections ...", |call| CONNECTIONS.print(call, "connections")),
    command("list_mqtt_connections [COLUMNS...]", "Listing MQTT connections ...", |call| list_by_protocol(call, "MQTT")),
    command("list_stomp_connections [COLUMNS...]", "Listing STOMP connections ...", |call| list_by_protocol(call, "STOMP")),
    command("list_channels [COLUMNS...]", "Listing channels ...", |call| CHANNELS.print(call, "channels")),
    command("list_consumers [COLUMNS...]", "Listing consumers in vhost {vhost} ...",
        |call| CONSUMERS.print(call, "consumers/{vhost}")).if_no_vhost(0),
    command("list_vhosts [COLUMNS...]", "Listing vhosts ...", |call| VHOSTS.print(call, "vhosts")),
    command("list_users", "Listing users ...", |call| fixed("user tags", &[plain("user", "name")]).print(call, "users")),
    command("list_permissions", r#"Listing permissions for vhost "{vhost}" ..."#,
        |call| fixed("user configure write read", &[]).print(call, "vhosts/{vhost}/permissions")),
    command("list_user_permissions USER", r#"Listing permissions for user "{USER}" ..."#,
        |call| fixed("vhost configure write read", &[]).print(call, "users/{USER}/permissions"))
        .if_no_user(EXIT_UNAVAILABLE),
    command("list_topic_permissions", r#"Listing topic permissions for vhost "{vhost}" ..."#,
        |call| fixed("user exchange write read", &[]).print(call, "vhosts/{vhost}/topic-permissions")),
    command("list_user_topic_permissions USER", r#"Listing topic permissions for user "{USER}" ..."#,
        list_user_topic_permissions).if_no_user(EXIT_UNAVAILABLE),
    command("list_policies", r#"Listing policies for vhost "{vhost}" ..."#, |call| POLICIES.print(call, "policies/{vhost}")),
    command("list_operator_policies", r#"Listing operator policy overrides for vhost "{vhost}" ..."#,
        |call| POLICIES.print(call, "operator-policies/{vhost}")),
    command("list_parameters", r#"Listing runtime parameters for vhost "{vhost}" ..."#, list_parameters),
    command("list_global_parameters", "Listing global runtime parameters ...",
        |call| fixed("name value", &[VALUE]).print(call, "global-parameters")),
    command("list_vhost_limits", r#"Listing limits for vhost "{vhost}" ..."#, list_vhost_limits),
    command("list_user_limits", "Listing limits for all users ...", list_user_limits),
    command("list_feature_flags [COLUMNS...]", "Listing feature flags ...", |call| FEATURE_FLAGS.print(call, "feature-flags")),
    command("list_deprecated_features", "Listing deprecated features ...",
        |call| fixed("name deprecation_phase state", &[]).print(call, "deprecated-features")),
    command("list_node_auth_attempt_stats", "Listing authentication\n attempts for node \"{node}\" ...",
        |call| fixed("protocol auth_attempts auth_attempts_failed auth_attempts_succeeded", &[])
            .print(call, "auth/attempts/{node}")),
    command("shovel_status", "Shovel status on node {node}", |call| SHOVELS.print(call, "shovels")),
    command("federation_status", "Listing federation links on node {node}...", federation_status),
];

/// The columns of one type of objects, by their names with spaces between them.
struct Columns<'a> {
    default: &'static str,
    /// Those that the user can ask for as well.
    further: &'static str,
    /// Those that are not the API's field of the same name, or not in the plain style.
    special: &'a [Column],
    /// Whether a broker can have a million of these objects. RabbitMQ streams such a list, which changes how it prints an
    /// empty one, and Warren asks only for the fields that it prints.
    can_be_long: bool,
}

const fn fixed<'a>(default: &'static str, special: &'a [Column]) -> Columns<'a> {
    Columns { default, further: "", special, can_be_long: false }
}

const fn plain(name: &'static str, field: &'static str) -> Column {
    Column::new(name, field, Style::Plain)
}

const fn styled(name: &'static str, style: Style) -> Column {
    Column::new(name, name, style)
}

const ARGUMENTS: Column = styled("arguments", Style::FieldTable);
const VALUE: Column = styled("value", Style::JsonText);
const LIMITS: Column = Column::new("limits", "value", Style::JsonText);
const PID: Column = Column::new("pid", "name", Style::Pid);

const QUEUES: Columns<'_> = Columns {
    default: "name messages",
    further: "arguments auto_delete consumer_capacity consumer_utilisation consumers disk_reads disk_writes durable \
              effective_policy_definition exclusive exclusive_consumer_pid exclusive_consumer_tag head_message_timestamp \
              leader members memory message_bytes message_bytes_persistent message_bytes_ram message_bytes_ready \
              message_bytes_unacknowledged messages_persistent messages_ram messages_ready messages_ready_ram \
              messages_unacknowledged messages_unacknowledged_ram online operator_policy owner_pid pid policy state type",
    special: &[
        ARGUMENTS,
        styled("effective_policy_definition", Style::Definition),
        Column::new("owner_pid", "owner_pid_details.name", Style::Pid),
        Column::new("pid", "node", Style::Pid),
    ],
    can_be_long: true,
};

const EXCHANGES: Columns<'_> = Columns {
    default: "name type",
    further: "arguments auto_delete durable internal policy",
    special: &[ARGUMENTS],
    can_be_long: true,
};

const BINDINGS: Columns<'_> = Columns {
    default: "source_name source_kind destination_name destination_kind routing_key arguments",
    further: "",
    special: &[
        ARGUMENTS,
        plain("source_name", "source"),
        Column::new("source_kind", "source", Style::Constant("exchange")),
        plain("destination_name", "destination"),
        plain("destination_kind", "destination_type"),
    ],
    can_be_long: true,
};

const CONNECTIONS: Columns<'_> = Columns {
    default: "user peer_host peer_port state",
    further: "auth_mechanism channel_max channels client_properties connected_at container_id frame_max host name \
              peer_cert_issuer peer_cert_subject peer_cert_validity pid port protocol recv_cnt recv_oct send_cnt send_oct \
              send_pend ssl ssl_cipher ssl_hash ssl_key_exchange ssl_protocol timeout vhost",
    special: &[
        PID,
        styled("client_properties", Style::FieldTable),
        styled("host", Style::Address),
        styled("peer_host", Style::Address),
        styled("protocol", Style::Version),
    ],
    can_be_long: true,
};

const CHANNELS: Columns<'_> = Columns {
    default: "pid user consumer_count messages_unacknowledged",
    further: "acks_uncommitted confirm connection messages_uncommitted messages_unconfirmed name number prefetch_count \
              transactional vhost",
    special: &[PID, Column::new("connection", "connection_details.name", Style::Pid)],
    can_be_long: true,
};

const CONSUMERS: Columns<'_> = Columns {
    default: "queue_name channel_pid consumer_tag ack_required prefetch_count active arguments",
    further: "activity_status",
    special: &[
        ARGUMENTS,
        plain("queue_name", "queue.name"),
        Column::new("channel_pid", "channel_details.name", Style::Pid),
    ],
    can_be_long: true,
};

const VHOSTS: Columns<'_> = Columns {
    further: "cluster_state default_queue_type description metadata protected_from_deletion tags tracing",
    ..fixed("name", &[])
};

const POLICIES: Columns<'_> =
    fixed("vhost name pattern apply-to definition priority", &[styled("definition", Style::JsonText)]);

const FEATURE_FLAGS: Columns<'_> =
    Columns { further: "desc doc_url provided_by stability", ..fixed("name state", &[]) };

const SHOVELS: Columns<'_> = fixed(
    "name pending type state source destination vhost termination_reason destination_protocol source_protocol \
     last_changed source_queue destination_queue remaining remaining_unacked forwarded",
    &[
        plain("source", "src_uri"),
        plain("destination", "dest_uri"),
        plain("termination_reason", "reason"),
        plain("destination_protocol", "dest_protocol"),
        plain("source_protocol", "src_protocol"),
        Column::new("last_changed", "timestamp", Style::Time),
        plain("source_queue", "src_queue"),
        plain("destination_queue", "dest_queue"),
        plain("remaining_unacked", "remaining"),
    ],
);

impl Columns<'_> {
    /// Returns a table with the columns that the arguments name.
    fn table(&self, call: &Call<'_>) -> Result<Table, CliError> {
        let mut wanted: Vec<_> = call.rest("COLUMNS").iter().flat_map(|word| word.split(',')).collect();
        wanted.retain(|name| !name.is_empty());
        if wanted.is_empty() {
            wanted = self.default.split(' ').collect();
        }
        let known = || self.default.split(' ').chain(self.further.split_whitespace());
        let column = |wanted: &str| {
            let name = known().find(|name| *name == wanted).ok_or_else(|| {
                let all = known().collect::<Vec<_>>().join(", ");
                CliError::new(EXIT_USAGE, format!("Info key(s) {wanted} are not supported; there are: {all}"))
            })?;
            Ok(self
                .special
                .iter()
                .find(|column| column.name() == name)
                .copied()
                .unwrap_or_else(|| plain(name, name)))
        };
        Ok(Table::new(wanted.into_iter().map(column).collect::<Result<_, _>>()?, self.can_be_long))
    }

    fn print(&self, call: &Call<'_>, path: &str) -> Outcome {
        self.print_matching(call, path, "", |_| true)
    }

    /// Prints the objects for which `is_shown` holds. It may read `fields`, which have a comma before each.
    fn print_matching(
        &self,
        call: &Call<'_>,
        path: &str,
        fields: &str,
        is_shown: impl Fn(&Value) -> bool,
    ) -> Outcome {
        let table = self.table(call)?;
        let query = if self.can_be_long {
            format!("?columns={}{fields}", table.fields().join(","))
        } else {
            String::new()
        };
        let objects = call.get(&format!("{path}{query}"))?;
        table.print(items(&objects).iter().filter(|object| is_shown(object)), call.arguments());
        Ok(())
    }
}

fn list_queues(call: &Call<'_>) -> Outcome {
    let options = call.options();
    let own_node = options.only_local.then(|| call.node_name()).transpose()?;
    QUEUES.print_matching(call, "queues/{vhost}", ",node,state", |queue| {
        let is_excluded = if queue["state"] == "down" { options.only_online } else { options.only_offline };
        !is_excluded && own_node.as_ref().is_none_or(|node| queue["node"] == *node)
    })
}

/// Unlike the other lists of RabbitMQ, this one is a table only on request.
fn list_by_protocol(call: &Call<'_>, protocol: &str) -> Outcome {
    let columns = Columns {
        default: if protocol == "MQTT" { "client_id conn_name" } else { "conn_name" },
        further: "client_id auth_login auth_mechanism host peer_host peer_port port protocol ssl ssl_cipher ssl_protocol state user vhost",
        special: &[
            plain("conn_name", "name"),
            plain("client_id", "user_provided_name"),
            plain("auth_login", "user"),
            styled("host", Style::Address),
            styled("peer_host", Style::Address),
        ],
        can_be_long: true,
    };
    let speaks =
        |connection: &Value| connection["protocol"].as_str().is_some_and(|name| name.contains(protocol));
    columns.print_matching(call, "connections", ",protocol", speaks)
}

fn federation_status(call: &Call<'_>) -> Outcome {
    let names = "error id status type exchange queue uri vhost consumer_tag last_changed local_connection upstream_exchange \
                 upstream_queue upstream";
    let table = fixed(names, &[Column::new("last_changed", "timestamp", Style::Time)]).table(call)?;
    if call.options().only_down {
        call.announce("Listing federation links which are down on node {node}...");
    }
    let links =
        call.get(if call.options().only_down { "federation-links/state/down" } else { "federation-links" })?;
    match call.arguments().formatter {
        Some(_) => table.print(items(&links).iter(), call.arguments()),
        None => table.print_maps(&Vec::from_iter(items(&links)), &["status", "type"]),
    }
    Ok(())
}

/// RabbitMQ prints no headers for this list.
fn list_user_topic_permissions(call: &Call<'_>) -> Outcome {
    let table = fixed("vhost exchange write read", &[]).table(call)?.without_headers();
    table.print(items(&call.get("users/{USER}/topic-permissions")?).iter(), call.arguments());
    Ok(())
}

fn list_parameters(call: &Call<'_>) -> Outcome {
    call.get("vhosts/{vhost}")?;
    let (vhost, mut parameters) = (call.text("{vhost}"), call.get("parameters")?);
    call.reveal_passwords(&mut parameters)?;
    let table = fixed("component name value", &[VALUE]).table(call)?;
    table.print(items(&parameters).iter().filter(|it| it["vhost"] == *vhost), call.arguments());
    Ok(())
}

fn list_vhost_limits(call: &Call<'_>) -> Outcome {
    if call.options().is_global {
        call.announce("Listing limits for all vhosts ...");
        return fixed("vhost limits", &[LIMITS]).print(call, "vhost-limits");
    }
    let limits = call.get("vhost-limits/{vhost}")?;
    call.print_value(&limits.get(0).map(|limits| limits["value"].to_string()).unwrap_or_default());
    Ok(())
}

fn list_user_limits(call: &Call<'_>) -> Outcome {
    if call.options().is_global {
        return fixed("user limits", &[LIMITS]).print(call, "user-limits");
    }
    let user = call.options().user.as_deref().unwrap_or("guest");
    call.announce("");
    call.remark(&format!("Listing limits for user \"{user}\" ..."));
    let limits = call.get(&format!("user-limits/{}", encode_segment(user)))?;
    call.print_value(&limits.get(0).map_or_else(|| "{}".to_owned(), |limits| limits["value"].to_string()));
    Ok(())
}
