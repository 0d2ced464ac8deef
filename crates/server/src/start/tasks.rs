//! Starts the tasks of a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::ids::Home;
use warren_broker::queue::Queue;
use warren_broker::topology::QueueEntry;
use warren_cluster::maintenance::{checkpoint, clock_monitor, compaction, resource_monitor};
use warren_cluster::metadata::MetadataTask;
use warren_node::base::containment::describe_panic;
use warren_node::base::shared::{METADATA_SHARD, TRANSACTIONS_SHARD};
use warren_node::queues::cold::ColdLink;
use warren_node::queues::shard::{RecordSink, Shard, ShardStart};
use warren_node::queues::transactions::Transactions;
use warren_platform::task;

use super::Node;
use crate::admin::{findings, sampler, storage};

type RecoveredQueue = (Arc<QueueEntry>, Queue);

impl Node {
    /// Starts the node's tasks. `is_salvaged` says that damage on disk was skipped.
    pub(super) fn start_tasks(
        &self,
        queues: Vec<RecoveredQueue>,
        indexes: &BTreeMap<u16, u64>,
        is_salvaged: bool,
    ) {
        let index_of = |shard: u16| indexes.get(&shard).copied().unwrap_or(0);
        let mut by_shard: Vec<Vec<RecoveredQueue>> =
            self.shared.queues.local().iter().map(|_| Vec::new()).collect();
        let home = Home::Node(self.shared.queues.own_node());
        for (entry, queue) in queues.into_iter().filter(|(entry, _)| entry.home == home) {
            by_shard[usize::from(entry.shard)].push((entry, queue));
        }
        for (number, queues) in (0u16..).zip(by_shard) {
            let params = ShardStart {
                shared: Arc::clone(&self.shared),
                mailbox: Arc::clone(&self.shared.queues.all()[usize::from(number)]),
                log_shard: number + 1,
                record_sink: RecordSink::Log(self.log.clone()),
                cold: self.cold.link(Arc::clone(&self.shared.queues.all()[usize::from(number)])),
                index: index_of(number + 1),
                spilling: 0,
                queues,
            };
            self.supervise("shard", Shard::new(params).run());
        }
        self.shared.metadata_sync.advance(index_of(METADATA_SHARD));
        if self.cluster_member.is_none() {
            let index = index_of(METADATA_SHARD);
            let cold = self.cold_link();
            let (shared, log) = (Arc::clone(&self.shared), self.log.clone());
            self.supervise("metadata", MetadataTask::new(shared, log, cold, index).run());
        }
        let index = index_of(TRANSACTIONS_SHARD);
        let transactions = Transactions::new(Arc::clone(&self.shared), self.log.clone(), index);
        self.supervise("transactions", transactions.run());
        let (shared, log, cold) = (Arc::clone(&self.shared), self.log.clone(), self.cold.checkpoints());
        let checkpoints =
            checkpoint::run(shared, self.cluster(), log, cold, self.former_shards.clone(), is_salvaged);
        self.supervise("checkpoint", self.after_conversion(checkpoints));
        let compaction = compaction::run(Arc::clone(&self.shared), self.cold.checkpoints());
        self.supervise_optional("compaction", self.after_conversion(compaction));
        self.supervise("resources", resource_monitor::run(Arc::clone(&self.shared), self.cluster()));
        self.supervise_optional(
            "sampler",
            self.after_conversion(self.aside(sampler::run(Arc::clone(&self.admin)))),
        );
        self.supervise_optional(
            "findings",
            self.after_conversion(self.aside(findings::run(Arc::clone(&self.admin)))),
        );
        self.supervise(
            "storage quotas",
            self.after_conversion(self.aside(storage::run(Arc::clone(&self.admin)))),
        );
        let (clock, queues) = (self.shared.clock.clone(), Arc::clone(&self.shared.queues));
        self.supervise("clock", clock_monitor::run(clock, queues, self.shared.shutdown.clone()));
    }

    /// Returns a link to the cold store for a task that is no shard. It loads no chunks, so the mailbox stays unused.
    pub(super) fn cold_link(&self) -> ColdLink {
        self.cold.link(Arc::clone(&self.shared.queues.all()[0]))
    }

    /// Wraps a task that goes through all objects of a vhost, so that clients do not wait for its thread.
    pub(super) fn aside<F: Future<Output = ()>>(&self, task: F) -> impl Future<Output = ()> + use<F> {
        let (shared, task) = (Arc::clone(&self.shared), Box::pin(task));
        async move { shared.current_topology.run_aside(task).await }
    }

    /// Runs a task that the node depends on. If it panics, the node stops.
    pub(super) fn supervise(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let failure = self.failure.clone();
        spawn(task, move |reason| failure.set(&format!("the {name} task has failed: {reason}")));
    }

    /// Runs a task without which the node still keeps its promises. If it panics, only the task ends.
    pub(super) fn supervise_optional(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let shared = Arc::clone(&self.shared);
        spawn(task, move |reason| shared.stopped_parts.add_task(name, &reason));
    }
}

#[expect(clippy::disallowed_methods, reason = "tasks are started here")]
fn spawn(task: impl Future<Output = ()> + Send + 'static, on_panic: impl FnOnce(String) + Send + 'static) {
    task::spawn(async move {
        if let Some(panic) = task::spawn(task).await.err().and_then(|error| error.try_into_panic().ok()) {
            on_panic(describe_panic(&*panic));
        }
    });
}
