//! The group's row in the cold store.

use serde::{Deserialize, Serialize};
use warren_broker::codec;

use crate::queue_server::remote_sessions::SessionTable;

/// Key of the group's row.
pub const STATE_ROW: &str = "state";
/// Key of the marker that exists while the replica is incomplete.
pub const RESTORING_ROW: &str = "restoring";

const VERSION: u8 = 1;

/// Replicated state of a group, apart from its queues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRow {
    /// Index of the last entry whose effects are in the store.
    pub applied: u64,
    /// Metadata index that must be applied before the queues can be loaded.
    pub metadata_index: u64,
    pub table: SessionTable,
}

impl GroupRow {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(VERSION, self)
    }

    /// Returns `None` if the row is malformed.
    pub fn decode(row: &[u8]) -> Option<Self> {
        codec::decode(VERSION, row).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip() {
        let row = GroupRow { applied: 7, metadata_index: 9, table: SessionTable::default() };
        let written = row.encode();
        assert_eq!(GroupRow::decode(&written), Some(row));
        for cut in 0..written.len() {
            assert_eq!(GroupRow::decode(&written[..cut]), None);
        }
    }
}
