//! The effect of each policy key on existing queues, and what happens when the policy is deleted.

use std::time::Duration;

use lapin::options::{BasicConsumeOptions, BasicGetOptions, BasicNackOptions};
use lapin::types::FieldTable;
use warren::broker::policy::PolicyScope;
use warren::node::ControlError;

use super::broker::{TestBroker, clear_policy, int, set_policy, spec, text};

#[tokio::test(flavor = "multi_thread")]
async fn message_ttl_applies_to_existing_and_new_messages() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    assert!(client.publish("q", "old").await);
    tokio::time::sleep(Duration::from_millis(30)).await;
    broker.set_policy("p", "^q$", &[("message-ttl", int(20))]).await;
    client.wait_for_count("q", 0).await;
    assert!(client.publish("q", "new").await);
    client.wait_for_count("q", 0).await;
    broker.clear_policy("p").await;
    assert!(client.publish("q", "kept").await);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.count("q").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn expires_counts_from_the_time_of_the_policy() {
    let broker = TestBroker::temporary().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    client.declare("stays", &[]).await;
    broker.advance(160_000).await;
    broker.set_policy("p", "^q$", &[("expires", int(150_000))]).await;
    assert!(client.queue_exists(&broker, "q").await, "time before the policy does not count");
    broker.advance(150_000).await;
    assert!(!client.queue_exists(&broker, "q").await);
    assert!(client.queue_exists(&broker, "stays").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn max_length_drops_the_oldest_messages_until_it_is_cleared() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    for body in ["1", "2", "3"] {
        assert!(client.publish("q", body).await);
    }
    broker.set_policy("p", "^q$", &[("max-length", int(1))]).await;
    client.wait_for_count("q", 1).await;
    assert!(client.publish("q", "4").await);
    assert_eq!(client.count("q").await, 1);
    broker.clear_policy("p").await;
    assert!(client.publish("q", "5").await);
    assert_eq!(client.get("q").await.as_deref(), Some("4"));
    assert_eq!(client.get("q").await.as_deref(), Some("5"));
}

#[tokio::test(flavor = "multi_thread")]
async fn max_length_bytes_counts_existing_messages() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    for body in ["1111", "2222", "3333"] {
        assert!(client.publish("q", body).await);
    }
    broker.set_policy("p", "^q$", &[("max-length-bytes", int(9))]).await;
    client.wait_for_count("q", 2).await;
    assert!(client.publish("q", "4").await);
    assert_eq!(client.count("q").await, 3);
    assert_eq!(client.get("q").await.as_deref(), Some("2222"));
}

