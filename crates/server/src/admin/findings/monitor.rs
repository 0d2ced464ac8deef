//! The task that examines this node every few seconds, and whenever the findings are requested.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use warren_broker::ids::{NodeId, QueueId};
use warren_broker::maps::{Map, Set};
use warren_broker::queue::ConsumerId;
use warren_broker::role::QueueRole;
use warren_broker::shovel::ShovelId;
use warren_broker::topology::{QueueEntry, Topology};
use warren_cluster::manager::cluster_status::ClusterStatus;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::shared::Shared;
use warren_node::base::statistics::QueueStats;
use warren_node::base::statistics::failures::EPISODE_GAP_MS_MAX;
use warren_node::base::statistics::queues::{Observer, observe_own_queues, own_queue_stats};
use warren_node::base::tls::expiring_certificates;
use warren_platform::task;

use super::budget::Budgets;
use super::leaks::{self, Hoards};
use super::queues::SAMPLES;
use super::survey::{BacklogSample, Survey, SurveyedQueue, needs_samples};
use super::{Finding, Report, examine_declarations, examine_survey};
use crate::admin::Admin;
use crate::admin::collector::{consumer_details, node_stats_with};
use crate::admin::control::Control;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::queue_access::QueueAccess;
use crate::admin::messages::undeliverable::{self, UndeliverableGroup};
use crate::shovels::status::ShovelStatus;

const INTERVAL: Duration = Duration::from_secs(10);
/// For each 10,000 queues that must be read even if they have not changed, the interval grows by another ten seconds.
/// Otherwise 50,000 delay queues or unacknowledged messages would cost 3 % of a core while nothing happens.
const WATCHED_PER_INTERVAL: usize = 10_000;
/// After an examination the task rests this many times as long as it took, so that requests cannot keep it busy.
const REST_FACTOR: u32 = 4;
/// A request waits this long for a new examination, and otherwise gets the last one. Other nodes wait a second for it.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(600);
/// Most groups have a new leader this long after the link to the old one has ended.
const ELECTION_TIME: Duration = Duration::from_secs(1);
/// Certificates are reported this number of days before they expire.
const CERTIFICATE_DAYS: i64 = 14;

/// The latest findings of this node.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    is_requested: Notify,
    /// With the start of their examination.
    latest: watch::Sender<(Option<Instant>, Vec<Finding>)>,
}

impl Monitor {
    pub(crate) fn latest(&self) -> Vec<Finding> {
        self.latest.borrow().1.clone()
    }

    /// Examines the node again, so that a command sees the effect of the one before it.
    pub(crate) async fn current(&self) -> Vec<Finding> {
        let (now, mut latest) = (Instant::now(), self.latest.subscribe());
        self.is_requested.notify_one();
        let is_examined = async { latest.wait_for(|(started, _)| *started >= Some(now)).await.is_ok() };
        let _ = timeout(REQUEST_TIMEOUT, is_examined).await;
        self.latest()
    }
}

/// Examines the node until it stops.
pub(crate) async fn run(admin: Arc<Admin>) {
    let mut memory = Memory::default();
    let work = async {
        let mut sample_at = Instant::now() + INTERVAL;
        loop {
            let is_needed = async {
                tokio::select! {
                    biased;
                    () = admin.findings.is_requested.notified() => {}
                    () = links_changed(&admin, &memory.unlinked) => {}
                }
            };
            let _ = tokio::time::timeout_at(sample_at, is_needed).await;
            let (is_sample_due, unlinked) = (Instant::now() >= sample_at, admin.unlinked_nodes());
            if is_sample_due {
                let intervals = 1 + memory.watched.len() / WATCHED_PER_INTERVAL;
                sample_at = Instant::now() + INTERVAL * u32::try_from(intervals).unwrap_or(u32::MAX);
            }
            // The status waits for nodes that hang, so most requests use the last answer.
            let is_electing =
                memory.cluster.iter().flat_map(|it| &it.groups).any(|group| !group.has_leader());
            if is_sample_due || unlinked != memory.unlinked || is_electing && !unlinked.is_empty() {
                memory.cluster = cluster_status(&admin, &unlinked).await;
                memory.unlinked = unlinked;
            }
            let started = Instant::now();
            if let Some(findings) = memory.examine(&admin, is_sample_due).await {
                admin.findings.latest.send_replace((Some(started), findings));
            }
            sleep(started.elapsed().saturating_mul(REST_FACTOR).min(INTERVAL)).await;
        }
    };
    tokio::select! {
        biased;
        () = admin.shared.shutdown.begun() => {}
        () = work => {}
    }
}

