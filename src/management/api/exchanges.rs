//! Exchanges.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::get;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::common::{Table, exchange_name};
use super::numbers::{Histories, Rate, rounded};
use super::rights::Rights;
use crate::broker::queue::{Operation, OperationResult};
use crate::management::http::{
    Api, ApiError, ApiResult, Body, Caller, ListQuery, Manager, Parameters, VisibleVhost, reply,
};
use crate::management::json::table_from_json;
use crate::node::statistics::{ExchangeStats, HistoryOf};
use crate::node::{ExchangeInfo, ExchangeSpec, MessageSource, QueueName};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/exchanges", get(list_all))
        .route("/api/exchanges/{vhost}", get(list))
        .route("/api/exchanges/{vhost}/{exchange}", get(show).put(declare).delete(delete))
}

struct Row {
    vhost: Arc<str>,
    exchange: ExchangeInfo,
    policy: Option<String>,
    stats: Option<ExchangeMessageStats>,
    is_detail: bool,
    is_transactional: bool,
}

/// Message statistics of an exchange.
#[derive(Clone, Debug, Serialize)]
struct ExchangeMessageStats {
    publish_in: u64,
    publish_in_details: Rate,
    publish_out: u64,
    publish_out_details: Rate,
}

impl ExchangeMessageStats {
    fn of(stats: &ExchangeStats) -> Self {
        let [rate_in, rate_out] = stats.rates.map(rounded);
        Self {
            publish_in: stats.counts.publish_in,
            publish_in_details: Rate::Current(rate_in),
            publish_out: stats.counts.publish_out,
            publish_out_details: Rate::Current(rate_out),
        }
    }

    fn with(self, histories: &Histories) -> Self {
        let rate = |name, current| match current {
            Rate::Current(rate) => histories.rate(name, rate),
            history @ Rate::History(_) => history,
        };
        Self {
            publish_in_details: rate("publish_in", self.publish_in_details),
            publish_out_details: rate("publish_out", self.publish_out_details),
            ..self
        }
    }
}

/// Statistics by virtual host and exchange name.
type StatsByExchange = HashMap<(String, String), ExchangeMessageStats>;

async fn fetch_stats(api: &Api) -> StatsByExchange {
    let all = api.control.exchange_stats().await.value;
    all.into_iter()
        .map(|stats| {
            let message_stats = ExchangeMessageStats::of(&stats);
            ((stats.vhost, stats.name), message_stats)
        })
        .collect()
}

#[derive(Serialize)]
struct ExchangeFields<'a> {
    arguments: Table<'a>,
    auto_delete: bool,
    durable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    incoming: Option<[(); 0]>,
    internal: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_stats: Option<&'a ExchangeMessageStats>,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    outgoing: Option<[(); 0]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<&'a str>,
    /// The exchange can have half messages.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    transactional: bool,
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_who_performed_action: Option<&'static str>,
    vhost: &'a str,
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ExchangeInfo { name, spec, predeclared, .. } = &self.exchange;
        let fields = ExchangeFields {
            arguments: Table(&spec.arguments),
            auto_delete: spec.auto_delete,
            durable: spec.durable,
            incoming: self.is_detail.then_some([]),
            internal: spec.internal,
            message_stats: self.stats.as_ref(),
            name,
            outgoing: self.is_detail.then_some([]),
            policy: self.policy.as_deref(),
            transactional: self.is_transactional,
            kind: &spec.kind,
            user_who_performed_action: predeclared.then_some("rmq-internal"),
            vhost: &self.vhost,
        };
        fields.serialize(serializer)
    }
}

/// Returns the default exchange, which is built into routing.
fn default_exchange() -> ExchangeInfo {
    let spec = ExchangeSpec { kind: "direct".to_owned(), durable: true, ..ExchangeSpec::default() };
    ExchangeInfo { name: "".into(), spec, predeclared: true }
}

fn row(api: &Api, vhost: &Arc<str>, exchange: ExchangeInfo, all_stats: &mut StatsByExchange) -> Row {
    let stats = all_stats.remove(&(vhost.to_string(), exchange.name.to_string()));
    let policy = api.control.exchange_policy(vhost, &exchange.name).and_then(|found| found.policy);
    let is_transactional = api.control.with_topology(|topology| {
        topology.exchange(vhost, &exchange.name).is_some_and(|entry| entry.half_queue.is_some())
    });
    Row { vhost: Arc::clone(vhost), exchange, is_transactional, policy, stats, is_detail: false }
}

fn rows(api: &Api, vhost: &Arc<str>, all_stats: &mut StatsByExchange) -> Vec<Row> {
    let all = std::iter::once(default_exchange()).chain(api.control.exchanges(vhost));
    all.map(|exchange| row(api, vhost, exchange, all_stats)).collect()
}

