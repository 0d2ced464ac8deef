//! Exchanges.

use std::collections::HashMap;
use std::sync::Arc;

use amq_protocol::types::FieldTable;
use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker::exit::MessageFlow;
use warren_broker::queue::{Operation, OperationResult};
use warren_broker::topology::{Command, ExchangeEntry};
use warren_server::statistics::{ExchangeStats, HistoryOf};
use warren_server::{Control, MessageSource, QueueName};

use super::common::{EMPTY_LIST, Object, Table, exchange_name};
use super::numbers::{Histories, Rate, reply_with_histories, rounded};
use super::rights::Rights;
use crate::api::numbers::{HasHistories, flow_json};
use crate::http::{
    Api, ApiError, ApiResult, Body, Caller, ListQuery, ListScope, ObjectPath, Parameters, reply,
};
use crate::json::table_from_json;

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/exchanges", get(list))
        .route("/api/exchanges/{vhost}", get(list))
        .route("/api/exchanges/{vhost}/{exchange}", get(show).put(declare).delete(delete))
}

#[derive(Default)]
struct Row {
    vhost: Arc<str>,
    name: Arc<str>,
    kind: &'static str,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: FieldTable,
    is_predeclared: bool,
    /// Whether the exchange can have half messages.
    is_transactional: bool,
    policy: Option<Arc<str>>,
    stats: Option<ExchangeStats>,
    histories: Histories,
    is_detail: bool,
}

impl Row {
    fn new(vhost: &Arc<str>, entry: &ExchangeEntry) -> Self {
        let policy = entry.effective_policy.as_ref().and_then(|effective| effective.policy.as_ref());
        Self {
            vhost: Arc::clone(vhost),
            name: Arc::clone(&entry.name),
            kind: entry.type_name(),
            durable: entry.durable,
            auto_delete: entry.auto_delete,
            internal: entry.internal,
            arguments: entry.arguments.clone(),
            is_predeclared: entry.predeclared,
            is_transactional: entry.half_queue.is_some(),
            policy: policy.map(|policy| Arc::clone(&policy.name)),
            stats: None,
            histories: Histories::default(),
            is_detail: false,
        }
    }

    /// Returns the default exchange, which is built into routing.
    fn default_exchange(vhost: &Arc<str>) -> Self {
        Self {
            vhost: Arc::clone(vhost),
            kind: "direct",
            durable: true,
            is_predeclared: true,
            ..Self::default()
        }
    }

    fn with_stats(self, all: &StatsByExchange) -> Self {
        Self { stats: all.get(&(self.vhost.to_string(), self.name.to_string())).cloned(), ..self }
    }
}

/// Message statistics of an exchange.
#[derive(Clone, Debug, Serialize)]
struct ExchangeMessageStats {
    publish_in: u64,
    publish_in_details: Rate,
    publish_out: u64,
    publish_out_details: Rate,
    unroutable: u64,
    unroutable_details: Rate,
}

impl ExchangeMessageStats {
    fn of(stats: &ExchangeStats, histories: &Histories) -> Self {
        let [rate_in, rate_out, rate_unroutable] = stats.rates.map(rounded);
        Self {
            publish_in: stats.counts.publish_in,
            publish_in_details: histories.rate("publish_in", rate_in),
            publish_out: stats.counts.publish_out,
            publish_out_details: histories.rate("publish_out", rate_out),
            unroutable: stats.counts.unroutable,
            unroutable_details: histories.rate("unroutable", rate_unroutable),
        }
    }
}

/// Statistics by virtual host and exchange name.
type StatsByExchange = HashMap<(String, String), ExchangeStats>;

impl HasHistories for Row {
    fn history_of(&self) -> HistoryOf {
        HistoryOf::Exchange { vhost: self.vhost.to_string(), name: self.name.to_string() }
    }

    fn set_histories(&mut self, histories: Histories) {
        self.histories = histories;
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = Object::new(serializer)?;
        object.field("arguments", Table(&self.arguments))?;
        object.field("auto_delete", self.auto_delete)?;
        object.field("durable", self.durable)?;
        object.optional("incoming", self.is_detail.then_some(EMPTY_LIST))?;
        object.field("internal", self.internal)?;
        object.optional(
            "message_stats",
            self.stats.as_ref().map(|stats| ExchangeMessageStats::of(stats, &self.histories)),
        )?;
        object.field("name", &*self.name)?;
        object.optional("outgoing", self.is_detail.then_some(EMPTY_LIST))?;
        object.optional("policy", self.policy.as_deref())?;
        object.optional("transactional", self.is_transactional.then_some(true))?;
        object.field("type", self.kind)?;
        let with_unroutable = self.stats.as_ref().filter(|stats| stats.counts.unroutable > 0);
        object.optional("unroutable_keys", with_unroutable.map(|stats| &stats.unroutable_keys))?;
        object.optional("user_who_performed_action", self.is_predeclared.then_some("rmq-internal"))?;
        object.field("vhost", &*self.vhost)?;
        object.end()
    }
}

