//! Reads field values, and formats them as RabbitMQ's error texts do: with its type names and as Erlang terms.

use amq_protocol::types::{AMQPValue, FieldTable};

use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::frame::{comma_separated, numbers};

pub(crate) fn number(table: &FieldTable, name: &str) -> Option<u64> {
    table.inner().get(name).and_then(integer).and_then(|number| u64::try_from(number).ok())
}

/// Returns the value of a field if it is a string.
#[must_use]
pub fn text(table: &FieldTable, name: &str) -> Option<String> {
    Some(table.inner().get(name)?.as_long_string()?.to_string())
}

pub(crate) fn flag(table: &FieldTable, name: &str) -> bool {
    table.inner().get(name) == Some(&AMQPValue::Boolean(true))
}

/// Returns an optional argument of `object`. Fails with 406 if it is not a string.
pub(crate) fn string_argument<'a>(
    arguments: &'a FieldTable,
    name: &str,
    object: &str,
) -> Result<Option<&'a [u8]>, AmqpError> {
    match arguments.inner().get(name) {
        None => Ok(None),
        Some(AMQPValue::LongString(text)) => Ok(Some(text.as_bytes())),
        Some(other) => Err(precondition_failed(format!(
            "invalid type '{}' for arg '{name}' in {object}",
            type_name(other)
        ))
        .with_hint("use a string")),
    }
}

/// Returns RabbitMQ's name for the type of a value.
pub fn type_name(value: &AMQPValue) -> &'static str {
    match value {
        AMQPValue::Boolean(_) => "bool",
        AMQPValue::ShortShortInt(_) => "byte",
        AMQPValue::ShortShortUInt(_) => "unsignedbyte",
        AMQPValue::ShortInt(_) => "short",
        AMQPValue::ShortUInt(_) => "unsignedshort",
        AMQPValue::LongInt(_) => "signedint",
        AMQPValue::LongUInt(_) => "unsignedint",
        AMQPValue::LongLongInt(_) => "long",
        AMQPValue::Float(_) => "float",
        AMQPValue::Double(_) => "double",
        AMQPValue::DecimalValue(_) => "decimal",
        AMQPValue::ShortString(_) => "shortstr",
        AMQPValue::LongString(_) => "longstr",
        AMQPValue::FieldArray(_) => "array",
        AMQPValue::Timestamp(_) => "timestamp",
        AMQPValue::FieldTable(_) => "table",
        AMQPValue::ByteArray(_) => "binary",
        AMQPValue::Void => "void",
    }
}

/// Returns the value of any integer type. Timestamps are not integers.
pub fn integer(value: &AMQPValue) -> Option<i64> {
    match *value {
        AMQPValue::ShortShortInt(n) => Some(i64::from(n)),
        AMQPValue::ShortShortUInt(n) => Some(i64::from(n)),
        AMQPValue::ShortInt(n) => Some(i64::from(n)),
        AMQPValue::ShortUInt(n) => Some(i64::from(n)),
        AMQPValue::LongInt(n) => Some(i64::from(n)),
        AMQPValue::LongUInt(n) => Some(i64::from(n)),
        AMQPValue::LongLongInt(n) => Some(n),
        _ => None,
    }
}

/// Returns the value of any integer type or of a string of digits.
pub(crate) fn number_or_digits(value: &AMQPValue) -> Option<i64> {
    match value {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok()?.parse().ok(),
        other => integer(other),
    }
}

/// Formats a value for error texts: strings without quotes, other values as Erlang terms.
pub(crate) fn plain_text(value: &AMQPValue) -> String {
    match value {
        AMQPValue::LongString(text) => text.to_string(),
        AMQPValue::ByteArray(bytes) => String::from_utf8_lossy(bytes.as_slice()).into_owned(),
        other => erlang_term(other),
    }
}

/// Formats a value as an Erlang term, such as `<<"text">>`, `5` or `[{longstr,<<"a">>}]`. Deeply nested
/// tables and arrays are shown as `...`.
pub(crate) fn erlang_term(value: &AMQPValue) -> String {
    term(value, 4)
}

fn term(value: &AMQPValue, depth: usize) -> String {
    let typed = |item: &AMQPValue| format!("{},{}", type_name(item), term(item, depth - 1));
    match value {
        AMQPValue::LongString(text) => binary(text.as_bytes()),
        AMQPValue::ShortString(text) => binary(text.as_str().as_bytes()),
        AMQPValue::ByteArray(bytes) => binary(bytes.as_slice()),
        AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_) if depth == 0 => "...".to_owned(),
        AMQPValue::FieldArray(items) => {
            let items = items.as_slice().iter().map(|item| format!("{{{}}}", typed(item)));
            format!("[{}]", comma_separated(items))
        }
        AMQPValue::FieldTable(table) => {
            let fields = table
                .inner()
                .iter()
                .map(|(name, item)| format!("{{{},{}}}", binary(name.as_str().as_bytes()), typed(item)));
            format!("[{}]", comma_separated(fields))
        }
        AMQPValue::Boolean(flag) => flag.to_string(),
        AMQPValue::Float(number) => format!("{number:?}"),
        AMQPValue::Double(number) => format!("{number:?}"),
        AMQPValue::DecimalValue(number) => format!("{{{},{}}}", number.scale, number.value),
        AMQPValue::Timestamp(time) => time.to_string(),
        AMQPValue::Void => "undefined".to_owned(),
        other => integer(other).unwrap_or_default().to_string(),
    }
}

fn binary(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok("") | Err(_) => numbers(bytes),
        Ok(text) => format!("<<\"{text}\">>"),
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::{FieldArray, FieldTable, LongString};

    use super::*;

    #[test]
    fn values_are_formatted_as_erlang_terms() {
        let mut table = FieldTable::default();
        table.insert("a".into(), AMQPValue::LongInt(1));
        let cases = [
            (AMQPValue::LongInt(-5), "-5"),
            (AMQPValue::Boolean(true), "true"),
            (AMQPValue::Double(1.0), "1.0"),
            (AMQPValue::LongString(LongString::from("some")), "<<\"some\">>"),
            (AMQPValue::LongString(LongString::from(vec![255u8, 1])), "<<255,1>>"),
            (AMQPValue::FieldArray(FieldArray::from(vec![AMQPValue::LongUInt(7)])), "[{unsignedint,7}]"),
            (AMQPValue::FieldTable(table), "[{<<\"a\">>,signedint,1}]"),
            (AMQPValue::Void, "undefined"),
        ];
        for (value, expected) in cases {
            assert_eq!(erlang_term(&value), expected);
        }
    }
}
