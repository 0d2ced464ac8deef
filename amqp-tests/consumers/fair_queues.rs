//! Fair queues. In words such as `a1` the first character is the tenant.

use serde_json::json;

use crate::support::call::Call;
use crate::support::setup::*;
use crate::support::wire::*;

const HEADER: &str = "x-tenant-header";
const PROPERTY: &str = "x-tenant-property";
const LIMIT: &str = "x-tenant-max-unacked";

fn declare(ch: Channel<'_>) -> Call<'_> {
    ch.queue_declare("q").durable().arg(HEADER, "key")
}

/// Expects these rounds of messages and no others. The order within a round is free.
fn expect_rounds(ch: Channel<'_>, rounds: &[&str]) {
    for round in rounds {
        let mut words: Vec<_> = round.split(' ').map(|_| ch.get_soon("q").text()).collect();
        words.sort();
        assert_eq!(words.join(" "), *round);
    }
    assert_eq!(ch.get_words("q"), "");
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
    ch.expect_refused(with_header(LIMIT, (-1).into()), "got the integer '-1'");
    for (name, value) in [(PROPERTY, "app_id".into()), ("x-max-priority", 5.into())] {
        ch.expect_refused(with_header(name, value), &format!("{HEADER} and {name} are mutually exclusive"));
    }
    declare(ch).arg(LIMIT, 0).ok();
    ch.expect_refused(with_header(LIMIT, 2.into()), "inequivalent arg");
}

#[test]
fn tenants_take_turns() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.offer_words("q", "a1 a2 a3 a4 b1 b2");
    ch.put("q", "x1");
    ch.put("q", "y2");
    for _ in 0..2 {
        expect_rounds(ch, &["a1 b1 x1", "a2 b2 y2", "a3", "a4"]);
        ch.recover(true).ok();
        ch.await_ready("q", 8);
    }
}

#[test]
fn transactions_keep_the_order_of_a_tenant_after_a_crash() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.tx_select().ok();
    ["a1", "a2", "b1"]
        .iter()
        .for_each(|word| ch.publish("", "q", word).header("key", &word[..1]).persistent().send());
    ch.tx_commit().ok();
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.offer_words("q", "c1 b2 a3");
    expect_rounds(ch, &["a1 b1 c1", "a2 b2", "a3"]);
}

#[test]
fn no_tenant_of_300_waits_for_the_largest() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    let message = |number: i32| (format!("{number:500}"), table([("key", number.max(0).into())]));
    ch.offer("q", (-5000..300).map(message));
    api.await_queue("q", json!({"tenants": {"count": 300, "shared_lanes": 1}}));
    broker.kill();
    broker.restart();
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    let (_, page) = api.get("/queues/%2F/q/tenants?count=1");
    assert_eq!((&page[0]["tenant"], &page[0]["ready"]), (&json!("0"), &json!(5001)));
    ch.consume("q", "").no_ack().ok();
    let (large, mut quiet): (Vec<_>, Vec<_>) =
        ch.deliveries(5300).iter().map(Delivery::number).partition(|number| *number <= 0);
    quiet.sort_unstable();
    assert!(large.into_iter().eq(-5000..=0) && quiet.into_iter().eq(1..300));
}

#[test]
fn a_tenant_occupies_a_limited_number_of_workers() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).arg(LIMIT, 5).ok();
    ch.qos(0, 1, false).ok();
    (0..20).for_each(|_| drop(ch.consume("q", "").ok()));
    ch.offer_words("q", "a1 a2 a3 a4 a5 a6 a7");
    ch.deliveries(5);
    ch.offer_words("q", "b1");
    assert_eq!(ch.texts(1), ["b1"]);
    ch.ack(1).send();
    assert_eq!(ch.texts(1), ["a6"]);
    ch.nack(7).requeue().send();
    assert_eq!(ch.texts(1), ["a6"]);
    api.await_queue(
        "q/tenants?sort=ready&sort_reverse=true",
        json!([
            {"tenant": "a", "ready": 1, "unacked": 5, "at_max_unacked": true},
            {"tenant": "b", "ready": 0, "unacked": 1, "at_max_unacked": false},
        ]),
    );
    api.await_queue("q/messages?tenant=b", json!({"messages": [{"payload": "b1"}]}));
    broker.await_metric("warren_queue_tenants", 2);
    let metrics_as = |login, path| {
        let of_node = |node: &Broker| {
            let request = ureq::get(format!("http://{}/metrics{path}", node.metrics()));
            let mut answer = request.header("authorization", login).call().expect("metrics");
            answer.body_mut().read_to_string().expect("a text")
        };
        broker.nodes().map(of_node).collect::<String>()
    };
    assert!(!metrics_as("", "/detailed?family=queue_tenants").contains("tenant=\""), "names need a login");
    let metrics = |path| metrics_as(crate::support::http_api::GUEST, path);
    assert!(
        metrics("").contains("warren_queue_tenant_wait_seconds_max{") && !metrics("").contains("tenant=\"")
    );
    assert!(metrics("/detailed?family=queue_tenants").contains("tenant=\"a\"} 5"));
}

