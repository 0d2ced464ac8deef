//! Exchanges of type `x-consistent-hash`: equal keys reach the same destination, and adding or removing a
//! destination moves only its own share of the keys. Compatible with
//! <https://github.com/rabbitmq/rabbitmq-server/tree/main/deps/rabbitmq_consistent_hash_exchange>.
//!
//! Uses weighted rendezvous hashing. Each destination gets a score from the key, its name and its weight, and
//! the lowest score wins. This needs no ring and keeps the weights exactly in proportion. Adding or removing
//! a destination cannot change the order of the others.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::properties::Properties;
use warren_protocol::table;

use super::destinations::{Destinations, WeightedDestination};
use super::hash::{hash, mix};
use super::{BindingRef, HopSet, Steps};
use crate::arguments::{erlang_term, string_argument};

const HASH_HEADER: &str = "hash-header";
const HASH_PROPERTY: &str = "hash-property";

/// The bindings of a consistent hash exchange.
#[derive(Clone, Debug)]
pub(crate) struct ConsistentHash {
    input: HashInput,
    destinations: Destinations,
}

/// The part of a message that is hashed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum HashInput {
    RoutingKey,
    Header(Box<[u8]>),
    MessageId,
    CorrelationId,
    Timestamp,
}

/// Checks the arguments of a consistent hash exchange. `object` describes it for error texts.
///
/// # Errors
/// 406 if both header and property are given, the property cannot be hashed, or a name is not a string.
pub(crate) fn validate(arguments: &FieldTable, object: &str) -> Result<(), AmqpError> {
    HashInput::new(arguments, object).map(|_| ())
}

/// Checks the routing key of a binding, which is its weight.
///
/// # Errors
/// 406 if it is not a positive integer.
pub(crate) fn validate_binding(key: &str) -> Result<(), AmqpError> {
    weight(key).map(|_| ())
}

impl ConsistentHash {
    /// Ignores arguments that [`validate`] would reject.
    pub(crate) fn new(arguments: &FieldTable) -> Self {
        let input = HashInput::new(arguments, "").unwrap_or(HashInput::RoutingKey);
        Self { input, destinations: Destinations::default() }
    }

    pub(crate) fn add(&mut self, binding: BindingRef<'_>, name: &str) {
        self.destinations.add(binding, name, weight(binding.key).unwrap_or(1));
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>, name: &str) {
        self.destinations.remove(binding, name, weight(binding.key).unwrap_or(1));
    }

    /// Returns the destination of a message. Only its own routing key counts, not those in `CC` and `BCC`.
    /// All messages without the header or property reach the same destination.
    pub(crate) fn matching(
        &self,
        keys: &[&str],
        properties: Option<&Properties<'_>>,
        steps: &Steps,
    ) -> Option<&HopSet> {
        if !steps.take(self.steps()) {
            return None;
        }
        let none = Properties::default();
        let hash = self.input.hash(keys.first()?, properties.unwrap_or(&none));
        // A score is never NaN, because the share is neither zero nor one.
        let scores = self.destinations.iter().map(|destination| (score(hash, destination), destination));
        let lowest = scores.reduce(|lowest, next| if next.0 < lowest.0 { next } else { lowest });
        lowest.map(|(_, destination)| &destination.hops)
    }

    /// Each message is scored for all destinations.
    pub(crate) fn steps(&self) -> usize {
        self.destinations.len()
    }

    /// Whether routing depends on more than the routing key.
    pub(crate) fn uses_more_than_key(&self) -> bool {
        self.input != HashInput::RoutingKey
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.destinations.hop_sets()
    }
}

