//! Delivery limit: messages that were requeued too often (behaviours 183, 191).

use crate::support::wire::*;

/// Declares an exclusive queue with this limit.
fn declare_with_limit(ch: Channel<'_>, limit: i32) -> String {
    let queue = unique("limit");
    ch.queue_declare(&queue).scratch().arg("x-delivery-limit", limit).ok();
    queue
}

/// Returns the delivery count of a message. A count of 0 is not sent.
fn delivery_count(delivery: &Delivery) -> i64 {
    if !delivery.props.has_header("x-delivery-count") {
        return 0;
    }
    let count = delivery.props.header("x-delivery-count");
    assert!(matches!(count, Value::I64(1..)), "the count is a long and not 0: {count:?}");
    count.int()
}

fn bodies_and_counts(deliveries: &[Delivery]) -> Vec<(String, i64)> {
    deliveries.iter().map(|delivery| (delivery.text(), delivery_count(delivery))).collect()
}

/// Gets and requeues a message; returns its delivery count.
fn get_and_requeue(ch: Channel<'_>, queue: &str) -> i64 {
    let delivery = ch.get_soon(queue);
    let count = delivery_count(&delivery);
    assert_eq!(delivery.redelivered, count > 0);
    ch.nack(delivery.tag).requeue().send();
    count
}

#[test]
fn closing_a_connection_with_many_consumers_counts_once() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("limit");
    ch.queue_declare(&queue).arg("x-delivery-limit", 3).ok();
    let other = Conn::open();
    for number in 1..=20 {
        other.channel(number).consume(&queue, "t").ok();
    }
    ch.put(&queue, "once");
    ch.await_ready(&queue, 0);
    other.close();
    let back = ch.get_soon(&queue);
    assert_eq!((back.text().as_str(), delivery_count(&back)), ("once", 1));
    ch.queue_delete(&queue).ok();
}

// Messages of a closed channel without a consumer must not be delivered to the consumers of the next channel
// of the same connection.
#[test]
fn closing_a_connection_counts_once_for_channels_without_consumers() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for (limit, was_consumed) in [(1, false), (1, true), (5, false), (5, true)] {
        let queue = unique("limit");
        ch.queue_declare(&queue).arg("x-delivery-limit", limit).ok();
        ch.put(&queue, "once");
        ch.await_ready(&queue, 1);
        let other = Conn::open();
        let (holder, consumer) = (other.channel(1), other.channel(2));
        if was_consumed {
            holder.consume(&queue, "t").ok();
            assert_eq!(holder.delivery().text(), "once");
            holder.cancel("t").ok();
        } else {
            assert_eq!(holder.get_soon(&queue).text(), "once");
        }
        consumer.consume(&queue, "t").ok();
        other.abort();
        ch.await_ready(&queue, 1);
        let back = ch.get_soon(&queue);
        assert_eq!((back.text().as_str(), delivery_count(&back)), ("once", 1), "limit {limit}");
        ch.queue_delete(&queue).ok();
    }
}

// behaviour 183
#[test]
fn messages_over_the_limit_are_dead_lettered() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (queue, target) = (unique("limit"), ch.temp_queue());
    ch.queue_declare(&queue)
        .scratch()
        .arg("x-delivery-limit", 2)
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", &target)
        .ok();
    ch.publish("", &queue, "poison").header("mine", 7).persistent().send();
    ch.consume(&queue, "t").ok();
    for count in 0..=2 {
        let delivery = ch.delivery();
        assert_eq!((delivery.text().as_str(), delivery_count(&delivery)), ("poison", count));
        assert_eq!((delivery.redelivered, delivery.props.header("mine")), (count > 0, &Value::I32(7)));
        assert_eq!(delivery.props.delivery_mode, Some(2));
        if count % 2 == 0 {
            ch.nack(delivery.tag).requeue().send();
        } else {
            ch.reject(delivery.tag).requeue().send();
        }
    }
    let dead = ch.pull_soon(&target);
    assert_eq!((dead.text().as_str(), dead.props.header("mine")), ("poison", &Value::I32(7)));
    assert!(!dead.props.has_header("x-delivery-count"), "the count is removed from dead letters");
    let deaths = dead.props.deaths();
    let fact = |key| lookup(deaths[0], key).unwrap_or_else(|| panic!("no {key} in {deaths:?}"));
    assert_eq!((deaths.len(), fact("count").int()), (1, 1));
    assert_eq!((fact("reason").text(), fact("queue").text()), ("delivery_limit", queue.as_str()));
    for kind in ["first", "last"] {
        assert_eq!(dead.props.header(&format!("x-{kind}-death-reason")).text(), "delivery_limit");
    }
    ch.expect_silence();
}

