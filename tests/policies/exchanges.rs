//! Policies for exchanges.

use lapin::ExchangeKind;
use lapin::options::{ExchangeDeclareOptions, QueueBindOptions};
use lapin::types::FieldTable;

use super::broker::{TestBroker, int, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_sets_the_alternate_exchange_immediately() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("unrouted", &[]).await;
    let (bind, none) = (QueueBindOptions::default(), FieldTable::default());
    client
        .channel
        .queue_bind("unrouted".into(), "amq.fanout".into(), "".into(), bind, none.clone())
        .await
        .unwrap();
    let declare = ExchangeDeclareOptions::default();
    client.channel.exchange_declare("e".into(), ExchangeKind::Direct, declare, none).await.unwrap();
    assert!(client.publish_to("e", "k", "lost").await);
    broker.set_policy("p", "^e$", &[("alternate-exchange", text("amq.fanout"))]).await;
    assert!(client.publish_to("e", "k", "found").await, "the channel must not use its cached empty route");
    assert_eq!(client.get("unrouted").await.as_deref(), Some("found"));
    assert_eq!(broker.exchange_policy("e").as_deref(), Some("p"));
    broker.clear_policy("p").await;
    assert!(client.publish_to("e", "k", "lost").await);
    assert_eq!(client.get("unrouted").await, None);
    assert_eq!(broker.exchange_policy("e"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_settings_do_not_affect_exchanges() {
    let broker = TestBroker::new().await;
    broker.set_policy("p", "^amq\\.direct$", &[("max-length", int(1))]).await;
    assert_eq!(broker.exchange_policy("amq.direct").as_deref(), Some("p"));
    assert_eq!(broker.exchange_policy("amq.topic"), None);
    assert!(broker.control.topology().exchange("/", "missing").is_none());
}
