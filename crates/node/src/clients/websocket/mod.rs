//! WebSocket (RFC 6455) as a transport for clients. This file has the handshake of the ports that serve nothing else; that for
//! AMQP is part of the HTTP server.
//!
//! - `stream`: the payload as a stream of bytes; `frames`: their encoding
//! - `origin`: recognises web pages of other hosts

mod frames;
mod origin;
mod stream;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use frames::{FrameDecoder, FrameError};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
pub use origin::{has_public_host, is_from_foreign_page};
use stream::MessageLength;
pub use stream::WebSocketStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_config::PortProtocol;
use warren_protocol::negotiation::protocol_of;

use super::client_endpoint::ClientEndpoint;
use super::connection::{ByteStream, Socket};
use super::other_protocol::record_other_protocol;
use crate::base::statistics::{Failure, FailureReason, FailureRecorder};

/// Appended to the key of the client (RFC 6455, section 1.3).
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The path at which RabbitMQ's plugins accept WebSockets.
const PATH: &str = "/ws";
/// Clients of MQTT use one of the others by default.
const MQTT_PATHS: [&str; 3] = [PATH, "/mqtt", "/"];
/// Limits for the request. It comes before the login, but browsers add all cookies of the host.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
const HEADERS_MAX: usize = 100;

/// Reads the request of a client and answers it. Returns `None` if it opens no WebSocket.
pub(super) async fn accept(
    mut stream: impl ByteStream + Unpin + 'static,
    mut endpoint: ClientEndpoint,
    failures: &FailureRecorder,
) -> Option<(Socket, ClientEndpoint)> {
    let (subprotocols, message_length): (&[_], Option<MessageLength>) = match endpoint.port {
        PortProtocol::Amqp => (&["amqp"], None),
        PortProtocol::Stomp => (&["v12.stomp", "v11.stomp", "v10.stomp"], Some(warren_stomp::output_length)),
        PortProtocol::Mqtt => (&["mqtt", "mqttv3.1"], None),
    };
    let mut request = Vec::with_capacity(1024);
    while !request.ends_with(b"\r\n\r\n") && request.len() < REQUEST_BYTES_MAX {
        stream.read_buf(&mut request).await.ok().filter(|count| *count > 0)?;
        if let Some(spoken) = request.first_chunk().map(protocol_of).filter(|spoken| *spoken != Some("HTTP"))
        {
            record_other_protocol(failures, endpoint.peer, spoken, "WebSocket");
            return None;
        }
    }
    let paths = if endpoint.port == PortProtocol::Mqtt { &MQTT_PATHS[..] } else { &[PATH] };
    match respond(&request, paths, subprotocols) {
        Ok((response, may_be_foreign_page)) => {
            stream.write_all(response.as_bytes()).await.ok()?;
            stream.flush().await.ok()?;
            (endpoint.is_websocket, endpoint.may_be_foreign_page) = (true, may_be_foreign_page);
            Some((Socket::buffered(WebSocketStream::new(stream, message_length)), endpoint))
        }
        Err(status) => {
            let text =
                format!("this port expects a WebSocket for {} at the path {PATH}", endpoint.port.name());
            tracing::info!(peer = %endpoint.peer, "connection closed: {text}");
            let response =
                format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: text/plain\r\n\r\n{text}\n");
            failures.record_at(endpoint.peer.ip(), Failure::new(FailureReason::HandshakeFailed, text));
            stream.write_all(response.as_bytes()).await.ok()?;
            stream.shutdown().await.ok().and(None)
        }
    }
}

/// Returns the response that accepts a request, and whether that may come from a page of another host.
fn respond(bytes: &[u8], paths: &[&str], subprotocols: &[&str]) -> Result<(String, bool), StatusCode> {
    let mut lines = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut lines);
    if request.parse(bytes) != Ok(httparse::Status::Complete(bytes.len())) {
        return Err(StatusCode::BAD_REQUEST);
    }
    if !request.path.and_then(|path| path.split('?').next()).is_some_and(|path| paths.contains(&path)) {
        return Err(StatusCode::NOT_FOUND);
    }
    let header =
        |it: &httparse::Header<'_>| Some((it.name.parse::<HeaderName>().ok()?, it.value.try_into().ok()?));
    let headers: HeaderMap = request.headers.iter().filter_map(header).collect();
    let key = request.method.and_then(|method| accept_key(&method.parse().ok()?, &headers));
    let key = key.as_ref().and_then(|key| key.to_str().ok()).ok_or(StatusCode::BAD_REQUEST)?;
    let chosen = subprotocols.iter().find(|name| has_token(&headers, &header::SEC_WEBSOCKET_PROTOCOL, name));
    let chosen = chosen.map(|name| format!("sec-websocket-protocol: {name}\r\n")).unwrap_or_default();
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: {key}\r\n{chosen}\r\n"
    );
    Ok((response, is_from_foreign_page(&headers)))
}

/// Returns the response to the client's key, or `None` if the request is no valid handshake.
#[must_use]
pub fn accept_key(method: &Method, headers: &HeaderMap) -> Option<HeaderValue> {
    let is_valid = method == Method::GET
        && has_token(headers, &header::CONNECTION, "upgrade")
        && has_token(headers, &header::UPGRADE, "websocket")
        && has_token(headers, &header::SEC_WEBSOCKET_VERSION, "13");
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_valid)?;
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX.as_bytes()].concat());
    HeaderValue::try_from(STANDARD.encode(hash)).ok()
}

/// Returns whether a header contains a word, in a list separated by commas.
#[must_use]
pub fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|text| text.split(',')).any(|part| part.trim().eq_ignore_ascii_case(token))
}