fn rows(control: &Control, vhost: &Arc<str>, all_stats: &StatsByExchange) -> Vec<Row> {
    let mut rows = vec![Row::default_exchange(vhost)];
    rows.extend(control.topology().exchanges(vhost).into_iter().map(|entry| Row::new(vhost, entry)));
    rows.into_iter().map(|row| row.with_stats(all_stats)).collect()
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let (control, vhosts) = (&scope.caller.control, scope.vhosts());
    let all_stats = control.statistics().exchange_stats().await;
    let mut rows: Vec<_> = vhosts.iter().flat_map(|vhost| rows(control, vhost, &all_stats)).collect();
    // No field has this name, so the list keeps this order.
    if query.parameters.get("sort") == Some("own_first") {
        rows.sort_by_key(|row| row.is_predeclared);
    }
    reply_with_histories(control, &query, rows).await
}

fn find(control: &Control, vhost: &str, name: &str) -> Result<Row, ApiError> {
    let vhost = vhost.into();
    if name.is_empty() {
        return Ok(Row::default_exchange(&vhost));
    }
    let row = control.topology().exchange(&vhost, name).map(|entry| Row::new(&vhost, entry));
    row.ok_or_else(ApiError::object_not_found)
}

async fn show(caller: Caller, Path((vhost, name)): ObjectPath, query: ListQuery) -> ApiResult {
    caller.require_visible(&vhost)?;
    let name = exchange_name(name);
    let row = find(&caller.control, &vhost, &name)?;
    let histories = Histories::fetch(&caller.control, row.history_of(), &query.parameters).await;
    let row = row.with_stats(&caller.control.statistics().exchange_stats().await);
    let mut shown = json!(Row { is_detail: true, histories, ..row });
    add_waiting_messages(&caller.control, &vhost, &name, &mut shown).await;
    Ok(query.reply_one(&shown))
}

/// Adds the numbers of delayed messages and half messages, if their leaders respond.
async fn add_waiting_messages(control: &Control, vhost: &str, name: &str, shown: &mut Value) {
    let fetch = |source| async move {
        let name = QueueName { vhost: vhost.to_owned(), queue: name.to_owned(), source };
        match control.messages().operate(name, Operation::Statistics).await {
            Ok(OperationResult::Statistics(stats)) => stats.waiting,
            _ => None,
        }
    };
    let mut flow = None::<MessageFlow>;
    if let Some(delayed) = fetch(MessageSource::Delayed).await {
        flow.get_or_insert_default().add(&delayed.flow);
        shown["messages_delayed"] = json!(delayed.pending);
        shown["next_deliver_at_ms"] = json!(delayed.next_due_at_ms);
    }
    if let Some(halves) = fetch(MessageSource::Transactions).await {
        flow.get_or_insert_default().add(&halves.flow);
        let check_queue = control.topology().exchange(vhost, name).and_then(|exchange| {
            exchange.half_queue.as_ref()?.settings.features().transactions.as_ref()?.check_queue.clone()
        });
        let exists =
            check_queue.as_ref().is_some_and(|queue| control.topology().queue(vhost, queue).is_some());
        shown["transactions"] = json!({
            "pending": halves.pending,
            "in_doubt": halves.in_doubt,
            "failed_resolutions": halves.failed_resolutions,
            "check_queue": check_queue,
            "check_queue_exists": exists,
        });
    }
    if let Some(flow) = flow {
        shown["flow"] = flow_json(&flow);
    }
}

async fn declare(caller: Caller, Path((vhost, name)): ObjectPath, body: Body) -> ApiResult {
    caller.require_access_to_create(&vhost)?;
    let name = exchange_name(name);
    let arguments = Value::Object(body.object("arguments")?);
    let kind = body.text("type")?.unwrap_or("direct").to_owned();
    let (durable, auto_delete) = (body.boolean("durable")?, body.boolean("auto_delete")?);
    let (internal, passive) = (body.boolean("internal")?, false);
    let arguments = table_from_json(&arguments).map_err(ApiError::bad_request)?;
    Rights::new(&caller, &vhost).declare_exchange(&name, &kind, &arguments)?;
    let command =
        Command::DeclareExchange { vhost, name, kind, passive, durable, auto_delete, internal, arguments };
    Ok(reply::put(caller.control.apply(command).await?))
}

async fn delete(caller: Caller, Path((vhost, name)): ObjectPath, parameters: Parameters) -> ApiResult {
    caller.require_access(&vhost)?;
    let name = exchange_name(name);
    find(&caller.control, &vhost, &name)?;
    Rights::new(&caller, &vhost).configure_exchange(&name)?;
    let if_unused = parameters.is_set("if-unused");
    caller.control.apply(Command::DeleteExchange { vhost, name, if_unused }).await?;
    Ok(reply::no_content())
}
