//! Publishing, browsing, moving, copying and deleting messages over HTTP (behaviour 253).

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};

use super::shovels::fill;
use crate::support::http_api::GUEST;
use crate::support::waiting::{HOUR_MS, acked, confirming, delay, delayed_exchange};
use crate::support::wire::*;

// behaviour 253
#[test]
fn publishing_over_http_returns_whether_the_message_was_routed() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("posted").durable().ok();
    let message = json!({
        "properties": {"delivery_mode": 2, "headers": {"a": 1}, "message_id": "m", "type": "t"},
        "routing_key": "posted", "payload": "aGk=", "payload_encoding": "base64",
    });
    let (status, answer) = api.post("/exchanges/%2F/amq.default/publish", &message);
    assert_eq!((status, answer), (200, json!({"routed": true})));
    let got = ch.get("posted").expect("a message");
    assert_eq!((got.text(), got.props.header("a").int()), ("hi".to_owned(), 1));
    let mut nowhere = message.clone();
    nowhere["routing_key"] = json!("nowhere");
    let (status, answer) = api.post("/exchanges/%2F/amq.default/publish", &nowhere);
    assert_eq!((status, answer), (200, json!({"routed": false})));
    let (status, _) = api.post("/exchanges/%2F/absent/publish", &message);
    assert_eq!(status, 404);
    let (status, answer) = api.post("/exchanges/%2F/amq.default/publish", &json!({"routing_key": "posted"}));
    assert_eq!((status, answer["error"].as_str()), (400, Some("bad_request")));
    for key in ["properties", "payload", "payload_encoding"] {
        assert!(answer["reason"].as_str().is_some_and(|reason| reason.contains(key)), "{answer}");
    }
    let mut large = message;
    large["properties"]["headers"]["a"] = json!("x".repeat(200_000));
    let (status, answer) = api.post("/exchanges/%2F/amq.default/publish", &large);
    assert!(status == 400 && answer["reason"].to_string().contains("frame_max_bytes"), "{answer}");
    let wrong = json!({"properties": {"user_id": "mallory"}, "routing_key": "posted", "payload": "",
        "payload_encoding": "string"});
    let (status, answer) = api.post("/exchanges/%2F/amq.default/publish", &wrong);
    assert_eq!(status, 400);
    let reason = answer["reason"].as_str().expect("a reason");
    assert!(reason.contains("user_id property set to 'mallory'"), "{reason}");
}

// behaviour 253
#[test]
fn messages_fetched_over_http_are_settled_according_to_the_ackmode() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("got").durable().ok();
    for n in 0..3 {
        ch.put("got", format!("body {n}"));
    }
    ch.await_ready("got", 3);
    let get = |mode: &str, count: u64| {
        let body = json!({"ackmode": mode, "count": count, "encoding": "auto", "truncate": 4});
        let (status, answer) = api.post("/queues/%2F/got/get", &body);
        assert_eq!(status, 200, "{answer}");
        answer
    };
    let got = get("ack_requeue_true", 2);
    let expected = json!({"payload": "body", "payload_bytes": 6, "payload_encoding": "string",
        "redelivered": false, "exchange": "", "routing_key": "got", "message_count": 2, "properties": []});
    assert_eq!(got[0], expected);
    assert_eq!((got[1]["message_count"].as_u64(), got.as_array().map(Vec::len)), (Some(1), Some(2)));
    ch.await_ready("got", 3);
    assert_eq!(get("reject_requeue_true", 1)[0]["redelivered"], true);
    ch.await_ready("got", 3);
    assert_eq!(get("ack_requeue_false", 1)[0]["message_count"], 2);
    assert_eq!(get("reject_requeue_false", 9).as_array().map(Vec::len), Some(2));
    ch.await_ready("got", 0);
    let (status, _) = api.post("/queues/%2F/absent/get", &json!({}));
    assert_eq!(status, 404);
    let (status, answer) =
        api.post("/queues/%2F/got/get", &json!({"ackmode": "x", "count": 1, "encoding": "auto"}));
    assert_eq!(status, 400, "{answer}");
}

