//! Delays of the exchange type `x-delayed-message` (RabbitMQ: Delayed Message Plugin).

use amq_protocol::types::AMQPValue;
use warren_protocol::properties::{self, Edit, Properties};
use warren_protocol::table::{self, Field};

use super::batch::{Message, Role};
use super::named;

/// The header with the delay in milliseconds.
pub const X_DELAY: &[u8] = b"x-delay";
const BCC: &[u8] = b"BCC";

/// Returns the delay in milliseconds, or `None` if `x-delay` is missing, not a number or not above 0.
#[must_use]
pub fn delay_ms(headers: &[u8]) -> Option<u64> {
    let delay_ms = number(&table::find(headers, X_DELAY)?)?;
    u64::try_from(delay_ms).ok().filter(|delay_ms| *delay_ms > 0)
}

/// Returns the message for the waiting queue. Its due time is the end of the delay. It is always persistent, as
/// in the plugin. Its `expiration` starts when the delay ends.
#[must_use]
pub fn delay_message<'a>(message: &Message<'a>, delay_ms: u64) -> Message<'a> {
    Message { due_at_ms: Some(time_after(message.enqueued_ms, delay_ms)), persistent: true, ..*message }
}

/// Returns a dead letter or a committed half message for the waiting queue, with the delay that its header asks for.
#[must_use]
pub fn delay_transferred<'a>(message: &Message<'a>, is_at_least_once: bool) -> Message<'a> {
    let role = if is_at_least_once { Role::AtLeastOnce } else { message.role };
    Message { role, ..delay_message(message, delay_ms(properties::headers(message.header)).unwrap_or(0)) }
}

/// Returns the end of a delay. Adds one millisecond because times are truncated, and the delay must not end early.
#[inline]
#[must_use]
pub fn time_after(ms: u64, delay_ms: u64) -> u64 {
    ms.saturating_add(delay_ms).saturating_add(u64::from(delay_ms > 0))
}

/// Returns the message for routing after its delay, with its new content header payload.
#[must_use]
pub fn release_message<'a>(delayed: &Message<'a>, header: &'a [u8], now_ms: u64) -> Message<'a> {
    let properties = Properties::parse(header).unwrap_or_default();
    let expiration = properties.expiration.and_then(|text| std::str::from_utf8(text).ok());
    let due_at_ms = expiration
        .and_then(parse_integer)
        .and_then(|ms| u64::try_from(ms).ok())
        .map(|ms| time_after(now_ms, ms));
    let persistent = properties.delivery_mode == Some(2) || delayed.role == Role::AtLeastOnce;
    Message { header, enqueued_ms: now_ms, due_at_ms, persistent, role: Role::Message, ..*delayed }
}

/// Returns the content header payload after the delay, or `None` if the old one is damaged. `x-delay` is
/// negated, so that the message is not delayed again. `BCC` is removed because routing has used it.
#[must_use]
pub fn released_header(header: &[u8]) -> Option<Vec<u8>> {
    let old = Properties::parse(header).ok()?.headers.unwrap_or_default();
    let mut headers = Vec::with_capacity(old.len() + 8);
    for field in table::fields(old).flatten() {
        match field.name {
            X_DELAY => put_negated(&mut headers, &field),
            BCC | named::DELAY_REPLACE | named::DELAY_CANCEL => {}
            _ => table::put_raw(&mut headers, &field),
        }
    }
    properties::rewrite(header, &Edit { headers: Some(&headers), ..Edit::default() }).ok()
}

fn put_negated(out: &mut Vec<u8>, field: &Field<'_>) {
    match number(field) {
        Some(delay_ms) => {
            table::put_field(out, X_DELAY, &AMQPValue::LongLongInt(delay_ms.saturating_neg()));
        }
        None => table::put_raw(out, field),
    }
}

/// Accepts integers of any width, strings of digits, and floating-point numbers without their fraction, as
/// the plugin does.
fn number(field: &Field<'_>) -> Option<i64> {
    if let Some(number) = field.as_i64() {
        return Some(number);
    }
    match field.to_value()? {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok().and_then(parse_integer),
        AMQPValue::ByteArray(bytes) => std::str::from_utf8(bytes.as_slice()).ok().and_then(parse_integer),
        AMQPValue::Float(number) => Some(truncate(f64::from(number))),
        AMQPValue::Double(number) => Some(truncate(number)),
        _ => None,
    }
}

