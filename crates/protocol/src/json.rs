//! Conversion between field values and JSON, compatible with RabbitMQ's management plugin.

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable, ShortString};
use serde_json::{Map, Number, Value};

use super::table::DEPTH_MAX;

/// Levels of nesting that are left inside the outermost table.
const FIELD_DEPTH_MAX: usize = DEPTH_MAX - 1;

/// Converts a table to a JSON object.
#[must_use]
pub fn table_to_json(table: &FieldTable) -> Value {
    let fields = table.inner().iter();
    Value::Object(fields.map(|(name, value)| (name.as_str().to_owned(), value_to_json(value))).collect())
}

/// Converts a field value to JSON. Invalid UTF-8 is replaced by replacement characters.
#[must_use]
pub fn value_to_json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Boolean(flag) => Value::Bool(*flag),
        AMQPValue::ShortShortInt(number) => Value::from(*number),
        AMQPValue::ShortShortUInt(number) => Value::from(*number),
        AMQPValue::ShortInt(number) => Value::from(*number),
        AMQPValue::ShortUInt(number) => Value::from(*number),
        AMQPValue::LongInt(number) => Value::from(*number),
        AMQPValue::LongUInt(number) => Value::from(*number),
        AMQPValue::LongLongInt(number) => Value::from(*number),
        AMQPValue::Float(number) => float(f64::from(*number)),
        AMQPValue::Double(number) => float(*number),
        AMQPValue::DecimalValue(decimal) => {
            float(f64::from(decimal.value) / 10f64.powi(i32::from(decimal.scale)))
        }
        AMQPValue::ShortString(text) => Value::from(text.as_str()),
        AMQPValue::LongString(text) => Value::from(String::from_utf8_lossy(text.as_bytes())),
        AMQPValue::ByteArray(bytes) => Value::from(String::from_utf8_lossy(bytes.as_slice())),
        AMQPValue::FieldArray(items) => Value::Array(items.as_slice().iter().map(value_to_json).collect()),
        AMQPValue::Timestamp(seconds) => Value::from(*seconds),
        AMQPValue::FieldTable(table) => table_to_json(table),
        AMQPValue::Void => Value::Null,
    }
}

/// Converts a JSON object to a table. `null` and an empty array become an empty table, because some clients
/// send them.
///
/// # Errors
/// Describes the invalid value.
pub fn table_from_json(value: &Value) -> Result<FieldTable, String> {
    match value {
        Value::Object(fields) => table(fields, FIELD_DEPTH_MAX),
        Value::Null => Ok(FieldTable::default()),
        Value::Array(items) if items.is_empty() => Ok(FieldTable::default()),
        _ => Err("arguments must be a JSON object".to_owned()),
    }
}

/// Converts a JSON value to a field value. Integers become 64-bit integers, other numbers doubles, strings
/// long strings.
///
/// # Errors
/// Describes the invalid value.
pub fn value_from_json(value: &Value) -> Result<AMQPValue, String> {
    value_at_depth(value, FIELD_DEPTH_MAX)
}

fn value_at_depth(value: &Value, depth: usize) -> Result<AMQPValue, String> {
    let inner_depth = depth.checked_sub(1).ok_or_else(|| "arguments are nested too deep".to_owned());
    Ok(match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match number.as_i64() {
            Some(number) => AMQPValue::LongLongInt(number),
            None => AMQPValue::Double(number.as_f64().unwrap_or(f64::MAX)),
        },
        Value::String(text) => AMQPValue::LongString(text.as_str().into()),
        Value::Array(items) => {
            let depth = inner_depth?;
            let items: Result<Vec<_>, _> = items.iter().map(|item| value_at_depth(item, depth)).collect();
            AMQPValue::FieldArray(FieldArray::from(items?))
        }
        Value::Object(fields) => AMQPValue::FieldTable(table(fields, inner_depth?)?),
    })
}

fn table(fields: &Map<String, Value>, depth: usize) -> Result<FieldTable, String> {
    let mut out = FieldTable::default();
    for (name, value) in fields {
        let short = ShortString::try_new(name.as_str())
            .map_err(|_| format!("the name of an argument is longer than 255 bytes: '{name}'"))?;
        out.insert(short, value_at_depth(value, depth)?);
    }
    Ok(out)
}

/// NaN and infinity have no representation in JSON and become `null`.
fn float(number: f64) -> Value {
    Number::from_f64(number).map_or(Value::Null, Value::Number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::table::{from_field_table, to_field_table};

    #[test]
    fn numbers_and_texts_become_the_widest_types() {
        let table = table_from_json(&json!({"a": 1, "b": "x", "c": 1.5, "d": true, "e": null})).unwrap();
        let fields = table.inner();
        assert_eq!(fields.get("a"), Some(&AMQPValue::LongLongInt(1)));
        assert_eq!(fields.get("b"), Some(&AMQPValue::LongString("x".into())));
        assert_eq!(fields.get("c"), Some(&AMQPValue::Double(1.5)));
        assert_eq!(fields.get("d"), Some(&AMQPValue::Boolean(true)));
        assert_eq!(fields.get("e"), Some(&AMQPValue::Void));
    }

    #[test]
    fn only_objects_and_empty_arrays_are_tables() {
        assert_eq!(table_from_json(&json!([])), Ok(FieldTable::default()));
        assert!(table_from_json(&json!([1])).is_err());
        assert!(table_from_json(&json!("x")).is_err());
    }

    #[test]
    fn json_is_accepted_exactly_if_its_table_can_be_decoded() {
        let (mut json, mut value) = (json!(1), AMQPValue::LongLongInt(1));
        for depth in 1..=DEPTH_MAX + 2 {
            let mut table = FieldTable::default();
            table.insert("a".into(), value.clone());
            let decoded = to_field_table(&from_field_table(&table)).ok();
            assert_eq!(decoded.is_some(), depth <= DEPTH_MAX);
            assert_eq!(table_from_json(&json!({"a": json})).ok(), decoded, "depth {depth}");
            assert_eq!(value_from_json(&json).is_ok(), decoded.is_some(), "depth {depth}");
            (json, value) = (json!([json]), AMQPValue::FieldArray(vec![value].into()));
        }
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            ".{0,20}".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 5, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
                prop::collection::btree_map(".{0,10}", inner, 0..5)
                    .prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn json_survives_conversion(json in any_json()) {
            let value = value_from_json(&json).unwrap();
            prop_assert_eq!(value_to_json(&value), json);
        }
    }
}
