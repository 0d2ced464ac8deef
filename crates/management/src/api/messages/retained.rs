//! Lists and deletes the retained messages of MQTT.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query};
use serde::{Deserialize, Serialize};
use serde_json::json;
use warren_broker::queue::RetainedMessage;
use warren_protocol::properties::Properties;

use super::browse::{COUNT, COUNT_MAX, RESULT_BYTES_MAX};
use super::payload::{Encoding, JsonMessages, properties_to_json};
use crate::http::{ApiError, ApiResult, Caller, Parameters, reply};

/// Default limit for the returned part of a payload. It shows a typical reading or status.
const TRUNCATE_BYTES: usize = 100;

#[derive(Debug, Deserialize)]
pub(super) struct ListParameters {
    filter: Option<String>,
    #[serde(default)]
    from: String,
    count: Option<u64>,
    truncate: Option<usize>,
    encoding: Option<String>,
}

#[derive(Serialize)]
struct ShownList<M> {
    messages: M,
    next: Option<String>,
}

pub(super) async fn list(
    caller: Caller,
    Path(vhost): Path<String>,
    query: Result<Query<ListParameters>, QueryRejection>,
) -> ApiResult {
    caller.require_access(&vhost)?;
    let Query(query) = query.map_err(|problem| ApiError::bad_request(problem.body_text()))?;
    let (encoding, messages) = (Encoding::of(query.encoding.as_deref())?, caller.control.messages());
    let count = usize::try_from(query.count.unwrap_or(COUNT).min(COUNT_MAX)).unwrap_or(usize::MAX);
    let retained = messages.retained(&vhost);
    let page =
        retained.list(query.filter.as_deref().unwrap_or("#"), &query.from, count, RESULT_BYTES_MAX).await?;
    let shown_bytes = |body: &[u8]| body.len().min(query.truncate.unwrap_or(TRUNCATE_BYTES));
    caller.reserve_memory(page.messages.iter().map(|it| it.header.len() + shown_bytes(&it.body)).sum()).await;
    let show = |RetainedMessage { key, header, body, expires_at_ms }: &RetainedMessage| {
        let properties = Properties::parse(header).unwrap_or_default();
        let (payload, payload_encoding) = encoding.write(&body[..shown_bytes(body)], body.len() as u64);
        json!({
            "topic": retained.topic(key),
            "qos": u8::from(properties.delivery_mode == Some(2)),
            "exchange": retained.exchange(),
            "routing_key": key,
            "expires_ms": expires_at_ms,
            "properties": properties_to_json(&properties),
            "payload_bytes": body.len(),
            "payload": payload,
            "payload_encoding": payload_encoding,
        })
    };
    Ok(reply::json(&ShownList { messages: JsonMessages(&page.messages, show), next: page.next }))
}

pub(super) async fn delete(caller: Caller, Path(vhost): Path<String>, parameters: Parameters) -> ApiResult {
    caller.require_access(&vhost)?;
    // Without a filter the request is invalid, so that a forgotten one deletes nothing.
    let filter = parameters.get("filter").unwrap_or_default();
    Ok(reply::json(&caller.control.messages().retained(&vhost).delete(filter).await?))
}
