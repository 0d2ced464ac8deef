//! Messages that move between queues or brokers.

mod message_jobs;
mod migration;
pub(crate) mod shovels;
