//! The HTTP API, metrics and web UI, with the paths, fields and status codes of RabbitMQ. They use the node
//! only through [`warren_server::Control`].
//!
//! - `http`: server, authentication, responses, errors, and lists with pages
//! - `router`: all paths; `audit`: logs changes with the user's name
//! - `api`: the handlers, one file for each type of object
//! - `definitions`: export and import of definitions
//! - `health`: probes without a login; `local`: the paths that only the control socket has
//! - `conversion`: the few paths that work while the node converts its data
//! - `metrics`: Prometheus metrics on separate listeners
//! - `ui`: the web UI

mod api;
mod audit;
mod conversion;
pub mod definitions;
mod health;
pub mod http;
mod local;
pub mod metrics;
mod router;
mod ui;

use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::Router;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use warren_config::{Config, EffectiveConfig};
pub use warren_protocol::json;
use warren_server::{Control, FileLimits, HttpListener};

pub use health::start_unavailable;
pub use http::HttpServer;
pub use local::ProcessRequest;

/// Serves the HTTP API and the web UI on these listeners until [`HttpServer::stop`]. `effective` contains the
/// effective settings, which change when the configuration is reloaded. HTTP requests run on `threads`, AMQP over
/// WebSocket runs on the threads of the caller.
///
/// A server that starts while the node converts its data offers only the status of the cluster and the removal of lost nodes.
#[must_use]
pub fn start(
    control: Control,
    config: &Config,
    effective: Arc<ArcSwap<EffectiveConfig>>,
    listeners: Vec<HttpListener>,
    threads: &Handle,
) -> HttpServer {
    let is_converting = control.is_converting();
    let routes = router::router(http::Api::new(control, config, effective), Router::new());
    HttpServer::start(if is_converting { conversion::limit(routes) } else { routes }, listeners, threads)
}

/// Like [`start`], for the control socket. It has further paths; some of them send a request to `process`.
#[must_use]
pub fn start_local(
    control: Control,
    config: &Config,
    effective: Arc<ArcSwap<EffectiveConfig>>,
    file_limits: FileLimits,
    process: mpsc::Sender<ProcessRequest>,
    threads: &Handle,
) -> HttpServer {
    let listener = HttpListener::control_socket(&config.node.data_dir, file_limits);
    let api = http::Api::new(control, config, effective);
    HttpServer::start(router::router(api, local::routes(process)), Vec::from_iter(listener), threads)
}
