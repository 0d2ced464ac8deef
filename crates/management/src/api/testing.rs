//! The paths that only a temporary broker has: its clock, a reset, and alarms. RabbitMQ's API does not have them.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::routing::{post, put};
use axum::{Extension, Router};
use hyper::StatusCode;
use serde_json::{Value, json};
use warren_server::{AdvanceError, ClusterCommand, Control, TestAlarm, TestControl};

use super::numbers::time_text;
use crate::definitions::{self, Mode};
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, read_body, reply};

#[derive(Clone)]
struct TestBroker {
    testing: TestControl,
    /// The definitions after the start, to which a reset returns.
    initial: Arc<Value>,
}

/// Returns no routes unless the broker is temporary. Must be called before clients change the definitions.
pub(crate) fn routes(control: &Control) -> Router<Api> {
    let Some(testing) = control.testing() else { return Router::new() };
    let initial = Arc::new(definitions::export_with_passwords(&control.topology()));
    routes_without_broker().layer(Extension(TestBroker { testing, initial }))
}

/// Is separate from [`routes`] so that a test can compare it with the OpenAPI description.
pub(super) fn routes_without_broker() -> Router<Api> {
    Router::new()
        .route("/api/test/clock", post(advance))
        .route("/api/test/reset", post(reset))
        .route("/api/test/alarms/{resource}", put(set_alarm::<true>).delete(set_alarm::<false>))
}

async fn advance(Extension(broker): Extension<TestBroker>, caller: Administrator, body: Body) -> ApiResult {
    let invalid = || ApiError::bad_request("advance_ms must be a whole number of milliseconds, 0 or more");
    let by_ms = body.get("advance_ms").and_then(Value::as_u64).ok_or_else(invalid)?;
    let result = broker.testing.advance(by_ms).await;
    let now_ms = caller.control.now_ms();
    match result {
        Ok(()) => Ok(reply::json(&json!({"now_ms": now_ms}))),
        Err(error @ AdvanceError::TooManySteps { advanced_ms }) => {
            let reason = format!(
                "{error}, at {}: advance by a shorter time, or stop the recurring work, such as a \
                 dead-letter cycle",
                time_text(now_ms)
            );
            let body =
                json!({"error": "conflict", "reason": reason, "now_ms": now_ms, "advanced_ms": advanced_ms});
            Ok(reply::with_status(StatusCode::CONFLICT, &body))
        }
        Err(error) => Err(ApiError::bad_request(error.to_string())),
    }
}

async fn reset(
    State(api): State<Api>,
    Extension(broker): Extension<TestBroker>,
    _: Administrator,
    request: Request,
) -> ApiResult {
    // The server may close a connection with an unread body, which the next request of a test would find.
    read_body(request).await?;
    let users = broker.initial["users"].as_array().into_iter().flatten();
    let users: Vec<_> = users.filter_map(|user| user["name"].as_str()).collect();
    let import = definitions::import(&api.control, &broker.initial, None, Mode::Import, None);
    let report = broker.testing.reset(&users, import).await?.map_err(ApiError::unavailable)?;
    if let Some(object) = report.failed().next() {
        return Err(ApiError::unavailable(format!("the reset is incomplete and must be repeated: {object}")));
    }
    api.control.cluster().run(ClusterCommand::Drain { node: None, on: false }).await?;
    if let Some(logging) = api.control.logging() {
        let configured = &api.config.logging;
        logging
            .set_filters(Some(&configured.filter), Some(&configured.exchange))
            .map_err(ApiError::unavailable)?;
    }
    Ok(reply::no_content())
}

async fn set_alarm<const IS_ON: bool>(
    Extension(broker): Extension<TestBroker>,
    _: Administrator,
    Path(resource): Path<String>,
    request: Request,
) -> ApiResult {
    read_body(request).await?;
    let alarm = match resource.as_str() {
        "memory" => TestAlarm::Memory,
        "disk" => TestAlarm::Disk,
        _ => return Err(ApiError::not_found(format!("no alarm '{resource}': use memory or disk"))),
    };
    broker.testing.set_alarm(alarm, IS_ON);
    Ok(reply::no_content())
}