#[test]
fn messages_over_the_limit_are_dropped_without_a_dead_letter_exchange() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_with_limit(ch, 0);
    ch.put(&queue, "first");
    ch.put(&queue, "second");
    assert_eq!(get_and_requeue(ch, &queue), 0);
    let second = ch.get_soon(&queue);
    assert_eq!((second.text().as_str(), second.redelivered, delivery_count(&second)), ("second", false, 0));
    ch.ack(second.tag).send();
    assert_eq!(ch.counts(&queue).0, 0);
}

#[test]
fn messages_requeued_by_a_closed_channel_or_connection_count() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("limit");
    ch.queue_declare(&queue).durable().arg("x-delivery-limit", 5).ok();
    for text in ["a", "b", "c"] {
        ch.put(&queue, text);
    }
    let all = |count| ["a", "b", "c"].map(|text| (text.to_owned(), count));
    ch.consume(&queue, "t").ok();
    assert_eq!(bodies_and_counts(&ch.deliveries(3)), all(0));
    ch.cancel("t").ok();
    assert_eq!(ch.counts(&queue), (0, 0), "messages of a cancelled consumer stay unacknowledged");
    ch.close().ok();
    ch.open().ok();
    ch.consume(&queue, "t").ok();
    assert_eq!(bodies_and_counts(&ch.deliveries(3)), all(1));
    ch.recover(true).send();
    let mut again = std::iter::repeat_with(|| ch.next().method()).filter(|method| method.ids == (60, 60));
    let again: Vec<_> = again.by_ref().take(3).map(|method| method.delivery()).collect();
    assert_eq!(bodies_and_counts(&again), all(2));
    conn.abort();
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.await_ready(&queue, 3);
    ch.consume(&queue, "t").ok();
    let last = ch.deliveries(3);
    assert_eq!(bodies_and_counts(&last), all(3));
    ch.nack(last[2].tag).multiple().requeue().send();
    assert_eq!(bodies_and_counts(&ch.deliveries(3)), all(4));
    ch.queue_delete(&queue).ok();
}

/// Declares the queue `jobs` with two messages. A failed delivery would hide them for an hour.
fn declare_jobs(ch: Channel<'_>) {
    let declare = ch.queue_declare("jobs").durable().arg("x-queue-type", "quorum");
    declare.arg("x-delayed-retry-type", "all").arg("x-delayed-retry-min", 3_600_000).ok();
    ch.put("jobs", "a");
    ch.put("jobs", "b");
    ch.await_ready("jobs", 2);
}

/// Consumes the messages of [`declare_jobs`], and checks that none of their deliveries has failed.
fn take_jobs(ch: Channel<'_>) -> Vec<Delivery> {
    ch.consume("jobs", "t").ok();
    let jobs = ch.deliveries(2);
    assert_eq!(bodies_and_counts(&jobs), [("a".to_owned(), 0), ("b".to_owned(), 0)]);
    jobs
}

// behaviour 413
#[test]
fn looks_through_the_http_api_are_no_failed_deliveries() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare_jobs(ch);
    for mode in ["ack_requeue_true", "reject_requeue_true"] {
        let request = serde_json::json!({"ackmode": mode, "count": 2, "encoding": "auto"});
        assert_eq!(api.post("/queues/%2F/jobs/get", &request).1.as_array().map(Vec::len), Some(2), "{mode}");
        ch.await_ready("jobs", 2);
    }
    assert!(take_jobs(ch).iter().all(|job| job.redelivered));
}

// behaviour 414
#[test]
fn a_commit_to_a_full_queue_fails_no_delivery_but_a_mistake_does() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare_jobs(ch);
    ch.queue_declare("full").scratch().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    let worker = conn.channel(2);
    worker.tx_select().ok();
    worker.ack(take_jobs(worker)[0].tag).send();
    worker.put("full", "result");
    worker.tx_commit().expect_close(406, (90, 20), "...is full and rejects publishes");
    let worker = conn.channel(3);
    take_jobs(worker);
    worker.tx_commit().expect_close(406, (90, 20), "PRECONDITION_FAILED - channel is not transactional");
    assert_eq!(ch.counts("jobs").0, 0, "both wait for their retry");
}

