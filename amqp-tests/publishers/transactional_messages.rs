//! Transactional messages: half messages, commits, rollbacks and checks.

use std::ops::Range;
use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};

use crate::support::waiting::*;
use crate::support::wire::*;

const TRANSACTIONS: &str = "/exchanges/%2F/shop/transactions";

/// Starts a broker with the exchange `shop`, its queue `q`, and the queues `checks` and `events`.
fn start(timeout_ms: i32, interval_ms: i32) -> Option<(Broker, Conn, HttpApi)> {
    let broker = Broker::own_with(SMALL_LIMITS)?;
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(9);
    shop(ch, "topic", timeout_ms, interval_ms).ok();
    bind_new(ch, "q", "classic", "shop");
    ch.queue_declare("checks").durable().ok();
    ch.queue_declare("events").ok();
    ch.queue_bind("events", "amq.rabbitmq.event", "transaction.#").ok();
    Some((broker, conn, api))
}

fn statistics(api: &HttpApi) -> Json {
    api.get("/exchanges/%2F/shop").1["transactions"].take()
}

fn operate(api: &HttpApi, id: &str, action: &str) -> u16 {
    api.post(&format!("{TRANSACTIONS}/{id}/{action}"), &json!({})).0
}

#[test]
fn a_commit_routes_the_message_as_if_it_were_published_then() {
    let Some((_broker, conn, api)) = start(HOUR_MS, HOUR_MS) else { return };
    let ch = confirming(&conn, 1);
    acked(
        ch,
        prepare(ch, "a", "half")
            .expiration("600000")
            .header("own", 1)
            .header("BCC", vec![Value::from("hidden")]),
    );
    acked(ch, ch.publish("shop", "key", "ordinary").header("x-transaction-id", "a"));
    assert_eq!(ch.counts("q").0, 1);
    ch.queue_declare("new").ok();
    ch.queue_bind("new", "shop", "hidden").ok();
    std::thread::sleep(Duration::from_millis(300));
    acked(ch, resolve(ch, "commit", "a"));
    let messages = api.get("/queues/%2F/q/messages").1["messages"].take();
    assert!(
        messages[1]["expires_ms"].as_u64() > messages[0]["arrived_ms"].as_u64().map(|ms| ms + 600_200),
        "{messages}"
    );
    assert_eq!(ch.pull_all("q"), ["ordinary", "half"]);
    let half = ch.pull("new").expect("the confirm follows the message");
    assert_eq!((half.exchange.as_str(), half.routing_key.as_str(), half.redelivered), ("shop", "key", false));
    assert_eq!(half.props.headers, Some(table([("own", 1.into())])));
    let unroutable = transactional(ch.publish("shop", "nowhere", ""), "prepare", "b");
    assert_eq!(response(ch, unroutable.mandatory()), "NO_ROUTE ack");
    assert_eq!(statistics(&api)["pending"], 0);
}

#[test]
fn repeated_transactions_follow_changes_of_bindings_and_exchanges() {
    let Some((_broker, conn, _)) = start(HOUR_MS, HOUR_MS) else { return };
    let ch = confirming(&conn, 1);
    let send = |half, id| {
        acked(ch, half);
        acked(ch, resolve(ch, "commit", id));
    };
    ch.queue_declare("new").ok();
    ch.queue_bind("new", "shop", "copy").ok();
    send(prepare(ch, "a", "first"), "a");
    send(prepare(ch, "b", "copied").header("CC", vec![Value::from("copy")]), "b");
    send(prepare(ch, "c", "third"), "c");
    ch.queue_bind("new", "shop", "key").ok();
    send(prepare(ch, "d", "bound"), "d");
    assert_eq!(ch.pull_all("q"), ["first", "copied", "third", "bound"]);
    assert_eq!(ch.pull_all("new"), ["copied", "bound"]);
    for _ in 0..2 {
        let unroutable = transactional(ch.publish("shop", "nowhere", ""), "prepare", "e");
        assert_eq!(response(ch, unroutable.mandatory()), "NO_ROUTE ack");
    }
    ch.exchange_delete("shop").ok();
    shop(ch, "topic", HOUR_MS, HOUR_MS).ok();
    ch.queue_bind("q", "shop", "key").ok();
    send(prepare(ch, "a", "again"), "a");
    assert_eq!(ch.pull_all("q"), ["again"]);
}