/// Numbers that do not fit saturate.
fn parse_integer(text: &str) -> Option<i64> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let limit = if text.starts_with('-') { i64::MIN } else { i64::MAX };
    Some(text.parse().unwrap_or(limit))
}

#[expect(clippy::cast_possible_truncation, reason = "truncates and saturates on purpose")]
fn truncate(number: f64) -> i64 {
    number as i64
}

#[cfg(test)]
mod tests {
    use super::*;
    use amq_protocol::types::LongString;

    fn headers(value: &AMQPValue) -> Vec<u8> {
        let mut headers = Vec::new();
        table::put_field(&mut headers, b"before", &AMQPValue::LongInt(1));
        table::put_field(&mut headers, X_DELAY, value);
        table::put_field(&mut headers, b"behind", &AMQPValue::LongInt(2));
        headers
    }

    fn text(text: &str) -> AMQPValue {
        AMQPValue::LongString(LongString::from(text))
    }

    #[test]
    fn delays_are_numbers_above_0() {
        let years_ms = 20 * 365 * 24 * 3600 * 1000;
        for (value, expected) in [
            (AMQPValue::ShortShortInt(7), Some(7)),
            (AMQPValue::ShortShortUInt(255), Some(255)),
            (AMQPValue::ShortInt(700), Some(700)),
            (AMQPValue::LongInt(70_000), Some(70_000)),
            (AMQPValue::LongUInt(u32::MAX), Some(u64::from(u32::MAX))),
            (AMQPValue::LongLongInt(years_ms), u64::try_from(years_ms).ok()),
            (text("5000"), Some(5000)),
            (text("99999999999999999999"), Some(i64::MAX as u64)),
            (AMQPValue::Double(12.9), Some(12)),
            (AMQPValue::Float(f32::MAX), Some(i64::MAX as u64)),
            (AMQPValue::Double(f64::NAN), None),
            (AMQPValue::LongInt(0), None),
            (AMQPValue::LongInt(-5), None),
            (text("-5"), None),
            (text("soon"), None),
            (text(""), None),
            (AMQPValue::Boolean(true), None),
            (AMQPValue::Timestamp(5), None),
        ] {
            assert_eq!(delay_ms(&headers(&value)), expected, "{value:?}");
        }
        assert_eq!(delay_ms(&[]), None);
    }

    #[test]
    fn delayed_messages_are_persistent_and_expire_only_after_the_delay() {
        let fields = Properties { expiration: Some(b"60"), ..Properties::default() };
        let header = properties::encode_header(0, &fields);
        let message = Message { header: &header, enqueued_ms: 1000, priority: Some(3), ..Message::default() };
        let delayed = delay_message(&message, 5);
        assert_eq!(delayed, Message { due_at_ms: Some(1006), persistent: true, ..message });
        assert_eq!(delay_message(&message, u64::MAX).due_at_ms, Some(u64::MAX));
        let released = release_message(&delayed, &header, 2000);
        assert_eq!(released, Message { enqueued_ms: 2000, due_at_ms: Some(2061), ..message });
        let fields = Properties { delivery_mode: Some(2), ..Properties::default() };
        let header = properties::encode_header(0, &fields);
        let released = release_message(&delay_message(&message, 5), &header, 2000);
        assert_eq!((released.due_at_ms, released.persistent), (None, true));
    }

    #[test]
    fn only_the_delay_header_is_changed_after_the_delay() {
        for (value, expected) in [
            (AMQPValue::LongInt(3000), AMQPValue::LongLongInt(-3000)),
            (text("3000"), AMQPValue::LongLongInt(-3000)),
            (AMQPValue::LongLongInt(i64::MIN), AMQPValue::LongLongInt(i64::MAX)),
            (text("soon"), text("soon")),
        ] {
            let mut before = headers(&value);
            table::put_field(&mut before, BCC, &AMQPValue::Boolean(true));
            let old = Properties { headers: Some(&before), expiration: Some(b"9"), ..Properties::default() };
            let released = released_header(&properties::encode_header(4, &old)).unwrap();
            let properties = Properties::parse(&released).unwrap();
            assert_eq!(properties.headers, Some(&headers(&expected)[..]));
            assert_eq!((properties.expiration, properties::body_size(&released)), (Some(&b"9"[..]), Some(4)));
        }
        assert_eq!(released_header(b"damaged"), None);
    }
}
