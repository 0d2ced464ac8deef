//! MQTT where it meets the rest of the broker. Packets, versions and options are tested in `crates/mqtt`.

use serde_json::json;

use crate::support::certificates::{Authority, Folder};
use crate::support::mqtt::{Connect, DUP, QOS_1, RETAIN};
use crate::support::program::warren;
use crate::support::tunnel::Tunnel;
use crate::support::wire::*;

const PORTS: &str = "[mqtt]\nbind = \"127.0.0.1:0\"\nwebsocket_bind = \"127.0.0.1:0\"\n";
const NOT_AUTHORIZED: u8 = 0x87;
const TAKEN_OVER: u8 = 0x8e;

#[test]
fn messages_of_all_sizes_pass_between_the_protocols_over_each_transport() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let secure = "tls_bind = \"127.0.0.1:0\"\nwebsocket_tls_bind = \"127.0.0.1:0\"\n";
    let Some(broker) =
        Broker::own_with(&format!("{PORTS}{secure}{}", folder.config(&authority.sign("localhost"))))
    else {
        return;
    };
    let [direct, secure] = ["MQTT, TLS", "MQTT, WebSocket, TLS"]
        .map(|port| Tunnel::tls(broker.port(port), authority.client(), "localhost"));
    let plain = broker.port("MQTT, WebSocket");
    let sockets = [(plain, "/mqtt"), (plain, "/"), (secure.address(), "/ws")]
        .map(|(address, path)| Tunnel::websocket(address, path));
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.queue_bind(&queue, "amq.topic", "up.*").ok();
    for address in
        [broker.port("MQTT"), direct.address()].into_iter().chain(sockets.iter().map(Tunnel::address))
    {
        let mut client = Connect::clean("").open(address);
        client.subscribe("down/+", 0);
        for size in [0, 100, 200_000, 3_000_000] {
            assert_eq!(client.publish(0, "up/a", &[], &vec![7; size]), Some(0));
            ch.publish("amq.topic", "down.a", ch.pull_soon(&queue).body).send();
            assert!(client.receive().body == vec![7; size]);
        }
        client.disconnect();
    }
}

#[test]
fn a_session_and_retained_messages_survive_a_kill() {
    let Some(mut broker) = single_node(|| Broker::own_with(PORTS)) else { return };
    let [mut device, mut sender] =
        ["device", "sender"].map(|id| Connect::lasting(id).open(broker.port("MQTT")));
    assert_eq!((device.has_session, device.subscribe("a/#", 2)), (false, 1));
    for (topic, body, code) in
        [("a", "1", 0), ("b/1", "old", 0x10), ("b/1", "new", 0x10), ("b/2", "x", 0x10), ("b/2", "", 0x10)]
    {
        assert_eq!(sender.publish(RETAIN, topic, &[], body.as_bytes()), Some(code));
    }
    assert_eq!((device.peek().flags, sender.publish_once("a/once", b"")), (QOS_1, Some(0)));
    broker.kill();
    broker.restart();
    let mut sender = Connect::lasting("sender").open(broker.port("MQTT"));
    assert_eq!(
        (sender.has_session, sender.publish_once("a/once", b""), sender.release()),
        (true, Some(0), true)
    );
    let mut device = Connect::lasting("device").open(broker.port("MQTT"));
    assert_eq!((device.has_session, device.receive().flags), (true, QOS_1 | DUP));
    assert_eq!(device.receive().topic, "a/once");
    device.subscribe("b/+", 0);
    let retained = device.receive();
    assert_eq!((retained.flags, &*retained.topic, &*retained.body), (RETAIN, "b/1", &b"new"[..]));
    device.publish(0, "a/end", &[], b"");
    assert_eq!(device.receive().topic, "a/end");
    assert!(!Connect::clean("device").open(broker.port("MQTT")).has_session);
    assert_eq!(HttpApi::of(&broker).get("/queues").1, json!([]));
}

