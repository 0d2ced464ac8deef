//! Starts and stops workers, so that this node runs the shovels that are placed on it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use warren_core::broker::shovel::Shovel;
use warren_machine::task;

use super::placement::own_shovels;
use super::sharing::SharedConnections;
use super::status::ShovelStatus;
use super::worker::Worker;
use crate::clients::Clients;
use crate::lock;

/// Interval in which changes on other nodes are noticed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A node without a majority stops its shovels after this time, before the others declare it down and start them.
const ISOLATION_MS_MAX: u64 = 5000;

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
    changed: Notify,
    is_stopping: AtomicBool,
}

impl Shovels {
    pub(crate) fn new(clients: Arc<Clients>) -> Self {
        let (workers, connections, changed, is_stopping) = Default::default();
        Self { clients, workers, connections, changed, is_stopping }
    }

    pub(crate) fn statuses(&self) -> Vec<ShovelStatus> {
        lock(&self.workers).values().map(|(worker, _)| worker.status().clone()).collect()
    }

    /// Makes the supervisor check the definitions now.
    pub(crate) fn notify_change(&self) {
        self.changed.notify_one();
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
        let mut workers = lock(&self.workers);
        workers.retain(|_, (_, task)| !task.is_finished());
        for (key, (worker, _)) in &*workers {
            if !missing.remove(key).is_some_and(|shovel| Arc::ptr_eq(&shovel, worker.shovel())) {
                worker.request_stop();
            }
        }
        missing
    }

    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    fn start(&self, key: ShovelKey, shovel: Arc<Shovel>) {
        let shared = &self.clients.shared;
        let is_current =
            shared.topology().shovel(&key.0, &key.1).is_some_and(|now| Arc::ptr_eq(now, &shovel));
        let mut workers = lock(&self.workers);
        if is_current && !self.is_stopping.load(Ordering::SeqCst) {
            let worker =
                Arc::new(Worker::new(Arc::clone(&self.clients), Arc::clone(&self.connections), shovel));
            let shared = Arc::clone(shared);
            workers.insert(key, (Arc::clone(&worker), task::spawn(async move { worker.run(&shared).await })));
        }
    }
}

/// Supervises the shovels until the node stops. `running` returns the shovels of all nodes that respond.
pub(crate) async fn run<F: Future<Output = BTreeMap<ShovelKey, ShovelStatus>>>(
    shovels: Arc<Shovels>,
    running: impl Fn() -> F,
) {
    let shared = &shovels.clients.shared;
    let mut may_run_until_ms = None;
    while !shared.shutdown.has_begun() {
        let now_ms = shared.clock.now_ms();
        if shared.is_up_to_date(now_ms) {
            may_run_until_ms = Some(now_ms + ISOLATION_MS_MAX);
        }
        let may_run = may_run_until_ms.is_some_and(|until_ms| now_ms < until_ms);
        let wanted = if may_run { own_shovels(shared).await } else { Vec::new() };
        let mut missing = shovels.stop_unwanted(wanted);
        if !missing.is_empty() {
            // A shovel that moves waits until its previous node has stopped it. This keeps the messages in order.
            let running = running().await;
            missing.retain(|key, _| !running.contains_key(key));
        }
        missing.into_iter().for_each(|(key, shovel)| shovels.start(key, shovel));
        if lock(&shovels.workers).is_empty() && shared.topology().shovels().next().is_none() {
            shared.await_topology(|topology| topology.shovels().next().is_some()).await;
            continue;
        }
        let _ =
            tokio::time::timeout(shared.clock.until_next(CHECK_INTERVAL), shovels.changed.notified()).await;
    }
}
