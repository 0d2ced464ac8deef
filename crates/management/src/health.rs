//! Probes for load balancers and Kubernetes. They need no login and reveal only whether the process responds and
//! whether the node is ready for clients.

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use tokio::runtime::Handle;
use warren_server::{Control, HttpListener};

use super::http::{ApiError, HttpServer};

/// Path for liveness probes. It also responds while the node starts or stops: restarting it would not help.
pub(super) const ALIVE: &str = "/healthz";
/// Path for readiness probes.
const READY: &str = "/readyz";

/// Returns the routes of a running node.
pub(super) fn routes<S: Clone + Send + Sync + 'static>(control: fn(&S) -> &Control) -> Router<S> {
    let ready = move |State(state): State<S>| {
        let reason = control(&state).cluster().out_of_service();
        std::future::ready(reason.map_or(Ok("ok\n"), |reason| Err(ApiError::unavailable(reason))))
    };
    Router::new().route(ALIVE, get(ok)).route(READY, get(ready))
}

async fn ok() -> &'static str {
    "ok\n"
}

/// Serves HTTP while the node recovers its data or stops. All requests fail with 503, except liveness probes.
#[must_use]
pub fn start_unavailable(listeners: Vec<HttpListener>, threads: &Handle) -> HttpServer {
    let unavailable = || async { ApiError::unavailable("the node is starting or stopping") };
    HttpServer::start(Router::new().route(ALIVE, get(ok)).fallback(unavailable), listeners, threads)
}
