//! Starts and stops workers, so that this node runs the shovels that are placed on it.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use warren_core::broker::shovel::Shovel;
use warren_machine::task;

use super::placement::own_shovels;
use super::sharing::SharedConnections;
use super::status::ShovelStatus;
use super::worker::Worker;
use crate::base::shared::Shared;
use crate::clients::Clients;
use crate::lock;

/// Interval for asking whether the previous node of a shovel has stopped it.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A check looks at all shovels, and clients may change the topology thousands of times per second.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A node without a majority stops its shovels this long after it was last up to date, before the others declare it down and start them.
const ISOLATION_MS_MAX: u64 = 4500;

/// Vhost and name.
type ShovelKey = (String, String);
type Workers = BTreeMap<ShovelKey, (Arc<Worker>, JoinHandle<()>)>;

/// The handle for the shovels that run on this node.
#[derive(Debug)]
pub(crate) struct Shovels {
    /// A shovel reaches its own node as a client.
    pub(crate) clients: Arc<Clients>,
    workers: Mutex<Workers>,
    connections: Arc<SharedConnections>,
    worker_ended: Notify,
    is_stopping: AtomicBool,
}

impl Shovels {
    pub(crate) fn new(clients: Arc<Clients>) -> Self {
        let (workers, connections, worker_ended, is_stopping) = Default::default();
        Self { clients, workers, connections, worker_ended, is_stopping }
    }

    pub(crate) fn statuses(&self) -> Vec<ShovelStatus> {
        lock(&self.workers).values().map(|(worker, _)| worker.status().clone()).collect()
    }

    /// Stops all shovels permanently, and waits until they have completed their messages or timed out.
    pub(crate) async fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let workers = std::mem::take(&mut *lock(&self.workers));
        workers.values().for_each(|(worker, _)| worker.request_stop());
        for (_, task) in workers.into_values() {
            let _ = task.await;
        }
    }

    /// Stops the workers that are not wanted. Returns the wanted shovels that have no worker, not even a stopping one.
    fn stop_unwanted(&self, wanted: Vec<Arc<Shovel>>) -> BTreeMap<ShovelKey, Arc<Shovel>> {
        let with_key = |shovel: Arc<Shovel>| ((shovel.vhost().to_owned(), shovel.name().to_owned()), shovel);
        let mut missing: BTreeMap<_, _> = wanted.into_iter().map(with_key).collect();
        for (key, (worker, _)) in &*lock(&self.workers) {
            if !missing.remove(key).is_some_and(|shovel| Arc::ptr_eq(&shovel, worker.shovel())) {
                worker.request_stop();
            }
        }
        missing
    }

    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    fn start(self: &Arc<Self>, key: ShovelKey, shovel: Arc<Shovel>) {
        let shared = &self.clients.shared;
        let is_current =
            shared.topology().shovel(&key.0, &key.1).is_some_and(|now| Arc::ptr_eq(now, &shovel));
        let mut workers = lock(&self.workers);
        if is_current && !self.is_stopping.load(Ordering::SeqCst) {
            let worker =
                Arc::new(Worker::new(Arc::clone(&self.clients), Arc::clone(&self.connections), shovel));
            let (shared, running) = (Arc::clone(shared), Arc::clone(&worker));
            let work = task::spawn(async move { running.run(&shared).await });
            // A task of its own, so that a worker that panics is started again too.
            let (shovels, own_key) = (Arc::clone(self), key.clone());
            let cleanup = async move {
                let _ = work.await;
                lock(&shovels.workers).remove(&own_key);
                shovels.worker_ended.notify_one();
            };
            workers.insert(key, (worker, task::spawn(cleanup)));
        }
    }
}

/// Supervises the shovels until the node stops. `running` returns the shovels of all nodes that respond.
pub(crate) async fn run<F: Future<Output = BTreeMap<ShovelKey, ShovelStatus>>>(
    shovels: Arc<Shovels>,
    running: impl Fn() -> F,
) {
    let shared = &shovels.clients.shared;
    while !shared.shutdown.has_begun() {
        let topology_changed = shared.current_topology.next_change();
        let changes = shared.cluster.as_ref().map(|cluster| cluster.changes());
        let may_run = time_to_run(shared).is_some();
        let wanted = if may_run { own_shovels(shared).await } else { Vec::new() };
        let mut missing = shovels.stop_unwanted(wanted);
        let count = missing.len();
        if count > 0 {
            // A shovel that moves waits until its previous node has stopped it. This keeps the messages in order.
            let running = running().await;
            missing.retain(|key, _| !running.contains_key(key));
        }
        let waits_for_others = missing.len() < count;
        missing.into_iter().for_each(|(key, shovel)| shovels.start(key, shovel));
        if lock(&shovels.workers).is_empty() && shared.topology().shovels().next().is_none() {
            shared.await_topology(|topology| topology.shovels().next().is_some()).await;
            continue;
        }
        sleep(PAUSE_MIN).await;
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

/// Returns how long this node may still run shovels unless it is brought up to date again; `None` if it may not.
fn time_to_run(shared: &Shared) -> Option<Duration> {
    let until_ms = shared.cluster.as_ref().map_or(u64::MAX, |cluster| cluster.up_to_date_until_ms());
    let left_ms = until_ms.saturating_add(ISOLATION_MS_MAX).saturating_sub(shared.clock.now_ms());
    (left_ms > 0).then(|| Duration::from_millis(left_ms))
}

/// Waits for one of the `changes`, or until it may have changed whether this node `may_run` shovels.
async fn cluster_changed(shared: &Shared, changes: Option<watch::Receiver<()>>, may_run: bool) {
    let Some((cluster, mut changes)) = shared.cluster.as_ref().zip(changes) else { return pending().await };
    // The time of a sole voter has no end, but gets one when the next node has caught up.
    let time_left = time_to_run(shared).unwrap_or_default().min(Duration::from_millis(ISOLATION_MS_MAX));
    tokio::select! {
        biased;
        _ = changes.changed() => {}
        () = sleep(time_left), if may_run => {}
        () = cluster.up_to_date(&shared.clock), if !may_run => {}
    }
}
