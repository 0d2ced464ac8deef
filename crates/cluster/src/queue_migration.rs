//! Migrates queues of this node to replicated ones, as their policy requires. Each queue gets a successor
//! (`broker::topology`), and its messages are transferred there.
//!
//! Messages are transferred in order and in batches. A batch is sent after the successor's group has
//! committed the previous one, and only then acknowledged in the predecessor. So after a crash, each message
//! is in the predecessor, in the successor or in both, and the order is kept. The successor places
//! transferred messages before its own and marks them as redelivered.
//!
//! The transfer continues while both queues exist, because a node that learns of the migration late may still
//! publish to the predecessor.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedRwLockWriteGuard, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use warren_broker::batch;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{Home, QueueId};
use warren_broker::queue::{ConsumerId, ConsumerSpec, Delivery, QueueCounts, SeqRange};
use warren_broker::source::Source;
use warren_broker::topology::{Command, QueueEntry};
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::inputs::{ClientInput, ClientLink};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{Goal, QueueRequest, QueueResponse};
use warren_node::base::shared::Shared;
use warren_node::base::shutdown::Shutdown;
use warren_node::queues::transfer::TaskTransfers;
use warren_platform::{sometimes, task};

use crate::handle::Cluster;

/// Maximum number of queues transferred at the same time. The others work as before.
const MIGRATIONS_MAX: usize = 32;
/// Maximum size of a batch.
const BATCH_MESSAGES: u16 = 4096;
const BATCH_BYTES: u64 = 1024 * 1024;
/// A queue that receives nothing for this time is considered empty. Publishes that were in flight when the
/// migration started have arrived by then.
const IDLE_BEFORE_COMPLETE: Duration = Duration::from_secs(1);
/// Maximum number of idle periods to wait for unacknowledged messages. They are transferred when they are
/// requeued.
const IDLE_PERIODS_MAX: u32 = 5;
/// A migration that has waited this long for a consumer says so in the log.
const SLOW_CONSUMER_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Migrates the queues of this node until it stops, and warns once about each that cannot be migrated.
pub async fn run(shared: Arc<Shared>, cluster: Arc<Cluster>) {
    let permits = Arc::new(Semaphore::new(MIGRATIONS_MAX));
    let home = Home::Node(cluster.own_node());
    let (mut tasks, mut started, mut refused) = (JoinSet::new(), BTreeSet::new(), BTreeSet::new());
    loop {
        let needs_task =
            |queue: &QueueEntry| queue.home == home && (queue.successor.is_some() || queue.needs_migration());
        let queues = shared.topology().all_queues();
        let warned = std::mem::take(&mut refused);
        for queue in queues.iter().filter(|queue| queue.home == home) {
            let Some(obstacle) = queue.migration_obstacle() else { continue };
            refused.insert(queue.id);
            if !warned.contains(&queue.id) {
                tracing::warn!(vhost = %queue.vhost, queue = %queue.name, "a policy asks for replicas: {obstacle}");
            }
        }
        for queue in queues.iter().filter(|queue| needs_task(queue)) {
            if started.insert(queue.id) {
                let migration =
                    migrate(Arc::clone(&shared), Arc::clone(&cluster), queue.id, Arc::clone(&permits));
                tasks.spawn(task::adopt(migration));
            }
        }
        tokio::select! {
            biased;
            () = shared.shutdown.begun() => return,
            () = cluster.policies_changed.notified() => {}
            Some(ended) = tasks.join_next() => {
                for ended in std::iter::once(ended).chain(std::iter::from_fn(|| tasks.try_join_next())) {
                    match ended {
                        Ok(id) => drop(started.remove(&id)),
                        Err(error) => {
                            tracing::error!(%error, "queue migration failed: restart the node to retry");
                        }
                    }
                }
            }
        }
    }
}

/// Waits until the batches in flight are settled in their predecessors, and lets no others begin until the guard is dropped.
/// Without this, a clean restart would send these batches a second time. Returns `None` after `time_limit`.
pub async fn pause(cluster: &Cluster, time_limit: Duration) -> Option<OwnedRwLockWriteGuard<()>> {
    let paused = tokio::time::timeout(time_limit, Arc::clone(&cluster.migration_batches).write_owned()).await;
    if paused.is_err() {
        tracing::warn!("a queue migration did not stop in time: its last messages may arrive twice");
    }
    paused.ok()
}

