//! Web pages of other sites must not use the HTTP API through the browser of an administrator.

use super::http::Http;
use crate::support::broker::Broker;

const TEXT: (&str, &str) = ("content-type", "text/plain");
const JSON: (&str, &str) = ("content-type", "application/json");
const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
const FOREIGN: (&str, &str) = ("origin", "https://evil.example");

#[test]
fn requests_of_other_sites_are_rejected() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let users = r#"{"users": [{"name": "forged", "password": "x", "tags": "administrator"}]}"#;
    let foreign: [&[(&str, &str)]; 4] = [
        &[FOREIGN, TEXT],
        &[FOREIGN, ("content-type", "multipart/form-data; boundary=x")],
        &[("origin", "null"), FORM],
        &[JSON, ("sec-fetch-site", "cross-site")],
    ];
    for headers in foreign {
        let response = http.send("POST", "/definitions", users, headers);
        assert_eq!((response.status, &response.body["error"]), (403, &"forbidden".into()), "{headers:?}");
    }
    assert_eq!(http.get("/users/forged").status, 404);
    let own = format!("http://{}", broker.management());
    let accepted: [&[(&str, &str)]; 5] = [
        &[FORM],
        &[("origin", &own), FORM],
        &[("origin", &own), ("sec-fetch-site", "same-origin"), JSON],
        // A reverse proxy has replaced the host.
        &[("origin", "http://mq.example"), JSON],
        &[("origin", "https://mq.example"), ("sec-fetch-site", "same-origin")],
    ];
    for headers in accepted {
        assert_eq!(http.send("POST", "/definitions", "{}", headers).status, 204, "{headers:?}");
    }
}

#[test]
fn guest_cannot_log_in_by_a_public_name() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let admin = http.user("admin", "administrator");
    for (host, status) in
        [("evil.example:15672", 401), ("localhost:15672", 200), ("127.0.0.1", 200), ("rabbitmq:15672", 200)]
    {
        assert_eq!(http.send("GET", "/whoami", "", &[("host", host)]).status, status, "{host}");
        assert_eq!(admin.send("GET", "/whoami", "", &[("host", host)]).status, 200, "{host}");
    }
    broker.log_with(&["login over HTTP refused", "web pages of other hosts"]);
}

#[test]
fn a_login_form_is_small() {
    let Some(broker) = Broker::own() else { return };
    let form = format!("username={}", "a".repeat(100_000));
    assert_eq!(Http::of(&broker).send("POST", "/login", &form, &[FORM]).status, 413);
}

#[test]
fn a_refusal_before_the_body_leaves_the_connection_usable() {
    use std::io::{Read, Write};
    let Some(broker) = Broker::own() else { return };
    let mut socket = std::net::TcpStream::connect(broker.management()).unwrap();
    socket
        .write_all(b"POST /api/definitions HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n")
        .unwrap();
    // The broker refuses the request as soon as it has the headers.
    std::thread::sleep(std::time::Duration::from_millis(50));
    socket.write_all(b"{}GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").unwrap();
    let mut responses = String::new();
    socket.read_to_string(&mut responses).unwrap();
    assert!(responses.starts_with("HTTP/1.1 401") && responses.contains("HTTP/1.1 200"), "{responses}");
}
