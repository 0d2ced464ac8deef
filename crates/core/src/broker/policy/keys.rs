//! The keys of policy definitions, their valid values and RabbitMQ's error texts (rabbit_policies,
//! rabbit_quorum_queue).

use amq_protocol::types::{AMQPValue, FieldTable};

use self::ValueCheck::{
    Any, AtLeast, Between, Bool, Identifier, Integer, MaxAge, NotEmpty, OneOf, Regex, Text,
};
use super::{ApplyTo, Pattern, PolicyScope};
use crate::broker::arguments::QueueType::{Classic, Quorum};
use crate::broker::arguments::{
    KEY_PROPERTIES, LEADER_LOCATORS, PERIOD_MS_MAX, PRODUCER_MODES, PRODUCERS_MAX, QUEUE_ARGUMENTS,
    QueueType, RATE_MAX, UNACKED_MAX, age_ms, erlang_term, integer, key_without_rate,
};
use crate::broker::readable::alternatives;
use crate::broker::spelling::nearest_setting;
use crate::protocol::error::{AmqpError, precondition_failed};
use crate::protocol::frame::comma_separated;

/// Maximum segment size of a stream.
const STREAM_SEGMENT_BYTES_MAX: i64 = 3_000_000_000;

struct PolicyKey {
    name: &'static str,
    check: ValueCheck,
    /// Text that follows the invalid value in the error.
    reason: &'static str,
    /// The key is allowed in operator policies.
    operator: bool,
    /// A policy with this key does not apply to queues of these types. For streams see [`STREAM_KEYS`].
    unsupported_by: &'static [QueueType],
}

#[derive(Clone, Copy)]
enum ValueCheck {
    Any,
    Integer,
    AtLeast(i64),
    Between(i64, i64),
    Text,
    NotEmpty,
    OneOf(&'static [&'static str]),
    MaxAge,
    Identifier,
    Bool,
    Regex,
}

const EXCHANGE_NAME: &str = "is not a valid alternate exchange name";
const MEMORY: &str = "is not a valid maximum memory in bytes";
const LOCATORS: ValueCheck = OneOf(LEADER_LOCATORS);

