//! The statistics that the rules for findings read. All times are those of the node's clock.

use std::sync::Arc;

use warren_core::broker::exit::Exit;
use warren_core::broker::maps::Map;
use warren_core::broker::queue::{ConsumerId, FeatureStats, Obstacles};
use warren_core::broker::topology::QueueEntry;
use warren_core::broker::undeliverable::Reason;

use crate::admin::messages::undeliverable::UndeliverableGroup;
use crate::base::statistics::episodes::{Episode, Habits};
use crate::base::statistics::registry::ExchangeKey;
use crate::base::statistics::{ConsumerDetails, NodeStats, QueueStats, RecentKeys};
use crate::base::tls::ExpiringCertificate;
use crate::cluster::manager::cluster_status::ClusterStatus;
use crate::shovels::status::ShovelStatus;

#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) now_ms: u64,
    pub(super) node: NodeStats,
    /// `None` on a single node.
    pub(super) cluster: Option<ClusterStatus>,
    pub(super) certificates: Vec<ExpiringCertificate>,
    /// The queues that this node leads and that have messages or features, sorted by ID. Those with the half messages of
    /// exchanges are included.
    pub(super) queues: Vec<SurveyedQueue>,
    /// The consumers of all nodes that the statistics of these queues mention.
    pub(super) consumers: Map<ConsumerId, ConsumerDetails>,
    /// The consumers on this node that have arguments.
    pub(super) own_consumers: Vec<ConsumerDetails>,
    pub(super) unroutable: Vec<(ExchangeKey, RecentKeys, Episode)>,
    pub(super) undeliverable: Vec<(Arc<QueueEntry>, UndeliverableGroup)>,
    /// The shovels on this node, each with the number of messages that it had forwarded some seconds ago.
    pub(super) shovels: Vec<(ShovelStatus, Option<u64>)>,
    pub(super) habits: Habits,
}

#[derive(Debug)]
pub(super) struct SurveyedQueue {
    pub(super) entry: Arc<QueueEntry>,
    pub(super) stats: QueueStats,
    /// The last few samples, ten seconds apart, the oldest first. Most queues have none while no message is ready.
    pub(super) samples: Vec<BacklogSample>,
}

impl SurveyedQueue {
    pub(super) fn obstacles(&self) -> Option<&Obstacles> {
        self.stats.obstacles.as_deref()
    }

    pub(super) fn features(&self) -> Option<&FeatureStats> {
        self.stats.features.as_deref()
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BacklogSample {
    pub(super) at_ms: u64,
    pub(super) ready: u64,
    pub(super) bytes: u64,
    /// Counters of the messages that have entered, and of the requests with `basic.get`.
    pub(super) entered: u64,
    pub(super) gets: u64,
    /// Counters of the messages that have expired without a dead-letter exchange, and of dead letters without a target.
    pub(super) expired: u64,
    pub(super) unrouted: u64,
}

impl BacklogSample {
    pub(super) fn of(stats: &QueueStats, at_ms: u64) -> Self {
        let gets = stats.counts.get + stats.counts.get_no_ack;
        Self {
            at_ms,
            ready: stats.ready,
            bytes: stats.ready_bytes,
            entered: stats.flow.entered(),
            gets,
            expired: stats.flow.count(Exit::Expired),
            unrouted: unrouted(stats),
        }
    }
}

/// Returns the number of dead letters that have matched no binding.
pub(super) fn unrouted(stats: &QueueStats) -> u64 {
    stats.flow.count(Exit::Undeliverable(Reason::NoRoute))
}