#[test]
fn a_session_has_the_expiry_of_its_last_connection() {
    let Some(broker) = Broker::temporary() else { return };
    let connect = |expiry_s| Connect { expiry_s, ..Connect::lasting("c") }.open(broker.port("MQTT"));
    let mut first = connect(60);
    first.subscribe("t", 1);
    first.disconnect();
    connect(600).disconnect();
    broker.advance(300_000);
    assert!(connect(0).has_session);
    let mut last = connect(60);
    assert!(!last.has_session);
    last.subscribe("t", 1);
    last.disconnect();
    broker.advance(61_000);
    broker.connect().channel(1).await_gone("mqtt-subscription-cqos1");
}

#[test]
fn a_will_is_published_unless_the_client_says_goodbye_or_returns_in_time() {
    let Some(broker) = Broker::temporary() else { return };
    let port = broker.port("MQTT");
    let with_will = |id, delay_s| Connect { will: Some((id, delay_s)), ..Connect::lasting(id) };
    let mut watcher = Connect::clean("watcher").open(port);
    watcher.subscribe("#", 1);
    // Each connection follows the DISCONNECT of the previous one at once.
    (0..50).for_each(|_| with_will("polite", 0).open(port).send(0xe0, &[]));
    for (id, delay_s, next) in [
        ("resumed", 600, Connect::lasting("resumed")),
        ("replaced", 0, Connect::lasting("replaced")),
        ("reset", 600, Connect::clean("reset")),
    ] {
        let old = with_will(id, delay_s).open(port);
        next.open(port).publish(0, "back", &[], b"");
        assert_eq!(old.last_error(), TAKEN_OVER);
    }
    assert_eq!([(); 5].map(|()| watcher.receive().topic), ["back", "replaced", "back", "reset", "back"]);
    drop(with_will("late", 1).open(port));
    assert_eq!(watcher.receive().topic, "late");
    assert_eq!(Connect { keep_alive_s: 1, ..with_will("silent", 0) }.open(port).last_error(), 0x8d);
    assert_eq!(watcher.receive().topic, "silent");
}

#[test]
fn a_will_that_a_queue_refuses_is_in_the_log() {
    let Some(broker) = Broker::own_with(PORTS) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("full").durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    ch.queue_bind("full", "amq.topic", "state").ok();
    drop(Connect { will: Some(("state", 0)), ..Connect::clean("sensor-7") }.open(broker.port("MQTT")));
    broker.log_with(&["the will of an MQTT client", "sensor-7", "a queue has refused it"]);
}

#[test]
fn a_stop_publishes_the_wills_that_wait() {
    let Some(mut broker) = single_node(|| Broker::own_with(PORTS)) else { return };
    drop(Connect { will: Some(("state", 600)), ..Connect::lasting("c") }.open(broker.port("MQTT")));
    broker.terminate();
    broker.await_end();
    broker.restart();
    let mut watcher = Connect::clean("").open(broker.port("MQTT"));
    watcher.subscribe("state", 1);
    assert_eq!(watcher.receive().body, b"gone");
}

#[test]
fn a_device_reaches_only_its_own_topics_and_session_and_operators_see_why() {
    let Some(broker) = Broker::temporary() else { return };
    let (port, api, own) = (broker.port("MQTT"), HttpApi::of(&broker), "^mqtt-subscription-ann|^amq.topic$");
    api.put("/users/ann", &json!({"password": "ann", "tags": ""}));
    api.put("/permissions/%2F/ann", &json!({"configure": own, "write": own, "read": own}));
    api.put(
        "/topic-permissions/%2F/ann",
        &json!({"exchange": "amq.topic", "write": "^{client_id}\\.", "read": "^{client_id}\\."}),
    );
    let (ann, mut other) =
        (Connect { user: "ann", ..Connect::clean("ann1") }, Connect::clean("other").open(port));
    assert_eq!(Connect { user: "unknown", ..ann }.dial(port).err(), Some(0x86));
    assert_eq!(Connect { id: "other", ..ann }.dial(port).err(), Some(NOT_AUTHORIZED));
    assert_eq!(Connect { will: Some(("ann2/state", 0)), ..ann }.dial(port).err(), Some(NOT_AUTHORIZED));
    assert_eq!(ann.open(port).subscribe("#", 0), NOT_AUTHORIZED);
    let mut client = ann.open(port);
    assert_eq!((client.subscribe("ann1/#", 1), other.publish(0, "ann1/a", &[], b"")), (1, Some(0)));
    assert_eq!(
        [client.publish(0, "ann1/a", &[], b""), client.publish(RETAIN, "ann2/a", &[], b"")],
        [Some(0), Some(NOT_AUTHORIZED)]
    );
    client.disconnect();
    eventually("one connection", || (api.get("/connections").1.as_array()?.len() == 1).then_some(()));
    assert_eq!(api.get("/connections").1[0]["protocol"], "MQTT 5-0");
    eventually("all failures in the record", || {
        let record = warren(&broker, &["failures", "--output", "json"]).out;
        ["choose another ID", "ann2.state", "ann2.a"].iter().all(|text| record.contains(text)).then_some(())
    });
}

