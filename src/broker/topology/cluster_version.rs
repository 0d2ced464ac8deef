//! The cluster version, and the version at which each queue was declared.

use super::{Change, Outcome, Row, Topology};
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
}

impl Topology {
    /// Returns the version of the formats that all nodes use.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.versions.of_queue(QueueId(u64::MAX))
    }

    pub(super) fn raise_cluster_version(&mut self, version: ClusterVersion) -> Outcome {
        if version <= self.cluster_version() {
            return Outcome::default();
        }
        self.versions.0.push((version, self.next_queue_id()));
        Outcome { changes: self.versions.row().map(Change::Put).into_iter().collect(), ..Outcome::default() }
    }
}
