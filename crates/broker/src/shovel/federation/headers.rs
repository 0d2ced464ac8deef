//! Changes that a link makes to the properties and headers of messages. The names are RabbitMQ's.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::properties::{self, Properties, PropertiesError, encode_header};
use warren_protocol::server_frames::ReceivedMessage;
use warren_protocol::table::{self, Field};
use warren_protocol::uri::AmqpUri;

use super::{Link, LinkKind};
use crate::arguments::number;
use crate::exchange::hop_limit::{HopLimit, RECEIVED_FROM, Site};

const VISIT_COUNT: &str = "visit-count";
/// The failures upstream, which say nothing about the consumers here.
const DELIVERY_COUNT: &[u8] = b"x-delivery-count";

/// Creates the content headers for one connection of a link.
#[derive(Debug)]
pub(in crate::shovel) struct LinkHeaders {
    /// The entry for `x-received-from`, without the fields that depend on the message.
    entry: FieldTable,
    /// Present for an exchange. A federated queue passes a message as often as consumers ask for it.
    hop_limit: Option<HopLimit>,
    trusts_user_id: bool,
}

impl LinkHeaders {
    pub(in crate::shovel) fn new(
        link: &Link,
        cluster_name: &str,
        source: &AmqpUri,
        source_name: &str,
    ) -> Self {
        let is_exchange = link.kind() == LinkKind::Exchange;
        let mut entry =
            if is_exchange { Site::new(source_name, source.vhost()).entry() } else { FieldTable::default() };
        entry.insert("uri".into(), AMQPValue::LongString(source.to_string().into()));
        entry.insert(link.kind().name().into(), AMQPValue::LongString(link.upstream_object().into()));
        let trusts_user_id = link.upstream().options().trusts_user_id();
        Self { entry, hop_limit: is_exchange.then(|| link.hop_limit(cluster_name)), trusts_user_id }
    }

    /// Returns whether the upstream should have held a message back.
    pub(in crate::shovel) fn has_travelled_enough(&self, message: &ReceivedMessage) -> bool {
        self.hop_limit.as_ref().is_some_and(|limit| !limit.allows(properties::headers(&message.header)))
    }

    pub(in crate::shovel) fn edit(&self, message: &ReceivedMessage) -> Result<Vec<u8>, PropertiesError> {
        let properties = Properties::parse(&message.header)?;
        let old = properties.headers.unwrap_or_default();
        let mut entries = match table::find(old, RECEIVED_FROM).and_then(|field| field.to_value()) {
            Some(AMQPValue::FieldArray(entries)) => entries.as_slice().to_vec(),
            _ => Vec::new(),
        };
        let (mut entry, mut headers, is_queue) = (self.entry.clone(), Vec::new(), self.hop_limit.is_none());
        entry.insert("redelivered".into(), AMQPValue::Boolean(message.redelivered));
        // The message arrives through the default exchange, with the name of its queue as the key.
        let original: [(&[u8], _); 2] =
            [(b"x-original-exchange", &message.exchange), (b"x-original-routing-key", &message.routing_key)];
        let original = &original[..if is_queue && entries.is_empty() { 2 } else { 0 }];
        for field in table::fields(old).flatten() {
            match field.name {
                RECEIVED_FROM | DELIVERY_COUNT => {}
                name if original.iter().any(|(replaced, _)| name == *replaced) => {}
                // The default exchange would send copies to the queues with these names.
                b"CC" if is_queue => table::put_raw(&mut headers, &Field { name: b"x-original-cc", ..field }),
                b"BCC" if is_queue => {}
                _ => table::put_raw(&mut headers, &field),
            }
        }
        for (name, value) in original {
            table::put_field(&mut headers, name, &AMQPValue::LongString(value.to_vec().into()));
        }
        if is_queue {
            let visits = self.take_visits(&mut entries).saturating_add(1);
            entry.insert(VISIT_COUNT.into(), AMQPValue::LongLongInt(visits));
        }
        entries.insert(0, AMQPValue::FieldTable(entry));
        table::put_field(&mut headers, RECEIVED_FROM, &AMQPValue::FieldArray(entries.into()));
        let user_id = properties.user_id.filter(|_| self.trusts_user_id);
        let properties = Properties { headers: Some(&headers), user_id, original: None, ..properties };
        Ok(encode_header(message.body.len() as u64, &properties))
    }

    /// Removes the entry of an earlier way through this link, and returns its count. The header of a message that goes to
    /// and fro between two queues would otherwise outgrow a frame.
    fn take_visits(&self, entries: &mut Vec<AMQPValue>) -> i64 {
        let is_own = |entry: &AMQPValue| {
            let AMQPValue::FieldTable(entry) = entry else { return false };
            self.entry.inner().iter().all(|(key, value)| entry.inner().get(key) == Some(value))
        };
        match entries.iter().position(is_own).map(|at| entries.remove(at)) {
            Some(AMQPValue::FieldTable(entry)) => {
                number(&entry, VISIT_COUNT).and_then(|it| it.try_into().ok()).unwrap_or(0)
            }
            _ => 0,
        }
    }
}