/// Migrates one queue. Returns its ID when the queue is deleted, or no longer needs a migration.
async fn migrate(
    shared: Arc<Shared>,
    cluster: Arc<Cluster>,
    id: QueueId,
    permits: Arc<Semaphore>,
) -> QueueId {
    if let Ok(permit) = permits.acquire_owned().await
        && let Some((predecessor, successor)) = ensure_successor(&shared, id).await
    {
        // Ends with the queue or the node.
        let _ = Migration::new(Arc::clone(&shared), predecessor, successor.id).run(&cluster, permit).await;
        // A closed predecessor stays in the topology until its deletion is committed, and gets a new task at once.
        sleep_unless_stopped(&shared.shutdown, RETRY_DELAY).await;
    }
    id
}

/// Returns a queue and its successor, which is created if necessary. Returns `None` if the queue needs no
/// migration.
async fn ensure_successor(shared: &Shared, id: QueueId) -> Option<(Arc<QueueEntry>, Arc<QueueEntry>)> {
    loop {
        {
            let topology = shared.topology();
            let predecessor = topology.queue_by_id(id)?;
            if let Some(successor) = topology.successor_of(id) {
                return Some((Arc::clone(predecessor), Arc::clone(successor)));
            }
            if !predecessor.needs_migration() {
                return None;
            }
        }
        if let Err(error) = shared.apply(INTERNAL_USER, Command::StartMigration { id }).await {
            tracing::debug!(queue = id.0, %error, "queue migration postponed");
            sleep_unless_stopped(&shared.shutdown, RETRY_DELAY).await?;
        }
    }
}

/// Sleeps. Returns `None` if the node stops in the meantime.
async fn sleep_unless_stopped(shutdown: &Shutdown, time: Duration) -> Option<()> {
    tokio::select! {
        biased;
        () = tokio::time::sleep(time) => Some(()),
        () = shutdown.begun() => None,
    }
}

/// Input of a [`Migration`].
enum MigrationInput {
    Messages(Vec<Delivery>),
    /// No message has arrived for a while.
    Idle,
}

/// Consumes from the predecessor and publishes to the successor.
struct Migration {
    shared: Arc<Shared>,
    link: Arc<ClientLink>,
    predecessor: Arc<QueueEntry>,
    successor: QueueId,
    consumer: ConsumerId,
}

impl Migration {
    fn new(shared: Arc<Shared>, predecessor: Arc<QueueEntry>, successor: QueueId) -> Self {
        let link = Arc::new(ClientLink { id: shared.next_id(), mailbox: Mailbox::new(usize::MAX) });
        let consumer = shared.next_id();
        Self { shared, link, predecessor, successor, consumer }
    }

    /// Transfers messages until one of the queues is deleted or the node stops. Releases `permit` when the
    /// initial messages have been transferred.
    async fn run(&self, cluster: &Cluster, permit: OwnedSemaphorePermit) -> Option<()> {
        let (mut permit, mut idle_periods) = (Some(permit), 0);
        self.consume(&mut permit).await?;
        loop {
            let is_complete = !self.successor_entry()?.awaits_older_messages();
            permit.take_if(|_| is_complete);
            match self.next(!is_complete).await? {
                MigrationInput::Messages(deliveries) => {
                    let _in_flight = cluster.migration_batches.read().await;
                    self.transfer(&deliveries).await?;
                    idle_periods = 0;
                }
                MigrationInput::Idle => {
                    idle_periods += 1;
                    let QueueCounts { ready, unacked, .. } = self.counts().await?;
                    if ready == 0 && (unacked == 0 || idle_periods > IDLE_PERIODS_MAX) {
                        self.complete().await;
                    }
                }
            }
        }
    }

    fn successor_entry(&self) -> Option<Arc<QueueEntry>> {
        self.shared.topology().queue_by_id(self.successor).cloned()
    }

    async fn counts(&self) -> Option<QueueCounts> {
        self.shared.queues.counts(&self.predecessor).await.ok()?
    }

