//! The current user, login with a form, and statistics of login attempts.

use axum::extract::rejection::FormRejection;
use axum::extract::{DefaultBodyLimit, Form, Path, State};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::json;
use warren_server::{LoginAttempts, LoginProtocol};

use crate::http::{Administrator, Api, ApiError, ApiResult, Caller, Monitoring, Peer, reply};

/// Maximum size of a login form. It is received before the user is known.
const FORM_BYTES_MAX: usize = 16 * 1024;

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/whoami", get(whoami))
        .route("/api/auth", get(auth))
        .route("/api/login", post(login).delete(log_out).layer(DefaultBodyLimit::max(FORM_BYTES_MAX)))
        .route("/api/auth/attempts/{node}", get(attempts).delete(clear_attempts))
        .route("/api/auth/attempts/{node}/source", get(by_source).delete(clear_attempts))
}

async fn whoami(caller: Caller) -> Response {
    reply::json(&json!({"name": caller.name(), "tags": caller.identity.tags}))
}

/// Returns the OAuth 2.0 settings for web UIs. Needs no login.
async fn auth() -> Response {
    reply::json(
        &json!({"oauth_enabled": false, "enable_uaa": false, "uaa_client_id": "", "uaa_location": ""}),
    )
}

#[derive(Deserialize)]
struct Credentials {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

/// Returns the user and the credentials for later requests (`Authorization: Basic ...`).
async fn login(
    State(api): State<Api>,
    peer: Option<Extension<Peer>>,
    form: Result<Form<Credentials>, FormRejection>,
) -> ApiResult {
    let Form(Credentials { username, password }) =
        form.map_err(|problem| ApiError::new(problem.status(), "bad_request", problem.body_text()))?;
    let Extension(peer) = peer.ok_or_else(|| ApiError::bad_request("the control socket needs no login"))?;
    let caller = Caller::by_password(&api, &username, &password, peer).await?;
    let value = STANDARD.encode(format!("{username}:{password}"));
    Ok(reply::json(&json!({
        "token": {"type": "basic", "value": value},
        "user": {"name": caller.name(), "tags": caller.identity.tags, "is_internal_user": true},
    })))
}

/// Requests are authenticated one by one, so there is no session to end.
async fn log_out() -> Response {
    reply::no_content()
}

#[derive(Serialize)]
struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    remote_address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    username: Option<String>,
    protocol: &'static str,
    auth_attempts: u64,
    auth_attempts_failed: u64,
    auth_attempts_succeeded: u64,
}

impl Row {
    fn of(protocol: LoginProtocol, (succeeded, failed): (u64, u64)) -> Self {
        let protocol = match protocol {
            LoginProtocol::Amqp => "amqp091",
            LoginProtocol::Http => "http",
        };
        Self {
            remote_address: None,
            username: None,
            protocol,
            auth_attempts: succeeded + failed,
            auth_attempts_failed: failed,
            auth_attempts_succeeded: succeeded,
        }
    }
}

impl From<LoginAttempts> for Row {
    fn from(attempts: LoginAttempts) -> Self {
        Self {
            remote_address: Some(attempts.source.to_string()),
            username: Some(attempts.user),
            ..Self::of(attempts.protocol, (attempts.succeeded, attempts.failed))
        }
    }
}

/// Checks that the request is for this node, because each node counts only its own login attempts.
async fn require_this_node(api: &Api, node: &str) -> Result<(), ApiError> {
    if node == api.config.node.name {
        return Ok(());
    }
    let nodes = api.control.statistics().node_list().await;
    let is_known =
        nodes.value.iter().map(|node| &node.name).chain(&nodes.missing_nodes).any(|name| name == node);
    if !is_known {
        return Err(ApiError::object_not_found());
    }
    Err(ApiError::unavailable(format!(
        "login attempts of node '{node}' are only available from its own HTTP API"
    )))
}

async fn attempts(State(api): State<Api>, _: Monitoring, Path(node): Path<String>) -> ApiResult {
    require_this_node(&api, &node).await?;
    let protocols = [LoginProtocol::Http, LoginProtocol::Amqp];
    let rows = protocols.map(|protocol| Row::of(protocol, api.control.login_attempts().totals(protocol)));
    Ok(reply::json(&rows.into_iter().filter(|row| row.auth_attempts > 0).collect::<Vec<_>>()))
}

async fn by_source(State(api): State<Api>, _: Monitoring, Path(node): Path<String>) -> ApiResult {
    require_this_node(&api, &node).await?;
    Ok(reply::json(&api.control.login_attempts().list().into_iter().map(Row::from).collect::<Vec<_>>()))
}

async fn clear_attempts(State(api): State<Api>, _: Administrator, Path(node): Path<String>) -> ApiResult {
    require_this_node(&api, &node).await?;
    api.control.login_attempts().clear();
    Ok(reply::no_content())
}