// behaviour 415
#[test]
fn a_connection_that_an_operator_closes_fails_no_delivery() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare_jobs(ch);
    assert_eq!(api.put("/users/ann", &serde_json::json!({"password": "secret", "tags": ""})).0, 201);
    let rights = serde_json::json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_eq!(api.put("/permissions/%2F/ann", &rights).0, 201);
    let ann = Dial { user: "ann".to_owned(), password: "secret".to_owned(), ..Dial::to(broker.address()) };
    let listed = "/connections/username/ann";
    for path in [listed, "/users/ann"] {
        let worker = ann.open();
        take_jobs(worker.channel(1));
        eventually("the connection to be listed", || api.get(listed).1.get(0).cloned());
        assert_eq!(api.delete(path).0, 204, "{path}");
        worker.expect_close_code(&[320]);
    }
    take_jobs(ch);
}

#[test]
fn only_queues_with_a_limit_count_deliveries() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (plain, unlimited) = (ch.temp_queue(), declare_with_limit(ch, -1));
    ch.publish("", &plain, "m").header("x-delivery-count", 9).send();
    for _ in 0..3 {
        let delivery = ch.get_soon(&plain);
        assert_eq!(
            delivery.props.header("x-delivery-count"),
            &Value::I32(9),
            "the publisher's header is unchanged"
        );
        ch.nack(delivery.tag).requeue().send();
    }
    ch.put(&unlimited, "m");
    for count in 0..30 {
        assert_eq!(get_and_requeue(ch, &unlimited), count);
    }
}

#[test]
fn quorum_queues_have_a_default_limit_of_20() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("limit");
    ch.queue_declare(&queue).durable().arg("x-queue-type", "quorum").ok();
    ch.put(&queue, "m");
    for count in 0..=20 {
        assert_eq!(get_and_requeue(ch, &queue), count);
    }
    ch.sync();
    assert_eq!(ch.counts(&queue).0, 0);
    ch.queue_delete(&queue).ok();
}

#[test]
fn the_limit_is_validated_and_compared() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("limit");
    let text = "PRECONDITION_FAILED - invalid arg 'x-delivery-limit' for queue '{}' in vhost '/': \"expected integer, \
                got longstr\"";
    ch.queue_declare(&queue).arg("x-delivery-limit", "2").expect_close(
        406,
        (50, 10),
        &text.replace("{}", &queue),
    );
    ch.open().ok();
    let queue = declare_with_limit(ch, 2);
    ch.queue_declare(&queue).scratch().arg("x-delivery-limit", 2).ok();
    let text = format!(
        "PRECONDITION_FAILED - inequivalent arg 'x-delivery-limit' for queue '{queue}' in vhost '/': received '3' but \
         current is '2'"
    );
    ch.queue_declare(&queue).scratch().arg("x-delivery-limit", 3).expect_close(406, (50, 10), &text);
}

#[test]
fn delivery_counts_survive_a_restart() {
    let Some(mut broker) = single_node(Broker::with_small_log) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-delivery-limit", 7).ok();
    ch.queue_declare("bulk").durable().arg("x-max-length", 1).ok();
    for text in ["poison", "held"] {
        ch.publish("", "q", text).persistent().send();
    }
    let mut expected = 0;
    for (stop, is_checkpointed) in [("kill", false), ("terminate", false), ("kill", true), ("kill", false)] {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.confirm_select().ok();
        assert_eq!(get_and_requeue(ch, "q"), expected);
        let poison = ch.get_soon("q");
        let held = ch.get_soon("q");
        // Neither a kill nor a clean stop counts for the message that was held.
        assert_eq!(
            bodies_and_counts(&[poison.clone(), held]),
            [("poison".to_owned(), expected + 1), ("held".to_owned(), 0)]
        );
        ch.nack(poison.tag).requeue().send();
        // A publish may overtake a nack that arrives in the same packet. The last nack exceeds the limit.
        ch.await_ready("q", (expected < 6).into());
        if expected >= 6 {
            // The message stays until it is stored among the undeliverable ones.
            HttpApi::of(&broker).await_queue("q", serde_json::json!({"flow": {"undeliverable": 1}}));
        }
        // This confirm proves that the earlier requeues are on disk too.
        ch.publish("", "q", "behind").persistent().expiration("0").send();
        ch.confirms(1, 1);
        if is_checkpointed {
            (0..64).for_each(|_| ch.publish("", "bulk", [7; 256 * 1024]).persistent().send());
            ch.confirms(2, 65);
        }
        expected += 2;
        if stop == "kill" {
            broker.kill();
        } else {
            broker.terminate();
            conn.expect_close(
                320,
                (0, 0),
                "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'",
            );
            assert!(broker.await_end(), "the broker exits successfully");
        }
        broker.restart();
        if expected == 8 {
            break;
        }
    }
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!(
        bodies_and_counts(&[ch.get_soon("q")]),
        [("held".to_owned(), 0)],
        "the first message reached the limit"
    );
}
