//! Bindings: lists, creation, and lookup by key and arguments.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_broker::topology::{BindingEntry, Command, Destination};
use warren_server::{Control, NO_CONNECTION};

use super::common::{Object, Table, exchange_name, percent_encode};
use super::rights::Rights;
use crate::http::{Api, ApiError, ApiResult, Body, Caller, ListQuery, ListScope, ObjectPath, reply};
use crate::json::{table_from_json, table_to_json};

pub(super) fn routes() -> Router<Api> {
    let all = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}";
    let one = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{key}";
    Router::new()
        .route("/api/bindings", get(list))
        .route("/api/bindings/{vhost}", get(list))
        .route(all, get(between).post(create))
        .route(one, get(show).delete(delete))
        .route("/api/exchanges/{vhost}/{exchange}/bindings/source", get(from_exchange))
        .route("/api/exchanges/{vhost}/{exchange}/bindings/destination", get(to_exchange))
        .route("/api/queues/{vhost}/{queue}/bindings", get(to_queue))
}

struct Row {
    vhost: Arc<str>,
    binding: BindingEntry,
}

impl Serialize for Row {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let BindingEntry { source, destination, routing_key, arguments } = &self.binding;
        let mut object = Object::new(serializer)?;
        object.field("source", &**source)?;
        object.field("vhost", &*self.vhost)?;
        object.field("destination", destination.name())?;
        object.field("destination_type", destination.type_name())?;
        object.field("routing_key", routing_key)?;
        object.field("arguments", Table(arguments))?;
        object.field("properties_key", properties_key(routing_key, arguments))?;
        object.end()
    }
}

/// Identifies a binding between two objects in a path: the routing key and a hash of the arguments.
fn properties_key(routing_key: &str, arguments: &FieldTable) -> String {
    let key = percent_encode(routing_key);
    if arguments.inner().is_empty() {
        return if key.is_empty() { "~".to_owned() } else { key };
    }
    let hash = crc32c::crc32c(table_to_json(arguments).to_string().as_bytes());
    format!("{key}~{}", URL_SAFE_NO_PAD.encode(hash.to_be_bytes()))
}

/// Returns the selected bindings of a virtual host, starting with those of the default exchange.
fn bindings(control: &Control, vhost: &Arc<str>, is_selected: impl Fn(&BindingEntry) -> bool) -> Vec<Row> {
    let queues = control.topology().queues(vhost);
    let declared = control.topology().bindings(vhost);
    let default = queues.into_iter().map(|queue| BindingEntry {
        source: "".into(),
        routing_key: queue.name.to_string(),
        destination: Destination::Queue(queue.name.to_string()),
        arguments: FieldTable::default(),
    });
    let all = default.chain(declared).filter(|binding| is_selected(binding));
    all.map(|binding| Row { vhost: Arc::clone(vhost), binding }).collect()
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    query.reply(
        scope.vhosts().iter().flat_map(|vhost| bindings(&scope.caller.control, vhost, |_| true)).collect(),
    )
}

/// A missing exchange has no bindings. This is not an error, because clients use it to check whether a
/// binding still exists.
async fn from_exchange(caller: Caller, Path((vhost, exchange)): ObjectPath, query: ListQuery) -> ApiResult {
    caller.require_visible(&vhost)?;
    let source = exchange_name(exchange);
    query.reply(bindings(&caller.control, &vhost.into(), |binding| *binding.source == source))
}

async fn to_exchange(caller: Caller, Path((vhost, exchange)): ObjectPath, query: ListQuery) -> ApiResult {
    caller.require_visible(&vhost)?;
    let destination = Destination::Exchange(exchange_name(exchange));
    query.reply(bindings(&caller.control, &vhost.into(), |binding| binding.destination == destination))
}

async fn to_queue(caller: Caller, Path((vhost, queue)): ObjectPath, query: ListQuery) -> ApiResult {
    caller.require_visible(&vhost)?;
    let destination = Destination::Queue(queue);
    query.reply(bindings(&caller.control, &vhost.into(), |binding| binding.destination == destination))
}

