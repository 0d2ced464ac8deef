//! Message filters for searches and jobs.

use std::borrow::Cow;
use std::collections::BTreeMap;

use amq_protocol::types::AMQPValue;
use memchr::memmem;
use serde::{Deserialize, Serialize};
use warren_broker::arguments::MessageKey;
use warren_broker::batch::{Message, Role};
use warren_broker::undeliverable::{Reason, SourceKind, Undeliverable};
use warren_protocol::properties::Properties;
use warren_protocol::table;

use warren_node::clients::auth::Requester;

/// Limits for a filter, because each message is compared with all of it, and finished jobs keep it.
const IDS_MAX: usize = 10_000;
const CRITERIA_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Selects the messages that match all given criteria. An empty filter selects all messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct MessageFilter {
    /// IDs of messages in the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ids: Option<Vec<u64>>,
    /// The exchange that the message was published to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    /// The routing key; `*` matches any text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
    /// Headers with their values as text; `*` matches any text.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Properties such as `content_type`, `correlation_id`, `message_id` and `priority`, with values as in
    /// `headers`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
    /// Text that the body contains.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The message arrived before this time, Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_ms: Option<u64>,
    /// The message arrived at this time or later, Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The lowest offset in a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_offset: Option<u64>,
    /// The offset after the highest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_offset: Option<u64>,
    /// The tenant in a fair queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Whether a half message is in doubt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<bool>,
    /// The queue or exchange that an undeliverable message came from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_kind: Option<SourceKind>,
    /// Why a message is undeliverable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// Limits the messages to those that this user may read. The node that receives a request
    /// always overwrites it, so a client cannot choose it. `None` for the broker's own retries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
    /// Set by the leader of the queue.
    #[serde(skip)]
    pub tenant_key: Option<MessageKey>,
}

impl MessageFilter {
    /// Validates the filter and sorts the IDs. Must be called before [`Self::matches`].
    ///
    /// # Errors
    /// If a property is unknown or the filter is too large.
    pub(crate) fn prepare(&mut self) -> Result<(), String> {
        let criteria = self.headers.len() + self.properties.len();
        if criteria > CRITERIA_MAX {
            return Err(format!(
                "the filter contains {criteria} headers and properties; at most {CRITERIA_MAX} are allowed"
            ));
        }
        let text_bytes = self.text_bytes();
        if text_bytes > TEXT_BYTES_MAX {
            return Err(format!("the filter has {text_bytes} bytes; at most {TEXT_BYTES_MAX} are allowed"));
        }
        if let Some(ids) = &mut self.ids {
            ids.sort_unstable();
            ids.dedup();
            if ids.len() > IDS_MAX {
                return Err(format!(
                    "the filter contains {} message IDs; at most {IDS_MAX} are allowed",
                    ids.len()
                ));
            }
        }
        let unknown = self.properties.keys().find(|name| property(&Properties::default(), name).is_none());
        unknown.map_or(Ok(()), |name| Err(format!("messages have no property '{name}'")))
    }

    /// Returns whether the result depends on what publishers have sent, and not only on positions and times. Publishers name
    /// their delayed messages, so a filter for one whole `x-delay-id` tells no more than cancelling that ID.
    pub(super) fn examines_content(&self) -> bool {
        let is_delay_id = |(name, value): (&String, &String)| name == "x-delay-id" && !value.contains('*');
        [&self.exchange, &self.routing_key, &self.text, &self.tenant].into_iter().any(Option::is_some)
            || !self.properties.is_empty()
            || !self.headers.iter().all(is_delay_id)
    }

    fn text_bytes(&self) -> usize {
        let single = [&self.exchange, &self.routing_key, &self.text, &self.tenant, &self.source]
            .into_iter()
            .flatten()
            .map(String::len);
        let pairs = self.headers.iter().chain(&self.properties).map(|(name, value)| name.len() + value.len());
        single.chain(pairs).sum()
    }

    /// Returns whether the filter selects a message.
    pub(crate) fn matches(&self, seq: u64, message: &Message<'_>) -> bool {
        self.ids.as_ref().is_none_or(|ids| ids.binary_search(&seq).is_ok())
            && self.exchange.as_ref().is_none_or(|exchange| exchange.as_bytes() == message.exchange)
            && self.routing_key.as_ref().is_none_or(|key| matches_glob(key.as_bytes(), message.routing_key))
            && self.before_ms.is_none_or(|before_ms| message.enqueued_ms < before_ms)
            && self.since_ms.is_none_or(|since_ms| message.enqueued_ms >= since_ms)
            && self.in_doubt.is_none_or(|in_doubt| in_doubt == (message.role == Role::InDoubt))
            && self.tenant.as_ref().is_none_or(|tenant| {
                self.tenant_key.as_ref().is_some_and(|key| key.name(message) == tenant.as_bytes())
            })
            && self.matches_header(message.header)
            && self.text.as_ref().is_none_or(|text| find(message.body, text.as_bytes()).is_some())
    }

