//! Asks the shards and groups of this node for the statistics of their queues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use warren_broker::ids::{Home, QueueId};
use warren_broker::maps::{Map, Set};
use warren_broker::topology::QueueEntry;

use super::{QueueStats, QueueTotals, TotalsByType};
use crate::base::current_topology::CurrentTopology;
use crate::base::inputs::{QueueStatsRequest, ShardInput};
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::statistics::Statistics;

/// Queues per request, so that a shard or group can do other work in between.
pub(crate) const QUEUES_PER_REQUEST: usize = 512;

/// Timeout for local shards and groups. They always answer, but may be slow on a busy machine.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A task that follows the changes of all queues. Shards keep a list of changed queues for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observer {
    /// Any request that needs only the totals.
    Totals,
    Sampler,
    Findings,
}

impl Observer {
    pub(crate) const COUNT: usize = 3;
}

/// The reply to [`QueueStatsRequest::Changes`].
#[derive(Debug)]
pub struct QueueChanges {
    /// Empty for [`Observer::Totals`].
    pub changed: Vec<QueueStats>,
    /// The number of changed queues that did not fit into this reply.
    pub remaining: usize,
    pub(crate) totals: Option<ShardTotals>,
}

#[derive(Debug, Default)]
pub(crate) struct ShardTotals {
    /// By vhost and index of the queue type.
    pub(crate) groups: Vec<(Arc<str>, usize, QueueTotals)>,
    /// Only for [`Observer::Findings`].
    pub(crate) unconsumed: Vec<UnconsumedQueue>,
}

/// A queue whose messages wait because it has no consumer. That deserves a finding although nothing changes.
#[derive(Clone, Copy, Debug)]
pub struct UnconsumedQueue {
    pub id: QueueId,
    /// The number of ready and delayed messages.
    pub waiting: u64,
    pub ready_bytes: u64,
    pub oldest_ms: Option<u64>,
    pub had_consumer: bool,
}

/// The totals of all queues that this node leads.
#[derive(Debug, Default)]
pub struct OwnTotals {
    /// Their counters include the queues that were deleted.
    pub by_type: TotalsByType,
    pub by_vhost: Map<Arc<str>, QueueTotals>,
    /// Only for [`Observer::Findings`].
    pub unconsumed: Vec<UnconsumedQueue>,
}

impl OwnTotals {
    /// Whether an observer that remembers something about this number of queues should forget those that it does not
    /// watch. It never learns that a quiet queue was deleted or has another leader now.
    pub fn are_mostly_gone(&self, remembered: usize) -> bool {
        remembered as u64 > 2 * self.by_type.iter().map(|totals| totals.queues).sum::<u64>() + 1000
    }
}

/// Task of this node that holds queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QueueOwner {
    Shard(u16),
    Group(u16),
}

type QueuesByOwner = BTreeMap<QueueOwner, Vec<QueueId>>;

/// Returns the queues that this node may lead, sorted by ID. Shards find them faster in this order.
fn by_owner<'q>(
    mailboxes: &QueueMailboxes,
    queues: impl Iterator<Item = &'q Arc<QueueEntry>>,
) -> QueuesByOwner {
    let mut owners = QueuesByOwner::new();
    for queue in queues {
        let owner = match queue.home {
            Home::Node(home) if home == mailboxes.own_node() => QueueOwner::Shard(queue.shard),
            Home::Node(_) => continue,
            Home::Group(group) => QueueOwner::Group(group),
        };
        owners.entry(owner).or_default().push(queue.id);
    }
    owners.values_mut().for_each(|ids| ids.sort_unstable());
    owners
}

fn send(queues: &QueueMailboxes, owner: QueueOwner, request: QueueStatsRequest) {
    match owner {
        QueueOwner::Shard(shard) => {
            if let Some(shard) = queues.local().get(usize::from(shard)) {
                shard.push(ShardInput::Statistics(Box::new(request)));
            }
        }
        QueueOwner::Group(group) => {
            queues.tell_led_group(group, ShardInput::Statistics(Box::new(request)));
        }
    }
}

/// Queries all local shards and groups at the same time, each in several requests, and passes the answers to `visit`.
/// Those that time out or no longer hold the queues are omitted.
async fn query_owners<T>(
    mailboxes: &QueueMailboxes,
    owners: &QueuesByOwner,
    request: impl Fn(Vec<QueueId>, oneshot::Sender<T>) -> QueueStatsRequest,
    mut visit: impl FnMut(T),
) {
    let mut remaining: Vec<_> =
        owners.iter().map(|(owner, ids)| (*owner, ids.chunks(QUEUES_PER_REQUEST))).collect();
    while !remaining.is_empty() {
        let mut pending = Vec::new();
        remaining.retain_mut(|(owner, chunks)| {
            let Some(chunk) = chunks.next() else { return false };
            let (reply, answer) = oneshot::channel();
            send(mailboxes, *owner, request(chunk.to_vec(), reply));
            pending.push((*owner, answer));
            true
        });
        // Each round has its own deadline. Otherwise one silent owner would use up the time of all others.
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        for (owner, answer) in pending {
            match timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => visit(answer),
                Ok(Err(_)) | Err(_) => remaining.retain(|(unresponsive, _)| *unresponsive != owner),
            }
        }
    }
}

