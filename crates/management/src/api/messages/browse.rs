//! Browses and searches the messages of a queue or vhost without changing them.
//!
//! Message IDs are strings in JSON: they exceed 2^53, the largest exact integer in JavaScript.

use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::Reason;
use warren_server::{FoundMessage, MessageFilter, MessageSearch, MessageSource, QueueName};

use super::payload::{Encoding, JsonMessages, as_whole_number, number, properties_to_json};
use super::source::Source;
use crate::http::{ApiError, ApiResult, Body, Caller, reply};

/// Default and maximum number of messages in a response.
pub(super) const COUNT: u64 = 50;
pub(super) const COUNT_MAX: u64 = 10_000;
/// Default time limit of a search.
const TIMEOUT_MS: u64 = 5000;
/// Default limit for the returned part of a body.
const TRUNCATE_BYTES: u64 = 50_000;
/// Maximum size of all returned headers and bodies. Clients continue with `next`.
pub(super) const RESULT_BYTES_MAX: usize = 4 << 20;

/// The parameters of a search. Browsing has them in the query.
#[derive(Debug, Default, Deserialize)]
pub(super) struct SearchParameters {
    count: Option<u64>,
    offset: Option<u64>,
    from: Option<u64>,
    truncate: Option<u64>,
    #[serde(skip)]
    timeout_ms: Option<u64>,
    encoding: Option<String>,
    tenant: Option<String>,
    state: Option<HalfMessageState>,
    source: Option<String>,
    reason: Option<Reason>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum HalfMessageState {
    Pending,
    InDoubt,
}

pub(super) async fn browse(
    source: Source,
    query: Result<Query<SearchParameters>, QueryRejection>,
) -> ApiResult {
    let Query(query) = query.map_err(|problem| ApiError::bad_request(problem.body_text()))?;
    let encoding = Encoding::of(query.encoding.as_deref())?;
    let in_doubt = query.state.map(|state| state == HalfMessageState::InDoubt);
    let filter = MessageFilter {
        tenant: query.tenant.clone(),
        in_doubt,
        source: query.source.clone(),
        reason: query.reason,
        ..MessageFilter::default()
    };
    show(&source, query.search(filter), encoding).await
}

pub(super) async fn search(source: Source, body: Body) -> ApiResult {
    let encoding = Encoding::of(body.text("encoding")?)?;
    let search = SearchParameters::of(&body)?.search(read_filter(&body)?.unwrap_or_default());
    show(&source, search, encoding).await
}

/// Finds messages by `message_id` or `correlation_id`, wherever they are in a vhost.
pub(super) async fn search_vhost(caller: Caller, body: Body) -> ApiResult {
    let vhost = body.text("vhost")?.ok_or_else(|| ApiError::bad_request("'vhost' is required"))?;
    caller.require_access(vhost)?;
    let mut filter = MessageFilter::default();
    for name in ["message_id", "correlation_id"] {
        filter.properties.extend(body.text(name)?.map(|value| (name.to_owned(), value.to_owned())));
    }
    if filter.properties.is_empty() {
        return Err(ApiError::bad_request("'message_id' or 'correlation_id' is required"));
    }
    let encoding = Encoding::of(body.text("encoding")?)?;
    // Positions have a meaning in one queue only.
    let search = SearchParameters { from: None, offset: None, ..SearchParameters::of(&body)? }.search(filter);
    let result = caller.control.messages().search_vhost(vhost, search).await?;
    let bytes = result.messages.iter().map(|(_, message)| message.content_bytes()).sum();
    caller.reserve_memory(bytes).await;
    Ok(reply::json(&ShownVhostResult {
        messages: JsonMessages(&result.messages, |(queue, message)| {
            let source = QueueName::of(queue).source;
            with_location(show_in(source, message, encoding, caller.control.now_ms()), queue)
        }),
        scanned: result.scanned,
        timed_out: result.timed_out,
        incomplete: JsonMessages(&result.incomplete, |(queue, reason)| {
            with_location(json!({"reason": reason}), queue)
        }),
    }))
}

#[derive(Serialize)]
struct ShownVhostResult<M, I> {
    messages: M,
    scanned: u64,
    timed_out: bool,
    incomplete: I,
}

fn with_location(mut object: Value, queue: &QueueEntry) -> Value {
    object["queue"] = json!((!queue.role.serves_exchange()).then_some(&*queue.name));
    object["delayed_exchange"] = json!(queue.exchange());
    object
}

impl SearchParameters {
    fn of(body: &Body) -> Result<Self, ApiError> {
        Ok(Self {
            count: number(body, "count")?,
            offset: number(body, "offset")?,
            from: number(body, "from")?,
            truncate: number(body, "truncate")?,
            timeout_ms: number(body, "timeout_ms")?,
            ..Self::default()
        })
    }

