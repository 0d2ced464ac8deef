//! Successful responses.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use serde::Serialize;

use super::error::{ApiError, ApiResult};
use super::json_parts::JsonParts;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// 200 with a JSON value.
pub fn json(value: &impl Serialize) -> Response {
    with_status(StatusCode::OK, value)
}

/// 200 with an object.
///
/// # Errors
/// 404 if there is none.
pub fn found(value: Option<impl Serialize>) -> ApiResult {
    value.map(|value| json(&value)).ok_or_else(ApiError::object_not_found)
}

/// 201 for a new object, 204 for an updated one.
#[must_use]
pub fn put(is_new: bool) -> Response {
    if is_new { StatusCode::CREATED.into_response() } else { no_content() }
}

/// 201 with the path of the new object.
#[must_use]
pub fn created_at(location: &str) -> Response {
    let header = HeaderValue::from_str(location).ok().map(|location| [(LOCATION, location)]);
    (StatusCode::CREATED, header, ()).into_response()
}

/// 204.
#[must_use]
pub fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// A response with serialized JSON.
pub(super) fn json_text(status: StatusCode, text: Body) -> Response {
    (status, [(CONTENT_TYPE, JSON)], text).into_response()
}

/// A response with this status and a JSON value.
pub fn with_status(status: StatusCode, value: &impl Serialize) -> Response {
    let mut text = JsonParts::default();
    match serde_json::to_writer(&mut text, value) {
        Ok(()) => json_text(status, Body::new(text)),
        Err(error) => {
            tracing::error!(%error, "cannot serialize a response as JSON");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}
