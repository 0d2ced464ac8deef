//! Messages that move between queues or brokers.

mod failing_sources;
mod federation;
mod message_jobs;
mod migration;
pub(crate) mod shovels;
