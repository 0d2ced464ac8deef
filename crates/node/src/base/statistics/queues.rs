//! Asks the shards and groups of this node for the statistics of their queues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use warren_core::broker::ids::{Home, QueueId};
use warren_core::broker::topology::QueueEntry;

use super::{QueueStats, TotalsByType};
use crate::base::current_topology::CurrentTopology;
use crate::base::inputs::{QueueStatsReplyTo, QueueStatsRequest, ShardInput};
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::statistics::Statistics;

/// Queues per request, so that a shard or group can do other work in between.
const QUEUES_PER_REQUEST: usize = 512;

/// Timeout for local shards and groups. They always answer, but may be slow on a busy machine.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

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
    with_consumers: bool,
    reply_to: impl Fn(oneshot::Sender<T>) -> QueueStatsReplyTo,
    mut visit: impl FnMut(T),
) {
    let mut remaining: Vec<_> =
        owners.iter().map(|(owner, ids)| (*owner, ids.chunks(QUEUES_PER_REQUEST))).collect();
    while !remaining.is_empty() {
        let mut pending = Vec::new();
        remaining.retain_mut(|(owner, chunks)| {
            let Some(chunk) = chunks.next() else { return false };
            let (reply, answer) = oneshot::channel();
            let request =
                QueueStatsRequest { queues: chunk.to_vec(), with_consumers, reply: reply_to(reply) };
            send(mailboxes, *owner, request);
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
pub(crate) async fn own_queue_stats(
    mailboxes: &QueueMailboxes,
    statistics: &Statistics,
    queues: &[Arc<QueueEntry>],
    with_consumers: bool,
) -> Vec<QueueStats> {
    let (owners, mut stats) = (by_owner(mailboxes, queues.iter()), Vec::new());
    query_owners(mailboxes, &owners, with_consumers, QueueStatsReplyTo::PerQueue, |more| stats.extend(more))
        .await;
    let histories = statistics.histories();
    for queue in &mut stats {
        queue.rates = histories.queue_rates(queue.id);
    }
    stats
}

/// Returns the stored bytes of those `queues` that this node leads.
pub(crate) async fn own_stored_bytes(
    mailboxes: &QueueMailboxes,
    queues: &[Arc<QueueEntry>],
) -> Vec<(QueueId, u64)> {
    let (owners, mut sizes) = (by_owner(mailboxes, queues.iter()), Vec::new());
    query_owners(mailboxes, &owners, false, QueueStatsReplyTo::StoredBytes, |more| sizes.extend(more)).await;
    sizes
}

/// Returns totals of all queues that this node leads. Passes the statistics of those that have consumers or have had
/// messages to `visit`, in batches.
pub(crate) async fn own_queue_totals(
    current_topology: &CurrentTopology,
    queues: &QueueMailboxes,
    statistics: &Statistics,
    mut visit: impl FnMut(&[QueueStats]),
) -> TotalsByType {
    let owners = by_owner(queues, current_topology.snapshot().named_queues());
    let mut totals = TotalsByType::default();
    let add = |(sums, used): (TotalsByType, Vec<QueueStats>)| {
        totals.iter_mut().zip(&sums).for_each(|(total, sum)| total.merge(sum));
        visit(&used);
    };
    query_owners(queues, &owners, false, QueueStatsReplyTo::Totals, add).await;
    for (total, (counts, flow)) in totals.iter_mut().zip(statistics.deleted_queue_counts()) {
        total.counts.add(&counts);
        total.flow.add(&flow);
    }
    totals
}
