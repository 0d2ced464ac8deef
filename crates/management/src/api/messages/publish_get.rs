//! Publishing and getting single messages (RabbitMQ: HTTP API Reference).

use axum::extract::Path;
use serde_json::{Value, json};
use warren_broker::channel::unacked::Settlement;
use warren_server::{ControlError, FetchedMessage, GET_BYTES_MAX, Publication};

use super::payload::{
    Encoding, JsonMessages, body_of, headers_of, number, properties_of, properties_to_json,
};
use crate::api::common::exchange_name;
use crate::api::queues::require_queue;
use crate::http::{ApiError, ApiResult, Body, Caller, ObjectPath, reply};

pub(super) async fn publish(caller: Caller, Path((vhost, exchange)): ObjectPath, body: Body) -> ApiResult {
    caller.require_access_to_create(&vhost)?;
    let exchange = exchange_name(exchange);
    if !exchange.is_empty() && caller.control.topology().exchange(&vhost, &exchange).is_none() {
        return Err(ApiError::not_found("exchange_not_found"));
    }
    body.require(&["routing_key", "properties", "payload", "payload_encoding"])?;
    let routing_key = body.text("routing_key")?.unwrap_or_default().to_owned();
    let fields = Body(body.object("properties")?);
    let headers = headers_of(&fields)?;
    let properties = properties_of(&fields, headers.as_deref())?;
    let publication = Publication { vhost, exchange, routing_key, properties, body: body_of(&body)? };
    let routed = caller.control.messages().publish(&publication).await?;
    Ok(reply::json(&json!({ "routed": routed })))
}

pub(super) async fn get(caller: Caller, Path((vhost, queue)): ObjectPath, body: Body) -> ApiResult {
    caller.require_access_to_create(&vhost)?;
    require_queue(&caller, &vhost, &queue).map_err(|_| ApiError::not_found("queue_not_found"))?;
    body.require(&["ackmode", "count", "encoding"])?;
    let mode = match body.text("ackmode")?.unwrap_or_default() {
        // A look is no failed delivery. Otherwise a monitoring script would use up the delivery limit.
        "ack_requeue_true" | "reject_requeue_true" => Settlement::Withdraw,
        "ack_requeue_false" => Settlement::Ack,
        "reject_requeue_false" => Settlement::Reject,
        other => {
            let valid = "ack_requeue_true, ack_requeue_false, reject_requeue_true, reject_requeue_false";
            let reason = format!("Invalid ackmode value: {other}. Valid values are: {valid}");
            return Err(ApiError::bad_request(reason));
        }
    };
    let encoding = Encoding::of(body.text("encoding")?)?;
    let count = number(&body, "count")?.unwrap_or(0);
    let truncate = number(&body, "truncate")?;
    let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    let (count, truncate) = (size(count), truncate.map(size));
    // Reserve memory before messages are removed from the queue: a request that waits may be cancelled.
    let bytes = truncate.map_or(GET_BYTES_MAX, |truncate| count.saturating_mul(truncate).min(GET_BYTES_MAX));
    caller.reserve_memory(bytes).await;
    let messages = caller.control.messages().get(&vhost, &queue, count, mode, truncate).await;
    let messages = messages.map_err(|error| match error {
        ControlError::Refused(reason) => ApiError::not_authorised(format!("ACCESS_REFUSED - {reason}")),
        other => other.into(),
    })?;
    Ok(reply::json(&JsonMessages(&messages, |message| show(message, encoding))))
}

fn show(message: &FetchedMessage, encoding: Encoding) -> Value {
    let (payload, payload_encoding) = encoding.write(&message.body, message.body_bytes);
    json!({
        "payload_bytes": message.body_bytes,
        "redelivered": message.redelivered,
        "exchange": message.exchange,
        "routing_key": message.routing_key,
        "message_count": message.message_count,
        "properties": properties_to_json(&message.properties()),
        "payload": payload,
        "payload_encoding": payload_encoding,
    })
}
