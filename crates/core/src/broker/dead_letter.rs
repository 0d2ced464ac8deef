//! Headers of dead-lettered messages: `x-death` and the `x-first-death-*` and `x-last-death-*` headers
//! (RabbitMQ: Dead Letter Exchanges, Effects).

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable, LongString};

use super::batch::Message;
use super::queue::DeathReason;
use crate::protocol::properties::{self, Edit, Properties};
use crate::protocol::table::{self, Field};
use crate::protocol::wire::put_long_str;

pub(super) const X_DEATH: &[u8] = b"x-death";
const FIRST_DEATH_HEADERS: [&str; 3] =
    ["x-first-death-queue", "x-first-death-reason", "x-first-death-exchange"];
const LAST_DEATH_HEADERS: [&str; 3] = ["x-last-death-queue", "x-last-death-reason", "x-last-death-exchange"];

/// An event that dead-letters a message.
#[derive(Clone, Copy, Debug)]
pub struct Death<'a> {
    /// The queue that the message leaves.
    pub queue: &'a str,
    pub reason: DeathReason,
    /// Unix milliseconds.
    pub at_ms: u64,
    /// The new routing key, if the queue has `x-dead-letter-routing-key`.
    pub routing_key: Option<&'a str>,
}

/// Returns the content header of the dead letter, or `None` if the old header is damaged.
#[must_use]
pub fn dead_letter_header(message: &Message<'_>, death: &Death<'_>) -> Option<Vec<u8>> {
    let properties = Properties::parse(message.header).ok()?;
    let old = properties.headers.unwrap_or_default();
    let mut headers = Vec::with_capacity(old.len() + 256);
    for field in table::fields(old).flatten() {
        let replaced =
            field.name == X_DEATH || LAST_DEATH_HEADERS.iter().any(|name| name.as_bytes() == field.name);
        let rerouted = death.routing_key.is_some() && field.name == b"CC";
        if !replaced && !rerouted {
            table::put_raw(&mut headers, &field);
        }
    }
    let events = updated_events(old, message, &properties, death);
    table::put_raw(&mut headers, &Field { name: X_DEATH, kind: b'A', value: &events });
    let values =
        [text(death.queue.as_bytes()), text(death.reason.as_str().as_bytes()), text(message.exchange)];
    for (names, always) in [(FIRST_DEATH_HEADERS, false), (LAST_DEATH_HEADERS, true)] {
        if always || table::find(old, names[0].as_bytes()).is_none() {
            for (name, value) in names.iter().zip(&values) {
                table::put_field(&mut headers, name.as_bytes(), value);
            }
        }
    }
    let edit = Edit { headers: Some(&headers), drop_expiration: true, ..Edit::default() };
    properties::rewrite(message.header, &edit).ok()
}

/// Returns [`Message::automatic_deaths`] of the dead letter.
#[must_use]
pub fn automatic_deaths_after(message: &Message<'_>, death: &Death<'_>) -> u8 {
    if death.reason == DeathReason::Rejected {
        return 0;
    }
    // A repeated death only moves its event to the start.
    let is_repeated = automatic_events(message).any(|event| death.is_in(event));
    message.automatic_deaths.saturating_add(u8::from(!is_repeated))
}

/// Returns the queues that a dead letter must not return to, sorted (RabbitMQ: Dead Letter Exchanges, Automatic
/// Dead-lettering Cycles).
#[must_use]
pub fn visited_queues<'a>(dead_letter: &Message<'a>) -> Vec<&'a [u8]> {
    let mut queues: Vec<_> =
        automatic_events(dead_letter).filter_map(|event| table::find(event, b"queue")?.as_bytes()).collect();
    queues.sort_unstable();
    queues
}

fn automatic_events<'a>(message: &Message<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    // A cycle through more queues than the record can count must end too.
    let count =
        if message.automatic_deaths == u8::MAX { usize::MAX } else { message.automatic_deaths.into() };
    events(if count == 0 { &[] } else { properties::headers(message.header) }).take(count)
}

impl Death<'_> {
    /// Whether an event in `x-death` has the queue and the reason of this death.
    fn is_in(&self, event: &[u8]) -> bool {
        text_is(event, b"queue", self.queue) && text_is(event, b"reason", self.reason.as_str())
    }
}

/// Returns the new value of `x-death`, latest event first, with its length. An event with the same queue and
/// reason is counted and moves to the start.
fn updated_events(
    headers: &[u8],
    message: &Message<'_>,
    properties: &Properties<'_>,
    death: &Death<'_>,
) -> Vec<u8> {
    let existing = events(headers).position(|event| death.is_in(event));
    let latest = match existing.and_then(|at| events(headers).nth(at)) {
        Some(event) => {
            // Clients that publish a dead letter again encode the count in an integer type of their own choice.
            let count = table::find(event, b"count").and_then(|count| count.as_i64()).unwrap_or(0);
            let mut counted = Vec::with_capacity(event.len());
            table::put_field(&mut counted, b"count", &AMQPValue::LongLongInt(count.saturating_add(1)));
            let others = table::fields(event).flatten().filter(|field| field.name != b"count");
            others.for_each(|field| table::put_raw(&mut counted, &field));
            counted
        }
        None => table::from_field_table(&new_event(headers, message, properties, death)),
    };
    let others = events(headers).enumerate().filter(|(at, _)| Some(*at) != existing).map(|(_, event)| event);
    encode_events(std::iter::once(latest.as_slice()).chain(others))
}

/// Encodes raw tables as an array, with its length.
fn encode_events(events: impl Iterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut items = Vec::new();
    for event in events {
        items.push(b'F');
        put_long_str(&mut items, event.as_ref());
    }
    let mut value = Vec::with_capacity(items.len() + 4);
    put_long_str(&mut value, &items);
    value
}

fn new_event(
    headers: &[u8],
    message: &Message<'_>,
    properties: &Properties<'_>,
    death: &Death<'_>,
) -> FieldTable {
    let mut event = FieldTable::default();
    event.insert("count".into(), AMQPValue::LongLongInt(1));
    event.insert("reason".into(), text(death.reason.as_str().as_bytes()));
    event.insert("queue".into(), text(death.queue.as_bytes()));
    event.insert("time".into(), AMQPValue::Timestamp(death.at_ms / 1000));
    event.insert("exchange".into(), text(message.exchange));
    let mut keys = vec![text(message.routing_key)];
    keys.extend(table::find(headers, b"CC").into_iter().flat_map(Field::strings).map(text));
    event.insert("routing-keys".into(), AMQPValue::FieldArray(FieldArray::from(keys)));
    if let Some(expiration) = properties.expiration {
        event.insert("original-expiration".into(), text(expiration));
    }
    event
}

/// Returns the queues that have dead-lettered a message with these headers, according to its `x-death`.
pub fn former_queues(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    events(headers).filter_map(|event| table::find(event, b"queue")?.as_bytes())
}

/// Iterates over the events in `x-death`, which are raw tables.
fn events(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    events_in(headers, X_DEATH)
}

pub(super) fn events_in<'h>(headers: &'h [u8], name: &[u8]) -> impl Iterator<Item = &'h [u8]> + use<'h> {
    let items = table::find(headers, name).map(|field| field.items());
    items.into_iter().flatten().filter_map(|(kind, event)| event.get(4..).filter(|_| kind == b'F'))
}

fn text_is(event: &[u8], name: &[u8], text: &str) -> bool {
    table::find(event, name).is_some_and(|field| field.as_bytes() == Some(text.as_bytes()))
}

fn text(bytes: &[u8]) -> AMQPValue {
    AMQPValue::LongString(LongString::from(bytes))
}
