//! Messages that move between queues or brokers.

mod federation;
mod message_jobs;
mod migration;
pub(crate) mod shovels;
