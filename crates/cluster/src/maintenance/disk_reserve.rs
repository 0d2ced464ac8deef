//! Keeps space in the data directory with which the node can start on a full disk.
//!
//! A start needs a new log segment. It may also write each message of the log to the cold store: during the replay if the
//! memory is full, and otherwise in the checkpoint without which consuming or purging frees no space. Other programs do
//! not respect the alarm, so the file `RESERVE` occupies that room, and a start on a full disk deletes it. A running node
//! never does, because the other program would take that space too.

use std::io;
use std::path::PathBuf;

use warren_config::Config;
use warren_platform::fs::{self, Existing};
use warren_storage::ColdOptions;

use warren_node::base::resources::machine;
use warren_node::base::resources::message_budget::MessageBudget;

/// The reserve is created when the disk comes this close to its alarm. Roomy disks, such as those of tests, do without.
const DISTANCE_BYTES_MAX: u64 = 2 << 30;
/// Room for RocksDB's own files and for the small files of the data directory.
const MARGIN_BYTES: u64 = 8 << 20;

fn path(config: &Config) -> PathBuf {
    config.node.data_dir.join("RESERVE")
}

/// Returns the most that a checkpoint writes for a log of this size: the messages in memory, and RocksDB's buffers.
pub(super) fn checkpoint_bytes(budget: &MessageBudget, log_bytes: u64) -> u64 {
    let buffer_bytes = ColdOptions::default().write_buffer_bytes as u64;
    log_bytes.min(budget.bytes() as u64 / 2 * 3 + buffer_bytes)
}

/// Returns the free space that a start with a log of this size needs.
pub fn needed_bytes(config: &Config, log_bytes: u64) -> u64 {
    config.storage.segment_bytes + log_bytes + MARGIN_BYTES
}

/// Returns the size of the log's files.
pub fn log_bytes(config: &Config) -> u64 {
    let segments = fs::read_dir(config.node.data_dir.join("log")).into_iter().flatten().flatten();
    segments.filter_map(|segment| segment.metadata().ok()).map(|file| file.len()).sum()
}

/// Returns the size of the reserve.
pub fn reserved_bytes(config: &Config) -> u64 {
    fs::metadata(path(config)).map_or(0, |file| file.len())
}

/// Deletes the reserve, if there is one. Returns whether there was.
pub fn release(config: &Config) -> bool {
    fs::remove_file(path(config)).is_ok()
}

/// Deletes the reserve if a start would lack room. Must precede the writes of a start.
pub fn release_if_needed(config: &Config) {
    let free_bytes = machine::free_bytes(&config.node.data_dir).unwrap_or(u64::MAX);
    if free_bytes < needed_bytes(config, log_bytes(config)) && release(config) {
        tracing::warn!(
            free_bytes,
            "the disk is full: deleted the file RESERVE so that the node can start; consume, purge or \
             delete queues, or free other space on the disk"
        );
    }
}

/// Whether a disk with this much free space above its alarm needs the reserve.
pub(super) fn is_due(spare_bytes: u64) -> bool {
    spare_bytes <= DISTANCE_BYTES_MAX
}

/// Creates the reserve, or enlarges it. It takes at most half of the space above the alarm, so that a small disk
/// remains usable. The log exceeds `storage.log_bytes_max` while a checkpoint runs or a group needs old entries, so its
/// present size `log_bytes` counts too.
///
/// # Errors
/// If the file system cannot allocate the space.
pub(super) fn maintain(config: &Config, spare_bytes: u64, log_bytes: u64) -> io::Result<()> {
    let present_bytes = reserved_bytes(config);
    let wanted_bytes = needed_bytes(config, log_bytes.max(config.storage.log_bytes_max));
    let bytes = wanted_bytes.min(u64::midpoint(spare_bytes, present_bytes));
    if bytes < present_bytes + MARGIN_BYTES {
        return Ok(());
    }
    let file = fs::open_private(path(config), Existing::Keep)?;
    Ok(fs::allocate(&file, bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_a_log_that_exceeds_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::load(None).unwrap();
        config.node.data_dir = dir.path().to_owned();
        (config.storage.segment_bytes, config.storage.log_bytes_max) = (1 << 20, 2 << 20);
        let reserved_mib = |spare_mib: u64, log_mib: u64| {
            maintain(&config, spare_mib << 20, log_mib << 20).unwrap();
            fs::metadata(path(&config)).unwrap().len() >> 20
        };
        assert_eq!(reserved_mib(100, 0), 11);
        assert_eq!(reserved_mib(29, 20), 20, "half of the space stays usable");
        assert_eq!(reserved_mib(100, 20), 29);
    }
}