const POLICY_KEYS: &[PolicyKey] = &[
    key("alternate-exchange", Text, EXCHANGE_NAME),
    key("consumer-disconnected-timeout", AtLeast(0), "is not a valid consumer disconnected timeout"),
    key("consumer-timeout", AtLeast(0), "is not a valid consumer timeout"),
    key("dead-letter-exchange", Text, "is not a valid dead letter exchange name"),
    key("dead-letter-routing-key", Text, "is not a valid dead letter routing key"),
    key(
        "dead-letter-strategy",
        OneOf(&["at-most-once", "at-least-once"]),
        "is not a valid dead letter strategy",
    )
    .unsupported_by(&[Classic]),
    operator_key("delayed-retry-max", AtLeast(1), DELAY_MAX),
    operator_key("delayed-retry-min", AtLeast(1), DELAY_MIN),
    operator_key("delayed-retry-type", OneOf(&["all", "failed", "returned", "disabled"]), DELAY_TYPE),
    key("delivery-burst", Between(1, RATE_MAX), "is not a valid number of deliveries"),
    operator_key("delivery-limit", Integer, "is not a valid delivery limit").unsupported_by(&[Classic]),
    key("delivery-rate", Between(1, RATE_MAX), "is not a valid number of deliveries"),
    key("delivery-rate-period", Between(1, PERIOD_MS_MAX), "is not a valid period"),
    operator_key("expires", AtLeast(1), "is not a valid queue expiry"),
    key("federation-upstream", Text, "is not a valid federation upstream name"),
    key("federation-upstream-pattern", Regex, "is not a valid federation upstream pattern name"),
    key("federation-upstream-set", Text, "is not a valid federation upstream set name"),
    operator_key("ha-mode", OneOf(&["all", "exactly", "nodes"]), "is not a valid ha-mode value")
        .unsupported_by(&[Quorum]),
    operator_key("ha-params", Any, "").unsupported_by(&[Quorum]),
    operator_key("ha-promote-on-failure", Any, "").unsupported_by(&[Quorum]),
    operator_key("ha-promote-on-shutdown", Any, "").unsupported_by(&[Quorum]),
    operator_key("ha-sync-batch-size", Any, "").unsupported_by(&[Quorum]),
    operator_key("ha-sync-mode", Any, "").unsupported_by(&[Quorum]),
    key("initial-cluster-size", AtLeast(0), "is not a valid cluster size").unsupported_by(&[Classic, Quorum]),
    key("keep-undeliverable", Bool, "is not a valid boolean"),
    key("max-age", MaxAge, "is not a valid max age").unsupported_by(&[Classic, Quorum]),
    operator_key("max-in-memory-bytes", AtLeast(0), MEMORY).unsupported_by(&[Classic]),
    operator_key("max-in-memory-length", AtLeast(0), MEMORY).unsupported_by(&[Classic]),
    operator_key("max-length", AtLeast(0), "is not a valid maximum length"),
    operator_key("max-length-bytes", AtLeast(0), "is not a valid maximum length in bytes"),
    key("max-producers", Between(1, PRODUCERS_MAX), "is not a valid number of producers"),
    key("max-unacked", Between(1, UNACKED_MAX), "is not a valid number of messages"),
    operator_key("member-placement-tag", NotEmpty, PLACEMENT_TAG),
    key("message-group-header", Identifier, "is not a valid header name"),
    key("message-group-max-unacked", Between(1, 65_535), "is not a valid number of messages"),
    key("message-group-property", OneOf(KEY_PROPERTIES), "is not a valid property"),
    operator_key("message-ttl", AtLeast(0), "is not a valid message TTL"),
    operator_key(
        "overflow",
        OneOf(&["drop-head", "reject-publish", "reject-publish-dlx"]),
        "is not a valid overflow value",
    ),
    key("producer-sequences", OneOf(PRODUCER_MODES), "is not a valid producer-sequences value"),
    key("queue-leader-locator", LOCATORS, "is not a valid queue leader locator value"),
    operator_key("queue-master-locator", LOCATORS, "is not a valid master locator").unsupported_by(&[Quorum]),
    key("queue-mode", OneOf(&["default", "lazy"]), "is not a valid queue-mode value")
        .unsupported_by(&[Quorum]),
    operator_key("queue-version", Between(1, 2), "is not a valid queue-version value"),
    key("routing-key", Text, "is not a valid routing key"),
    key("shards-per-node", AtLeast(0), "is not a valid number of shards"),
    key("stream-filter-size-bytes", Between(16, 255), FILTER_SIZE),
    key("stream-max-segment-size-bytes", Between(0, STREAM_SEGMENT_BYTES_MAX), "is not a valid segment size")
        .unsupported_by(&[Classic, Quorum]),
    operator_key("target-group-size", AtLeast(1), "is not a valid qq target count value")
        .unsupported_by(&[Classic]),
    key("tenant-delivery-rate", Between(1, RATE_MAX), "is not a valid number of deliveries"),
    key("tenant-header", Identifier, "is not a valid header name"),
    key("tenant-max-unacked", Between(0, 65_535), "is not a valid number of messages"),
    key("tenant-property", OneOf(KEY_PROPERTIES), "is not a valid property"),
    key("trace", Bool, "is not a valid boolean"),
    key("transaction-check-interval", AtLeast(1), "is not a valid interval"),
    key("transaction-check-max", Between(1, 1000), "is not a valid number of checks"),
    key("transaction-check-queue", Identifier, "is not a valid queue name"),
    key("transaction-timeout", AtLeast(1), "is not a valid timeout"),
];

/// A policy with another key does not apply to streams.
const STREAM_KEYS: &[&str] = &[
    "alternate-exchange",
    "consumer-timeout",
    "initial-cluster-size",
    "keep-undeliverable",
    "max-age",
    "max-length-bytes",
    "max-producers",
    "producer-sequences",
    "queue-leader-locator",
    "stream-filter-size-bytes",
    "stream-max-segment-size-bytes",
];

