//! The requests of `warren backup` and `warren restore`. See `node::admin::messages::backup`.

use axum::Router;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, Request};
use axum::response::IntoResponse;
use axum::routing::{post, put};
use hyper::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use warren_server::{
    BackupId, BackupSelection, BackupSource, ControlError, QueueName, RestoreOutcome, SAVED_BYTES_MAX,
};

use crate::definitions::export;
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Parameters, read_body_up_to, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/backup", post(begin))
        .route("/api/backup/images/{backup}", put(renew).delete(end))
        .route("/api/backup/messages", post(read))
        .route("/api/restore/check", post(check))
        .route("/api/restore/messages", post(restore))
}

async fn begin(caller: Administrator, body: Body) -> ApiResult {
    let selection = BackupSelection { vhost: field(&body, "vhost")?, queues: field(&body, "queues")? };
    let (plan, topology) = caller.control.messages().backups().begin(&selection).await.map_err(api_error)?;
    tracing::info!(caller = caller.name(), vhost = selection.vhost, backup = plan.id, "backup started");
    let mut definitions = json!(export(&topology));
    // A backup of some queues has no federation links, and is not meant to replace the cluster. RabbitMQ's exports have this key too.
    if selection.queues.is_none() {
        definitions["original_cluster_name"] = json!(topology.cluster_name());
    }
    Ok(reply::json(&json!({"id": plan.id, "sources": plan.sources, "definitions": definitions})))
}

async fn renew(caller: Administrator, Path(id): Path<String>) -> ApiResult {
    caller.control.messages().backups().renew(parse_id(&id)?).await;
    Ok(reply::no_content())
}

async fn end(caller: Administrator, Path(id): Path<String>) -> ApiResult {
    caller.control.messages().backups().end(parse_id(&id)?).await;
    Ok(reply::no_content())
}

fn parse_id(id: &str) -> Result<BackupId, ApiError> {
    id.parse().map_err(|_| ApiError::object_not_found())
}

/// Responds with the next position as one line of JSON, followed by saved messages.
async fn read(caller: Administrator, body: Body) -> ApiResult {
    let (name, position) = (field(&body, "name")?, field(&body, "position")?);
    let page = caller.control.messages().backups().read(&name, position).await;
    let (position, mut bytes) = page.map_err(api_error)?;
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
    let outcome =
        backups.restore(&name, &messages, parameters.is_set("restart_ttl")).await.map_err(api_error)?;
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

fn api_error(error: ControlError) -> ApiError {
    match error {
        ControlError::Refused(reason) => ApiError::not_authorised(reason),
        other => other.into(),
    }
}
