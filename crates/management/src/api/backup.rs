//! The requests of `warren backup` and `warren restore`. They keep no state, see `node::admin::messages::backup`.

use axum::Router;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use hyper::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;
use serde_json::Value;
use warren_node::{BackupSource, ControlError, QueueName, RestoreOutcome, SAVED_BYTES_MAX};

use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Parameters, read_body_up_to, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/backup", get(plan))
        .route("/api/backup/messages", post(read))
        .route("/api/restore/check", post(check))
        .route("/api/restore/messages", post(restore))
}

async fn plan(caller: Administrator, parameters: Parameters) -> ApiResult {
    let vhost = parameters.get("vhost");
    let plan = caller.control.messages().backups().plan(vhost).map_err(read_error)?;
    tracing::info!(caller = caller.name(), vhost, "backup started");
    Ok(reply::json(&plan))
}

/// Responds with the next position as one line of JSON, followed by saved messages.
async fn read(caller: Administrator, body: Body) -> ApiResult {
    let (name, position) = (field(&body, "name")?, field(&body, "position")?);
    let page = caller.control.messages().backups().read(&name, position).await;
    let (position, mut bytes) = page.map_err(read_error)?;
    let line = serde_json::to_string(&position).unwrap_or_default() + "\n";
    bytes.reserve_exact(line.len());
    bytes.splice(..0, line.into_bytes());
    Ok(([(CONTENT_TYPE, "application/octet-stream")], bytes).into_response())
}

/// Responds with the reasons for which these sources must not be restored.
async fn check(caller: Administrator, body: Body) -> ApiResult {
    let (sources, appends): (Vec<BackupSource>, _) = (field(&body, "sources")?, body.boolean("append")?);
    let (backups, mut obstacles) = (caller.control.messages().backups(), Vec::new());
    for source in &sources {
        let obstacle = backups.find_obstacle(source, appends).await;
        obstacles
            .extend(obstacle.map_err(|error| ApiError::unavailable(format!("{}: {error}", source.name)))?);
    }
    Ok(reply::json(&obstacles))
}

async fn restore(
    caller: Administrator,
    name: Result<Query<QueueName>, QueryRejection>,
    parameters: Parameters,
    request: Request,
) -> ApiResult {
    let Query(name) = name.map_err(|problem| ApiError::bad_request(problem.body_text()))?;
    let messages = read_body_up_to(request, SAVED_BYTES_MAX).await?;
    let backups = caller.control.messages().backups();
    let outcome = match backups.restore(&name, &messages, parameters.is_set("restart_ttl")).await {
        Err(ControlError::Refused(reason)) => return Err(ApiError::not_authorised(reason)),
        outcome => outcome?,
    };
    if let RestoreOutcome::Done { stored, refused, .. } = outcome {
        let (vhost, queue) = (&name.vhost, name.object_name());
        tracing::info!(
            caller = caller.name(),
            vhost,
            queue,
            stored,
            refused,
            "messages restored from a backup"
        );
    }
    Ok(reply::json(&outcome))
}

fn field<T: DeserializeOwned>(body: &Body, name: &str) -> Result<T, ApiError> {
    T::deserialize(body.get(name).unwrap_or(&Value::Null))
        .map_err(|error| ApiError::bad_request(format!("'{name}' is invalid: {error}")))
}

/// The status 503 lets the command line program repeat a request, for instance until a new leader is elected.
fn read_error(error: ControlError) -> ApiError {
    match error {
        ControlError::Invalid(reason) => ApiError::unavailable(reason),
        ControlError::Refused(reason) => ApiError::not_authorised(reason),
        other => other.into(),
    }
}
