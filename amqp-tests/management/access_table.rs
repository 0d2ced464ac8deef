//! Sends every operation of `openapi.json` as each kind of user, and compares the responses with `access_table.txt`.
//!
//! The messages of one vhost have marks such as `SECRET-group` in all their parts. `SECRET-private` is in exclusive queues
//! and direct replies. A new operation fails here until it has a line in the table; if it shows a new part of messages,
//! [`fill`] must plant that too.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::support::repository;
use crate::support::waiting::{self, HOUR_MS, acked};
use crate::support::wire::*;

const VHOST: &str = "tenant-a";

/// Name, tag, vhost, pattern for configuring and writing, and pattern for reading. Besides these, `anonymous` sends no
/// credentials, and `guest` is an administrator with all permissions.
const USERS: [[&str; 5]; 8] = [
    ["untagged", "", VHOST, ".*", ".*"],
    ["stranger", "management", "%2F", ".*", ".*"],
    ["writer", "management", VHOST, ".*", ""],
    ["replier", "management", VHOST, "", r"^amq\."],
    ["reader", "management", VHOST, ".*", ".*"],
    ["policymaker", "policymaker", VHOST, "", ""],
    ["monitoring", "monitoring", "%2F", ".*", ".*"],
    ["administrator", "administrator", "%2F", ".*", ".*"],
];

/// Returns the users that a name in the table stands for.
fn admitted(name: &str) -> Vec<&'static str> {
    let users = match name {
        "anyone" => {
            "anonymous untagged stranger writer replier reader policymaker monitoring administrator guest"
        }
        "tagged" => "stranger writer replier reader policymaker monitoring administrator guest",
        "observers" => "writer replier reader policymaker monitoring administrator guest",
        "members" => "writer replier reader policymaker administrator guest",
        "writers" => "writer reader guest",
        "readers" => "reader guest",
        "amq_readers" => "replier reader guest",
        "policymakers" => "policymaker administrator guest",
        "monitors" => "monitoring administrator guest",
        "administrators" => "administrator guest",
        "guest" => "guest",
        "none" => "",
        other => panic!("the table names the unknown users '{other}'"),
    };
    users.split_whitespace().collect()
}

struct Row {
    method: &'static str,
    path: &'static str,
    admitted: Vec<&'static str>,
    seen: BTreeSet<&'static str>,
    body: &'static str,
}

fn rows() -> Vec<Row> {
    let lines =
        include_str!("access_table.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let parse = |line: &'static str| {
        let mut words = line.split_whitespace();
        let [method, path, users, seen, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let seen = seen.split(',').filter(|part| *part != "-").collect();
        Row { method, path, admitted: admitted(users), seen, body }
    };
    lines.map(parse).collect()
}

impl Row {
    /// Replaces each parameter of the path. `replace` gets its name, and its value if the table has one.
    fn path_with(&self, replace: impl Fn(&str, Option<&str>) -> String) -> String {
        let mut parts = self.path.split('{');
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |path, part| {
            let (parameter, rest) = part.split_once('}').expect("a closing brace");
            let (name, value) =
                parameter.split_once('=').map_or((parameter, None), |(name, value)| (name, Some(value)));
            path + &replace(name, value) + rest
        })
    }

    fn operation(&self) -> String {
        let path = self.path_with(|name, _| format!("{{{name}}}"));
        format!("{} {}", self.method, path.split('?').next().unwrap_or_default())
    }

    /// Private messages are in the table only if they are undeliverable, and are then for administrators.
    fn seen_by(&self, user: &str) -> BTreeSet<&'static str> {
        let may_see = |part: &&str| user == "guest" || user == "reader" && *part != "private";
        self.seen.iter().copied().filter(may_see).filter(|_| self.admitted.contains(&user)).collect()
    }
}

#[test]
fn each_operation_has_a_line_in_the_table() {
    let file = repository().join("crates/management/src/api/openapi.json");
    let description: serde_json::Value =
        serde_json::from_slice(&std::fs::read(file).expect("the description")).expect("JSON");
    let mut described = BTreeSet::new();
    for (path, methods) in description["paths"].as_object().expect("paths") {
        let methods = methods.as_object().expect("methods").keys().filter(|key| *key != "parameters");
        described.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let listed: BTreeSet<_> = rows().iter().map(Row::operation).collect();
    let differences: Vec<_> = described.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "only in one of openapi.json and access_table.txt: {differences:#?}");
}

