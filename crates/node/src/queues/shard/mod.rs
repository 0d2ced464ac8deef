//! A shard owns queues with their consumers and timers, and applies their commands in a single order.
//!
//! It works in rounds. A round takes the inputs from the mailbox, passes each to its queue, and carries out the
//! effects. Deliveries leave at once. Log records, transfers, confirms and writes to the cold store are collected, and
//! leave at the end of the round, so that one sync serves all of them. The leader of a Raft group runs the same code;
//! only its log is replicated.
//!
//! A [`Shard`] consists of a `Core` with the queues, of `Transfers` and of `Commits`. Only the shard itself gives commands
//! to a queue; its parts return what they need. Its methods are here (rounds), in `inputs` (requests) and in `memory`.
//!
//! - `core`: the queues, their log and their timers
//! - `inputs`: requests to the shard
//! - `options`: the options of a queue that follow from its declaration
//! - `effects`: effects that queues request
//! - `dead_letters`: dead letters and other transfers between queues
//! - `transfer_routing`: their new headers and targets
//! - `pending_transfers`: messages that wait for their transfer; `blockers`: the reasons, and the wake-up at their end
//! - `refusals`: messages that a full queue does not take
//! - `undeliverable`: messages whose transfer has failed
//! - `commits`: the shard's part of a `tx.commit`, and the messages that it forwards
//! - `outcomes`: the outcome of a transaction that settles messages at several participants
//! - `quota`: limits for the storage of a vhost, and for waiting dead letters
//! - `message_ids`: memory limit for the IDs of deduplicated messages
//! - `half_messages`: checks and commits of transactional messages
//! - `reports`: traces and notices for operators
//! - `statistics`: queue statistics; `totals`: their running sums
//! - `awaited_counts`: requests that wait for a state of their queue
//! - `deletion`: queues that agree to their deletion
//! - `stopped`: queues that have stopped after a panic
//! - `memory`: spilling to the cold store, and checkpoints; `images`: backups
//! - `record`: format of queue records in the log
//! - `invariants`: what must hold after each round, for tests and the simulation
//! - `log`: records, and what waits until they are durable

mod awaited_counts;
mod blockers;
mod commits;
mod core;
mod dead_letters;
mod deletion;
mod effects;
mod half_messages;
mod images;
mod inputs;
mod invariants;
pub mod log;
mod memory;
mod message_ids;
mod options;
mod outcomes;
mod pending_transfers;
mod quota;
pub mod record;
mod refusals;
mod reports;
mod statistics;
mod stopped;
#[cfg(test)]
mod tests;
mod totals;
mod transfer_routing;
mod undeliverable;

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::vec::Drain;

use tokio::sync::oneshot;
use warren_broker::arguments::QueueType;
use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::{Effect, Queue, QueueCommand};
use warren_broker::report_timer::ReportTimer;
use warren_broker::role::QueueRole;
use warren_broker::topology::QueueEntry;

use self::core::{Core, Slot};
pub use self::transfer_routing::route;
use super::cold::ColdLink;
use super::spill::TrackedQueue;
use crate::base::barrier::{Held, ImageRequest};
use crate::base::containment::{contain, planted_panic};
use crate::base::inputs::{DueReply, ShardInput};
use crate::base::mailbox::Mailbox;
use crate::base::requests::Leadership;
use crate::base::shared::Shared;
use crate::base::timer::Timer;
use dead_letters::Transfers;
use effects::Applied;
use inputs::Reconfiguration;
use log::ShardLog;
pub use log::{RecordSink, take_up_to};
use memory::MemoryAccount;
use message_ids::MessageIdAccount;
pub use options::queue_options;

/// Messages handled before other tasks get their turn.
const ROUND_MESSAGES_MAX: usize = 32 * 1024;
/// Runs of parked messages that a clean stop logs for all queues together, because a group needs them in one entry.
const UNDELIVERED_RANGES_MAX: usize = 50_000;

/// A shard.
pub struct Shard {
    core: Core,
    timer: Timer,
    commits: commits::Commits,
    transfers: Transfers,
    /// Queues that still need new settings.
    reconfigurations: VecDeque<Reconfiguration>,
    requesters: Requesters,
}