/// Waits until the [`Admin::unlinked_nodes`] differ from the known ones, and the elections after that have had their time.
async fn links_changed(admin: &Admin, known: &[NodeId]) {
    let Some(mut changes) = admin.cluster.as_ref().map(|cluster| cluster.state.changes()) else {
        return std::future::pending().await;
    };
    while admin.unlinked_nodes() == known && changes.changed().await.is_ok() {}
    sleep(ELECTION_TIME).await;
}

/// Returns `None` on a single node. A node that is merely too busy to report in time does not count as down.
async fn cluster_status(admin: &Arc<Admin>, unlinked: &[NodeId]) -> Option<ClusterStatus> {
    admin.cluster.as_ref()?;
    let mut status = Control::new(Arc::clone(admin)).cluster().status(false).await.ok()?;
    status.nodes.iter_mut().for_each(|node| node.is_up = !unlinked.contains(&node.node));
    Some(status)
}

/// The state that lasts from one examination to the next.
#[derive(Default)]
struct Memory {
    /// The last findings, also those that have not lasted long enough to be shown. Sorted by their keys.
    findings: Vec<Finding>,
    cluster: Option<ClusterStatus>,
    /// The [`Admin::unlinked_nodes`] at the time of that status.
    unlinked: Vec<NodeId>,
    /// The findings that follow from the topology alone, and the topology that they were made for.
    declarations: Option<(Weak<Topology>, Report)>,
    /// The latest samples of each queue. A quiet queue gets no new ones, see [`Self::samples_of`].
    backlogs: Map<QueueId, Vec<BacklogSample>>,
    /// The times of the last samples.
    sampled_ms: Vec<u64>,
    watched: Set<QueueId>,
    hoards: Hoards,
    /// For each shovel: the forwarded messages at the last two samples.
    forwarded: BTreeMap<ShovelId, [Option<u64>; 2]>,
    /// For each queue of undeliverable messages: its counts of entered and ready ones when it was last read.
    undeliverable: BTreeMap<QueueId, ((u64, u64), Vec<UndeliverableGroup>)>,
}

impl Memory {
    /// Returns the findings to show, with the times of the system clock.
    async fn examine(&mut self, admin: &Arc<Admin>, is_sample_due: bool) -> Option<Vec<Finding>> {
        let mut survey = self.survey(admin, is_sample_due).await;
        let (shared, now_ms) = (Arc::clone(&admin.shared), survey.now_ms);
        let declarations = self.declarations.take();
        // Certificates are files, and after a change of the topology the rules visit every declared queue.
        let found = task::spawn_blocking(move || {
            survey.certificates = expiring_certificates(&shared.config, CERTIFICATE_DAYS);
            let topology = shared.topology();
            let (current, budgets) = (Arc::downgrade(&topology), Budgets::new(&topology));
            let report = match declarations {
                Some((examined, report)) if examined.ptr_eq(&current) => report,
                _ => examine_declarations(&topology, &budgets),
            };
            (examine_survey(report.clone(), &survey, &topology, &budgets), (current, report))
        });
        let (mut found, declarations) = found.await.ok()?;
        self.declarations = Some(declarations);
        for finding in &mut found {
            if let Ok(at) = self.findings.binary_search_by(|known| known.key().cmp(&finding.key())) {
                finding.since_ms = finding.since_ms.min(self.findings[at].since_ms);
            }
        }
        self.findings = found;
        let lasting = self.findings.iter().filter(|it| it.since_ms + it.kind.delay_ms() <= now_ms);
        Some(
            lasting
                .map(|it| Finding { since_ms: admin.shared.clock.to_unix_ms(it.since_ms), ..it.clone() })
                .collect(),
        )
    }