impl HashInput {
    fn new(arguments: &FieldTable, object: &str) -> Result<Self, AmqpError> {
        let header = string_argument(arguments, HASH_HEADER, object)?;
        let property = string_argument(arguments, HASH_PROPERTY, object)?;
        match (header, property) {
            (None, None) => Ok(Self::RoutingKey),
            (Some(header), None) => Ok(Self::Header(header.into())),
            (Some(_), Some(_)) => {
                Err(precondition_failed("hash-header and hash-property are mutually exclusive"))
            }
            (None, Some(b"message_id")) => Ok(Self::MessageId),
            (None, Some(b"correlation_id")) => Ok(Self::CorrelationId),
            (None, Some(b"timestamp")) => Ok(Self::Timestamp),
            (None, Some(other)) => {
                Err(precondition_failed(format!("Unsupported property: {}", String::from_utf8_lossy(other)))
                    .with_hint("use message_id, correlation_id or timestamp"))
            }
        }
    }

    fn hash(&self, key: &str, properties: &Properties<'_>) -> u64 {
        let bytes = match self {
            Self::RoutingKey => Some(key.as_bytes()),
            Self::Header(name) => return header_hash(name, properties.headers.unwrap_or_default()),
            Self::MessageId => properties.message_id,
            Self::CorrelationId => properties.correlation_id,
            Self::Timestamp => return hash(&properties.timestamp.unwrap_or_default().to_be_bytes()),
        };
        hash(bytes.unwrap_or_default())
    }
}

/// Integers of all widths are equal, and so are both string types.
fn header_hash(name: &[u8], headers: &[u8]) -> u64 {
    let Some(field) = table::find(headers, name) else { return hash(&[]) };
    match (field.as_i64(), field.as_bytes()) {
        (Some(number), _) => hash(&number.to_be_bytes()),
        (None, bytes) => hash(bytes.unwrap_or(field.value)),
    }
}

/// Returns an exponential variate with the weight as its rate, so the chance of the lowest score is
/// proportional to the weight.
fn score(hash: u64, destination: &WeightedDestination) -> f64 {
    // 53 bits fit a float; adding 0.5 avoids a share of zero.
    const SHARES: f64 = (1_u64 << 53) as f64;
    let share = ((mix(hash ^ destination.seed) >> 11) as f64 + 0.5) / SHARES;
    -share.ln() / destination.weight as f64
}

