//! Headers and properties of a publish that the broker reads or changes.

use warren_broker::arguments::type_name;
use warren_broker::{delay, named};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::properties::{Edit, Properties};
use warren_protocol::{properties, table};

/// Headers that change the route, such as the keys in `CC` and `BCC` (RabbitMQ: Sender-selected Distribution).
#[derive(Default)]
pub(super) struct RoutingHeaders<'a> {
    /// The keys in `CC`, followed by those in `BCC`.
    pub(super) keys: Vec<&'a str>,
    pub(super) has_bcc: bool,
    /// The publish may belong to a transactional message.
    pub(super) has_action: bool,
    /// The header `x-delay` is present, whatever its value.
    pub(super) has_delay: bool,
}

pub(super) fn routing_headers(headers: &[u8]) -> Result<RoutingHeaders<'_>, AmqpError> {
    let (mut cc, mut bcc, mut has_action, mut has_delay) = (None, None, false, false);
    for field in table::fields(headers).flatten() {
        match field.name {
            b"CC" => cc = cc.or(Some(field)),
            b"BCC" => bcc = bcc.or(Some(field)),
            delay::X_DELAY => has_delay = true,
            name => has_action |= named::is_action(name),
        }
    }
    let mut keys = Vec::new();
    for (name, field) in [("CC", cc), ("BCC", bcc)] {
        let Some(field) = field else { continue };
        if field.kind != b'A' {
            let kind = field.to_value().map_or("void", |value| type_name(&value));
            return Err(precondition_failed(format!(
                "invalid message: {{unacceptable_type_in_header,\"{name}\",{kind}}}"
            ))
            .with_hint("use an array of strings"));
        }
        keys.extend(field.strings().filter_map(|key| std::str::from_utf8(key).ok()));
    }
    Ok(RoutingHeaders { keys, has_bcc: bcc.is_some(), has_action, has_delay })
}

/// Checks the values in the properties of a message that reaches a queue without a publish.
pub fn check_properties(properties: &Properties<'_>) -> Result<(), AmqpError> {
    properties.headers.map(routing_headers).transpose()?;
    due_at_ms(properties, 0).map(drop)
}

/// Returns a changed header if necessary: without `BCC`, which receivers must not see, and with the generated
/// reply-to name.
#[inline(always)]
pub(super) fn rewrite_header(
    header: &[u8],
    properties: &Properties<'_>,
    drops_bcc: bool,
    reply_name: Option<&str>,
) -> Result<Option<Vec<u8>>, AmqpError> {
    if !drops_bcc && reply_name.is_none() {
        return Ok(None);
    }
    let headers = drops_bcc.then(|| without_bcc(properties.headers.unwrap_or_default()));
    let reply_to = reply_name.map(str::as_bytes);
    let edit = Edit { headers: headers.as_deref(), reply_to, ..Edit::default() };
    properties::rewrite(header, &edit).map(Some).map_err(|error| error.to_amqp_error())
}

/// Returns the expiry time of the message. An expiration of zero expires the message immediately (RabbitMQ:
/// Time-To-Live).
#[inline(always)]
pub(super) fn due_at_ms(properties: &Properties<'_>, now_ms: u64) -> Result<Option<u64>, AmqpError> {
    let Some(expiration) = properties.expiration else { return Ok(None) };
    let text = String::from_utf8_lossy(expiration);
    let expiration_ms = parse_expiration(&text).map_err(|reason| {
        precondition_failed(format!("invalid expiration '{text}': {reason}"))
            .with_hint("use milliseconds as a string of digits, such as 60000")
    })?;
    Ok(Some(delay::time_after(now_ms, expiration_ms)))
}

/// Parses an expiration. Errors use RabbitMQ's wording.
fn parse_expiration(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let length = digits.bytes().take_while(u8::is_ascii_digit).count();
    let (number, rest) = digits.split_at(length);
    if number.is_empty() {
        return Err("no_integer".to_owned());
    }
    if !rest.is_empty() {
        return Err(format!("{{leftover_string,\"{rest}\"}}"));
    }
    if text.starts_with('-') && number.bytes().any(|digit| digit != b'0') {
        return Err(format!("{{value_negative,-{}}}", number.trim_start_matches('0')));
    }
    Ok(number.parse().unwrap_or(u64::MAX))
}

fn without_bcc(headers: &[u8]) -> Vec<u8> {
    let mut remaining = Vec::new();
    table::put_without(&mut remaining, headers, b"BCC");
    remaining
}

#[cfg(test)]
mod tests {
    use super::parse_expiration;

    #[test]
    fn expiration_must_be_a_non_negative_integer() {
        for (text, expected) in [
            ("0", Ok(0)),
            ("5000", Ok(5000)),
            ("4294967296", Ok(1 << 32)),
            ("soon", Err("no_integer")),
            ("", Err("no_integer")),
            ("-1", Err("{value_negative,-1}")),
            ("1.5", Err("{leftover_string,\".5\"}")),
        ] {
            assert_eq!(parse_expiration(text), expected.map_err(str::to_owned), "{text}");
        }
    }
}
