//! Startup, shutdown, crashes, damage and backups.

mod backup;
mod backup_files;
mod crash_recovery;
mod damage_limits;
pub(crate) mod damaged_files;
mod panics;
mod quorum_storage;
pub(crate) mod startup;
mod transactions;
mod untrusted_files;
mod upgrades;
