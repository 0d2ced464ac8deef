//! Samples counters for rates and histories.

use std::sync::{Arc, Weak};
use std::time::Duration;

use warren_broker::ids::QueueId;
use warren_broker::topology::Topology;
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::resources::machine;
use warren_node::base::shared::Shared;
use warren_node::base::statistics::Statistics;
use warren_node::base::statistics::queues::{Observer, OwnTotals, observe_own_queues};
use warren_node::base::statistics::{ClientSlots, QueueStats};
use warren_platform::task;

use crate::admin::Admin;
use crate::admin::collector::node_stats_with;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Takes samples until the node stops.
pub(crate) async fn run(admin: Arc<Admin>) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut client_slots = ClientSlots::default();
    let mut exchanges = ExchangeSampler::default();
    loop {
        tokio::select! {
            biased;
            () = admin.shared.shutdown.begun() => return,
            _ = ticks.tick() => sample(&admin, &mut client_slots, &mut exchanges).await,
        }
    }
}

async fn sample(admin: &Admin, client_slots: &mut ClientSlots, exchanges: &mut ExchangeSampler) {
    let shared = &admin.shared;
    measure_files(&shared.config, &shared.statistics).await;
    let totals = sample_queues(shared).await;
    let now_ms = shared.clock.steady_ms();
    client_slots.start_round();
    for record in shared.statistics.connection_records() {
        record.sample(now_ms, client_slots);
    }
    exchanges.sample(&shared.current_topology, &shared.statistics, now_ms);
    sample_vhosts(&shared.clock, &shared.current_topology, &shared.statistics, &totals, now_ms);
    let node = node_stats_with(admin, &totals).await;
    shared.statistics.histories().record_node(&node, now_ms);
}

/// Runs on a blocking thread: with many connections the list of open files is long, and sizes may have to be
/// read from disk.
async fn measure_files(config: &Config, statistics: &Statistics) {
    let cold_dir = config.node.data_dir.join("cold");
    let measure = move || (machine::open_files(), machine::directory_bytes(&cold_dir));
    let Ok(((fds, fds_max), cold_bytes)) = task::spawn_blocking(measure).await else { return };
    statistics.update_resources(|usage| (usage.fds, usage.fds_max) = (fds, fds_max));
    statistics.set_cold_bytes(cold_bytes);
}

/// Starts a round of samples with the queues.
async fn sample_queues(shared: &Shared) -> OwnTotals {
    let Shared { current_topology, queues, statistics, clock, .. } = shared;
    let watched = statistics.histories().start_round();
    let mut unanswered = watched.clone();
    let sample = |batch: Vec<QueueStats>| {
        let (now_ms, mut histories) = (clock.steady_ms(), statistics.histories());
        for queue in &batch {
            unanswered.remove(&QueueId(queue.id));
            histories.record_queue(queue, now_ms);
        }
    };
    let totals =
        observe_own_queues(current_topology, queues, statistics, Observer::Sampler, watched, sample).await;
    statistics.histories().end_queue_samples(&unanswered, &totals, clock.steady_ms());
    totals
}

/// Remembers the last search for deleted exchanges. That search is most of the cost of quiet exchanges, so it is repeated only
/// if the topology has changed, or if clients have reported counts for further exchanges.
#[derive(Default)]
struct ExchangeSampler {
    searched_topology: Weak<Topology>,
    searched_count: usize,
}

impl ExchangeSampler {
    fn sample(&mut self, current_topology: &CurrentTopology, statistics: &Statistics, now_ms: u64) {
        let topology = Arc::downgrade(&current_topology.snapshot());
        let mut all = statistics.exchanges();
        if !topology.ptr_eq(&self.searched_topology) || all.len() != self.searched_count {
            *self = Self { searched_topology: topology, searched_count: all.len() };
            statistics.retain_exchanges(|vhost, name| {
                let topology = current_topology.snapshot();
                if name.is_empty() {
                    topology.has_vhost(vhost)
                } else {
                    topology.exchange(vhost, name).is_some()
                }
            });
            all = statistics.exchanges();
        }
        statistics.histories().record_exchanges(&all, now_ms);
    }
}

fn sample_vhosts(
    clock: &Clock,
    current_topology: &CurrentTopology,
    statistics: &Statistics,
    totals: &OwnTotals,
    now_ms: u64,
) {
    statistics.failures().retain(|name| current_topology.snapshot().has_vhost(name), clock.now_ms());
    statistics.retain_vhosts(|name| current_topology.snapshot().has_vhost(name));
    let vhosts = current_topology.snapshot().vhosts().into_iter();
    let all: Vec<_> = vhosts.map(|name| (Arc::clone(&name), statistics.vhost_counts(&name))).collect();
    statistics.histories().record_vhosts(&all, totals, now_ms);
}