#[test]
fn each_path_admits_its_users_and_shows_messages_only_to_readers() {
    let Some(broker) = Broker::temporary() else { return };
    let api = HttpApi::of(&broker);
    create_users(&api);
    let conn = Dial { vhost: VHOST.to_owned(), ..Dial::to(broker.address()) }.open();
    let ch = waiting::confirming(&conn, 1);
    let reply_name = fill(ch);
    let job = json!({
        "filter": {"text": "SECRET-filter"}, "dry_run": true, "destination_exchange": "events", "routing_key": "SECRET-key",
    });
    let job = api.job(&format!("/queues/{VHOST}/plain/messages/copy"), &job);
    await_statistics(&api);
    // Its undeliverable message must stay private without it.
    ch.queue_delete("gone").ok();
    let connection = api.get("/connections").1[0]["name"].as_str().expect("a name").to_owned();
    let connection = connection.replace(' ', "%20").replace('>', "%3E");
    let usual_value = |name: &str| match name {
        "vhost" => VHOST.to_owned(),
        "queue" | "destination" => "plain".to_owned(),
        "exchange" | "source" => "events".to_owned(),
        "kind" => "q".to_owned(),
        "job" => job["id"].as_str().expect("an ID").to_owned(),
        "connection" => connection.clone(),
        "channel" => format!("{connection}%20(1)"),
        "node" => "warren".to_owned(),
        "component" => "shovel".to_owned(),
        _ => "none".to_owned(),
    };
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).build().into();
    let mut problems = Vec::new();
    let plan = api.post("/backup", &json!({"vhost": VHOST, "queues": "^plain$"})).1;
    for mut row in rows() {
        row.body = row.body.replace("POSITION", &plan["sources"][0]["position"].to_string()).leak();
        let path = row.path_with(|name, value| value.map_or_else(|| usual_value(name), str::to_owned));
        let url = format!("http://{}{path}", broker.management());
        for user in admitted("anyone") {
            // The first request only begins to watch.
            if path.ends_with("/tail") {
                send(&agent, &row, &url, user);
                publish_passing(ch, &reply_name);
            }
            let (status, text) = send(&agent, &row, &url, user);
            // The next user needs the binding too.
            if row.method == "DELETE" && path.ends_with("/bound") {
                ch.queue_bind("plain", "events", "bound").ok();
            }
            let marks = text.split("SECRET-").skip(1);
            let seen: BTreeSet<_> =
                marks.filter_map(|rest| rest.split(|it: char| !it.is_ascii_lowercase()).next()).collect();
            if matches!(status, 401 | 403) == row.admitted.contains(&user)
                || seen != row.seen_by(user)
                || user == "stranger" && status < 300 && text.contains(VHOST)
            {
                problems
                    .push(format!("{} {path} {} as {user}: {status}, sees {seen:?}", row.method, row.body));
            }
        }
    }
    assert!(problems.is_empty(), "these differ from access_table.txt:\n{}", problems.join("\n"));
}

fn create_users(api: &HttpApi) {
    assert_eq!(api.put(&format!("/vhosts/{VHOST}"), &json!({})).0, 201);
    for [name, tags, vhost, write, read] in USERS {
        assert_eq!(api.put(&format!("/users/{name}"), &json!({"password": name, "tags": tags})).0, 201);
        let permissions = json!({"configure": write, "write": write, "read": read});
        assert_eq!(api.put(&format!("/permissions/{vhost}/{name}"), &permissions).0, 201);
    }
}

/// Returns status and body. Each user's password is the name.
fn send(agent: &ureq::Agent, row: &Row, url: &str, user: &str) -> (u16, String) {
    let mut request =
        ureq::http::Request::builder().method(row.method).uri(url).header("content-type", "application/json");
    if user != "anonymous" {
        request =
            request.header("authorization", format!("Basic {}", STANDARD.encode(format!("{user}:{user}"))));
    }
    let mut response = agent.run(request.body(row.body).expect("a request")).expect("the API answers");
    let body = response.body_mut().read_to_vec().expect("a body");
    (response.status().as_u16(), String::from_utf8_lossy(&body).into_owned())
}

