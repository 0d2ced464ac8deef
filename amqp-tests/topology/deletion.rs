//! The fate of the messages of a queue that is deleted.

use std::time::Duration;

use serde_json::json;

use crate::support::http_api::HttpApi;
use crate::support::wire::*;

/// Publishes one mandatory message at about the moment at which another connection deletes its queue, again and again.
/// The message must be returned, or prevent the deletion, or be counted by it.
pub(crate) fn race_publishes_with_deletions(deleter: &Conn, publisher: &Conn, kind: &str) {
    let (admin, ch) = (|round: u16| deleter.channel(round), publisher.channel(1));
    ch.confirm_select().ok();
    for round in 1..=60 {
        let (admin, queue) = (admin(round), unique("race"));
        admin.queue_declare(&queue).durable().arg("x-queue-type", kind).ok();
        let delete = admin.queue_delete(&queue);
        if round % 2 == 0 {
            delete.if_empty().send();
        } else {
            delete.send();
        }
        std::thread::sleep(Duration::from_micros(u64::from(round / 2 % 10).pow(2) * 30));
        ch.publish("", &queue, "precious").mandatory().send();
        let first = ch.method();
        let is_returned = first.ids == (60, 50);
        assert!(if is_returned { ch.confirm() } else { first.confirm() }.acked, "a nack in round {round}");
        let answer = admin.method();
        if answer.ids == (50, 41) {
            assert_eq!(answer.count(), u32::from(!is_returned), "in round {round}");
        } else {
            assert!(!is_returned && answer.close().code == 406, "in round {round}");
            ch.queue_delete(&queue).ok();
        }
    }
}

// behaviour 409
#[test]
fn a_message_that_meets_a_deletion_is_returned_or_counted() {
    race_publishes_with_deletions(&Conn::open(), &Conn::open(), "classic");
}

// behaviour 410
#[test]
fn messages_that_go_with_an_automatic_deletion_are_counted_and_logged() {
    let Some(broker) = Broker::own() else { return };
    broker.log_info();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("expiring").durable().ok();
    ch.queue_declare("private").exclusive().ok();
    ["expiring", "expiring", "private"].into_iter().for_each(|queue| ch.put(queue, "m"));
    conn.close();
    let policy = json!({"pattern": "expiring", "definition": {"expires": 1}});
    assert_eq!(HttpApi::of(&broker).put("/policies/%2F/brief", &policy).0, 201);
    broker.log_with(&["queue=\"expiring\" count=2", "queue=\"private\" count=1"]);
    broker.await_metric("warren_messages_left_total{reason=\"queue_deleted\"}", 3);
}

// behaviour 411
#[test]
fn a_delay_queue_that_expires_before_its_messages_keeps_them_until_they_are_due() {
    for (kind, strategy) in [("classic", "at-most-once"), ("quorum", "at-least-once")] {
        let Some(broker) = Broker::temporary() else { return };
        let (conn, api) = (broker.connect(), HttpApi::of(&broker));
        let ch = conn.channel(1);
        ch.queue_declare("work").durable().ok();
        let mut declare =
            ch.queue_declare("delay").durable().arg("x-queue-type", kind).arg("x-expires", 60_000);
        if kind == "quorum" {
            declare = declare.arg("x-dead-letter-strategy", strategy).arg("x-overflow", "reject-publish");
        }
        let declare = declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "work");
        declare.arg("x-message-ttl", 3_600_000).ok();
        ch.put("delay", "job");
        broker.advance(61_000);
        ch.await_gone("delay");
        let groups = api.get("/undeliverable").1;
        assert_eq!(
            (&groups[0]["reason"], &groups[0]["count"]),
            (&json!("source_deleted"), &json!(1)),
            "{groups}"
        );

        let ch = conn.channel(2);
        let store = if kind == "quorum" { "at-least-once" } else { "messages" };
        let retry = || api.job(&format!("/undeliverable/%2F/{store}/retry"), &json!({"filter": {}}));
        assert_eq!((&retry()["done"], ch.counts("work").0), (&json!(0), 0));
        broker.advance(3_600_000);
        retry();
        assert_eq!(ch.pull_soon("work").text(), "job");
    }
}
