//! Prometheus metrics with the paths and names of RabbitMQ, and additional ones.
//!
//! - `node`, `queues`, `clients`: the metrics
//! - `text`: the text format
//! - `features`: streams, message groups, tenants, producers, delayed and half messages
//! - `stream`: streams long responses

mod clients;
mod features;
mod node;
mod queues;
mod stream;
mod text;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::request::Parts;
use axum::middleware::from_fn_with_state;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use percent_encoding::percent_decode_str;
use tokio::runtime::Handle;
use warren_broker::topology::QueueEntry;
use warren_config::Config;
use warren_server::statistics::QueueStats;
use warren_server::{Control, HttpListener};

use super::{HttpServer, health};
use crate::http::{ApiError, log_in, share_threads};
use stream::Writer;
use text::Text;

/// Number of queues whose statistics are requested at once.
const QUEUE_BATCH_SIZE: usize = 4096;
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Serves metrics on these listeners until [`HttpServer::stop`]. Requests run on `threads`.
#[must_use]
pub fn start(
    control: Control,
    config: &Config,
    listeners: Vec<HttpListener>,
    threads: &Handle,
) -> HttpServer {
    let router = Router::new()
        .route("/", get(index))
        .route("/metrics", if config.has_metrics_per_object { get(per_object) } else { get(aggregated) })
        .route("/metrics/per-object", get(per_object))
        .route("/metrics/detailed", get(detailed))
        .layer(from_fn_with_state(control.clone(), share_threads))
        .merge(health::routes(|control: &Control| control))
        .with_state(control);
    HttpServer::start(router, listeners, threads)
}

async fn index() -> Html<&'static str> {
    Html(
        "<!doctype html><title>Metrics</title><ul><li><a href=\"/metrics\">metrics</a>\
         <li><a href=\"/metrics/per-object\">metrics/per-object</a>\
         <li><a href=\"/metrics/detailed?family=queue_coarse_metrics\">metrics/detailed</a></ul>",
    )
}

/// Metrics of the whole node.
async fn aggregated(State(control): State<Control>) -> Response {
    let node = control.statistics().own_node().await;
    let mut text = Text::default();
    node::write_identity(&mut text, &node, &control.cluster_name(), "aggregated");
    node::write(&mut text, &node, |_| false);
    node::write_logins_and_peers(&mut text, &control);
    queues::write_totals(&mut text, &node);
    clients::write_sums(&mut text, &control.statistics().own_connections());
    node::write_warren_families(&mut text, &node);
    node::write_findings(&mut text, &control.statistics().own_findings());
    node::write_stored_bytes(&mut text, &control.statistics().stored_bytes());
    features::write(&mut text, "rabbitmq_", &control, &ObjectQuery::parse("")).await;
    ([("content-type", CONTENT_TYPE)], text.out).into_response()
}

/// Metrics of each queue, connection and channel of the node.
async fn per_object(State(control): State<Control>) -> Response {
    stream::respond(CONTENT_TYPE, |writer| async move {
        let node = control.statistics().own_node().await;
        let mut text = Text::default();
        node::write_identity(&mut text, &node, &control.cluster_name(), "per-object");
        node::write(&mut text, &node, clients::has_family);
        node::write_logins_and_peers(&mut text, &control);
        node::write_warren_families(&mut text, &node);
        node::write_findings(&mut text, &control.statistics().own_findings());
        node::write_stored_bytes(&mut text, &control.statistics().stored_bytes());
        writer.write(&mut text).await?;
        drop(node);
        let query = ObjectQuery { families: None, vhosts: BTreeSet::new() };
        write_objects(&control, "rabbitmq_", &query, &writer).await
    })
}

/// The requested metrics and virtual hosts.
struct ObjectQuery {
    /// Requested groups of metrics; `None` means all.
    families: Option<BTreeSet<String>>,
    /// Requested virtual hosts; empty means all.
    vhosts: BTreeSet<String>,
}

impl ObjectQuery {
    fn parse(query: &str) -> Self {
        let (mut families, mut vhosts) = (BTreeSet::new(), BTreeSet::new());
        for (name, value) in query.split('&').filter_map(|part| part.split_once('=')) {
            let value = percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned();
            match name {
                "family" => drop(families.insert(value)),
                "vhost" => drop(vhosts.insert(value)),
                _ => {}
            }
        }
        Self { families: Some(families), vhosts }
    }