/// Puts messages into all places that can have some. Returns the name for direct replies to this connection.
fn fill(ch: Channel<'_>) -> String {
    let declare = |name: &str| ch.queue_declare(name).durable();
    let publish = |exchange: &str, key: &str, body: &str| {
        ch.publish(exchange, key, body)
            .props(Props { message_id: Some("id".into()), ..Props::default() })
            .persistent()
    };
    declare("plain").ok();
    declare("idle").ok();
    declare("stream").arg("x-queue-type", "stream").ok();
    declare("fair").arg("x-tenant-header", "key").ok();
    declare("numbered").arg("x-producer-sequences", "deduplicate").ok();
    let numbered = publish("", "numbered", "").header("x-producer-name", "SECRET-producer");
    acked(ch, numbered.header("x-sequence-number", 1));

    let dying =
        |name: &str| ch.queue_declare(name).arg("x-message-ttl", 0).arg("x-dead-letter-exchange", "none");
    dying("dying").durable().ok();
    let patient =
        dying("patient").durable().arg("x-queue-type", "quorum").arg("x-overflow", "reject-publish");
    patient.arg("x-dead-letter-strategy", "at-least-once").ok();
    for queue in ["plain", "dying", "patient"] {
        acked(ch, publish("", queue, "SECRET-body").header("key", "SECRET-header"));
    }
    dying("gone").exclusive().ok();
    acked(ch, publish("", "gone", "SECRET-private"));

    // The second message of each group waits for the first, so the queue names the group.
    declare("grouped").arg("x-message-group-header", "key").ok();
    ch.queue_declare("own").exclusive().arg("x-message-group-header", "key").ok();
    let consumers = ch.conn.channel(2);
    consumers.qos(0, 10, false).ok();
    for (queue, group) in [("grouped", "SECRET-group"), ("own", "SECRET-private")] {
        (0..2).for_each(|_| acked(ch, publish("", queue, "").header("key", group)));
        consumers.consume(queue, queue).ok();
        consumers.delivery();
    }

    waiting::delayed_exchange(ch, "later").ok();
    acked(ch, publish("later", "SECRET-key", "SECRET-body").header("x-delay", HOUR_MS));
    waiting::shop(ch, "fanout", HOUR_MS, HOUR_MS).ok();
    acked(ch, waiting::transactional(publish("shop", "SECRET-key", "SECRET-body"), "prepare", "id"));

    ch.exchange_declare("events", "direct").ok();
    ch.queue_bind("plain", "events", "bound").ok();
    let requests = ch.conn.channel(3);
    requests.consume("amq.rabbitmq.reply-to", "replies").no_ack().ok();
    let props = Props { reply_to: Some("amq.rabbitmq.reply-to".into()), ..Props::default() };
    requests.publish("", "idle", "").props(props).send();
    let reply_name = ch.pull_soon("idle").props.reply_to.expect("a name for replies");
    acked(ch, publish("", "fair", "").header("key", "SECRET-tenant"));
    publish_passing(ch, &reply_name);
    reply_name
}

/// Publishes the messages for `tail`. The first one is unroutable.
fn publish_passing(ch: Channel<'_>, reply_name: &str) {
    acked(ch, ch.publish("events", "SECRET-key", "SECRET-body"));
    acked(ch, ch.publish("", "fair", "SECRET-body").header("key", "SECRET-tenant"));
    for key in ["own", reply_name, "amq.gen-of-a-client-that-has-left"] {
        acked(ch, ch.publish("", key, "SECRET-private").header("key", "SECRET-private"));
    }
}

/// Waits for the marks that do not appear at once.
fn await_statistics(api: &HttpApi) {
    for (path, mark) in [
        ("queues/tenant-a", "SECRET-group"),
        ("exchanges/tenant-a", "SECRET-key"),
        ("findings", "SECRET-key"),
        ("undeliverable/tenant-a/messages", "SECRET-body"),
        ("undeliverable/tenant-a/messages", "SECRET-private"),
        ("undeliverable/tenant-a/at-least-once", "SECRET-body"),
    ] {
        eventually(&format!("{mark} in {path}"), || {
            api.get(&format!("/{path}")).1.to_string().contains(mark).then_some(())
        });
    }
}
