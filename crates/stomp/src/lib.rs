//! STOMP 1.0 to 1.2 as a [translator](warren_protocol::translation) to AMQP 0-9-1. The behaviour is that of RabbitMQ 4.2;
//! `docs/guides/stomp.md` has the details.
//!
//! | STOMP | AMQP 0-9-1 |
//! |---|---|
//! | `CONNECT` | the handshake, and one channel in confirm mode |
//! | `SEND` and its `RECEIPT` | a publish and its confirm |
//! | `SUBSCRIBE` | a consumer, often with a queue and a binding |
//! | `MESSAGE`, `ACK`, `NACK` | a delivery and its settlement |
//! | a transaction | nothing: its frames wait here |
//!
//! Everything uses the one channel, which each error of the broker closes. A worker may send a result and acknowledge its job
//! without waiting in between. With a channel for each, the job would be acknowledged although its result was refused.
//!
//! - `connection`: the login; frames of the client and outputs of the broker enter here
//! - `session`: the commands after the login; `subscriptions`, `transactions`: their state
//! - `replies`: writes to the client, and keeps receipts in order
//! - `message`: conversion of messages in both directions; `declarations`: the headers that describe queues and consumers
//! - `unsupported`: the headers that are refused
//! - `frame`, `destination`, `error`: what their names say

mod connection;
mod declarations;
mod destination;
mod error;
mod frame;
mod message;
mod replies;
mod session;
mod subscriptions;
#[cfg(test)]
mod tests;
mod transactions;
mod unsupported;

use amq_protocol::types::AMQPValue;
pub use connection::Connection;
pub use frame::output_length;
use warren_protocol::connection::Limits;

/// The channel for all frames of the client.
const CHANNEL: u16 = 1;
/// Cleans up after an error has closed [`CHANNEL`]. Its answers are ignored, so that the client gets the original error.
const CLEANUP_CHANNEL: u16 = 2;

/// The settings of the broker that a connection needs.
#[derive(Debug)]
pub struct Settings {
    /// The limits of the connection task.
    pub limits: Limits,
    /// Identifies the connection, and is the source of its queue names. It must be random, and contain no `@`.
    pub session: String,
    /// The vhost of a client that names none.
    pub default_vhost: String,
    pub frame_bytes_max: usize,
    /// The limit for all open transactions together.
    pub transaction_bytes_max: usize,
    /// Converts a header to a queue argument, if there is one with its name.
    pub queue_argument: fn(&str, &str) -> Option<AMQPValue>,
}
