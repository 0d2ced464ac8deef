//! The overview of the cluster.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use warren_broker::counts::MessageCounts;
use warren_protocol::negotiation::COMPATIBLE_VERSION;
use warren_server::Control;
use warren_server::statistics::{Churn, HistoryOf, NodeStats, QueueTotals};

use super::common::Object;
use super::connections;
use super::numbers::{Histories, MessageStats};
use super::parameters::cluster_tags;
use super::vhosts::{VhostTotals, fetch_visible_totals};
use crate::http::{Api, Caller, ListQuery, reply};

const EXCHANGE_TYPES: [(&str, &str); 9] = [
    ("direct", "AMQP direct exchange, as per the AMQP specification"),
    ("fanout", "AMQP fanout exchange, as per the AMQP specification"),
    ("headers", "AMQP headers exchange, as per the AMQP specification"),
    ("topic", "AMQP topic exchange, as per the AMQP specification"),
    ("x-consistent-hash", "Consistent hashing exchange"),
    ("x-delayed-message", "Delayed message exchange"),
    ("x-local-random", "Local random exchange"),
    ("x-modulus-hash", "Modulus hashing exchange"),
    ("x-random", "Random exchange"),
];

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/overview", get(overview)).route("/api/version", get(version))
}

struct Row {
    caller: Caller,
    /// Name of the node that answers the request.
    node: String,
    totals: Totals,
    churn: Map<String, Value>,
    /// Limits that `warren migrate` compares with those of the old broker.
    limits: Value,
}

struct Totals {
    messages: MessageStats,
    queues: Map<String, Value>,
    objects: ObjectTotals,
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { caller, node, totals, churn, limits } = self;
        let (control, is_monitoring) = (&caller.control, caller.is_monitoring());
        let ages_s = [60, 3600, 28800];
        let retention = json!({"global": ages_s, "basic": ages_s, "detailed": ages_s});

        let mut object = Object::new(serializer)?;
        object.field("management_version", COMPATIBLE_VERSION)?;
        object.field("rates_mode", "basic")?;
        object.field("sample_retention_policies", retention)?;
        object.field("exchange_types", exchange_types())?;
        object.field("product_version", env!("CARGO_PKG_VERSION"))?;
        object.field("product_name", "Warren")?;
        object.field("rabbitmq_version", COMPATIBLE_VERSION)?;
        object.field("cluster_name", control.cluster_name())?;
        object.field("cluster_tags", cluster_tags(control))?;
        object.field("erlang_version", "")?;
        object.field("erlang_full_version", "")?;
        object.field("crypto_lib_version", "")?;
        object.field("release_series_support_status", "supported")?;
        object.field("disable_stats", false)?;
        object.field("enable_queue_totals", false)?;
        object.field("message_stats", &totals.messages)?;
        object.field("churn_rates", churn)?;
        object.field("queue_totals", &totals.queues)?;
        object.field("object_totals", &totals.objects)?;
        object.field("statistics_db_event_queue", 0)?;
        object.field("node", node)?;
        object.optional("listeners", is_monitoring.then(|| listeners(control, node)))?;
        object.optional("contexts", is_monitoring.then(|| contexts(control, node)))?;
        object.optional("limits", is_monitoring.then_some(limits))?;
        object.end()
    }
}

#[derive(Serialize)]
struct ObjectTotals {
    channels: u64,
    connections: u64,
    consumers: u64,
    exchanges: u64,
    queues: u64,
}

/// Returns all exchange types.
pub(super) fn exchange_types() -> Value {
    EXCHANGE_TYPES
        .iter()
        .map(|(name, description)| json!({"name": name, "description": description, "enabled": true}))
        .collect()
}

async fn overview(State(api): State<Api>, caller: Caller, query: ListQuery) -> Response {
    let nodes = caller.control.statistics().node_list().await.value;
    let histories = Histories::fetch(&caller.control, HistoryOf::Node, &query.parameters).await;
    let totals = if caller.is_monitoring() {
        all_totals(&caller.control, &nodes, &histories)
    } else {
        visible_totals(&caller).await
    };
    let churn = churn(&nodes, &histories);
    let limits = caller.control.limits();
    query.reply_one(&Row { caller, node: api.config.node.name.clone(), totals, churn, limits })
}

/// Returns the totals of all virtual hosts, with their histories.
fn all_totals(control: &Control, nodes: &[NodeStats], histories: &Histories) -> Totals {
    let sum = |of: fn(&NodeStats) -> u64| nodes.iter().map(of).sum::<u64>();
    let vhosts = control.topology().vhosts();
    let objects = ObjectTotals {
        channels: sum(|node| node.clients.channels),
        connections: sum(|node| node.clients.connections),
        consumers: sum(|node| node.clients.consumers),
        exchanges: count_exchanges(control, &vhosts),
        queues: vhosts.iter().map(|vhost| control.topology().queue_count(vhost) as u64).sum(),
    };
    let mut queues = QueueTotals::default();
    nodes.iter().for_each(|node| queues.merge(&node.queues()));
    Totals { messages: message_stats(nodes, histories), queues: queue_totals(&queues, histories), objects }
}

