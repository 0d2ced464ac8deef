//! Typed settings of a queue, read from its checked arguments and its policy.

use amq_protocol::types::FieldTable;
use warren_protocol::error::{AmqpError, Cause, precondition_failed};

use super::retry::RetrySettings;
use super::value::{flag, integer, number, string_argument, text};
use super::{
    DeliveryLimits, KeySettings, ProducerSettings, StreamSettings, TransactionSettings, ValueCheck,
    deduplication, delivery_limits, describe_object, keys, queue_arguments, stream,
};
use crate::deduplication::Deduplication;
use crate::readable::alternatives;

/// Default `x-delivery-limit` of quorum queues.
const QUORUM_DELIVERY_LIMIT: u64 = 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueSettings {
    /// `x-message-ttl`: time to live of messages in milliseconds.
    pub message_ttl_ms: Option<u64>,
    /// `x-expires`: the queue is deleted after this time without use, in milliseconds.
    pub expires_ms: Option<u64>,
    /// `x-dead-letter-exchange`; empty means the default exchange.
    pub dead_letter_exchange: Option<Box<str>>,
    /// `x-dead-letter-routing-key`; `None` keeps the routing key of the message.
    pub dead_letter_routing_key: Option<Box<str>>,
    /// `x-dead-letter-strategy` is `at-least-once`: undeliverable dead letters are kept and retried until they arrive.
    pub is_at_least_once: bool,
    /// `x-max-length`: maximum number of ready messages.
    pub max_length: Option<u64>,
    /// `x-max-length-bytes`: maximum total body size of ready messages.
    pub max_length_bytes: Option<u64>,
    /// `x-overflow`.
    pub overflow: Overflow,
    /// `x-max-priority`; `None` ignores priorities.
    pub max_priority: Option<u8>,
    /// `x-single-active-consumer`.
    pub single_active_consumer: bool,
    /// `x-delivery-limit`: maximum number of requeues; `u64::MAX` counts them without a limit.
    pub delivery_limit: Option<u64>,
    /// `x-delayed-retry-type` and related arguments.
    pub retry: RetrySettings,
    /// `x-consumer-timeout`: acknowledgement timeout in milliseconds; 0 disables it.
    pub consumer_timeout_ms: Option<u64>,
    /// `x-message-deduplication` and related arguments. Boxed, because few queues use them.
    pub deduplication: Option<Box<Deduplication>>,
    /// `x-queue-type`.
    pub queue_type: QueueType,
    /// Present if one of the features is used. Boxed, because most queues use none.
    pub features: Option<Box<Features>>,
}

/// The settings of features that most queues do not use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// Present if the queue is a stream.
    pub stream: Option<StreamSettings>,
    /// `x-message-group-header` and related arguments.
    pub groups: Option<KeySettings>,
    /// `x-tenant-header` and related arguments.
    pub tenants: Option<KeySettings>,
    /// `x-delivery-rate` and related arguments.
    pub limits: DeliveryLimits,
    /// `x-producer-sequences` and `x-max-producers`.
    pub producers: Option<ProducerSettings>,
    /// Present if the queue stores the half messages of an exchange.
    pub transactions: Option<TransactionSettings>,
    /// The policy key `trace`.
    pub is_traced: bool,
}

impl Features {
    fn read(merged: &MergedArguments<'_>, queue_type: QueueType) -> Option<Box<Self>> {
        let features = Self {
            stream: (queue_type == QueueType::Stream).then(|| StreamSettings::read(merged)),
            groups: keys::GROUPS.read(merged),
            tenants: keys::TENANTS.read(merged),
            limits: DeliveryLimits::read(merged),
            producers: ProducerSettings::read(merged),
            transactions: None,
            is_traced: flag(merged.policy, "trace"),
        };
        (features != Self::default()).then(|| Box::new(features))
    }
}

/// Behaviour when a message would exceed a length limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Overflow {
    /// Drop the oldest ready messages.
    #[default]
    DropHead,
    /// Reject the new message.
    RejectPublish,
    /// Reject and dead-letter the new message.
    RejectPublishDlx,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QueueType {
    /// In a cluster, it is replicated if it is durable or mirrored.
    #[default]
    Classic,
    /// Replicated in a cluster. Always durable, never exclusive or auto-delete.
    Quorum,
    /// Like a quorum queue, but consumers do not remove messages.
    Stream,
}

impl QueueType {
    pub const ALL: [Self; 3] = [Self::Classic, Self::Quorum, Self::Stream];

