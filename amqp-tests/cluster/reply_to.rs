//! Requests and direct replies between clients of different nodes.

use std::time::Duration;

use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Consumer};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::declarations::{declare, open};
use super::nodes::Nodes;

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

async fn consume(channel: &Channel, queue: &str) -> Consumer {
    let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
    let consuming = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default());
    consuming.await.expect("a consumer")
}

async fn next(consumer: &mut Consumer) -> Delivery {
    let delivery = timeout(Duration::from_secs(10), consumer.next()).await.expect("a message in time");
    delivery.expect("the consumer is active").expect("a delivery")
}

/// Publishes a message; returns whether it was returned as unroutable.
async fn is_returned(channel: &Channel, key: &ShortString, body: &[u8], properties: BasicProperties) -> bool {
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let published = channel.basic_publish("".into(), key.clone(), options, body, properties).await;
    match published.expect("it can be published").await.expect("a confirm") {
        Confirmation::Ack(returned) => returned.is_some(),
        other => panic!("not confirmed: {other:?}"),
    }
}

async fn is_declared(channel: &Channel, name: &ShortString) -> bool {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(name.clone(), options, FieldTable::default()).await.is_ok()
}

#[test]
fn direct_replies_reach_clients_of_other_nodes() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    Runtime::new().expect("a runtime").block_on(async {
        let (_one, requester) = open(&nodes.addresses()[0]).await;
        let (other, responder) = open(&nodes.addresses()[1]).await;
        declare(&requester, "rpc").await;
        let (mut replies, mut requests) =
            (consume(&requester, REPLY_TO).await, consume(&responder, "rpc").await);
        let mut name = ShortString::default();
        for number in 0..20 {
            let request = BasicProperties::default().with_reply_to(REPLY_TO.into());
            assert!(!is_returned(&requester, &"rpc".into(), &[number], request).await);
            let request_message = next(&mut requests).await;
            name = request_message.properties.reply_to().clone().expect("a name to reply to");
            let reply = BasicProperties::default().with_correlation_id("c".into());
            assert!(!is_returned(&responder, &name, &request_message.data, reply.clone()).await);
            let got = next(&mut replies).await;
            assert_eq!((got.data, got.properties.correlation_id()), (vec![number], reply.correlation_id()));
        }
        assert!(is_declared(&responder, &name).await, "the client is connected");
        requester.close(200, "done".into()).await.expect("it closes");
        assert!(!is_declared(&responder, &name).await, "the client has gone");
        let unknown = ShortString::from("amq.rabbitmq.reply-to.9.unknown");
        let again = other.create_channel().await.expect("a channel");
        assert!(!is_declared(&again, &unknown).await, "there is no such node");
    });
}
