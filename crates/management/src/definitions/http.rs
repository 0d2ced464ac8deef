//! `/api/definitions`: export (GET) and import (POST), for the whole broker or one virtual host.

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_DISPOSITION, CONTENT_TYPE, HeaderValue, LOCATION};
use serde_json::{Value, json};

use super::boundary::Boundary;
use super::export::{export, export_vhost};
use super::import::{Mode, import, parse};
use super::report::ImportReport;
use super::updates::Update;
use crate::http::{Administrator, Api, ApiError, ApiResult, Parameters, read_body, reply};

/// Maximum number of failed objects in the reason of an error. The report contains all of them.
const REASON_OBJECTS_MAX: usize = 10;

/// The paths.
pub fn routes() -> Router<Api> {
    Router::new()
        .route("/api/definitions", get(show).post(import_file))
        .route("/api/definitions/{vhost}", get(show).post(import_file))
        // RabbitMQ's older name for the same path.
        .route("/api/all-configuration", get(show).post(import_file))
}

async fn show(caller: Administrator, vhost: Option<Path<String>>, parameters: Parameters) -> ApiResult {
    let file = match vhost {
        Some(Path(vhost)) => export_vhost(&caller.control.topology(), &vhost),
        None => Some(export(&caller.control.topology())),
    };
    Ok(as_download(reply::found(file)?, &parameters))
}

/// Adds a file name if the browser wants to save the response.
fn as_download(response: Response, parameters: &Parameters) -> Response {
    let name = parameters.get("download").map(|name| name.replace(['"', '\r', '\n'], ""));
    let header = name.and_then(|name| HeaderValue::try_from(format!("attachment; filename=\"{name}\"")).ok());
    (header.map(|header| [(CONTENT_DISPOSITION, header)]), response).into_response()
}

/// Imports a file. RabbitMQ responds with 204; the parameter `report=true` requests a report for each object.
async fn import_file(
    caller: Administrator,
    vhost: Option<Path<String>>,
    parameters: Parameters,
    request: Request,
) -> ApiResult {
    let vhost = vhost.as_ref().map(|Path(vhost)| vhost.as_str());
    vhost.map_or(Ok(()), |vhost| caller.require_vhost(vhost))?;
    let only = vhost.map(Boundary::Into).or_else(|| parameters.get("within").map(Boundary::Within));
    let mode = if parameters.is_set("dry_run") { Mode::DryRun } else { Mode::Import };
    let content_type = request.headers().get(CONTENT_TYPE).cloned();
    let content_type = content_type.as_ref().and_then(|content_type| content_type.to_str().ok());
    let (file, redirect) = read_upload(content_type, read_body(request).await?).await?;
    let update =
        Update { control: &caller.control, is_loss_confirmed: parameters.is_set("discard_messages") };
    let update = parameters.is_set("update").then_some(update);
    let report = import(&caller.control, &file, only, mode, update).await.map_err(ApiError::bad_request)?;
    match mode {
        Mode::Import => {
            tracing::info!(caller = caller.name(), counts = ?report.counts, "definitions imported");
        }
        Mode::DryRun => {
            tracing::info!(caller = caller.name(), counts = ?report.counts, "definitions checked without changes");
        }
    }
    if report.counts.failed > 0 {
        return Ok(failure_response(&report));
    }
    if let Some(location) = redirect.and_then(|location| HeaderValue::try_from(location).ok()) {
        return Ok((StatusCode::SEE_OTHER, [(LOCATION, location)]).into_response());
    }
    let has_report = parameters.is_set("report") || mode == Mode::DryRun;
    Ok(if has_report { reply::json(&report) } else { reply::no_content() })
}

/// Reads the file from a request body or a form, and where to redirect the browser afterwards.
async fn read_upload(content_type: Option<&str>, body: Bytes) -> Result<(Value, Option<String>), ApiError> {
    let not_json = || ApiError::bad_request("not_json");
    let Some(boundary) = content_type.and_then(|content_type| multer::parse_boundary(content_type).ok())
    else {
        return Ok((parse(&body).map_err(|_| not_json())?, None));
    };
    let invalid = |error: multer::Error| ApiError::bad_request(format!("the form is invalid: {error}"));
    let mut form = multer::Multipart::new(Body::from(body).into_data_stream(), boundary);
    let (mut file, mut redirect) = (None, None);
    while let Some(field) = form.next_field().await.map_err(invalid)? {
        match field.name() {
            Some("file") => file = Some(field.bytes().await.map_err(invalid)?),
            Some("redirect") => redirect = Some(field.text().await.map_err(invalid)?),
            _ => {}
        }
    }
    let file = file.ok_or_else(|| ApiError::bad_request("the form field 'file' is missing"))?;
    Ok((parse(&file).map_err(|_| not_json())?, redirect))
}

fn failure_response(report: &ImportReport) -> Response {
    let failed: Vec<_> = report.failed().take(REASON_OBJECTS_MAX).map(ToString::to_string).collect();
    let total = report.objects.len();
    let reason = format!("{} of {total} objects failed: {}", report.counts.failed, failed.join("; "));
    let body = json!({"error": "bad_request", "reason": reason, "report": report});
    reply::with_status(StatusCode::BAD_REQUEST, &body)
}
