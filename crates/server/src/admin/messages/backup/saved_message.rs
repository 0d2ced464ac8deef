//! The encoding of messages in a backup file.
//!
//! Records change with the releases, but a backup must stay readable, so it has an encoding of its own: a [`Head`] as
//! `postcard` derives it, followed by exchange name, routing key, content header, body, and the description of an
//! undeliverable message as JSON. A change needs a new version of the file, and the old decoder must stay.

use serde::{Deserialize, Serialize};
use warren_broker::codec;
use warren_broker::undeliverable::Undeliverable;
use warren_protocol::inbound::Publish;
use warren_protocol::unframed;

use warren_node::clients::connection::check_properties;

/// No valid sequence of saved messages in one request or block is longer: a page, or the largest message that can be
/// configured with its properties.
pub const SAVED_BYTES_MAX: usize = 640 << 20;

/// A message in a backup. Times are Unix milliseconds of the system clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedMessage<'a> {
    /// The offset that a message of a stream must get again.
    pub offset: Option<u64>,
    pub arrived_ms: u64,
    /// When the message expires or its delay ends.
    pub due_at_ms: Option<u64>,
    pub priority: Option<u8>,
    /// Whether the message waits in its exchange under an ID.
    pub has_id: bool,
    /// The counts by which the broker ends chains and cycles of dead letters.
    pub copies: u32,
    pub automatic_deaths: u8,
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    /// Payload of the content header frame.
    pub header: &'a [u8],
    pub body: &'a [u8],
    pub undeliverable: Option<Box<Undeliverable>>,
}

#[derive(Deserialize, Serialize)]
struct Head {
    offset: Option<u64>,
    arrived_ms: u64,
    due_at_ms: Option<u64>,
    priority: Option<u8>,
    has_id: bool,
    copies: u32,
    automatic_deaths: u8,
    /// The lengths of the parts that follow.
    lengths: [usize; 5],
}

impl<'a> SavedMessage<'a> {
    /// Checks the message with the functions for a publish, as far as they need neither a node nor a queue.
    ///
    /// # Errors
    /// The text that a publisher would get.
    pub fn check(&self) -> Result<(), String> {
        let properties = unframed::check_form(&self.as_publish());
        properties.and_then(|properties| check_properties(&properties)).map_err(|error| error.text)
    }

    pub(super) fn as_publish(&self) -> Publish<'a> {
        let Self { exchange, routing_key, header, body, .. } = *self;
        Publish { channel: 0, exchange, routing_key, mandatory: false, immediate: false, header, body }
    }

    /// Appends the message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Self { offset, arrived_ms, due_at_ms, priority, has_id, copies, automatic_deaths, .. } = *self;
        let description = self.undeliverable.as_ref().and_then(|it| serde_json::to_vec(it).ok());
        let description = description.unwrap_or_default();
        let parts = [self.exchange, self.routing_key, self.header, self.body, &description];
        let lengths = parts.map(<[u8]>::len);
        let head =
            Head { offset, arrived_ms, due_at_ms, priority, has_id, copies, automatic_deaths, lengths };
        codec::put(out, &head);
        out.reserve(lengths.iter().sum());
        parts.iter().for_each(|part| out.extend_from_slice(part));
    }

    /// Decodes consecutive messages. The last item is `None` if the bytes from there on are no message.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Option<Self>> {
        std::iter::from_fn(move || {
            (!bytes.is_empty()).then(|| {
                let message = Self::take(&mut bytes);
                if message.is_none() {
                    bytes = &[];
                }
                message
            })
        })
    }

    fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let Head { offset, arrived_ms, due_at_ms, priority, has_id, copies, automatic_deaths, lengths } =
            codec::take(bytes).ok()?;
        let [exchange, routing_key, header, body, description] =
            lengths.map(|length| bytes.split_off(..length));
        let undeliverable = match description? {
            [] => None,
            json => Some(serde_json::from_slice(json).ok()?),
        };
        Some(Self {
            offset,
            arrived_ms,
            due_at_ms,
            priority,
            has_id,
            copies,
            automatic_deaths,
            exchange: exchange?,
            routing_key: routing_key?,
            header: header?,
            body: body?,
            undeliverable,
        })
    }
}
