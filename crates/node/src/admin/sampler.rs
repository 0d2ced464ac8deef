//! Samples counters for rates and histories.

use std::sync::Arc;
use std::time::Duration;

use warren_core::broker::ids::QueueId;
use warren_core::broker::maps::{Map, Set};
use warren_machine::task;

use crate::admin::Admin;
use crate::admin::collector::node_stats_with;
use crate::base::resources::machine;
use crate::base::shared::Shared;
use crate::base::statistics::queues::own_queue_totals;
use crate::base::statistics::{ClientSlots, QueueStats, TotalsByType};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Takes samples until the node stops.
pub(crate) async fn run(admin: Arc<Admin>) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut client_slots = ClientSlots::default();
    loop {
        tokio::select! {
            biased;
            () = admin.shared.stopped() => return,
            _ = ticks.tick() => sample(&admin, &mut client_slots).await,
        }
    }
}

async fn sample(admin: &Admin, client_slots: &mut ClientSlots) {
    let shared = &admin.shared;
    measure_files(shared).await;
    shared.statistics.histories().start_round();
    let (totals, lengths) = sample_queues(shared).await;
    let now_ms = shared.clock.steady_ms();
    client_slots.start_round();
    for record in shared.statistics.connection_records() {
        record.sample(now_ms, client_slots);
    }
    sample_exchanges(shared, now_ms);
    sample_vhosts(shared, &lengths, now_ms);
    let node = node_stats_with(admin, totals).await;
    shared.statistics.histories().record_node(&node, now_ms);
}

/// Runs on a blocking thread: with many connections the list of open files is long, and sizes may have to be
/// read from disk.
async fn measure_files(shared: &Shared) {
    let cold_dir = shared.config.node.data_dir.join("cold");
    let measure = move || (machine::open_files(), machine::directory_bytes(&cold_dir));
    let Ok(((fds, fds_max), cold_bytes)) = task::spawn_blocking(measure).await else { return };
    shared.statistics.update_resources(|usage| (usage.fds, usage.fds_max) = (fds, fds_max));
    shared.statistics.set_cold_bytes(cold_bytes);
}

/// Ready, unacknowledged and delayed messages, and those in streams, by vhost.
type LengthsByVhost = Map<Arc<str>, [u64; 4]>;

async fn sample_queues(shared: &Shared) -> (TotalsByType, LengthsByVhost) {
    let (mut lengths, mut active) = (LengthsByVhost::default(), Set::default());
    let sample = |queues: &[QueueStats]| {
        let topology = shared.topology();
        let queues = queues.iter().filter(|queue| queue.has_had_messages());
        for queue in queues.clone() {
            let Some(entry) = topology.queue_by_id(QueueId(queue.id)) else { continue };
            let own = [queue.ready, queue.unacked, queue.delayed, queue.ready - queue.backlog()];
            let sums = lengths.entry(Arc::clone(&entry.vhost)).or_default();
            sums.iter_mut().zip(own).for_each(|(sum, length)| *sum += length);
        }
        active.extend(queues.clone().map(|queue| queue.id));
        let now_ms = shared.clock.steady_ms();
        let mut histories = shared.statistics.histories();
        queues.for_each(|queue| histories.record_queue(queue, now_ms));
    };
    let totals = own_queue_totals(shared, sample).await;
    shared.statistics.histories().retain_queues(|id| active.contains(&id));
    (totals, lengths)
}

fn sample_exchanges(shared: &Shared, now_ms: u64) {
    let exists = |vhost: &str, name: &str| {
        let topology = shared.topology();
        if name.is_empty() { topology.has_vhost(vhost) } else { topology.exchange(vhost, name).is_some() }
    };
    shared.statistics.retain_exchanges(exists);
    let all = shared.statistics.exchanges();
    shared.statistics.histories().record_exchanges(all, now_ms);
}

fn sample_vhosts(shared: &Shared, lengths: &LengthsByVhost, now_ms: u64) {
    shared.statistics.failures().retain(|name| shared.topology().has_vhost(name), shared.clock.now_ms());
    shared.statistics.retain_vhosts(|name| shared.topology().has_vhost(name));
    let vhosts = shared.topology().vhosts().into_iter();
    let all: Vec<_> = vhosts.map(|name| (Arc::clone(&name), shared.statistics.vhost_counts(&name))).collect();
    shared.statistics.histories().record_vhosts(&all, lengths, now_ms);
}