/// Returns statistics of those `queues` that this node leads.
pub async fn own_queue_stats(
    mailboxes: &QueueMailboxes,
    statistics: &Statistics,
    queues: &[Arc<QueueEntry>],
    with_consumers: bool,
) -> Vec<QueueStats> {
    let (owners, mut stats) = (by_owner(mailboxes, queues.iter()), Vec::new());
    let request = |queues, reply| QueueStatsRequest::PerQueue { queues, with_consumers, reply };
    query_owners(mailboxes, &owners, request, |more| stats.extend(more)).await;
    let histories = statistics.histories();
    for queue in &mut stats {
        queue.rates = histories.queue_rates(queue.id);
    }
    stats
}

/// Returns the stored bytes of those `queues` that this node leads.
pub async fn own_stored_bytes(mailboxes: &QueueMailboxes, queues: &[Arc<QueueEntry>]) -> Vec<(QueueId, u64)> {
    let (owners, mut sizes) = (by_owner(mailboxes, queues.iter()), Vec::new());
    let request = |queues, reply| QueueStatsRequest::StoredBytes { queues, reply };
    query_owners(mailboxes, &owners, request, |more| sizes.extend(more)).await;
    sizes
}

/// Returns the totals of all queues that this node leads.
pub async fn own_queue_totals(mailboxes: &QueueMailboxes, statistics: &Statistics) -> OwnTotals {
    query_changes(mailboxes, statistics, Observer::Totals, drop).await
}

/// Like [`own_queue_totals`], and passes statistics to `visit` in batches: those of the queues that have changed since the
/// observer's last call, and those of the `watched` queues that this node still leads.
pub async fn observe_own_queues(
    current_topology: &CurrentTopology,
    mailboxes: &QueueMailboxes,
    statistics: &Statistics,
    observer: Observer,
    mut watched: Set<QueueId>,
    mut visit: impl FnMut(Vec<QueueStats>),
) -> OwnTotals {
    let mut seen = Set::default();
    let totals = query_changes(mailboxes, statistics, observer, |mut changed| {
        // A busy queue can change again while the others are read.
        changed.retain(|queue| seen.insert(QueueId(queue.id)));
        visit(changed);
    });
    let totals = totals.await;
    watched.retain(|id| !seen.contains(id));
    let topology = current_topology.snapshot();
    let owners = by_owner(
        mailboxes,
        watched.iter().filter_map(|id| topology.queue_by_id(*id)).filter(|it| it.is_named()),
    );
    drop(topology);
    let request = |queues, reply| QueueStatsRequest::PerQueue { queues, with_consumers: false, reply };
    query_owners(mailboxes, &owners, request, visit).await;
    totals
}

/// Asks all local shards and groups for their changes. Those that time out or are not led by this node are omitted.
async fn query_changes(
    mailboxes: &QueueMailboxes,
    statistics: &Statistics,
    observer: Observer,
    mut visit: impl FnMut(Vec<QueueStats>),
) -> OwnTotals {
    let (layout, mut totals) = (mailboxes.layout(), OwnTotals::default());
    let all = (0..layout.shards).map(QueueOwner::Shard).chain((1..=layout.groups).map(QueueOwner::Group));
    // With the number of queues that are still to be read. It only falls, so that the loop ends although queues keep changing.
    let mut owners: Vec<_> = all.map(|owner| (owner, usize::MAX)).collect();
    while !owners.is_empty() {
        let ask = |(owner, left)| {
            let (reply, answer) = oneshot::channel();
            let is_last = left <= QUEUES_PER_REQUEST;
            send(mailboxes, owner, QueueStatsRequest::Changes { observer, is_last, reply });
            (owner, left, answer)
        };
        let pending: Vec<_> = owners.drain(..).map(ask).collect();
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        for (owner, left, answer) in pending {
            let Ok(Ok(changes)) = timeout_at(deadline, answer).await else { continue };
            visit(changes.changed);
            let Some(ShardTotals { groups, unconsumed }) = changes.totals else {
                owners.push((owner, changes.remaining.min(left - QUEUES_PER_REQUEST)));
                continue;
            };
            totals.unconsumed.extend(unconsumed);
            for (vhost, type_index, sums) in groups {
                totals.by_type[type_index].merge(&sums);
                totals.by_vhost.entry(vhost).or_default().merge(&sums);
            }
        }
    }
    for (total, (counts, flow)) in totals.by_type.iter_mut().zip(statistics.deleted_queue_counts()) {
        total.counts.add(&counts);
        total.flow.add(&flow);
    }
    totals
}