/// Returns the totals of the virtual hosts and connections that the user can see. They have no histories.
async fn visible_totals(caller: &Caller) -> Totals {
    let VhostTotals { queues, clients, .. } = fetch_visible_totals(caller).await;
    let (mut connections, mut channels) = (0, 0);
    for connection in connections::visible(caller, |_| true).await {
        connections += 1;
        channels += connection.stats.channels.len() as u64;
    }
    let objects = ObjectTotals {
        channels,
        connections,
        consumers: queues.consumers,
        exchanges: count_exchanges(&caller.control, &caller.vhosts()),
        queues: queues.queues,
    };
    let messages = MessageStats::new(&clients.counts, &clients.rates);
    Totals { messages, queues: queue_totals(&queues, &Histories::default()), objects }
}

/// Includes the default exchange of each virtual host, which has no entry.
fn count_exchanges(control: &Control, vhosts: &[Arc<str>]) -> u64 {
    vhosts.iter().map(|vhost| control.topology().exchanges(vhost).len() as u64 + 1).sum()
}

fn message_stats(nodes: &[NodeStats], histories: &Histories) -> MessageStats {
    let mut counts = MessageCounts::default();
    let mut rates = [0.0; MessageCounts::COUNT];
    for node in nodes {
        counts.add(&node.clients.messages);
        rates.iter_mut().zip(&node.clients.message_rates).for_each(|(sum, rate)| *sum += rate);
    }
    let writes = nodes.iter().map(|node| node.storage.log_syncs).sum();
    MessageStats::new(&counts, &rates).with_disk(0, writes).with(histories)
}

/// Returns the created and deleted objects of these nodes, with their rates.
pub(super) fn churn(nodes: &[NodeStats], histories: &Histories) -> Map<String, Value> {
    let sum = |of: fn(&Churn) -> u64| nodes.iter().map(|node| of(&node.churn)).sum::<u64>();
    let counts = [
        ("channel_closed", sum(|churn| churn.channel_closed)),
        ("channel_created", sum(|churn| churn.channel_created)),
        ("connection_closed", sum(|churn| churn.connection_closed)),
        ("connection_created", sum(|churn| churn.connection_created)),
        ("queue_created", sum(|churn| churn.queue_created)),
        ("queue_declared", sum(|churn| churn.queue_declared)),
        ("queue_deleted", sum(|churn| churn.queue_deleted)),
    ];
    with_rates(&counts, histories)
}

fn queue_totals(queues: &QueueTotals, histories: &Histories) -> Map<String, Value> {
    let counts = [
        ("messages_ready", queues.ready),
        ("messages_unacknowledged", queues.unacked),
        ("messages_delayed", queues.delayed),
        ("messages_outside_backlog", queues.outside_backlog),
    ];
    let mut totals = with_rates(&counts, histories);
    totals.insert("commits_pending".to_owned(), queues.pending_commits.into());
    totals.insert("messages".to_owned(), queues.messages().into());
    totals.insert("messages_details".to_owned(), json!(histories.depth_rate()));
    totals
}

/// Returns counters with their rates.
pub(super) fn with_rates(counts: &[(&str, u64)], histories: &Histories) -> Map<String, Value> {
    let mut map = Map::new();
    for (name, count) in counts {
        map.insert((*name).to_owned(), (*count).into());
        map.insert(format!("{name}_details"), json!(histories.rate(name, 0.0)));
    }
    map
}

/// Returns the listeners of this node.
fn listeners(control: &Control, node: &str) -> Vec<Value> {
    let listener = |protocol: &str, address: std::net::SocketAddr| {
        json!({
            "node": node,
            "protocol": protocol,
            "ip_address": address.ip().to_string(),
            "port": address.port(),
            "socket_opts": {"nodelay": true},
        })
    };
    control.listeners().into_iter().map(|(protocol, address)| listener(protocol, address)).collect()
}

/// Returns the HTTP services of this node.
pub(super) fn contexts(control: &Control, node: &str) -> Vec<Value> {
    let http = control.listeners().into_iter().filter(|(protocol, _)| protocol.starts_with("http"));
    let context = |(protocol, address): (&str, std::net::SocketAddr)| {
        let description = if protocol == "http/prometheus" { "Warren metrics" } else { "Warren management" };
        json!({
            "node": node,
            "description": description,
            "path": "/",
            "ip": address.ip().to_string(),
            "port": address.port().to_string(),
        })
    };
    http.map(context).collect()
}

async fn version(_: Caller) -> Response {
    reply::json(&json!(COMPATIBLE_VERSION))
}
