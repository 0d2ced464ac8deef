//! Arguments of message groups and tenants. Both divide the messages of a queue by a header or a property.

use std::borrow::Cow;

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::properties::Properties;
use warren_protocol::{properties, table};

use super::settings::MergedArguments;
use super::text;
use super::validate::invalid_argument;
use crate::batch::Message;

pub(super) const PROPERTIES: &[&str] = &["routing_key", "user_id", "app_id", "correlation_id"];

/// Longer values are cut where they serve as names.
const NAME_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySettings {
    pub key: MessageKey,
    /// Maximum number of unacknowledged messages with one key; 0 means no limit.
    pub unacked_max: u32,
}

/// The part of a message that identifies its group or tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageKey {
    Header(Box<str>),
    RoutingKey,
    UserId,
    AppId,
    CorrelationId,
}

/// Values are compared with their type, but integers of all widths are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum KeyValue<'a> {
    Integer(i64),
    /// Type code and content.
    Other(u8, &'a [u8]),
}

impl MessageKey {
    /// Returns `None` if the value is missing or void.
    #[inline]
    pub(crate) fn value<'a>(&self, message: &Message<'a>) -> Option<KeyValue<'a>> {
        let properties = || Properties::parse(message.header).ok();
        let text = match self {
            Self::Header(name) => {
                let field = table::find(properties::headers(message.header), name.as_bytes())?;
                let other = KeyValue::Other(field.kind, field.as_bytes().unwrap_or(field.value));
                return (field.kind != b'V').then(|| field.as_i64().map_or(other, KeyValue::Integer));
            }
            Self::RoutingKey => message.routing_key,
            Self::UserId => properties()?.user_id?,
            Self::AppId => properties()?.app_id?,
            Self::CorrelationId => properties()?.correlation_id?,
        };
        Some(KeyValue::Other(b'S', text))
    }

    /// Returns the value as text; empty if there is none.
    #[inline]
    #[must_use]
    pub fn name<'a>(&self, message: &Message<'a>) -> Cow<'a, [u8]> {
        match self.value(message) {
            Some(KeyValue::Integer(number)) => number.to_string().into_bytes().into(),
            Some(KeyValue::Other(_, text)) => text.get(..NAME_BYTES_MAX).unwrap_or(text).into(),
            None => Cow::Borrowed(&[]),
        }
    }
}

/// The names of the arguments of one feature.
pub(super) struct KeyArguments {
    header: &'static str,
    property: &'static str,
    unacked_max: &'static str,
    unacked_default: u32,
}

pub(super) const GROUPS: KeyArguments = KeyArguments {
    header: "x-message-group-header",
    property: "x-message-group-property",
    unacked_max: "x-message-group-max-unacked",
    unacked_default: 1,
};

pub(super) const TENANTS: KeyArguments = KeyArguments {
    header: "x-tenant-header",
    property: "x-tenant-property",
    unacked_max: "x-tenant-max-unacked",
    unacked_default: 0,
};

impl KeyArguments {
    /// A key in the arguments takes precedence over one in the policy. So does `x-max-priority`.
    pub(super) fn read(&self, merged: &MergedArguments<'_>) -> Option<KeySettings> {
        let key_in = |table, prefix| {
            let value = |name: &str| text(table, name.strip_prefix(prefix)?);
            Some(match (value(self.header), value(self.property).as_deref()) {
                (Some(header), _) => MessageKey::Header(header.into()),
                (None, Some("routing_key")) => MessageKey::RoutingKey,
                (None, Some("user_id")) => MessageKey::UserId,
                (None, Some("app_id")) => MessageKey::AppId,
                (None, Some("correlation_id")) => MessageKey::CorrelationId,
                (None, _) => return None,
            })
        };
        let key = key_in(merged.arguments, "").or_else(|| key_in(merged.policy, "x-"))?;
        let unacked_max = merged.minimum(self.unacked_max).and_then(|max| u32::try_from(max).ok());
        let settings = KeySettings { key, unacked_max: unacked_max.unwrap_or(self.unacked_default) };
        (!merged.arguments.contains_key("x-max-priority")).then_some(settings)
    }
}

/// Checks the arguments that depend on each other.
pub(super) fn check(arguments: &FieldTable, queue: &str) -> Result<(), AmqpError> {
    let has = |name: &&str| arguments.contains_key(name);
    for names in [GROUPS, TENANTS] {
        let mut exclusive = [names.header, names.property, "x-max-priority"].into_iter().filter(has);
        if let (Some(one), Some(other)) = (exclusive.next(), exclusive.next()) {
            return Err(precondition_failed(format!("{one} and {other} are mutually exclusive")));
        }
        if has(&names.unacked_max) && !has(&names.header) && !has(&names.property) {
            let reason = format!("it needs {} or {}", names.header, names.property);
            return Err(invalid_argument(names.unacked_max, queue, &reason));
        }
    }
    Ok(())
}
