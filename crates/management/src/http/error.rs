//! Error responses: a status, and a JSON object with the name of the error and the reason.

use axum::response::{IntoResponse, Response};
use hyper::StatusCode;
use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use serde::Serialize;
use serde_json::Value;
use warren_server::ControlError;

use super::reply;

/// The realm that browsers show when they ask for a login.
const REALM: HeaderValue = HeaderValue::from_static("Basic realm=\"RabbitMQ Management\"");

/// The result of a request handler.
pub type ApiResult = Result<Response, ApiError>;

/// An error response.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ApiError {
    /// The HTTP status.
    #[serde(skip)]
    pub status: StatusCode,
    /// The name of the error; empty for a response without a body.
    pub error: &'static str,
    /// The reason, usually a string.
    pub reason: Value,
    /// The remedy, if the reason is RabbitMQ's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<Box<str>>,
}

impl ApiError {
    /// Creates an error.
    pub fn new(status: StatusCode, error: &'static str, reason: impl Into<Value>) -> Self {
        Self { status, error, reason: reason.into(), hint: None }
    }

    /// 400: the request is invalid.
    pub fn bad_request(reason: impl Into<Value>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", reason)
    }

    /// 404 for the object named in the path.
    #[must_use]
    pub fn object_not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    /// 404 for another object that the request needs.
    pub fn not_found(reason: impl Into<Value>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", reason)
    }

    /// 404 for the virtual host in which an object should be created.
    #[must_use]
    pub fn vhost_not_found() -> Self {
        Self::not_found("vhost_not_found")
    }

    /// 401: the user is known but lacks the permission.
    pub fn not_authorised(reason: impl Into<Value>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorised", reason)
    }

    /// 401: the user has no access to the object.
    #[must_use]
    pub fn no_access() -> Self {
        Self::not_authorised("User not authorised to access object")
    }

    /// 401: wrong user name or password.
    #[must_use]
    pub fn login_failed() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorized", "Not_Authorized")
    }

    /// 401 without a body: the request contains no credentials.
    #[must_use]
    pub fn login_required() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "", Value::Null)
    }

    /// 403: a web page of another site has sent the request.
    #[must_use]
    pub fn cross_site() -> Self {
        let reason = "requests from web pages of other sites are not accepted";
        Self::new(StatusCode::FORBIDDEN, "forbidden", reason)
    }

    /// 412: another condition must be met first.
    pub fn precondition_failed(reason: impl Into<Value>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "precondition_failed", reason)
    }

    /// 503: the node or the cluster cannot answer at the moment.
    pub fn unavailable(reason: impl Into<Value>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", reason)
    }

    fn requests_login(&self) -> bool {
        self.status == StatusCode::UNAUTHORIZED && self.error != "not_authorised"
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::NotFound(reason) => Self::not_found(reason),
            ControlError::Invalid(reason) => Self::bad_request(reason),
            ControlError::InvalidWithHint { text, hint, .. } => {
                Self { hint: Some(hint), ..Self::bad_request(text) }
            }
            ControlError::Refused(_) => Self::not_authorised("Access refused."),
            ControlError::Unavailable(reason) => Self::unavailable(reason),
            ControlError::Stopping => Self::unavailable(error.to_string()),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = if self.error.is_empty() {
            self.status.into_response()
        } else {
            reply::with_status(self.status, &self)
        };
        if self.requests_login() {
            response.headers_mut().insert(WWW_AUTHENTICATE, REALM);
        }
        response
    }
}
