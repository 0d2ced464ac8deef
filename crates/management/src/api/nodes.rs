//! The nodes of the cluster.

use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Map, Value, json};
use warren_protocol::negotiation::COMPATIBLE_VERSION;
use warren_server::Control;
use warren_server::statistics::{HistoryOf, NodeStats};

use super::numbers::{Histories, node_spans};
use super::overview::{churn, contexts, exchange_types, with_rates};
use crate::http::{Administrator, Api, ApiError, ApiResult, ListQuery, Monitoring, Parameters, reply};

const MECHANISMS: [(&str, &str); 2] =
    [("AMQPLAIN", "QPid AMQPLAIN mechanism"), ("PLAIN", "SASL PLAIN authentication mechanism")];

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/nodes", get(list))
        .route("/api/nodes/{node}", get(show))
        .route("/api/nodes/{node}/memory", get(memory))
        .route("/api/nodes/{node}/memory/relative", get(relative_memory))
        .route("/api/config/effective", get(configuration))
}

/// Returns all nodes. Nodes that do not answer are reported as not running.
async fn rows(api: &Api, parameters: &Parameters) -> Vec<Value> {
    let mut histories = match node_spans(parameters) {
        Some(spans) => {
            let all = api.control.statistics().histories(vec![HistoryOf::Node], spans).await;
            all.into_iter().filter_map(|(node, mut series)| Some((node, series.pop()??))).collect()
        }
        None => Vec::new(),
    };
    let (statistics, cluster) = (api.control.statistics(), api.control.cluster());
    let (nodes, status) = tokio::join!(statistics.node_list(), cluster.status(false));
    let members = status.map(|status| status.nodes).unwrap_or_default();
    let is_drained = |name: &str| members.iter().any(|node| node.name == name && node.is_draining);
    let mut rows: Vec<_> = nodes
        .value
        .iter()
        .map(|node| {
            let index = histories.iter().position(|(name, _)| *name == node.name);
            let history = index.map(|at| Histories(histories.swap_remove(at).1.0)).unwrap_or_default();
            Value::Object(row(api, node, is_drained(&node.name), &history))
        })
        .collect();
    for name in nodes.missing_nodes {
        let is_drained = is_drained(&name);
        rows.push(json!({"name": name, "type": "disc", "running": false, "being_drained": is_drained}));
    }
    rows.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    rows
}

fn row(api: &Api, node: &NodeStats, is_drained: bool, histories: &Histories) -> Map<String, Value> {
    let details = json!({
        "partitions": [],
        "os_pid": node.process_id.to_string(),
        "fd_total": node.resources.fds_max,
        "sockets_total": node.clients.connections_max,
        "mem_limit": node.resources.memory_limit_bytes,
        "mem_alarm": node.resources.memory_alarm,
        "disk_free_limit": node.resources.disk_free_limit_bytes,
        "disk_free_alarm": node.resources.disk_alarm,
        "proc_total": 1_048_576,
        "rates_mode": "basic",
        "uptime": node.now_ms.saturating_sub(node.started_ms),
        "run_queue": 0,
        "processors": node.processors,
        "exchange_types": exchange_types(),
        "auth_mechanisms": MECHANISMS
            .map(|(name, text)| json!({"name": name, "description": text, "enabled": true})),
        // Clients read the version from the application `rabbit`.
        "applications": [
            {"name": "rabbit", "description": "RabbitMQ", "version": COMPATIBLE_VERSION},
            {"name": "warren", "description": "Warren", "version": node.version},
        ],
        "contexts": contexts(&api.control, &node.name),
        "log_files": ["<stderr>"],
        "db_dir": api.config.node.data_dir.display().to_string(),
        "config_files": [],
        "net_ticktime": 60,
        "enabled_plugins": ["rabbitmq_management", "rabbitmq_prometheus"],
        "mem_calculation_strategy": "rss",
        "ra_open_file_metrics": {"ra_log_wal": 1, "ra_log_segment_writer": 0},
        "name": node.name,
        "running": true,
        "type": "disc",
        "being_drained": is_drained,
        "cluster_links": [],
        "publishes_refused": node.refused_publishes,
        "metrics_gc_queue_length": {},
        "io_read_avg_time": 0.0,
        "io_read_avg_time_details": {"rate": 0.0},
        "io_write_avg_time": 0.0,
        "io_write_avg_time_details": {"rate": 0.0},
        "io_sync_avg_time": average_ms(node.storage.log_sync_us, node.storage.log_syncs),
        "io_sync_avg_time_details": {"rate": 0.0},
        "io_seek_avg_time": 0.0,
        "io_seek_avg_time_details": {"rate": 0.0},
    });
    let counts = [
        ("mem_used", node.resources.memory_bytes),
        ("fd_used", node.resources.fds),
        ("sockets_used", node.clients.connections),
        ("proc_used", node.clients.connections + node.clients.channels),
        ("disk_free", node.resources.disk_free_bytes),
        ("gc_num", 0),
        ("gc_bytes_reclaimed", 0),
        ("context_switches", 0),
        ("io_read_count", 0),
        ("io_read_bytes", 0),
        ("io_write_count", node.storage.log_syncs),
        ("io_write_bytes", node.storage.log_written_bytes),
        ("io_sync_count", node.storage.log_syncs),
        ("io_seek_count", 0),
        ("io_reopen_count", 0),
        ("mnesia_ram_tx_count", 0),
        ("mnesia_disk_tx_count", 0),
        ("msg_store_read_count", 0),
        ("msg_store_write_count", 0),
        ("queue_index_write_count", 0),
        ("queue_index_read_count", 0),
    ];
    let mut row = with_rates(&counts, histories);
    // Clients expect these fields from RabbitMQ 4.2.4 on.
    row.insert("rabbitmq_version".to_owned(), COMPATIBLE_VERSION.into());
    row.extend(
        ["erlang_version", "erlang_full_version", "crypto_lib_version"]
            .map(|name| (name.to_owned(), "".into())),
    );
    row.extend(churn(std::slice::from_ref(node), histories));
    if let Value::Object(details) = details {
        row.extend(details);
    }
    row
}

