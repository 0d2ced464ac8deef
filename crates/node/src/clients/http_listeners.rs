//! HTTP listeners. The ports are open from the start of the process to its end, so that the HTTP layer can answer
//! whether the node is ready.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::Accept;
use warren_config::Config;
use warren_platform::net::{TcpListener, TcpStream};

use super::bound_socket::BoundSocket;
use super::connection::ByteStream;
use super::control_socket::{ControlSocket, control_socket_path};
use crate::base::connections::slots::{ConnectionSlot, ConnectionSlots};
use crate::base::resources::machine::FileLimits;
use crate::base::tls::Tls;
use crate::clients::bound_socket::ListenError;

/// Delay after a failed accept, for instance when the process has no file descriptors left.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// All HTTP listeners.
#[derive(Debug)]
pub struct HttpListeners {
    /// For the HTTP API and the web UI.
    pub management: Vec<HttpListener>,
    /// For metrics.
    pub metrics: Vec<HttpListener>,
}

/// A socket that accepts connections.
#[derive(Debug)]
pub struct HttpListener {
    socket: ListeningSocket,
    /// Address or path, for the log.
    address: String,
    path_prefix: Arc<str>,
    slots: Arc<ConnectionSlots>,
}

#[derive(Debug)]
enum ListeningSocket {
    Tcp(TcpListener, Option<Arc<Tls>>),
    Control(ControlSocket),
}

/// The origin of a connection.
#[derive(Clone, Copy, Debug)]
pub enum HttpClient {
    /// A client with this address, which must log in.
    Network(SocketAddr),
    /// A process that may open the control socket, and therefore has all rights.
    ControlSocket,
}

/// An accepted connection.
pub struct HttpConnection {
    pub stream: HttpStream,
    pub peer: HttpClient,
    /// Must be kept while the connection is open.
    pub slot: ConnectionSlot,
}

/// The bytes of a connection, plain or encrypted.
pub struct HttpStream(HttpTransport);

enum HttpTransport {
    Open(Pin<Box<dyn ByteStream>>),
    /// The first read or write completes the handshake.
    Handshaking(Box<Accept<TcpStream>>),
    /// The handshake failed. Its future must not be polled again.
    Failed,
}

impl HttpListeners {
    /// Listens on the configured addresses. TLS listeners need `tls`. Call it within the runtime.
    ///
    /// # Errors
    /// If an address is in use or not available on this machine.
    pub fn open(config: &Config, tls: Option<&Arc<Tls>>, limits: FileLimits) -> Result<Self, ListenError> {
        let (management, metrics) = (&config.management, &config.metrics);
        let management_specs = [
            (management.bind, "management.bind or --management-bind", None),
            (management.tls_bind, "management.tls_bind", tls),
        ];
        let metrics_specs = [
            (metrics.bind, "metrics.bind or --metrics-bind", None),
            (metrics.tls_bind, "metrics.tls_bind", tls),
        ];
        Ok(Self {
            management: open_all(management_specs, &config.management_path_prefix, limits.http_connections)?,
            metrics: open_all(metrics_specs, "", limits.http_connections)?,
        })
    }

    /// Writes the addresses to a configuration, because the system may have chosen the ports.
    pub fn write_addresses(&self, config: &mut Config) {
        let at = |listeners: &[HttpListener], is_tls| {
            listeners.iter().find_map(|listener| match &listener.socket {
                ListeningSocket::Tcp(socket, tls) if tls.is_some() == is_tls => socket.local_addr().ok(),
                _ => None,
            })
        };
        let (management, metrics) = (&mut config.management, &mut config.metrics);
        (management.bind, management.tls_bind) = (at(&self.management, false), at(&self.management, true));
        (metrics.bind, metrics.tls_bind) = (at(&self.metrics, false), at(&self.metrics, true));
    }
}

/// Configured address, name of its setting, and TLS certificates.
type ListenerSpec<'a> = (Option<SocketAddr>, &'static str, Option<&'a Arc<Tls>>);