    /// Returns whether the filter has criteria that only undeliverable messages can meet.
    pub(super) fn is_for_undeliverable(&self) -> bool {
        self.source.is_some() || self.source_kind.is_some() || self.reason.is_some()
    }

    /// Returns whether the filter selects the source and the reason of an undeliverable message.
    pub(super) fn matches_description(&self, description: &Undeliverable) -> bool {
        self.source.as_ref().is_none_or(|source| *source == description.source)
            && self.source_kind.is_none_or(|kind| kind == description.source_kind)
            && self.reason.is_none_or(|reason| reason == description.reason)
    }

    fn matches_header(&self, header: &[u8]) -> bool {
        if self.headers.is_empty() && self.properties.is_empty() {
            return true;
        }
        let Ok(properties) = Properties::parse(header) else { return false };
        let headers = properties.headers.unwrap_or_default();
        let has_headers = self.headers.iter().all(|(name, expected)| {
            let value = table::find(headers, name.as_bytes()).and_then(|field| field.to_value());
            value.is_some_and(|value| matches_glob(expected.as_bytes(), text_of(&value).as_bytes()))
        });
        has_headers
            && self.properties.iter().all(|(name, expected)| {
                let value = property(&properties, name).flatten();
                value.is_some_and(|value| matches_glob(expected.as_bytes(), &value))
            })
    }
}

/// Returns a property as text. The outer `None` means that AMQP has no such property.
fn property<'a>(properties: &Properties<'a>, name: &str) -> Option<Option<Cow<'a, [u8]>>> {
    let bytes = |value: Option<&'a [u8]>| value.map(Cow::Borrowed);
    let number = |value: Option<u64>| value.map(|value| Cow::Owned(value.to_string().into_bytes()));
    Some(match name {
        "content_type" => bytes(properties.content_type),
        "content_encoding" => bytes(properties.content_encoding),
        "delivery_mode" => number(properties.delivery_mode.map(u64::from)),
        "priority" => number(properties.priority.map(u64::from)),
        "correlation_id" => bytes(properties.correlation_id),
        "reply_to" => bytes(properties.reply_to),
        "expiration" => bytes(properties.expiration),
        "message_id" => bytes(properties.message_id),
        "timestamp" => number(properties.timestamp),
        "type" => bytes(properties.kind),
        "user_id" => bytes(properties.user_id),
        "app_id" => bytes(properties.app_id),
        "cluster_id" => bytes(properties.cluster_id),
        _ => return None,
    })
}

/// Returns a header's value as text.
fn text_of(value: &AMQPValue) -> String {
    match value {
        AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into_owned(),
        AMQPValue::ShortString(text) => text.to_string(),
        AMQPValue::Boolean(value) => value.to_string(),
        AMQPValue::ShortShortInt(value) => value.to_string(),
        AMQPValue::ShortShortUInt(value) => value.to_string(),
        AMQPValue::ShortInt(value) => value.to_string(),
        AMQPValue::ShortUInt(value) => value.to_string(),
        AMQPValue::LongInt(value) => value.to_string(),
        AMQPValue::LongUInt(value) => value.to_string(),
        AMQPValue::LongLongInt(value) => value.to_string(),
        AMQPValue::Timestamp(value) => value.to_string(),
        AMQPValue::Float(value) => value.to_string(),
        AMQPValue::Double(value) => value.to_string(),
        AMQPValue::ByteArray(bytes) => String::from_utf8_lossy(bytes.as_slice()).into_owned(),
        AMQPValue::Void => String::new(),
        other => serde_json::to_string(other).unwrap_or_default(),
    }
}

/// Matches a text against a pattern, in which `*` stands for any text. Takes linear time.
fn matches_glob(pattern: &[u8], text: &[u8]) -> bool {
    let mut parts = pattern.split(|byte| *byte == b'*');
    let Some(mut rest) = text.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some(at) = find(rest, part) else { return false };
        rest = rest.get(at + part.len()..).unwrap_or_default();
    }
    rest.ends_with(last)
}

