//! Policies that affect a million messages or 100,000 queues must not block other clients.

use std::time::{Duration, Instant};

use lapin::options::{BasicPublishOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Connection};

use super::broker::{Client, TIMEOUT, TestBroker, int};

const MILLION: u32 = 1_000_000;

/// Maximum response time of other queues on a busy machine. Large changes run in steps of some thousand
/// messages, so it is usually a few milliseconds; without steps it would be the duration of the whole change.
const ROUND_TRIP: Duration = Duration::from_millis(500);

async fn fill(connection: &Connection, queue: &str, count: u32) {
    let channel = connection.create_channel().await.unwrap();
    for _ in 0..count {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        channel.basic_publish("".into(), queue.into(), options, b"0123456789", properties).await.unwrap();
    }
}

async fn declare_and_fill(broker: &TestBroker, client: &Client, queue: &str, count: u32) {
    client.declare(queue, &[]).await;
    let connection = broker.connect().await;
    fill(&connection, queue, count).await;
    let start = Instant::now();
    while client.count(queue).await < count {
        assert!(start.elapsed() < TIMEOUT * 3);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Publishes to and gets from other queues until `queue` has `expected_count` messages. Returns the longest
/// round trip.
async fn longest_round_trip(client: &Client, queue: &str, expected_count: u32) -> Duration {
    let (start, mut longest) = (Instant::now(), Duration::ZERO);
    while client.count(queue).await != expected_count {
        assert!(start.elapsed() < TIMEOUT * 3, "{} messages remain", client.count(queue).await);
        let round_start = Instant::now();
        for n in 0..8 {
            let other = format!("other{n}");
            assert!(client.publish(&other, "x").await);
            assert_eq!(client.get(&other).await.as_deref(), Some("x"));
        }
        longest = longest.max(round_start.elapsed() / 8);
    }
    longest
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_a_million_messages_does_not_block_other_queues() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    for n in 0..8 {
        client.declare(&format!("other{n}"), &[]).await;
    }
    declare_and_fill(&broker, &client, "big", MILLION).await;
    let start = Instant::now();
    broker.set_policy("length", "^big$", &[("max-length", int(1000))]).await;
    let set = start.elapsed();
    let longest = longest_round_trip(&client, "big", 1000).await;
    println!("set in {set:?}, dropped in {:?}, longest round trip {longest:?}", start.elapsed());
    assert!(longest < ROUND_TRIP, "{longest:?}");

    declare_and_fill(&broker, &client, "bytes", MILLION / 5).await;
    let start = Instant::now();
    broker.set_policy("bytes", "^bytes$", &[("max-length-bytes", int(1_990_000))]).await;
    let longest = longest_round_trip(&client, "bytes", 199_000).await;
    println!("counted and dropped in {:?}, longest round trip {longest:?}", start.elapsed());
    assert!(longest < ROUND_TRIP, "{longest:?}");

    let start = Instant::now();
    broker.set_policy("bytes", "^bytes$", &[("message-ttl", int(1))]).await;
    let longest = longest_round_trip(&client, "bytes", 0).await;
    println!("expired in {:?}, longest round trip {longest:?}", start.elapsed());
    assert!(longest < ROUND_TRIP, "{longest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_for_100_000_queues_applies_within_seconds() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    let options = QueueDeclareOptions { nowait: true, ..QueueDeclareOptions::default() };
    for n in 0..100_000 {
        let name = format!("service.{}.events.{n}", n % 100);
        client.channel.queue_declare(name.as_str().into(), options, FieldTable::default()).await.unwrap();
    }
    client.declare("last", &[]).await;
    for n in 0..9 {
        broker.set_policy(&format!("p{n}"), &format!(r"^team\.{n}\."), &[("max-length", int(n))]).await;
    }
    let start = Instant::now();
    broker.set_policy("p", r"^service\.\d+\.events", &[("max-length", int(10))]).await;
    let all = start.elapsed();
    let start = Instant::now();
    broker.set_policy("none", "^no-match$", &[("max-length", int(10))]).await;
    println!("100,000 queues: all changed in {all:?}, none changed in {:?}", start.elapsed());
    assert!(all < Duration::from_secs(5), "{all:?}");
    assert_eq!(broker.queue_policy("/", "service.7.events.7").as_deref(), Some("p"));
}
