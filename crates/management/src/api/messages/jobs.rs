//! Message jobs: delete, move, copy or redrive messages of a queue in the background.

use axum::extract::Path;
use hyper::StatusCode;
use serde_json::{Value, json};
use warren_server::{JobAction, JobSpec, JobStatus, MessageFilter, MessageSource, TransferDestination};

use super::browse::read_filter;
use super::payload::number;
use super::source::Source;
use crate::http::{ApiError, ApiResult, Body, Caller, reply};

pub(super) async fn delete(source: Source, body: Body) -> ApiResult {
    start_job(&source, &body, JobAction::Delete).await
}

pub(super) async fn release(source: Source, body: Body) -> ApiResult {
    start_job(&source, &body, JobAction::Release).await
}

pub(super) async fn retry(source: Source, body: Body) -> ApiResult {
    start_job(&source, &body, JobAction::Retry).await
}

pub(super) async fn move_to(source: Source, body: Body) -> ApiResult {
    start_job(&source, &body, JobAction::Move(destination(&body)?)).await
}

pub(super) async fn copy_to(source: Source, body: Body) -> ApiResult {
    start_job(&source, &body, JobAction::Copy(destination(&body)?)).await
}

pub(super) async fn redrive(source: Source, body: Body) -> ApiResult {
    let destination = match body.text("to")?.unwrap_or("queue") {
        "queue" => TransferDestination::FirstDeathQueue,
        "exchange" => TransferDestination::FirstDeathExchange,
        to => return Err(ApiError::bad_request(format!("'to' must be 'queue' or 'exchange', not '{to}'"))),
    };
    start_job(&source, &body, JobAction::Move(destination)).await
}

pub(super) async fn list(caller: Caller) -> ApiResult {
    let jobs = caller.control.messages().jobs().await;
    let visible = jobs.iter().filter(|job| is_visible(&caller, job));
    Ok(reply::json(&visible.map(show_job).collect::<Vec<_>>()))
}

pub(super) async fn show(caller: Caller, Path(id): Path<String>) -> ApiResult {
    let job = caller.control.messages().job(&id).await?;
    reply::found(is_visible(&caller, &job).then(|| show_job(&job)))
}

pub(super) async fn cancel(caller: Caller, Path(id): Path<String>) -> ApiResult {
    let job = caller.control.messages().job(&id).await?;
    caller.require_access(&job.spec.name.vhost)?;
    caller.require_user(&job.spec.user)?;
    Ok(reply::json(&show_job(&caller.control.messages().cancel_job(&id).await?)))
}

/// A job for undeliverable messages shows sources and counts that depend on the permissions of its user.
fn is_visible(caller: &Caller, job: &JobStatus) -> bool {
    caller.require_visible(&job.spec.name.vhost).is_ok()
        && (!job.spec.name.source.is_undeliverable() || caller.require_user(&job.spec.user).is_ok())
}

async fn start_job(source: &Source, body: &Body, action: JobAction) -> ApiResult {
    let (control, name) = (&source.caller.control, source.name.clone());
    let is_stream = name.find(&control.topology()).is_ok_and(|queue| queue.settings.is_stream());
    if is_stream && !matches!(action, JobAction::Copy(_)) {
        let text = "messages in a stream can only be searched and copied";
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", text));
    }
    let text = "'filter' or 'ids' is required; an empty filter selects all messages";
    let filter = read_filter(body)?.ok_or_else(|| ApiError::bad_request(text))?;
    let spec = JobSpec {
        name,
        action,
        filter,
        limit: number(body, "limit")?,
        rate: number(body, "rate")?.filter(|rate| *rate > 0),
        dry_run: body.boolean("dry_run")?,
        user: source.caller.name().to_owned(),
    };
    let job = control.messages().start_job(spec).await.map_err(|error| source.error(error))?;
    Ok(reply::with_status(StatusCode::CREATED, &show_job(&job)))
}

fn destination(body: &Body) -> Result<TransferDestination, ApiError> {
    match (body.text("destination_queue")?, body.text("destination_exchange")?) {
        (Some(queue), None) => Ok(TransferDestination::Queue(queue.to_owned())),
        (None, Some(exchange)) => {
            let key = body.text("routing_key")?.map(str::to_owned);
            Ok(TransferDestination::Exchange(exchange.to_owned(), key))
        }
        _ => Err(ApiError::bad_request("either 'destination_queue' or 'destination_exchange' is required")),
    }
}

fn show_job(job: &JobStatus) -> Value {
    let spec = &job.spec;
    let destination = spec.action.destination().map(|destination| match destination {
        TransferDestination::Queue(name) => json!({ "queue": name }),
        TransferDestination::Exchange(name, key) => json!({ "exchange": name, "routing_key": key }),
        TransferDestination::FirstDeathQueue => json!("first-death-queue"),
        TransferDestination::FirstDeathExchange => json!("first-death-exchange"),
        TransferDestination::DelayOver(name) => json!({ "exchange": name }),
    });
    let filter = (!job.is_redacted).then(|| MessageFilter { requester: None, ..spec.filter.clone() });
    // The length of a queue of undeliverable messages includes those that the user may not read.
    let total = if spec.name.source.is_undeliverable() { job.scanned } else { job.total };
    json!({
        "id": job.id,
        "node": job.node,
        "vhost": spec.name.vhost,
        "queue": (spec.name.source == MessageSource::Queue).then_some(&spec.name.queue),
        "delayed_exchange": (spec.name.source == MessageSource::Delayed).then_some(&spec.name.queue),
        "undeliverable": spec.name.source.is_undeliverable(),
        "action": spec.action.name(),
        "destination": destination,
        "filter": filter,
        "limit": spec.limit,
        "rate": spec.rate,
        "dry_run": spec.dry_run,
        "user": spec.user,
        "state": job.state,
        "scanned": job.scanned,
        "matched": job.matched,
        "in_delivery": job.in_delivery,
        "done": job.done,
        "failed": job.failed,
        "total": total,
        "started_ms": job.started_ms,
        "ended_ms": job.ended_ms,
        "reason": job.explanation(),
    })
}
