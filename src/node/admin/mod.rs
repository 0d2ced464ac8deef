//! Functions for operators, and the interface for the HTTP API.
//!
//! - `control`: the interface for the HTTP API
//! - `message_jobs`: publish, fetch, search, move, copy and delete messages
//! - `statistics`: metrics, rates and histories
//! - `events`, `logging`: events, and the log
//! - `testing`: the clock, resets and alarms of a temporary broker

pub(crate) mod control;
pub(crate) mod events;
pub(crate) mod logging;
pub(crate) mod message_jobs;
pub mod statistics;
pub(crate) mod testing;

use std::sync::{Arc, OnceLock};

use super::containment::StoppedParts;
use events::emit::ListenerCache;
use events::tracing::TracedVhosts;
use logging::Logging;
use message_jobs::jobs::MessageJobs;
use testing::TestLocks;

/// The tools that operators have switched on or started.
#[derive(Debug, Default)]
pub(crate) struct Admin {
    /// Whether events are published.
    pub(crate) event_listeners: ListenerCache,
    /// Log filters of the process, if it has set them.
    pub(crate) logging: OnceLock<Arc<Logging>>,
    /// Vhosts with the firehose tracer enabled.
    pub(crate) tracing: TracedVhosts,
    /// Jobs that move, copy or delete messages.
    pub(crate) message_jobs: MessageJobs,
    /// Queues, groups and tasks that need an operator.
    pub(crate) stopped: StoppedParts,
    pub(crate) testing: TestLocks,
}
