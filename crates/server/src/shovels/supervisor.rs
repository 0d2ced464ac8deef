//! Starts and stops workers, so that this node runs the shovels that are placed on it.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, SetOnce, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use warren_broker::shovel::{Shovel, ShovelId};
use warren_node::base::shared::Shared;
use warren_node::clients::Clients;
use warren_platform::sync::lock;
use warren_platform::task;

use super::budget::Sockets;
use super::federation::{LinkShovels, clean_up};
use super::placement::own_shovels;
use super::sharing::SharedConnections;
use super::status::ShovelStatus;
use super::worker::Worker;

/// Interval for asking whether the previous node of a shovel has stopped it.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A check looks at all shovels, and clients may change the topology thousands of times per second.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The pause also grows with the time for finding the links, so that this takes about a tenth of a core.
const PAUSE_PER_SEARCH: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Number of removed links that may keep trying to delete their queues upstream.
const CLEANUPS_MAX: usize = 1024;
/// The lease of a sole voter has no end, but gets one when the next node has caught up. That is noticed after this time.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

type Workers = BTreeMap<ShovelId, (Arc<Worker>, JoinHandle<()>)>;

/// The handle for the shovels that run on this node.
#[derive(Debug)]
pub(crate) struct Shovels {
    /// A shovel reaches its own node as a client.
    pub(crate) clients: Arc<Clients>,
    workers: Mutex<Workers>,
    connections: Arc<SharedConnections>,
    sockets: Arc<Sockets>,
    worker_ended: Notify,
    cleanups: Semaphore,
    /// The vhosts that have more federation links than they may run.
    crowded_vhosts: Mutex<Vec<String>>,
    must_stop: SetOnce<()>,
}

impl Shovels {
    pub(crate) fn new(clients: Arc<Clients>) -> Self {
        let (workers, connections, sockets, worker_ended, crowded_vhosts, must_stop) = Default::default();
        let cleanups = Semaphore::new(CLEANUPS_MAX);
        Self { clients, workers, connections, sockets, worker_ended, cleanups, crowded_vhosts, must_stop }
    }

    pub(crate) fn crowded_vhosts(&self) -> Vec<String> {
        lock(&self.crowded_vhosts).clone()
    }

    /// Lets a shovel of this node complete its messages and start again. Returns whether it runs here.
    pub(crate) fn restart(&self, id: &ShovelId) -> bool {
        lock(&self.workers).get(id).map(|(worker, _)| worker.request_stop()).is_some()
    }

    pub(crate) fn statuses(&self) -> Vec<ShovelStatus> {
        lock(&self.workers).values().map(|(worker, _)| worker.status().clone()).collect()
    }

    /// Returns the statuses for findings and metrics. A removed link that still tries to reach its upstream is left out,
    /// because it would raise an alert for an hour that no remedy ends.
    pub(crate) fn monitored_statuses(&self) -> Vec<ShovelStatus> {
        let workers = lock(&self.workers);
        let monitored = workers.values().filter(|(worker, _)| !worker.is_removed_link());
        monitored.map(|(worker, _)| worker.status().clone()).collect()
    }

    /// Stops all shovels permanently, and waits until they have completed their messages or timed out.
    pub(crate) async fn stop(&self) {
        // Fails if a stop was requested before.
        let _ = self.must_stop.set(());
        let workers = std::mem::take(&mut *lock(&self.workers));
        workers.values().for_each(|(worker, _)| worker.request_stop());
        for (_, task) in workers.into_values() {
            let _ = task.await;
        }
    }

    /// Tells workers that their links exist, and leaves only those of the `removed` links that have no worker here.
    fn note_links(&self, links: &LinkShovels, removed: &mut Vec<Arc<Shovel>>) {
        links.crowded_vhosts().clone_into(&mut lock(&self.crowded_vhosts));
        let workers = lock(&self.workers);
        removed.retain(|link| !workers.contains_key(link.id()));
        workers.iter().for_each(|(id, (worker, _))| worker.set_has_link(links.contains(id)));
    }