#[test]
fn a_half_message_is_recognised_among_similar_publishes() {
    let Some((_broker, conn, api)) = start(HOUR_MS, HOUR_MS) else { return };
    all_acked(&conn, 10..100, |ch, id| {
        let header = if id.ends_with('9') { "x-transaction-action" } else { "x-transaction-actors" };
        ch.publish("shop", "key", id).header("x-transaction-id", id).header(header, "prepare")
    });
    assert_eq!((numbers_in(&conn, "q").len(), &statistics(&api)["pending"]), (81, &json!(9)));
}

#[test]
fn the_first_resolution_is_final_also_after_kills() {
    let Some((mut broker, conn, _)) = single_node(|| start(HOUR_MS, HOUR_MS)) else { return };
    let ch = confirming(&conn, 1);
    for action in ["commit", "rollback"] {
        all_acked(&conn, 0..3, |ch, body| prepare(ch, action, body));
        acked(ch, resolve(ch, action, action));
    }
    // In memory, from the log, from a checkpoint.
    for round in 0..3 {
        let (conn, api) = (broker.connect(), HttpApi::of(&broker));
        let ch = confirming(&conn, 1);
        for action in ["commit", "rollback"] {
            acked(ch, prepare(ch, action, "late"));
            acked(ch, resolve(ch, action, action).mandatory());
            assert_eq!(operate(&api, action, action), 204);
        }
        for (action, id, reason, status) in [
            ("rollback", "commit", "ALREADY_COMMITTED", 409),
            ("commit", "rollback", "ALREADY_ROLLED_BACK", 409),
            ("commit", "unknown", "NO_HALF_MESSAGE", 404),
            ("rollback", "unknown", "NO_HALF_MESSAGE", 404),
        ] {
            assert_eq!(response(ch, resolve(ch, action, id)), "nack");
            assert_eq!(response(ch, resolve(ch, action, id).mandatory()), format!("{reason} nack"));
            assert_eq!(operate(&api, id, action), status);
        }
        assert_eq!(statistics(&api)["pending"], 0);
        if round == 1 {
            conn.channel(2).fill_log();
        }
        broker.kill();
        broker.restart();
    }
    assert_eq!(numbers_in(&broker.connect(), "q"), [0]);
}

#[test]
fn failed_resolutions_are_counted_and_logged_once() {
    let Some((broker, conn, _)) = start(HOUR_MS, HOUR_MS) else { return };
    let ch = conn.channel(1);
    (0..50).for_each(|_| resolve(ch, "commit", "unknown").send());
    eventually("the metric", || (broker.metric("warren_failed_resolutions_total") == 50).then_some(()));
    let line = "commits or rollbacks have failed";
    assert_eq!(broker.log_with(&[line]).matches(line).count(), 1);
}

#[test]
fn invalid_arguments_and_headers_close_the_channel() {
    let Some((_broker, conn, _)) = start(HOUR_MS, HOUR_MS) else { return };
    for (name, value, reason) in [
        ("x-transaction-timeout", Value::I32(0), "expected an integer of 1 or more..."),
        ("x-transaction-check-interval", "1".into(), "expected an integer of 1 or more, got the string '1'"),
        ("x-transaction-check-max", 1001.into(), "expected an integer from 1 to 1000..."),
        ("x-transaction-check-queue", "".into(), "expected a string of 1 to 255 bytes..."),
    ] {
        let text =
            format!("PRECONDITION_FAILED - invalid arg '{name}' for exchange 'x' in vhost '/': {reason}");
        conn.channel(1).exchange_declare("x", "topic").arg(name, value).expect_close(406, (40, 10), &text);
    }
    shop(conn.channel(1), "topic", 1, HOUR_MS).expect_close(
        406,
        (40, 10),
        "...inequivalent arg 'x-transaction-timeout'",
    );
    let invalid = |name, reason| {
        format!("...invalid header 'x-transaction-{name}' for exchange 'shop' in vhost '/': {reason}")
    };
    resolve(conn.channel(1), "abort", "a")
        .expect_close(406, &invalid("action", "expected one of the strings"));
    resolve(conn.channel(1), "commit", "")
        .expect_close(406, &invalid("id", "expected a string of 1 to 255 bytes"));
    conn.channel(1)
        .publish("shop", "", "")
        .header("x-transaction-action", "prepare")
        .expect_close(406, &invalid("id", "it is missing"));
    transactional(conn.channel(1).publish("amq.topic", "", ""), "prepare", "a").expect_close(
        406,
        "PRECONDITION_FAILED - exchange 'amq.topic' in vhost '/' has no transaction-check-queue",
    );
}

