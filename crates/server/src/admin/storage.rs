//! The task that completes the storage quotas of this node, see `crates/node/src/base/resources/quotas.rs`.
//!
//! In each round a node measures the queues that it leads, keeps the result for the other nodes, and asks for theirs. It
//! does nothing for a vhost that has neither the limit `max-stored-bytes` nor an at-least-once queue.
//!
//! Sizes are remembered by home, not by node. A group that has no leader for a moment, or a node that is down, therefore
//! keeps its last size, and a group with a new leader is not counted twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use warren_broker::ids::{Home, QueueId};
use warren_broker::maps::Map;
use warren_broker::queue::Usage;
use warren_broker::role::QueueRole;
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::ObjectName;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::node_requests::Request;
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::resources::Resources;
use warren_node::base::resources::quotas::charged_queue;
use warren_node::base::shared::Shared;
use warren_node::base::statistics::queues::{ANSWER_TIMEOUT, own_queue_stats, own_stored_bytes};
use warren_platform::sync::lock;

use super::Admin;
use super::messages::at_least_once::waiting_count::WaitingCount;
use super::messages::queue_access::QueueAccess;

const INTERVAL: Duration = Duration::from_secs(1);
/// A pause is this many times as long as the measurement, so that very many queues cost little.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The measurements of one node. Times are those of its steady clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StorageReport {
    /// When the report was handed out.
    now_ms: u64,
    /// By vhost and home.
    stored_bytes: Vec<(String, Home, u64)>,
    waiting: Vec<WaitingReport>,
}

/// The messages in one at-least-once queue, by their source queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct WaitingReport {
    queue: QueueId,
    counted_ms: u64,
    sources: Vec<(Option<String>, Usage)>,
}

/// Asks for the last measurements of a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetStorageReport;

impl Request for GetStorageReport {
    const NAME: &'static str = "statistics.storage";
    type Response = StorageReport;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        own_report(admin)
    }
}

/// Returns the last measurements of this node.
fn own_report(admin: &Admin) -> StorageReport {
    StorageReport { now_ms: admin.shared.clock.steady_ms(), ..lock(&admin.storage_report).clone() }
}

/// Runs until the node stops.
pub(crate) async fn run(admin: Arc<Admin>) {
    let work = async {
        let mut memory = Memory::default();
        loop {
            let pause = memory.round(&admin).await.saturating_mul(PAUSE_FACTOR).clamp(INTERVAL, PAUSE_MAX);
            let _ = timeout(
                pause.saturating_sub(INTERVAL) + admin.shared.clock.until_next(INTERVAL),
                admin.shared.resources.storage.limit_changed.notified(),
            )
            .await;
        }
    };
    tokio::select! {
        biased;
        () = admin.shared.shutdown.begun() => {}
        () = work => {}
    }
}

/// The state that lasts from one round to the next.
#[derive(Default)]
struct Memory {
    /// The last known size of each vhost in each home.
    stored_bytes: BTreeMap<(String, Home), u64>,
    /// For the at-least-once queues that this node leads.
    counts: BTreeMap<QueueId, WaitingCount>,
}

/// The queues that a round measures.
#[derive(Default)]
struct Queues {
    limited_vhosts: BTreeSet<Arc<str>>,
    /// All queues of these vhosts, sorted by ID.
    limited: Vec<Arc<QueueEntry>>,
    at_least_once: Vec<Arc<QueueEntry>>,
}

impl Queues {
    fn find(clock: &Clock, current_topology: &CurrentTopology, resources: &Resources) -> Self {
        let (topology, quotas, mut found) =
            (current_topology.snapshot(), &resources.storage, Self::default());
        // A snapshot replaces the topology without the effects of single commands.
        quotas.set_limits(&topology);
        for vhost in topology.vhosts() {
            let quota = quotas.of(&vhost);
            match topology.vhost_queue(&vhost, QueueRole::AtLeastOnce) {
                Some(queue) => found.at_least_once.push(Arc::clone(queue)),
                // A vhost with this name may have had such a queue.
                None => quota.set_waiting(&Map::default(), clock.steady_ms()),
            }
            found.limited_vhosts.extend(quota.limit_bytes().map(|_| vhost));
        }
        if !found.limited_vhosts.is_empty() {
            found.limited = topology.all_queues();
            found.limited.retain(|queue| found.limited_vhosts.contains(&queue.vhost));
        }
        found
    }
}

impl Memory {
    /// Brings the quotas up to date. Returns the time that the measurements of this node have taken.
    async fn round(&mut self, admin: &Admin) -> Duration {
        let (shared, started) = (&admin.shared, Instant::now());
        let queues = Queues::find(&shared.clock, &shared.current_topology, &shared.resources);
        let stored_bytes = measure(&shared.queues, &queues.limited).await;
        let waiting = self.count(shared, &queues.at_least_once).await;
        *lock(&admin.storage_report) = StorageReport { now_ms: 0, stored_bytes, waiting };
        let (elapsed, own) = (started.elapsed(), own_report(admin));

        let is_needed = !queues.limited.is_empty() || !queues.at_least_once.is_empty();
        let mut others: Vec<StorageReport> = Vec::new();
        if is_needed {
            let responses = shared.ask_all(&GetStorageReport).await;
            others.extend(responses.into_iter().filter_map(|(_, report)| report.ok()));
        }
        self.apply_stored_bytes(&shared.queues, &shared.resources, &queues, &own, &others);
        apply_waiting(&shared.current_topology, &shared.resources, &queues.at_least_once, &own, &others);
        elapsed
    }