/// Reply channels of the requests that are answered between rounds.
#[derive(Default)]
struct Requesters {
    next_due: Option<DueReply>,
    image: Option<ImageRequest>,
    stop: Option<oneshot::Sender<()>>,
}

/// Initial state of a shard.
pub struct ShardStart {
    pub shared: Arc<Shared>,
    pub mailbox: Arc<Mailbox<ShardInput>>,
    pub log_shard: u16,
    pub record_sink: RecordSink,
    pub cold: ColdLink,
    /// The last index in the log.
    pub index: u64,
    /// Number of chunks being spilled.
    pub spilling: usize,
    pub queues: Vec<(Arc<QueueEntry>, Queue)>,
}

impl Shard {
    pub fn new(start: ShardStart) -> Self {
        let account = start.shared.resources.message_budget.open_account(&start.mailbox);
        let message_ids = MessageIdAccount::new(Arc::clone(&start.shared.resources.message_id_bytes));
        let core = Core {
            shared: start.shared,
            mailbox: start.mailbox,
            log: ShardLog::new(start.log_shard, start.record_sink, start.index),
            cold: start.cold,
            slots: Map::default(),
            consumers: Map::default(),
            timers: BTreeSet::new(),
            memory: MemoryAccount::new(account, start.spilling),
            message_ids,
            totals: totals::RunningTotals::default(),
            effects: Vec::new(),
            current_queue: None,
            has_panicked: false,
            awaited_counts: awaited_counts::AwaitedCounts::default(),
        };
        let mut shard = Self {
            core,
            timer: Timer::default(),
            commits: commits::Commits::default(),
            transfers: Transfers::default(),
            reconfigurations: VecDeque::new(),
            requesters: Requesters::default(),
        };
        for (entry, queue) in start.queues {
            shard.insert(entry, queue);
        }
        for slot in shard.core.slots.values_mut() {
            slot.is_stored = true;
        }
        shard
    }

    fn insert(&mut self, entry: Arc<QueueEntry>, queue: Queue) {
        let id = entry.id;
        if entry.role == QueueRole::Undeliverable {
            // The limits for undeliverable messages are in the configuration of this node, not in its declaration.
            self.reconfigurations.push_back(Reconfiguration::Queue(Arc::clone(&entry)));
        }
        let mut slot = Slot {
            usage: quota::QuotaUsage::new(self.core.shared.resources.storage.of(&entry.vhost)),
            entry,
            queue: TrackedQueue::new(queue),
            tick_at_ms: None,
            id_bytes: 0,
            contribution: totals::Contribution::default(),
            is_full: false,
            warnings: ReportTimer::default(),
            pending_gets: VecDeque::new(),
            is_stored: false,
            is_stopped: false,
            is_closed: false,
        };
        slot.restore_stop(&self.core.shared.stopped_parts, &self.core.shared.config);
        let is_closed = slot.queue.is_closed();
        self.core.slots.insert(id, Box::new(slot));
        if is_closed {
            deletion::note_closed(&mut self.core, &self.transfers, id);
        }
        self.core.update_slot(&self.transfers, id);
    }

    /// Runs until the node stops.
    pub async fn run(mut self) {
        self.await_conversion().await;
        self.core.log.append(record::STARTED, Vec::new(), bytes::Bytes::new());
        self.core.log.flush();
        let mut inputs = Vec::new();
        let mut now_ms = self.core.shared.clock.now_ms();
        while self.requesters.stop.is_none() {
            self.wait(now_ms).await;
            self.core.mailbox.take(&mut inputs);
            let mut inputs = inputs.drain(..);
            loop {
                now_ms = self.round(&mut inputs);
                if inputs.len() == 0 {
                    break;
                }
                tokio::task::yield_now().await;
            }
            if self.requesters.next_due.is_some() {
                self.answer_next_due(now_ms);
            }
            if let Some(request) = self.requesters.image.take() {
                self.pause_for_image(request).await;
            }
        }
        let lost =
            self.core.slots.values().filter(|slot| slot.takes_commands() && !slot.entry.survives_restart());
        lost.for_each(|slot| slot.log_dropped_messages());
        self.log_clean_stop();
    }