    /// Returns the type with this value of `x-queue-type`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|queue_type| queue_type.name() == name)
    }

    /// Returns the value of `x-queue-type`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }
}

impl QueueSettings {
    /// Returns the settings of the optional features, which are empty if the queue uses none.
    #[inline]
    #[must_use]
    pub fn features(&self) -> &Features {
        static NONE: Features = Features {
            stream: None,
            groups: None,
            tenants: None,
            limits: DeliveryLimits::NONE,
            producers: None,
            transactions: None,
            is_traced: false,
        };
        self.features.as_deref().unwrap_or(&NONE)
    }

    /// A quorum queue stores every message, and replaces its single active consumer by one with a higher priority
    /// (RabbitMQ: Quorum Queues).
    #[inline]
    #[must_use]
    pub fn is_quorum(&self) -> bool {
        self.queue_type == QueueType::Quorum
    }

    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.queue_type == QueueType::Stream
    }

    /// Reads the arguments of a new queue.
    ///
    /// # Errors
    /// 406 on the channel with RabbitMQ's text for the first invalid argument.
    pub fn parse(arguments: &FieldTable, name: &str, vhost: &str) -> Result<Self, AmqpError> {
        check(arguments, name, vhost).map_err(|error| error.about_queue(name))?;
        Ok(Self::from_arguments_and_policy(arguments, &FieldTable::default()))
    }

    /// Combines checked arguments with a policy. The lower of two numbers applies, otherwise the argument
    /// (RabbitMQ: Parameters and Policies).
    #[must_use]
    pub fn from_arguments_and_policy(arguments: &FieldTable, policy: &FieldTable) -> Self {
        let queue_type = queue_type(arguments);
        let merged = MergedArguments { arguments, policy };
        Self {
            message_ttl_ms: merged.minimum("x-message-ttl"),
            expires_ms: merged.minimum("x-expires"),
            dead_letter_exchange: merged.text("x-dead-letter-exchange").map(Box::from),
            dead_letter_routing_key: merged.text("x-dead-letter-routing-key").map(Box::from),
            is_at_least_once: merged.text("x-dead-letter-strategy").as_deref() == Some("at-least-once"),
            max_length: merged.minimum("x-max-length"),
            max_length_bytes: merged
                .minimum("x-max-length-bytes")
                .filter(|_| queue_type != QueueType::Stream),
            overflow: overflow(&merged, queue_type),
            max_priority: number(arguments, "x-max-priority").and_then(|n| u8::try_from(n).ok()),
            single_active_consumer: flag(arguments, "x-single-active-consumer"),
            delivery_limit: delivery_limit(&merged, queue_type),
            retry: RetrySettings::read(&merged),
            consumer_timeout_ms: merged.minimum("x-consumer-timeout"),
            deduplication: deduplication::read(arguments).map(Box::new),
            features: Features::read(&merged, queue_type),
            queue_type,
        }
    }

    /// Returns the settings of a queue with these arguments under another policy.
    #[must_use]
    pub fn with_policy(&self, arguments: &FieldTable, policy: &FieldTable) -> Self {
        debug_assert_eq!(self.queue_type, queue_type(arguments), "a policy cannot set the queue type");
        Self::from_arguments_and_policy(arguments, policy)
    }

    /// Checks the properties that the queue type requires.
    ///
    /// # Errors
    /// 406 "invalid property" if a quorum queue or stream is not durable, is exclusive or is auto-delete.
    pub fn check_properties(
        &self,
        name: &str,
        vhost: &str,
        durable: bool,
        exclusive: bool,
        auto_delete: bool,
    ) -> Result<(), AmqpError> {
        if self.queue_type == QueueType::Classic {
            return Ok(());
        }
        let wrong = [(auto_delete, "auto-delete"), (exclusive, "exclusive-owner"), (!durable, "non-durable")];
        let Some((_, property)) = wrong.into_iter().find(|(wrong, _)| *wrong) else {
            return Ok(());
        };
        let queue = describe_object("queue", name, vhost);
        let hint = "quorum queues and streams must be durable, and neither exclusive nor auto-delete";
        Err(precondition_failed(format!("invalid property '{property}' for {queue}"))
            .with_cause(Cause::InvalidQueueProperty)
            .about_queue(name)
            .with_hint(hint))
    }
}

