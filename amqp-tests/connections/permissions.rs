//! Permissions of users for vhosts, queues, exchanges and topics (behaviours 18, 30, 124, 204, 229-236).

use serde_json::{Value as Json, json};

use crate::support::waiting::{acked, confirming, transactional};
use crate::support::wire::*;

/// A broker with the user `u`.
struct TestUser {
    broker: Broker,
    api: HttpApi,
}

impl TestUser {
    /// Starts a broker and creates the user with these permissions for the vhost `/`.
    fn new([configure, write, read]: [&str; 3]) -> Option<Self> {
        let broker = Broker::own()?;
        let user = Self { api: HttpApi::of(&broker), broker };
        user.put("/users/u", &json!({"password": "secret", "tags": ""}));
        user.set_permissions([configure, write, read]);
        Some(user)
    }

    fn set_permissions(&self, [configure, write, read]: [&str; 3]) {
        let patterns = json!({"configure": configure, "write": write, "read": read});
        self.put("/permissions/%2F/u", &patterns);
    }

    fn set_topic_permissions(&self, exchange: &str, write: &str, read: &str) {
        let patterns = json!({"exchange": exchange, "write": write, "read": read});
        self.put("/topic-permissions/%2F/u", &patterns);
    }

    fn put(&self, path: &str, body: &Json) {
        let (status, answer) = self.api.put(path, body);
        assert!((200..300).contains(&status), "{path}: {status} {answer}");
    }

    fn dial(&self) -> Dial {
        let (user, password) = ("u".to_owned(), "secret".to_owned());
        Dial { user, password, ..Dial::to(self.broker.address()) }
    }
}

/// RabbitMQ 4's error text.
fn refused(permission: &str, kind: &str, name: &str) -> String {
    format!("ACCESS_REFUSED - {permission} access to {kind} '{name}' in vhost '/' refused for user 'u'")
}

fn key_refused(permission: &str, key: &str) -> String {
    format!(
        "ACCESS_REFUSED - {permission} access to topic '{key}' in exchange 'amq.topic' in vhost '/' refused for user 'u'"
    )
}

