//! Cluster versions: which formats nodes use on disk and between each other. A single node has one too.
//!
//! A release supports its own version and the one before, so that nodes can be upgraded one at a time. A feature that
//! changes a format stays off until the cluster version has been raised. See `docs/internals/formats.md`.

use crate::protocol::error::{AmqpError, precondition_failed};

/// Counts from 1.
pub type ClusterVersion = u16;

/// The version of data and nodes that name none.
pub const FIRST: ClusterVersion = 1;
/// Quorum queues that are declared from this version on have priorities.
pub const QUORUM_PRIORITIES: ClusterVersion = 2;
/// Shovels can be stored from this version on.
pub const SHOVELS: ClusterVersion = 2;

/// Queues have tables, which streams, producer sequences, tenants, named delayed messages and transactional messages
/// need. Message groups and traces came with them.
pub const QUEUE_TABLES: ClusterVersion = 2;

/// Exchanges with deduplication or recent history work in clusters.
pub const REPLICATED_EXCHANGES: ClusterVersion = 2;

/// Transfers from a group to other queues name the term of its leader.
pub const NAMED_LEADERS: ClusterVersion = 2;

/// The cold store compresses chunks itself.
pub const COMPRESSED_CHUNKS: ClusterVersion = 2;

/// Migrations to replicated queues carry requeue counts, IDs and producers, and any number of priorities.
pub const FULL_MIGRATION: ClusterVersion = 2;

/// The newest version that this release supports.
pub const NEWEST: ClusterVersion = 2;
/// The oldest version that this release supports.
pub const OLDEST: ClusterVersion = NEWEST - 1;

/// The release that introduced each version.
const RELEASES: [&str; NEWEST as usize] = ["0.1.0-dev", "0.1.0"];

/// Returns whether a release whose newest version is `newest` supports `version`.
#[must_use]
pub fn supports(newest: ClusterVersion, version: ClusterVersion) -> bool {
    matches!(newest.checked_sub(version), Some(0 | 1))
}

/// Returns the release that introduced a version, or `None` if it is later than this one.
#[must_use]
pub fn release_of(version: ClusterVersion) -> Option<&'static str> {
    RELEASES.get(usize::from(version.checked_sub(FIRST)?)).copied()
}

/// Returns [`FIRST`], for `#[serde(default)]`.
#[must_use]
pub fn first() -> ClusterVersion {
    FIRST
}

/// Checks that a feature can be used in a cluster of this version.
///
/// # Errors
/// 406 while the version is lower than `needed`.
pub fn require(version: ClusterVersion, needed: ClusterVersion, feature: &str) -> Result<(), AmqpError> {
    if version >= needed {
        return Ok(());
    }
    let text =
        format!("{feature} needs cluster version {needed}: upgrade all nodes and finalize the upgrade");
    Err(precondition_failed(text))
}