#[test]
fn the_reason_code_of_a_refusal_does_not_depend_on_the_name_of_the_vhost() {
    let Some(broker) = Broker::temporary() else { return };
    let api = HttpApi::of(&broker);
    api.put("/users/ann", &json!({"password": "ann", "tags": ""}));
    for vhost in ["plain", "rate limit test", "a - vhost b"] {
        api.put(&format!("/vhosts/{}", vhost.replace(' ', "%20")), &json!({}));
        let connect = Connect { user: &format!("{vhost}:ann"), ..Connect::clean("device") };
        assert_eq!(connect.dial(broker.port("MQTT")).err(), Some(NOT_AUTHORIZED), "{vhost}");
    }
}

#[test]
fn a_burst_with_qos_0_is_kept_up_to_its_size_limit_and_delays_no_publisher() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, mut device) = (broker.connect(), Connect::clean("slow").open(broker.port("MQTT")));
    device.subscribe("t", 0);
    let ch = conn.channel(1);
    let burst = |count| {
        (0..count).for_each(|_| ch.publish("amq.topic", "t", vec![0; 2048]).send());
        ch.sync();
    };
    burst(7000);
    (0..7000).for_each(|_| _ = device.receive());
    burst(20_000);
    eventually("a queue with 16 MiB", || {
        (HttpApi::of(&broker).get("/queues").1[0]["messages_ready"] == 8192).then_some(())
    });
}

#[test]
fn a_subscriber_with_qos_0_cannot_use_up_the_storage_of_its_vhost() {
    let Some(broker) = Broker::temporary() else { return };
    HttpApi::of(&broker).put("/vhost-limits/%2F/max-stored-bytes", &json!({"value": 4 << 20}));
    let [mut slow, mut sender] = ["slow", "sender"].map(|id| Connect::clean(id).open(broker.port("MQTT")));
    slow.subscribe("t", 0);
    (0..400).for_each(|_| assert_eq!(sender.publish(0, "t", &[], &vec![0; 100_000]), Some(0)));
    sender.subscribe("other", 1);
    assert_eq!(sender.publish(0, "other", &[], &vec![0; 100_000]), Some(0));
}

#[test]
fn a_resumed_session_gets_the_retained_messages_until_it_has_acknowledged_them() {
    let Some(broker) = Broker::temporary() else { return };
    let open = || Connect::lasting("device").open(broker.port("MQTT"));
    Connect::clean("").open(broker.port("MQTT")).publish(RETAIN, "config", &[], b"v");
    let mut device = open();
    device.subscribe("#", 1);
    assert_eq!(device.peek().topic, "config");
    let mut device = open();
    assert_eq!(device.receive().flags, QOS_1 | RETAIN);
    for _ in 0..2 {
        device.send(0x30, &[&crate::support::mqtt::text("end"), &[0]]);
        assert_eq!(device.receive().topic, "end");
        device = open();
    }
}

