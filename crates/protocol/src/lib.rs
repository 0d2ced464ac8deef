//! AMQP 0-9-1: parses the bytes of clients, runs the connection's state machine, and encodes the answers. No
//! I/O and no clock.
//!
//! - `wire`, `table`, `properties`: data types, which are read in place and kept unchanged
//! - `json`: conversion between argument tables and JSON
//! - `frame`, `method`, `method_writer`, `fast_path`, `frame_templates`, `content`: frames, methods, and publishes assembled
//!   from frames
//! - `inbound`: from the bytes of a socket to [`inbound::Input`]; `outbound`: from answers and deliveries to
//!   bytes
//! - `unframed`: the same checks for messages that arrive over HTTP or in a file
//! - `connection`: the state machine of one connection, with `negotiation`, `sasl` and `heartbeat`
//! - `error`, `reply_code`: errors sent to clients
//! - `translation`: the contract with the translators of other protocols
//! - `uri`, `server_frames`: addresses and output of other brokers, for shovels
//!
//! A length that a peer only announces never allocates more than eight times the received bytes, or 64 KiB.
//! The depth of a table is checked before recursive code reads it.

pub mod connection;
mod content;
pub mod error;
mod fast_path;
pub mod frame;
pub mod frame_templates;
mod heartbeat;
pub mod inbound;
pub mod json;
pub mod method;
mod method_writer;
pub mod negotiation;
pub mod outbound;
pub mod properties;
pub mod reply_code;
pub mod sasl;
pub mod server_frames;
pub mod table;
#[cfg(test)]
mod tests;
pub mod translation;
pub mod unframed;
pub mod uri;
pub mod wire;
