//! Publishes for messages that wait in an exchange under an ID: delayed messages in `later`, half messages in `shop`.

use super::call::Call;
use super::publish::Publish;
use super::wire::*;

pub(crate) const HOUR_MS: i32 = 3_600_000;
/// Messages move to the cold store early, because of both memory and checkpoints.
pub(crate) const SMALL_LIMITS: &str =
    "[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 2097152\n[memory]\nmessages_bytes = 1048576\n";

/// Opens a channel in confirm mode.
pub(crate) fn confirming(conn: &Conn, number: u16) -> Channel<'_> {
    let ch = conn.channel(number);
    ch.confirm_select().ok();
    ch
}

pub(crate) fn delayed_exchange<'c>(ch: Channel<'c>, name: &str) -> Call<'c> {
    ch.exchange_declare(name, "x-delayed-message").durable().arg("x-delayed-type", "fanout")
}

pub(crate) fn shop<'c>(ch: Channel<'c>, kind: &str, timeout_ms: i32, interval_ms: i32) -> Call<'c> {
    ch.exchange_declare("shop", kind)
        .durable()
        .arg("x-transaction-check-queue", "checks")
        .arg("x-transaction-timeout", timeout_ms)
        .arg("x-transaction-check-interval", interval_ms)
}

pub(crate) fn bind_new(ch: Channel<'_>, queue: &str, kind: &str, exchange: &str) {
    ch.queue_declare(queue).durable().arg("x-queue-type", kind).ok();
    ch.queue_bind(queue, exchange, "key").ok();
}

pub(crate) fn delay<'c>(ch: Channel<'c>, id: &str, delay_ms: i32, body: &str) -> Publish<'c> {
    ch.publish("later", "key", body).persistent().header("x-delay-id", id).header("x-delay", delay_ms)
}

pub(crate) fn cancel<'c>(ch: Channel<'c>, id: &str) -> Publish<'c> {
    ch.publish("later", "", "").header("x-delay-id", id).header("x-delay-cancel", true)
}

pub(crate) fn transactional<'c>(publish: Publish<'c>, action: &str, id: &str) -> Publish<'c> {
    publish.header("x-transaction-id", id).header("x-transaction-action", action)
}

pub(crate) fn prepare<'c>(ch: Channel<'c>, id: &str, body: &str) -> Publish<'c> {
    transactional(ch.publish("shop", "key", body).persistent(), "prepare", id)
}

pub(crate) fn resolve<'c>(ch: Channel<'c>, action: &str, id: &str) -> Publish<'c> {
    transactional(ch.publish("shop", "", ""), action, id)
}

/// Publishes, and returns the response: `ack` or `nack`, after the text of a `basic.return` if there is one.
pub(crate) fn response(ch: Channel<'_>, publish: Publish<'_>) -> String {
    publish.send();
    let mut text = String::new();
    loop {
        let method = ch.method();
        if method.ids != (60, 50) {
            return text + if method.confirm().acked { "ack" } else { "nack" };
        }
        let (code, reason) = method.delivery().reply;
        assert_eq!(code, 312);
        text = reason + " ";
    }
}

#[track_caller]
pub(crate) fn acked(ch: Channel<'_>, publish: Publish<'_>) {
    assert_eq!(response(ch, publish), "ack");
}

/// Publishes for each number on a new channel, and expects acks only.
pub(crate) fn all_acked<'c>(
    conn: &'c Conn,
    numbers: impl Iterator<Item = usize>,
    publish: impl Fn(Channel<'c>, &str) -> Publish<'c>,
) {
    let ch = confirming(conn, 99);
    let frames: Vec<_> = numbers.map(|number| publish(ch, &number.to_string()).bytes()).collect();
    conn.raw(&frames.concat());
    assert!(!ch.confirms(1, frames.len() as u64).contains(&false));
    ch.close().ok();
}

/// Empties a queue whose bodies are numbers with padding. Returns them in ascending order.
pub(crate) fn numbers_in(conn: &Conn, queue: &str) -> Vec<usize> {
    let ch = conn.channel(99);
    let (count, _) = ch.counts(queue);
    ch.consume(queue, "").no_ack().ok();
    let mut numbers: Vec<_> =
        (0..count).map(|_| ch.delivery().text().trim().parse().expect("a number")).collect();
    ch.close().ok();
    numbers.sort_unstable();
    numbers
}
