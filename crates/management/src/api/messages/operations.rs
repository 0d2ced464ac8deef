//! Offsets of streams, message groups, tenants, producers, and the waiting messages of an exchange by their ID.

use amq_protocol::types::AMQPValue;
use axum::Router;
use axum::routing::{MethodRouter, get, patch, post, put};
use hyper::StatusCode;
use serde_json::{Value, json};
use warren_broker::arguments::StreamStart;
use warren_broker::queue::{ConsumerId, GroupInfo, OffsetInfo, Operation, OperationResult};

use super::payload::number;
use super::source::Source;
use crate::http::{Api, ApiError, ApiResult, Body, ListQuery, Parameters, reply};

/// Default and maximum length of a list.
const COUNT: usize = 1000;
const COUNT_MAX: usize = 10_000;
const GROUP_COUNT: usize = 20;

pub(super) fn routes() -> Router<Api> {
    let resolve = |operation: fn(String) -> Operation| post(move |source| change(source, operation));
    Router::new()
        .route("/api/queues/{vhost}/{name}/offsets", get(offsets))
        .route(
            "/api/queues/{vhost}/{name}/offsets/{item}",
            put(set_offset).delete(|source| change(source, |name| Operation::SetOffset(name, None))),
        )
        .route("/api/queues/{vhost}/{name}/message-groups", get(groups))
        .route("/api/queues/{vhost}/{name}/tenants", get(tenants))
        .route("/api/queues/{vhost}/{name}/producers", get(producers))
        .route(
            "/api/queues/{vhost}/{name}/producers/{item}",
            get(producer).delete(|source| change(source, Operation::ForgetProducer)),
        )
        .route("/api/exchanges/{vhost}/{name}/delayed/{item}", delayed_by_id())
        .route("/api/exchanges/{vhost}/{name}/transactions/{item}/commit", resolve(Operation::Commit))
        .route("/api/exchanges/{vhost}/{name}/transactions/{item}/rollback", resolve(Operation::Rollback))
        .route("/api/exchanges/{vhost}/{name}/transactions/{item}/check", resolve(Operation::Check))
}

pub(super) fn delayed_by_id() -> MethodRouter<Api> {
    patch(reschedule).delete(|source| change(source, Operation::Cancel))
}

async fn operate(source: &Source, operation: Operation) -> Result<OperationResult, ApiError> {
    let result = source.caller.control.messages().operate(source.name.clone(), operation).await;
    result.map_err(|error| source.error(error))
}

/// Changes the item in the path.
async fn change(source: Source, operation: impl FnOnce(String) -> Operation) -> ApiResult {
    match operate(&source, operation(source.item.clone())).await? {
        OperationResult::Done(_) => Ok(reply::no_content()),
        OperationResult::Conflict(reason) => Err(ApiError::new(StatusCode::CONFLICT, "conflict", reason)),
        _ => Err(ApiError::object_not_found()),
    }
}

async fn reschedule(source: Source, body: Body) -> ApiResult {
    let delay_ms =
        number(&body, "delay_ms")?.ok_or_else(|| ApiError::bad_request("'delay_ms' is required"))?;
    change(source, move |id| Operation::Reschedule(id, delay_ms)).await
}

async fn set_offset(source: Source, body: Body) -> ApiResult {
    let value = match (body.get("offset"), number(&body, "timestamp")?) {
        (Some(Value::String(text)), None) => Some(
            text.parse().map_or_else(|_| AMQPValue::LongString(text.as_str().into()), AMQPValue::LongLongInt),
        ),
        (Some(offset), None) => offset.as_i64().map(AMQPValue::LongLongInt),
        (None, seconds) => seconds.map(AMQPValue::Timestamp),
        (Some(_), Some(_)) => None,
    };
    let Some(start) = value.and_then(|value| StreamStart::parse(&value, source.caller.control.now_ms()))
    else {
        let text =
            "either 'offset' (first, last, next, a number or an age such as 1h) or 'timestamp' is required";
        return Err(ApiError::bad_request(text));
    };
    if source.item.len() > 255 {
        return Err(ApiError::bad_request("the name is longer than 255 bytes"));
    }
    change(source, move |name| Operation::SetOffset(name, Some(start))).await
}

fn count(parameters: &Parameters, default: usize) -> Result<usize, ApiError> {
    let count = parameters.get("count").map_or(Ok(default), str::parse);
    Ok(count.map_err(|_| ApiError::bad_request("'count' must be a number"))?.min(COUNT_MAX))
}

fn lacks(source: &Source, feature: &str) -> ApiError {
    ApiError::not_found(format!(
        "queue '{}' in vhost '{}' has no {feature}",
        source.name.queue, source.name.vhost
    ))
}

/// Returns a function that finds the tags of the queue's consumers.
async fn consumer_tags(source: &Source) -> impl Fn(Option<ConsumerId>) -> Option<String> + use<> {
    let detail =
        source.caller.control.statistics().queue_detail(&source.name.vhost, &source.name.queue).await;
    let consumers = detail.into_iter().flat_map(|detail| detail.consumers);
    let tags: std::collections::HashMap<_, _> =
        consumers.map(|consumer| (consumer.details.id, consumer.details.tag)).collect();
    move |id| tags.get(&id?).cloned()
}

async fn offsets(source: Source, query: ListQuery) -> ApiResult {
    let OperationResult::Offsets(offsets) = operate(&source, Operation::Offsets).await? else {
        return Err(lacks(&source, "offsets, because it is not a stream"));
    };
    let tag_of = consumer_tags(&source).await;
    let show = |offset: OffsetInfo| {
        let mut shown = json!(offset);
        shown["consumer"] = json!(tag_of(offset.consumer));
        shown
    };
    query.reply(offsets.into_iter().map(show).collect())
}

async fn groups(source: Source, query: ListQuery) -> ApiResult {
    let operation = Operation::Groups(count(&query.parameters, GROUP_COUNT)?);
    let OperationResult::Groups(groups) = operate(&source, operation).await? else {
        return Err(lacks(&source, "message groups"));
    };
    let tag_of = consumer_tags(&source).await;
    let show = |group: GroupInfo| {
        json!({
            "group": group.group,
            "parked": group.parked,
            "consumer_tag": tag_of(group.consumer),
            "unacked_since_ms": group.unacked_since_ms,
        })
    };
    query.reply(groups.into_iter().map(show).collect())
}

async fn tenants(source: Source, query: ListQuery) -> ApiResult {
    match operate(&source, Operation::Tenants(count(&query.parameters, COUNT)?)).await? {
        OperationResult::Tenants(tenants) => query.reply(tenants),
        _ => Err(lacks(&source, "tenants")),
    }
}

async fn producers(source: Source, query: ListQuery) -> ApiResult {
    match operate(&source, Operation::Producers(count(&query.parameters, COUNT)?)).await? {
        OperationResult::Producers(producers) => query.reply(producers),
        _ => Err(lacks(&source, "producer sequences")),
    }
}

async fn producer(source: Source) -> ApiResult {
    match operate(&source, Operation::Producer(source.item.clone())).await? {
        OperationResult::Producers(producers) => reply::found(producers.first()),
        _ => Err(ApiError::object_not_found()),
    }
}
