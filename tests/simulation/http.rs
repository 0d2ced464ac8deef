//! One request to the HTTP API.

use std::net::SocketAddr;

use base64::Engine;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_machine::net::TcpStream;

use crate::nodes::{HTTP_PORT, USER, address};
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
    let mut socket = TcpStream::connect(SocketAddr::new(address(node), HTTP_PORT)).await.ok()?;
    let login = base64::engine::general_purpose::STANDARD.encode(format!("{USER}:{USER}"));
    let body = if body.is_null() { String::new() } else { body.to_string() };
    // Version 1.0, so that the response has no chunks and ends with the connection.
    let head = format!(
        "{method} /api/{path} HTTP/1.0\r\nAuthorization: Basic {login}\r\nContent-Type: application/json"
    );
    socket
        .write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .await
        .ok()?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let body = if body.is_empty() { Value::Null } else { serde_json::from_str(body).ok()? };
    Some((head.split(' ').nth(1)?.parse().ok()?, body))
}
