//! Virtual hosts and users: default queue types, limits, and connections after a deletion.

use serde_json::json;

use super::{delete, get, put, set_policy};
use crate::support::waiting::confirming;
use crate::support::wire::*;

fn allow_all(broker: &Broker, vhost: &str, user: &str) {
    let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
    put(broker, &format!("/permissions/{vhost}/{user}"), all);
}

fn add_vhost(broker: &Broker, vhost: &str) -> Dial {
    put(broker, &format!("/vhosts/{vhost}"), json!({}));
    allow_all(broker, vhost, "guest");
    Dial { vhost: vhost.to_owned(), ..Dial::to(broker.address()) }
}

fn add_ann(broker: &Broker) -> Dial {
    put(broker, "/users/ann", json!({"password": "secret", "tags": ""}));
    allow_all(broker, "%2F", "ann");
    Dial { user: "ann".to_owned(), password: "secret".to_owned(), ..Dial::to(broker.address()) }
}

/// Expects that the broker closes the connection, or with another number the channel, with this text.
#[track_caller]
fn expect_close(conn: &Conn, channel: u16, text: &str) {
    let reason = conn.next(channel).method().close().text;
    assert!(reason.contains(text), "{reason}");
}

#[test]
fn vhosts_are_isolated() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    let other = add_vhost(&broker, "other").open();
    assert_eq!(HttpApi::of(&broker).put("/vhosts/other", &json!({})).0, 204, "it exists already");
    set_policy(&broker, "", json!({"max-length": 1}));
    other.channel(1).queue_declare("q").ok();
    assert_eq!(get(&broker, "/queues/%2F/q")["policy"], "p");
    assert!(get(&broker, "/queues/other/q")["policy"].is_null());
    assert_eq!(get(&broker, "/vhosts?columns=name"), json!([{"name": "/"}, {"name": "other"}]));
}

#[test]
fn a_vhost_limits_its_connections() {
    let Some(broker) = Broker::own() else { return };
    let (dial, limit) = (Dial::to(broker.address()), "/vhost-limits/%2F/max-connections");
    put(&broker, limit, json!({"value": 1}));
    let first = dial.open();
    expect_close(
        &dial.send_open(),
        0,
        "access to vhost '/' refused for user 'guest': connection limit (1) is reached",
    );
    first.close();
    let _again = dial.open();
    delete(&broker, limit);
    let _more = dial.open();
    put(&broker, limit, json!({"value": 0}));
    expect_close(&dial.send_open(), 0, "connection limit (0)");
}

#[test]
fn a_vhost_limits_its_queues() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    put(&broker, "/vhost-limits/%2F/max-queues", json!({"value": 1}));
    ch.queue_declare("one").ok();
    ch.queue_declare("one").ok();
    ch.queue_declare("two").send();
    expect_close(&conn, 1, "cannot declare queue 'two': queue limit in vhost '/' (1) is reached");
}

#[test]
fn a_user_has_limits_for_connections_and_channels() {
    let Some(broker) = Broker::own() else { return };
    let ann = add_ann(&broker);
    put(&broker, "/user-limits/ann/max-connections", json!({"value": 1}));
    put(&broker, "/user-limits/ann/max-channels", json!({"value": 2}));
    // A new password keeps the limits.
    put(&broker, "/users/ann", json!({"password": "secret", "tags": "management"}));
    let conn = ann.open();
    expect_close(
        &ann.send_open(),
        0,
        "connection refused for user 'ann': user connection limit (1) is reached",
    );
    conn.channel(1).close().ok();
    conn.channel(2);
    conn.channel(3);
    conn.unopened(4).open().send();
    expect_close(
        &conn,
        0,
        "number of channels opened for user 'ann' has reached the maximum allowed user limit of (2)",
    );
}

#[test]
fn unopened_channels_do_not_count_towards_the_limit() {
    let Some(broker) = Broker::own() else { return };
    put(&broker, "/user-limits/guest/max-channels", json!({"value": 1}));
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("missing").passive().reply().method().is((20, 40));
    // The channel cannot be opened before `channel.close-ok` was sent.
    ch.open().send();
    ch.close_ok().send();
    ch.open().ok();
}

#[test]
fn deleting_a_vhost_closes_its_connections() {
    let Some(broker) = Broker::own() else { return };
    let dial = add_vhost(&broker, "v");
    let (inside, outside) = (dial.open(), broker.connect());
    delete(&broker, "/vhosts/v");
    expect_close(&inside, 0, "vhost 'v' is deleted");
    outside.channel(1);
    expect_close(&dial.send_open(), 0, "vhost v not found");
    assert_eq!(HttpApi::of(&broker).delete("/vhosts/v").0, 404);
}

#[test]
fn deleting_a_user_closes_its_connections() {
    let Some(broker) = Broker::own() else { return };
    let ann = add_ann(&broker);
    let (hers, others) = (ann.open(), broker.connect());
    delete(&broker, "/users/ann");
    expect_close(&hers, 0, "user 'ann' is deleted");
    others.channel(1);
    assert!(ann.try_open().is_none());
}

#[test]
fn the_default_queue_type_applies_to_queues_without_a_type() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    put(&broker, "/vhosts/%2F", json!({"default_queue_type": "quorum"}));
    ch.queue_declare("q").durable().ok();
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    ch.queue_declare("q").durable().ok();
    ch.queue_declare("q").durable().arg("x-queue-type", "classic").send();
    expect_close(&conn, 1, "inequivalent arg 'x-queue-type'");
    assert_eq!(HttpApi::of(&broker).put("/vhosts/%2F", &json!({"default_queue_type": "unknown"})).0, 400);
}