    /// Until the node's data is converted, handles inputs and writes checkpoints, but runs no timers and no transfers.
    ///
    /// A dead letter that left now would find no leader at its target, perhaps for hours, and the record of its death could
    /// have a format that the earlier release cannot read if the operator returns to it.
    async fn await_conversion(&mut self) {
        let (shared, mut inputs) = (Arc::clone(&self.core.shared), Vec::new());
        while shared.conversion.is_pending() && self.requesters.stop.is_none() {
            if self.core.memory.is_checkpointing() {
                tokio::task::yield_now().await;
            } else {
                tokio::select! {
                    biased;
                    () = shared.conversion.ended() => return,
                    () = self.core.mailbox.wait_until_filled() => {}
                }
            }
            let now_ms = shared.clock.now_ms();
            self.core.mailbox.take(&mut inputs);
            inputs.drain(..).for_each(|input| self.handle(input, now_ms));
            self.core.log.flush();
            self.core.log.send_results();
            self.contained(|shard| shard.manage_memory(now_ms));
        }
    }

    /// Answers [`ShardInput::NextDue`] if no work is left after the round of `now_ms`. Otherwise that work causes another
    /// round.
    ///
    /// A temporary broker has one shard, so a message between two queues is in this shard's transfers or in its mailbox.
    /// The log must be synced too: a queue sends only a limited number of dead letters before the first are stored.
    fn answer_next_due(&mut self, now_ms: u64) {
        self.core.log.flush();
        let is_busy = !self.core.mailbox.is_empty()
            || self.next_round_ms(now_ms).is_some_and(|round_ms| round_ms <= now_ms)
            || self.transfers.is_busy()
            || self.core.cold.is_loading()
            || self.core.memory.queues.spilling_chunks() > 0
            || self.core.log.synced_index() < self.core.log.last_index();
        let Some(reply) = self.requesters.next_due.take_if(|_| !is_busy) else { return };
        // Streams check their retention every few seconds, which would use up the steps of an advance within days. They
        // pass nothing on to other queues, so one check at its end has the same result.
        let is_stream = |id| {
            self.core.slots.get(id).is_some_and(|slot| slot.entry.settings.queue_type == QueueType::Stream)
        };
        let next = self.core.timers.iter().find(|(_, id)| !is_stream(id));
        // The requester may have stopped waiting.
        let _ = reply.send(next.map(|(at_ms, _)| *at_ms));
    }

    /// Handles as many inputs as one round may contain, and all due work. Returns the time of the round.
    #[inline(always)]
    fn round(&mut self, inputs: &mut Drain<'_, ShardInput>) -> u64 {
        let now_ms = self.core.shared.clock.now_ms();
        self.process_inputs(inputs, ROUND_MESSAGES_MAX, now_ms);
        self.finish_round(now_ms);
        now_ms
    }

    /// First part of a round: handles inputs with about `messages_max` messages at most, and due timers.
    #[inline(always)]
    pub fn process_inputs(&mut self, inputs: &mut Drain<'_, ShardInput>, messages_max: usize, now_ms: u64) {
        self.contained(|shard| {
            shard.handle_all(inputs, messages_max, now_ms);
            if !shard.reconfigurations.is_empty() {
                shard.reconfigure(now_ms);
            }
            if shard.transfers.has_paused_sources() {
                let sources = shard.transfers.take_unblocked(&mut shard.core, now_ms);
                shard.resume_dead_letters(sources, now_ms);
            }
            if shard.core.timers.first().is_some_and(|(tick_at_ms, _)| *tick_at_ms <= now_ms) {
                shard.tick(now_ms);
            }
            if shard.core.message_ids.is_used() {
                shard.limit_message_ids(now_ms);
            }
        });
    }

    /// Handles an input outside a round.
    pub fn handle(&mut self, input: ShardInput, now_ms: u64) {
        let mut input = Some(input);
        self.contained(|shard| {
            if let Some(input) = input.take() {
                shard.handle_input(input, now_ms);
            }
        });
    }

    /// Runs `work` again after each panic, without the queue that has caused it.
    #[inline(always)]
    fn contained(&mut self, mut work: impl FnMut(&mut Self)) {
        while let Err(reason) = contain(|| work(self)) {
            self.stop_after_panic(reason);
        }
        if self.core.memory.queues.has_panics() {
            self.stop_panicked_queues();
        }
    }