fn open_all(
    specs: [ListenerSpec<'_>; 2],
    path_prefix: &str,
    connections_max: usize,
) -> Result<Vec<HttpListener>, ListenError> {
    let mut listeners = Vec::new();
    for (bind, setting, tls) in specs {
        let Some(bind) = bind else { continue };
        let opened = BoundSocket::bind(bind).and_then(|socket| Ok((socket.address(), socket.listen()?)));
        let (address, listener) = opened.map_err(|error| ListenError(bind, setting, error))?;
        let slots = ConnectionSlots::new(connections_max);
        let socket = ListeningSocket::Tcp(listener, tls.cloned());
        listeners.push(HttpListener {
            socket,
            address: address.to_string(),
            path_prefix: path_prefix.into(),
            slots,
        });
    }
    Ok(listeners)
}

impl HttpListener {
    /// Listens on the control socket. The node must hold the lock of `data_dir` until the listener is dropped. If
    /// the socket cannot be created, for instance because its path is too long, the node runs without it.
    #[must_use]
    pub fn control_socket(data_dir: &Path, limits: FileLimits) -> Option<Self> {
        let path = control_socket_path(data_dir);
        let address = path.display().to_string();
        let socket = ControlSocket::bind(&path).inspect_err(|error| {
            tracing::warn!(file = address, %error, "cannot create the control socket: commands must use --node");
        });
        let socket = ListeningSocket::Control(socket.ok()?);
        Some(Self {
            socket,
            address,
            path_prefix: "".into(),
            slots: ConnectionSlots::new(limits.http_connections),
        })
    }

    /// Returns what clients may put before each path: nothing, or a path such as `/mq`.
    #[must_use]
    pub fn path_prefix(&self) -> Arc<str> {
        Arc::clone(&self.path_prefix)
    }

    /// Waits until all connections are closed.
    pub async fn wait_until_closed(&self) {
        self.slots.emptied().await;
    }

    /// Accepts a connection. Retries after errors.
    pub async fn accept(&self) -> HttpConnection {
        loop {
            match self.socket.accept().await {
                Ok((stream, peer)) => {
                    let Some(slot) = self.slots.take() else {
                        tracing::warn!(
                            %peer,
                            address = %self.address,
                            "connection rejected: this HTTP port has reached its connection limit, and all \
                             connections belong to logged-in users"
                        );
                        continue;
                    };
                    return HttpConnection { stream, peer, slot };
                }
                Err(error) => {
                    tracing::warn!(%error, address = %self.address, "cannot accept a connection; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

impl ListeningSocket {
    async fn accept(&self) -> io::Result<(HttpStream, HttpClient)> {
        match self {
            Self::Tcp(listener, tls) => {
                let (socket, peer) = listener.accept().await?;
                if let Err(error) = socket.set_nodelay(true) {
                    tracing::debug!(%peer, %error, "cannot set TCP_NODELAY");
                }
                let transport = match tls {
                    None => HttpTransport::Open(Box::pin(socket)),
                    Some(tls) => HttpTransport::Handshaking(Box::new(tls.http().accept(socket))),
                };
                Ok((HttpStream(transport), HttpClient::Network(peer)))
            }
            Self::Control(control) => {
                let (socket, _) = control.listener.accept().await?;
                Ok((HttpStream(HttpTransport::Open(Box::pin(socket))), HttpClient::ControlSocket))
            }
        }
    }
}

impl fmt::Display for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(address) => address.fmt(f),
            Self::ControlSocket => f.write_str("control-socket"),
        }
    }
}

impl HttpStream {
    /// Returns the transport after the TLS handshake.
    fn poll_transport(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn ByteStream>>> {
        if let HttpTransport::Handshaking(accept) = &mut self.0 {
            match ready!(Pin::new(accept).poll(cx)) {
                Ok(stream) => self.0 = HttpTransport::Open(Box::pin(stream)),
                Err(error) => {
                    self.0 = HttpTransport::Failed;
                    return Poll::Ready(Err(error));
                }
            }
        }
        Poll::Ready(match &mut self.0 {
            HttpTransport::Open(stream) => Ok(stream.as_mut()),
            HttpTransport::Handshaking(_) | HttpTransport::Failed => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_transport(cx))?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_transport(cx))?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_transport(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_transport(cx))?.poll_shutdown(cx)
    }
}