#[test]
fn a_check_is_a_copy_of_the_half_message_and_its_count_survives_a_kill() {
    let Some((mut broker, conn, _)) = single_node(|| start(200, HOUR_MS)) else { return };
    let (ch, sent) = (confirming(&conn, 1), Instant::now());
    let props = Props { message_id: Some("m".into()), ..Props::default() };
    acked(
        ch,
        transactional(ch.publish("shop", "key", "transient").props(props).header("own", 1), "prepare", "a"),
    );
    let Delivery { exchange, routing_key, props, body, .. } = ch.pull_soon("checks");
    assert!(sent.elapsed() >= Duration::from_millis(200));
    assert!(exchange.is_empty() && routing_key == "checks" && body == b"transient");
    assert_eq!(props.message_id.as_deref(), Some("m"));
    assert_eq!(
        ["x-transaction-id", "x-transaction-action"].map(|name| props.header(name).text()),
        ["a", "check"]
    );
    assert_eq!(["x-transaction-check-count", "own"].map(|name| props.header(name).int()), [1, 1]);
    acked(ch, prepare(ch, "a", "waits for the log"));
    broker.kill();
    broker.restart();
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = confirming(&conn, 1);
    assert_eq!(api.get(&format!("{TRANSACTIONS}?state=pending")).1["messages"][0]["checks"], 1);
    assert_eq!(ch.counts("checks").0, 0);
    assert_eq!(operate(&api, "a", "check"), 204);
    assert_eq!(ch.pull_soon("checks").props.header("x-transaction-check-count").int(), 1);
    acked(ch, resolve(ch, "commit", "a"));
    assert_eq!(ch.pull_all("q"), ["transient"]);
    assert_eq!(operate(&api, "a", "check"), 404);
}

#[test]
fn a_message_is_in_doubt_after_15_checks() {
    let Some((mut broker, conn, api)) = single_node(|| start(10, 20)) else { return };
    let ch = confirming(&conn, 1);
    ch.queue_delete("checks").ok();
    ch.queue_declare("checks").arg("x-dead-letter-exchange", "amq.fanout").ok();
    bind_new(ch, "expired", "classic", "amq.fanout");
    acked(ch, prepare(ch, "a", "a"));
    let event = ch.pull_soon("events");
    assert_eq!(
        (event.routing_key.as_str(), event.props.header("transaction_id").text()),
        ("transaction.in_doubt", "a")
    );
    (1..=15).for_each(|count| {
        assert_eq!(ch.pull_soon("expired").props.header("x-transaction-check-count").int(), count);
    });
    ch.expect_silence();
    assert_eq!(["checks", "expired", "q"].map(|queue| ch.counts(queue).0), [0; 3]);
    assert_eq!(api.get(&format!("{TRANSACTIONS}?state=pending")).1["messages"], json!([]));
    acked(ch, prepare(ch, "a", "waits for the log"));
    conn.channel(2).fill_log();
    broker.kill();
    broker.restart();
    let api = HttpApi::of(&broker);
    let half = api.get(&format!("{TRANSACTIONS}?state=in_doubt")).1["messages"][0].take();
    assert!(half["transaction_id"] == "a" && half["state"] == "in_doubt" && half["checks"] == 15, "{half}");
    let mut metrics = ureq::get(format!("http://{}/metrics", broker.metrics())).call().expect("metrics");
    let sample = "warren_half_messages{vhost=\"/\",exchange=\"shop\",state=\"in_doubt\"} 1\n";
    assert!(metrics.body_mut().read_to_string().expect("a text").contains(sample));
    assert_eq!(operate(&api, "a", "commit"), 204);
    assert_eq!(broker.connect().channel(1).pull_soon("q").text(), "a");
    assert_eq!(statistics(&api)["in_doubt"], 0);
}