#[test]
fn browsing_does_not_change_the_queue() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("seen").durable().ok();
    for n in 0..6 {
        ch.publish("", "seen", n.to_string()).header("n", i32::from(n == 4)).send();
    }
    ch.await_ready("seen", 6);
    let unacked = ch.get("seen").expect("a message");
    let requeued = ch.basic_get("seen").got().expect("a message");
    ch.reject(requeued.tag).requeue().send();
    ch.await_ready("seen", 5);
    for _ in 0..3 {
        let (status, page) = api.get("/queues/%2F/seen/messages");
        assert_eq!((status, page["scanned"].as_u64(), &page["next"]), (200, Some(6), &Json::Null));
        let shown = |field: &str| -> Vec<Json> {
            page["messages"].as_array().expect("messages").iter().map(|m| m[field].clone()).collect()
        };
        assert_eq!(shown("payload"), ["0", "1", "2", "3", "4", "5"]);
        assert_eq!(shown("state"), ["unacknowledged", "ready", "ready", "ready", "ready", "ready"]);
        assert_eq!(shown("redelivered"), [false, true, false, false, false, false]);
    }
    let (_, page) = api.get("/queues/%2F/seen/messages?offset=2&count=2");
    assert_eq!(page["messages"][0]["payload"], "2");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(2));
    let next = page["next"].as_str().expect("more");
    let (_, page) = api.get(&format!("/queues/%2F/seen/messages?from={next}&count=1"));
    assert_eq!(page["messages"][0]["payload"], "4");
    let filter = json!({"filter": {"headers": {"n": "1"}}});
    let (_, found) = api.post("/queues/%2F/seen/messages/search", &filter);
    assert_eq!(found["messages"].as_array().map(Vec::len), Some(1));
    assert_eq!(found["messages"][0]["payload"], "4");
    assert_eq!(ch.counts("seen").0, 5);
    let rest: Vec<_> = (0..5).map(|_| ch.pull("seen").map(|d| (d.text(), d.redelivered))).collect();
    let expected = [("1", true), ("2", false), ("3", false), ("4", false), ("5", false)];
    assert_eq!(rest, expected.map(|(text, flag)| Some((text.to_owned(), flag))));
    ch.ack(unacked.tag).send();
}

#[test]
fn messages_can_be_deleted_moved_and_copied_by_filter_or_id() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    for queue in ["from", "to", "copies"] {
        ch.queue_declare(queue).durable().ok();
    }
    ch.exchange_declare("via", "direct").durable().ok();
    ch.queue_bind("copies", "via", "k").ok();
    for n in 0..10 {
        ch.publish("", "from", n.to_string()).header("odd", n % 2).send();
    }
    ch.await_ready("from", 10);
    let odd = json!({"headers": {"odd": "1"}});
    let dry = api.job(
        "/queues/%2F/from/messages/move",
        &json!({"filter": odd, "destination_queue": "to", "dry_run": true}),
    );
    assert_eq!(
        (dry["state"].as_str(), dry["matched"].as_u64(), dry["done"].as_u64()),
        (Some("finished"), Some(5), Some(0))
    );
    assert_eq!((ch.counts("from").0, ch.counts("to").0), (10, 0));
    let moved = api.job("/queues/%2F/from/messages/move", &json!({"filter": odd, "destination_queue": "to"}));
    assert_eq!((moved["done"].as_u64(), moved["failed"].as_u64()), (Some(5), Some(0)), "{moved}");
    assert_eq!((ch.counts("from").0, ch.counts("to").0), (5, 5));
    let copied = api.job(
        "/queues/%2F/from/messages/copy",
        &json!({"filter": {}, "destination_exchange": "via", "routing_key": "k", "limit": 2}),
    );
    assert_eq!(copied["done"], 2, "{copied}");
    let copy = ch.pull("copies").expect("a copy");
    assert_eq!((copy.text(), copy.exchange.as_str(), copy.routing_key.as_str()), ("0".into(), "via", "k"));
    assert_eq!(ch.counts("from").0, 5);
    let (_, page) = api.get("/queues/%2F/from/messages");
    let id = page["messages"][1]["id"].clone();
    let deleted = api.job("/queues/%2F/from/messages/delete", &json!({"ids": [id, 999_999]}));
    assert_eq!((deleted["matched"].as_u64(), deleted["done"].as_u64()), (Some(1), Some(1)));
    assert_eq!(ch.pull_all("from"), ["0", "4", "6", "8"]);
    assert_eq!(ch.pull_all("to"), ["1", "3", "5", "7", "9"], "in their original order");
    let (status, _) = api.post("/queues/%2F/from/messages/delete", &json!({}));
    assert_eq!(status, 400, "a filter or ids are required");
    let (status, _) =
        api.post("/queues/%2F/from/messages/move", &json!({"filter": {}, "destination_queue": "absent"}));
    assert_eq!(status, 404);
}

