//! Checks that a redeclaration is equivalent to the existing object.

use std::collections::BTreeMap;
use std::fmt::Display;

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, Cause, precondition_failed};

use super::table::compared_by_rabbitmq;
use super::value::{integer, plain_text, type_name};
use super::{QueueType, queue_arguments};

const QUEUE_TYPE: &str = "x-queue-type";

/// Compares a property, such as `durable`. `object` is the result of [`describe_object`](super::describe_object).
pub(crate) fn compare_property<T: PartialEq + Display>(
    name: &str,
    current: T,
    requested: T,
    object: &str,
) -> Result<(), AmqpError> {
    if current == requested {
        return Ok(());
    }
    Err(inequivalent(name, object, &format!("'{requested}'"), &format!("'{current}'")))
}

/// Compares one argument. Integers of different widths can be equal.
pub(crate) fn compare_argument(
    name: &str,
    current: &FieldTable,
    requested: &FieldTable,
    object: &str,
) -> Result<(), AmqpError> {
    let (received, is) = match (current.inner().get(name), requested.inner().get(name)) {
        (None, None) => return Ok(()),
        (Some(current), Some(requested)) if is_equal(current, requested) => return Ok(()),
        (Some(current), Some(requested)) => {
            (format!("'{}'", plain_text(requested)), format!("'{}'", plain_text(current)))
        }
        (current, requested) => (describe(requested), describe(current)),
    };
    Err(inequivalent(name, object, &received, &is))
}

fn inequivalent(name: &str, object: &str, received: &str, current: &str) -> AmqpError {
    precondition_failed(format!(
        "inequivalent arg '{name}' for {object}: received {received} but current is {current}"
    ))
    .with_cause(Cause::Inequivalent)
    .with_hint("declare it as before, or delete it first")
}

/// Compares the arguments of a redeclared queue: first those that RabbitMQ compares for the type of the existing queue,
/// then those of Warren's own features. All others are ignored, and the queue type `classic` equals an absent one.
///
/// # Errors
/// 406 "inequivalent arg" for the first argument that differs.
pub(crate) fn check_equivalence(
    current: &FieldTable,
    requested: &FieldTable,
    object: &str,
) -> Result<(), AmqpError> {
    let current_type = QueueType::from_name(&queue_type(current)).unwrap_or_default();
    // RabbitMQ's classic queues ignore these in a redeclaration. One that has them relies on Warren.
    let is_extension = |name: &str| name == "x-delivery-limit" || name.starts_with("x-delayed-retry-");
    let own = queue_arguments()
        .filter(|setting| setting.types.contains(&current_type))
        .filter(|setting| {
            setting.is_own_argument || is_extension(setting.name) && current.contains_key(setting.name)
        })
        .map(|setting| setting.name);
    compared_by_rabbitmq(current_type).iter().copied().chain(own).try_for_each(|name| match name {
        QUEUE_TYPE => compare_property(QUEUE_TYPE, queue_type(current), queue_type(requested), object),
        name => compare_argument(name, current, requested, object),
    })
}

/// Returns the arguments with which a declaration of a classic queue is compared to a quorum queue under relaxed checks.
/// The quorum queue's own value stands in for each argument that is not checked (RabbitMQ: Quorum Queues, Relaxed Property
/// Equivalence). Returns `None` for other queue types.
pub(crate) fn relaxed_arguments(current: &FieldTable, requested: &FieldTable) -> Option<FieldTable> {
    const CHECKED: [&str; 7] = [
        "x-dead-letter-exchange",
        "x-dead-letter-routing-key",
        "x-expires",
        "x-max-length",
        "x-max-length-bytes",
        "x-single-active-consumer",
        "x-message-ttl",
    ];
    if queue_type(current) != "quorum" || queue_type(requested) != "classic" {
        return None;
    }
    let checked = queue_arguments().map(|it| (it.name, it.is_own_argument || CHECKED.contains(&it.name)));
    let values = checked.filter_map(|(name, is_checked)| {
        let value = if is_checked { requested } else { current }.inner().get(name)?;
        Some((name.into(), value.clone()))
    });
    Some(values.collect::<BTreeMap<_, _>>().into())
}

/// Whether two tables have the same value for an argument, or both lack it.
pub(crate) fn is_same_argument(name: &str, one: &FieldTable, other: &FieldTable) -> bool {
    match (one.inner().get(name), other.inner().get(name)) {
        _ if name == QUEUE_TYPE => queue_type(one) == queue_type(other),
        (Some(one), Some(other)) => is_equal(one, other),
        (one, other) => one == other,
    }
}

