//! Form logins, login statistics and log lines about users.

use serde_json::{Value, json};

use super::http::Http;
use crate::support::broker::Broker;
use crate::support::conn::Dial;
use crate::support::program::warren;

const FORM: [(&str, &str); 1] = [("content-type", "application/x-www-form-urlencoded")];

#[test]
fn a_form_login_returns_credentials_for_further_requests() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let response = http.send("POST", "/login", "username=guest&password=guest", &FORM);
    let expected = json!({
        "token": {"type": "basic", "value": "Z3Vlc3Q6Z3Vlc3Q="},
        "user": {"name": "guest", "tags": ["administrator"], "is_internal_user": true},
    });
    assert_eq!((response.status, response.body), (200, expected));
    for wrong in ["username=guest&password=wrong", "username=guest", ""] {
        let refused = http.send("POST", "/login", wrong, &FORM);
        assert_eq!((refused.status, refused.reason()), (401, "Not_Authorized"), "{wrong}");
    }
    assert_eq!(http.delete("/login").status, 204);
}

#[test]
fn logins_are_counted_by_protocol_and_source() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.login("unknown", "x").get("/overview").status, 401);
    drop(broker.connect());
    let row = |list: &Value, field: &str, value: &str| -> Value {
        let rows = list.as_array().expect("a list");
        rows.iter().find(|row| row[field] == value).expect("a row").clone()
    };
    let all = http.get("/auth/attempts/warren").body;
    let expected = json!({
        "protocol": "amqp091", "auth_attempts": 1, "auth_attempts_failed": 0, "auth_attempts_succeeded": 1,
    });
    assert_eq!(row(&all, "protocol", "amqp091"), expected);
    assert_eq!(row(&all, "protocol", "http")["auth_attempts_failed"], 1);
    let by_source = http.get("/auth/attempts/warren/source").body;
    let expected = json!({
        "remote_address": "127.0.0.1", "username": "unknown", "protocol": "http",
        "auth_attempts": 1, "auth_attempts_failed": 1, "auth_attempts_succeeded": 0,
    });
    assert_eq!(row(&by_source, "username", "unknown"), expected);
    assert_eq!(http.delete("/auth/attempts/warren").status, 204);
    assert_eq!(
        http.get("/auth/attempts/warren").body[0]["auth_attempts"],
        1,
        "only the login of this request"
    );
    assert_eq!(http.get("/auth/attempts/other").status, 404);
}

#[test]
fn changes_and_refused_logins_are_logged() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    warren(&broker, &["log-level", "info"]).expect_success();
    assert_eq!(http.put("/users/ann", r#"{"password": "hidden", "tags": ""}"#).status, 201);
    assert_eq!(http.put("/queues/%2F/orders", "{}").status, 201);
    assert_eq!(http.delete("/queues/%2F/orders/contents").status, 204);
    assert_eq!(http.delete("/queues/%2F/nothing").status, 404);
    assert_eq!(http.post("/definitions?dry_run=true", "{}").status, 200);
    for _ in 0..2 {
        assert_eq!(http.login("guest", "wrong").get("/overview").status, 401);
    }
    let dial = Dial { vhost: "nowhere".to_owned(), ..Dial::to(broker.address()) };
    dial.send_open().expect_close(530, (10, 40), "NOT_ALLOWED - vhost nowhere not found");
    let log = broker.log_with(&["connection refused"]);
    let count = |what: &str| log.lines().filter(|line| line.contains(what)).count();
    let change = |method: &str, path: &str| format!("caller=\"guest\" method={method} path=\"/api{path}\"");
    assert_eq!(count(&change("PUT", "/users/ann")), 1, "{log}");
    assert_eq!(count(&change("DELETE", "/queues/%2F/orders/contents")), 1, "{log}");
    assert_eq!(count("/queues/%2F/nothing"), 0, "nothing was changed: {log}");
    assert_eq!(
        (count("definitions checked without changes"), count("definitions imported")),
        (1, 0),
        "{log}"
    );
    assert_eq!(count("login over HTTP refused"), 1, "repeated failures are logged once: {log}");
    assert_eq!(count("connection refused"), 1, "{log}");
    assert!(log.contains("vhost=\"nowhere\"") && !log.contains("hidden"), "{log}");
}
