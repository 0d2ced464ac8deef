//! A client for the HTTP API of a node.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;
use ureq::http::{Request, StatusCode};
use ureq::tls::{RootCerts, TlsConfig};
use ureq::{Agent, RequestExt};
use warren_broker::advised_command::AdvisedCommand;

use super::access::Target;
use super::control_socket::SocketConnector;
use super::error::CliError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const BODY_BYTES_MAX: u64 = 1 << 30;
const PAGE_SIZE: usize = 500;

pub(crate) struct ApiClient {
    agent: Agent,
    target: Target,
}

pub(crate) struct ApiResponse {
    pub(crate) status: StatusCode,
    pub(crate) body: Value,
}

impl ApiResponse {
    fn new(status: StatusCode, bytes: &[u8]) -> Self {
        let body = match serde_json::from_slice(bytes) {
            Ok(json) => json,
            Err(_) if bytes.is_empty() => Value::Null,
            Err(_) => String::from_utf8_lossy(bytes).into(),
        };
        Self { status, body }
    }
}

impl ApiClient {
    pub(crate) fn new(target: Target) -> Self {
        Self::with_timeout(target, REQUEST_TIMEOUT)
    }

    /// Returns a client whose requests fail after `timeout`.
    pub(crate) fn with_timeout(target: Target, timeout: Duration) -> Self {
        warren_server::install_crypto_provider();
        // A redirect would let the server choose where a request goes.
        let config = Agent::config_builder().http_status_as_error(false).max_redirects(0);
        let mut config = config.timeout_global(Some(timeout));
        if let Some(authorities) = &target.authorities {
            let authorities = RootCerts::new_with_certs(authorities);
            config = config.tls_config(TlsConfig::builder().root_certs(authorities).build());
        }
        let agent = match target.socket.clone().map(SocketConnector) {
            Some(socket) => Agent::with_parts(config.proxy(None).build(), socket.clone(), socket),
            None => config.build().into(),
        };
        Self { agent, target }
    }

    /// Returns the user and its password, unless requests use a token or the control socket.
    pub(crate) fn login(&self) -> Option<(&str, &str)> {
        let Target { user, password, token, socket, .. } = &self.target;
        (token.is_none() && socket.is_none()).then_some((user, password))
    }

