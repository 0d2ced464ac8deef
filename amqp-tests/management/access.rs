//! Authentication and permissions of the HTTP API.

use super::http::Http;
use crate::support::broker::Broker;
use crate::support::conn::Dial;
use crate::support::waiting::{self, HOUR_MS};

#[test]
fn a_wrong_password_is_refused_with_401() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    for unknown in [http.login("guest", "wrong"), http.login("unknown", "guest")] {
        let refused = unknown.get("/overview");
        assert_eq!(refused.status, 401);
        assert_eq!(refused.body["error"], "not_authorized");
        assert_eq!(refused.reason(), "Not_Authorized");
        let challenge =
            refused.headers.get("www-authenticate").expect("a header that makes browsers ask for a login");
        assert_eq!(challenge, "Basic realm=\"RabbitMQ Management\"");
    }
    assert_eq!(http.get("/overview").status, 200);
}

#[test]
fn missing_objects_are_404_and_unsupported_methods_405() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let missing = [
        "/queues/%2F/none",
        "/queues/none",
        "/exchanges/%2F/none",
        "/exchanges/none",
        "/bindings/none",
        "/vhosts/none",
        "/users/none",
        "/permissions/%2F/none",
        "/policies/%2F/none",
        "/policies/none",
        "/operator-policies/%2F/none",
        "/parameters/x/%2F/none",
        "/global-parameters/none",
        "/nodes/none",
        "/connections/none",
        "/channels/none",
        "/user-limits/none",
        "/vhost-limits/none",
        "/nosuch",
        "/bindings/%2F/e/amq.topic/q/none/~",
        "/topic-permissions/%2F/none",
    ];
    for path in missing {
        let response = http.get(path);
        assert_eq!((response.status, &response.body["error"]), (404, &"Object Not Found".into()), "{path}");
        assert_eq!(response.reason(), "Not Found", "{path}");
    }
    for (method, path) in
        [("POST", "/overview"), ("DELETE", "/queues"), ("PUT", "/whoami"), ("POST", "/users/x")]
    {
        let response = http.send(method, path, "", &[]);
        assert_eq!(response.status, 405, "{method} {path}");
        assert!(response.headers.contains_key("allow"), "{method} {path}");
    }
    assert_eq!(http.send("NONSENSE", "/overview", "", &[]).status, 501);
    assert_eq!(http.send("OPTIONS", "/overview", "", &[]).status, 200);
    assert_eq!(http.get("/queues/%2F/").status, 200, "a trailing slash is ignored");
}

#[test]
fn a_user_without_the_tag_gets_no_login_prompt() {
    let Some(broker) = Broker::own() else { return };
    let guest = Http::of(&broker);
    let (untagged, user) = (guest.user("untagged", ""), guest.user("u", "management"));
    for response in
        [untagged.get("/overview"), user.get("/nodes"), user.get("/parameters"), user.get("/users")]
    {
        assert_eq!((response.status, &response.body["error"]), (401, &"not_authorised".into()));
        assert!(!response.headers.contains_key("www-authenticate"), "{response:?}");
    }
}