#[tokio::test(flavor = "multi_thread")]
async fn overflow_selects_between_dropping_and_rejecting() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    assert!(client.publish("q", "1").await);
    broker.set_policy("p", "^q$", &[("max-length", int(1)), ("overflow", text("reject-publish"))]).await;
    assert!(!client.publish("q", "2").await, "rejected");
    broker.clear_policy("p").await;
    assert!(client.publish("q", "3").await);
    assert_eq!(client.get("q").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_sets_the_dead_letter_exchange_for_later_messages() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[("x-max-length", int(1))]).await;
    client.declare("dead", &[]).await;
    for body in ["1", "2"] {
        assert!(client.publish("q", body).await);
    }
    let to_dead = [("dead-letter-exchange", text("")), ("dead-letter-routing-key", text("dead"))];
    broker.set_policy("p", "^q$", &to_dead).await;
    assert!(client.publish("q", "3").await);
    client.wait_for_count("dead", 1).await;
    assert_eq!(client.get("dead").await.as_deref(), Some("2"));
    broker.clear_policy("p").await;
    assert!(client.publish("q", "4").await);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(client.count("dead").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_sets_the_delivery_limit() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    let limit = spec("^q$", "classic_queues", 0, &[("delivery-limit", int(1))]);
    broker.control.apply(set_policy("/", PolicyScope::User, "p", limit)).await.unwrap();
    assert!(client.publish("q", "1").await);
    for _ in 0..2 {
        let got = client.channel.basic_get("q".into(), BasicGetOptions::default()).await.unwrap().unwrap();
        got.delivery.acker.nack(BasicNackOptions { requeue: true, multiple: false }).await.unwrap();
    }
    assert_eq!(client.get("q").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lower_limit_of_policy_and_argument_applies() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    let arguments = [("x-max-length", int(2))];
    client.declare("q", &arguments).await;
    broker.set_policy("p", "^q$", &[("max-length", int(5))]).await;
    for body in ["1", "2", "3"] {
        assert!(client.publish("q", body).await);
    }
    assert_eq!(client.count("q").await, 2);
    broker.set_policy("p", "^q$", &[("max-length", int(1))]).await;
    client.wait_for_count("q", 1).await;
    client.declare("q", &arguments).await;
    let refused = client.try_declare("q", &[]).await.unwrap_err().to_string();
    assert!(refused.contains("inequivalent arg 'x-max-length'"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_highest_priority_applies_within_the_operator_policy() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    broker.set_policy("low", "", &[("max-length", int(1))]).await;
    let high = spec("q", "queues", 7, &[("max-length", int(4)), ("message-ttl", int(60_000))]);
    broker.control.apply(set_policy("/", PolicyScope::User, "high", high)).await.unwrap();
    broker.set_operator_policy("op", "^q$", &[("max-length", int(3))]).await;
    for body in ["1", "2", "3", "4", "5"] {
        assert!(client.publish("q", body).await);
    }
    assert_eq!(client.count("q").await, 3);
    let effective = broker.control.topology().queue("/", "q").unwrap().effective_policy.clone().unwrap();
    assert_eq!(&*effective.policy.as_ref().unwrap().name, "high");
    assert_eq!(&*effective.operator_policy.as_ref().unwrap().name, "op");
    let expected = super::broker::table(&[("max-length", int(3)), ("message-ttl", int(60_000))]);
    assert_eq!(effective.definition, expected);
    broker.control.apply(clear_policy(PolicyScope::Operator, "op")).await.unwrap();
    assert!(client.publish("q", "6").await);
    assert_eq!(client.count("q").await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_to_selects_the_objects_of_a_policy() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("classic", &[]).await;
    client.declare("quorum", &[("x-queue-type", text("quorum"))]).await;
    for (apply_to, classic, quorum) in [
        ("queues", true, true),
        ("classic_queues", true, false),
        ("quorum_queues", false, true),
        ("exchanges", false, false),
        ("streams", false, false),
        ("all", true, true),
    ] {
        let policy = spec("", apply_to, 0, &[("max-length", int(9))]);
        broker.control.apply(set_policy("/", PolicyScope::User, "p", policy)).await.unwrap();
        let holds = |name| broker.queue_policy("/", name).is_some();
        assert_eq!((holds("classic"), holds("quorum")), (classic, quorum), "{apply_to}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_policies_are_rejected_with_rabbitmqs_texts() {
    let broker = TestBroker::new().await;
    for (policy, expected) in [
        (spec("", "all", 0, &[("nope", int(1))]), "[{<<\"nope\">>,1}] are not recognised policy settings"),
        (spec("", "all", 0, &[("message-ttl", int(-1))]), "-1 is not a valid message TTL"),
        (spec("", "all", 0, &[]), "no policy provided"),
        (
            spec("(", "all", 0, &[("message-ttl", int(1))]),
            "pattern should be regular expression but is invalid: {\"missing closing parenthesis\",1}",
        ),
    ] {
        let refused = broker.control.apply(set_policy("/", PolicyScope::User, "p", policy)).await;
        let Err(ControlError::Invalid(text)) = refused else { panic!("{refused:?}") };
        assert_eq!(text.split(". Hint: ").next(), Some(expected));
    }
    let missing = broker.control.apply(clear_policy(PolicyScope::User, "p")).await;
    assert!(matches!(missing, Err(ControlError::NotFound(_))), "{missing:?}");
    let policy = spec("", "all", 0, &[("message-ttl", int(1))]);
    let elsewhere = broker.control.apply(set_policy("gone", PolicyScope::User, "p", policy)).await;
    assert!(matches!(elsewhere, Err(ControlError::NotFound(_))), "{elsewhere:?}");
    assert!(broker.control.topology().policies("/", PolicyScope::User).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_does_not_affect_unacknowledged_messages() {
    let broker = TestBroker::new().await;
    let client = broker.client().await;
    client.declare("q", &[]).await;
    for body in ["1", "2", "3"] {
        assert!(client.publish("q", body).await);
    }
    let consumer = client
        .channel
        .basic_consume("q".into(), "c".into(), BasicConsumeOptions::default(), FieldTable::default())
        .await
        .unwrap();
    let mut deliveries = futures_util::StreamExt::take(consumer, 3);
    let mut held = Vec::new();
    while let Some(delivery) = futures_util::StreamExt::next(&mut deliveries).await {
        held.push(delivery.unwrap());
    }
    broker.set_policy("p", "", &[("max-length", int(1)), ("max-length-bytes", int(1))]).await;
    for delivery in held {
        delivery.acker.ack(lapin::options::BasicAckOptions::default()).await.unwrap();
    }
    client.wait_for_count("q", 0).await;
}
