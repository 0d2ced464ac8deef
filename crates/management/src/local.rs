//! The paths that only the control socket has. The listeners for TCP get a router without them, so no login or tag can
//! reach them: a stolen password must not stop or reconfigure the node, test other passwords without any delay, or reveal
//! those of shovels. A user with access to the socket can also read the data directory and signal the process.

use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Router};
use tokio::sync::{mpsc, oneshot};
use warren_config::Overlay;
use warren_server::ControlError;

use crate::definitions::parameters_with_passwords;
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, reply};

/// A request on the control socket that only the process around the node can carry out.
#[derive(Debug)]
pub enum ProcessRequest {
    /// Stops the node, as SIGTERM does.
    Stop,
    /// Reloads the configuration, as SIGHUP does, with a value that wins over all others until the process ends. An error in
    /// the reply says why nothing has changed.
    Override(Overlay, oneshot::Sender<Result<(), String>>),
}

type Process = mpsc::Sender<ProcessRequest>;

pub(super) fn routes(process: Process) -> Router<Api> {
    Router::new()
        .route("/api/local/stop", post(stop))
        .route("/api/local/override", post(override_setting))
        .route("/api/local/authenticate", post(authenticate))
        .route("/api/local/shovels", get(shovels))
        .layer(Extension(process))
}

async fn stop(_: Administrator, Extension(process): Extension<Process>) -> Response {
    // A process that takes no more requests is stopping already.
    let _ = process.send(ProcessRequest::Stop).await;
    reply::no_content()
}

/// The body has the three fields of an [`Overlay`].
async fn override_setting(_: Administrator, Extension(process): Extension<Process>, body: Body) -> ApiResult {
    let text = |name| body.text(name).map(|text| text.unwrap_or_default().to_owned());
    let overlay = Overlay { setting: text("setting")?, key: text("key")?, value: text("value")? };
    let (sender, result) = oneshot::channel();
    process.send(ProcessRequest::Override(overlay, sender)).await.map_err(|_| ControlError::Stopping)?;
    result.await.map_err(|_| ControlError::Stopping)?.map_err(ApiError::bad_request)?;
    Ok(reply::no_content())
}

async fn shovels(caller: Administrator) -> Response {
    reply::json(&parameters_with_passwords(&caller.control.topology()).collect::<Vec<_>>())
}

/// Answers `true` if the user exists and has the password, whatever its tags.
async fn authenticate(caller: Administrator, body: Body) -> ApiResult {
    let (user, password) =
        (body.text("user")?.unwrap_or_default(), body.text("password")?.unwrap_or_default());
    Ok(reply::json(&caller.control.has_login(user, password).await))
}