/// The bindings between two objects, or one of them.
#[derive(Deserialize)]
struct BindingPath {
    vhost: String,
    source: String,
    /// The type of the destination: `q` or `e`.
    kind: String,
    destination: String,
    /// The [`properties_key`] of one binding, percent-encoded once or twice.
    #[serde(default)]
    key: String,
}

impl BindingPath {
    /// Returns source and destination if the user may access the virtual host.
    fn ends(&self, caller: &Caller) -> Result<(String, Destination), ApiError> {
        caller.require_access(&self.vhost)?;
        let destination = match self.kind.as_str() {
            "q" => Destination::Queue(self.destination.clone()),
            "e" => Destination::Exchange(exchange_name(self.destination.clone())),
            _ => return Err(ApiError::object_not_found()),
        };
        Ok((exchange_name(self.source.clone()), destination))
    }

    fn rows(&self, caller: &Caller) -> Result<Vec<Row>, ApiError> {
        let (source, destination) = self.ends(caller)?;
        let matches =
            |binding: &BindingEntry| *binding.source == source && binding.destination == destination;
        Ok(bindings(&caller.control, &self.vhost.as_str().into(), matches))
    }

    /// Returns the binding with the key.
    fn find(&self, caller: &Caller) -> Result<Row, ApiError> {
        let has_key = |row: &Row| {
            let BindingEntry { routing_key, arguments, .. } = &row.binding;
            let encoded = properties_key(routing_key, arguments);
            let hash = encoded.rsplit_once('~').map_or(String::new(), |(_, hash)| format!("~{hash}"));
            let unencoded = if arguments.inner().is_empty() {
                routing_key.clone()
            } else {
                format!("{routing_key}{hash}")
            };
            encoded == self.key || unencoded == self.key
        };
        self.rows(caller)?.into_iter().find(has_key).ok_or_else(ApiError::object_not_found)
    }
}

async fn between(caller: Caller, Path(path): Path<BindingPath>, query: ListQuery) -> ApiResult {
    query.reply(path.rows(&caller)?)
}

async fn create(caller: Caller, Path(path): Path<BindingPath>, body: Body) -> ApiResult {
    let (source, destination) = path.ends(&caller)?;
    let vhost = path.vhost;
    let routing_key = match body.get("routing_key") {
        None => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Number(number)) => number.to_string(),
        Some(_) => return Err(ApiError::bad_request("routing_key should be a string")),
    };
    let arguments = body.object("arguments")?;
    let arguments = table_from_json(&Value::Object(arguments)).map_err(ApiError::bad_request)?;
    Rights::new(&caller, &vhost).bind(&source, &destination, &routing_key)?;
    // The key contains escape sequences, so it must be encoded again.
    let key = properties_key(&routing_key, &arguments).replace('%', "%25").replace('+', "%2B");
    let location = format!("{}/{key}", percent_encode(destination.name()));
    let command = Command::Bind { vhost, source, destination, routing_key, arguments, owner: NO_CONNECTION };
    caller.control.apply(command).await?;
    Ok(reply::created_at(&location))
}

async fn show(caller: Caller, Path(path): Path<BindingPath>, query: ListQuery) -> ApiResult {
    Ok(query.reply_one(&path.find(&caller)?))
}

async fn delete(caller: Caller, Path(path): Path<BindingPath>) -> ApiResult {
    let BindingEntry { source, destination, routing_key, arguments } = path.find(&caller)?.binding;
    Rights::new(&caller, &path.vhost).bind(&source, &destination, &routing_key)?;
    if source.is_empty() {
        return Err(ApiError::not_authorised("Access refused."));
    }
    let (vhost, source) = (path.vhost, source.to_string());
    let command =
        Command::Unbind { vhost, source, destination, routing_key, arguments, owner: NO_CONNECTION };
    caller.control.apply(command).await?;
    Ok(reply::no_content())
}