/// Parses the weight in a binding key as Erlang parses integers. Large numbers saturate.
fn weight(key: &str) -> Result<u32, AmqpError> {
    let digits = key.strip_prefix(['-', '+']).unwrap_or(key);
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        let term = erlang_term(&AMQPValue::LongString(key.into()));
        return Err(precondition_failed(format!("The binding key must be an integer: {term}"))
            .with_hint("the key is the weight of the queue, such as 1"));
    }
    if key.starts_with('-') || digits.bytes().all(|digit| digit == b'0') {
        return Err(precondition_failed("The binding key must be greater than 0"));
    }
    Ok(digits.parse().unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use amq_protocol::types::LongString;

    use crate::exchange::Hop;
    use crate::ids::{QueueId, TargetQueue};

    use super::*;

    const KEYS: u32 = 10_000;

    fn table(pairs: &[(&str, AMQPValue)]) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, value) in pairs {
            table.insert((*name).into(), value.clone());
        }
        table
    }

    fn string(text: &str) -> AMQPValue {
        AMQPValue::LongString(LongString::from(text))
    }

    fn hop(id: u64) -> Hop {
        Hop::Queue(TargetQueue {
            id: QueueId(id),
            shard: 0,
            durable: false,
            drops_duplicates: false,
            is_best_effort: false,
        })
    }

    fn binding(id: u64, weight: &str) -> BindingRef<'_> {
        BindingRef { key: weight, arguments: &[], hop: hop(id) }
    }

    fn add(exchange: &mut ConsistentHash, id: u64, weight: &str) {
        exchange.add(binding(id, weight), &format!("queue {id}"));
    }

    fn with_queues(queues: u64) -> ConsistentHash {
        let mut exchange = ConsistentHash::new(&FieldTable::default());
        (0..queues).for_each(|id| add(&mut exchange, id, "1"));
        exchange
    }

    fn target(exchange: &ConsistentHash, keys: &[&str], properties: &Properties<'_>) -> Hop {
        let mut found = None;
        exchange.matching(keys, Some(properties), &Steps::new(0)).unwrap().for_each(|hop| found = Some(hop));
        found.unwrap()
    }

    /// Returns the destinations of many keys.
    fn targets(exchange: &ConsistentHash) -> Vec<Hop> {
        let of = |key: u32| target(exchange, &[&format!("key.{key}")], &Properties::default());
        (0..KEYS).map(of).collect()
    }

    fn counts(targets: &[Hop]) -> BTreeMap<Hop, usize> {
        targets.iter().fold(BTreeMap::new(), |mut counts, hop| {
            *counts.entry(*hop).or_default() += 1;
            counts
        })
    }

    #[test]
    fn adding_or_removing_a_queue_moves_only_its_share() {
        let mut exchange = with_queues(10);
        let before = targets(&exchange);
        assert!(counts(&before).values().all(|count| (850..1150).contains(count)), "{:?}", counts(&before));

        exchange.remove(binding(3, "1"), "queue 3");
        let without = targets(&exchange);
        for (old, new) in before.iter().zip(&without) {
            assert_eq!(old != new, *old == hop(3), "{old:?} to {new:?}");
        }

        add(&mut exchange, 3, "1");
        assert_eq!(targets(&exchange), before, "a queue that is bound again receives the same keys");

        add(&mut exchange, 10, "1");
        let more = targets(&exchange);
        let moved: Vec<_> = before.iter().zip(&more).filter(|(old, new)| old != new).collect();
        assert!(moved.iter().all(|(_, new)| **new == hop(10)));
        assert!((780..1040).contains(&moved.len()), "{} moved", moved.len());
    }

    #[test]
    fn shares_are_proportional_to_weights() {
        let mut exchange = with_queues(0);
        for (id, weight) in [(1, "1"), (2, "2"), (3, "+3"), (4, "004")] {
            add(&mut exchange, id, weight);
        }
        for (destination, count) in counts(&targets(&exchange)) {
            let Hop::Queue(TargetQueue { id, .. }) = destination else { panic!("{destination:?}") };
            let expected = usize::try_from(id.0).unwrap() * 1000;
            assert!(count.abs_diff(expected) < 150, "{id:?} has {count}");
        }
    }

    #[test]
    fn weights_of_bindings_to_one_queue_are_added() {
        let mut exchange = with_queues(3);
        let even = targets(&exchange);
        add(&mut exchange, 0, "2");
        let counted = counts(&targets(&exchange));
        assert!(counted[&hop(0)].abs_diff(6000) < 200, "{counted:?}");
        exchange.remove(binding(0, "2"), "queue 0");
        assert_eq!(targets(&exchange), even);
        exchange.remove(binding(0, "1"), "queue 0");
        assert!(!targets(&exchange).contains(&hop(0)));
    }

    #[test]
    fn binding_order_and_queue_ids_do_not_matter() {
        let mut other = with_queues(0);
        (0..10).rev().for_each(|id| other.add(binding(id + 100, "1"), &format!("queue {id}")));
        let renumbered: Vec<Hop> = targets(&with_queues(10))
            .into_iter()
            .map(|old| match old {
                Hop::Queue(target) => hop(target.id.0 + 100),
                Hop::Exchange(_) => old,
            })
            .collect();
        assert_eq!(targets(&other), renumbered);
    }

    #[test]
    fn without_bindings_there_is_no_destination() {
        assert!(with_queues(0).matching(&["k"], None, &Steps::new(0)).is_none());
    }

    #[test]
    fn only_the_first_key_is_hashed() {
        let exchange = with_queues(10);
        let none = Properties::default();
        for key in ["a", "b", "c", "d"] {
            assert_eq!(target(&exchange, &[key, "x", "y"], &none), target(&exchange, &[key], &none));
        }
    }

    #[test]
    fn headers_and_properties_are_hashed_if_configured() {
        let spread = |argument: &str, name: &str, make: &dyn Fn(u32) -> Vec<u8>| {
            let mut exchange = ConsistentHash::new(&table(&[(argument, string(name))]));
            (0..10).for_each(|id| add(&mut exchange, id, "1"));
            assert!(exchange.uses_more_than_key());
            let of = |n: u32| {
                let bytes = make(n);
                let properties = Properties {
                    headers: (argument == HASH_HEADER).then_some(&bytes),
                    message_id: (name == "message_id").then_some(&bytes),
                    correlation_id: (name == "correlation_id").then_some(&bytes),
                    timestamp: (name == "timestamp").then_some(u64::from(n)),
                    ..Properties::default()
                };
                assert_eq!(
                    target(&exchange, &["a"], &properties),
                    target(&exchange, &["b"], &properties),
                    "the routing key must not matter"
                );
                target(&exchange, &[""], &properties)
            };
            counts(&(0..100).map(of).collect::<Vec<_>>()).len()
        };
        let header = |value: AMQPValue| table::from_field_table(&table(&[("h", value)]));
        assert_eq!(spread(HASH_HEADER, "h", &|n| header(AMQPValue::LongUInt(n))), 10);
        assert_eq!(spread(HASH_HEADER, "h", &|n| header(string(&n.to_string()))), 10);
        assert_eq!(spread(HASH_HEADER, "other", &|n| header(AMQPValue::LongUInt(n))), 1);
        for property in ["message_id", "correlation_id", "timestamp"] {
            assert_eq!(spread(HASH_PROPERTY, property, &|n| n.to_string().into_bytes()), 10, "{property}");
        }
    }

    #[test]
    fn integers_of_different_widths_have_equal_hashes() {
        let of = |value| header_hash(b"h", &table::from_field_table(&table(&[("h", value)])));
        assert_eq!(of(AMQPValue::LongInt(5)), of(AMQPValue::LongLongInt(5)));
        assert_ne!(of(AMQPValue::LongInt(5)), of(AMQPValue::LongInt(6)));
        assert_ne!(of(AMQPValue::Boolean(true)), of(AMQPValue::Boolean(false)));
    }

    #[test]
    fn binding_keys_are_weights() {
        let text = |key: &str| validate_binding(key).err().map(|error| error.text);
        assert_eq!((text("1"), text("+7"), text("99999999999999")), (None, None, None));
        assert_eq!(text("0").as_deref(), Some("The binding key must be greater than 0"));
        assert_eq!(text("-3").as_deref(), Some("The binding key must be greater than 0"));
        for key in ["a", "1.5", "1 ", "+"] {
            let expected = format!("The binding key must be an integer: <<\"{key}\">>");
            assert_eq!(text(key), Some(expected));
        }
        assert_eq!(text("").as_deref(), Some("The binding key must be an integer: <<>>"));
    }

    #[test]
    fn contradictory_arguments_are_rejected() {
        let text = |pairs: &[(&str, AMQPValue)]| {
            validate(&table(pairs), "exchange 'x' in vhost '/'").err().map(|error| error.text)
        };
        assert_eq!(text(&[]), None);
        assert_eq!(text(&[(HASH_HEADER, string("h"))]), None);
        assert_eq!(text(&[(HASH_PROPERTY, string("timestamp"))]), None);
        assert_eq!(
            text(&[(HASH_HEADER, string("h")), (HASH_PROPERTY, string("message_id"))]).as_deref(),
            Some("hash-header and hash-property are mutually exclusive")
        );
        assert_eq!(
            text(&[(HASH_PROPERTY, string("app_id"))]).as_deref(),
            Some("Unsupported property: app_id")
        );
        assert_eq!(
            text(&[(HASH_HEADER, AMQPValue::LongInt(1))]).as_deref(),
            Some("invalid type 'signedint' for arg 'hash-header' in exchange 'x' in vhost '/'")
        );
    }
}