/// Returns the first position of a text in linear time.
fn find(body: &[u8], text: &[u8]) -> Option<usize> {
    // Otherwise a long text would be prepared for every short body.
    if text.len() > body.len() { None } else { memmem::find(body, text) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use warren_protocol::properties::encode_header;

    use super::*;

    fn filter(json: &str) -> MessageFilter {
        let mut filter: MessageFilter = serde_json::from_str(json).unwrap();
        filter.prepare().unwrap();
        filter
    }

    #[test]
    fn a_message_must_match_all_criteria() {
        let mut headers = Vec::new();
        table::put_field(&mut headers, b"tenant", &AMQPValue::LongString("acme".into()));
        table::put_field(&mut headers, b"tries", &AMQPValue::LongInt(3));
        let properties = Properties {
            headers: Some(&headers),
            message_id: Some(b"m-7"),
            priority: Some(4),
            ..Properties::default()
        };
        let header = encode_header(5, &properties);
        let message = Message {
            exchange: b"orders",
            routing_key: b"order.created.eu",
            header: &header,
            body: b"hello",
            enqueued_ms: 1000,
            ..Message::default()
        };
        for (json, expected) in [
            ("{}", true),
            (r#"{"ids":[9,7]}"#, true),
            (r#"{"ids":[8]}"#, false),
            (r#"{"exchange":"orders","routing_key":"order.*.eu"}"#, true),
            (r#"{"routing_key":"order.*.us"}"#, false),
            (r#"{"headers":{"tenant":"acme","tries":"3"}}"#, true),
            (r#"{"headers":{"tenant":"*"}}"#, true),
            (r#"{"headers":{"other":"*"}}"#, false),
            (r#"{"properties":{"message_id":"m-*","priority":"4"}}"#, true),
            (r#"{"properties":{"app_id":"*"}}"#, false),
            (r#"{"text":"ell"}"#, true),
            (r#"{"text":"elo"}"#, false),
            (r#"{"since_ms":1000,"before_ms":1001}"#, true),
            (r#"{"before_ms":1000}"#, false),
        ] {
            assert_eq!(filter(json).matches(7, &message), expected, "{json}");
        }
        assert!(serde_json::from_str::<MessageFilter>(r#"{"colour":"red"}"#).is_err());
        let mut unknown: MessageFilter = serde_json::from_str(r#"{"properties":{"colour":"red"}}"#).unwrap();
        assert_eq!(unknown.prepare(), Err("messages have no property 'colour'".to_owned()));
    }

    #[test]
    fn the_size_of_a_filter_is_limited() {
        let with_text = |bytes| MessageFilter { text: Some("x".repeat(bytes)), ..MessageFilter::default() };
        assert_eq!(with_text(TEXT_BYTES_MAX).prepare(), Ok(()));
        assert!(with_text(TEXT_BYTES_MAX + 1).prepare().unwrap_err().contains("at most 65536"));
        let headers = (0..=CRITERIA_MAX).map(|number| (number.to_string(), String::new())).collect();
        let many = MessageFilter { headers, ..MessageFilter::default() }.prepare();
        assert!(many.unwrap_err().contains("at most 32"));
    }

    #[test]
    fn a_repetitive_text_is_searched_in_linear_time() {
        // Comparing the text at each position would take 1,000 times as many steps: several minutes.
        let body = vec![b'a'; 16 << 20];
        let text = format!("{}b", "a".repeat(TEXT_BYTES_MAX - 1));
        assert_eq!(find(&body, text.as_bytes()), None);
        assert!(!matches_glob(format!("*{text}*").as_bytes(), &body));
        assert!(!matches_glob(format!("{}b", "*a".repeat(TEXT_BYTES_MAX / 2)).as_bytes(), &body));
    }

    proptest! {
        #[test]
        fn a_text_is_found_at_any_position(before in "[ab]{0,9}", text in "[ab]{0,4}", behind in "[ab]{0,9}") {
            let body = format!("{before}{text}{behind}");
            prop_assert!(find(body.as_bytes(), text.as_bytes()).is_some());
            let pattern = format!("*{text}*");
            prop_assert!(matches_glob(pattern.as_bytes(), body.as_bytes()));
        }

        #[test]
        fn a_missing_text_is_not_found(body in "[ab]{0,12}", text in "[abc]{0,4}") {
            let expected = body.contains(&text);
            prop_assert_eq!(find(body.as_bytes(), text.as_bytes()).is_some(), expected);
            let pattern = format!("*{text}*");
            prop_assert_eq!(matches_glob(pattern.as_bytes(), body.as_bytes()), expected);
        }
    }
}
