//! The protocols of clients.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientProtocol {
    Amqp091,
    Amqp10,
    Stomp,
    Mqtt311,
    Mqtt50,
}

impl ClientProtocol {
    pub const ALL: [Self; 5] = [Self::Amqp091, Self::Amqp10, Self::Stomp, Self::Mqtt311, Self::Mqtt50];

    #[must_use]
    pub fn is_mqtt(self) -> bool {
        matches!(self, Self::Mqtt311 | Self::Mqtt50)
    }

    /// Returns the name that RabbitMQ shows for a connection. A negotiated version may follow it.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.names().0
    }

    /// Returns the value of the label `protocol` in RabbitMQ's metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.names().1
    }

    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Amqp091 => ("AMQP 0-9-1", "amqp091"),
            Self::Amqp10 => ("AMQP 1-0", "amqp10"),
            Self::Stomp => ("STOMP", "stomp"),
            Self::Mqtt311 => ("MQTT", "mqtt311"),
            Self::Mqtt50 => ("MQTT", "mqtt50"),
        }
    }
}
