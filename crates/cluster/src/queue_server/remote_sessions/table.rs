//! Replicated progress of the sessions with a group. A record in the log contains the progress of one or more
//! nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_broker::codec;
use warren_broker::ids::NodeId;
use warren_broker::named::Failure;

use crate::queue_requests::SessionId;

const VERSION: u8 = 1;

/// Positions of messages in a batch, as (first, count).
pub(crate) type BatchRanges = Vec<(u32, u32)>;

/// Progress of each node's session. A new session replaces the previous one, whose process has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionTable(BTreeMap<NodeId, SessionRecord>);

/// Progress of a session that the group has logged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub(crate) session: SessionId,
    /// All requests up to this number were executed.
    pub(crate) last_number: u64,
    /// The session knows the results of all requests below this number.
    pub(crate) completed_below: u64,
    /// Rejected messages of requests from `completed_below` on. A repeated request must get the same result.
    pub(crate) rejected: BTreeMap<u64, BatchRanges>,
    /// The mandatory publishes from `completed_below` on that must be returned.
    pub(crate) failures: BTreeMap<u64, Failure>,
    /// The attempt since which no leader has taken the session's deliveries back; `None` if it has no valid ones.
    pub(crate) holds_since: Option<u64>,
}

impl SessionTable {
    /// Applies a progress record. Returns `None` if it is invalid; part of it may have been applied then.
    pub fn apply(&mut self, mut rows: &[u8]) -> Option<()> {
        while !rows.is_empty() {
            let (node, row) = codec::decode_first(VERSION, &mut rows).ok()?;
            self.merge(node, row);
        }
        Some(())
    }

    fn merge(&mut self, node: NodeId, row: SessionRecord) {
        let known = self.0.entry(node).or_default();
        if known.session != row.session {
            *known = row;
            return;
        }
        known.last_number = known.last_number.max(row.last_number);
        known.completed_below = known.completed_below.max(row.completed_below);
        known.holds_since = row.holds_since;
        known.failures.extend(row.failures);
        known.failures = known.failures.split_off(&known.completed_below);
        known.rejected.extend(row.rejected);
        known.rejected = known.rejected.split_off(&known.completed_below);
    }

    /// Returns the sessions that may have deliveries.
    pub(super) fn holders(&self) -> impl Iterator<Item = (NodeId, &SessionRecord)> {
        self.0.iter().filter(|(_, row)| row.holds_since.is_some()).map(|(node, row)| (*node, row))
    }

    /// Returns the progress of a session.
    pub(super) fn record(&self, node: NodeId, session: SessionId) -> Option<&SessionRecord> {
        self.0.get(&node).filter(|row| row.session == session)
    }
}

impl SessionRecord {
    /// Appends the progress of a node's session to a record.
    pub(super) fn encode(&self, node: NodeId, rows: &mut Vec<u8>) {
        codec::append(rows, VERSION, &(node, self));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(session: u64, last_number: u64, completed_below: u64, with_rejections: &[u64]) -> SessionRecord {
        let rejected = with_rejections.iter().map(|number| (*number, vec![(0, 1), (5, 2)])).collect();
        let failures = [(last_number, Failure::NoHalfMessage)].into();
        SessionRecord { session, last_number, completed_below, rejected, failures, holds_since: Some(2) }
    }

    fn mark(node: NodeId, row: &SessionRecord) -> Vec<u8> {
        let mut bytes = Vec::new();
        row.encode(node, &mut bytes);
        bytes
    }

    #[test]
    fn incomplete_records_are_rejected() {
        let mut table = SessionTable::default();
        let marks = [mark(3, &row(7, 9, 4, &[5, 8])), mark(1, &row(2, 1, 1, &[]))].concat();
        table.apply(&marks).unwrap();
        assert_eq!((table.record(3, 7), table.0.len()), (Some(&row(7, 9, 4, &[5, 8])), 2));
        for cut in 1..marks.len() {
            let whole = mark(3, &row(7, 9, 4, &[5, 8])).len();
            assert_eq!(SessionTable::default().apply(&marks[..cut]).is_some(), cut == whole, "{cut}");
        }
    }

    #[test]
    fn rejections_are_removed_once_the_session_knows_them() {
        let mut table = SessionTable::default();
        table.apply(&mark(3, &row(7, 9, 4, &[5, 8]))).unwrap();
        table.apply(&mark(3, &row(7, 8, 6, &[]))).unwrap();
        let known = table.record(3, 7).unwrap();
        assert_eq!((known.last_number, known.completed_below), (9, 6));
        assert_eq!(known.rejected.keys().copied().collect::<Vec<_>>(), [8]);
    }

    #[test]
    fn a_new_run_of_a_node_replaces_its_previous_session() {
        let mut table = SessionTable::default();
        table.apply(&mark(3, &row(7, 9, 4, &[5]))).unwrap();
        table.apply(&mark(3, &row(8, 1, 1, &[]))).unwrap();
        assert_eq!(table.record(3, 7), None);
        assert_eq!(table.record(3, 8), Some(&row(8, 1, 1, &[])));
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = SessionTable::default().apply(&bytes);
        }
    }

    #[test]
    fn the_format_is_unchanged() {
        warren_test_support::golden::check(
            "remote-session",
            warren_broker::versions::supported(),
            Just(row(7, 9, 4, &[5, 8])),
            |row| mark(3, row),
            |bytes| {
                let mut table = SessionTable::default();
                table.apply(bytes)?;
                table.record(3, 7).cloned()
            },
        );
    }
}
