//! Cache of delivery data for records that differ only in body and arrival time.

use super::batch::{BODY_SIZE_END, BODY_SIZE_OFFSET, FIXED_LENGTH, Message};
use crate::protocol::wire::strip_prefix;

/// Publishers tend to cycle through a few routing keys.
const TEMPLATES_MAX: usize = 16;
/// After more consecutive misses the cache is not used any more. A longer cycle of records would never hit it.
const MISSES_MAX: usize = TEMPLATES_MAX;

/// Recent record templates, each with the value that was derived from it.
#[derive(Debug)]
pub struct DeliveryTemplates<'a, T> {
    entries: [Option<TemplateEntry<'a, T>>; TEMPLATES_MAX],
    last_match: usize,
    /// Index of the next entry to overwrite.
    insert_at: usize,
    misses: usize,
}

#[derive(Clone, Copy, Debug)]
struct TemplateEntry<'a, T> {
    template: DeliveryTemplate<'a>,
    value: T,
    /// Index of the entry that followed this one last time.
    expected_next: usize,
}

impl<T: Copy> Default for DeliveryTemplates<'_, T> {
    fn default() -> Self {
        Self { entries: [None; TEMPLATES_MAX], last_match: 0, insert_at: 0, misses: 0 }
    }
}

impl<'a, T: Copy> DeliveryTemplates<'a, T> {
    /// Finds the template that matches the record at the start of `bytes`. Returns its value, and the body
    /// and length of the record.
    #[inline]
    pub fn find<'b>(&mut self, bytes: &'b [u8]) -> Option<(T, &'b [u8], usize)> {
        let expected = self.entries.get(self.last_match)?.as_ref()?.expected_next;
        if let Some(entry) = self.entries.get(expected)?
            && let Some((body, length)) = entry.template.match_record(bytes)
        {
            self.last_match = expected;
            return Some((entry.value, body, length));
        }
        self.search(bytes)
    }

    #[inline(never)]
    fn search<'b>(&mut self, bytes: &'b [u8]) -> Option<(T, &'b [u8], usize)> {
        if self.misses > MISSES_MAX {
            return None;
        }
        let mut entries = self.entries.iter().flatten().enumerate();
        let found =
            entries.find_map(|(at, entry)| Some((at, entry.value, entry.template.match_record(bytes)?)));
        let Some((at, value, (body, length))) = found else {
            self.misses += 1;
            return None;
        };
        self.misses = 0;
        self.set_last_match(at);
        Some((value, body, length))
    }

    /// Adds a template and evicts the oldest one.
    pub fn insert(&mut self, template: DeliveryTemplate<'a>, value: T) {
        if self.misses > MISSES_MAX {
            return;
        }
        let at = self.insert_at;
        if let Some(entry) = self.entries.get_mut(at) {
            *entry = Some(TemplateEntry { template, value, expected_next: at });
        }
        self.insert_at = (at + 1) % TEMPLATES_MAX;
        self.set_last_match(at);
    }

    fn set_last_match(&mut self, at: usize) {
        if let Some(Some(last)) = self.entries.get_mut(self.last_match) {
            last.expected_next = at;
        }
        self.last_match = at;
    }
}

/// The parts of a record that must be equal for a match.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryTemplate<'a> {
    fixed: &'a [u8; FIXED_LENGTH],
    /// From the exchange name to the body size field of the content header.
    names: &'a [u8],
    /// The content header after the body size field.
    properties: &'a [u8],
}

impl<'a> DeliveryTemplate<'a> {
    /// Creates a template from the record of `message` at the start of `bytes`. Returns `None` if the message
    /// has a due time.
    #[must_use]
    pub fn new(bytes: &'a [u8], message: &Message<'_>) -> Option<Self> {
        if message.due_at_ms.is_some() {
            return None;
        }
        let (fixed, rest) = bytes.split_first_chunk()?;
        let names_length = message.exchange.len() + message.routing_key.len();
        let names = rest.get(..names_length + BODY_SIZE_OFFSET)?;
        let properties = rest.get(names_length + BODY_SIZE_END..names_length + message.header.len())?;
        Some(Self { fixed, names, properties })
    }