#[expect(clippy::cast_precision_loss, reason = "an average needs no exact precision")]
fn average_ms(us: u64, count: u64) -> f64 {
    if count == 0 { 0.0 } else { us as f64 / count as f64 / 1000.0 }
}

async fn list(State(api): State<Api>, _: Monitoring, query: ListQuery) -> ApiResult {
    query.reply(rows(&api, &query.parameters).await)
}

async fn show(
    State(api): State<Api>,
    _: Monitoring,
    Path(name): Path<String>,
    query: ListQuery,
) -> ApiResult {
    let found = rows(&api, &query.parameters).await.into_iter().find(|row| row["name"] == *name);
    found.map(|row| query.reply_one(&row)).ok_or_else(ApiError::object_not_found)
}

/// Returns the statistics of a node that responds.
pub(super) async fn find(control: &Control, name: &str) -> Result<NodeStats, ApiError> {
    let nodes = control.statistics().node_list().await.value;
    nodes.into_iter().find(|node| node.name == name).ok_or_else(ApiError::object_not_found)
}

/// Returns the memory use of a node: queues and the rest. `convert` turns bytes into the reported unit.
fn memory_parts(node: &NodeStats, convert: impl Fn(u64) -> u64) -> Value {
    let classic = node.classic.in_memory_bytes;
    let quorum = node.quorum.in_memory_bytes + node.stream.in_memory_bytes;
    let rest = node.resources.memory_bytes.saturating_sub(classic + quorum);
    let used = [("queue_procs", classic), ("quorum_queue_procs", quorum), ("other_system", rest)];
    let unused = UNUSED_MEMORY_PARTS.map(|part| (part, 0));
    used.into_iter().chain(unused).map(|(part, bytes)| (part, convert(bytes))).collect()
}

/// Categories of RabbitMQ's memory report that Warren does not have.
const UNUSED_MEMORY_PARTS: [&str; 22] = [
    "connection_readers",
    "connection_writers",
    "connection_channels",
    "connection_other",
    "queue_slave_procs",
    "quorum_queue_dlx_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
    "stream_queue_coordinator_procs",
    "plugins",
    "other_proc",
    "metrics",
    "mgmt_db",
    "metadata_store",
    "metadata_store_ets",
    "mnesia",
    "quorum_ets",
    "other_ets",
    "binary",
    "msg_index",
    "code",
    "atom",
];

async fn memory(caller: Monitoring, Path(name): Path<String>) -> ApiResult {
    let node = find(&caller.control, &name).await?;
    let total = node.resources.memory_bytes;
    let mut memory = memory_parts(&node, |bytes| bytes);
    memory["allocated_unused"] = json!(0);
    memory["reserved_unallocated"] = json!(0);
    memory["strategy"] = json!("rss");
    memory["total"] = json!({"erlang": total, "rss": total, "allocated": total});
    Ok(reply::json(&json!({"memory": memory})))
}

async fn relative_memory(caller: Monitoring, Path(name): Path<String>) -> ApiResult {
    let node = find(&caller.control, &name).await?;
    let mut memory = memory_parts(&node, |bytes| bytes * 100 / node.resources.memory_bytes.max(1));
    memory["total"] = json!(100);
    Ok(reply::json(&json!({"memory": memory})))
}

/// Returns the effective settings without secrets in the format of the configuration file.
async fn configuration(State(api): State<Api>, _: Administrator) -> Response {
    api.effective.load().to_toml().into_response()
}