    async fn survey(&mut self, admin: &Arc<Admin>, is_sample_due: bool) -> Survey {
        let shared = &admin.shared;
        let (half_queues, undeliverable_queues) = internal_queues(&shared.current_topology);
        let mut stats = own_queue_stats(&shared.queues, &shared.statistics, &half_queues, false).await;
        let visit = |batch: Vec<QueueStats>| {
            stats.extend(batch.into_iter().filter(|queue| {
                if !needs_samples(queue) {
                    self.backlogs.remove(&QueueId(queue.id));
                }
                needs_samples(queue) || queue.features.is_some()
            }));
        };
        let (topology, watched) = (&shared.current_topology, std::mem::take(&mut self.watched));
        let mut totals = observe_own_queues(
            topology,
            &shared.queues,
            &shared.statistics,
            Observer::Findings,
            watched,
            visit,
        )
        .await;
        totals.unconsumed.sort_unstable_by_key(|queue| queue.id);
        let now_ms = shared.clock.now_ms();
        let queues = self.queues(topology, stats, is_sample_due.then_some(now_ms));
        if totals.are_mostly_gone(self.backlogs.len()) {
            self.backlogs.retain(|id, _| self.watched.contains(id));
            self.backlogs.shrink_to_fit();
        }
        let statistics = Control::new(Arc::clone(admin)).statistics();
        let mut own_consumers =
            consumer_details(&shared.config, &shared.clock, &shared.statistics, |record| {
                !record.arguments.inner().is_empty()
            });
        own_consumers.sort_unstable_by_key(|consumer| consumer.id);
        let is_recent = |at_ms| now_ms <= at_ms + EPISODE_GAP_MS_MAX;
        let failures =
            shared.statistics.failures().entries().filter(|it| is_recent(it.last_ms)).cloned().collect();
        let mut timeouts = Vec::new();
        if queues.iter().any(|queue| queue.obstacles().is_some_and(|it| it.most_requeued.is_some())) {
            timeouts.extend(statistics.failures(true).await.into_iter().map(|(_, entry)| entry));
            timeouts.retain(|entry| is_recent(shared.clock.node_ms_of(entry.last_ms)));
        }
        self.hoards = leaks::survey(
            &shared.clock,
            &shared.current_topology,
            &shared.statistics,
            &self.hoards,
            is_sample_due,
        );
        Survey {
            now_ms,
            failures,
            timeouts,
            hoards: self.hoards.clone(),
            node: node_stats_with(admin, &totals).await,
            unconsumed: totals.unconsumed,
            cluster: self.cluster.clone(),
            rescued_files: shared
                .cluster
                .as_ref()
                .map_or(0, |it| it.rescued_files.load(std::sync::atomic::Ordering::Relaxed)),
            certificates: Vec::new(),
            consumers: statistics
                .consumers_by_id(queues.iter().filter_map(mentioned_consumer).collect())
                .await,
            own_consumers,
            queues,
            unroutable: shared.statistics.unroutable(now_ms),
            undeliverable: self.undeliverable(shared, &undeliverable_queues).await,
            shovels: self.shovels(admin, is_sample_due),
            crowded_vhosts: admin.shovels.crowded_vhosts(),
            habits: shared.statistics.habits(now_ms),
            outdated_clients: shared.statistics.outdated_clients(&shared.topology(), now_ms),
        }
    }

    fn queues(
        &mut self,
        current_topology: &CurrentTopology,
        mut all: Vec<QueueStats>,
        sample_ms: Option<u64>,
    ) -> Vec<SurveyedQueue> {
        all.sort_unstable_by_key(|stats| stats.id);
        let (topology, mut queues) = (current_topology.snapshot(), Vec::with_capacity(all.len()));
        for stats in all {
            let Some(entry) = topology.queue_by_id(QueueId(stats.id)).cloned() else { continue };
            let samples = if needs_samples(&stats) { self.samples_of(&stats, sample_ms) } else { Vec::new() };
            let queue = SurveyedQueue { entry, stats, samples };
            self.watched.extend(queue.needs_watching().then_some(queue.entry.id));
            queues.push(queue);
        }
        self.sampled_ms.extend(sample_ms);
        self.sampled_ms.drain(..self.sampled_ms.len().saturating_sub(SAMPLES));
        queues
    }