    /// Stops the workers that are not wanted. Returns the wanted shovels that have no worker, not even a stopping one.
    fn stop_unwanted(&self, wanted: Vec<Arc<Shovel>>) -> BTreeMap<ShovelId, Arc<Shovel>> {
        let with_key = |shovel: Arc<Shovel>| (shovel.id().clone(), shovel);
        let mut missing: BTreeMap<_, _> = wanted.into_iter().map(with_key).collect();
        for (key, (worker, _)) in &*lock(&self.workers) {
            if !missing.remove(key).is_some_and(|shovel| Arc::ptr_eq(&shovel, worker.shovel())) {
                worker.request_stop();
            }
        }
        missing
    }

    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    fn start(self: &Arc<Self>, shovel: Arc<Shovel>, only_cleans_up: bool) {
        let (shared, key) = (&self.clients.shared, shovel.id().clone());
        let is_current = key.is_link || shared.topology().has_shovel(&shovel);
        let mut workers = lock(&self.workers);
        if is_current && !self.must_stop.initialized() {
            let worker = Arc::new(Worker::new(
                Arc::clone(&self.clients),
                Arc::clone(&self.connections),
                Arc::clone(&self.sockets),
                shovel,
            ));
            worker.set_has_link(key.is_link && !only_cleans_up);
            let (shared, running) = (Arc::clone(shared), Arc::clone(&worker));
            let work = task::spawn(async move {
                if !only_cleans_up {
                    running.run(&shared).await;
                }
            });
            // A task of its own, so that a worker that panics is started again too.
            let (shovels, stopped) = (Arc::clone(self), Arc::clone(&worker));
            let cleanup = async move {
                let _ = work.await;
                let must_end = async {
                    tokio::select! {
                        biased;
                        _ = shovels.must_stop.wait() => {}
                        () = stopped.link_exists() => {}
                    }
                };
                Box::pin(clean_up(&stopped, &shovels.clients.shared, &shovels.cleanups, must_end)).await;
                lock(&shovels.workers).remove(stopped.shovel().id());
                shovels.worker_ended.notify_one();
            };
            workers.insert(key, (worker, task::spawn(cleanup)));
        }
    }
}

/// Supervises the shovels until the node stops. `running` returns the shovels of all nodes that respond.
pub(crate) async fn run<F: Future<Output = BTreeMap<ShovelId, ShovelStatus>>>(
    shovels: Arc<Shovels>,
    running: impl Fn() -> F,
) {
    let (shared, mut links) = (&shovels.clients.shared, LinkShovels::default());
    while !shared.shutdown.has_begun() {
        let topology_changed = shared.current_topology.next_change();
        let changes = shared.cluster.as_ref().map(|cluster| cluster.changes());
        let may_run = time_to_run(shared).is_some();
        let began = Instant::now();
        let mut removed = shared.current_topology.run_aside(async { links.update(shared) }).await;
        shovels.note_links(&links, &mut removed);
        let pause = (began.elapsed() * PAUSE_PER_SEARCH).clamp(PAUSE_MIN, PAUSE_MAX);
        let wanted = if may_run { own_shovels(shared, &links).await } else { Vec::new() };
        let mut missing = shovels.stop_unwanted(wanted);
        let count = missing.len();
        if count + removed.len() > 0 {
            // A shovel that moves waits until its previous node has stopped it. This keeps the messages in order.
            let running = running().await;
            missing.retain(|key, _| !running.contains_key(key));
            removed.retain(|link| !running.contains_key(link.id()));
        }
        let waits_for_others = missing.len() < count;
        missing.into_values().for_each(|shovel| shovels.start(shovel, false));
        // A link that was removed between two workers, or while its node was failing, has none that would clean up.
        removed.into_iter().for_each(|link| shovels.start(link, true));
        if lock(&shovels.workers).is_empty() && shared.topology().vhost_parameters().next().is_none() {
            shared.await_topology(|topology| topology.vhost_parameters().next().is_some()).await;
            continue;
        }
        sleep(pause).await;
        tokio::select! {
            biased;
            () = shared.shutdown.begun() => {}
            () = topology_changed => {}
            () = shovels.worker_ended.notified() => {}
            () = cluster_changed(shared, changes, may_run) => {}
            () = sleep(RETRY_INTERVAL), if waits_for_others => {}
        }
    }
}

/// Returns the time until this node counts as isolated; `None` if it does. Its shovels have paused before, and then give their
/// messages back to their sources, for the nodes that take over.
fn time_to_run(shared: &Shared) -> Option<Duration> {
    let left_ms = shared.isolated_from_ms().saturating_sub(shared.clock.now_ms());
    (left_ms > 0).then(|| Duration::from_millis(left_ms))
}

/// Waits for one of the `changes`, or until it may have changed whether this node `may_run` shovels.
async fn cluster_changed(shared: &Shared, changes: Option<watch::Receiver<()>>, may_run: bool) {
    let Some((cluster, mut changes)) = shared.cluster.as_ref().zip(changes) else { return pending().await };
    let time_left = time_to_run(shared).unwrap_or_default().min(LEASE_CHECK_INTERVAL);
    tokio::select! {
        biased;
        _ = changes.changed() => {}
        () = sleep(time_left), if may_run => {}
        () = cluster.up_to_date(&shared.clock), if !may_run => {}
    }
}
