//! Checks that a redeclaration is equivalent to the existing object.

use std::fmt::Display;

use amq_protocol::types::{AMQPValue, FieldTable};

use super::validate::QUEUE_ARGUMENTS;
use super::value::{integer, plain_text, type_name};
use crate::protocol::error::{AmqpError, precondition_failed};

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
    .with_hint("declare it as before, or delete it first")
}

/// Compares the known arguments of a redeclared queue. Unknown arguments are ignored, and the queue type
/// `classic` equals an absent one.
///
/// # Errors
/// 406 "inequivalent arg" for the first argument that differs.
pub(crate) fn check_equivalence(
    current: &FieldTable,
    requested: &FieldTable,
    object: &str,
) -> Result<(), AmqpError> {
    QUEUE_ARGUMENTS
        .iter()
        .filter(|spec| spec.name != "x-queue-type" || queue_type(current) != queue_type(requested))
        .try_for_each(|spec| compare_argument(spec.name, current, requested, object))
}

fn queue_type(arguments: &FieldTable) -> &[u8] {
    let name = arguments.inner().get("x-queue-type").and_then(AMQPValue::as_long_string);
    name.map_or(b"classic", |name| name.as_bytes())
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
            .map(|error| crate::protocol::error::without_hint(&error.reply_text()))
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