#[test]
fn ids_above_2_to_the_53_are_strings() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("ranked").durable().arg("x-max-priority", 5).ok();
    for body in ["a", "b", "c"] {
        ch.put("ranked", body);
    }
    ch.await_ready("ranked", 3);
    let (_, page) = api.get("/queues/%2F/ranked/messages");
    let id = |at: usize| page["messages"][at]["id"].as_str().expect("a string").to_owned();
    let number = id(0).parse::<u64>().expect("a number");
    assert!(number > 1 << 53, "{number}");
    let deleted = api.job("/queues/%2F/ranked/messages/delete", &json!({"ids": [number, id(1)]}));
    assert_eq!(deleted["done"], 2, "{deleted}");
    assert_eq!(ch.pull_all("ranked"), ["c"]);
}

#[test]
fn messages_rejected_by_a_full_target_stay_in_their_queue() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("many").durable().ok();
    ch.queue_declare("full").durable().arg("x-max-length", 2).arg("x-overflow", "reject-publish").ok();
    for n in 0..5 {
        ch.put("many", n.to_string());
    }
    ch.await_ready("many", 5);
    let job = api.job("/queues/%2F/many/messages/move", &json!({"filter": {}, "destination_queue": "full"}));
    assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(2), Some(3)), "{job}");
    ch.await_ready("many", 3);
    let left: Vec<_> = (0..3).map(|_| ch.pull("many").map(|d| (d.text(), d.redelivered))).collect();
    assert_eq!(left, ["2", "3", "4"].map(|text| Some((text.to_owned(), false))));
    assert_eq!(ch.pull_all("full"), ["0", "1"]);
}

#[test]
fn moved_messages_rejected_by_a_full_target_are_not_dead_lettered() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("many").durable().ok();
    ch.queue_declare("dead").durable().ok();
    let declare = ch.queue_declare("full").durable().arg("x-max-length", 1);
    let declare = declare.arg("x-overflow", "reject-publish-dlx").arg("x-dead-letter-exchange", "");
    declare.arg("x-dead-letter-routing-key", "dead").ok();
    for n in 0..3 {
        ch.put("many", n.to_string());
    }
    ch.await_ready("many", 3);
    let job = api.job("/queues/%2F/many/messages/move", &json!({"filter": {}, "destination_queue": "full"}));
    assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(1), Some(2)), "{job}");
    // Dead letters caused by the job would arrive before this one.
    ch.put("full", "refused");
    ch.await_ready("dead", 1);
    assert_eq!(ch.pull_all("dead"), ["refused"]);
    ch.await_ready("many", 2);
    assert_eq!(ch.pull_all("many"), ["1", "2"]);
    assert_eq!(ch.pull_all("full"), ["0"]);
}

