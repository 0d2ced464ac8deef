//! Tests of the optional features. Each is compared with a simple model while its queue spills, writes checkpoints
//! and crashes.

mod grace_period;
mod groups;
mod high_water;
mod named;
mod partitions;
mod prepared;
mod producers;
mod rates;
mod retained;
mod stored_queue;
mod streams;
mod tenants;
mod together;
mod ways;

use amq_protocol::types::AMQPValue;
use warren_protocol::properties::Properties;
use warren_protocol::{properties, table};

use super::test_queue::message;
use crate::arguments::{Features, KeySettings, MessageKey};
use crate::batch::{self, Message, Role};
use crate::queue::Options;

fn options(features: Features) -> Options {
    Options { durable: true, ..Options::default() }.with(|it| it.features = Some(Box::new(features)))
}

fn by_header(name: &str, unacked_max: u32) -> KeySettings {
    KeySettings { key: MessageKey::Header(name.into()), unacked_max }
}

/// A message to publish. Its body begins with a number.
#[derive(Clone, Default)]
struct Numbered {
    number: u64,
    padding: usize,
    headers: Vec<u8>,
    role: Role,
    delay_ms: Option<u64>,
    priority: Option<u8>,
}

impl Numbered {
    fn new(number: u64) -> Self {
        Self { number, ..Self::default() }
    }

    /// Every third message is large, so that a short test fills several segments.
    fn padded(number: u64) -> Self {
        Self { padding: if number.is_multiple_of(3) { 20_000 } else { 0 }, ..Self::new(number) }
    }

    fn with(mut self, name: &str, value: &AMQPValue) -> Self {
        table::put_field(&mut self.headers, name.as_bytes(), value);
        self
    }

    fn with_text(self, name: &str, value: u64) -> Self {
        self.with(name, &AMQPValue::LongString(value.to_string().into()))
    }

    fn encode(&self, now_ms: u64, records: &mut Vec<u8>) {
        let body = [&self.number.to_le_bytes()[..], &vec![0; self.padding]].concat();
        let properties = Properties { headers: Some(&self.headers), ..Properties::default() };
        let header = &properties::encode_header(body.len() as u64, &properties);
        let due_at_ms = self.delay_ms.map(|delay_ms| now_ms + delay_ms);
        Message { header, role: self.role, due_at_ms, priority: self.priority, ..message(&body, now_ms) }
            .encode(records);
    }
}

fn number_of(record: &[u8]) -> u64 {
    u64::from_le_bytes(*batch::read(record).unwrap().0.body.first_chunk().unwrap())
}