#[test]
fn many_messages_in_doubt_do_not_flood_the_log() {
    let Some((broker, conn, api)) = start(1, 1) else { return };
    all_acked(&conn, 0..1000, |ch, id| prepare(ch, id, id));
    eventually("all checks", || (statistics(&api)["in_doubt"] == 1000).then_some(()));
    resolve(conn.channel(1), "commit", "unknown").send();
    let lines = broker.log_with(&["rollbacks have failed"]).matches("is in doubt").count();
    assert!((1..500).contains(&lines), "{lines} lines");
}

#[test]
fn a_missing_check_queue_is_reported() {
    let Some((broker, conn, api)) = start(1, HOUR_MS) else { return };
    let ch = confirming(&conn, 1);
    ch.queue_delete("checks").ok();
    acked(ch, prepare(ch, "a", "a"));
    assert_eq!(ch.pull_soon("events").routing_key, "transaction.check_queue.missing");
    broker.log_with(&["transaction checks are dropped"]);
    assert_eq!(api.get(TRANSACTIONS).1["messages"][0]["checks"], 1);
    assert_eq!(statistics(&api)["check_queue_exists"], false);
    ch.queue_declare("checks").ok();
    assert_eq!(statistics(&api)["check_queue_exists"], true);
    acked(ch, prepare(ch, "b", "b"));
    assert_eq!(ch.pull_soon("checks").text(), "b");
}

#[test]
fn a_delay_starts_with_the_commit_and_keeps_its_id() {
    let Some((_broker, conn, api)) = start(HOUR_MS, HOUR_MS) else { return };
    let ch = confirming(&conn, 1);
    delayed_exchange(ch, "later").arg("x-transaction-check-queue", "checks").ok();
    ch.queue_bind("q", "later", "").ok();
    acked(ch, transactional(delay(ch, "name", HOUR_MS, "old"), "prepare", "old"));
    acked(ch, transactional(delay(ch, "name", 200, "new").header("x-delay-replace", true), "prepare", "new"));
    ch.expect_silence();
    let committed = Instant::now();
    ["old", "new"].iter().for_each(|id| acked(ch, transactional(ch.publish("later", "", ""), "commit", id)));
    assert_eq!(ch.pull_soon("q").text(), "new");
    assert!(committed.elapsed() >= Duration::from_millis(200));
    assert_eq!(api.get("/exchanges/%2F/later").1["messages_delayed"], 0);
    let undelayed = ch.publish("later", "", "").header("x-delay-id", "name");
    let undelayed = undelayed.header("x-delay-replace", true).header("x-delay-cancel", false);
    acked(ch, transactional(undelayed, "prepare", "undelayed"));
    acked(ch, transactional(ch.publish("later", "", ""), "commit", "undelayed"));
    assert_eq!(ch.pull_soon("q").props.headers, Some(table([("x-delay-id", "name".into())])));
    transactional(delay(ch, "", HOUR_MS, ""), "prepare", "invalid")
        .expect_close(406, "...invalid header 'x-delay-id'");
}

#[test]
fn a_committed_message_has_no_id_in_a_bound_delayed_exchange() {
    let Some((_broker, conn, api)) = start(HOUR_MS, HOUR_MS) else { return };
    let ch = confirming(&conn, 1);
    let await_delayed = |count: u64| {
        eventually("the delayed messages", || {
            (api.get("/exchanges/%2F/later").1["messages_delayed"] == count).then_some(())
        });
    };
    delayed_exchange(ch, "later").ok();
    ch.exchange_bind("later", "shop", "key").ok();
    acked(ch, delay(ch, "name", HOUR_MS, "own"));
    let half = prepare(ch, "a", "bound").header("x-delay", HOUR_MS);
    acked(ch, half.header("x-delay-id", "name").header("x-delay-replace", true));
    acked(ch, resolve(ch, "commit", "a"));
    await_delayed(2);
    acked(ch, cancel(ch, "name").mandatory());
    await_delayed(1);
}