async fn list_all(State(api): State<Api>, Manager(caller): Manager, query: ListQuery) -> ApiResult {
    let vhosts = caller.vhosts(&api);
    let mut all_stats = fetch_stats(&api).await;
    query.reply(vhosts.iter().flat_map(|vhost| rows(&api, vhost, &mut all_stats)).collect())
}

async fn list(State(api): State<Api>, VisibleVhost(_, vhost): VisibleVhost, query: ListQuery) -> ApiResult {
    let mut all_stats = fetch_stats(&api).await;
    query.reply(rows(&api, &vhost.into(), &mut all_stats))
}

fn find(api: &Api, vhost: &str, name: &str) -> Result<ExchangeInfo, ApiError> {
    if name.is_empty() {
        return Ok(default_exchange());
    }
    api.control.exchange(vhost, name).ok_or_else(ApiError::object_not_found)
}

async fn show(
    State(api): State<Api>,
    Manager(caller): Manager,
    Path((vhost, name)): Path<(String, String)>,
    parameters: Parameters,
    query: ListQuery,
) -> ApiResult {
    caller.require_visible(&api, &vhost)?;
    let name = exchange_name(name);
    let exchange = find(&api, &vhost, &name)?;
    let row = row(&api, &vhost.as_str().into(), exchange, &mut fetch_stats(&api).await);
    let histories =
        Histories::fetch(&api, HistoryOf::Exchange { vhost: vhost.clone(), name: name.clone() }, &parameters)
            .await;
    let stats = row.stats.map(|stats| stats.with(&histories));
    let mut shown = json!(Row { is_detail: true, stats, ..row });
    add_waiting_messages(&api, &vhost, &name, &mut shown).await;
    Ok(query.reply_one(&shown))
}

/// Adds the numbers of delayed messages and half messages, if their leaders respond.
async fn add_waiting_messages(api: &Api, vhost: &str, name: &str, shown: &mut Value) {
    let fetch = |source| async move {
        let name = QueueName { vhost: vhost.to_owned(), queue: name.to_owned(), source };
        match api.control.operate(name, None, Operation::Statistics).await {
            Ok(OperationResult::Statistics(stats)) => stats.waiting,
            _ => None,
        }
    };
    if let Some(delayed) = fetch(MessageSource::Delayed).await {
        shown["messages_delayed"] = json!(delayed.pending);
        shown["next_deliver_at_ms"] = json!(delayed.next_due_at_ms);
    }
    if let Some(halves) = fetch(MessageSource::Transactions).await {
        let check_queue = api.control.with_topology(|topology| {
            topology
                .exchange(vhost, name)?
                .half_queue
                .as_ref()?
                .settings
                .features()
                .transactions
                .as_ref()?
                .check_queue
                .clone()
        });
        shown["transactions"] = json!({
            "pending": halves.pending,
            "in_doubt": halves.in_doubt,
            "failed_resolutions": halves.failed_resolutions,
            "check_queue": check_queue,
            "check_queue_exists": check_queue.as_ref().is_some_and(|queue| api.control.has_queue(vhost, queue)),
        });
    }
}

/// Checks that the virtual host exists and that the user has access to it.
pub(super) fn require_vhost(api: &Api, caller: &Caller, vhost: &str) -> Result<(), ApiError> {
    if api.control.vhost(vhost).is_none() {
        return Err(ApiError::not_found("vhost_not_found"));
    }
    caller.require_access(api, vhost)
}

async fn declare(
    State(api): State<Api>,
    Manager(caller): Manager,
    Path((vhost, name)): Path<(String, String)>,
    body: Body,
) -> ApiResult {
    require_vhost(&api, &caller, &vhost)?;
    let name = exchange_name(name);
    let arguments = Value::Object(body.object("arguments")?);
    let spec = ExchangeSpec {
        kind: body.text("type")?.unwrap_or("direct").to_owned(),
        durable: body.boolean("durable")?,
        auto_delete: body.boolean("auto_delete")?,
        internal: body.boolean("internal")?,
        arguments: table_from_json(&arguments).map_err(ApiError::bad_request)?,
    };
    Rights::new(&api, &caller, &vhost).declare_exchange(&name, &spec.arguments)?;
    Ok(reply::put(caller.control(&api).declare_exchange(&vhost, &name, spec).await?))
}

async fn delete(
    State(api): State<Api>,
    Manager(caller): Manager,
    Path((vhost, name)): Path<(String, String)>,
    parameters: Parameters,
) -> ApiResult {
    caller.require_access(&api, &vhost)?;
    let name = exchange_name(name);
    find(&api, &vhost, &name)?;
    Rights::new(&api, &caller, &vhost).configure_exchange(&name)?;
    caller.control(&api).delete_exchange(&vhost, &name, parameters.is_set("if-unused")).await?;
    Ok(reply::no_content())
}