#[test]
fn a_job_gives_each_of_several_targets_one_copy_although_some_are_full() {
    let Some(mut broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = confirming(&conn, 1);
    delayed_exchange(ch, "later").ok();
    ch.queue_declare("parked").durable().ok();
    ch.queue_declare("work").durable().ok();
    ch.queue_declare("ring").durable().arg("x-max-length", 1).ok();
    ch.queue_declare("full").durable().arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
    ["work", "ring", "full"].iter().for_each(|queue| drop(ch.queue_bind(queue, "later", "").ok()));
    ["ring", "full"].iter().for_each(|queue| acked(ch, ch.publish("", queue, "old").persistent()));
    acked(ch, ch.publish("", "parked", "moved").persistent());
    acked(ch, delay(ch, "1", HOUR_MS, "released"));
    for done in [1, 0] {
        for path in ["/queues/%2F/parked/messages/move", "/exchanges/%2F/later/delayed/release"] {
            let job = api.job(path, &json!({"filter": {}, "destination_exchange": "later"}));
            assert_eq!([&job["done"], &job["failed"]], [done, 0], "{job}");
            assert_eq!(job["reason"].to_string().contains("undeliverable"), done == 1, "{job}");
        }
    }
    conn.close();
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    let mut late = [(); 3].map(|()| ch.pull_soon("full").text());
    late.sort();
    assert_eq!(late, ["moved", "old", "released"]);
    assert_eq!(ch.pull_all("work"), ["moved", "released"]);
    assert_eq!(ch.pull_all("ring"), ["released"]);
}

#[test]
fn a_message_that_no_target_takes_stays_in_its_queue() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = confirming(&conn, 1);
    ch.exchange_declare("all", "fanout").ok();
    ch.queue_declare("parked").ok();
    acked(ch, ch.publish("", "parked", "m"));
    for queue in ["one", "two"] {
        ch.queue_declare(queue).arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
        ch.queue_bind(queue, "all", "").ok();
        let body = json!({"filter": {}, "destination_exchange": "all"});
        assert_eq!(api.job("/queues/%2F/parked/messages/move", &body)["failed"], 1);
    }
    assert_eq!(ch.pull_soon("parked").text(), "m");
}

#[test]
fn messages_without_a_target_queue_are_not_moved() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("many").durable().ok();
    ch.exchange_declare("all", "fanout").durable().ok();
    for n in 0..3 {
        ch.put("many", n.to_string());
    }
    ch.await_ready("many", 3);
    let move_all = || {
        let body = json!({"filter": {}, "destination_exchange": "all"});
        api.job("/queues/%2F/many/messages/move", &body)
    };
    let job = move_all();
    assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(0), Some(3)), "{job}");
    assert!(job["reason"].as_str().is_some_and(|reason| reason.contains("has no queue for")), "{job}");
    ch.await_ready("many", 3);
    ch.queue_declare("bound").durable().ok();
    ch.queue_bind("bound", "all", "").ok();
    let job = move_all();
    assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(3), Some(0)), "{job}");
    assert_eq!(ch.pull_all("bound"), ["0", "1", "2"]);
}

#[test]
fn dead_letters_can_be_redriven_to_their_first_queue() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.exchange_declare("work", "topic").durable().ok();
    ch.queue_declare("dead").durable().ok();
    for queue in ["work.a", "work.b"] {
        let call = ch.queue_declare(queue).durable().arg("x-dead-letter-exchange", "");
        call.arg("x-dead-letter-routing-key", "dead").ok();
        ch.queue_bind(queue, "work", &format!("{queue}.#")).ok();
    }
    for n in 0..6 {
        ch.publish("work", if n % 2 == 0 { "work.a.x" } else { "work.b.y" }, n.to_string()).send();
    }
    for queue in ["work.a", "work.b"] {
        ch.await_ready(queue, 3);
        for _ in 0..3 {
            let got = ch.basic_get(queue).got().expect("a message");
            ch.reject(got.tag).send();
        }
    }
    ch.await_ready("dead", 6);
    ch.put("dead", "no dead letter");
    ch.await_ready("dead", 7);
    let job = api.job("/queues/%2F/dead/messages/redrive", &json!({"filter": {}, "limit": 4}));
    assert_eq!((job["done"].as_u64(), job["action"].as_str()), (Some(4), Some("redrive")), "{job}");
    let job = api.job("/queues/%2F/dead/messages/redrive", &json!({"filter": {}, "to": "exchange"}));
    assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(2), Some(1)), "{job}");
    assert!(job["reason"].as_str().is_some_and(|reason| reason.contains("x-death")), "{job}");
    ch.await_ready("work.a", 3);
    ch.await_ready("work.b", 3);
    let first = ch.pull("work.a").expect("a message");
    assert_eq!(
        (first.text(), first.exchange.as_str(), first.routing_key.as_str()),
        ("0".into(), "work", "work.a.x")
    );
    assert_eq!(ch.pull_all("work.a"), ["2", "4"]);
    assert_eq!(ch.pull_all("work.b"), ["1", "3", "5"]);
    assert_eq!(ch.pull_all("dead"), ["no dead letter"]);
}

