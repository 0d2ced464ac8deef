//! The checked definition of a shovel.

use std::time::Duration;

use amq_protocol::types::{FieldTable, ShortString};
use serde_json::{Map, Value};
use warren_protocol::properties::Properties;
use warren_protocol::uri::AmqpUri;

use super::header::set_property;
use super::keys::Keys;

pub(super) const AMQP_091: &str = "amqp091";
pub(super) const DEFAULT_PREFETCH: u16 = 1000;
pub(super) const DEFAULT_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The values of a definition, with defaults.
#[derive(Debug, Default)]
pub struct ShovelSettings {
    /// Has either a queue or an exchange.
    pub source: ShovelEnd,
    /// Has a queue, an exchange, or neither.
    pub destination: ShovelEnd,
    /// Empty if the source chooses it.
    pub consumer_tag: ShortString,
    pub consumer_arguments: FieldTable,
    /// 0 means no limit.
    pub prefetch: u16,
    pub delete_after: DeleteAfter,
    /// Shovels with the same name share their connections.
    pub connection_name: Option<ShortString>,
    /// Whether messages are forwarded only while the destination queue has consumers with free prefetch.
    pub is_on_demand: bool,
    /// Zero means that the shovel does not reconnect.
    pub reconnect_delay: Duration,
    pub(super) publish_properties: Map<String, Value>,
    pub(super) adds_forward_headers: bool,
    pub(super) adds_timestamp: bool,
    /// Whether messages that the destination exchange routes nowhere are acknowledged.
    pub(super) drops_unroutable: bool,
}

/// The source or destination of a shovel.
#[derive(Debug, Default)]
pub struct ShovelEnd {
    /// `amqp091` or `local`.
    pub protocol: &'static str,
    /// Alternative addresses; at least one.
    pub uris: Vec<AmqpUri>,
    /// See [`ParameterSpec::owner`](super::ParameterSpec::owner).
    pub owner: Option<String>,
    pub queue: Option<ShortString>,
    pub queue_arguments: FieldTable,
    /// Whether a missing queue is declared without the flag `durable`.
    pub is_transient: bool,
    /// Whether a missing queue is an error. Otherwise it is declared.
    pub is_predeclared: bool,
    pub exchange: Option<ShortString>,
    pub exchange_key: Option<ShortString>,
}

/// The number of messages after which a shovel deletes itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeleteAfter {
    #[default]
    Never,
    /// The messages that are ready when the shovel connects.
    QueueLength,
    Count(u64),
}

impl ShovelSettings {
    /// Checks a definition.
    ///
    /// # Errors
    /// Describes the first invalid value.
    pub fn parse(definition: &Value) -> Result<Self, String> {
        let mut keys = Keys::of_shovel(definition)?;
        let ack_mode = keys.ack_mode()?;
        let count = |value: &Value| u16::try_from(value.as_u64()?).ok();
        let source = ShovelEnd::parse(&mut keys, "src")?;
        let settings = Self {
            drops_unroutable: keys
                .take("dest-drop-unroutable", "boolean", Value::as_bool)?
                .unwrap_or_else(|| source.queue.is_none()),
            source,
            destination: ShovelEnd::parse(&mut keys, "dest")?,
            consumer_tag: keys.name("src-consumer-name")?.unwrap_or_default(),
            consumer_arguments: keys.table("src-consumer-args")?,
            prefetch: keys
                .take("src-prefetch-count", "a number up to 65535", count)?
                .unwrap_or(DEFAULT_PREFETCH),
            delete_after: delete_after(&mut keys)?,
            connection_name: keys.name("connection-name")?,
            is_on_demand: keys.flag("dest-on-demand")?,
            reconnect_delay: keys.seconds("reconnect-delay")?.unwrap_or(DEFAULT_RECONNECT_DELAY),
            publish_properties: publish_properties(&mut keys)?,
            adds_forward_headers: keys.flag("dest-add-forward-headers")?,
            adds_timestamp: keys.flag("dest-add-timestamp-header")?,
        };
        if settings.source.queue.is_none() && settings.source.exchange.is_none() {
            return Err("Must specify 'src-exchange' or 'src-queue'".to_owned());
        }
        if ack_mode == Some("no-ack") && matches!(settings.delete_after, DeleteAfter::Count(_)) {
            return Err("Cannot specify 'no-ack' and numerical 'delete-after'".to_owned());
        }
        if settings.is_on_demand && settings.destination.queue.is_none() {
            return Err("Must specify 'dest-queue' with 'dest-on-demand'".to_owned());
        }
        keys.finish().map(|()| settings)
    }
}

impl ShovelEnd {
    fn parse(keys: &mut Keys, prefix: &str) -> Result<Self, String> {
        let key = |name: &str| format!("{prefix}-{name}");
        let mut end = Self {
            protocol: keys.choice(&key("protocol"), &["amqp091", "local", "amqp10"])?.unwrap_or(AMQP_091),
            uris: keys.uris(&key("uri"), "/")?,
            owner: None,
            is_transient: false,
            queue: keys.name(&key("queue"))?,
            queue_arguments: keys.table(&key("queue-args"))?,
            is_predeclared: keys.flag(&key("predeclared"))?,
            exchange: keys.name(&key("exchange"))?,
            exchange_key: keys.name(&key("exchange-key"))?,
        };
        if end.protocol == "amqp10" {
            return Err(format!(
                "{prefix}-protocol amqp10 (AMQP 1.0) is not supported: use amqp091 or local"
            ));
        }
        if end.queue.is_some() && end.exchange.is_some() {
            return Err(format!("Cannot specify '{prefix}-exchange' and '{prefix}-queue'"));
        }
        if end.protocol == "local" {
            end.uris.iter_mut().for_each(AmqpUri::remove_address);
        }
        Ok(end)
    }

    /// Returns vhost and name of the queue if it is on this broker.
    #[must_use]
    pub fn local_queue(&self) -> Option<(&str, &str)> {
        let uri = self.uris.first().filter(|uri| uri.address().is_none())?;
        Some((uri.vhost(), self.queue.as_ref()?.as_str()))
    }

    /// Returns queue, exchange and key as far as they are set, each with its key in a definition without the prefix.
    pub fn names(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all =
            [("queue", &self.queue), ("exchange", &self.exchange), ("exchange-key", &self.exchange_key)];
        all.into_iter().filter_map(|(key, name)| Some((key, name.as_ref()?.as_str())))
    }
}

fn delete_after(keys: &mut Keys) -> Result<DeleteAfter, String> {
    let expected = r#"a number greater than or equal to 0, "never" or "queue-length""#;
    let convert = |value: &Value| match value.as_str() {
        Some("never") => Some(DeleteAfter::Never),
        Some("queue-length") => Some(DeleteAfter::QueueLength),
        _ => value.as_u64().map(DeleteAfter::Count),
    };
    Ok(keys.take("src-delete-after", expected, convert)?.unwrap_or(DeleteAfter::Never))
}

fn publish_properties(keys: &mut Keys) -> Result<Map<String, Value>, String> {
    let convert = |value: &Value| match value {
        Value::Object(all) => {
            all.iter().try_for_each(|(name, value)| set_property(&mut Properties::default(), name, value))?;
            Some(all.clone())
        }
        // RabbitMQ exports an empty object as an empty list.
        _ => value.as_array()?.is_empty().then(Map::new),
    };
    keys.take("dest-publish-properties", "an object with message properties", convert)
        .map(Option::unwrap_or_default)
}