    fn search(self, filter: MessageFilter) -> MessageSearch {
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        MessageSearch {
            filter,
            from: self.from.unwrap_or(0),
            offset: self.offset.unwrap_or(0),
            limit: size(self.count.unwrap_or(COUNT).min(COUNT_MAX)),
            timeout_ms: self.timeout_ms.unwrap_or(TIMEOUT_MS),
            body_bytes_max: size(self.truncate.unwrap_or(TRUNCATE_BYTES)).min(RESULT_BYTES_MAX),
            result_bytes_max: RESULT_BYTES_MAX,
        }
    }
}

/// Parses `filter` and `ids`; `None` if the request contains neither.
pub(super) fn read_filter(body: &Body) -> Result<Option<MessageFilter>, ApiError> {
    let mut filter = body.get("filter").cloned();
    // IDs are shown as strings, because JavaScript would round them.
    let inner_ids =
        filter.as_mut().and_then(|filter| filter.as_object_mut()?.remove("ids")).filter(|ids| !ids.is_null());
    let filter = filter.map(serde_json::from_value::<MessageFilter>).transpose();
    let filter = filter.map_err(|problem| ApiError::bad_request(format!("invalid filter: {problem}")))?;
    let Some(ids) = body.get("ids").or(inner_ids.as_ref()) else {
        return Ok(filter);
    };
    Ok(Some(MessageFilter { ids: Some(read_ids(ids)?), ..filter.unwrap_or_default() }))
}

fn read_ids(ids: &Value) -> Result<Vec<u64>, ApiError> {
    let parsed = ids.as_array().and_then(|ids| ids.iter().map(as_whole_number).collect());
    parsed.ok_or_else(|| ApiError::bad_request("ids should be a list of message IDs"))
}

/// Searches, and responds when the user's other responses leave enough memory.
async fn show(source: &Source, search: MessageSearch, encoding: Encoding) -> ApiResult {
    let result = source.caller.control.messages().search(&source.name, search).await;
    let mut result = result.map_err(|error| source.error(error))?;
    let now_ms = source.caller.control.now_ms();
    if source.name.source == MessageSource::Delayed {
        result.messages.sort_by_key(|message| message.expires_at_ms);
    }
    source.caller.reserve_memory(result.content_bytes()).await;
    let show = |message: &FoundMessage| show_in(source.name.source, message, encoding, now_ms);
    Ok(reply::json(&ShownResult {
        messages: JsonMessages(&result.messages, show),
        scanned: result.scanned,
        next: result.next.map(|id| id.to_string()),
        timed_out: result.timed_out,
    }))
}

/// In an exchange, the due time of a message is not its expiry.
fn show_in(source: MessageSource, message: &FoundMessage, encoding: Encoding, now_ms: u64) -> Value {
    let mut shown = show_one(message, encoding);
    match source {
        MessageSource::Queue | MessageSource::Retained => {}
        MessageSource::Undeliverable | MessageSource::AtLeastOnce => {
            // The time to live starts when the message arrives in a queue.
            shown["expires_ms"] = Value::Null;
            shown["undeliverable"] = json!(message.undeliverable);
        }
        MessageSource::Delayed => {
            shown["deliver_at_ms"] = shown["expires_ms"].take();
            shown["remaining_ms"] = json!(message.expires_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms)));
        }
        MessageSource::Transactions => {
            shown["transaction_id"] = shown["properties"]["headers"]["x-transaction-id"].clone();
            shown["next_check_ms"] = shown["expires_ms"].take();
            shown["checks"] = json!(message.checks);
        }
    }
    shown
}

#[derive(Serialize)]
struct ShownResult<M> {
    messages: M,
    scanned: u64,
    next: Option<String>,
    timed_out: bool,
}

fn show_one(message: &FoundMessage, encoding: Encoding) -> Value {
    let (payload, payload_encoding) = encoding.write(&message.body, message.body_bytes);
    json!({
        "id": message.number.to_string(),
        "state": message.state,
        "redelivered": message.redelivered,
        "delivery_count": message.requeues,
        "exchange": message.exchange,
        "routing_key": message.routing_key,
        "arrived_ms": message.arrived_ms,
        "expires_ms": message.expires_at_ms,
        "properties": properties_to_json(&message.properties()),
        "payload_bytes": message.body_bytes,
        "payload": payload,
        "payload_encoding": payload_encoding,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_may_be_strings_or_numbers() {
        let ids = |body: &str| {
            let filter = read_filter(&Body::parse(body.as_bytes()).unwrap());
            filter.map(|filter| filter.and_then(|filter| filter.ids))
        };
        let (one, next) = (17_869_479_463_395_328_000, 17_869_479_463_395_328_001);
        let body = r#"{"ids": ["17869479463395328000", 17869479463395328001]}"#;
        assert_eq!(ids(body), Ok(Some(vec![one, next])));
        assert_eq!(ids(r#"{"filter": {"ids": ["7", 8]}}"#), Ok(Some(vec![7, 8])));
        assert_eq!(ids("{}"), Ok(None));
        for bad in [r#"{"ids": "1"}"#, r#"{"ids": [-1]}"#, r#"{"ids": ["x"]}"#, r#"{"ids": [1.5]}"#] {
            assert!(ids(bad).is_err(), "{bad}");
        }
    }
}
