//! Dead letters for queues on other nodes, which are down for a while or lose leadership.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions, QueueBindOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::http_api::{HttpApi, eventually};
use super::load::open;
use super::metrics::sum;
use super::minority::PartialOutage;
use super::nodes::Nodes;
use crate::support::waiting::{acked, confirming};

const TIMEOUT: Duration = Duration::from_secs(60);

/// More than the buffer for another node can hold, so the rest must stay in the source queue.
const MESSAGES: usize = 400;
const BODY_BYTES: usize = 256 * 1024;

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

async fn declare(channel: &Channel, name: &str, arguments: &[(&str, AMQPValue)]) -> lapin::Result<()> {
    let mut table = FieldTable::default();
    for (key, value) in arguments {
        table.insert((*key).into(), value.clone());
    }
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(name.into(), options, table).await.map(drop)
}

/// Connects with confirms, and retries until the cluster is ready.
async fn connect(address: &str) -> (Connection, Channel) {
    let attempt = async {
        loop {
            if let Ok((connection, channel)) = open(address).await
                && channel.confirm_select(ConfirmSelectOptions::default()).await.is_ok()
            {
                return (connection, channel);
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, attempt).await.expect("the node accepts clients")
}

/// Publishes numbered messages that expire at once.
async fn publish(channel: &Channel, numbers: std::ops::Range<usize>) {
    let properties = BasicProperties::default().with_delivery_mode(2).with_expiration("1".into());
    for number in numbers {
        let body = format!("{number} {}", " ".repeat(BODY_BYTES));
        let options = BasicPublishOptions::default();
        let confirm = channel
            .basic_publish("".into(), "source".into(), options, body.as_bytes(), properties.clone())
            .await;
        let confirm = timeout(TIMEOUT, confirm.expect("the connection is there")).await;
        assert!(confirm.expect("it is confirmed in time").is_ok());
    }
}

/// Consumes until all messages have arrived in the target queue.
async fn take_all(channel: &Channel) {
    let options = BasicConsumeOptions::default();
    let consuming = channel.basic_consume("target".into(), "all".into(), options, FieldTable::default());
    let mut consumer = consuming.await.expect("a consumer");
    let mut missing: BTreeSet<_> = (0..MESSAGES).collect();
    while !missing.is_empty() {
        let next = timeout(TIMEOUT, consumer.next()).await;
        let delivery = next
            .unwrap_or_else(|_| {
                panic!("{} dead letters are missing, such as {:?}", missing.len(), missing.first())
            })
            .expect("the consumer is active")
            .expect("a delivery");
        let body = String::from_utf8_lossy(&delivery.data);
        let number = body.split(' ').next().and_then(|number| number.parse().ok());
        missing.remove(&number.expect("a message number"));
        delivery.ack(BasicAckOptions::default()).await.expect("it can be acknowledged");
    }
}

fn source() -> [(&'static str, AMQPValue); 3] {
    let routing_key = ("x-dead-letter-routing-key", text("target"));
    [("x-queue-type", text("quorum")), ("x-dead-letter-exchange", text("")), routing_key]
}

#[test]
fn dead_letters_for_a_queue_without_a_majority_hold_up_no_others_and_arrive_later() {
    // Together they exceed the buffer for another node.
    const AWAY: u32 = 50;
    let mut outage = PartialOutage::prepare(&Vec::new());
    outage.begin();
    let (away, healthy) = (outage.lost, outage.kept);
    let conn = outage.nodes.connect(outage.survivor);
    let ch = confirming(&conn, 1);
    ch.queue_declare("delay").durable().arg("x-message-ttl", 100).arg("x-dead-letter-exchange", "").ok();
    ch.queue_bind("delay", "amq.fanout", "").ok();
    for number in 0..AWAY {
        acked(ch, ch.publish("amq.fanout", away, number.to_string() + &" ".repeat(BODY_BYTES)));
    }
    acked(ch, ch.publish("amq.fanout", healthy, "on time"));
    assert_eq!(ch.pull_soon(healthy).text(), "on time");
    let api = HttpApi::at(&outage.nodes.management()[outage.survivor]);
    eventually("the finding", || {
        let findings = api.get("/findings").1.to_string();
        findings.contains(&format!("holding 50 messages for queue '{away}'")).then_some(())
    });
    let row = || api.get(&format!("/queues/%2F/{away}")).1;
    assert_eq!(row().get("messages"), None, "an unavailable queue must not look empty");
    outage.end();
    eventually("the first dead letter", || row()["messages"].as_u64().filter(|count| *count > 0));
    // The returning node gets leaders back. If the waiting messages are in such a group, some can arrive twice.
    let mut arrived = BTreeSet::new();
    while arrived.len() < AWAY as usize {
        let got = ch.pull_soon(away);
        assert!(arrived.insert(got.text()) || got.redelivered, "a repetition must be marked");
    }
}

#[test]
#[ignore = "long"]
fn dead_letters_arrive_when_leaders_are_killed() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let addresses = nodes.addresses();
    let (_connection, channel) = runtime.block_on(connect(&addresses[2]));
    nodes.await_healthy();
    runtime.block_on(async {
        declare(&channel, "target", &[("x-queue-type", text("quorum"))]).await.expect("it is declared");
        declare(&channel, "source", &source()).await.expect("it is declared");
    });
    for index in 0..2 {
        let half = MESSAGES / 2;
        runtime.block_on(publish(&channel, index * half..index * half + half));
        nodes.kill(index);
        nodes.start_node(index);
        nodes.await_healthy();
    }
    runtime.block_on(take_all(&channel));
}

// behaviour 300: the copies are counted in the messages, so every leader knows them.
#[test]
fn replicated_queues_that_dead_letter_to_each_other_make_a_limited_number_of_copies() {
    const EXPIRED: &str = "rabbitmq_global_messages_dead_lettered_expired_total";
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = connect(&nodes.addresses()[0]).await;
        for index in 0..7 {
            let queue = format!("linked-{index}");
            declare(&channel, &queue, &[("x-queue-type", text("quorum"))]).await.expect("it is declared");
            let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
            let bound = channel.queue_bind(queue.into(), "amq.fanout".into(), "".into(), options, arguments);
            bound.await.expect("it is bound");
        }
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let published =
            channel.basic_publish("amq.fanout".into(), "".into(), options, b"m", properties).await;
        published.expect("the connection is there").await.expect("it is confirmed");
    });
    let definition = json!({"message-ttl": 1, "dead-letter-exchange": "amq.fanout"});
    let policy = json!({"pattern": "^linked", "definition": definition});
    let api = HttpApi::at(&nodes.management()[0]);
    assert_eq!(api.request("PUT", "/policies/%2F/links", &policy).0, 201);
    // 7 messages become 7 * 6 copies, and the limit does not allow 7 * 6 * 5.
    eventually("the copies to expire", || (sum(&nodes, EXPIRED) >= 49.0).then_some(()));
    eventually("the copies to be kept", || (sum(&nodes, "warren_undeliverable_total") >= 42.0).then_some(()));
    std::thread::sleep(Duration::from_millis(200));
    let expired = sum(&nodes, EXPIRED);
    assert!(expired < 60.0, "{expired} messages expired");
}

#[test]
fn dead_letters_that_a_full_queue_refuses_on_another_node_are_undeliverable() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    // The counters of a queue begin again with each leader.
    super::waiting_messages::await_balanced_leaders(&nodes);
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = connect(&nodes.addresses()[0]).await;
        let limit = [("x-max-length", AMQPValue::LongInt(3)), ("x-overflow", text("reject-publish"))];
        let target = [&limit[..], &[("x-queue-type", text("quorum"))]].concat();
        declare(&channel, "target", &target).await.expect("it is declared");
        declare(&channel, "source", &source()).await.expect("it is declared");
        publish(&channel, 0..10).await;
    });
    let api = HttpApi::at(&nodes.management()[1]);
    let expected = json!({"dead_lettered": 3, "target_full": 7});
    eventually("the source to count them", || {
        (api.request("GET", "/queues/%2F/source", &json!(null)).1["flow"]["left"] == expected).then_some(())
    });
    assert_eq!(sum(&nodes, "warren_undeliverable_dropped_total"), 0.0);
}
