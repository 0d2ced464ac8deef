//! Kills of the broker while a job moves messages: each message is then in the source, the target or both.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;

use crate::support::wire::*;

const MESSAGES: u64 = 6000;

#[test]
fn a_move_interrupted_by_kills_loses_no_messages() {
    let _alone = alone();
    let Some(mut broker) = Broker::with_small_log() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("source").durable().ok();
    ch.queue_declare("target").durable().ok();
    ch.confirm_select().ok();
    for n in 0..MESSAGES {
        ch.publish("", "source", n.to_string()).persistent().send();
    }
    assert!(ch.confirms(1, MESSAGES).iter().all(|acked| *acked));
    for round in 0..6 {
        let api = HttpApi::of(&broker);
        let body = json!({"filter": {}, "destination_queue": "target", "limit": 900});
        let (status, job) = api.post("/queues/%2F/source/messages/move", &body);
        assert_eq!(status, 201, "{job}");
        std::thread::sleep(Duration::from_millis(2 + round * 5));
        if round == 0 {
            let path = format!("/jobs/{}", job["id"].as_str().expect("an id"));
            eventually("the first move", || (api.get(&path).1["done"] != 0).then_some(()));
        }
        broker.kill();
        broker.restart();
    }
    let conn = broker.connect();
    let ch = conn.channel(1);
    let mut counts = BTreeMap::new();
    let moved = ch.counts("target").0;
    for queue in ["source", "target"] {
        for text in ch.pull_all(queue) {
            *counts.entry(text.parse::<u64>().expect("a number")).or_insert(0) += 1;
        }
    }
    let lost: Vec<_> = (0..MESSAGES).filter(|n| !counts.contains_key(n)).take(10).collect();
    assert!(lost.is_empty(), "lost messages, at most ten shown: {lost:?}");
    assert!(moved > 0, "some were moved");
    let duplicates = counts.values().filter(|count| **count > 1).count();
    assert!(duplicates < 6 * 1024, "only messages in flight at a kill may be duplicated: {duplicates}");
}

#[test]
fn jobs_find_messages_from_before_a_restart() {
    let Some(mut broker) = Broker::with_small_log() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.confirm_select().ok();
    ch.publish("", "q", "old").persistent().send();
    assert!(ch.confirm().acked);
    broker.kill();
    broker.restart();
    assert_eq!(HttpApi::of(&broker).job("/queues/%2F/q/messages/delete", &json!({"filter": {}}))["done"], 1);
}
