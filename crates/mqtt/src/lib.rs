//! MQTT 3.1, 3.1.1 and 5.0 as a [translator](warren_protocol::translation) to AMQP 0-9-1. The OASIS standard and Mosquitto
//! decide the behaviour, and RabbitMQ the mapping to exchanges; `docs/guides/mqtt.md` has the details. Section numbers refer
//! to the standard for 5.0.
//!
//! | MQTT | AMQP 0-9-1 |
//! |---|---|
//! | `CONNECT` | the handshake, one channel in confirm mode, and a typed request for the session |
//! | subscription | a typed request that binds a queue, and a consumer of that queue |
//! | `PUBLISH` and `PUBACK` | a publish and its confirm, or a delivery and its acknowledgement |
//! | retained message | a publish with a mark, and a typed request that reads it |
//!
//! Whatever concerns other connections or outlasts this one is left to the node: sessions, wills, retained messages, and the
//! markers of publishes with QoS 2.
//!
//! - `connection`: packets of the client and outputs of the broker enter here; `connect`: the first packet
//! - `session`: the packets after it; `publishes`: those of a publisher; `subscriptions`: filters and their retained messages
//! - `output`: writes to the client, within its limit of unacknowledged messages
//! - `message`: conversion of messages and topics in both directions
//! - `codec`, `error`: packets and properties, reason codes

mod codec;
mod connect;
mod connection;
mod error;
mod message;
mod output;
mod publishes;
mod session;
mod subscriptions;
#[cfg(test)]
mod tests;

pub use connection::Connection;
use warren_protocol::connection::Limits;
use warren_protocol::translation::TopicMapping;

/// The only channel. Each error of the broker closes it, and with it the connection.
const CHANNEL: u16 = 1;

/// The settings of the broker that a connection needs.
#[derive(Debug)]
pub struct Settings {
    /// The limits of the connection task.
    pub limits: Limits,
    /// The ID for a client that has none. It must be random.
    pub spare_client_id: String,
    /// The vhost of a client whose user name has none.
    pub vhost: String,
    pub exchange: String,
    /// The limit of unacknowledged messages.
    pub prefetch: u16,
    pub session_expiry_s_max: u32,
    pub topic_mapping: TopicMapping,
}