    /// Returns the samples of a queue, with a new one if `sample_ms` is present. While the queue was quiet it was not read,
    /// so its last sample is repeated for those times.
    fn samples_of(&mut self, stats: &QueueStats, sample_ms: Option<u64>) -> Vec<BacklogSample> {
        let samples = self.backlogs.entry(QueueId(stats.id)).or_insert_with(|| Vec::with_capacity(1));
        if let Some(last) = samples.last().copied() {
            let missed = self.sampled_ms.iter().copied().filter(|at_ms| *at_ms > last.at_ms);
            samples.extend(missed.map(|at_ms| BacklogSample { at_ms, ..last }));
        }
        samples.extend(sample_ms.map(|at_ms| BacklogSample::of(stats, at_ms)));
        samples.drain(..samples.len().saturating_sub(SAMPLES));
        samples.shrink_to(SAMPLES);
        samples.clone()
    }

    fn shovels(&mut self, admin: &Admin, is_sample_due: bool) -> Vec<(ShovelStatus, Option<u64>)> {
        let mut before = std::mem::take(&mut self.forwarded);
        let survey = |status: ShovelStatus| {
            let name = status.id.clone();
            let mut samples = before.remove(&name).unwrap_or_default();
            if is_sample_due {
                samples = [samples[1], Some(status.forwarded)];
            }
            self.forwarded.insert(name, samples);
            (status, samples[0])
        };
        admin.shovels.monitored_statuses().into_iter().map(survey).collect()
    }

    /// Counting reads the messages, so it is repeated only if they have changed, and stops after its first step.
    async fn undeliverable(
        &mut self,
        shared: &Arc<Shared>,
        queues: &[Arc<QueueEntry>],
    ) -> Vec<(Arc<QueueEntry>, UndeliverableGroup)> {
        let (mut before, mut found) = (std::mem::take(&mut self.undeliverable), Vec::new());
        for stats in own_queue_stats(&shared.queues, &shared.statistics, queues, false)
            .await
            .into_iter()
            .filter(|stats| stats.ready > 0)
        {
            let Some(entry) = queues.iter().find(|entry| entry.id.0 == stats.id) else { continue };
            let counts = (stats.flow.entered(), stats.ready);
            let groups =
                if let Some((_, groups)) = before.remove(&entry.id).filter(|(known, _)| *known == counts) {
                    groups
                } else {
                    let queue = QueueAccess::new(&shared.queues, Arc::clone(entry));
                    let Ok((groups, _)) = undeliverable::count(
                        &shared.clock,
                        &shared.current_topology,
                        queue,
                        &MessageFilter::default(),
                        0,
                    )
                    .await
                    else {
                        continue;
                    };
                    groups
                };
            found.extend(groups.iter().map(|group| {
                let oldest_ms = shared.clock.node_ms_of(group.oldest_ms);
                (Arc::clone(entry), UndeliverableGroup { oldest_ms, ..group.clone() })
            }));
            self.undeliverable.insert(entry.id, (counts, groups));
        }
        found
    }
}

/// Returns the queues with half messages, and those with undeliverable ones.
fn internal_queues(current_topology: &CurrentTopology) -> (Vec<Arc<QueueEntry>>, Vec<Arc<QueueEntry>>) {
    let (topology, mut half_queues, mut undeliverable) =
        (current_topology.snapshot(), Vec::new(), Vec::new());
    for vhost in topology.vhosts() {
        half_queues.extend(
            topology.exchanges(&vhost).into_iter().filter_map(|exchange| exchange.half_queue.clone()),
        );
        let purposes = [QueueRole::Undeliverable, QueueRole::AtLeastOnce];
        undeliverable.extend(
            purposes.into_iter().filter_map(|purpose| topology.vhost_queue(&vhost, purpose).cloned()),
        );
    }
    (half_queues, undeliverable)
}

fn mentioned_consumer(queue: &SurveyedQueue) -> Option<ConsumerId> {
    let obstacles = queue.obstacles()?;
    match &obstacles.last_reader {
        Some(reader) => reader.consumer,
        None => obstacles.slowest_consumer.map(|consumer| consumer.id).or(obstacles.sole_holder),
    }
}