    pub(crate) fn address(&self) -> &str {
        &self.target.node
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value, CliError> {
        self.call("GET", path, None)
    }

    /// Fetches all objects of a path without pages.
    pub(crate) fn list(&self, path: &str) -> Result<Vec<Value>, CliError> {
        self.get(path).map(as_rows)
    }

    /// Fetches all objects of a path page by page.
    pub(crate) fn list_pages(&self, path: &str) -> Result<Vec<Value>, CliError> {
        let mut rows = Vec::new();
        for page in 1.. {
            let response = self.get(&format!("{path}?page={page}&page_size={PAGE_SIZE}"))?;
            let Some(items) = response.get("items").cloned() else { return Ok(as_rows(response)) };
            rows.extend(as_rows(items));
            if response["page_count"].as_u64().is_none_or(|pages| page >= pages) {
                break;
            }
        }
        Ok(rows)
    }

    /// Sends a request. An error status becomes an error that names the object.
    pub(crate) fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, CliError> {
        let response = self.request(method, path, body)?;
        self.check(method, path, response)
    }

    /// Sends a request that creates or updates an object. Returns whether the object is new.
    pub(crate) fn create(&self, method: &str, path: &str, body: &Value) -> Result<bool, CliError> {
        let response = self.request(method, path, Some(body))?;
        let is_new = response.status == StatusCode::CREATED;
        self.check(method, path, response)?;
        Ok(is_new)
    }

    /// Deletes an object and sends the reason in RabbitMQ's `x-reason` header.
    pub(crate) fn delete_with_reason(&self, path: &str, reason: &str) -> Result<Value, CliError> {
        // Headers allow only visible ASCII characters and spaces.
        let reason = reason.replace(|character: char| !(' '..='~').contains(&character), "?");
        let response = self.send("DELETE", path, Some(&reason), None)?;
        self.check("DELETE", path, response)
    }

    fn check(&self, method: &str, path: &str, response: ApiResponse) -> Result<Value, CliError> {
        if response.status.is_success() {
            return Ok(response.body);
        }
        Err(self.rejection(method, path, &response))
    }

    /// Sends a request and returns the response, whatever its status.
    pub(crate) fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<ApiResponse, CliError> {
        self.send(method, path, None, body)
    }

    /// Sends a request whose body or response need not be JSON. Returns the body of a successful response, or else the
    /// response.
    pub(crate) fn request_bytes(
        &self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Result<Vec<u8>, ApiResponse>, CliError> {
        let (status, bytes) = self.send_bytes(method, path, None, body)?;
        Ok(if status.is_success() { Ok(bytes) } else { Err(ApiResponse::new(status, &bytes)) })
    }

    fn send(
        &self,
        method: &str,
        path: &str,
        reason: Option<&str>,
        body: Option<&Value>,
    ) -> Result<ApiResponse, CliError> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let (status, bytes) = self.send_bytes(method, path, reason, body.as_bytes())?;
        Ok(ApiResponse::new(status, &bytes))
    }

    fn send_bytes(
        &self,
        method: &str,
        path: &str,
        reason: Option<&str>,
        body: &[u8],
    ) -> Result<(StatusCode, Vec<u8>), CliError> {
        let Target { node, socket, token, user, password, .. } = &self.target;
        let url = format!("{}/api/{path}", if socket.is_some() { "http://localhost" } else { node });
        let mut request = Request::builder().method(method).uri(&url);
        if socket.is_none() {
            let basic = || format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
            let authorization = token.as_ref().map_or_else(basic, |token| format!("Bearer {token}"));
            request = request.header("authorization", authorization);
        }
        request = request.header("content-type", "application/json");
        if let Some(reason) = reason {
            request = request.header("x-reason", reason);
        }
        let request = request.body(body).map_err(|error| CliError::usage(format!("{url}: {error}")))?;
        let sent = request.with_agent(&self.agent).configure().allow_non_standard_methods(true).run();
        let mut response = sent.map_err(|error| self.unreachable(&error.to_string()))?;
        if response.status().is_redirection() {
            let location = response.headers().get("location").and_then(|value| value.to_str().ok());
            let reason = format!("it redirects to '{}', which is not followed", location.unwrap_or_default());
            return Err(self.unreachable(&reason));
        }
        let read = response.body_mut().with_config().limit(BODY_BYTES_MAX).read_to_vec();
        let bytes = read.map_err(|error| self.unreachable(&error.to_string()))?;
        Ok((response.status(), bytes))
    }

    fn unreachable(&self, reason: &str) -> CliError {
        let remedy = if self.target.socket.is_some() && reason.starts_with("timeout") {
            "The node is running, and may still carry out the request. `warren cluster status` shows \
             whether it has a majority."
        } else if self.target.socket.is_some() {
            "Check that a node has started with this data directory, and that you run this command as the \
             node's user or as root."
        } else if reason.contains("certificate") {
            "Specify the CA of the node's certificate with --ca-cert or WARREN_CA_CERT."
        } else {
            "Check that the node runs with its HTTP API enabled, or set its address with --node or WARREN_NODE."
        };
        let text = format!("cannot reach {}: {reason}. {remedy}", self.target.node);
        CliError::new(CliError::UNREACHABLE, text)
    }

    pub(crate) fn rejection(&self, method: &str, path: &str, response: &ApiResponse) -> CliError {
        let reason = reason(&response.body);
        let what = format!("{method} {}/api/{path}", self.target.node);
        match response.status {
            StatusCode::NOT_FOUND => {
                // Most responses contain only the text of the status.
                let text = match &*reason {
                    "Not Found" | "queue_not_found" | "exchange_not_found" => not_found_text(method, path),
                    whole if whole.starts_with("no ") || whole.contains(" in vhost '") => whole.to_owned(),
                    _ => format!("{} ({reason})", not_found_text(method, path)),
                };
                CliError::new(CliError::NOT_FOUND, text)
            }
            StatusCode::UNAUTHORIZED if reason == "Not_Authorized" || response.body.is_null() => {
                let text = format!(
                    "login of user '{1}' at {0} failed. Set --user and --password, or WARREN_USER and \
                     WARREN_PASSWORD. The user guest can only log in from the node's own machine.",
                    self.target.node, self.target.user
                );
                CliError::new(CliError::REJECTED, text)
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if self.target.socket.is_none() => {
                let text =
                    format!("user '{}' is not allowed to do this: {reason} ({what})", self.target.user);
                CliError::new(CliError::REJECTED, text)
            }
            status => CliError::new(CliError::REJECTED, format!("{reason} ({what}: {status})")),
        }
    }
}

fn as_rows(response: Value) -> Vec<Value> {
    match response {
        Value::Array(rows) => rows,
        Value::Null => Vec::new(),
        one => vec![one],
    }
}

/// Extracts the reason and the hint from the body of an error response.
pub(crate) fn reason(body: &Value) -> String {
    let reason = match body.get("reason").or_else(|| body.get("error")).unwrap_or(body) {
        Value::String(text) => {
            text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(": ")
        }
        Value::Null => "no reason was given".to_owned(),
        other => other.to_string(),
    };
    match body.get("hint").and_then(Value::as_str) {
        Some(hint) => format!("{reason}; {hint}"),
        None => reason,
    }
}

/// Percent-encodes one segment of a path.
pub(crate) fn encode_segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    // Paths such as `queues/detailed` would be taken for the object with that name. The router compares encoded paths.
    if let ("detailed" | "without-permissions" | "bulk-delete" | "username", Some(first)) =
        (text, text.bytes().next())
    {
        return format!("%{first:02X}{}", &text[1..]);
    }
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Describes the missing object of a path.
fn not_found_text(method: &str, path: &str) -> String {
    let parts: Vec<_> = path.split('?').next().unwrap_or_default().split('/').map(decode_segment).collect();
    let parts: Vec<_> = parts.iter().map(String::as_str).collect();
    let in_vhost = parts.first().and_then(|part| kind_in_vhost(part));
    match (parts.as_slice(), in_vhost) {
        (["exchanges", vhost, name, "publish"], _) => {
            let command = AdvisedCommand::Publish { vhost, queue: name }.line();
            let hint = command.map(|line| format!("; to publish to a queue: {line}")).unwrap_or_default();
            format!("no exchange '{name}' in vhost '{vhost}'{hint}")
        }
        (["health", "checks", check @ ..], _) => format!("no health check '{}'", check.join("/")),
        (["bindings", vhost, "e", source, _, destination, ..], _) => {
            format!("no '{source}' or no '{destination}' in vhost '{vhost}'")
        }
        (["vhosts" | "definitions", name, ..], _) => format!("no vhost '{name}'"),
        (["users", name, ..], _) => format!("no user '{name}'"),
        (["connections", name, ..], _) => format!("no connection '{name}'"),
        ([_, vhost], Some(_)) => format!("no vhost '{vhost}'"),
        // The object of a PUT need not exist, so the virtual host is missing.
        ([_, vhost, _], Some(_)) if method == "PUT" => format!("no vhost '{vhost}'"),
        ([_, vhost, name, ..], Some(kind)) => format!("no {kind} '{name}' in vhost '{vhost}'"),
        _ => format!("not found: {}", parts.join(" ")),
    }
}

/// Returns the type of the objects below a path that are identified by virtual host and name.
fn kind_in_vhost(part: &str) -> Option<&'static str> {
    Some(match part {
        "queues" => "queue",
        "exchanges" => "exchange",
        "policies" => "policy",
        "operator-policies" => "operator policy",
        "permissions" => "permissions of user",
        "topic-permissions" => "topic permissions of user",
        _ => return None,
    })
}

fn decode_segment(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_can_be_encoded_as_one_path_segment() {
        for name in ["/", "a b", "ä%2f", "x/y?z#", "", "detailed"] {
            let encoded = encode_segment(name);
            assert!(encoded.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~%".contains(&byte)));
            assert_eq!(decode_segment(&encoded), name);
        }
    }

    #[test]
    fn errors_name_the_missing_object() {
        let cases = [
            ("DELETE", "queues/%2F/a%20b/contents", "no queue 'a b' in vhost '/'"),
            ("DELETE", "queues/%2F/q?if-empty=false", "no queue 'q' in vhost '/'"),
            ("PUT", "queues/v/q", "no vhost 'v'"),
            ("PUT", "queues/v/q/pause", "no queue 'q' in vhost 'v'"),
            ("GET", "exchanges/v", "no vhost 'v'"),
            ("DELETE", "users/ann", "no user 'ann'"),
            ("GET", "health/checks/port-listener/x", "no health check 'port-listener/x'"),
            ("POST", "definitions/test", "no vhost 'test'"),
            ("DELETE", "global-parameters/x", "not found: global-parameters x"),
        ];
        for (method, path, text) in cases {
            assert_eq!(not_found_text(method, path), text);
        }
        let hint = not_found_text("POST", "exchanges/%2F/q1/publish");
        assert!(hint.ends_with("warren publish -- '' q1 hello"), "{hint}");
    }

    #[test]
    fn the_reason_is_extracted_from_all_error_formats() {
        use serde_json::json;
        assert_eq!(reason(&json!({"error": "bad_request", "reason": "x"})), "x");
        assert_eq!(reason(&json!({"reason": "x", "hint": "use y"})), "x; use y");
        assert_eq!(reason(&json!({"error": "y"})), "y");
        assert_eq!(reason(&json!({"reason": "Validation failed\n\nx\n"})), "Validation failed: x");
        assert_eq!(reason(&json!({"reason": ["no_such_vhost", "v"]})), r#"["no_such_vhost","v"]"#);
    }
}