fn check(arguments: &FieldTable, name: &str, vhost: &str) -> Result<(), AmqpError> {
    let queue = describe_object("queue", name, vhost);
    // RabbitMQ checks this argument before all others and uses a different text.
    string_argument(arguments, "x-dead-letter-exchange", &queue)?;
    ValueCheck::QueueType.require("x-queue-type", arguments, &queue)?;
    let queue_type = queue_type(arguments);
    for setting in queue_arguments().filter(|setting| setting.types.contains(&queue_type)) {
        setting.check_argument(arguments, &queue)?;
    }
    check_applicable(arguments, &queue)?;
    match queue_type {
        QueueType::Stream => stream::check(arguments),
        QueueType::Classic | QueueType::Quorum => {
            keys::check(arguments, &queue).and_then(|()| delivery_limits::check(arguments, &queue))
        }
    }
}

/// Rejects arguments of other queue types, which would otherwise be ignored silently.
fn check_applicable(arguments: &FieldTable, queue: &str) -> Result<(), AmqpError> {
    let queue_type = queue_type(arguments);
    let present = queue_arguments().filter(|setting| arguments.contains_key(setting.name));
    let others = present.filter(|setting| !setting.types.contains(&queue_type));
    let Some(setting) = others.min_by_key(|setting| setting.name) else { return Ok(()) };
    let name = setting.name;
    let text = format!("invalid arg '{name}' for {queue} of queue type rabbit_{}_queue", queue_type.name());
    let types: Vec<_> = setting.types.iter().map(|it| it.name()).collect();
    let remedy = format!("it needs x-queue-type {}", alternatives(&types));
    Err(if setting.is_own_argument {
        precondition_failed(format!("{text}: {remedy}"))
    } else {
        precondition_failed(text).with_hint(remedy)
    })
}

/// In RabbitMQ the policy takes precedence for quorum queues, the argument for classic queues.
fn overflow(merged: &MergedArguments<'_>, queue_type: QueueType) -> Overflow {
    let from_policy = || text(merged.policy, "overflow");
    let from_argument = || text(merged.arguments, "x-overflow");
    let word = match queue_type {
        QueueType::Classic | QueueType::Stream => from_argument().or_else(from_policy),
        QueueType::Quorum => from_policy().or_else(from_argument),
    };
    match word.as_deref() {
        Some("reject-publish") => Overflow::RejectPublish,
        Some("reject-publish-dlx") => Overflow::RejectPublishDlx,
        _ => Overflow::DropHead,
    }
}

fn queue_type(arguments: &FieldTable) -> QueueType {
    text(arguments, "x-queue-type").and_then(|name| QueueType::from_name(&name)).unwrap_or_default()
}

/// A negative limit counts requeues without limiting them.
fn delivery_limit(merged: &MergedArguments<'_>, queue_type: QueueType) -> Option<u64> {
    let (argument, policy) = merged.integers("x-delivery-limit");
    let limit = match (argument, policy) {
        (Some(argument), Some(policy)) => Some(merge_delivery_limits(argument, policy)),
        (argument, policy) => argument.or(policy),
    };
    let limit = limit.map(|limit| u64::try_from(limit).unwrap_or(u64::MAX));
    limit.or_else(|| (queue_type == QueueType::Quorum).then_some(QUORUM_DELIVERY_LIMIT))
}

/// Returns the lower of two delivery limits. A negative value means unlimited, so the other one applies.
pub(crate) fn merge_delivery_limits(one: i64, other: i64) -> i64 {
    if one < 0 || other < 0 { one.max(other) } else { one.min(other) }
}

/// Arguments and a policy definition, whose keys are the argument names without `x-`.
pub(super) struct MergedArguments<'a> {
    pub(super) arguments: &'a FieldTable,
    pub(super) policy: &'a FieldTable,
}

