//! Exchanges of type `x-recent-history`, which send their latest messages to new bindings.

use crate::support::wire::*;

fn declare_exchange(ch: Channel<'_>, length: Option<i32>) -> String {
    let exchange = unique("history");
    let declare = ch.exchange_declare(&exchange, "x-recent-history");
    match length {
        Some(length) => declare.arg("x-recent-history-length", length).ok(),
        None => declare.ok(),
    };
    exchange
}

/// Declares an exclusive queue and binds it to the exchange.
fn bind_new_queue(ch: Channel<'_>, exchange: &str) -> String {
    let queue = ch.temp_queue();
    ch.queue_bind(&queue, exchange, "").ok();
    queue
}

fn numbers(range: std::ops::RangeInclusive<u32>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

#[test]
fn a_new_binding_gets_the_latest_messages_before_new_ones() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, Some(3));
    let early = bind_new_queue(ch, &exchange);
    (1..=5).for_each(|n| ch.publish(&exchange, "any key", n.to_string()).send());
    let late = bind_new_queue(ch, &exchange);
    ch.publish(&exchange, "", "6").send();
    ch.await_ready(&late, 4);
    assert_eq!(ch.pull_all(&late), numbers(3..=6));
    assert_eq!(ch.pull_all(&early), numbers(1..=6));
    ch.queue_bind(&late, &exchange, "").ok();
    ch.sync();
    assert_eq!(ch.pull_all(&late), [""; 0], "binding again sends nothing");
    ch.queue_bind(&late, &exchange, "another").ok();
    ch.await_ready(&late, 3);
    assert_eq!(ch.pull_all(&late), numbers(4..=6));
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn the_default_history_length_is_20() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, None);
    (1..=50).for_each(|n| ch.publish(&exchange, "", n.to_string()).send());
    let queue = bind_new_queue(ch, &exchange);
    ch.await_ready(&queue, 20);
    assert_eq!(ch.pull_all(&queue), numbers(31..=50));
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn messages_with_the_no_store_header_are_not_kept() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, Some(9));
    let early = bind_new_queue(ch, &exchange);
    for (text, no_store) in
        [("kept", Value::Bool(false)), ("not kept", Value::Bool(true)), ("last", Value::I32(1))]
    {
        ch.publish(&exchange, "", text).header("x-recent-history-no-store", no_store).send();
    }
    ch.await_ready(&early, 3);
    let late = bind_new_queue(ch, &exchange);
    ch.await_ready(&late, 2);
    assert_eq!(ch.pull_all(&late), ["kept", "last"]);
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn a_newly_bound_exchange_routes_the_latest_messages() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, Some(9));
    (1..=4)
        .for_each(|n| ch.publish(&exchange, if n % 2 == 0 { "even" } else { "odd" }, n.to_string()).send());
    let direct = ch.temp_exchange("direct");
    let queue = ch.temp_queue();
    ch.queue_bind(&queue, &direct, "even").ok();
    ch.exchange_bind(&direct, &exchange, "").ok();
    ch.await_ready(&queue, 2);
    assert_eq!(ch.pull_all(&queue), ["2", "4"]);
    ch.exchange_delete(&direct).ok();
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn unroutable_messages_are_returned_but_kept_in_the_history() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, Some(9));
    ch.confirm_select().ok();
    ch.publish(&exchange, "k", "m").mandatory().send();
    let returned = ch.method().is((60, 50));
    assert_eq!(returned.delivery().text(), "m");
    assert!(ch.confirm().acked);
    assert_eq!(ch.pull_soon(&bind_new_queue(ch, &exchange)).text(), "m");
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn the_history_length_must_be_positive_and_equal_in_redeclarations() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, Some(3));
    for (value, text) in
        [(Value::I32(0), "0"), (Value::I32(-1), "-1"), (Value::Str("5".to_owned()), "<<\"5\">>")]
    {
        let text = format!(
            "PRECONDITION_FAILED - Invalid argument {text}, 'x-recent-history-length' must be a positive integer"
        );
        let declare = ch.exchange_declare(&unique("history"), "x-recent-history");
        declare.arg("x-recent-history-length", value).expect_close(406, (40, 10), &text);
        ch.open().ok();
    }
    ch.exchange_declare(&exchange, "x-recent-history").arg("x-recent-history-length", 3).ok();
    let again = ch.exchange_declare(&exchange, "x-recent-history").arg("x-recent-history-length", 4);
    again.expect_close(406, (40, 10), "PRECONDITION_FAILED - inequivalent arg 'x-recent-history-length' ...");
    ch.open().ok();
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn deleting_the_exchange_deletes_its_history() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = declare_exchange(ch, Some(3));
    ch.publish(&exchange, "", "old").send();
    ch.exchange_delete(&exchange).ok();
    ch.exchange_declare(&exchange, "x-recent-history").ok();
    let queue = bind_new_queue(ch, &exchange);
    ch.publish(&exchange, "", "new").send();
    ch.await_ready(&queue, 1);
    assert_eq!(ch.pull_all(&queue), ["new"]);
    ch.exchange_delete(&exchange).ok();
}

#[test]
fn the_history_of_a_durable_exchange_survives_restarts() {
    let Some(mut broker) = Broker::with_small_log() else { return };
    let mut expected = Vec::new();
    for round in 0..4 {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.exchange_declare("h", "x-recent-history").durable().arg("x-recent-history-length", 5).ok();
        let queue = bind_new_queue(ch, "h");
        ch.await_ready(&queue, u32::try_from(expected.len()).expect("few"));
        assert_eq!(ch.pull_all(&queue), expected, "round {round}");
        ch.queue_delete(&queue).ok();
        ch.confirm_select().ok();
        for n in 0..3 {
            let text = format!("{round}.{n}");
            ch.publish("h", "", &text).persistent().send();
            expected.push(text);
        }
        expected.drain(..expected.len().saturating_sub(5));
        assert!(ch.confirms(1, 3).iter().all(|acked| *acked));
        if round % 2 == 1 {
            conn.channel(2).fill_log();
            // Enough time for a checkpoint. No message may be lost with or without one.
            std::thread::sleep(std::time::Duration::from_millis(700));
        }
        if round == 2 {
            broker.terminate();
            assert!(broker.await_end());
        } else {
            broker.kill();
        }
        broker.restart();
    }
}