#[test]
fn the_largest_tenant_pays_for_the_length_limit() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("dead").durable().arg("x-max-priority", 9).ok();
    declare(ch)
        .arg("x-max-length", 4)
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", "dead")
        .ok();
    ch.put("dead", "earlier");
    ch.offer_words("q", "b1 a1 a2 a3 a4 c1");
    expect_rounds(ch, &["a3 b1 c1", "a4"]);
    ch.await_ready("dead", 3);
    assert_eq!(ch.get_words("dead"), "earlier a1 a2", "a lane is not a priority");
    ch.queue_delete("q").ok();
    declare(ch).arg("x-max-length", 5).arg("x-overflow", "reject-publish").ok();
    ch.offer_words("q", "a1 a2 a3 b1");
    assert_eq!(ch.offer_words("q", "a4 b2 c1"), [false, true, false]);
}

#[test]
fn groups_keep_their_order_within_tenants() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).arg("x-message-group-header", "group").ok();
    let words = ["ax1", "ax2", "ay1", "az1", "bx1", "bx2", "by1"];
    ch.offer(
        "q",
        words.map(|word| (word.to_owned(), table([("key", word[..1].into()), ("group", word[..2].into())]))),
    );
    expect_rounds(ch, &["ax1 bx1", "ay1 by1", "az1"]);
    ch.ack(2).multiple().send();
    expect_rounds(ch, &["ax2 bx2"]);
}

#[test]
fn a_policy_waits_until_the_queue_is_empty() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    // Either tenant may have the first turn.
    let numbers = |words: Vec<String>| {
        for tenant in ['a', 'b'] {
            let own: Vec<_> = words.iter().filter(|word| word.starts_with(tenant)).collect();
            assert!(own.len() >= 2 && own.is_sorted_by(|one, next| one < next), "{words:?}");
        }
        words.concat().replace(['a', 'b'], "")
    };
    let waits =
        "The policy changes tenants or message groups. The change takes effect when the queue is empty.";
    for kind in ["classic", "quorum"] {
        for (has_tenants, new_order) in [(true, "1122"), (false, "1212")] {
            let (conn, api) = (broker.connect(), HttpApi::of(&broker));
            let ch = conn.channel(1);
            ch.queue_declare(kind).durable().arg("x-queue-type", kind).ok();
            ch.offer_words(kind, "a1 a2");
            ch.fill_log();
            if has_tenants {
                api.apply_policy(json!({"tenant-header": "key"}));
            } else {
                api.delete("/policies/%2F/p");
            }
            ch.offer_words(kind, "a3 b1");
            broker.kill();
            broker.restart();
            let (conn, api) = (broker.connect(), HttpApi::of(&broker));
            let ch = conn.channel(1);
            ch.offer_words(kind, "b2");
            api.await_queue(kind, json!({"policy_problem": waits}));
            if has_tenants {
                assert_eq!(numbers(ch.pull_all(kind)), "12312", "{kind}");
            } else {
                // The turns cannot show that the tenants remain, because one passes while its message is read from disk.
                let tenants = json!([{"tenant": "a", "ready": 3}, {"tenant": "b", "ready": 2}]);
                api.await_queue(&format!("{kind}/tenants?sort=ready&sort_reverse=true"), tenants);
                assert_eq!(numbers(ch.pull_all(kind)).len(), 5, "{kind}");
            }
            api.await_queue(kind, json!({"policy_problem": null}));
            ch.offer_words(kind, "a1 a2 b1 b2");
            assert_eq!(numbers(ch.pull_all(kind)), new_order, "{kind}");
        }
    }
}

#[test]
fn a_policy_keeps_the_order_of_groups() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").arg("x-message-group-header", "key").ok();
    ch.offer_words("q", "a1 a2 b1");
    api.apply_policy(json!({"tenant-header": "key"}));
    ch.offer_words("q", "a3 b2 c1");
    assert_eq!(ch.get_words("q"), "a1 b1 c1");
    ch.ack(3).multiple().send();
    assert_eq!(ch.get_words("q"), "a2 b2");
}