impl MergedArguments<'_> {
    fn integers(&self, name: &str) -> (Option<i64>, Option<i64>) {
        let argument = self.arguments.inner().get(name).and_then(integer);
        let policy = self.policy.inner().get(name.trim_start_matches("x-")).and_then(integer);
        (argument, policy)
    }

    pub(super) fn minimum(&self, name: &str) -> Option<u64> {
        let (argument, policy) = self.integers(name);
        let minimum = argument.into_iter().chain(policy).min()?;
        u64::try_from(minimum).ok()
    }

    /// For arguments that are not checked: other values are ignored.
    pub(super) fn minimum_above_0(&self, name: &str) -> Option<u64> {
        let (argument, policy) = self.integers(name);
        argument.into_iter().chain(policy).filter(|number| *number > 0).min().map(i64::unsigned_abs)
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        text(self.arguments, name).or_else(|| text(self.policy, name.trim_start_matches("x-")))
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::{AMQPValue, LongString};

    use super::*;
    use crate::arguments::RetryType;

    fn string(text: &str) -> AMQPValue {
        AMQPValue::LongString(LongString::from(text))
    }

    fn parse(pairs: &[(&str, AMQPValue)]) -> Result<QueueSettings, String> {
        let mut arguments = FieldTable::default();
        for (name, value) in pairs {
            arguments.insert((*name).into(), value.clone());
        }
        QueueSettings::parse(&arguments, "q", "/").map_err(|error| error.reply_text())
    }

    #[test]
    fn retry_delays_that_are_not_above_0_are_ignored() {
        let table = |name: &str, number| {
            FieldTable::from(std::collections::BTreeMap::from([(name.into(), AMQPValue::LongInt(number))]))
        };
        let read = |arguments, policy| RetrySettings::read(&MergedArguments { arguments, policy });
        let (none, policy) = (FieldTable::default(), table("delayed-retry-min", 50));
        let (zero_max, negative_min) = (table("x-delayed-retry-max", 0), table("x-delayed-retry-min", -1));
        assert_eq!(read(&zero_max, &none).max_ms, None);
        assert_eq!(read(&negative_min, &policy).min_ms, Some(50));
    }

    #[test]
    fn error_texts_match_rabbitmq() {
        let int = AMQPValue::LongInt;
        let cases = [
            ("x-message-ttl", int(-1), "{value_negative,-1}"),
            ("x-message-ttl", string("1"), "\"expected integer, got longstr\""),
            ("x-message-ttl", AMQPValue::LongLongInt(i64::MAX), "{value_too_large,9223372036854775807}"),
            ("x-expires", int(0), "{value_zero,0}"),
            ("x-expires", int(-1), "{value_negative,-1}"),
            ("x-max-length", int(-1), "{value_negative,-1}"),
            ("x-max-length", string("1"), "\"expected integer, got longstr\""),
            ("x-max-length-bytes", int(-1), "{value_negative,-1}"),
            ("x-overflow", string("nope"), "invalid_overflow"),
            ("x-overflow", int(1), "{unacceptable_type,signedint}"),
            ("x-dead-letter-routing-key", string("k"), "routing_key_but_no_dlx_defined"),
            ("x-max-priority", int(-1), "{value_negative,-1}"),
            ("x-max-priority", int(256), "{max_value_exceeded,256}"),
            ("x-max-priority", string("5"), "\"expected integer, got longstr\""),
            ("x-queue-type", string("nope"), "\"unsupported queue type 'nope'\""),
            ("x-queue-type", int(1), "{unacceptable_type,signedint}"),
            ("x-queue-leader-locator", string("nope"), "invalid_queue_locator_arg"),
            ("x-single-active-consumer", string("true"), "{unacceptable_type,longstr}"),
        ];
        for (name, value, reason) in cases {
            let expected =
                format!("PRECONDITION_FAILED - invalid arg '{name}' for queue 'q' in vhost '/': {reason}");
            assert_eq!(parse(&[(name, value)]), Err(expected));
        }
    }

    #[test]
    fn errors_that_only_warren_has_name_the_remedy() {
        let int = AMQPValue::LongInt;
        let size = "expected an integer from 1 to 1000000, got the";
        let ttl = "expected an integer of milliseconds, from 1 to ten years, got the";
        let cases = [
            (
                "x-dead-letter-exchange",
                string(&"x".repeat(256)),
                "it has 256 bytes, but at most 255",
                "are allowed",
            ),
            (
                "x-message-deduplication",
                string("true"),
                "expected the boolean true or false, got the",
                "string 'true'",
            ),
            ("x-cache-size", int(0), size, "integer '0'"),
            ("x-cache-size", int(-1), size, "integer '-1'"),
            ("x-cache-size", int(1_000_001), size, "integer '1000001'"),
            ("x-cache-size", string("many"), size, "string 'many'"),
            ("x-cache-ttl", int(0), ttl, "integer '0'"),
            ("x-cache-ttl", string("-5"), ttl, "string '-5'"),
            (
                "x-deduplication-header",
                int(1),
                "expected a string of at most 255 bytes, got the",
                "integer '1'",
            ),
        ];
        for (name, value, reason, end) in cases {
            let expected = format!(
                "PRECONDITION_FAILED - invalid arg '{name}' for queue 'q' in vhost '/': {reason} {end}"
            );
            assert_eq!(parse(&[(name, value)]), Err(expected));
        }
        let stream = parse(&[("x-queue-type", string("stream")), ("x-tenant-header", string("h"))]);
        assert!(
            stream.unwrap_err().ends_with("rabbit_stream_queue: it needs x-queue-type classic or quorum")
        );
    }

    #[test]
    fn a_dead_letter_exchange_must_be_a_string() {
        let expected = "PRECONDITION_FAILED - invalid type 'signedint' for arg 'x-dead-letter-exchange' in \
                        queue 'q' in vhost '/'";
        assert_eq!(parse(&[("x-dead-letter-exchange", AMQPValue::LongInt(1))]), Err(expected.to_owned()));
    }

    #[test]
    fn arguments_of_other_queue_types_are_rejected() {
        let classic = parse(&[("x-max-age", string("not even an age"))]).unwrap_err();
        assert!(classic.ends_with(
            "invalid arg 'x-max-age' for queue 'q' in vhost '/' of queue type rabbit_classic_queue"
        ));
        let quorum = parse(&[("x-queue-type", string("quorum")), ("x-max-priority", AMQPValue::LongInt(1))]);
        assert!(quorum.unwrap_err().ends_with("of queue type rabbit_quorum_queue"));
    }

    #[test]
    fn valid_arguments_become_settings() {
        let settings = parse(&[
            ("x-message-ttl", AMQPValue::LongInt(0)),
            ("x-expires", AMQPValue::ShortInt(7)),
            ("x-dead-letter-exchange", string("")),
            ("x-dead-letter-routing-key", string("k")),
            ("x-max-length", AMQPValue::ShortShortUInt(255)),
            ("x-max-length-bytes", AMQPValue::LongLongInt(1 << 40)),
            ("x-overflow", string("reject-publish-dlx")),
            ("x-max-priority", AMQPValue::LongInt(255)),
            ("x-single-active-consumer", AMQPValue::Boolean(true)),
            ("x-delivery-limit", AMQPValue::LongInt(3)),
            ("x-delayed-retry-type", string("failed")),
            ("x-delayed-retry-min", AMQPValue::LongInt(1000)),
            ("x-delayed-retry-max", AMQPValue::LongInt(60_000)),
            ("x-delayed-retry-multiplier", AMQPValue::Double(2.5)),
            ("x-delayed-retry-jitter", AMQPValue::LongInt(10)),
            ("x-consumer-timeout", AMQPValue::LongInt(5000)),
            ("x-message-deduplication", AMQPValue::Boolean(true)),
            ("x-cache-size", string("5")),
            ("x-cache-ttl", AMQPValue::LongInt(7)),
            ("x-deduplication-header", string("id")),
            ("x-unknown", AMQPValue::Void),
        ]);
        let expected = QueueSettings {
            features: None,
            message_ttl_ms: Some(0),
            expires_ms: Some(7),
            dead_letter_exchange: Some("".into()),
            dead_letter_routing_key: Some("k".into()),
            is_at_least_once: false,
            max_length: Some(255),
            max_length_bytes: Some(1 << 40),
            overflow: Overflow::RejectPublishDlx,
            max_priority: Some(255),
            single_active_consumer: true,
            delivery_limit: Some(3),
            retry: RetrySettings {
                kind: Some(RetryType::Failed),
                min_ms: Some(1000),
                max_ms: Some(60_000),
                multiplier_milli: Some(2500),
                jitter_percent: Some(10),
            },
            consumer_timeout_ms: Some(5000),
            deduplication: Some(Box::new(Deduplication {
                header: "id".into(),
                size: 5,
                ttl_ms: Some(7),
                while_queued: false,
            })),
            queue_type: QueueType::Classic,
        };
        assert_eq!(settings, Ok(expected));
    }

    #[test]
    fn quorum_queues_have_a_default_delivery_limit_and_required_properties() {
        let settings = parse(&[("x-queue-type", string("quorum"))]).unwrap();
        assert_eq!(settings.delivery_limit, Some(20));
        let text = |durable, exclusive, auto_delete| {
            let checked = settings.check_properties("q", "/", durable, exclusive, auto_delete);
            checked.err().map(|error| error.text)
        };
        assert_eq!(text(true, false, false), None);
        let wrong =
            |property: &str| Some(format!("invalid property '{property}' for queue 'q' in vhost '/'"));
        assert_eq!(text(false, false, false), wrong("non-durable"));
        assert_eq!(text(false, true, false), wrong("exclusive-owner"));
        assert_eq!(text(true, false, true), wrong("auto-delete"));
        let unlimited =
            parse(&[("x-queue-type", string("quorum")), ("x-delivery-limit", AMQPValue::LongInt(-1))]);
        assert_eq!(unlimited.unwrap().delivery_limit, Some(u64::MAX));
    }
}
