//! AMQP 1.0 as a [translator](warren_protocol::translation) to AMQP 0-9-1. The behaviour is that of RabbitMQ 4.2;
//! `docs/reference/amqp-1.0.md` has the details. Section numbers refer to the OASIS standard.
//!
//! | AMQP 1.0 | AMQP 0-9-1 |
//! |---|---|
//! | SASL and `open` | the handshake |
//! | session | nothing: its windows and delivery IDs stay here |
//! | link | a channel of its own, so that an error ends only this link |
//! | `transfer` and `disposition` | a publish and its confirm, or a delivery and its settlement |
//! | link credit | a typed request that reaches the queue |
//!
//! - `connection`, `handshake`: frames of the client and outputs of the broker enter here
//! - `session`: passes them to its links; `transport`: the windows of a session, and what waits for them
//! - `links`: attach and detach, publishers and consumers; `channels`: which link has which channel
//! - `management`: declarations through the address `/management`
//! - `message`: conversion of messages in both directions
//! - `codec`, `address`, `error`: types and frames, addresses, error conditions

mod address;
mod channels;
mod codec;
mod connection;
mod context;
mod error;
mod handshake;
mod links;
mod management;
mod message;
mod session;
#[cfg(test)]
mod tests;
mod transport;

pub use connection::Connection;
pub use handshake::is_protocol_header;