#[test]
fn a_connect_whose_socket_is_closed_at_once_discards_no_session() {
    let Some(broker) = single_node(|| Broker::own_with(PORTS)) else { return };
    let (port, ids) = (broker.port("MQTT"), ["a", "b", "c", "d", "e", "f", "g", "h"]);
    ids.into_iter().for_each(|id| Connect::lasting(id).open(port).disconnect());
    broker.log_info();
    broker.signal("STOP");
    ids.into_iter().for_each(|id| drop(Connect::clean(id).send(port)));
    broker.signal("CONT");
    eventually("a refusal for each", || {
        (broker.log().matches("has closed its socket").count() >= ids.len()).then_some(())
    });
    assert!(ids.iter().all(|id| Connect::lasting(id).open(port).has_session));
}

#[test]
fn each_message_of_a_shared_subscription_reaches_one_member() {
    let Some(broker) = Broker::temporary() else { return };
    let [mut first, mut second, mut sender] =
        ["first", "second", "sender"].map(|id| Connect::clean(id).open(broker.port("MQTT")));
    assert_eq!([&mut first, &mut second].map(|member| member.subscribe("$share/workers/jobs/#", 1)), [1, 1]);
    ["jobs/1", "jobs/2"].into_iter().for_each(|topic| _ = sender.publish(0, topic, &[], b""));
    let unacknowledged = first.peek().topic;
    assert_ne!(second.receive().topic, unacknowledged);
    drop(first);
    assert_eq!(second.receive().topic, unacknowledged);
}

#[test]
fn a_session_is_resumed_only_with_the_permissions_for_its_topics() {
    let Some(broker) = Broker::temporary() else { return };
    let (port, api) = (broker.port("MQTT"), HttpApi::of(&broker));
    let restrict = |user: &str, read: &str| {
        api.put(
            &format!("/topic-permissions/%2F/{user}"),
            &json!({"exchange": "amq.topic", "write": ".*", "read": read}),
        );
    };
    for user in ["jo", "jo.smith"] {
        api.put(&format!("/users/{user}"), &json!({"password": user, "tags": ""}));
        api.put(
            &format!("/permissions/%2F/{user}"),
            &json!({"configure": ".*", "write": ".*", "read": ".*"}),
        );
        restrict(user, "^{username}\\.");
    }
    let owner = Connect { user: "jo.smith", ..Connect::lasting("c") };
    let mut device = owner.open(port);
    assert_eq!(["jo.smith/a", "jo.smith/b"].map(|topic| device.subscribe(topic, 1)), [1, 1]);
    device.disconnect();
    assert_eq!(Connect { user: "jo", ..owner }.dial(port).err(), Some(NOT_AUTHORIZED));
    restrict("jo.smith", "b$");
    let mut sender = Connect::clean("").open(port);
    ["jo.smith/a", "jo.smith/b"].into_iter().for_each(|topic| _ = sender.publish(0, topic, &[], b""));
    assert_eq!(owner.open(port).receive().topic, "jo.smith/b");
}

#[test]
fn neither_a_connection_limit_nor_a_waiting_will_locks_a_device_out() {
    let Some(broker) = Broker::temporary() else { return };
    let (port, api) = (broker.port("MQTT"), HttpApi::of(&broker));
    api.put("/users/ann", &json!({"password": "ann", "tags": ""}));
    api.put("/permissions/%2F/ann", &json!({"configure": "^$", "write": ".*", "read": "^$"}));
    api.put("/user-limits/ann/max-connections", &json!({"value": 1}));
    drop(Connect { will: Some(("state", 600)), ..Connect::lasting("c") }.open(port));
    let ann = Connect { user: "ann", ..Connect::clean("c") };
    let old = eventually("the end of the other user's connection", || ann.dial(port).ok());
    let _new = ann.open(port);
    let mut other = Connect::clean("d").open(port);
    api.put("/permissions/%2F/ann", &json!({"configure": ".*", "write": ".*", "read": ".*"}));
    assert_eq!((old.last_error(), Connect { id: "d", ..ann }.dial(port).err()), (TAKEN_OVER, Some(0x97)));
    assert!(other.publish(0, "t", &[], b"").is_some(), "a refused client takes no client ID");
}
