//! Message groups. In words such as `a1` the first character is the group.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use serde_json::json;

use crate::support::call::Call;
use crate::support::setup::*;
use crate::support::wire::*;

const HEADER: &str = "x-message-group-header";
const PROPERTY: &str = "x-message-group-property";
const LIMIT: &str = "x-message-group-max-unacked";

fn declare(ch: Channel<'_>) -> Call<'_> {
    ch.queue_declare("q").durable().arg(HEADER, "key")
}

#[test]
fn arguments_are_checked_and_compared() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let with_header = |name, value| table([(HEADER, "key".into()), (name, value)]);
    ch.expect_refused(
        table([(HEADER, "".into())]),
        "for queue 'q' in vhost '/': expected a string of 1 to 255 bytes",
    );
    ch.expect_refused(table([(PROPERTY, "type".into())]), "expected one of the strings");
    ch.expect_refused(table([(LIMIT, 2.into())]), "it needs x-");
    for limit in [0, -1, 65_536] {
        ch.expect_refused(with_header(LIMIT, limit.into()), &format!("to 65535, got the integer '{limit}'"));
    }
    for (name, value) in [(PROPERTY, "app_id".into()), ("x-max-priority", 5.into())] {
        ch.expect_refused(with_header(name, value), &format!("{HEADER} and {name} are mutually exclusive"));
    }
    declare(ch).ok();
    ch.expect_refused(table([(HEADER, "other".into())]), "inequivalent arg");
    ch.expect_refused(with_header(LIMIT, 2.into()), "inequivalent arg");
}

#[test]
fn a_group_waits_for_its_unacknowledged_message() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.offer_words("q", "a1 a2 a3 b1 b2 c1");
    ch.consume("q", "c").ok();
    assert_eq!(ch.texts(3), ["a1", "b1", "c1"]);
    assert!(ch.get("q").is_none());
    api.await_queue(
        "q",
        json!({"messages_ready": 3, "message_groups": {"blocked": 3, "parked": 3, "stalled": false}}),
    );
    api.await_queue("q/message-groups?count=1", json!([{"group": "a", "parked": 2, "consumer_tag": "c"}]));
    for (name, value) in [("blocked", 3), ("parked", 3), ("stalled", 0)] {
        broker.await_metric(&format!("warren_queue_message_groups_{name}"), value);
    }
    for (settle, next, redelivered) in
        [(ch.nack(1).requeue(), "a1", true), (ch.reject(4), "a2", false), (ch.ack(2), "b2", false)]
    {
        settle.send();
        let got = ch.delivery();
        assert_eq!((got.text().as_str(), got.redelivered), (next, redelivered));
    }
}

#[test]
fn a_retry_delay_blocks_only_its_group_also_after_a_crash() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).arg("x-delayed-retry-type", "all").arg("x-delayed-retry-min", 600_000).ok();
    ch.offer_words("q", "a1 a2");
    ch.nack(ch.get_soon("q").tag).requeue().send();
    ch.close().ok();
    ch.offer_words("q", "b1 b2");
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!(ch.pull_all("q"), ["b1", "b2"]);
    ch.queue_purge("q").ok();
    ch.offer_words("q", "a3");
    assert_eq!(ch.get_words("q"), "a3");
}

#[test]
fn a_timeout_passes_the_group_to_another_consumer() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.offer_words("q", "a1 a2");
    ch.consume("q", "slow").arg("x-consumer-timeout", 50).ok();
    assert_eq!(ch.texts(1), ["a1"]);
    let other = conn.channel(2);
    other.consume("q", "").no_ack().ok();
    assert_eq!(other.texts(2), ["a1", "a2"]);
}

#[test]
fn a_slow_group_on_disk_does_not_delay_10000_others() {
    let Some(broker) = Broker::own_with(SMALL_NODE) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.offer(
        "q",
        (0..20_000).map(|number| (format!("{number:200}"), table([("key", (number % 2 * number).into())]))),
    );
    let slow = ch.get_soon("q");
    ch.consume("q", "").no_ack().ok();
    assert!(ch.deliveries(10_000).iter().map(Delivery::number).eq((1..20_000).step_by(2)));
    ch.ack(slow.tag).send();
    assert!(ch.deliveries(9999).iter().map(Delivery::number).eq((2..20_000).step_by(2)));
}

