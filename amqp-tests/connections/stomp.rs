//! STOMP where it meets the rest of the broker. Frames, receipts and transactions are tested in `crates/stomp`.

use serde_json::json;

use crate::support::certificates::{Authority, Folder};
use crate::support::program::warren;
use crate::support::stomp::Stomp;
use crate::support::tunnel::Tunnel;
use crate::support::waiting::delayed_exchange;
use crate::support::wire::*;

const PORTS: &str = "[stomp]\nbind = \"127.0.0.1:0\"\nwebsocket_bind = \"127.0.0.1:0\"\n";

#[test]
fn messages_of_all_sizes_pass_between_the_protocols_over_each_transport() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let secure = "tls_bind = \"127.0.0.1:0\"\nwebsocket_tls_bind = \"127.0.0.1:0\"\n";
    let config = format!("{PORTS}{secure}{}", folder.config(&authority.sign("localhost")));
    let Some(broker) = Broker::own_with(&config) else { return };
    let tls = |port| Tunnel::tls(broker.port(port), authority.client(), "localhost");
    let (plain, secure) = (broker.port("STOMP, WebSocket"), tls("STOMP, WebSocket, TLS"));
    let tunnels =
        [tls("STOMP, TLS"), Tunnel::websocket(plain, "/ws"), Tunnel::websocket(secure.address(), "/ws?a=b")];
    let conn = broker.connect();
    let ch = conn.channel(1);
    for address in tunnels.iter().map(Tunnel::address).chain([broker.port("STOMP")]) {
        let (mut client, queue) = (Stomp::open(address), ch.temp_queue());
        client.call(&format!("SUBSCRIBE id:s destination:/topic/{queue}"), b"");
        for size in [0, 100, 200_000, 3_000_000] {
            client.call(&format!("SEND destination:/amq/queue/{queue}"), &vec![0; size]);
            ch.publish("amq.topic", &queue, ch.pull_soon(&queue).body).send();
            assert!(client.expect("MESSAGE").body == vec![0; size]);
        }
        client.call("DISCONNECT", b"");
        assert_eq!(client.line(), None);
    }
}

#[test]
fn a_message_with_a_receipt_and_a_durable_subscription_survive_a_kill() {
    let Some(mut broker) = single_node(|| Broker::own_with(PORTS)) else { return };
    let (mut client, subscription) =
        (Stomp::open(broker.port("STOMP")), "id:s durable:true destination:/topic/news");
    client.call(&format!("SUBSCRIBE ack:client {subscription}"), b"");
    let mut sender = Stomp::open(broker.port("STOMP"));
    sender.call("SEND destination:/topic/news persistent:true", b"m");
    broker.kill();
    broker.restart();
    let mut client = Stomp::open(broker.port("STOMP"));
    client.call(&format!("SUBSCRIBE ack:client {subscription}"), b"");
    assert_eq!(client.expect("MESSAGE").text(), "m");
    client.call(&format!("UNSUBSCRIBE {subscription}"), b"");
    assert_eq!(HttpApi::of(&broker).get("/queues").1, json!([]));
}

#[test]
fn a_refused_subscription_deletes_its_queue_only_if_it_is_new() {
    let Some(broker) = Broker::temporary() else { return };
    let subscribe = "SUBSCRIBE id:s durable:true";
    let queues_after = |headers: &str, error: &str| {
        let mut client = Stomp::open(broker.port("STOMP"));
        client.send(&format!("{subscribe} {headers}"), b"");
        assert!(client.last_error().contains(error), "{headers}");
        HttpApi::of(&broker).get("/queues").1.as_array().expect("a list").len()
    };
    assert_eq!(queues_after("destination:/exchange/none/k", "no exchange 'none'"), 0);
    let bad_consumer = "destination:/topic/k x-queue-type:quorum x-partition-index:0";
    assert_eq!(queues_after(bad_consumer, "x-partition-index"), 0);
    let mut client = Stomp::open(broker.port("STOMP"));
    client.call(&format!("{subscribe} destination:/topic/k x-queue-type:quorum"), b"");
    client.call("UNSUBSCRIBE id:s", b"");
    assert_eq!(queues_after(bad_consumer, "x-partition-index"), 1);
}

#[test]
fn a_job_stays_if_its_result_is_refused() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("jobs").durable().ok();
    ch.queue_declare("full").durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    ch.put("jobs", "job");
    let cases =
        [("/exchange/none", "", "not_found"), ("/amq/queue/full", "transaction:t", "Message refused")];
    for (destination, transaction, error) in cases {
        let mut worker = Stomp::open(broker.port("STOMP"));
        worker.call("SUBSCRIBE id:s ack:client destination:/queue/jobs", b"");
        let id = worker.expect("MESSAGE").headers["ack"].clone();
        worker.send("BEGIN transaction:t", b"");
        worker.send(&format!("SEND destination:{destination} {transaction}"), b"result");
        worker.send(&format!("ACK id:{id} {transaction}"), b"");
        worker.send("COMMIT transaction:t", b"");
        assert!(worker.last_error().starts_with(error));
        ch.await_ready("jobs", 1);
    }
}

