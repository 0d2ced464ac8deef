//! Shovels and links whose source is unreliable or hostile. They lose none of its messages, and stay within the node's budgets.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value as Json, json};

use super::shovels::{await_status, count_source, fill, numbers, shovel, uri};
use crate::support::waiting::{acked, confirming};
use crate::support::wire::*;

/// Passes connections on to a broker, and can fail after a number of the broker's bytes on each.
struct Relay {
    uri: String,
    bytes_max: Arc<AtomicUsize>,
    /// The relay then passes nothing more, instead of closing the connection.
    stalls: Arc<AtomicBool>,
}

impl Relay {
    fn to(broker: &Broker, bytes_max: usize) -> Self {
        let (listener, address) =
            (TcpListener::bind("127.0.0.1:0").expect("a port"), broker.address().to_owned());
        let uri = format!("amqp://guest:guest@{}", listener.local_addr().expect("an address"));
        let relay = Self { uri, bytes_max: Arc::new(bytes_max.into()), stalls: Arc::default() };
        let (bytes_max, stalls) = (Arc::clone(&relay.bytes_max), Arc::clone(&relay.stalls));
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(broker) = TcpStream::connect(&address) else { return };
                let [to_client, to_broker] = [&client, &broker].map(|it| it.try_clone().expect("a socket"));
                std::thread::spawn(move || pass_as_to_rabbitmq(client, to_broker));
                let (bytes_max, stalls) = (bytes_max.load(Ordering::Relaxed), stalls.load(Ordering::Relaxed));
                std::thread::spawn(move || {
                    let _ = to_client.set_nodelay(true);
                    let _ = std::io::copy(&mut (&broker).take(bytes_max as u64), &mut &to_client);
                    if !stalls {
                        let _ = to_client.shutdown(Shutdown::Write);
                    }
                });
            }
        });
        relay
    }
}

/// Hides a capability of the client, so that the broker counts the end of each connection as a failed delivery, as RabbitMQ does.
fn pass_as_to_rabbitmq(mut client: TcpStream, mut broker: TcpStream) {
    let (mut buffer, name) = ([0; 4096], b"uncounted_requeues");
    let _ = broker.set_nodelay(true);
    while let Ok(count @ 1..) = client.read(&mut buffer) {
        if let Some(at) = buffer[..count].windows(name.len()).position(|bytes| bytes == name) {
            buffer[at] = b'_';
        }
        let _ = broker.write_all(&buffer[..count]);
    }
    let _ = broker.shutdown(Shutdown::Both);
}

fn federate(api: &HttpApi, upstream: &Json) {
    api.put("/parameters/federation-upstream/%2F/u", &json!({"value": upstream}));
    api.put("/policies/%2F/p", &json!({"pattern": "^f", "definition": {"federation-upstream": "u"}}));
}

#[test]
fn a_header_that_has_outgrown_its_frame_is_forwarded() {
    let (Some(here), Some(there)) = (Broker::own(), Broker::own()) else { return };
    let (source, destination) = (there.connect(), here.connect());
    let (from, to) = (confirming(&source, 1), destination.channel(1));
    let delay =
        from.queue_declare("delay").arg("x-message-ttl", 1).arg("x-dead-letter-exchange", "amq.fanout");
    delay.ok();
    for queue in ["from", "federated"] {
        from.queue_declare(queue).durable().ok();
        from.queue_bind(queue, "amq.fanout", "").ok();
    }
    acked(from, from.publish("", "delay", "large").header("trace", &"t".repeat(130_950)));
    ["from", "federated"].iter().for_each(|queue| from.await_ready(queue, 1));
    acked(from, from.publish("amq.fanout", "", "small"));

    shovel(&here, &json!({"src-uri": uri(&there)}));
    await_status(&here, "forwarded", 2);
    assert_eq!(to.pull_all("to"), ["large", "small"]);
    count_source(&here, &there, "from", 0);
    to.queue_declare("federated").durable().ok();
    to.consume("federated", "c").no_ack().ok();
    federate(&HttpApi::of(&here), &json!({"uri": uri(&there)}));
    assert_eq!(to.texts(2), ["large", "small"]);
}

