//! Policies that affect a million messages or 100,000 queues must not block other clients.

use std::time::{Duration, Instant};

use serde_json::json;

use super::{get, publish, put, set_policy};
use crate::support::waiting::confirming;
use crate::support::wire::*;

/// Maximum response time of other queues on a busy machine. Large changes run in steps of some thousand
/// messages, so it is usually a few milliseconds; without steps it would be the duration of the whole change.
const ROUND_TRIP: Duration = Duration::from_millis(500);
/// Time limit for a whole change.
const TIMEOUT: Duration = Duration::from_secs(60);

fn declare_and_fill(broker: &Broker, queue: &str, thousands: u32) {
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare(queue).durable().ok();
    let thousand = ch.publish("", queue, "0123456789").bytes().repeat(1000);
    (0..thousands).for_each(|_| conn.raw(&thousand));
    ch.await_ready(queue, thousands * 1000);
}

/// Publishes to and gets from other queues until `queue` has this number of messages, and checks each round trip.
fn check_round_trips_until(ch: Channel<'_>, queue: &str, ready: u32) {
    let start = Instant::now();
    while ch.counts(queue).0 != ready {
        assert!(start.elapsed() < TIMEOUT, "{} messages remain", ch.counts(queue).0);
        let round_start = Instant::now();
        for n in 0..8 {
            let other = format!("other{n}");
            publish(ch, &other, "x");
            assert_eq!(ch.pull_all(&other), ["x"]);
        }
        assert!(round_start.elapsed() / 8 < ROUND_TRIP, "8 round trips in {:?}", round_start.elapsed());
    }
}

mod measurements {
    use super::*;

    #[test]
    fn dropping_a_million_messages_does_not_block_other_queues() {
        let Some(broker) = Broker::own() else { return };
        let conn = broker.connect();
        let ch = confirming(&conn, 1);
        for n in 0..8 {
            ch.queue_declare(format!("other{n}")).durable().ok();
        }
        declare_and_fill(&broker, "big", 1000);
        put(&broker, "/policies/%2F/length", json!({"pattern": "^big$", "definition": {"max-length": 1000}}));
        check_round_trips_until(ch, "big", 1000);

        declare_and_fill(&broker, "bytes", 200);
        set_policy(&broker, "^bytes$", json!({"max-length-bytes": 1_990_000}));
        check_round_trips_until(ch, "bytes", 199_000);
        set_policy(&broker, "^bytes$", json!({"message-ttl": 1}));
        check_round_trips_until(ch, "bytes", 0);
    }

    #[test]
    fn a_policy_for_100_000_queues_applies_within_seconds() {
        let Some(broker) = Broker::own() else { return };
        let conn = broker.connect();
        let ch = confirming(&conn, 1);
        for n in 0..100_000 {
            ch.queue_declare(format!("service.{}.events.{n}", n % 100)).nowait().send();
            if n % 1000 == 999 {
                ch.sync();
            }
        }
        for n in 0..9 {
            let policy = json!({"pattern": format!(r"^team\.{n}\."), "definition": {"max-length": n}});
            put(&broker, &format!("/policies/%2F/p{n}"), policy);
        }
        let start = Instant::now();
        set_policy(&broker, r"^service\.\d+\.events", json!({"max-length": 10}));
        assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
        assert_eq!(get(&broker, "/queues/%2F/service.7.events.7")["policy"], "p");
    }
}
