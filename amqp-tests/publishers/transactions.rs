//! Transactions (behaviours 66, 139-146).

use crate::support::wait::QUIET;
use crate::support::wire::*;

/// Opens a transactional channel and a normal one.
fn open_channels(conn: &Conn) -> (Channel<'_>, Channel<'_>) {
    let (ch, other) = (conn.channel(1), conn.channel(2));
    ch.tx_select().ok();
    (ch, other)
}

/// Fetches these messages on `ch` without acknowledging them. Returns their queue and delivery tags.
fn fetch(ch: Channel<'_>, bodies: &[&str]) -> (String, Vec<u64>) {
    let queue = ch.temp_queue();
    let other = ch.conn.channel(9);
    bodies.iter().for_each(|body| other.put(&queue, body));
    other.close().ok();
    (queue.clone(), bodies.iter().map(|_| ch.get(&queue).expect("a message").tag).collect())
}

// behaviour 139
#[test]
fn tx_select_can_be_repeated_and_is_required_for_commit_and_rollback() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let text = "PRECONDITION_FAILED - channel is not transactional";
    ch.tx_commit().expect_close(406, (90, 20), text);
    let ch = conn.channel(1);
    ch.tx_rollback().expect_close(406, (90, 30), text);
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.tx_select().ok();
    ch.put(&queue, "a");
    ch.tx_select().ok();
    ch.tx_commit().ok();
    assert_eq!(ch.pull_all(&queue), ["a"], "a repeated tx.select keeps the transaction");
    ch.tx_commit().ok();
    ch.tx_rollback().ok();
}

// behaviour 140
#[test]
fn publishes_become_visible_at_the_commit() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let queues = [ch.temp_queue(), ch.temp_queue(), ch.temp_queue()];
    other.consume(&queues[0], "t").no_ack().ok();
    for n in 0..6 {
        ch.put(&queues[n % 3], n.to_string());
    }
    ch.sync();
    assert!(queues.iter().all(|queue| ch.counts(queue).0 == 0));
    other.expect_silence();
    ch.tx_commit().ok();
    assert_eq!(other.texts(2), ["0", "3"]);
    assert_eq!(other.pull_all(&queues[1]), ["1", "4"]);
    assert_eq!(ch.pull_all(&queues[2]), ["2", "5"]);
}

// behaviour 140
#[test]
fn a_rollback_drops_publishes() {
    let conn = Conn::open();
    let (ch, _) = open_channels(&conn);
    let queue = ch.temp_queue();
    ch.put(&queue, "dropped");
    ch.tx_rollback().ok();
    ch.put(&queue, "kept");
    ch.tx_commit().ok();
    assert_eq!(ch.pull_all(&queue), ["kept"], "a new transaction starts after the rollback");
}

// behaviour 141
#[test]
fn a_publish_to_a_missing_exchange_fails_before_the_commit() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let queue = other.temp_queue();
    ch.put(&queue, "m");
    ch.publish("missing", "k", "m").expect_close(404, "NOT_FOUND - no exchange 'missing' in vhost '/'");
    assert_eq!(other.counts(&queue).0, 0, "closing the channel discards the transaction");
}

// behaviour 141
#[test]
fn unroutable_mandatory_messages_are_returned_at_the_commit() {
    let conn = Conn::open();
    let (ch, _) = open_channels(&conn);
    ch.publish("amq.direct", "unbound", "one").mandatory().header("h", 1).send();
    ch.publish("amq.direct", "unbound", "not mandatory").send();
    ch.publish("", "unbound", "two").mandatory().send();
    ch.expect_silence();
    ch.tx_commit().send();
    for (exchange, key, body) in [("amq.direct", "unbound", "one"), ("", "unbound", "two")] {
        let d = ch.method().is((60, 50)).delivery();
        assert_eq!((d.reply.clone(), d.text()), ((312, "NO_ROUTE".to_owned()), body.to_owned()));
        assert_eq!((&*d.exchange, &*d.routing_key), (exchange, key));
    }
    ch.method().is((90, 21));
    ch.publish("", "unbound", "rolled back").mandatory().send();
    ch.tx_rollback().ok();
    ch.tx_commit().ok();
    ch.expect_silence();
}