    /// Runs work whose panic stops this queue.
    #[inline(always)]
    fn for_queue<T>(&mut self, id: QueueId, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.core.current_queue.replace(id);
        let result = work(self);
        self.core.current_queue = outer;
        result
    }

    /// For groups: whether the state of the shard must be discarded, because a panic has interrupted its work.
    pub fn has_panicked(&self) -> bool {
        self.core.has_panicked
    }

    /// Returns the time of the next round if no input arrives, in Unix milliseconds. It may be in the past.
    #[inline(always)]
    pub fn next_round_ms(&self, now_ms: u64) -> Option<u64> {
        let has_more_work = !self.reconfigurations.is_empty()
            || !self.transfers.pending.is_empty()
            || self.core.memory.is_checkpointing();
        if has_more_work {
            return Some(now_ms);
        }
        let timer_ms = self.core.timers.first().map(|(tick_at_ms, _)| *tick_at_ms);
        let memory_ms = self.core.memory.next_check_ms(now_ms);
        let appends_ms = self.core.log.due_at_ms();
        let counts_ms = self.core.awaited_counts.next_due_ms();
        let others = memory_ms.into_iter().chain(appends_ms).chain(counts_ms);
        others.chain(timer_ms).chain(self.transfers_due_ms()).min()
    }

    /// Returns when transfers need a round although no blocker has ended.
    #[inline]
    fn transfers_due_ms(&self) -> Option<u64> {
        self.commits
            .deletions
            .timeout_at_ms()
            .into_iter()
            .chain(self.transfers.undeliverable.next_due_ms())
            .min()
    }

    /// Waits for inputs or due work after the round of `now_ms`.
    async fn wait(&mut self, now_ms: u64) {
        let round_ms = self.next_round_ms(now_ms);
        if round_ms.is_some_and(|round_ms| round_ms <= now_ms) {
            return tokio::task::yield_now().await;
        }
        let mut has_slept = false;
        poll_fn(|cx| {
            if self.core.mailbox.poll_filled(cx).is_ready()
                || self.poll_blockers(cx).is_ready()
                || self.timer.poll(&self.core.shared.clock, round_ms, cx).is_ready()
            {
                return Poll::Ready(());
            }
            has_slept = true;
            Poll::Pending
        })
        .await;
        if !has_slept {
            tokio::task::consume_budget().await;
        }
    }

    /// Sends one tick to each queue whose timer has fired. Queues with more work continue in the next round.
    #[inline(never)]
    fn tick(&mut self, now_ms: u64) {
        let due = self.core.timers.iter().take_while(|(tick_at_ms, _)| *tick_at_ms <= now_ms);
        for id in due.map(|(_, id)| *id).collect::<Vec<_>>() {
            self.apply(id, QueueCommand::Tick, now_ms);
        }
    }

    /// Applies a command and executes its effects. Returns false if the queue does not exist, or takes no commands.
    #[inline]
    fn apply(&mut self, id: QueueId, command: QueueCommand, now_ms: u64) -> bool {
        self.apply_for_sender(id, command, None, now_ms)
    }

    /// Like [`Self::apply`], and collects the results for the sender of the command's messages.
    fn apply_for_sender(
        &mut self,
        id: QueueId,
        command: QueueCommand,
        applied: Option<&mut Applied>,
        now_ms: u64,
    ) -> bool {
        self.run_on_queue(id, applied, now_ms, |queue, effects| queue.apply(command, now_ms, effects))
            .is_some()
    }

