//! The cluster version, and the version at which each queue was declared.

use super::{Change, Command, Outcome, Row, Topology};
use crate::broker::arguments::{CHECK_QUEUE, newer_argument};
use crate::broker::ids::QueueId;
use crate::broker::versions::{self, ClusterVersion};
use crate::protocol::error::AmqpError;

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

    /// Refuses a declaration with an argument that older nodes would accept and ignore. This cannot be part of
    /// applying the command, which must have the same result on all nodes.
    ///
    /// # Errors
    /// 406 with the version that the argument needs.
    pub fn check_arguments_known(&self, command: &Command) -> Result<(), AmqpError> {
        let version = self.cluster_version();
        let newer = match command {
            Command::DeclareQueue { arguments, passive: false, .. } => newer_argument(arguments, version),
            Command::DeclareExchange { arguments, passive: false, .. }
                if arguments.contains_key(CHECK_QUEUE) =>
            {
                Some((CHECK_QUEUE, versions::QUEUE_TABLES))
            }
            _ => None,
        };
        newer.map_or(Ok(()), |(name, needed)| versions::require(version, needed, name))
    }

    pub(super) fn raise_cluster_version(&mut self, version: ClusterVersion) -> Outcome {
        if version <= self.cluster_version() {
            return Outcome::default();
        }
        self.versions.0.push((version, self.next_queue_id()));
        Outcome { changes: self.versions.row().map(Change::Put).into_iter().collect(), ..Outcome::default() }
    }
}