fn queue_type(arguments: &FieldTable) -> String {
    arguments.inner().get(QUEUE_TYPE).map_or_else(|| "classic".to_owned(), plain_text)
}

fn is_equal(current: &AMQPValue, requested: &AMQPValue) -> bool {
    match (integer(current), integer(requested)) {
        (Some(current), Some(requested)) => current == requested,
        _ => current == requested,
    }
}

fn describe(value: Option<&AMQPValue>) -> String {
    value.map_or_else(
        || "none".to_owned(),
        |value| format!("the value '{}' of type '{}'", plain_text(value), type_name(value)),
    )
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::LongString;

    use super::*;

    const NAME: &str = "x-message-ttl";

    fn table(name: &str, value: Option<AMQPValue>) -> FieldTable {
        let mut table = FieldTable::default();
        if let Some(value) = value {
            table.insert(name.into(), value);
        }
        table
    }

    fn text(name: &str, current: Option<AMQPValue>, requested: Option<AMQPValue>) -> Option<String> {
        check_equivalence(&table(name, current), &table(name, requested), "queue 'q' in vhost '/'")
            .err()
            .map(|error| error.reply_text())
    }

    #[test]
    fn integers_of_different_widths_are_equal() {
        assert_eq!(text(NAME, Some(AMQPValue::LongInt(5)), Some(AMQPValue::LongLongInt(5))), None);
    }

    #[test]
    fn unknown_arguments_are_not_compared() {
        assert_eq!(text("x-nonsense", Some(AMQPValue::LongInt(5)), None), None);
    }

    #[test]
    fn the_type_of_the_queue_decides_which_arguments_are_compared() {
        // For a classic queue, a quorum queue and a stream: whether a redeclaration must not add the argument.
        for (name, expected) in [
            ("x-consumer-timeout", [false, false, false]),
            ("x-stream-filter-size-bytes", [false, false, false]),
            ("x-max-length-bytes", [true, true, true]),
            ("x-message-ttl", [true, true, false]),
            ("x-max-priority", [true, false, false]),
            ("x-delivery-limit", [false, true, false]),
            ("x-delayed-retry-min", [false, true, false]),
            ("x-quorum-initial-group-size", [false, true, false]),
            ("x-max-age", [false, false, true]),
            ("x-max-unacked", [true, true, false]),
        ] {
            let is_compared = QueueType::ALL.map(|kind| {
                let current = table(QUEUE_TYPE, Some(AMQPValue::LongString(kind.name().into())));
                let mut requested = current.clone();
                requested.insert(name.into(), AMQPValue::LongInt(5));
                check_equivalence(&current, &requested, "queue").is_err()
            });
            assert_eq!(is_compared, expected, "{name}");
        }
        assert!(text("x-delivery-limit", Some(AMQPValue::LongInt(5)), None).is_some());
    }

    #[test]
    fn the_error_names_the_difference_that_rabbitmq_finds_first() {
        let mut quorum = table(QUEUE_TYPE, Some(AMQPValue::LongString("quorum".into())));
        quorum.insert(NAME.into(), AMQPValue::LongInt(5));
        let classic = FieldTable::default();
        let first = |current, requested| check_equivalence(current, requested, "queue").unwrap_err().text;
        assert!(first(&classic, &quorum).starts_with("inequivalent arg 'x-message-ttl'"));
        assert!(first(&quorum, &classic).starts_with("inequivalent arg 'x-queue-type'"));
    }

    #[test]
    fn classic_equals_an_absent_queue_type() {
        let classic = || Some(AMQPValue::LongString(LongString::from("classic")));
        assert_eq!(text("x-queue-type", classic(), None), None);
        assert_eq!(text("x-queue-type", None, classic()), None);
    }

    #[test]
    fn error_texts_match_rabbitmq() {
        let head = "PRECONDITION_FAILED - inequivalent arg 'x-message-ttl' for queue 'q' in vhost '/': ";
        let cases = [
            (
                Some(AMQPValue::LongInt(1000)),
                Some(AMQPValue::LongInt(2000)),
                "received '2000' but current is '1000'",
            ),
            (
                Some(AMQPValue::LongInt(1000)),
                None,
                "received none but current is the value '1000' of type 'signedint'",
            ),
            (
                None,
                Some(AMQPValue::LongInt(1000)),
                "received the value '1000' of type 'signedint' but current is none",
            ),
        ];
        for (current, requested, tail) in cases {
            assert_eq!(text(NAME, current, requested), Some(format!("{head}{tail}")));
        }
    }
}
