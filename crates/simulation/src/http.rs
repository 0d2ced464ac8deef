//! One request to the HTTP API.

use base64::Engine;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_machine::net::TcpStream;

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
    let response = String::from_utf8(response).ok()?;
    tracing::trace!(target: "client", "{response}");
    let (head, body) = response.split_once("\r\n\r\n")?;
    let body = if body.is_empty() { Value::Null } else { serde_json::from_str(body).ok()? };
    Some((head.split(' ').nth(1)?.parse().ok()?, body))
}