#[test]
fn declarations_over_http_need_the_permissions_of_the_user() {
    let Some(broker) = Broker::own() else { return };
    let guest = Http::of(&broker);
    let user = guest.user("limited", "management");
    let permissions = r#"{"configure": "^own", "write": "^own", "read": "^own"}"#;
    assert_eq!(guest.put("/permissions/%2F/limited", permissions).status, 204);
    assert_eq!(guest.put("/queues/%2F/strange", "").status, 201);
    let refused = [
        ("PUT", "/queues/%2F/strange2", ""),
        ("DELETE", "/queues/%2F/strange", ""),
        ("DELETE", "/queues/%2F/strange/contents", ""),
        ("PUT", "/queues/%2F/strange/offsets/n", r#"{"offset": 0}"#),
        ("DELETE", "/queues/%2F/strange/offsets/n", ""),
        ("DELETE", "/queues/%2F/strange/producers/p", ""),
        ("GET", "/queues/%2F/strange/message-groups", ""),
        ("GET", "/queues/%2F/strange/tenants", ""),
        ("PUT", "/exchanges/%2F/strange", r#"{"type": "topic"}"#),
        ("PUT", "/queues/%2F/own.q2", r#"{"arguments": {"x-dead-letter-exchange": "strange"}}"#),
        (
            "PUT",
            "/exchanges/%2F/own.x2",
            r#"{"type": "topic", "arguments": {"alternate-exchange": "strange"}}"#,
        ),
        ("POST", "/bindings/%2F/e/amq.topic/q/strange", "{}"),
    ];
    for (method, path, body) in refused {
        let response = user.send(method, path, body, &[]);
        assert_eq!((response.status, response.reason()), (401, "Access refused."), "{method} {path}");
    }
    assert_eq!(user.put("/queues/%2F/own.q", "").status, 201);
    assert_eq!(user.put("/exchanges/%2F/own.x", r#"{"type": "topic"}"#).status, 201);
    assert_eq!(user.post("/bindings/%2F/e/own.x/q/own.q", "{}").status, 201);
    assert_eq!(user.delete("/queues/%2F/own.q").status, 204);
}

#[test]
fn topic_permissions_apply_to_bindings_over_http() {
    let Some(broker) = Broker::own() else { return };
    let guest = Http::of(&broker);
    let user = guest.user("narrow", "management");
    let topics = r#"{"exchange": "amq.topic", "write": "", "read": "^mine"}"#;
    assert_eq!(guest.put("/topic-permissions/%2F/narrow", topics).status, 201);
    assert_eq!(guest.put("/queues/%2F/q", "").status, 201);
    let bind = |http: &Http, exchange: &str, key: &str| {
        let body = r#"{"routing_key": "KEY"}"#.replace("KEY", key);
        http.post(&format!("/bindings/%2F/e/{exchange}/q/q"), body).status
    };
    assert_eq!(bind(&user, "amq.topic", "mine.a"), 201);
    assert_eq!(bind(&user, "amq.topic", "yours.a"), 401);
    assert_eq!(bind(&user, "amq.direct", "yours.a"), 201, "topic permissions apply only to topic exchanges");
    assert_eq!(bind(&guest, "amq.topic", "yours.a"), 201);
    assert_eq!(bind(&user, "amq.topic%0A", "yours.a"), 401, "line feeds are removed from names");
    assert_eq!(user.delete("/bindings/%2F/e/amq.topic/q/q/yours.a").status, 401);
    assert_eq!(user.delete("/bindings/%2F/e/amq.topic/q/q/mine.a").status, 204);
}

#[test]
fn message_jobs_need_permission_to_publish() {
    let Some(broker) = Broker::own() else { return };
    let guest = Http::of(&broker);
    let user = guest.user("narrow", "management");
    assert_eq!(guest.put("/queues/%2F/q", "").status, 201);
    assert_eq!(guest.put("/exchanges/%2F/inner", r#"{"type": "fanout", "internal": true}"#).status, 201);
    let topics = r#"{"exchange": "amq.topic", "write": "^mine", "read": ""}"#;
    assert_eq!(guest.put("/topic-permissions/%2F/narrow", topics).status, 201);
    let start_job = |http: &Http, job: &str, rest: &str| {
        let body = format!(r#"{{"filter": {{}}, {rest}}}"#);
        http.post(&format!("/queues/%2F/q/messages/{job}"), body)
    };
    let to_topic = r#""destination_exchange": "amq.topic""#;
    let mine = format!(r#"{to_topic}, "routing_key": "mine.a""#);
    let yours = format!(r#"{to_topic}, "routing_key": "yours.a""#);
    assert_eq!(start_job(&user, "copy", &mine).status, 201);
    assert_eq!(start_job(&user, "copy", &yours).status, 401);
    let any_key = start_job(&user, "copy", to_topic);
    assert_eq!(any_key.status, 400);
    assert!(any_key.reason().contains("set routing_key"), "{any_key:?}");
    let anywhere = start_job(&user, "redrive", r#""to": "exchange""#);
    assert_eq!(anywhere.status, 400);
    assert!(anywhere.reason().contains("write access to all exchanges"), "{anywhere:?}");
    assert_eq!(start_job(&user, "redrive", r#""to": "queue""#).status, 201);
    let inner = start_job(&guest, "copy", r#""destination_exchange": "inner""#);
    assert!(inner.reason().contains("is internal"), "{inner:?}");
    assert_eq!(start_job(&guest, "copy", to_topic).status, 201);
    let guest_job = start_job(&guest, "redrive", r#""to": "exchange""#).body["id"].clone();
    let path = format!("/jobs/{}", guest_job.as_str().expect("an id"));
    assert_eq!(user.delete(&path).status, 401, "a job can be cancelled only by its user or an administrator");
    assert_eq!(guest.delete(&path).status, 200);
}

#[test]
fn deeply_nested_columns_are_handled() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let deep = ".".repeat(60_000);
    assert_eq!(http.get(&format!("/overview?columns={deep}")).status, 200);
    assert_eq!(http.get(&format!("/queues?sort={deep}")).status, 200);
    assert_eq!(http.get("/overview").status, 200);
}

#[test]
fn a_vhost_is_hidden_from_users_without_permissions() {
    let Some(broker) = Broker::own() else { return };
    let guest = Http::of(&broker);
    assert_eq!(guest.put("/vhosts/closed", "").status, 201);
    assert_eq!(guest.put("/queues/closed/q", "").status, 201, "the creator of a vhost has permissions in it");
    let user = guest.user("outside", "management");
    for path in [
        "/queues/closed",
        "/exchanges/closed",
        "/bindings/closed",
        "/vhosts/closed",
        "/queues/closed/q",
        "/health/checks/quorum-queues-without-elected-leaders/vhost/closed",
        "/health/checks/quorum-queues-without-elected-leaders/vhost/closed/pattern/q",
    ] {
        let response = user.get(path);
        assert_eq!(
            (response.status, response.reason()),
            (401, "User not authorised to access virtual host"),
            "{path}"
        );
    }
    assert!(user.get("/queues").body.as_array().expect("a list").is_empty());
    assert_eq!(user.get("/vhosts").body.as_array().expect("a list").len(), 1);
}

#[test]
fn policies_are_listed_for_users_with_access_to_their_vhost() {
    let Some(broker) = Broker::own() else { return };
    let guest = Http::of(&broker);
    assert_eq!(guest.put("/vhosts/closed", "").status, 201);
    let policy = r#"{"pattern": "", "definition": {"max-length": 5}, "apply-to": "queues"}"#;
    let user = guest.user("reader", "management");
    for kind in ["policies", "operator-policies"] {
        for vhost in ["%2F", "closed"] {
            assert_eq!(guest.put(&format!("/{kind}/{vhost}/p"), policy).status, 201, "{kind} {vhost}");
        }
        for path in [format!("/{kind}"), format!("/{kind}/%2F")] {
            let list = user.get(&path).body;
            let vhosts: Vec<_> =
                list.as_array().expect("a list").iter().map(|policy| &policy["vhost"]).collect();
            assert_eq!(vhosts, ["/"], "{path}");
        }
        assert_eq!(user.get(&format!("/{kind}/closed")).status, 401, "{kind}");
    }
}

#[test]
fn only_administrators_read_the_log() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.user("watcher", "monitoring").get("/logs").status, 401);
    broker.log_info();
    let lines = |query: &str| http.get(&format!("/logs{query}")).body["lines"].clone();
    let find = |lines: serde_json::Value| {
        let is_change = |line: &&serde_json::Value| line.to_string().contains("log filters changed");
        lines.as_array().expect("a list").iter().find(is_change).cloned()
    };
    let line = find(lines("")).expect("the change is logged");
    assert_eq!(line["level"], "warning");
    assert_eq!(find(lines(&format!("?after={}", line["id"]))), None);
}

#[test]
fn waiting_messages_need_permissions_for_their_exchange() {
    let Some(broker) = Broker::own() else { return };
    let (guest, conn) = (Http::of(&broker), broker.connect());
    let (user, ch) = (guest.user("u", "management"), conn.channel(1));
    waiting::delayed_exchange(ch, "later").ok();
    waiting::shop(ch, "topic", HOUR_MS, HOUR_MS).ok();
    ch.queue_declare("q").ok();
    let grant = |write: &str, read: &str| {
        let permissions = format!(r#"{{"configure": ".*", "write": "{write}", "read": "{read}"}}"#);
        assert_eq!(guest.put("/permissions/%2F/u", permissions).status, 204);
        Dial { user: "u".to_owned(), password: "pw".to_owned(), ..Dial::to(broker.address()) }.open()
    };
    // Read and write for the exchange, and write for the destination.
    for (write, read, granted) in
        [("", ".*", "r"), (".*", "", "wd"), ("later|shop", ".*", "rw"), (".*", ".*", "rwd")]
    {
        grant(write, read);
        for (method, path, needed) in [
            ("GET", "later/delayed", "r"),
            ("POST", "later/delayed/search", "r"),
            ("POST", "later/delayed/delete", "w"),
            ("POST", "later/delayed/release", "w"),
            ("POST", "later/delayed/move", "rwd"),
            ("POST", "later/delayed/copy", "rwd"),
            ("PATCH", "later/delayed/id", "w"),
            ("DELETE", "later/delayed/id", "w"),
            ("GET", "shop/transactions", "r"),
            ("POST", "shop/transactions/id/commit", "w"),
            ("POST", "shop/transactions/id/rollback", "w"),
            ("POST", "shop/transactions/id/check", "w"),
        ] {
            let has_body = method.starts_with('P') && path.starts_with("later");
            let body =
                if has_body { r#"{"filter": {}, "destination_queue": "q", "delay_ms": 1}"# } else { "" };
            let response = user.send(method, &format!("/exchanges/%2F/{path}"), body, &[]);
            assert_eq!(
                response.status != 403,
                granted.contains(needed),
                "{granted}: {method} {path}: {response:?}"
            );
        }
    }
    let (conn, refused) = (grant("", ".*"), "...write access");
    waiting::cancel(conn.channel(1), "id").expect_close(403, refused);
    for action in ["prepare", "commit", "rollback"] {
        waiting::resolve(conn.channel(1), action, "id").expect_close(403, refused);
    }
    conn.channel(1).exchange_declare("x", "topic").arg("x-transaction-check-queue", "q").expect_close(
        403,
        (40, 10),
        refused,
    );
    guest.put("/topic-permissions/%2F/u", r#"{"exchange": "shop", "write": "^key$", "read": ""}"#);
    let conn = grant("shop", "");
    let ch = waiting::confirming(&conn, 1);
    waiting::acked(ch, waiting::prepare(ch, "id", ""));
    waiting::acked(ch, waiting::resolve(ch, "commit", "id"));
    waiting::transactional(ch.publish("shop", "other", ""), "prepare", "next").expect_close(403, refused);
}
