//! The HTTP server: listeners, connections and shutdown.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_io_timeout::TimeoutStream;
use warren_platform::task;
use warren_server::websocket::has_public_host;
use warren_server::{HttpClient, HttpConnection, HttpListener, Identity, LoginSource};

use super::unread_body::RequestBody;
use super::{Peer, handle_request};

/// Timeout for the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a client that does not read its response, which may occupy megabytes of memory.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of the headers of a request. They are received before the user is known.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Time for open requests to finish during a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

type StopSignal = watch::Receiver<bool>;

/// A running HTTP server.
#[derive(Debug)]
pub struct HttpServer {
    stopping: watch::Sender<bool>,
    tasks: Vec<JoinHandle<HttpListener>>,
}

impl HttpServer {
    /// Starts one task per listener on `threads`.
    pub(crate) fn start(router: Router, listeners: Vec<HttpListener>, threads: &Handle) -> Self {
        let (stopping, stopped) = watch::channel(false);
        let service = TowerToHyperService::new(router);
        let tasks = listeners
            .into_iter()
            .map(|listener| threads.spawn(task::adopt(serve(listener, service.clone(), stopped.clone()))))
            .collect();
        Self { stopping, tasks }
    }

    /// Stops accepting connections and closes the open ones. Running requests have a short time to finish. Returns
    /// the listeners: new connections wait there for another server.
    pub async fn stop(self) -> Vec<HttpListener> {
        self.stopping.send_replace(true);
        let mut listeners = Vec::new();
        for task in self.tasks {
            listeners.extend(task.await);
        }
        listeners
    }
}

async fn serve(
    listener: HttpListener,
    router: TowerToHyperService<Router>,
    mut stopped: StopSignal,
) -> HttpListener {
    loop {
        tokio::select! {
            biased;
            () = wait_for_stop(&mut stopped) => break,
            accepted = listener.accept() => {
                serve_connection(accepted, listener.path_prefix(), router.clone(), stopped.clone());
            }
        }
    }
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, listener.wait_until_closed()).await;
    listener
}

/// Starts a task for a connection.
#[expect(clippy::disallowed_methods, reason = "one task per connection")]
fn serve_connection(
    connection: HttpConnection,
    path_prefix: Arc<str>,
    router: TowerToHyperService<Router>,
    mut stopped: StopSignal,
) {
    let HttpConnection { stream, peer, slot } = connection;
    let slot = Arc::new(slot);
    let request_slot = Arc::downgrade(&slot);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        match peer {
            HttpClient::Network(address) => {
                let may_be_foreign_page = has_public_host(request.headers());
                let login_source = LoginSource { address: address.ip(), may_be_foreign_page };
                request.extensions_mut().insert(Peer { address, login_source });
            }
            HttpClient::ControlSocket => {
                request.extensions_mut().insert(Identity::of_control_socket());
            }
        }
        request.extensions_mut().insert(Weak::clone(&request_slot));
        let (router, slot, path_prefix) =
            (router.clone(), Weak::clone(&request_slot), Arc::clone(&path_prefix));
        async move {
            let request = request.map(RequestBody::new);
            let body = request.body().clone();
            let mut response = handle_request(router, &path_prefix, request.map(Body::new)).await;
            body.finish(&mut response).await;
            // The next request may never come.
            if let Some(slot) = slot.upgrade() {
                slot.expose();
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    // hyper takes the date from the real clock, which would make two runs of a simulation differ.
    builder.auto_date_header(!warren_platform::IS_SIMULATED);
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_TIMEOUT));
    let connection = builder.serve_connection(TokioIo::new(Box::pin(stream)), service).with_upgrades();
    task::spawn(async move {
        let mut connection = pin!(connection);
        let serving = async {
            tokio::select! {
                biased;
                result = connection.as_mut() => result,
                () = wait_for_stop(&mut stopped) => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        };
        match slot.run(pin!(serving)).await {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::debug!(%peer, %error, "HTTP connection failed"),
            None => tracing::info!(%peer, "idle HTTP connection closed: too many connections"),
        }
    });
}

async fn wait_for_stop(stopped: &mut StopSignal) {
    // An error means that the server was dropped.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}
