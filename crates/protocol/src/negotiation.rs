//! Properties that the broker announces, and validation of the client's tuning (AMQP 0-9-1, sections 2.2.4
//! and 4.2.2).

use amq_protocol::types::{AMQPValue, FieldTable};

use super::connection::{Limits, Tuning};

/// The protocol header of AMQP 0-9-1, which is also the answer to unsupported headers.
pub const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\0\0\x09\x01";

/// The header of AMQP 0-9, which is treated like 0-9-1.
const PROTOCOL_HEADER_0_9: [u8; 8] = *b"AMQP\x01\x01\x00\x09";

/// The SASL mechanisms offered, separated by spaces.
pub const MECHANISMS: &str = "PLAIN AMQPLAIN";

pub const LOCALES: &str = "en_US";

/// The RabbitMQ version with which Warren is compatible. Clients parse it and enable features by it.
pub const COMPATIBLE_VERSION: &str = "4.3.0";

const CAPABILITIES: [&str; 9] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
];

/// Returns the server properties of `connection.start`. The product must be RabbitMQ, because clients check
/// it.
#[must_use]
pub fn server_properties(cluster_name: &str) -> FieldTable {
    let mut capabilities = FieldTable::default();
    for name in CAPABILITIES {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    let platform = format!("Warren {}", env!("CARGO_PKG_VERSION"));
    let mut properties = FieldTable::default();
    for (name, value) in [
        ("product", "RabbitMQ"),
        ("version", COMPATIBLE_VERSION),
        ("platform", &platform),
        ("copyright", "The Warren authors"),
        ("information", "Warren speaks AMQP 0-9-1 as RabbitMQ does. Licensed under the Apache License 2.0."),
        ("cluster_name", cluster_name),
    ] {
        properties.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    properties
}

/// Returns whether a client with this protocol header is supported.
#[must_use]
pub fn is_supported(header: &[u8; 8]) -> bool {
    matches!(*header, PROTOCOL_HEADER | PROTOCOL_HEADER_0_9)
}

/// Names the protocol of a client with these first bytes, if it is a known one.
#[must_use]
pub fn protocol_of(header: &[u8; 8]) -> Option<&'static str> {
    let begins_with = |words: &[&str]| words.iter().any(|word| header.starts_with(word.as_bytes()));
    Some(match header {
        _ if is_supported(header) => "AMQP 0-9-1",
        [b'A', b'M', b'Q', b'P', _, 1, 0, 0] => "AMQP 1.0",
        [b'A', b'M', b'Q', b'P', ..] => "another version of AMQP",
        [0x16, 3, ..] => "TLS",
        [0x10, _, _, _, b'M', b'Q', ..] | [0x10, _, _, _, _, b'M', b'Q', _] => "MQTT",
        _ if begins_with(&["CONNECT\n", "CONNECT\r", "STOMP"]) => "STOMP",
        _ if begins_with(&["GET ", "HEAD ", "POST ", "PUT ", "OPTIONS "]) => "HTTP",
        _ if begins_with(&["PROXY ", "\r\n\r\n\0"]) => "the PROXY protocol",
        _ => return None,
    })
}

/// Checks the client's `connection.tune-ok` against the offer.
///
/// # Errors
/// Names the value that is out of range. The socket must then be closed without a method.
pub fn check_tuning(requested: Tuning, limits: &Limits) -> Result<Tuning, String> {
    let Tuning { frame_max, channel_max, .. } = requested;
    let too_high = |name: &str, value: u32, maximum: u32| {
        format!("negotiated {name} = {value} is higher than the maximum allowed value ({maximum})")
    };
    if frame_max < limits.frame_min {
        let minimum = limits.frame_min;
        return Err(format!(
            "negotiated frame_max = {frame_max} is lower than the minimum allowed value ({minimum})"
        ));
    }
    if frame_max > limits.frame_max {
        return Err(too_high("frame_max", frame_max, limits.frame_max));
    }
    // 0 means no limit.
    if limits.channel_max != 0 && !(1..=limits.channel_max).contains(&channel_max) {
        return Err(too_high("channel_max", channel_max.into(), limits.channel_max.into()));
    }
    Ok(requested)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_protocol_versions_are_not_supported() {
        assert!(is_supported(b"AMQP\0\0\x09\x01"));
        assert!(is_supported(b"AMQP\x01\x01\x00\x09"));
        for header in [b"AMQP\0\0\x09\x02", b"AMQP\x01\x01\x08\x00", b"AMQP\x01\x01\x00\x0a", b"GET / HT"] {
            assert!(!is_supported(header), "{header:?}");
        }
    }

    #[test]
    fn tuning_must_stay_within_the_offer() {
        let limits = Limits::default();
        let tuned = |frame_max, channel_max| Tuning { frame_max, channel_max, heartbeat_s: 0 };
        assert!(check_tuning(tuned(131_072, 2047), &limits).is_ok());
        assert!(check_tuning(tuned(4096, 1), &limits).is_ok());
        for (frame_max, channel_max) in [(4095, 1), (131_073, 1), (0, 1), (8192, 2048), (8192, 0)] {
            assert!(
                check_tuning(tuned(frame_max, channel_max), &limits).is_err(),
                "{frame_max} {channel_max}"
            );
        }
    }

    #[test]
    fn all_capabilities_are_true() {
        let properties = server_properties("warren@host");
        let Some(AMQPValue::FieldTable(capabilities)) = properties.inner().get("capabilities") else {
            panic!()
        };
        assert_eq!(capabilities.inner().len(), 9);
        assert!(capabilities.inner().values().all(|value| *value == AMQPValue::Boolean(true)));
    }
}
