//! Messages that a node publishes about itself.
//!
//! - `emit`: publishes events (RabbitMQ: Event Exchange)
//! - `members`: events about cluster nodes
//! - `taps`: copies of messages for operators that watch an exchange
//! - `topology`: events about exchanges, queues, bindings, users, vhosts and policies
//! - `tracing`: vhosts whose messages are copied to their trace exchange (RabbitMQ: Firehose Tracer)

pub mod emit;
pub mod members;
pub mod taps;
pub mod topology;
pub mod tracing;

use std::sync::Arc;

use warren_config::Config;

use self::tracing::TracedVhosts;
use super::clock::Clock;
use super::current_topology::CurrentTopology;
use super::queue_mailboxes::QueueMailboxes;
use super::resources::Resources;
use emit::ListenerCache;

/// Publishes messages about the node, and knows which of them are wanted.
#[derive(Debug)]
pub struct Events {
    listeners: ListenerCache,
    /// Vhosts with the firehose tracer enabled.
    pub tracing: TracedVhosts,
    pub taps: taps::Taps,
    config: Arc<Config>,
    clock: Clock,
    current_topology: Arc<CurrentTopology>,
    queues: Arc<QueueMailboxes>,
    resources: Arc<Resources>,
}

impl Events {
    pub(super) fn new(
        config: &Arc<Config>,
        clock: &Clock,
        current_topology: &Arc<CurrentTopology>,
        queues: &Arc<QueueMailboxes>,
        resources: &Arc<Resources>,
    ) -> Self {
        Self {
            listeners: ListenerCache::default(),
            tracing: TracedVhosts::default(),
            taps: taps::Taps::default(),
            config: Arc::clone(config),
            clock: clock.clone(),
            current_topology: Arc::clone(current_topology),
            queues: Arc::clone(queues),
            resources: Arc::clone(resources),
        }
    }
}