#[test]
fn a_redriven_message_passes_its_former_queues_again() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("dead").durable().ok();
    for (queue, next) in [("wait", "work"), ("work", "dead")] {
        let call = ch.queue_declare(queue).durable().arg("x-message-ttl", 0);
        call.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", next).ok();
    }
    ch.put("wait", "again");
    for _ in 0..2 {
        ch.await_ready("dead", 1);
        assert_eq!(api.job("/queues/%2F/dead/messages/redrive", &json!({"filter": {}}))["done"], 1);
    }
    let got = ch.pull_soon("dead");
    assert_eq!(got.text(), "again");
    assert!(!format!("{:?}", got.props).contains("moved"), "new deaths must count for cycles: {got:?}");
}

#[test]
fn jobs_refuse_overlong_keys_and_internal_exchanges() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.exchange_declare("inner", "fanout").internal().ok();
    ch.queue_declare("target").durable().ok();
    ch.queue_declare("dead").durable().ok();
    ch.queue_bind("target", "inner", "").ok();
    ch.queue_bind("target", "amq.fanout", "").ok();
    let long = "k".repeat(256);
    for (exchange, key, to, reason) in [
        ("amq.fanout", long.as_str(), "exchange", "255 bytes"),
        (long.as_str(), "k", "queue", "255 bytes"),
        ("inner", "k", "exchange", "is internal"),
    ] {
        let death = json!({"queue": "target", "exchange": exchange, "routing-keys": [key]});
        let forged = json!({"properties": {"headers": {"x-death": [death]}}, "routing_key": "dead",
            "payload": "forged", "payload_encoding": "string"});
        assert_eq!(api.post("/exchanges/%2F/amq.default/publish", &forged).0, 200);
        let job = api.job("/queues/%2F/dead/messages/redrive", &json!({"filter": {}, "to": to}));
        assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(0), Some(1)), "{job}");
        assert!(job["reason"].as_str().is_some_and(|text| text.contains(reason)), "{job}");
        assert_eq!(ch.pull_all("dead"), ["forged"]);
    }
    let request = json!({"filter": {}, "destination_exchange": "amq.fanout", "routing_key": long});
    let (_, refusal) = api.post("/queues/%2F/dead/messages/move", &request);
    assert!(refusal["reason"].as_str().is_some_and(|text| text.contains("255 bytes")), "{refusal}");
    assert!(ch.pull("target").is_none());
}

#[test]
fn deduplication_accepts_redriven_dead_letters() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("dead").durable().ok();
    let declare = ch.queue_declare("once").durable().arg("x-message-deduplication", true);
    declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead").ok();
    for id in ["a", "b"] {
        ch.publish("", "once", id).header("x-deduplication-header", id).persistent().send();
    }
    ch.await_ready("once", 2);
    for _ in 0..2 {
        let got = ch.basic_get("once").got().expect("a message");
        ch.reject(got.tag).send();
    }
    ch.await_ready("dead", 2);
    let job = api.job("/queues/%2F/dead/messages/redrive", &json!({"filter": {}}));
    assert_eq!((job["done"].as_u64(), job["failed"].as_u64()), (Some(2), Some(0)), "{job}");
    assert_eq!(ch.pull_all("once"), ["a", "b"]);
    assert_eq!(ch.pull_all("dead"), [""; 0]);
}

#[test]
fn a_job_respects_its_rate_and_can_be_cancelled() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("slow").durable().ok();
    for n in 0..100 {
        ch.put("slow", n.to_string());
    }
    ch.await_ready("slow", 100);
    let started = Instant::now();
    let (status, job) = api.post("/queues/%2F/slow/messages/delete", &json!({"filter": {}, "rate": 20}));
    assert_eq!(status, 201, "{job}");
    let path = format!("/jobs/{}", job["id"].as_str().expect("an id"));
    eventually("some progress", || (api.get(&path).1["done"].as_u64() >= Some(20)).then_some(()));
    let (_, job) = api.delete(&path);
    let done = job["done"].as_f64().expect("a count");
    assert!(done <= 20.0 * (started.elapsed().as_secs_f64() + 1.0), "{job} after {:?}", started.elapsed());
    let job = eventually("the end of the job", || {
        let (_, job) = api.get(&path);
        (job["state"] != "running").then_some(job)
    });
    assert_eq!(job["state"], "cancelled");
    assert_eq!(u64::from(ch.counts("slow").0), 100 - job["done"].as_u64().expect("a count"));
    let (_, jobs) = api.get("/jobs");
    assert_eq!(jobs[0]["id"], job["id"]);
    assert_eq!(api.get("/jobs/1-1-1").0, 404);
}

