//! Notifications that the broker has stopped reading publishes (RabbitMQ: Blocked Connection Notifications).

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, Blocked, Unblocked};
use amq_protocol::types::ShortString;

use super::Connection;
use crate::protocol::outbound::Outbound;

impl Connection {
    /// Sends `connection.blocked` if the client supports it. Returns whether it was sent.
    pub fn send_blocked(&self, reason: &str, out: &mut Outbound) -> bool {
        if !self.has_capability("connection.blocked") {
            return false;
        }
        let reason = ShortString::try_new(reason).unwrap_or_default();
        out.method(0, &AMQPClass::Connection(AMQPMethod::Blocked(Blocked { reason })));
        true
    }

    /// Sends `connection.unblocked` to a client that received `connection.blocked`.
    pub fn send_unblocked(&self, out: &mut Outbound) {
        out.method(0, &AMQPClass::Connection(AMQPMethod::Unblocked(Unblocked {})));
    }
}