/// Keys that RabbitMQ does not have. The text of their errors says what is allowed.
const OWN_PREFIXES: &[&str] = &[
    "delivery-burst",
    "delivery-rate",
    "keep-undeliverable",
    "max-producers",
    "max-unacked",
    "message-group-",
    "producer-",
    "tenant-",
    "trace",
    "transaction-",
];

const DELAY_MAX: &str = "is not a valid delayed retry maximum delay. Must be a positive integer";
const DELAY_MIN: &str = "is not a valid delayed retry minimum delay. Must be a positive integer";
const DELAY_TYPE: &str = "is not a valid delayed retry type. Must be one of: all, failed, returned, disabled";
const PLACEMENT_TAG: &str = "is not a valid member-placement-tag value. Must be a non-empty string";
const FILTER_SIZE: &str = "is not a valid filter size. Valid range is 16-255";

const fn key(name: &'static str, check: ValueCheck, reason: &'static str) -> PolicyKey {
    PolicyKey { name, check, reason, operator: false, unsupported_by: &[] }
}

/// Defines a key that is also allowed in operator policies.
const fn operator_key(name: &'static str, check: ValueCheck, reason: &'static str) -> PolicyKey {
    PolicyKey { name, check, reason, operator: true, unsupported_by: &[] }
}

impl PolicyKey {
    const fn unsupported_by(self, unsupported_by: &'static [QueueType]) -> Self {
        Self { unsupported_by, ..self }
    }

    fn error(&self, value: &AMQPValue) -> AmqpError {
        let text = format!("{} {}", json_term(value), self.reason);
        let remedy = format!("'{}' needs {}", self.name, self.check.allowed());
        if OWN_PREFIXES.iter().any(|prefix| self.name.starts_with(prefix)) {
            precondition_failed(format!("{text}: {remedy}"))
        } else {
            precondition_failed(text).with_hint(remedy)
        }
    }
}

impl ValueCheck {
    fn allowed(self) -> String {
        match self {
            Self::Any | Self::Integer => "an integer".to_owned(),
            Self::AtLeast(min) => format!("an integer of {min} or more"),
            Self::Between(min, max) => format!("an integer from {min} to {max}"),
            Self::Text => "a string".to_owned(),
            Self::NotEmpty | Self::Identifier => "a string of 1 to 255 bytes".to_owned(),
            Self::OneOf(words) => alternatives(words),
            Self::MaxAge => {
                "a string such as 7D: a number and one of the units s, m, h, D, M and Y".to_owned()
            }
            Self::Bool => "true or false".to_owned(),
            Self::Regex => "a regular expression".to_owned(),
        }
    }

    fn accepts(self, value: &AMQPValue) -> bool {
        match self {
            Self::Any => true,
            Self::Integer => integer(value).is_some(),
            Self::AtLeast(min) => integer(value).is_some_and(|number| number >= min),
            Self::Between(min, max) => integer(value).is_some_and(|number| (min..=max).contains(&number)),
            Self::Text => text(value).is_some(),
            Self::NotEmpty => text(value).is_some_and(|text| !text.is_empty()),
            Self::OneOf(words) => text(value).is_some_and(|text| words.contains(&text)),
            Self::MaxAge => text(value).is_some_and(|age| age_ms(age.as_bytes()).is_some()),
            Self::Identifier => text(value).is_some_and(|text| (1..=255).contains(&text.len())),
            Self::Bool => matches!(value, AMQPValue::Boolean(_)),
            Self::Regex => text(value).is_some_and(|text| Pattern::new(text.to_owned()).is_ok()),
        }
    }
}

fn text(value: &AMQPValue) -> Option<&str> {
    match value {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok(),
        _ => None,
    }
}

/// Whether a key in a policy with this `apply-to` prevents it from applying to queues of this type.
pub(super) fn is_unsupported(name: &str, queue_type: QueueType, apply_to: ApplyTo) -> bool {
    if queue_type == QueueType::Stream {
        return !STREAM_KEYS.contains(&name);
    }
    // RabbitMQ's classic queues have no delivery limit. Ours use it if the policy is meant only for them.
    if name == "delivery-limit" && apply_to == ApplyTo::ClassicQueues {
        return false;
    }
    find(name).is_some_and(|key| key.unsupported_by.contains(&queue_type))
}