#[test]
fn a_shutdown_during_a_move_neither_loses_nor_duplicates_messages() {
    let Some(mut broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    for queue in ["source", "target"] {
        ch.queue_declare(queue).durable().ok();
    }
    ch.confirm_select().ok();
    let mut all: Vec<_> = (0..20_000).map(|n| n.to_string()).collect();
    for body in &all {
        ch.publish("", "source", body.as_str()).persistent().send();
    }
    assert!(ch.confirms(1, all.len() as u64).iter().all(|acked| *acked));
    let body = json!({"filter": {}, "destination_queue": "target"});
    let (status, job) = api.post("/queues/%2F/source/messages/move", &body);
    assert_eq!(status, 201, "{job}");
    eventually("the first messages to be moved", || (ch.counts("target").0 > 0).then_some(()));
    drop(conn);
    broker.terminate();
    assert!(broker.await_end(), "the broker exits successfully");
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    let mut found = [ch.pull_all("source"), ch.pull_all("target")].concat();
    found.sort();
    all.sort();
    assert!(found == all, "{} messages of {}", found.len(), all.len());
}

#[test]
fn a_message_that_a_job_may_have_moved_before_a_crash_is_marked() {
    let Some(mut broker) = Broker::own() else { return };
    fill(&broker, "source", 0..1);
    broker.kill();
    broker.restart();
    fill(&broker, "source", 1..2);
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("target").durable().ok();
    api.job("/queues/%2F/source/messages/move", &json!({"filter": {}, "destination_queue": "target"}));
    assert_eq!([(); 2].map(|()| ch.pull_soon("target").redelivered), [true, false]);
}

#[test]
fn moved_messages_stay_ordered_by_priority() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    for queue in ["by.priority", "to.priority"] {
        ch.queue_declare(queue).durable().arg("x-max-priority", 5).ok();
    }
    for (n, priority) in [(0, 1), (1, 5), (2, 1), (3, 5), (4, 0)] {
        let props = Props { priority: Some(priority), ..Props::default() };
        ch.publish("", "by.priority", n.to_string()).props(props).send();
    }
    ch.await_ready("by.priority", 5);
    let (_, page) = api.get("/queues/%2F/by.priority/messages");
    let seen: Vec<_> = page["messages"].as_array().expect("messages").iter().map(|m| &m["payload"]).collect();
    assert_eq!(seen, ["1", "3", "0", "2", "4"]);
    api.job(
        "/queues/%2F/by.priority/messages/move",
        &json!({"filter": {}, "destination_queue": "to.priority"}),
    );
    ch.put("to.priority", "late");
    ch.await_ready("to.priority", 6);
    assert_eq!(ch.pull_all("to.priority"), ["1", "3", "0", "2", "4", "late"]);
}

const BACKLOG: u64 = 200_000;
const CONFIG: &str = "[memory]\nmessages_bytes = 8388608\n\
                      [storage]\nsegment_bytes = 8388608\nlog_bytes_max = 33554432\n";