// behaviour 141
#[test]
fn messages_are_routed_at_the_publish_not_at_the_commit() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let (queue, deleted, exchange) = (other.temp_queue(), other.temp_queue(), other.temp_exchange("fanout"));
    other.queue_bind(&queue, &exchange, "").ok();
    other.queue_bind(&deleted, &exchange, "").ok();
    ch.publish(&exchange, "", "before").send();
    ch.sync();
    other.queue_unbind(&queue, &exchange, "").ok();
    ch.publish(&exchange, "", "after").send();
    ch.sync();
    other.queue_delete(&deleted).ok();
    other.exchange_delete(&exchange).ok();
    ch.tx_commit().ok();
    assert_eq!(ch.pull_all(&queue), ["before"], "a deleted queue does not fail the commit");
}

// behaviour 142
#[test]
fn acks_take_effect_at_the_commit() {
    let conn = Conn::open();
    let (ch, _) = open_channels(&conn);
    let (queue, tags) = fetch(ch, &["a", "b"]);
    ch.ack(tags[1]).multiple().send();
    ch.tx_commit().ok();
    ch.recover(true).ok();
    assert_eq!(ch.pull_all(&queue), [""; 0], "no message is unacknowledged");
    ch.tx_commit().ok();
}

// behaviour 142
#[test]
fn rejects_take_effect_at_the_commit() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let (target, queue) = (ch.temp_queue(), unique("q"));
    ch.queue_declare(&queue)
        .scratch()
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", &target)
        .ok();
    ["dead", "again"].iter().for_each(|body| other.put(&queue, body));
    other.sync();
    let tags: Vec<_> = (0..2).map(|_| ch.get(&queue).expect("a message").tag).collect();
    ch.reject(tags[0]).send();
    ch.nack(tags[1]).requeue().send();
    ch.sync();
    assert_eq!([&queue, &target].map(|queue| other.counts(queue).0), [0, 0]);
    ch.tx_commit().ok();
    let again = ch.pull_soon(&queue);
    assert_eq!((again.text(), again.redelivered), ("again".to_owned(), true));
    assert_eq!(ch.pull_soon(&target).text(), "dead");
}

// behaviour 142
#[test]
fn a_rollback_undoes_acknowledgements() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let (queue, tags) = fetch(ch, &["a", "b", "c"]);
    ch.ack(tags[1]).send();
    ch.reject(tags[0]).requeue().send();
    ch.tx_rollback().ok();
    assert_eq!(other.counts(&queue).0, 0, "no message was requeued");
    ch.ack(tags[1]).multiple().send();
    ch.tx_commit().ok();
    ch.recover(true).ok();
    assert_eq!(ch.pull_all(&queue), ["c"]);
}

// behaviour 143
#[test]
fn unknown_delivery_tags_fail_before_the_commit() {
    let conn = Conn::open();
    let (ch, _) = open_channels(&conn);
    ch.ack(9).expect_close(406, (60, 80), "PRECONDITION_FAILED - unknown delivery tag 9");
    let ch = conn.channel(1);
    ch.tx_select().ok();
    let (_, tags) = fetch(ch, &["m"]);
    ch.ack(tags[0]).send();
    let text = format!("PRECONDITION_FAILED - unknown delivery tag {}", tags[0]);
    ch.ack(tags[0]).expect_close(406, (60, 80), &text);
}

// behaviour 144
#[test]
fn a_rollback_does_not_restore_messages_fetched_with_no_ack() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let queue = ch.temp_queue();
    other.put(&queue, "m");
    other.sync();
    assert_eq!(ch.pull(&queue).expect("a message").text(), "m");
    ch.tx_rollback().ok();
    assert!(ch.pull(&queue).is_none());
}

// behaviour 145
#[test]
fn closing_the_channel_rolls_back_the_transaction() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let (queue, tags) = fetch(ch, &["a", "b"]);
    ch.ack(tags[0]).send();
    ch.put(&queue, "rolled back");
    ch.close().ok();
    other.await_ready(&queue, 2);
    let again: Vec<_> = (0..2).map(|_| other.pull(&queue).expect("a message")).collect();
    assert_eq!(again.iter().map(Delivery::text).collect::<Vec<_>>(), ["a", "b"]);
    assert!(again.iter().all(|d| d.redelivered));
}