    /// Returns the body and the length of the record at the start of `bytes` if the record matches.
    #[inline]
    #[must_use]
    pub fn match_record<'b>(&self, bytes: &'b [u8]) -> Option<(&'b [u8], usize)> {
        let (head, rest) = bytes.split_first_chunk::<FIXED_LENGTH>()?;
        let length = usize::try_from(u32::from_le_bytes(*head.first_chunk()?)).ok()?;
        // Skip the record length (bytes 0 to 3) and the arrival time (bytes 8 to 15).
        if head[4..8] != self.fixed[4..8] || head[16..] != self.fixed[16..] {
            return None;
        }
        let rest = strip_prefix(rest.get(..length.checked_sub(FIXED_LENGTH)?)?, self.names)?;
        let (_, rest) = rest.split_first_chunk::<{ BODY_SIZE_END - BODY_SIZE_OFFSET }>()?;
        Some((strip_prefix(rest, self.properties)?, length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::batch;
    use proptest::prelude::*;

    proptest! {
            #[test]
            fn matches_only_records_that_differ_in_body_and_arrival_time(
                fields in prop::collection::vec(
                    ("[ab]{0,2}", "[ab]{0,2}", "[ab]{0,2}", 0u8..2, any::<bool>()),
                    2,
                ),
                bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..30), 2),
                times in (any::<u64>(), any::<u64>()),
            ) {
                let header = |at: usize| {
                    let size = (bodies[at].len() as u64).to_be_bytes();
                    [&[0, 60, 0, 0], &size[..], fields[at].2.as_bytes()].concat()
                };
                let headers = [header(0), header(1)];
                let message = |at: usize, enqueued_ms| Message {
                    role: Default::default(),
                    exchange: fields[at].0.as_bytes(),
                    routing_key: fields[at].1.as_bytes(),
                    header: &headers[at],
                    body: &bodies[at],
                    enqueued_ms,
                    due_at_ms: None,
                    priority: Some(fields[at].3),
                    persistent: fields[at].4,
    may_be_duplicate: false,
    automatic_deaths: 0,
                };
                let (mut first, mut second) = (Vec::new(), Vec::new());
                message(0, times.0).encode(&mut first);
                message(1, times.1).encode(&mut second);
                let length = second.len();
                second.extend_from_slice(b"behind");
                let template = DeliveryTemplate::new(&first, &batch::read(&first).unwrap().0).unwrap();
                let expected = (fields[0] == fields[1]).then_some((bodies[1].as_slice(), length));
                prop_assert_eq!(template.match_record(&second), expected);
                for cut in 0..length {
                    prop_assert_eq!(template.match_record(&second[..cut]), None);
                }
            }
        }

    proptest! {
        #[test]
        fn values_are_found_by_template(keys in prop::collection::vec(0u8..20, 0..200)) {
            let mut records = Vec::new();
            let record = |(at, key): (u8, &u8)| {
                let message =
                    Message { routing_key: &[*key], header: &[0; 14], body: &[at], ..Message::default() };
                let start = records.len();
                message.encode(&mut records);
                start
            };
            let starts: Vec<_> = (0..).zip(&keys).map(record).collect();
            let mut templates = DeliveryTemplates::default();
            let mut latest = Vec::new();
            for ((at, key), start) in (0..).zip(&keys).zip(starts) {
                let bytes = &records[start..];
                match templates.find(bytes) {
                    Some((value, body, _)) => prop_assert_eq!((value, body), (*key, &[at][..])),
                    None => {
                        // Until the cache gives up, only evicted templates are missing.
                        let is_known = latest.iter().rev().take(TEMPLATES_MAX).any(|entry| entry == key);
                        prop_assert!(!is_known || templates.misses > MISSES_MAX);
                        templates.insert(
                            DeliveryTemplate::new(bytes, &batch::read(bytes).unwrap().0).unwrap(),
                            *key,
                        );
                        latest.push(*key);
                    }
                }
            }
        }
    }

    #[test]
    fn messages_with_a_due_time_have_no_template() {
        let message = Message { due_at_ms: Some(5), header: &[0; 14], ..Message::default() };
        let mut record = Vec::new();
        message.encode(&mut record);
        assert!(DeliveryTemplate::new(&record, &message).is_none());
    }
}
