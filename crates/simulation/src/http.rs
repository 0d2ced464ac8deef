//! One request to the HTTP API.

use base64::Engine;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_platform::net::TcpStream;

use crate::machines::{Port, USER, address};
use crate::scenario::NodeId;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) node: NodeId,
    pub(crate) method: &'static str,
    /// Without `/api/`.
    pub(crate) path: String,
    pub(crate) body: Value,
}

/// Returns status and body, or `None` if the connection has failed.
pub(crate) async fn send(request: Request) -> Option<(u16, Value)> {
    let (status, body) = exchange(request).await?;
    Some((status, if body.is_empty() { Value::Null } else { serde_json::from_slice(&body).ok()? }))
}

/// Like [`send`], for a response that need not be JSON.
pub(crate) async fn exchange(request: Request) -> Option<(u16, Vec<u8>)> {
    let Request { node, method, path, body } = request;
    let mut socket = TcpStream::connect(address(node, Port::Http)).await.ok()?;
    let login = base64::engine::general_purpose::STANDARD.encode(format!("{USER}:{USER}"));
    let body = if body.is_null() { String::new() } else { body.to_string() };
    // Version 1.0, so that the response has no chunks and ends with the connection.
    let head = format!(
        "{method} /api/{path} HTTP/1.0\r\nAuthorization: Basic {login}\r\nContent-Type: application/json"
    );
    // The server may refuse a request without reading its body, and the connection is then reset after the response.
    let _ =
        socket.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await;
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response).await;
    tracing::trace!(target: "client", "{}", String::from_utf8_lossy(&response));
    let body = response.split_off(4 + response.windows(4).position(|it| it == b"\r\n\r\n")?);
    let head = String::from_utf8(response).ok()?;
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    length
        .is_none_or(|length| length.parse() == Ok(body.len()))
        .then_some((head.split(' ').nth(1)?.parse().ok()?, body))
}
