//! The HTTP API of a node.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use ureq::http::Request;

/// Time limit for requests and for [`eventually`].
const TIMEOUT: Duration = Duration::from_secs(60);

/// A client of the HTTP API.
pub(super) struct HttpApi {
    base: String,
    authorization: String,
    agent: ureq::Agent,
}

impl HttpApi {
    pub(super) fn at(address: &str) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .allow_non_standard_methods(true)
            .timeout_global(Some(TIMEOUT))
            .build();
        let base = format!("http://{address}/api");
        Self { base, authorization: String::new(), agent: config.into() }.as_user("guest", "guest")
    }

    /// Returns a client for another user.
    pub(super) fn as_user(&self, user: &str, password: &str) -> Self {
        let authorization = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
        Self { base: self.base.clone(), authorization, agent: self.agent.clone() }
    }

    /// Returns status and body; status 0 and the reason if the node does not respond.
    pub(super) fn request(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let request = Request::builder().method(method).uri(format!("{}{path}", self.base));
        let request = request.header("authorization", &self.authorization);
        let request = request.body(body.to_string()).expect("a request");
        let mut answer = match self.agent.run(request) {
            Ok(answer) => answer,
            Err(error) => return (0, error.to_string().into()),
        };
        let text = answer.body_mut().with_config().limit(1 << 30).read_to_string().unwrap_or_default();
        (answer.status().as_u16(), serde_json::from_str(&text).unwrap_or(Value::Null))
    }

    pub(super) fn get(&self, path: &str) -> (u16, Value) {
        self.request("GET", path, &Value::Null)
    }
}

/// Calls `request` until it returns a value.
pub(super) fn eventually<T>(what: &str, mut request: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = request() {
            return found;
        }
        assert!(Instant::now() < end, "timeout while waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
