//! The queues that a message has passed before the broker itself took it elsewhere.
//!
//! If a shovel or a client brings such a message back, it has the ID and the sequence number of its first arrival. But it
//! is no duplicate: its sender removes the only other copy. Dead letters show their past in `x-death`. Messages that a
//! job has moved or copied show it in `x-moved-from`, an array of tables with the field `queue`.

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use warren_protocol::{properties, table};

use crate::dead_letter::{X_DEATH, events_in};

const X_MOVED_FROM: &[u8] = b"x-moved-from";

/// Returns the queues that a message with these headers has left as a dead letter, or through a job.
pub fn former_queues(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    let events = events_in(headers, X_DEATH).chain(events_in(headers, X_MOVED_FROM));
    events.filter_map(|event| table::find(event, b"queue")?.as_bytes())
}

/// Returns the content header of a message that a job takes from `queue`.
/// Returns `None` if the header needs no change, or is damaged.
#[must_use]
pub fn with_former_place(header: &[u8], queue: &str) -> Option<Vec<u8>> {
    let mut place = FieldTable::default();
    place.insert("queue".into(), AMQPValue::LongString(queue.into()));
    let place = AMQPValue::FieldTable(place);
    let mut places =
        match table::find(properties::headers(header), X_MOVED_FROM).and_then(|old| old.to_value()) {
            Some(AMQPValue::FieldArray(places)) => places,
            _ => FieldArray::default(),
        };
    if places.as_slice().contains(&place) {
        return None;
    }
    places.push(place);
    let mut added = Vec::new();
    table::put_field(&mut added, X_MOVED_FROM, &AMQPValue::FieldArray(places));
    properties::replace_headers(header, |name| name == X_MOVED_FROM, &added)
}