    /// Waits until all consumers have moved to the successor, then starts to consume. They requeue their unacknowledged
    /// messages, or settle them first if the queue [restricts them](QueueEntry::restricts_unacked).
    /// That can last until the consumer timeout, so a long wait gives up the permit, and holds up no other migration.
    async fn consume(&self, permit: &mut Option<OwnedSemaphorePermit>) -> Option<()> {
        let goal =
            if self.successor_entry()?.restricts_unacked() { Goal::NoHolders } else { Goal::NoConsumers };
        loop {
            let unused = self.shared.queues.await_counts(&self.predecessor, goal);
            let Ok(counts) = tokio::time::timeout(SLOW_CONSUMER_DELAY, unused).await else {
                if permit.take().is_some() {
                    tracing::warn!(
                        vhost = %self.predecessor.vhost,
                        queue = %self.predecessor.name,
                        "deliveries are paused, because the queue's migration is waiting for a consumer: \
                         have the consumer acknowledge its messages, or close its connection"
                    );
                }
                continue;
            };
            counts.filter(|_| !self.shared.shutdown.has_begun())?;
            let spec = ConsumerSpec {
                id: self.consumer,
                prefetch: BATCH_MESSAGES,
                window_bytes: BATCH_BYTES,
                ..ConsumerSpec::default()
            };
            if let QueueResponse::Consume(Ok(())) =
                self.shared.queues.consume(self.predecessor.target(), Box::new(spec), &self.link).await
            {
                return Some(());
            }
            // The predecessor may have stopped.
            sleep_unless_stopped(&self.shared.shutdown, RETRY_DELAY).await?;
        }
    }

    /// Returns the next input, or `None` if the migration has ended.
    async fn next(&self, report_idle: bool) -> Option<MigrationInput> {
        tokio::select! {
            biased;
            () = self.shared.shutdown.begun() => return None,
            () = self.link.mailbox.wait_until_filled() => {}
            () = tokio::time::sleep(IDLE_BEFORE_COMPLETE), if report_idle => {
                return Some(MigrationInput::Idle);
            }
        }
        let (mut inputs, mut deliveries) = (Vec::new(), Vec::new());
        self.link.mailbox.take(&mut inputs);
        for input in inputs {
            match input {
                ClientInput::Deliver(delivery) => deliveries.push(delivery),
                ClientInput::ConsumerCancelled(_) => return None,
                _ => {}
            }
        }
        Some(MigrationInput::Messages(deliveries))
    }

    /// Publishes messages to the successor and acknowledges them after its confirm.
    async fn transfer(&self, deliveries: &[Delivery]) -> Option<()> {
        let targets = [self.successor_entry()?.target()];
        let mut transfers = TaskTransfers::new(Source::Migration { requeues: 0 });
        let (mut ranges, mut bytes) = (Vec::<SeqRange>::new(), 0);
        for delivery in deliveries {
            for entry in &delivery.entries {
                let record = delivery.data.get(entry.offset as usize..)?;
                let (message, length) = batch::read(record)?;
                transfers.set_source(Source::Migration { requeues: entry.requeues.into() });
                transfers.add(&targets, &message, batch::copies(record));
                bytes += length;
                match ranges.last_mut() {
                    Some((first, count)) if *first + *count == entry.seq => *count += 1,
                    Some(_) | None => ranges.push((entry.seq, 1)),
                }
            }
        }
        let (queue, consumer) = (self.predecessor.target(), self.consumer);
        let kind = if self.store(transfers).await? { Settlement::Migrate } else { Settlement::Withdraw };
        sometimes!("migrated messages are in both queues");
        self.shared.queues.send(queue, QueueRequest::Settle { consumer, kind, ranges });
        self.shared.queues.send(queue, QueueRequest::RefillWindow(consumer, bytes as u64));
        Some(())
    }

    /// Sends records, and returns whether the successor has stored them all. A failure is reported after a delay.
    async fn store(&self, transfers: TaskTransfers) -> Option<bool> {
        // Migrated messages wait for their group as long as necessary, and a successor refuses none.
        let stored = transfers.store(&self.shared.queues, self.shared.shutdown.begun(), Duration::ZERO).await;
        let is_stored = !stored.contains(&false);
        if !is_stored {
            sleep_unless_stopped(&self.shared.shutdown, RETRY_DELAY).await?;
        }
        Some(is_stored)
    }

    /// Marks the migration as complete, so that the successor delivers its own messages. If that fails, it is
    /// retried after the next idle period.
    async fn complete(&self) {
        if self.shared.apply(INTERNAL_USER, Command::CompleteMigration { id: self.successor }).await.is_ok()
            && let Some(successor) = self.successor_entry()
        {
            tracing::info!(
                vhost = %successor.vhost,
                queue = %successor.name,
                "queue migrated to a replicated type, as required by its policy"
            );
        }
    }
}
