//! Proxies that connect the raw client through TLS, a PROXY header or WebSocket.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::conn::{Conn, Dial};
use super::wait::eventually;

#[derive(Clone)]
enum TunnelKind {
    Header(Vec<u8>),
    Tls(Arc<ClientConfig>, String),
    /// Path and additional headers.
    WebSocket(String, String),
}

/// A local listener that forwards connections to the broker.
pub(crate) struct Tunnel {
    address: String,
    failures: Arc<Mutex<Vec<String>>>,
}

impl Tunnel {
    /// Forwards over TLS and verifies that the certificate is for `host`.
    pub(crate) fn tls(to: &str, config: ClientConfig, host: &str) -> Self {
        Self::start(to, TunnelKind::Tls(Arc::new(config), host.to_owned()))
    }

    /// Sends these bytes before the data of the client.
    pub(crate) fn with_header(to: &str, header: &[u8]) -> Self {
        Self::start(to, TunnelKind::Header(header.to_vec()))
    }

    /// Forwards over WebSocket at this path.
    pub(crate) fn websocket(to: &str, path: &str) -> Self {
        Self::start(to, TunnelKind::WebSocket(path.to_owned(), String::new()))
    }

    /// Forwards over WebSocket with the `Origin` header of a web page.
    pub(crate) fn from_web_page(to: &str, origin: &str) -> Self {
        Self::start(to, TunnelKind::WebSocket("/ws".to_owned(), format!("Origin: {origin}\r\n")))
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn dial(&self) -> Dial {
        Dial::to(&self.address)
    }

    pub(crate) fn open(&self) -> Conn {
        self.dial().open()
    }

    /// Connects and returns the error of the tunnel.
    pub(crate) fn failure(&self) -> String {
        let conn = self.dial().send_protocol_header();
        let failure = eventually("the tunnel to fail", || self.failures().pop());
        conn.expect_socket_closed();
        failure
    }

    fn failures(&self) -> std::sync::MutexGuard<'_, Vec<String>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(to: &str, kind: TunnelKind) -> Self {
        let near = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = near.local_addr().expect("its address").to_string();
        near.set_nonblocking(true).expect("a socket option");
        let failures = Arc::new(Mutex::new(Vec::new()));
        let (to, errors) = (to.to_owned(), Arc::clone(&failures));
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let near = TcpListener::from_std(near).expect("a listener");
                while let Ok((socket, _)) = near.accept().await {
                    let (to, kind, errors) = (to.clone(), kind.clone(), Arc::clone(&errors));
                    tokio::spawn(async move {
                        if let Err(error) = forward(socket, &to, kind).await {
                            errors.lock().unwrap_or_else(PoisonError::into_inner).push(error.to_string());
                        }
                    });
                }
            });
        });
        Self { address, failures }
    }
}

async fn forward(mut near: TcpStream, to: &str, kind: TunnelKind) -> io::Result<()> {
    let mut far = TcpStream::connect(to).await?;
    far.set_nodelay(true)?;
    match kind {
        TunnelKind::Header(header) => {
            far.write_all(&header).await?;
            copy_bidirectional(&mut near, &mut far).await?;
        }
        TunnelKind::Tls(config, host) => {
            let name = ServerName::try_from(host).expect("a host");
            let mut far = TlsConnector::from(config).connect(name, far).await?;
            copy_bidirectional(&mut near, &mut far).await?;
        }
        TunnelKind::WebSocket(path, headers) => forward_websocket(near, far, &path, &headers).await?,
    }
    Ok(())
}

/// A minimal WebSocket client (RFC 6455).
async fn forward_websocket(near: TcpStream, mut far: TcpStream, path: &str, headers: &str) -> io::Result<()> {
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Sec-WebSocket-Protocol: amqp, v12.stomp, mqtt\r\n{headers}\r\n"
    );
    far.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(far.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
    // The expected response for this key is given in the RFC.
    let is_accepted = head.starts_with("http/1.1 101")
        && head.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=")
        && head.contains("sec-websocket-protocol: ");
    if !is_accepted {
        return Err(io::Error::other(head));
    }
    let ((mut near_read, mut near_write), (mut far_read, mut far_write)) =
        (near.into_split(), far.into_split());
    let out = async {
        let mut chunk = vec![0; 5000];
        loop {
            let count = near_read.read(&mut chunk).await?;
            if count == 0 {
                // A close frame without a reason.
                return far_write.write_all(&[0x88, 0x80, 0, 0, 0, 0]).await;
            }
            let mask = [1, 2, 3, 4];
            let length = u16::try_from(count).expect("a small chunk").to_be_bytes();
            let mut frame = vec![0x82, 0x80 | 126, length[0], length[1]];
            frame.extend(mask);
            frame.extend(chunk[..count].iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
            far_write.write_all(&frame).await?;
        }
    };
    let back = async {
        loop {
            let (kind, length) = (far_read.read_u8().await?, far_read.read_u8().await?);
            let length = match length {
                126 => u64::from(far_read.read_u16().await?),
                127 => far_read.read_u64().await?,
                small => u64::from(small),
            };
            let mut payload = vec![0; usize::try_from(length).expect("a length")];
            far_read.read_exact(&mut payload).await?;
            match kind {
                // Whole messages of text or bytes, and fragments.
                0x81 | 0x82 | 0x02 | 0x00 | 0x80 => near_write.write_all(&payload).await?,
                0x88 => return near_write.shutdown().await,
                other => return Err(io::Error::other(format!("unexpected frame type {other:#x}"))),
            }
        }
    };
    tokio::try_join!(out, back).map(drop)
}