fn find(name: &str) -> Option<&'static PolicyKey> {
    POLICY_KEYS.binary_search_by(|key| key.name.cmp(name)).ok().and_then(|at| POLICY_KEYS.get(at))
}

/// Checks a definition.
///
/// # Errors
/// The first problem in RabbitMQ's words.
pub(super) fn check(definition: &FieldTable, scope: PolicyScope) -> Result<(), AmqpError> {
    let terms = definition.inner();
    if terms.is_empty() {
        return Err(precondition_failed("no policy provided"));
    }
    let find_allowed = |name: &str| find(name).filter(|key| key.operator || scope == PolicyScope::User);
    let mut unknown = Vec::new();
    for (name, value) in terms {
        match find_allowed(name.as_str()) {
            Some(key) if key.check.accepts(value) => {}
            Some(key) => return Err(key.error(value)),
            None => unknown.push(format!("{{<<\"{name}\">>,{}}}", json_term(value))),
        }
    }
    check_retries(definition).map_err(precondition_failed)?;
    if let Some(name) = key_without_rate(definition, "x-").filter(|_| unknown.is_empty()) {
        let text = format!("{name} needs delivery-rate or tenant-delivery-rate in the same policy");
        return Err(precondition_failed(text));
    }
    for (header, property) in
        [("message-group-header", "message-group-property"), ("tenant-header", "tenant-property")]
    {
        if terms.contains_key(header) && terms.contains_key(property) {
            return Err(precondition_failed(format!("{header} and {property} are mutually exclusive")));
        }
    }
    if unknown.is_empty() && terms.keys().filter(|name| name.as_str().starts_with("federation-")).count() > 1
    {
        return Err(precondition_failed(
            "cannot specify federation-upstream, federation-upstream-set or federation-upstream-pattern together",
        ));
    }
    if unknown.is_empty() {
        return Ok(());
    }
    let mut names = terms.keys().map(|name| name.as_str());
    let hint = names.find(|name| find_allowed(name).is_none()).map(unknown_key_hint).unwrap_or_default();
    let text = format!("[{}] are not recognised policy settings", unknown.join(","));
    Err(precondition_failed(text).with_hint(hint))
}

fn unknown_key_hint(name: &str) -> String {
    let argument = format!("x-{}", name.trim_start_matches("x-"));
    let is_only_argument =
        QUEUE_ARGUMENTS.iter().any(|spec| spec.name == argument) && find(&argument[2..]).is_none();
    match nearest_setting(name, POLICY_KEYS.iter().map(|key| key.name)) {
        _ if find(name).is_some() => format!("'{name}' is not allowed in operator policies"),
        _ if is_only_argument => format!("a policy cannot set this; declare the queue with '{argument}'"),
        Some(key) => format!("did you mean '{key}'?"),
        None => "the keys are those of queue arguments without x-, such as max-length".to_owned(),
    }
}

fn check_retries(definition: &FieldTable) -> Result<(), String> {
    let number = |name: &str| definition.inner().get(name).and_then(integer);
    let (min, max) = (number("delayed-retry-min"), number("delayed-retry-max"));
    let kind = definition.inner().get("delayed-retry-type").and_then(text);
    if let Some(kind) = kind.filter(|kind| *kind != "disabled" && min.is_none()) {
        return Err(format!("delayed-retry-min is required when delayed-retry-type is {kind}"));
    }
    match (min, max) {
        (Some(min), Some(max)) if max < min => {
            Err(format!("delayed-retry-max ({max}) must not be smaller than delayed-retry-min ({min})"))
        }
        _ => Ok(()),
    }
}

/// Formats a value that was given as JSON as an Erlang term. Lists from JSON have no item types.
fn json_term(value: &AMQPValue) -> String {
    let AMQPValue::FieldArray(items) = value else { return erlang_term(value) };
    format!("[{}]", comma_separated(items.as_slice().iter().map(erlang_term)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_sorted_for_binary_search() {
        assert!(POLICY_KEYS.is_sorted_by(|one, other| one.name < other.name));
    }
}