#[test]
fn random_consumers_never_share_a_group_or_break_its_order() {
    const COUNT: u32 = 2000;
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("dead").durable().ok();
    let queue = declare(ch).arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead");
    queue.arg("x-delivery-limit", 2).arg("x-delayed-retry-type", "failed").arg("x-delayed-retry-min", 5).ok();
    let mut dice = Dice(1);
    for number in 0..COUNT {
        let publish = ch.publish("", "q", number.to_string()).header("key", dice.below(200));
        publish.expiration(&dice.below(20_000).to_string()).send();
    }
    let join = || {
        let conn = broker.connect();
        conn.channel(1).qos(0, 20, false).ok();
        conn.unopened(1).consume("q", "").ok();
        (conn, Vec::<Delivery>::new())
    };
    let mut consumers: Vec<_> = (0..8).map(|_| join()).collect();
    let (mut unacked, mut lowest, mut acked) = (HashSet::new(), HashMap::new(), 0);
    let group = |got: &Delivery| got.props.header("key").int();
    let mut round = || {
        for (conn, held) in &mut consumers {
            let (ch, leaves) = (conn.unopened(1), dice.below(10) == 0);
            for got in held.drain(..) {
                unacked.remove(&group(&got));
                match dice.below(10) {
                    _ if leaves => {}
                    0 => ch.nack(got.tag).requeue().send(),
                    1 => ch.reject(got.tag).requeue().send(),
                    2 => ch.reject(got.tag).send(),
                    _ => {
                        ch.ack(got.tag).send();
                        lowest.insert(group(&got), got.number() + 1);
                        acked += 1;
                    }
                }
            }
            if leaves {
                conn.close();
                (*conn, _) = join();
            }
            while let Event::Method(method) = conn.next_within(1, Duration::ZERO) {
                let got = method.delivery();
                assert!(unacked.insert(group(&got)), "two messages of a group are unacknowledged");
                assert!(
                    lowest.insert(group(&got), got.number()) <= Some(got.number()),
                    "{got:?} is too late"
                );
                held.push(got);
            }
        }
        acked + ch.counts("dead").0
    };
    for count in (100..=COUNT).step_by(100) {
        eventually("more settled messages", || (round() >= count).then_some(()));
    }
    assert_eq!(round(), COUNT);
}

#[test]
fn keys_are_compared_with_their_type() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    let keys = [Value::I8(7), Value::I64(7), "7".into(), Value::Void, Value::Void];
    ch.offer("q", (0..).zip(keys).map(|(number, key)| (format!("{number}"), table([("key", key)]))));
    ch.put("q", "5");
    ch.put("q", "6");
    assert_eq!(ch.get_words("q"), "0 2 3 4 5 6");
    let (key, none) = (Some("guest".to_owned()), Props::default);
    for (property, props) in [
        ("routing_key", none()),
        ("user_id", Props { user_id: key.clone(), ..none() }),
        ("app_id", Props { app_id: key.clone(), ..none() }),
        ("correlation_id", Props { correlation_id: key, ..none() }),
    ] {
        ch.queue_declare(property).durable().arg("x-queue-type", "quorum").arg(PROPERTY, property).ok();
        for priority in [1, 9] {
            ch.publish("", property, priority.to_string())
                .props(Props { priority: Some(priority), ..props.clone() })
                .send();
        }
        assert_eq!(ch.get_words(property), "1");
    }
}

#[test]
fn a_higher_limit_keeps_a_group_at_one_consumer() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).arg(LIMIT, 3).ok();
    ch.offer_words("q", "a1 a2 a3 a4");
    ch.consume("q", "c").ok();
    assert_eq!(ch.texts(3), ["a1", "a2", "a3"]);
    let other = conn.channel(2);
    other.consume("q", "").ok();
    ch.nack(1).requeue().send();
    assert_eq!(ch.texts(1), ["a1"]);
    ch.ack(4).send();
    ch.expect_silence();
    ch.cancel("c").ok();
    other.expect_silence();
    ch.ack(3).multiple().send();
    assert_eq!(other.texts(1), ["a4"]);
}