    /// Lets a queue work, and executes its effects. Returns `None` if it does not exist or has stopped. A panic is caught
    /// here already, so that the caller can still answer its requester.
    #[inline(always)]
    fn run_on_queue<T>(
        &mut self,
        id: QueueId,
        applied: Option<&mut Applied>,
        now_ms: u64,
        work: impl FnOnce(&mut Queue, &mut Vec<Effect>) -> T,
    ) -> Option<T> {
        let result = contain(|| {
            let slot = self.core.slots.get_mut(&id).filter(|slot| slot.takes_commands())?;
            let evicted_before = undeliverable::evicted(slot);
            let result = work(&mut slot.queue, &mut self.core.effects);
            let evicted = undeliverable::evicted(slot) - evicted_before;
            if evicted > 0 {
                self.transfers.undeliverable.report_evicted(
                    &self.core.shared.statistics,
                    &slot.entry,
                    evicted,
                );
            }
            if !self.core.effects.is_empty() {
                planted_panic("queue", &self.core.effects);
                if slot.entry.settings.features().is_traced && slot.queue.has_features() {
                    slot.trace(
                        &self.core.shared.clock,
                        &self.core.shared.resources,
                        &self.core.shared.events,
                        &mut self.transfers,
                        &self.core.effects,
                        now_ms,
                    );
                }
                match applied {
                    Some(applied) => effects::execute(
                        &mut self.core,
                        &mut self.transfers,
                        &mut self.commits,
                        id,
                        applied,
                        now_ms,
                    ),
                    None => effects::execute(
                        &mut self.core,
                        &mut self.transfers,
                        &mut self.commits,
                        id,
                        &mut Applied::default(),
                        now_ms,
                    ),
                }
            }
            self.core.update_slot(&self.transfers, id);
            Some(result)
        });
        result
            .map_err(|reason| {
                stopped::stop_queue(&mut self.core, &mut self.transfers, &mut self.commits, id, &reason);
            })
            .ok()
            .flatten()
    }

    /// Second part of a round: writes the log, and sends replies and confirms.
    #[inline(always)]
    pub fn finish_round(&mut self, now_ms: u64) {
        self.contained(|shard| shard.write_and_reply(now_ms));
    }

    #[inline(always)]
    fn write_and_reply(&mut self, now_ms: u64) {
        if self.has_work_for_other_queues() {
            self.work_for_other_queues(now_ms);
        }
        self.core.log.flush_if_due(now_ms);
        self.core.log.send_results();
        self.manage_memory(now_ms);
        if !self.core.awaited_counts.is_empty() {
            self.core.awaited_counts.answer(&self.core.slots, now_ms);
        }
        if cfg!(debug_assertions) {
            invariants::check(&mut self.core);
        }
    }

    /// Whether dead letters, due messages or the messages of commits are in flight.
    #[inline]
    fn has_work_for_other_queues(&self) -> bool {
        !self.transfers.is_idle() || !self.commits.is_idle()
    }

    #[inline(never)]
    fn work_for_other_queues(&mut self, now_ms: u64) {
        self.transfers.begin_round();
        while let Some(id) = self.transfers.transfer_pending(&mut self.core, now_ms) {
            self.resume_dead_letters([id], now_ms);
        }
        if !self.commits.is_idle() {
            self.commits.send_forwards(&self.core, &mut self.transfers, now_ms);
            self.commits.answer_awaited(&self.core);
            for request in self.commits.deletions.take_ready(&self.core, now_ms) {
                self.handle_input(request, now_ms);
            }
        }
        let sources = self.transfers.send_undeliverable(&self.core, now_ms);
        self.resume_dead_letters(sources, now_ms);
        self.transfers.send_batches(&mut self.core, now_ms);
        self.commits.confirms.release(&self.core.slots, &mut self.core.log);
    }

    fn resume_dead_letters(&mut self, queues: impl IntoIterator<Item = QueueId>, now_ms: u64) {
        for id in queues {
            self.apply(id, QueueCommand::ResumeDeadLetters, now_ms);
        }
    }

    /// For groups: sets whether further dead letters and due messages are left to the next leader.
    pub fn hold_dead_letters(&mut self, is_held: bool) {
        self.transfers.is_held = is_held;
    }

    /// For groups: sets the term of this leader and the end of its lease.
    pub fn set_lease(&mut self, leadership: Leadership, until_ms: u64) {
        self.transfers.lease = Some((leadership, until_ms));
    }

    /// Becomes ready when a blocker has ended. The caller must then run a round.
    #[inline]
    pub fn poll_blockers(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.transfers.blockers.poll(&self.core, cx)
    }

    pub fn log(&mut self) -> &mut ShardLog {
        &mut self.core.log
    }

    /// Whether publishers should pause to let consumers, the disk or the log catch up.
    pub fn is_paused(&self) -> bool {
        !self.core.mailbox.has_capacity()
    }

    pub fn has_queue(&self, id: QueueId) -> bool {
        self.core.slots.contains_key(&id)
    }