#[test]
fn a_deleted_queue_ends_its_subscriptions_and_gives_no_receipt() {
    let Some(broker) = Broker::temporary() else { return };
    let [mut sender, mut receiver] = [(); 2].map(|()| Stomp::open(broker.port("STOMP")));
    receiver.call("SUBSCRIBE id:s destination:/queue/q", b"");
    sender.call("SEND destination:/queue/q", b"");
    receiver.expect("MESSAGE");
    HttpApi::of(&broker).delete("/queues/%2F/q");
    assert_eq!(receiver.expect("ERROR").headers["subscription"], "s");
    sender.send("SEND destination:/queue/q receipt:r", b"");
    assert_eq!(sender.last_error(), "not_found: NOT_FOUND - queue 'q' was deleted");
    receiver.call("SUBSCRIBE id:s destination:/queue/q", b"");
}

#[test]
fn headers_reach_delays_streams_and_reply_queues() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, mut client) = (broker.connect(), Stomp::open(broker.port("STOMP")));
    let ch = conn.channel(1);
    delayed_exchange(ch, "later").ok();
    client.call("SUBSCRIBE id:d destination:/exchange/later/k", b"");
    for headers in ["x-delay-id:a", "x-delay-id:b", "x-delay-id:a x-delay-cancel:true"] {
        client.call(&format!("SEND destination:/exchange/later/k x-delay:60000 {headers}"), b"");
    }
    broker.advance(60_000);
    assert_eq!(client.expect("MESSAGE").headers["x-delay-id"], "b");

    for body in [b"0", b"1"] {
        client.call("SEND destination:/queue/log x-queue-type:stream x-max-length-bytes:1000000", body);
    }
    client.call(
        "SUBSCRIBE id:l destination:/queue/log ack:client prefetch-count:5 x-stream-offset:offset=1",
        b"",
    );
    assert_eq!(client.expect("MESSAGE").headers["x-stream-offset"], "1");

    client.call("SEND destination:/queue/calls reply-to:/temp-queue/t", b"call");
    ch.put(&ch.pull_soon("calls").props.reply_to.expect("a reply queue"), "reply");
    assert_eq!(client.expect("MESSAGE").headers["subscription"], "/temp-queue/t");
}

#[test]
fn operators_see_clients_and_why_they_were_refused() {
    let Some(broker) = Broker::own_with(PORTS) else { return };
    let (port, api) = (broker.port("STOMP"), HttpApi::of(&broker));
    let page = Tunnel::from_web_page(broker.port("STOMP, WebSocket"), "https://evil.example");
    let refused = [
        (port, "login:guest passcode:wrong", "Access refused for user 'guest'"),
        (port, "", "Missing login or passcode header(s)"),
        (port, "login:guest passcode:guest host:none", "Virtual host 'none' access denied"),
        (page.address(), "login:guest passcode:guest", "Access refused for user 'guest'"),
    ];
    for (mut client, text) in refused.map(|(address, headers, text)| (Stomp::dial(address, headers), text)) {
        assert_eq!(client.last_error(), format!("Bad CONNECT: {text}"));
    }
    let mut client = Stomp::open(port);
    client.send("SUBSCRIBE destination:/nowhere/x", b"");
    client.expect("ERROR");
    client.call("SEND destination:/topic/t", b"");
    broker.await_metric("rabbitmq_global_messages_received_total{protocol=\"stomp\"}", 1);
    assert_eq!(api.get("/connections").1[0]["protocol"], "STOMP 1.2");
    let _lost = Stomp::dial(broker.address(), "");
    Dial::to(port).send_protocol_header().expect_socket_closed();
    let texts = ["Unknown destination", "security.anonymous_user", "stomp.bind", "this port expects STOMP"];
    eventually("all failures in the record", || {
        let record = warren(&broker, &["failures", "--output", "json"]).out;
        texts.iter().all(|text| record.contains(text)).then_some(())
    });
}

#[test]
fn heart_beats_work_both_ways() {
    let Some(broker) = Broker::temporary() else { return };
    let mut client = Stomp::dial(broker.port("STOMP"), "login:guest passcode:guest heart-beat:1000,1000");
    assert_eq!(client.expect("CONNECTED").headers["heart-beat"], "1000,1000");
    assert_eq!(client.line().as_deref(), Some(""));
    assert!(client.last_error().contains("missed heartbeats from client, timeout: 1s"));
}