#[test]
fn parked_messages_expire_and_are_dropped_or_deleted() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).arg("x-max-length", 4).ok();
    ch.offer_words("q", "a1 a2 a3");
    ch.publish("", "q", "a4").header("key", "a").expiration("200").send();
    assert_eq!(ch.get_words("q"), "a1");
    ch.await_ready("q", 2);
    ch.offer_words("q", "a5 a6 a7");
    assert_eq!(api.job("/queues/%2F/q/messages/delete", &json!({"filter": {"text": "a3"}}))["done"], 1);
    assert!(ch.get("q").is_none());
    ch.ack(1).send();
    assert_eq!(ch.pull_soon("q").text(), "a5");
    assert_eq!(ch.pull_all("q"), ["a6", "a7"]);
}

#[test]
fn parked_messages_on_disk_expire() {
    let Some(broker) = Broker::temporary_with(SMALL_NODE) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.offer_words("q", "a1");
    ch.consume("q", "").ok();
    (0..4000).for_each(|_| ch.publish("", "q", [0; 1000]).header("key", "a").expiration("600000").send());
    ch.offer_words("q", "a2");
    broker.advance(600_000);
    ch.await_ready("q", 1);
    ch.ack(ch.delivery().tag).send();
    assert_eq!(ch.texts(1), ["a2"]);
}

#[test]
fn a_policy_applies_from_the_next_delivery() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.offer_words("q", "a1 a2 a3 a4 a5 b1");
    ch.get_soon("q");
    api.apply_policy(json!({"message-group-header": "key"}));
    ch.consume("q", "").ok();
    assert_eq!(ch.texts(2), ["a2", "b1"]);
    api.apply_policy(json!({"message-group-header": "key", "message-group-max-unacked": 2}));
    assert_eq!(ch.texts(1), ["a3"]);
    api.delete("/policies/%2F/p");
    assert_eq!(ch.texts(2), ["a4", "a5"]);
}

mod measurements {
    use super::*;

    #[test]
    fn a_backlog_of_5_million_with_parked_messages_takes_constant_memory() {
        const BLOCK: i32 = 10_000;
        /// In memory, the backlog would take more than 300 MiB.
        const GROWTH_MIB_MAX: u64 = 60;
        let Some(broker) = Broker::own_with(crate::resources::memory::CONFIG) else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        declare(ch).ok();
        // Passes blocks through the queue in which every `period`th message belongs to a blocked group.
        let peak_mib_after = |blocks: u32, period: i32| {
            ch.offer_words("q", "a1");
            let slow = ch.get_soon("q");
            let is_parked = |number: i32| number % period == 0;
            let encode = |number: i32| {
                let key = if is_parked(number) { "a".to_owned() } else { number.to_string() };
                ch.publish("", "q", format!("{number:16}")).header("key", key.as_str()).persistent().bytes()
            };
            let block: Vec<_> = (0..BLOCK).flat_map(encode).collect();
            let receive = |parked: bool| {
                let ch = conn.channel(2);
                ch.consume("q", "").no_ack().ok();
                for number in (0..blocks).flat_map(|_| 0..BLOCK).filter(|number| is_parked(*number) == parked)
                {
                    assert_eq!(ch.delivery().number(), number);
                }
                ch.close().ok();
            };
            (0..blocks).for_each(|_| conn.raw(&block));
            ch.await_ready("q", blocks * BLOCK.unsigned_abs());
            receive(false);
            HttpApi::of(&broker)
                .await_queue("q/message-groups", json!([{"group": "a", "parked": scaled(500_000)}]));
            ch.ack(slow.tag).send();
            receive(true);
            broker.peak_bytes() >> 20
        };
        // Parked messages do take memory, up to a limit. Both runs have the same number, so only the backlog differs.
        let start_mib = peak_mib_after(scaled(100), 2);
        let end_mib = peak_mib_after(scaled(500), 10);
        assert!(end_mib < start_mib + GROWTH_MIB_MAX, "memory grows from {start_mib} to {end_mib} MiB");
    }
}
