//! Shows where a message would go, and the messages that pass an exchange. Neither changes anything.

use axum::extract::Path;
use axum::http::StatusCode;
use serde_json::{Value, json};
use warren_broker::exchange::Steps;
use warren_broker::rights::Right;
use warren_broker::topology::{BindingEntry, Destination, RouteQuery, RouteStep};
use warren_protocol::properties::Properties;
use warren_protocol::table;
use warren_server::{ObjectKind, TapSpec, TappedMessage};

use super::payload::{Encoding, properties_to_json};
use crate::api::common::exchange_name;
use crate::http::{ApiError, ApiResult, Caller, ObjectPath, Parameters, reply};
use crate::json::{table_from_json, table_to_json};

/// Work for a route, and again for the bindings that nearly match, in the steps of `limits.routing_steps_max`.
const STEPS_MAX: usize = 2_000_000;

/// The bindings are visible to the same users.
pub(super) async fn route(
    caller: Caller,
    Path((vhost, name)): ObjectPath,
    parameters: Parameters,
) -> ApiResult {
    caller.require_visible(&vhost)?;
    let headers = serde_json::from_str(parameters.get("headers").unwrap_or("{}"));
    let headers: Value =
        headers.map_err(|error| ApiError::bad_request(format!("'headers' is not JSON: {error}")))?;
    let mut keys = vec![short_string(&parameters, "routing_key")?.unwrap_or_default()];
    keys.extend(
        ["CC", "BCC"].iter().filter_map(|name| headers[name].as_array()).flatten().filter_map(Value::as_str),
    );
    let encoded = table::from_field_table(&table_from_json(&headers).map_err(ApiError::bad_request)?);
    let (properties, exchange) =
        (Properties { headers: Some(&encoded), ..Properties::default() }, exchange_name(name));
    let query = RouteQuery {
        vhost: &vhost,
        exchange: &exchange,
        keys: &keys,
        properties: Some(&properties),
        ..RouteQuery::default()
    };
    let path =
        caller.control.topology().explain_route(&query, &Steps::new(STEPS_MAX), &Steps::new(STEPS_MAX));
    let path = path.ok_or_else(ApiError::object_not_found)?;
    if !path.is_complete {
        return Err(ApiError::bad_request(format!(
            "the search for the route from exchange '{exchange}' was stopped, because it has too many bindings to \
             examine: try an exchange further along the route"
        )));
    }
    let queues: Vec<&str> = path.queues.iter().map(|name| &**name).collect();
    let steps: Vec<_> = path.steps.iter().map(step_json).collect();
    Ok(reply::json(&json!({"routed": !queues.is_empty(), "queues": queues, "steps": steps})))
}

fn short_string<'p>(parameters: &'p Parameters, name: &str) -> Result<Option<&'p str>, ApiError> {
    match parameters.get(name) {
        Some(text) if text.len() > 255 => {
            Err(ApiError::bad_request(format!("'{name}' is longer than 255 bytes")))
        }
        text => Ok(text),
    }
}

fn step_json(step: &RouteStep) -> Value {
    let binding = |binding: &BindingEntry| {
        let is_queue = matches!(binding.destination, Destination::Queue(_));
        json!({
            "routing_key": binding.routing_key, "arguments": table_to_json(&binding.arguments),
            "destination": binding.destination.name(), "destination_type": if is_queue { "queue" } else { "exchange" },
        })
    };
    json!({
        "exchange": *step.exchange, "type": step.type_name, "bindings": step.bindings.iter().map(binding).collect::<Value>(),
        "alternate_exchange": step.alternate.as_deref(), "nearest": step.nearest.as_ref().map(binding), "note": step.note,
    })
}

/// Returns the messages since the last request with the same parameters. The user sees those that a binding would
/// give them. The default exchange has no bindings, so there the user must be allowed to read the queue.
/// The node checks each message.
pub(super) async fn tail(
    caller: Caller,
    Path((vhost, name)): ObjectPath,
    parameters: Parameters,
) -> ApiResult {
    caller.require_access(&vhost)?;
    let (control, exchange) = (&caller.control, exchange_name(name));
    if !exchange.is_empty() {
        control.authorize(Right::Read, ObjectKind::Exchange, &vhost, &exchange)?;
        control.topology().exchange(&vhost, &exchange).ok_or_else(ApiError::object_not_found)?;
    }
    let spec = TapSpec {
        user: caller.name().to_owned(),
        id: short_string(&parameters, "id")?.unwrap_or_default().to_owned(),
        vhost: vhost.clone(),
        exchange: exchange.clone(),
        pattern: short_string(&parameters, "routing_key")?.unwrap_or("#").to_owned(),
    };
    let too_many = || {
        let reason =
            "too many exchanges are being watched: stop another `warren tail`, and wait five seconds";
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", reason)
    };
    let tapped = control.statistics().tap(spec).await.ok_or_else(too_many)?;
    let messages: Vec<_> = tapped.messages.iter().map(message_json).collect();
    Ok(reply::json(&json!({"messages": messages, "skipped": tapped.skipped})))
}

fn message_json(message: &TappedMessage) -> Value {
    let (payload, encoding) = Encoding::Auto.write(&message.body, message.body_bytes);
    json!({
        "arrived_ms": message.at_ms, "exchange": message.exchange, "routing_key": message.routing_key,
        "routed": message.is_routed, "properties": properties_to_json(&Properties::parse(&message.header).unwrap_or_default()),
        "payload": payload, "payload_encoding": encoding, "payload_bytes": message.body_bytes,
    })
}
