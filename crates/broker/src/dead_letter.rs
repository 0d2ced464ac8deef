//! Headers of dead-lettered messages: `x-death` and the `x-first-death-*` and `x-last-death-*` headers
//! (RabbitMQ: Dead Letter Exchanges, Effects).

use amq_protocol::types::AMQPValue;
use warren_protocol::properties::{self, Edit, Properties};
use warren_protocol::table::{self, Field};
use warren_protocol::wire::put_long_str;

use super::batch::Message;
use super::queue::DeathReason;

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
    let mut headers = Vec::with_capacity(old.len() + 512);
    for field in table::fields(old).flatten() {
        let replaced =
            field.name == X_DEATH || LAST_DEATH_HEADERS.iter().any(|name| name.as_bytes() == field.name);
        let rerouted = death.routing_key.is_some() && field.name == b"CC";
        if !replaced && !rerouted {
            table::put_raw(&mut headers, &field);
        }
    }
    let events = updated_events(old, message, &properties, death);
    put_bytes(&mut headers, X_DEATH, b'A', &events);
    let values = [death.queue.as_bytes(), death.reason.as_str().as_bytes(), message.exchange];
    for (names, always) in [(FIRST_DEATH_HEADERS, false), (LAST_DEATH_HEADERS, true)] {
        if always || table::find(old, names[0].as_bytes()).is_none() {
            for (name, value) in names.iter().zip(&values) {
                put_bytes(&mut headers, name.as_bytes(), b'S', value);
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

/// Returns how often a message has left a queue for a reason before, according to its header `x-death`.
#[must_use]
pub fn death_count(message: &Message<'_>, queue: &str, reason: DeathReason) -> i64 {
    let death = Death { queue, reason, at_ms: 0, routing_key: None };
    let event = events(properties::headers(message.header)).find(|event| death.is_in(event));
    event.and_then(|event| table::find(event, b"count")?.as_i64()).unwrap_or(0)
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

/// Returns the new items of `x-death`, latest event first. An event with the same queue and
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
        None => new_event(headers, message, properties, death),
    };
    let others = events(headers).enumerate().filter(|(at, _)| Some(*at) != existing).map(|(_, event)| event);
    encode_items(b'F', &latest, others)
}

/// Encodes the items of an array of raw tables or of strings.
fn encode_items<'a>(kind: u8, first: &[u8], others: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut items = Vec::with_capacity(5 + first.len());
    let mut put = |item: &[u8]| {
        items.push(kind);
        put_long_str(&mut items, item);
    };
    put(first);
    others.for_each(put);
    items
}

/// Appends a field whose value has a length: a string or an array.
fn put_bytes(table: &mut Vec<u8>, name: &[u8], kind: u8, bytes: &[u8]) {
    table::put_raw(table, &Field { name, kind, value: &[] });
    put_long_str(table, bytes);
}

/// Returns a raw table. A `FieldTable` would allocate for each name and value.
fn new_event(
    headers: &[u8],
    message: &Message<'_>,
    properties: &Properties<'_>,
    death: &Death<'_>,
) -> Vec<u8> {
    let mut event = Vec::with_capacity(256);
    table::put_field(&mut event, b"count", &AMQPValue::LongLongInt(1));
    put_bytes(&mut event, b"exchange", b'S', message.exchange);
    if let Some(expiration) = properties.expiration {
        put_bytes(&mut event, b"original-expiration", b'S', expiration);
    }
    put_bytes(&mut event, b"queue", b'S', death.queue.as_bytes());
    put_bytes(&mut event, b"reason", b'S', death.reason.as_str().as_bytes());
    let copies = table::find(headers, b"CC").into_iter().flat_map(Field::strings);
    put_bytes(&mut event, b"routing-keys", b'A', &encode_items(b'S', message.routing_key, copies));
    table::put_field(&mut event, b"time", &AMQPValue::Timestamp(death.at_ms / 1000));
    event
}

/// Returns the queues that have dead-lettered a message with these headers, according to its `x-death`.
pub fn death_queues(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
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