    async fn count(&mut self, shared: &Arc<Shared>, queues: &[Arc<QueueEntry>]) -> Vec<WaitingReport> {
        let (mut before, asked_ms) = (std::mem::take(&mut self.counts), shared.clock.steady_ms());
        let entries: Map<_, _> = queues.iter().map(|entry| (entry.id, entry)).collect();
        let mut reports = Vec::new();
        for stats in own_queue_stats(&shared.queues, &shared.statistics, queues, false).await {
            let Some(entry) = entries.get(&QueueId(stats.id)) else { continue };
            let mut count = before.remove(&entry.id).unwrap_or_default();
            let queue = QueueAccess::new(&shared.queues, Arc::clone(entry));
            // After a failure the last count applies, and the next round continues.
            let _ = timeout(
                ANSWER_TIMEOUT,
                count.step(&shared.clock, &shared.current_topology, queue, &stats, asked_ms),
            )
            .await;
            reports.extend(count.latest.clone().map(|(sources, counted_ms)| WaitingReport {
                queue: entry.id,
                counted_ms,
                sources: sources.into_iter().collect(),
            }));
            self.counts.insert(entry.id, count);
        }
        reports
    }

    fn apply_stored_bytes(
        &mut self,
        mailboxes: &QueueMailboxes,
        resources: &Resources,
        queues: &Queues,
        own: &StorageReport,
        others: &[StorageReport],
    ) {
        for (vhost, home, bytes) in others.iter().chain([own]).flat_map(|report| &report.stored_bytes) {
            self.stored_bytes.insert((vhost.clone(), *home), *bytes);
        }
        let used: BTreeSet<_> = queues.limited.iter().map(|queue| (&*queue.vhost, queue.home)).collect();
        self.stored_bytes.retain(|(vhost, home), _| used.contains(&(vhost.as_str(), *home)));
        // The shards of this node have charged these already.
        let here: BTreeSet<_> = own.stored_bytes.iter().map(|(vhost, home, _)| (vhost, *home)).collect();
        let mut elsewhere = BTreeMap::<&str, u64>::new();
        for ((vhost, home), bytes) in &self.stored_bytes {
            if !here.contains(&(vhost, *home)) && *home != Home::Node(mailboxes.own_node()) {
                *elsewhere.entry(vhost).or_default() += bytes;
            }
        }
        for vhost in &queues.limited_vhosts {
            resources.storage.of(vhost).set_elsewhere_bytes(elsewhere.get(&**vhost).copied().unwrap_or(0));
        }
    }
}

/// Returns the size of those `queues` that this node leads, by vhost and home. They must be sorted by ID.
async fn measure(mailboxes: &QueueMailboxes, queues: &[Arc<QueueEntry>]) -> Vec<(String, Home, u64)> {
    let mut sums = BTreeMap::<(&str, Home), u64>::new();
    for (id, bytes) in own_stored_bytes(mailboxes, queues).await {
        if let Ok(at) = queues.binary_search_by_key(&id, |queue| queue.id) {
            *sums.entry((&queues[at].vhost, queues[at].home)).or_default() += bytes;
        }
    }
    sums.into_iter().map(|((vhost, home), bytes)| (vhost.to_owned(), home, bytes)).collect()
}

/// Passes the newest count of each at-least-once queue to its quota. After an election two nodes may report one.
fn apply_waiting(
    current_topology: &CurrentTopology,
    resources: &Resources,
    queues: &[Arc<QueueEntry>],
    own: &StorageReport,
    others: &[StorageReport],
) {
    let mut newest = Map::<QueueId, (u64, &WaitingReport)>::default();
    for report in others.iter().chain([own]) {
        for waiting in &report.waiting {
            let age_ms = report.now_ms.saturating_sub(waiting.counted_ms);
            if newest.get(&waiting.queue).is_none_or(|(known_ms, _)| age_ms < *known_ms) {
                newest.insert(waiting.queue, (age_ms, waiting));
            }
        }
    }
    for queue in queues {
        let Some((age_ms, waiting)) = newest.get(&queue.id) else { continue };
        let (topology, mut counted) = (current_topology.snapshot(), Map::<_, Usage>::default());
        for (source, usage) in &waiting.sources {
            let charged = source
                .as_ref()
                .and_then(|name| charged_queue(&topology, &queue.vhost, &ObjectName::queue(name)));
            let sum = counted.entry(charged).or_default();
            *sum = sum.plus(*usage);
        }
        resources.storage.of(&queue.vhost).set_waiting(&counted, own.now_ms.saturating_sub(*age_ms));
    }
}