#[test]
fn a_connection_that_keeps_failing_does_not_use_up_the_delivery_limit() {
    let (Some(here), Some(there)) = (Broker::own(), Broker::own()) else { return };
    let conn = there.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("from").durable().arg("x-queue-type", "quorum").arg("x-delivery-limit", 4).ok();
    let bodies: Vec<_> = (0..100).map(|number| format!("{number:02000}")).collect();
    bodies.iter().for_each(|body| acked(ch, ch.publish("", "from", body)));
    // At first not even one message passes, and then a few on each connection.
    let relay = Relay::to(&there, 2000);
    shovel(&here, &json!({"src-uri": relay.uri}));
    let reason =
        |status: Json| status["reason"].to_string().contains("failed 2 times in a row").then_some(());
    eventually("a longer pause", || reason(HttpApi::of(&here).get("/shovels/vhost/%2F/s").1));
    relay.bytes_max.store(20_000, Ordering::Relaxed);
    let conn = here.connect();
    let to = conn.channel(1);
    let mut arrived = std::collections::BTreeSet::new();
    while arrived.len() < bodies.len() {
        arrived.insert(to.pull_soon("to").text());
    }
    eventually("the last acknowledgement", || {
        (HttpApi::of(&there).get("/queues/%2F/from").1["messages"] == 0).then_some(())
    });
}

#[test]
fn a_message_above_the_limits_of_this_node_stays_in_its_source() {
    let config = "[limits]\nmessage_bytes_max = 1000\n[memory]\nlarge_messages_bytes = 1048576\n";
    let (Some(here), Some(there)) = (Broker::own_with(config), Broker::own()) else { return };
    fill(&there, "from", 0..5);
    let conn = there.connect();
    let ch = confirming(&conn, 1);
    acked(ch, ch.publish("", "from", vec![7; 2 << 20]));
    fill(&there, "from", 5..10);
    shovel(&here, &json!({"src-uri": uri(&there), "connection-name": "shared"}));
    assert!(await_status(&here, "forwarded", 10)["reason"].to_string().contains("limits.message_bytes_max"));
    assert_eq!(here.connect().channel(1).pull_all("to"), numbers(0..10));
    count_source(&here, &there, "from", 1);
}

#[test]
fn the_sockets_of_links_leave_room_for_clients() {
    let (Some(here), Some(there)) = (Broker::own_with("[listener]\nconnections_max = 20\n"), Broker::own())
    else {
        return;
    };
    let (api, conn) = (HttpApi::of(&here), here.connect());
    let ch = conn.channel(1);
    federate(&api, &json!({"uri": uri(&there)}));
    (0..40).for_each(|number| drop(ch.exchange_declare(&format!("f{number}"), "fanout").ok()));
    let await_error =
        |text| eventually(text, || api.get("/federation-links").1.to_string().contains(text).then_some(()));
    await_error("no socket left for shovels and links");
    let clients: Vec<_> = (0..9).map(|_| here.connect()).collect();
    drop(clients);
    api.put("/vhost-limits/%2F/max-connections", &json!({"value": 5}));
    await_error("links of vhost '/' already use 5 sockets");
}

#[test]
fn wrong_passwords_in_local_uris_are_delayed_like_those_of_clients() {
    let Some(broker) = Broker::own() else { return };
    let uris: Vec<_> = (0..60).map(|number| format!("amqp://root:guess-{number}@")).collect();
    shovel(&broker, &json!({"src-uri": uris}));
    std::thread::sleep(Duration::from_secs(3));
    let failures = HttpApi::of(&broker).get("/failures").1;
    let guesses: u64 = failures.as_array().into_iter().flatten().filter_map(|it| it["count"].as_u64()).sum();
    assert!(guesses < 10, "{guesses} passwords were tried");
}

mod measurements {
    use super::*;

    #[test]
    fn messages_that_a_source_never_completes_block_no_publisher() {
        let config = "[memory]\nlimit_bytes = \"256MiB\"\n";
        let (Some(here), Some(there)) = (Broker::own_with(config), Broker::own()) else { return };
        let (conn, relay, api) = (there.connect(), Relay::to(&there, 39 << 20), HttpApi::of(&here));
        relay.stalls.store(true, Ordering::Relaxed);
        let ch = confirming(&conn, 1);
        for queue in numbers(0..10) {
            ch.queue_declare(&queue).durable().ok();
            acked(ch, ch.publish("", &queue, vec![7; 40 << 20]));
            let value =
                json!({"src-uri": relay.uri, "src-queue": queue, "dest-uri": "amqp://", "dest-queue": "to"});
            api.put(&format!("/parameters/shovel/%2F/{queue}"), &json!({"value": value}));
        }
        eventually("an eviction", || {
            api.get("/shovels").1.to_string().contains("low on memory").then_some(())
        });
        fill(&here, "bystander", 0..10);
        assert!(
            here.peak_bytes() < 256 << 20 && !here.log().contains("memory alarm:"),
            "{} bytes",
            here.peak_bytes()
        );
    }
}