// behaviour 145
#[test]
fn losing_the_connection_rolls_back_the_transaction() {
    let (conn, watcher) = (Conn::open(), Conn::open());
    let (ch, other) = (conn.channel(1), watcher.channel(1));
    let queue = unique("q");
    other.queue_declare(&queue).arg("x-expires", 60_000).ok();
    other.put(&queue, "a");
    other.sync();
    ch.tx_select().ok();
    let tag = ch.get(&queue).expect("a message").tag;
    ch.ack(tag).send();
    ch.put(&queue, "rolled back");
    ch.sync();
    conn.abort();
    other.await_ready(&queue, 1);
    assert_eq!(other.pull_all(&queue), ["a"]);
}

// behaviours 140, 142
#[test]
fn a_transaction_can_move_a_message() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let (from, tags) = fetch(ch, &["m"]);
    let to = ch.temp_queue();
    for end in ["rollback", "commit"] {
        ch.ack(tags[0]).send();
        ch.put(&to, "m");
        if end == "rollback" {
            ch.tx_rollback().ok();
            assert_eq!(other.counts(&to).0, 0);
        } else {
            ch.tx_commit().ok();
        }
    }
    ch.close().ok();
    assert_eq!(other.pull_all(&to), ["m"]);
    assert_eq!(other.counts(&from).0, 0);
}

// behaviours 142, 165
#[test]
fn acks_free_prefetch_at_the_commit() {
    for global in [false, true] {
        let conn = Conn::open();
        let (ch, other) = open_channels(&conn);
        let queue = ch.temp_queue();
        (0..6).for_each(|n| other.put(&queue, n.to_string()));
        ch.qos(0, 2, global).ok();
        ch.consume(&queue, "t").ok();
        assert_eq!(ch.texts(2), ["0", "1"]);
        ch.ack(1).send();
        ch.expect_silence();
        ch.tx_rollback().ok();
        ch.expect_silence();
        ch.ack(2).multiple().send();
        ch.tx_commit().ok();
        assert_eq!(ch.texts(2), ["2", "3"]);
        ch.expect_silence();
    }
}

// behaviour 142: basic.recover is not transactional, and it ignores messages acked in the transaction
#[test]
fn recover_requeues_messages_not_acked_in_the_transaction() {
    let conn = Conn::open();
    let (ch, _) = open_channels(&conn);
    let (queue, tags) = fetch(ch, &["a", "b"]);
    ch.ack(tags[0]).send();
    ch.recover(true).ok();
    assert_eq!(ch.pull_all(&queue), ["b"]);
    ch.tx_commit().ok();
    ch.close().ok();
    let ch = conn.channel(1);
    assert_eq!(ch.pull_all(&queue), [""; 0]);
}

// behaviours 126, 140
#[test]
fn cc_and_alternate_exchanges_are_transactional() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let [one, two, three, rest] = [(); 4].map(|()| other.temp_queue());
    let (exchange, alternate) = (unique("x"), other.temp_exchange("fanout"));
    other.exchange_declare(&exchange, "direct").arg("alternate-exchange", &alternate).ok();
    other.queue_bind(&rest, &alternate, "").ok();
    let list = |queue: &String| Value::Array(vec![queue.as_str().into()]);
    ch.publish("", &one, "copied").header("CC", list(&two)).header("BCC", list(&three)).send();
    ch.publish(&exchange, "unbound", "rest").send();
    ch.sync();
    assert!([&one, &two, &three, &rest].iter().all(|queue| other.counts(queue).0 == 0));
    ch.tx_commit().ok();
    for queue in [&one, &two, &three] {
        let d = ch.pull(queue).expect("a copy");
        assert_eq!((d.text(), &*d.routing_key), ("copied".to_owned(), one.as_str()));
        let headers = d.props.headers.as_ref().expect("headers");
        assert!(headers.iter().all(|(name, _)| name != "BCC"));
    }
    assert_eq!(ch.pull_all(&rest), ["rest"]);
    other.exchange_delete(&exchange).ok();
    other.exchange_delete(&alternate).ok();
}

