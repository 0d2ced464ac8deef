//! The ports for clients, and the settings of the protocols besides AMQP.

use std::net::SocketAddr;

use warren_protocol::translation::TopicMapping;

use super::section::{BIND_ADDRESS, SHORT_STRING, Section, TextForm};
use super::{Config, ConfigError};

/// The protocol that a port serves. Both versions of AMQP share their ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortProtocol {
    Amqp,
    Stomp,
    Mqtt,
}

impl PortProtocol {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Amqp => "AMQP 0-9-1",
            Self::Stomp => "STOMP",
            Self::Mqtt => "MQTT",
        }
    }
}

/// One kind of port for clients.
#[derive(Debug, PartialEq, Eq)]
pub struct Port {
    /// The key with its address.
    pub setting: &'static str,
    /// RabbitMQ's name for such a listener.
    pub name: &'static str,
    pub protocol: PortProtocol,
}

impl Port {
    /// The ports besides those of AMQP. All are closed by default.
    pub const OPTIONAL: &[Self] = &[
        Self { setting: "stomp.bind", name: "stomp", protocol: PortProtocol::Stomp },
        Self { setting: "stomp.tls_bind", name: "stomp/ssl", protocol: PortProtocol::Stomp },
        Self { setting: "stomp.websocket_bind", name: "http/web-stomp", protocol: PortProtocol::Stomp },
        Self { setting: "stomp.websocket_tls_bind", name: "https/web-stomp", protocol: PortProtocol::Stomp },
        Self { setting: "mqtt.bind", name: "mqtt", protocol: PortProtocol::Mqtt },
        Self { setting: "mqtt.tls_bind", name: "mqtt/ssl", protocol: PortProtocol::Mqtt },
        Self { setting: "mqtt.websocket_bind", name: "http/web-mqtt", protocol: PortProtocol::Mqtt },
        Self { setting: "mqtt.websocket_tls_bind", name: "https/web-mqtt", protocol: PortProtocol::Mqtt },
    ];
    const MAIN: Self = Self { setting: "listener.bind", name: "amqp", protocol: PortProtocol::Amqp };
    const ADDITIONAL: Self = Self { setting: "listener.additional_binds", ..Self::MAIN };
    const TLS: Self = Self { setting: "tls.bind", name: "amqp/ssl", ..Self::MAIN };

    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.setting.contains("tls")
    }

    #[must_use]
    pub fn is_websocket(&self) -> bool {
        self.setting.contains("websocket")
    }

    /// Returns the optional ports that have an address.
    pub(super) fn read_optional(root: &Section<'_>) -> Result<Vec<(&'static Self, SocketAddr)>, ConfigError> {
        let mut open = Vec::new();
        for port in Self::OPTIONAL {
            let (table, key) = port.setting.split_once('.').expect("all settings are in a table");
            open.extend(root.table(table).parse_optional(key, &BIND_ADDRESS)?.map(|address| (port, address)));
        }
        Ok(open)
    }
}

impl Config {
    /// Returns all ports for clients, beginning with `listener.bind`. The node replaces each address by the bound one, which
    /// differs if the system has chosen the port.
    pub fn client_ports(&mut self) -> impl Iterator<Item = (&'static Port, &mut SocketAddr)> {
        let additional =
            self.listener.additional_binds.iter_mut().map(|address| (&Port::ADDITIONAL, address));
        let tls = self.tls.as_mut().and_then(|tls| Some((&Port::TLS, tls.bind.as_mut()?)));
        let optional = self.protocols.ports.iter_mut().map(|(port, address)| (*port, address));
        [(&Port::MAIN, &mut self.listener.bind)].into_iter().chain(additional).chain(tls).chain(optional)
    }
}

/// The protocols besides AMQP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocols {
    /// The open ports among [`Port::OPTIONAL`].
    ports: Vec<(&'static Port, SocketAddr)>,
    pub stomp: Stomp,
    pub mqtt: Mqtt,
}

impl Protocols {
    pub(super) fn read(root: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            ports: Port::read_optional(root)?,
            stomp: Stomp::read(&root.table("stomp"))?,
            mqtt: Mqtt::read(&root.table("mqtt"))?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stomp {
    /// The vhost of clients that send no header `host`.
    pub default_vhost: String,
    /// Maximum size of a frame from a client.
    pub frame_bytes_max: usize,
}

impl Stomp {
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            default_vhost: section.parse("default_vhost", &SHORT_STRING)?,
            frame_bytes_max: section.number("frame_bytes_max", 8192..=512 << 20)?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mqtt {
    /// The vhost of clients whose user name has none.
    pub vhost: String,
    pub exchange: String,
    /// Maximum number of unacknowledged messages of a client.
    pub prefetch: u16,
    pub session_expiry_s_max: u32,
    pub topic_mapping: TopicMapping,
}

const TOPIC_MAPPING: TextForm<TopicMapping> = TextForm {
    allowed: "\"exact\" or \"rabbitmq\"",
    parse: |text| match text {
        "exact" => Some(TopicMapping::Exact),
        "rabbitmq" => Some(TopicMapping::RabbitMq),
        _ => None,
    },
};

impl Mqtt {
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            vhost: section.parse("vhost", &SHORT_STRING)?,
            exchange: section.parse("exchange", &SHORT_STRING)?,
            prefetch: section.number("prefetch", 1..=65_535)?,
            session_expiry_s_max: section.number("session_expiry_s_max", 0..=315_360_000)?,
            topic_mapping: section.parse("topic_mapping", &TOPIC_MAPPING)?,
        })
    }
}