    fn wants(&self, group: &str) -> bool {
        self.families.as_ref().is_none_or(|families| families.contains(group))
    }

    fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.contains(vhost)
    }

    fn wants_queues(&self) -> bool {
        let groups = self.families.as_ref();
        groups.is_none_or(|groups| {
            groups
                .iter()
                .any(|group| group.starts_with("queue_") || group == "channel_queue_exchange_metrics")
        })
    }
}

/// The metrics that the query parameters select.
async fn detailed(State(control): State<Control>, request: Parts) -> Response {
    let query = ObjectQuery::parse(request.uri.query().unwrap_or_default());
    // The names of tenants are parts of messages, so they are the only metrics that need a login.
    let login = if query.wants("queue_tenants") { log_in(&request, &control).await.ok() } else { None };
    let control = match login {
        Some(Ok(identity)) => control.as_user(&identity),
        Some(Err(_)) => return ApiError::login_failed().into_response(),
        None => control,
    };
    stream::respond(CONTENT_TYPE, |writer| async move {
        let mut text = Text::default();
        let node = control.statistics().own_node().await;
        node::write_identity(&mut text, &node, &control.cluster_name(), "detailed");
        writer.write(&mut text).await?;
        write_objects(&control, "rabbitmq_detailed_", &query, &writer).await
    })
}

async fn write_objects(control: &Control, prefix: &str, query: &ObjectQuery, writer: &Writer) -> Option<()> {
    let mut text = Text::default();
    let mut connections = control.statistics().own_connections();
    connections.retain(|connection| query.has_vhost(&connection.details.vhost));
    if query.wants_queues() {
        let queues = fetch_queues(control, control.statistics().declared_queues(|_| true), query).await;
        // Each metric is sent separately, because it may be long.
        for family in queues::FAMILIES {
            if !query.wants(family.group) {
                continue;
            }
            queues::write(&mut text, prefix, family, &queues);
            writer.write(&mut text).await?;
        }
        if query.wants("queue_metrics") {
            features::write(&mut text, prefix, control, query).await;
            queues::write_wait_reasons(&mut text, &queues);
            queues::write_ages(&mut text, &queues, control.now_ms());
            let flows: Vec<_> =
                queues.iter().map(|(entry, stats)| (&*entry.vhost, &*entry.name, stats.flow)).collect();
            queues::write_flows(&mut text, "queue", &flows);
            queues::write_unacked_ages(&mut text, control, &queues, &connections);
            writer.write(&mut text).await?;
        }
    }
    if query.families.is_some() && query.wants("queue_tenants") {
        features::write_tenants(&mut text, control, query).await;
    }
    clients::write(&mut text, prefix, |group| query.wants(group), &connections);
    if query.wants("exchange_metrics") {
        let mut exchanges = control.statistics().own_exchange_stats();
        exchanges.retain(|exchange| query.has_vhost(&exchange.vhost));
        clients::write_exchanges(&mut text, prefix, &exchanges);
    }
    writer.write(&mut text).await
}

async fn fetch_queues(
    control: &Control,
    mut entries: Vec<Arc<QueueEntry>>,
    query: &ObjectQuery,
) -> Vec<(Arc<QueueEntry>, QueueStats)> {
    entries.retain(|entry| query.has_vhost(&entry.vhost));
    let mut queues = Vec::with_capacity(entries.len());
    for batch in entries.chunks(QUEUE_BATCH_SIZE) {
        let stats = control.statistics().own_queue_stats(batch).await;
        let by_id: std::collections::HashMap<u64, &Arc<QueueEntry>> =
            batch.iter().map(|entry| (entry.id.0, entry)).collect();
        let with_entry = |stats: QueueStats| Some((Arc::clone(by_id.get(&stats.id)?), stats));
        queues.extend(stats.into_iter().filter_map(with_entry));
    }
    queues
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_query_selects_families_and_vhosts() {
        let query =
            ObjectQuery::parse("family=queue_metrics&vhost=%2F&vhost=a+b%zz&other=1&family=channel_metrics");
        assert!(query.wants("queue_metrics") && query.wants("channel_metrics"));
        assert!(!query.wants("connection_metrics") && query.wants_queues());
        assert!(query.has_vhost("/") && query.has_vhost("a b%zz") && !query.has_vhost("b"));
        let empty = ObjectQuery::parse("");
        assert!(!empty.wants("queue_metrics") && !empty.wants_queues() && empty.has_vhost("any"));
    }
}
