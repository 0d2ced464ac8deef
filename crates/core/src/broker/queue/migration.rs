//! Migration: a queue that replaces another one and receives its messages as dead letters.
//!
//! The migrated messages use separate lanes, which precede those for newly published messages of the same
//! priority. So they are delivered first, whenever they arrive. Until the migration is complete, only
//! migrated messages are delivered.

/// Maximum priority of queues that can be migrated, because each priority needs two lanes.
pub const MIGRATED_PRIORITY_MAX: u8 = u8::MAX / 2;
/// Distinguishes the lanes of migrated messages.
pub(super) const MIGRATED_LANE: u8 = 1;

/// Progress of a migration from another queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MigrationState {
    /// The queue does not replace another one.
    #[default]
    None,
    /// Messages that arrive as dead letters come from the predecessor.
    InProgress,
    /// All messages of the predecessor have arrived.
    Complete,
}
