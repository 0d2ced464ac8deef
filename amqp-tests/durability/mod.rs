//! Startup, shutdown, crashes, damage and backups.

mod backup;
mod backup_files;
mod crash_recovery;
mod damage_limits;
pub(crate) mod damaged_files;
mod dead_letter_kills;
mod message_jobs_kills;
mod panics;
mod quorum_storage;
pub(crate) mod startup;
mod transaction_kills;
mod upgrades;
