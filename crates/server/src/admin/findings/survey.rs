//! The statistics that the rules for findings read. All times are those of the node's clock.

use std::sync::Arc;

use warren_broker::exit::Exit;
use warren_broker::maps::Map;
use warren_broker::queue::{ConsumerId, FeatureStats, Obstacles};
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::Reason;
use warren_cluster::manager::cluster_status::ClusterStatus;
use warren_node::base::statistics::declarations::OutdatedClients;
use warren_node::base::statistics::episodes::{Episode, Habits};
use warren_node::base::statistics::queues::UnconsumedQueue;
use warren_node::base::statistics::registry::ExchangeKey;
use warren_node::base::statistics::{ConsumerDetails, FailureEntry, NodeStats, QueueStats, RecentKeys};
use warren_node::base::tls::ExpiringCertificate;

use super::leaks::Hoards;
use crate::admin::messages::undeliverable::UndeliverableGroup;
use crate::shovels::status::ShovelStatus;

#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) now_ms: u64,
    pub(super) node: NodeStats,
    /// `None` on a single node.
    pub(super) cluster: Option<ClusterStatus>,
    /// The number of files with rescued messages. They are among the damaged places of the node.
    pub(super) rescued_files: u64,
    pub(super) certificates: Vec<ExpiringCertificate>,
    /// The queues that this node leads and that have changed lately or [need watching](SurveyedQueue::needs_watching),
    /// sorted by ID. Those with the half messages of exchanges are included.
    pub(super) queues: Vec<SurveyedQueue>,
    /// All queues that this node leads and whose messages have no consumer, sorted by ID.
    pub(super) unconsumed: Vec<UnconsumedQueue>,
    /// The consumers of all nodes that the statistics of these queues mention.
    pub(super) consumers: Map<ConsumerId, ConsumerDetails>,
    /// The consumers on this node that have arguments.
    pub(super) own_consumers: Vec<ConsumerDetails>,
    pub(super) unroutable: Vec<(ExchangeKey, RecentKeys, Episode)>,
    pub(super) undeliverable: Vec<(Arc<QueueEntry>, UndeliverableGroup)>,
    /// The shovels on this node, each with the number of messages that it had forwarded some seconds ago.
    pub(super) shovels: Vec<(ShovelStatus, Option<u64>)>,
    /// The vhosts that have more federation links than they may run.
    pub(super) crowded_vhosts: Vec<String>,
    pub(super) habits: Habits,
    pub(super) outdated_clients: OutdatedClients,
    /// The recent failures of this node's clients.
    pub(super) failures: Vec<FailureEntry>,
    /// The recent timeouts of the clients of all nodes, if a queue here has returned messages.
    pub(super) timeouts: Vec<FailureEntry>,
    pub(super) hoards: Hoards,
}

#[derive(Debug)]
pub(super) struct SurveyedQueue {
    pub(super) entry: Arc<QueueEntry>,
    pub(super) stats: QueueStats,
    /// The last few samples, ten seconds apart, the oldest first. Most queues have none while they are empty.
    pub(super) samples: Vec<BacklogSample>,
}

impl SurveyedQueue {
    pub(super) fn obstacles(&self) -> Option<&Obstacles> {
        self.stats.obstacles.as_deref()
    }

    pub(super) fn features(&self) -> Option<&FeatureStats> {
        self.stats.features.as_deref()
    }

    /// Whether a rule could find something at the next examination even if the queue does not change until then: because
    /// its samples still show a change, because time passes for a consumer or a feature, or because routes may change.
    pub(super) fn needs_watching(&self) -> bool {
        let stats = &self.stats;
        let is_flat = |sample: &BacklogSample| *sample == BacklogSample::of(stats, sample.at_ms);
        needs_samples(stats) && (self.samples.is_empty() || !self.samples.iter().all(is_flat))
            || stats.unacked > 0
            || stats.head.is_delay_queue && stats.ready > 0
            || self.obstacles().is_some_and(|it| it.most_requeued.is_some())
            || self.features().is_some_and(|it| stats.messages() > 0 || it.producers.is_some())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BacklogSample {
    pub(super) at_ms: u64,
    pub(super) ready: u64,
    pub(super) bytes: u64,
    /// Counters of the messages that have entered, and of the requests with `basic.get`.
    pub(super) entered: u64,
    pub(super) gets: u64,
    /// Counters of the messages that have left before a consumer got to them, and of dead letters without a target.
    pub(super) expired: u64,
    pub(super) unrouted: u64,
    /// Counters of the messages that consumers have finished, and of those that they have rejected.
    pub(super) consumed: u64,
    pub(super) rejected: u64,
    pub(super) unacked: u64,
    /// Counter of the messages that a length limit has dropped.
    pub(super) dropped: u64,
}

impl BacklogSample {
    pub(super) fn of(stats: &QueueStats, at_ms: u64) -> Self {
        let (gets, flow) = (stats.counts.get + stats.counts.get_no_ack, &stats.flow);
        Self {
            at_ms,
            ready: stats.ready,
            bytes: stats.ready_bytes,
            entered: stats.flow.entered(),
            gets,
            expired: flow.count(Exit::Expired)
                + (flow.count(Exit::DeadLettered) + flow.count(Exit::Rejected))
                    .saturating_sub(flow.rejections()),
            consumed: flow.count(Exit::Acknowledged) + flow.count(Exit::NoAck),
            rejected: flow.rejections(),
            dropped: flow.count(Exit::DropHead),
            unacked: stats.unacked,
            unrouted: unrouted(stats),
        }
    }
}

/// Returns the number of dead letters that have reached no queue, for lack of a binding or because of a cycle.
pub(super) fn unrouted(stats: &QueueStats) -> u64 {
    [Reason::NoRoute, Reason::Cycle].map(|reason| stats.flow.count(Exit::Undeliverable(reason))).iter().sum()
}

/// Whether the rules need to know how the numbers of a queue develop.
pub(super) fn needs_samples(stats: &QueueStats) -> bool {
    let BacklogSample { expired, dropped, rejected, unrouted, .. } = BacklogSample::of(stats, 0);
    stats.messages() + expired + dropped + rejected + unrouted > 0
}