#[test]
fn tx_mode_allows_half_messages_but_no_resolutions() {
    let Some((broker, conn, api)) = start(HOUR_MS, HOUR_MS) else { return };
    let tx = conn.channel(1);
    tx.tx_select().ok();
    prepare(tx, "discarded", "").send();
    tx.tx_rollback().ok();
    ["1", "2"].iter().for_each(|body| prepare(tx, "a", body).send());
    tx.tx_commit().ok();
    assert_eq!((&statistics(&api)["pending"], tx.counts("q").0), (&json!(1), 0));
    resolve(tx, "rollback", "a").send();
    conn.expect_close_code(&[540]);
    assert_eq!(operate(&api, "a", "commit"), 204);
    assert_eq!(broker.connect().channel(1).pull_soon("q").text(), "1");
}

#[test]
fn half_messages_keep_their_exchange_in_use_and_are_deleted_with_it() {
    let Some((_broker, conn, _)) = start(HOUR_MS, HOUR_MS) else { return };
    let ch = confirming(&conn, 1);
    ch.queue_delete("q").ok();
    acked(ch, prepare(ch, "a", ""));
    conn.channel(2).exchange_delete("shop").if_unused().expect_close(
        406,
        (40, 20),
        "...it has half messages",
    );
    ch.exchange_delete("shop").ok();
    shop(ch, "topic", HOUR_MS, HOUR_MS).ok();
    assert_eq!(response(ch, resolve(ch, "commit", "a")), "nack");
    ch.exchange_delete("shop").if_unused().ok();
}

#[test]
fn a_policy_enables_and_disables_transactions() {
    let Some(mut broker) = single_node(Broker::with_small_log) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let (ch, exchanges) = (confirming(&conn, 1), ["amq.direct", "before", "after"]);
    ch.queue_declare("checks").ok();
    ch.exchange_declare("before", "direct").durable().ok();
    let definition = json!({"transaction-check-queue": "checks", "transaction-timeout": 1, "transaction-check-interval": HOUR_MS});
    assert_eq!(
        api.put(
            "/policies/%2F/p",
            &json!({"pattern": ".*", "apply-to": "exchanges", "definition": definition})
        )
        .0,
        201
    );
    ch.exchange_declare("after", "direct").durable().ok();
    for exchange in exchanges {
        bind_new(ch, "q", "classic", exchange);
        acked(ch, transactional(ch.publish(exchange, "key", exchange), "prepare", "a"));
        assert_eq!(ch.pull_soon("checks").text(), exchange);
    }
    assert_eq!(api.delete("/policies/%2F/p").0, 204);
    assert_eq!(api.post("/exchanges/%2F/after/transactions/a/check", &json!({})).0, 409);
    transactional(ch.publish("after", "key", ""), "prepare", "b")
        .expect_close(406, "...has no transaction-check-queue");
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    for exchange in exchanges {
        let ch = confirming(&conn, 1);
        acked(ch, transactional(ch.publish(exchange, "", ""), "commit", "a"));
        assert_eq!(ch.pull_all("q"), [exchange]);
        transactional(ch.publish(exchange, "key", ""), "prepare", "b")
            .expect_close(406, "...has no transaction-check-queue");
    }
}