// behaviour 229
#[test]
fn patterns_match_parts_of_names_and_an_empty_pattern_matches_nothing() {
    let Some(user) = TestUser::new(["^mine", "^amq.default$", ""]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    ch.queue_declare("mine-1").ok();
    ch.queue_declare("x-mine").expect_close(403, (50, 10), &refused("configure", "queue", "x-mine"));
    ch.open().ok();
    ch.put("mine-1", "needs write permission for amq.default");
    ch.await_ready("mine-1", 1);
    ch.basic_get("mine-1").expect_close(403, (60, 70), &refused("read", "queue", "mine-1"));
    user.set_permissions(["mine", "", ".*"]);
    ch.open().ok();
    ch.queue_declare("x-mine").ok();
    ch.publish("", "mine-1", "x").expect_close(403, &refused("write", "exchange", "amq.default"));
}

// behaviours 230, 231, 232
#[test]
fn methods_without_permission_are_refused_even_for_missing_objects() {
    let Some(user) = TestUser::new(["", "", ""]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    let (queue, exchange) = (refused("configure", "queue", "q"), refused("configure", "exchange", "x"));
    ch.queue_declare("q").expect_close(403, (50, 10), &queue);
    ch.open().ok();
    ch.queue_delete("q").expect_close(403, (50, 40), &queue);
    ch.open().ok();
    ch.exchange_declare("x", "direct").expect_close(403, (40, 10), &exchange);
    ch.open().ok();
    ch.exchange_delete("x").expect_close(403, (40, 20), &exchange);
    ch.open().ok();
    ch.publish("x", "k", "b").expect_close(403, &refused("write", "exchange", "x"));
    let read = refused("read", "queue", "q");
    ch.open().ok();
    ch.consume("q", "").expect_close(403, (60, 20), &read);
    ch.open().ok();
    ch.basic_get("q").expect_close(403, (60, 70), &read);
    ch.open().ok();
    ch.queue_purge("q").expect_close(403, (50, 30), &read);
    let (to_queue, to_exchange) = (refused("write", "queue", "q"), refused("write", "exchange", "d"));
    ch.open().ok();
    ch.queue_bind("q", "x", "k").expect_close(403, (50, 20), &to_queue);
    ch.open().ok();
    ch.queue_unbind("q", "x", "k").expect_close(403, (50, 50), &to_queue);
    ch.open().ok();
    ch.exchange_bind("d", "x", "k").expect_close(403, (40, 30), &to_exchange);
    ch.open().ok();
    ch.exchange_unbind("d", "x", "k").expect_close(403, (40, 40), &to_exchange);
    user.set_permissions(["", "^[qd]$", ""]);
    let source = refused("read", "exchange", "x");
    ch.open().ok();
    ch.queue_bind("q", "x", "k").expect_close(403, (50, 20), &source);
    ch.open().ok();
    ch.queue_unbind("q", "x", "k").expect_close(403, (50, 50), &source);
    ch.open().ok();
    ch.exchange_bind("d", "x", "k").expect_close(403, (40, 30), &source);
    ch.open().ok();
    ch.exchange_unbind("d", "x", "k").expect_close(403, (40, 40), &source);
}

// behaviour 230
#[test]
fn each_method_needs_only_its_own_permission() {
    let Some(user) = TestUser::new(["^[qxd]$", "^([qd]|x)$", "^(q|x)$"]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    ch.exchange_declare("x", "direct").ok();
    ch.exchange_declare("d", "fanout").ok();
    user.set_permissions(["", "^[qd]$", "^x$"]);
    ch.queue_bind("q", "x", "k").ok();
    ch.exchange_bind("d", "x", "k").ok();
    ch.exchange_unbind("d", "x", "k").ok();
    user.set_permissions(["", "^x$", ""]);
    ch.publish("x", "k", "b").send();
    ch.sync();
    user.set_permissions(["", "", "^q$"]);
    ch.get_soon("q");
    ch.queue_purge("q").ok();
    ch.consume("q", "c").ok();
    ch.cancel("c").ok();
    user.set_permissions(["^[qxd]$", "", ""]);
    ch.queue_delete("q").ok();
    ch.exchange_delete("x").ok();
    ch.exchange_delete("d").ok();
}

// behaviour 77
#[test]
fn line_breaks_in_names_do_not_bypass_permissions() {
    let Some(user) = TestUser::new([".*", ".*", "^(?!secret).*"]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    ch.queue_declare("secret").ok();
    let read = refused("read", "queue", "secret");
    for name in ["se\ncret", "\rsecret"] {
        ch.basic_get(name).expect_close(403, (60, 70), &read);
        ch.open().ok();
        ch.consume(name, "").expect_close(403, (60, 20), &read);
        ch.open().ok();
        ch.queue_purge(name).expect_close(403, (50, 30), &read);
        ch.open().ok();
    }
    user.set_permissions(["", "", "^secret$"]);
    ch.queue_purge("se\ncret").ok();
}

// behaviour 233
#[test]
fn a_passive_declare_needs_any_permission() {
    let Some(user) = TestUser::new(["^own$", "", ""]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    ch.queue_declare("own").ok();
    for patterns in [["^own$", "", ""], ["", "^own$", ""], ["", "", "^own$"]] {
        user.set_permissions(patterns);
        ch.queue_declare("own").passive().ok();
    }
    ch.queue_declare("other").passive().expect_close(403, (50, 10), &refused("configure", "queue", "other"));
    ch.open().ok();
    let text = refused("configure", "exchange", "amq.direct");
    ch.exchange_declare("amq.direct", "direct").passive().expect_close(403, (40, 10), &text);
}

// behaviours 204, 234
#[test]
fn dead_letter_and_alternate_exchanges_need_read_and_write() {
    let Some(user) = TestUser::new([".*", "", ""]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    let with_dlx = || ch.queue_declare("q").arg("x-dead-letter-exchange", "dlx");
    with_dlx().expect_close(403, (50, 10), &refused("read", "queue", "q"));
    ch.open().ok();
    let with_alternate = || ch.exchange_declare("x", "direct").arg("alternate-exchange", "ae");
    with_alternate().expect_close(403, (40, 10), &refused("read", "exchange", "x"));
    user.set_permissions([".*", "", "^[qx]$"]);
    ch.open().ok();
    with_dlx().expect_close(403, (50, 10), &refused("write", "exchange", "dlx"));
    ch.open().ok();
    with_alternate().expect_close(403, (40, 10), &refused("write", "exchange", "ae"));
    user.set_permissions([".*", "^(dlx|ae)$", "^[qx]$"]);
    ch.open().ok();
    with_dlx().ok();
    with_alternate().ok();
    user.set_permissions([".*", "", ""]);
    with_dlx().ok();
    with_alternate().ok();
}

// behaviour 235
#[test]
fn topic_permissions_apply_to_publish_and_bind() {
    let Some(user) = TestUser::new([".*", ".*", ".*"]) else { return };
    user.set_topic_permissions("amq.topic", "^{username}\\.", "^a\\.{vhost}$");
    let conn = user.dial().open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.queue_bind(&queue, "amq.topic", "a./").ok();
    ch.publish("amq.topic", "u.1", "b").send();
    ch.publish("amq.direct", "b.c", "no topic").send();
    ch.sync();
    ch.publish("amq.topic", "b.c", "b").expect_close(403, &key_refused("write", "b.c"));
    ch.open().ok();
    let cc = Value::Array(vec![Value::Str("b.c".to_owned())]);
    ch.publish("amq.topic", "u.1", "b").header("CC", cc).expect_close(403, &key_refused("write", "b.c"));
    ch.open().ok();
    ch.queue_bind(&queue, "amq.topic", "#").expect_close(403, (50, 20), &key_refused("read", "#"));
    ch.open().ok();
    ch.queue_unbind(&queue, "amq.topic", "#").expect_close(403, (50, 50), &key_refused("read", "#"));
}

// behaviour 236
#[test]
fn changed_permissions_apply_to_open_channels() {
    let Some(user) = TestUser::new([".*", ".*", ".*"]) else { return };
    let conn = user.dial().open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    (0..10).for_each(|_| ch.put(&queue, "repeated message"));
    ch.await_ready(&queue, 10);
    user.set_permissions([".*", "", ".*"]);
    ch.publish("", &queue, "repeated message")
        .expect_close(403, &refused("write", "exchange", "amq.default"));
    user.set_permissions([".*", ".*", ".*"]);
    ch.open().ok();
    ch.put(&queue, "again");
    ch.await_ready(&queue, 11);
}

// behaviour 18
#[test]
fn a_connection_needs_permissions_for_its_vhost() {
    let Some(user) = TestUser::new(["", "", ""]) else { return };
    user.dial().open();
    user.put("/vhosts/v", &json!({}));
    let text = "NOT_ALLOWED - access to vhost 'v' refused for user 'u'";
    Dial { vhost: "v".to_owned(), ..user.dial() }.send_open().expect_close(530, (10, 40), text);
    let (status, _) = user.api.delete("/permissions/%2F/u");
    assert_eq!(status, 204);
    let text = "NOT_ALLOWED - access to vhost '/' refused for user 'u'";
    user.dial().send_open().expect_close(530, (10, 40), text);
}

// behaviour 124
#[test]
fn an_impersonator_may_use_any_user_id() {
    let Some(user) = TestUser::new([".*", ".*", ".*"]) else { return };
    user.put("/users/u", &json!({"password": "secret", "tags": "impersonator"}));
    let conn = user.dial().open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    let props = Props { user_id: Some("another-user".to_owned()), ..Props::default() };
    ch.publish("", &queue, "b").props(props).send();
    ch.await_ready(&queue, 1);
}

#[test]
fn users_and_permissions_survive_a_kill() {
    let Some(mut user) = single_node(|| TestUser::new(["^q$", "", ""])) else { return };
    user.set_topic_permissions("amq.topic", "^a", "");
    user.broker.kill();
    user.broker.restart();
    user.api = HttpApi::of(&user.broker);
    let conn = user.dial().open();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    ch.queue_declare("r").expect_close(403, (50, 10), &refused("configure", "queue", "r"));
    let (status, topics) = user.api.get("/topic-permissions");
    assert_eq!((status, &topics[0]["write"]), (200, &json!("^a")));
}

#[test]
fn the_routing_key_of_a_resolution_needs_and_gives_no_permission() {
    let Some(user) = TestUser::new([".*", ".*", ".*"]) else { return };
    user.set_topic_permissions("amq.topic", "^key$", ".*");
    let definition = json!({"transaction-check-queue": "checks"});
    user.put(
        "/policies/%2F/p",
        &json!({"pattern": "topic", "apply-to": "exchanges", "definition": definition}),
    );
    let conn = user.dial().open();
    let ch = confirming(&conn, 1);
    acked(ch, transactional(ch.publish("amq.topic", "key", ""), "prepare", "a"));
    acked(ch, transactional(ch.publish("amq.topic", "other", ""), "commit", "a"));
    ch.publish("amq.topic", "other", "").expect_close(403, &key_refused("write", "other"));
}
