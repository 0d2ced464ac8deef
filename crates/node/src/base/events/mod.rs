//! Messages that a node publishes about itself.
//!
//! - `emit`: publishes events (RabbitMQ: Event Exchange)
//! - `members`: events about cluster nodes
//! - `taps`: copies of messages for operators that watch an exchange
//! - `topology`: events about exchanges, queues, bindings, users, vhosts and policies
//! - `tracing`: vhosts whose messages are copied to their trace exchange (RabbitMQ: Firehose Tracer)

pub(crate) mod emit;
pub(crate) mod members;
pub(crate) mod taps;
pub(crate) mod topology;
pub(crate) mod tracing;

use self::tracing::TracedVhosts;
use emit::ListenerCache;

/// Says which messages about the node are wanted.
#[derive(Debug, Default)]
pub(crate) struct Events {
    listeners: ListenerCache,
    /// Vhosts with the firehose tracer enabled.
    pub(crate) tracing: TracedVhosts,
    pub(crate) taps: taps::Taps,
}
