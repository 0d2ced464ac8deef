//! Retries the dead letters of queues with `dead-letter-strategy: at-least-once` until they have arrived.
//!
//! Those that could not be placed wait in an internal queue of their vhost. The node that leads this queue runs a
//! retry job on it again and again. Each queue has its own task, so that an unreachable target in one vhost does not
//! delay the others.
//!
//! - `waiting_count`: counts these dead letters by their source

pub(crate) mod waiting_count;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::role::QueueRole;
use warren_broker::topology::QueueEntry;
use warren_platform::task;

use crate::admin::Admin;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::jobs::job;
use crate::admin::messages::queue_access::{QueueAccess, is_led_here};
use crate::admin::messages::requests::{JobAction, JobSpec, MessageSource, QueueName};

const INTERVAL: Duration = Duration::from_secs(1);
/// A pause is this many times as long as the last pass, so that a large backlog without a target costs little.
const PAUSE_FACTOR: u32 = 10;
/// A pass may have waited for hours, for the end of an alarm or for a target. That must not delay the next one.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Runs until the node stops.
#[expect(clippy::disallowed_methods, reason = "each queue is retried in its own task")]
pub(crate) async fn run(admin: Arc<Admin>) {
    let shared = &admin.shared;
    let mut passes: Map<QueueId, JoinHandle<()>> = Map::default();
    while timeout(shared.clock.until_next(INTERVAL), shared.shutdown.begun()).await.is_err() {
        passes.retain(|_, pass| !pass.is_finished());
        let topology = shared.topology();
        for vhost in topology.vhosts() {
            let Some(queue) = topology.vhost_queue(&vhost, QueueRole::AtLeastOnce) else { continue };
            passes
                .entry(queue.id)
                .or_insert_with(|| task::spawn(retry_and_pause(Arc::clone(&admin), Arc::clone(queue))));
        }
        if passes.is_empty() {
            let version = topology.version();
            drop(topology);
            shared.await_topology(|topology| topology.version() != version).await;
        }
    }
}

async fn retry_and_pause(admin: Arc<Admin>, entry: Arc<QueueEntry>) {
    let shared = &admin.shared;
    if !is_led_here(&admin, &entry).await {
        return;
    }
    let queue = QueueAccess::new(&shared.queues, entry);
    if !queue.counts().await.is_ok_and(|counts| counts.ready > 0) {
        return;
    }
    let spec = JobSpec {
        name: QueueName::of_vhost(&queue.entry.vhost, MessageSource::AtLeastOnce),
        action: JobAction::AutomaticRetry,
        filter: MessageFilter::default(),
        limit: None,
        rate: None,
        dry_run: false,
        user: String::new(),
    };
    let cluster = shared.cluster.clone();
    let mailboxes = 0..shared.queues.layout().mailbox_count();
    let outages: Vec<_> =
        mailboxes.filter(|it| cluster.as_ref().is_some_and(|cluster| cluster.has_outage(*it))).collect();
    let started = Instant::now();
    job::run_quietly(shared, queue, spec).await;
    let pause = (started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
    // The task must not keep a stopped node alive.
    drop(admin);
    let Some(cluster) = cluster else { return sleep(pause).await };
    let has_target_returned = || outages.iter().any(|mailbox| !cluster.has_outage(*mailbox));
    let _ = timeout(pause, cluster.outage_changed.until(has_target_returned)).await;
}