// behaviour 140
#[test]
fn direct_replies_are_sent_at_the_commit() {
    let (requester, responder) = (Conn::open(), Conn::open());
    let (request_ch, (reply_ch, _)) = (requester.channel(1), open_channels(&responder));
    let service = unique("service");
    request_ch.queue_declare(&service).arg("x-expires", 60_000).ok();
    request_ch.consume("amq.rabbitmq.reply-to", "r").no_ack().ok();
    let props = Props { reply_to: Some("amq.rabbitmq.reply-to".to_owned()), ..Props::default() };
    request_ch.publish("", &service, "question").props(props).send();
    let name = reply_ch.pull_soon(&service).props.reply_to.expect("a reply address");
    reply_ch.publish("", &name, "dropped").mandatory().send();
    reply_ch.tx_rollback().ok();
    reply_ch.publish("", &name, "answer").mandatory().send();
    reply_ch.sync();
    request_ch.conn.next_within(1, QUIET).expect_silence();
    reply_ch.tx_commit().ok();
    assert_eq!(request_ch.delivery().text(), "answer");
    request_ch.expect_silence();
}

#[test]
fn a_full_queue_fails_the_whole_commit() {
    let conn = Conn::open();
    let (ch, other) = open_channels(&conn);
    let (full, free) = (unique("full"), ch.temp_queue());
    other.queue_declare(&full).scratch().arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
    let (source, tags) = fetch(ch, &["m"]);
    ch.put(&free, "a");
    ch.put(&full, "b");
    ch.put(&full, "c");
    ch.ack(tags[0]).send();
    let text = format!(
        "PRECONDITION_FAILED - cannot commit: queue '{full}' in vhost '/' is full and rejects publishes"
    );
    ch.tx_commit().expect_close(406, (90, 20), &text);
    other.await_ready(&source, 1);
    assert_eq!([&free, &full].map(|queue| other.counts(queue).0), [0, 0]);
    let ch = conn.channel(1);
    ch.tx_select().ok();
    ch.put(&free, "a");
    ch.put(&full, "b");
    ch.tx_commit().ok();
    assert_eq!(
        [&free, &full].map(|queue| other.counts(queue).0),
        [1, 1],
        "the failed commit left no messages"
    );
}

#[test]
fn transactions_above_the_size_limit_are_refused() {
    let Some(broker) = Broker::own_with("[limits]\ntransaction_bytes_max = 65536") else { return };
    let conn = broker.connect();
    let (ch, other) = open_channels(&conn);
    let (queue, third) = (other.temp_queue(), conn.channel(3));
    third.tx_select().ok();
    let text = "PRECONDITION_FAILED - the open transactions of the connection exceed 65536 bytes \
                (limits.transaction_bytes_max)";
    third.put(&queue, vec![0; 30_000]);
    ch.put(&queue, vec![0; 30_000]);
    ch.publish("", &queue, vec![0; 30_000]).expect_close(406, text);
    let ch = conn.channel(1);
    ch.tx_select().ok();
    for _ in 0..5 {
        ch.put(&queue, vec![0; 30_000]);
        ch.tx_commit().ok();
        ch.put(&queue, vec![0; 30_000]);
        ch.tx_rollback().ok();
    }
    third.tx_commit().ok();
    assert_eq!(other.counts(&queue).0, 6, "completed transactions do not count towards the limit");
}

