//! Sorts the messages of a batch into lanes, for queues with priorities (RabbitMQ: Priority Support in Queues).

use crate::batch::{self, Batch};

/// The priorities that a queue distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priorities {
    max: u8,
    /// Priority of messages without one.
    default: u8,
}

impl Priorities {
    /// The priorities of every quorum queue, as in RabbitMQ 4.3.
    pub const QUORUM: Self = Self { max: 31, default: 4 };

    /// Returns those of a classic queue with this `x-max-priority`.
    #[must_use]
    pub fn up_to(max: u8) -> Self {
        Self { max, default: 0 }
    }

    /// Returns the priority that a message with this property has in the queue.
    pub(in crate::queue) fn of(self, property: Option<u8>) -> u8 {
        property.unwrap_or(self.default).min(self.max)
    }
}

/// The messages of one priority in a batch.
#[derive(Default)]
struct PrioritySummary {
    priority: u8,
    bytes: usize,
    count: u32,
    persistent: u32,
}

/// Splits a batch by priority and keeps the order within each. A batch with a single priority is not copied.
pub(in crate::queue) fn split_by_priority(batch: &Batch, priorities: Priorities) -> Vec<(u8, Batch)> {
    let parts = summarize_priorities(batch, priorities);
    match parts.as_slice() {
        [only] => vec![(only.priority, batch.clone())],
        parts => split(batch, priorities, parts),
    }
}

/// Returns a summary for each priority in the batch.
fn summarize_priorities(batch: &Batch, priorities: Priorities) -> Vec<PrioritySummary> {
    let mut parts: Vec<PrioritySummary> = Vec::with_capacity(1);
    let mut records: &[u8] = &batch.records;
    let mut last = 0;
    while let Some(record) = batch::summarize(records) {
        let priority = priorities.of(record.priority);
        if parts.get(last).is_none_or(|part| part.priority != priority) {
            last = summary_index(&mut parts, priority);
        }
        if let Some(part) = parts.get_mut(last) {
            part.bytes += record.length;
            part.count += 1;
            part.persistent += u32::from(record.persistent);
        }
        records = records.get(record.length..).unwrap_or_default();
    }
    parts
}

fn summary_index(parts: &mut Vec<PrioritySummary>, priority: u8) -> usize {
    parts.iter().position(|part| part.priority == priority).unwrap_or_else(|| {
        parts.push(PrioritySummary { priority, ..PrioritySummary::default() });
        parts.len() - 1
    })
}

/// Copies the records into one batch per priority.
fn split(batch: &Batch, priorities: Priorities, parts: &[PrioritySummary]) -> Vec<(u8, Batch)> {
    let mut batches: Vec<_> = parts.iter().map(|part| Vec::with_capacity(part.bytes)).collect();
    let mut records: &[u8] = &batch.records;
    let mut last = 0;
    while let Some(record) = batch::summarize(records) {
        let (bytes, rest) = records.split_at(record.length);
        let priority = priorities.of(record.priority);
        if parts.get(last).is_none_or(|part| part.priority != priority) {
            last = parts.iter().position(|part| part.priority == priority).unwrap_or(0);
        }
        if let Some(records) = batches.get_mut(last) {
            records.extend_from_slice(bytes);
        }
        records = rest;
    }
    let batches = parts.iter().zip(batches);
    batches.map(|(part, records)| (part.priority, Batch::new(records, part.count, part.persistent))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Message;
    use proptest::prelude::*;

    fn batch_of(messages: &[(u8, bool)]) -> Batch {
        let mut records = Vec::new();
        for (at, (priority, persistent)) in messages.iter().enumerate() {
            let body = at.to_le_bytes();
            let (priority, persistent) = (Some(*priority), *persistent);
            Message { body: &body, priority, persistent, ..Message::default() }.encode(&mut records);
        }
        Batch::parse(records.into()).unwrap()
    }

    fn bodies(batch: &Batch) -> Vec<usize> {
        let (mut records, mut bodies): (&[u8], _) = (&batch.records, Vec::new());
        while let Some((message, length)) = batch::read(records) {
            bodies.push(usize::from_le_bytes(message.body.try_into().unwrap()));
            records = &records[length..];
        }
        bodies
    }

    proptest! {
        #[test]
        fn split_batches_keep_their_order(
            messages in prop::collection::vec((any::<u8>(), any::<bool>()), 1..40),
            max in any::<u8>(),
            wide in any::<bool>(),
        ) {
            let messages: Vec<_> =
                messages.into_iter().map(|(p, d)| (if wide { p } else { p % 4 }, d)).collect();
            let batch = batch_of(&messages);
            let batches = split_by_priority(&batch, Priorities::up_to(max));
            let mut all = Vec::new();
            for (priority, part) in &batches {
                let checked = Batch::parse(part.records.clone());
                prop_assert_eq!(checked.as_ref(), Some(part));
                let expected = messages.iter().enumerate().filter(|(_, (p, _))| p.min(&max) == priority);
                let expected: Vec<_> = expected.map(|(at, _)| at).collect();
                prop_assert!(!expected.is_empty());
                prop_assert_eq!(&bodies(part), &expected);
                all.extend(expected);
            }
            prop_assert_eq!(all.len(), messages.len());
        }
    }
}
