//! The cluster version, and the version at which each queue was declared.

use super::{Change, Outcome, Row};

use crate::broker::ids::QueueId;
use crate::broker::versions::{self, ClusterVersion};

/// Each raise of the version, with the ID of the first queue that was declared after it.
#[derive(Debug, Default)]
pub(super) struct VersionHistory(Vec<(ClusterVersion, QueueId)>);

impl VersionHistory {
    pub(super) fn restore(raises: Vec<(ClusterVersion, QueueId)>) -> Self {
        Self(raises)
    }

    /// Returns `None` before the first raise, because releases with the first version cannot read this row.
    pub(super) fn row(&self) -> Option<Row> {
        (!self.0.is_empty()).then(|| Row::ClusterVersions(self.0.clone()))
    }

    /// Returns the version at which a queue was declared.
    pub(super) fn of_queue(&self, id: QueueId) -> ClusterVersion {
        self.0.iter().rfind(|(_, first)| *first <= id).map_or(versions::FIRST, |(version, _)| *version)
    }

    pub(super) fn current(&self) -> ClusterVersion {
        self.of_queue(QueueId(u64::MAX))
    }

    /// Raises the version for all queues from `next_queue` on. Never lowers it.
    pub(super) fn raise(&mut self, version: ClusterVersion, next_queue: QueueId) -> Outcome {
        if version <= self.current() {
            return Outcome::default();
        }
        self.0.push((version, next_queue));
        Outcome::of(self.row().map(Change::Put))
    }
}