    pub fn queue_ids(&self) -> Vec<QueueId> {
        self.core.slots.keys().copied().collect()
    }

    /// Returns the queues that are neither stopped nor broken.
    pub fn intact_queues(&self) -> impl Iterator<Item = (QueueId, &Queue)> {
        let slots = self.core.slots.iter().filter(|(_, slot)| !slot.is_stopped && !slot.queue.is_broken());
        slots.map(|(id, slot)| (*id, &*slot.queue))
    }

    pub fn queue_count(&self) -> usize {
        self.core.slots.len()
    }

    /// Records which messages were never delivered, so that a restart does not mark them as redelivered.
    ///
    /// `CLEAN_STOP` comes last and makes the records before it valid, and `STARTED` of the next run ends that.
    /// Otherwise a crash in the next run would find the old records, and deliver messages a second time without the
    /// flag `redelivered`.
    pub fn log_clean_stop(&mut self) {
        let mut ranges_left = UNDELIVERED_RANGES_MAX;
        for (id, slot) in self
            .core
            .slots
            .iter()
            .filter(|(_, slot)| slot.entry.survives_restart() && !slot.queue.is_broken())
        {
            let head = record::delivered(*id, &slot.queue.delivered(&mut ranges_left));
            self.core.log.append(record::DELIVERED, head, bytes::Bytes::new());
        }
        self.core.log.append(record::CLEAN_STOP, Vec::new(), bytes::Bytes::new());
        self.core.log.flush();
        if let Some(reply) = self.requesters.stop.take() {
            // The requester may have stopped waiting.
            let _ = reply.send(());
        }
    }

    /// Takes an image between two rounds, and handles no input until the barrier ends.
    #[expect(clippy::needless_pass_by_ref_mut, reason = "a future with a shared reference would not be Send")]
    async fn pause_for_image(&mut self, request: ImageRequest) {
        self.send_image(request, None);
        self.core.shared.barrier.pass(Held::Requests).await;
    }

    /// For groups, which must keep running their rounds.
    pub fn holds_requests(&self) -> bool {
        self.core.shared.barrier.holds(Held::Requests)
    }

    /// Sends the image of the queues. A group passes the term of its leader.
    pub fn send_image(&self, request: ImageRequest, term: Option<u64>) {
        images::send(&self.core, request, term);
    }

    /// Adds the counters of all queues to the node's totals, before the shard is dropped.
    pub fn retain_all_counts(&self) {
        self.core
            .slots
            .values()
            .filter(|slot| !slot.is_stopped)
            .for_each(|slot| slot.retain_counts(&self.core.shared.statistics, false));
    }

    /// Returns a digest of each queue's contents. `read` returns chunks that are only in the cold store.
    #[cfg(any(test, feature = "testing"))]
    pub fn digests(
        &self,
        read: &dyn Fn(QueueId, u64) -> Option<bytes::Bytes>,
    ) -> std::collections::BTreeMap<QueueId, Option<warren_broker::queue::Digest>> {
        self.core.slots.iter().map(|(id, slot)| (*id, slot.queue.digest(|first| read(*id, first)))).collect()
    }

    /// A panic that belongs to no queue stops all of them, unless the shard belongs to a group, or they have all stopped
    /// already: then the caller gets it.
    #[cold]
    fn stop_after_panic(&mut self, reason: String) {
        match self.core.current_queue.take() {
            Some(id) => {
                stopped::stop_queue(&mut self.core, &mut self.transfers, &mut self.commits, id, &reason);
            }
            None if self.core.log.is_group()
                || self.core.slots.values().all(|slot| slot.queue.is_broken()) =>
            {
                std::panic::resume_unwind(Box::new(reason));
            }
            None => {
                for id in self.queue_ids() {
                    stopped::stop_queue(&mut self.core, &mut self.transfers, &mut self.commits, id, &reason);
                }
            }
        }
    }

    /// Stops the queues that have panicked while they were spilled or written.
    #[cold]
    fn stop_panicked_queues(&mut self) {
        for (id, reason) in self.core.memory.queues.take_panics() {
            stopped::stop_queue(&mut self.core, &mut self.transfers, &mut self.commits, id, &reason);
        }
    }
}
