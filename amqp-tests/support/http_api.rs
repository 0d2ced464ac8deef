//! The broker's HTTP API, used as guest or with a token.

use std::time::Duration;

use serde_json::Value;

use super::broker::Broker;
use super::wait::eventually;

/// A client of the HTTP API.
pub(crate) struct HttpApi {
    base: String,
    authorization: String,
    agent: ureq::Agent,
}

impl HttpApi {
    pub(crate) fn of(broker: &Broker) -> Self {
        Self::at(broker.management())
    }

    pub(crate) fn at(address: &str) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_global(Some(Duration::from_secs(60)))
            .build();
        let base = format!("http://{address}/api");
        Self { base, authorization: GUEST.to_owned(), agent: config.into() }
    }

    /// Authenticates with a token instead of name and password.
    pub(crate) fn with_token(self, token: &str) -> Self {
        Self { authorization: format!("Bearer {token}"), ..self }
    }

    pub(crate) fn with_login(self, name: &str, password: &str) -> Self {
        use base64::Engine as _;
        let login = base64::engine::general_purpose::STANDARD.encode(format!("{name}:{password}"));
        Self { authorization: format!("Basic {login}"), ..self }
    }

    /// Returns status and body.
    pub(crate) fn get(&self, path: &str) -> (u16, Value) {
        let request = self.agent.get(format!("{}{path}", self.base));
        read(request.header("authorization", &self.authorization).call())
    }

    pub(crate) fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        let request = self.agent.post(format!("{}{path}", self.base));
        read(request.header("authorization", &self.authorization).send_json(body))
    }

    pub(crate) fn put(&self, path: &str, body: &Value) -> (u16, Value) {
        let request = self.agent.put(format!("{}{path}", self.base));
        read(request.header("authorization", &self.authorization).send_json(body))
    }

    pub(crate) fn patch(&self, path: &str, body: &Value) -> (u16, Value) {
        let request = self.agent.patch(format!("{}{path}", self.base));
        read(request.header("authorization", &self.authorization).send_json(body))
    }

    pub(crate) fn delete(&self, path: &str) -> (u16, Value) {
        let request = self.agent.delete(format!("{}{path}", self.base));
        read(request.header("authorization", &self.authorization).call())
    }

    /// Starts a message job and waits until it has ended.
    pub(crate) fn job(&self, path: &str, body: &Value) -> Value {
        let (status, job) = self.post(path, body);
        assert_eq!(status, 201, "{job}");
        let id = job["id"].as_str().expect("an id").to_owned();
        eventually("the job to end", || {
            let (_, job) = self.get(&format!("/jobs/{id}"));
            (job["state"] != "running").then_some(job)
        })
    }
}

/// `guest:guest`.
pub(crate) const GUEST: &str = "Basic Z3Vlc3Q6Z3Vlc3Q=";

fn read(answer: Result<ureq::http::Response<ureq::Body>, ureq::Error>) -> (u16, Value) {
    let mut answer = answer.expect("the API answers");
    let status = answer.status().as_u16();
    let text = answer.body_mut().with_config().limit(1 << 30).read_to_string().expect("a body");
    (status, serde_json::from_str(&text).unwrap_or(Value::Null))
}