// behaviour 66: RabbitMQ closes the connection if a client sends methods before it receives `commit-ok`
#[test]
fn methods_sent_before_commit_ok_are_processed_after_it() {
    let conn = Conn::open();
    let (ch, _) = open_channels(&conn);
    let queue = ch.temp_queue();
    for n in 0..50 {
        ch.publish("", &queue, n.to_string()).persistent().send();
        ch.tx_commit().send();
    }
    for _ in 0..50 {
        ch.method().is((90, 21));
    }
    assert_eq!(ch.pull_all(&queue), (0..50).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[test]
fn the_ttl_of_a_message_starts_at_the_commit() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let (ch, other) = open_channels(&conn);
    let queue = unique("q");
    other.queue_declare(&queue).scratch().arg("x-message-ttl", 40_000).ok();
    ch.put(&queue, "a");
    ch.publish("", &queue, "b").expiration("40000").send();
    broker.advance(50_000);
    ch.tx_commit().ok();
    assert_eq!(other.counts(&queue).0, 2);
    broker.advance(40_000);
    assert_eq!(other.counts(&queue).0, 0);
}

// behaviour 129
#[test]
fn concurrent_transactions_are_atomic_and_ordered() {
    let setup = Conn::open();
    let ch = setup.channel(1);
    let queues: Vec<_> = (0..3).map(|_| unique("q")).collect();
    queues.iter().for_each(|queue| drop(ch.queue_declare(queue).durable().arg("x-expires", 60_000).ok()));
    std::thread::scope(|scope| {
        for id in 0..4 {
            let queues = &queues;
            scope.spawn(move || {
                let conn = Conn::open();
                let ch = conn.channel(1);
                ch.tx_select().ok();
                for n in 0..100 {
                    for queue in queues {
                        ch.publish("", queue, format!("{id} {n}")).persistent().send();
                    }
                    if n % 10 == 9 {
                        ch.tx_rollback().ok()
                    } else {
                        ch.tx_commit().ok()
                    };
                }
            });
        }
    });
    for queue in &queues {
        let got = ch.pull_all(queue);
        assert_eq!(got.len(), 360);
        for id in 0..4 {
            let own: Vec<_> = got.iter().filter_map(|text| text.strip_prefix(&format!("{id} "))).collect();
            let committed = (0..100).filter(|n| n % 10 != 9).map(|n| n.to_string());
            assert_eq!(own, committed.collect::<Vec<_>>(), "in the order of its publisher");
        }
        ch.queue_delete(queue).ok();
    }
}

#[test]
fn priorities_and_delays_apply_in_transactions() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let (ch, other) = open_channels(&conn);
    let (queue, exchange) = (unique("q"), unique("x"));
    other.queue_declare(&queue).scratch().arg("x-max-priority", 9).ok();
    other.exchange_declare(&exchange, "x-delayed-message").arg("x-delayed-type", "fanout").ok();
    other.queue_bind(&queue, &exchange, "").ok();
    ch.publish(&exchange, "", "late").header("x-delay", 300_000).send();
    for priority in [1, 9, 5, 9] {
        let props = Props { priority: Some(priority), ..Props::default() };
        ch.publish("", &queue, format!("{priority}")).props(props).send();
    }
    broker.advance(400_000);
    assert_eq!(other.counts(&queue).0, 0);
    ch.tx_commit().ok();
    assert_eq!(other.pull_all(&queue), ["9", "9", "5", "1"]);
    broker.advance(200_000);
    assert_eq!(other.counts(&queue).0, 0, "the delay starts at the commit");
    broker.advance(100_000);
    assert_eq!(other.pull_all(&queue), ["late"]);
    other.exchange_delete(&exchange).ok();
}

#[test]
fn a_result_for_a_deleted_queue_is_undeliverable() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let (worker, other) = (conn.channel(1), conn.channel(2));
    for queue in ["jobs", "results"] {
        other.queue_declare(queue).durable().ok();
    }
    other.put("jobs", "job");
    worker.tx_select().ok();
    worker.ack(worker.get_soon("jobs").tag).send();
    worker.publish("", "results", "result").persistent().send();
    other.queue_delete("results").ok();
    worker.tx_commit().ok();
    worker.close().ok();
    other.queue_declare("results").durable().ok();
    assert_eq!(api.job("/undeliverable/%2F/messages/retry", &serde_json::json!({"filter": {}}))["done"], 1);
    assert_eq!(["jobs", "results"].map(|queue| other.pull_all(queue).join(" ")), ["", "result"]);
}

#[test]
fn a_message_for_a_deleted_queue_belongs_to_that_queue_whatever_else_the_commit_has() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let (worker, other) = (conn.channel(1), conn.channel(2));
    other.queue_declare("failed").durable().ok();
    let work = other.queue_declare("work").durable().arg("x-dead-letter-exchange", "");
    work.arg("x-dead-letter-routing-key", "failed").ok();
    worker.tx_select().ok();
    for (body, has_other_queue) in [("with a job", true), ("alone", false)] {
        other.queue_declare("invoices").ok();
        if has_other_queue {
            worker.put("work", "job");
        }
        worker.put("invoices", body);
        other.queue_delete("invoices").ok();
        worker.tx_commit().ok();
    }
    let group = &api.get("/undeliverable").1[0];
    assert_eq!(
        serde_json::json!([group["source"], group["queue"], group["reason"], group["count"]]),
        serde_json::json!(["invoices", "invoices", "target_deleted", 2])
    );
    let retry = || api.job("/undeliverable/%2F/messages/retry", &serde_json::json!({"filter": {}}));
    assert_eq!(retry()["reason"], "no queue 'invoices' in vhost '/'");
    other.queue_declare("invoices").ok();
    assert_eq!(retry()["done"], 2);
    assert_eq!(
        ["invoices", "failed"].map(|queue| other.pull_all(queue).join(", ")),
        ["with a job, alone", ""]
    );
}