#[test]
fn a_memory_alarm_blocks_half_messages_but_no_resolutions() {
    let Some((broker, conn, api)) = single_node(|| start(HOUR_MS, HOUR_MS)) else { return };
    all_acked(&conn, 0..1000, |ch, id| prepare(ch, id, &format!("{id:4096}")));
    broker.rewrite_config(&format!("{SMALL_LIMITS}limit_bytes = 1\n"));
    broker.signal("HUP");
    eventually("the alarm", || (api.get("/health/checks/alarms").0 == 503).then_some(()));
    prepare(conn.channel(1), "blocked", "").send();
    conn.next(0).method().is((10, 60));
    let resolver = broker.connect();
    let ch = confirming(&resolver, 1);
    assert_eq!(operate(&api, "0", "commit"), 204);
    for piece in resolve(ch, "commit", "1").bytes().chunks(5) {
        resolver.raw(piece);
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(ch.confirm().acked);
    for (action, id, is_accepted) in
        [("prepare", "new", false), ("commit", "2", true), ("rollback", "500", true)]
    {
        let properties = json!({"headers": {"x-transaction-id": id, "x-transaction-action": action}});
        let message = json!({"routing_key": "key", "payload": "", "payload_encoding": "string", "properties": properties});
        let (status, body) = api.post("/exchanges/%2F/shop/publish", &message);
        assert_eq!(status == 200, is_accepted, "{action}: {body}");
    }
    all_acked(&resolver, 3..500, |ch, id| resolve(ch, "commit", id));
    all_acked(&resolver, 501..1000, |ch, id| resolve(ch, "rollback", id));
    ch.await_ready("q", 500);
    assert_eq!(statistics(&api)["pending"], 0);
}

#[test]
fn half_messages_on_disk_survive_kills_and_arrive_once() {
    const COUNT: usize = 20_000;
    let Some((mut broker, conn, _)) = single_node(|| start(HOUR_MS, HOUR_MS)) else { return };
    all_acked(&conn, 0..COUNT, |ch, id| prepare(ch, id, &format!("{id:200}")));
    let ch = conn.channel(1);
    (0..COUNT / 2).for_each(|number| resolve(ch, "commit", &number.to_string()).send());
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    all_acked(&conn, 0..COUNT, |ch, id| resolve(ch, "commit", id));
    assert!(numbers_in(&conn, "q").into_iter().eq(0..COUNT));
}

mod measurements {
    use super::*;

    #[test]
    fn a_million_half_messages_need_little_memory_and_hardly_delay_the_start() {
        const BLOCK: usize = 10_000;
        const MESSAGE_BYTES_MAX: u64 = 64;
        /// Two seconds. Processor time depends less on other tests than the duration does.
        const START_TICKS_MAX: u64 = 200;
        // The first messages fill the buffers of the storage, whose size is fixed.
        let (first, count) = (scaled(200_000), scaled(1_000_000));
        let Some(mut broker) = Broker::own_with(crate::resources::memory::CONFIG) else { return };
        let conn = broker.connect();
        shop(conn.channel(1), "topic", HOUR_MS, HOUR_MS).ok();
        bind_new(conn.channel(2), "q", "classic", "shop");
        // Returns the average memory meanwhile. A single reading varies by 10 MiB, as the buffers fill and are written.
        let add = |numbers: Range<usize>| {
            let add_block = |first| {
                all_acked(&conn, first..first + BLOCK, |ch, id| prepare(ch, id, id));
                broker.resident_bytes()
            };
            numbers.clone().step_by(BLOCK).map(add_block).sum::<u64>() / (numbers.len() / BLOCK) as u64
        };
        add(0..first);
        let half = (count - first) / 2;
        let before = add(first..first + half);
        let message_bytes = add(first + half..count).saturating_sub(before) / half as u64;
        println!("a half message takes {message_bytes} bytes");
        // At a tenth of the size, the buffers are still growing.
        assert!(
            !is_long() || message_bytes <= MESSAGE_BYTES_MAX,
            "a half message takes {message_bytes} bytes"
        );
        broker.kill();
        broker.restart();
        let ticks = broker.cpu_ticks();
        assert!(ticks < START_TICKS_MAX, "the start took {ticks}0 ms");
        assert_eq!(statistics(&HttpApi::of(&broker))["pending"], count);
        let (conn, committed) = (broker.connect(), (0..count).step_by(997));
        all_acked(&conn, committed.clone(), |ch, id| resolve(ch, "commit", id));
        assert!(numbers_in(&conn, "q").into_iter().eq(committed));
    }
}