#[test]
fn searching_a_long_queue_on_disk_needs_little_memory() {
    let Some(broker) = Broker::own_with(CONFIG) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("long").durable().ok();
    ch.queue_declare("rest").durable().ok();
    ch.confirm_select().ok();
    for n in 0..BACKLOG {
        let mut body = format!("message {n};").into_bytes();
        body.resize(256, b'.');
        ch.publish("", "long", body).persistent().send();
    }
    assert!(ch.confirms(1, BACKLOG).iter().all(|acked| *acked));
    let before = broker.resident_bytes();
    let start = Instant::now();
    let text = format!("message {};", BACKLOG - 7);
    let body = json!({"filter": {"text": text}, "timeout_ms": 60_000});
    let (status, found) = api.post("/queues/%2F/long/messages/search", &body);
    assert_eq!((status, found["messages"].as_array().map(Vec::len)), (200, Some(1)), "{found}");
    assert_eq!(found["scanned"].as_u64(), Some(BACKLOG));
    let grown = broker.resident_bytes().saturating_sub(before);
    assert!(grown < 64 << 20, "{} MiB more resident after {:?}", grown >> 20, start.elapsed());
    let body = json!({"filter": {"text": "never"}, "timeout_ms": 1});
    let (_, found) = api.post("/queues/%2F/long/messages/search", &body);
    assert_eq!((found["timed_out"].as_bool(), found["next"].is_string()), (Some(true), true), "{found}");
    let (_, page) = api.get("/queues/%2F/long/messages?offset=150000&count=1");
    assert!(page["messages"][0]["payload"].as_str().is_some_and(|text| text.starts_with("message 150000;")));
    let job = api.job(
        "/queues/%2F/long/messages/move",
        &json!({"filter": {"text": "77;"}, "destination_queue": "rest"}),
    );
    assert_eq!(job["done"].as_u64(), Some(BACKLOG / 100), "{job}");
    assert_eq!(u64::from(ch.counts("long").0), BACKLOG - BACKLOG / 100);
    assert!(ch.pull("rest").is_some_and(|d| d.text().starts_with("message 77;")));
}

// In JSON these messages are six times as long. Each client waits until there is memory for its response.
#[test]
fn parallel_requests_for_large_messages_need_little_memory() {
    const GROWTH_BYTES_MAX: u64 = 256 << 20;
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("large").ok();
    (0..8).for_each(|_| ch.put("large", vec![1; 1 << 20]));
    ch.await_ready("large", 8);
    let before = broker.resident_bytes();
    let request = |number: usize| {
        let api = HttpApi::of(&broker);
        if number.is_multiple_of(2) {
            api.get("/queues/%2F/large/messages?count=1000&truncate=100000000")
        } else {
            let body = json!({"ackmode": "ack_requeue_true", "count": 8, "encoding": "auto"});
            api.post("/queues/%2F/large/get", &body)
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..16).map(|number| scope.spawn(move || request(number).0)).collect();
        clients.into_iter().for_each(|client| assert_eq!(client.join().expect("a response"), 200));
    });
    let grown = broker.peak_bytes().saturating_sub(before);
    assert!(grown < GROWTH_BYTES_MAX, "{} MiB for 16 requests", grown >> 20);
}

mod measurements {
    use super::*;

    #[test]
    fn a_search_ends_when_its_client_has_left() {
        const PATH: &str = "/queues/%2F/slow/messages/search";
        let Some(broker) = Broker::own() else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.queue_declare("slow").ok();
        // Each header of the filter is found behind 20,000 others.
        let wanted = || (0..32).map(|index| format!("z{index}"));
        let others = (0..20_000).map(|index| (format!("{index:x}"), Value::Void));
        let headers = others.chain(wanted().map(|name| (name, Value::from("v")))).collect();
        let props = Props { headers: Some(headers), ..Props::default() };
        (0..300).for_each(|_| ch.publish("", "slow", "m").props(props.clone()).send());
        ch.await_ready("slow", 300);
        let headers: serde_json::Map<String, Json> = wanted().map(|name| (name, json!("v"))).collect();
        let search = json!({"filter": {"headers": headers, "text": "never"}, "timeout_ms": 60_000});
        let before = broker.cpu_ticks();
        let (_, found) = HttpApi::of(&broker).post(PATH, &search);
        assert_eq!(found["scanned"].as_u64(), Some(300), "{found}");
        let whole = broker.cpu_ticks() - before;

        let (before, address, body) = (broker.cpu_ticks(), broker.management(), search.to_string());
        let mut socket = TcpStream::connect(address).expect("a connection");
        let request = format!(
            "POST /api{PATH} HTTP/1.1\r\nHost: {address}\r\nAuthorization: {GUEST}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes()).expect("the request is sent");
        eventually("the search to begin", || (broker.cpu_ticks() > before + whole / 10).then_some(()));
        drop(socket);
        let left = broker.cpu_ticks();
        let ended = eventually("the broker to be idle", || {
            let ticks = broker.cpu_ticks();
            std::thread::sleep(Duration::from_millis(500));
            (broker.cpu_ticks() <= ticks + 2).then_some(ticks)
        });
        assert!(ended - left < whole / 2, "{} of {whole} ticks after the client had left", ended - left);
    }
}
