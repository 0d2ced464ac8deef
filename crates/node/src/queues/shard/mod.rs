//! A shard owns queues with their consumers and timers, and applies their commands in a single order.
//!
//! It works in rounds. A round takes the inputs from the mailbox, passes each to its queue, and carries out the
//! effects. Deliveries leave at once. Log records, transfers, confirms and writes to the cold store are collected, and
//! leave at the end of the round, so that one sync serves all of them. The leader of a Raft group runs the same code;
//! only its log is replicated.
//!
//! - `inputs`: requests to the shard
//! - `options`: the options of a queue that follow from its declaration
//! - `effects`: effects that queues request
//! - `dead_letters`: dead letters and other transfers between queues
//! - `transfer_routing`: their new headers and targets
//! - `pending_transfers`: messages that wait for their transfer; `blockers`: the reasons, and the wake-up at their end
//! - `refusals`: messages that a full queue does not take
//! - `undeliverable`: messages whose transfer has failed
//! - `commits`: the shard's part of a `tx.commit`, and the messages that it forwards
//! - `promises`: the outcome of a transaction that settles messages in several places
//! - `charges`: limits for the storage of a vhost, and for waiting dead letters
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
mod charges;
mod commits;
mod dead_letters;
mod deletion;
mod effects;
mod half_messages;
mod images;
mod inputs;
mod invariants;
mod log;
mod memory;
mod message_ids;
mod options;
mod pending_transfers;
mod promises;
pub(crate) mod record;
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
use std::task::Poll;
use std::vec::Drain;

use tokio::sync::oneshot;
use warren_core::broker::arguments::QueueType;
use warren_core::broker::ids::QueueId;
use warren_core::broker::maps::Map;
use warren_core::broker::queue::{ConsumerId, Effect, Queue, QueueCommand};
use warren_core::broker::report_timer::ReportTimer;
use warren_core::broker::role::QueueRole;
use warren_core::broker::topology::QueueEntry;

pub(crate) use self::transfer_routing::route;
use super::cold::ColdLink;
use super::spill::TrackedQueue;
use crate::base::containment::{contain, planted_panic};
use crate::base::hold::ImageRequest;
use crate::base::inputs::{ClientLink, DueReply, ShardInput};
use crate::base::mailbox::Mailbox;
use crate::base::requests::ReplyTo;
use crate::base::shared::Shared;
use crate::base::timer::Timer;
use dead_letters::Transfers;
use effects::Applied;
use inputs::Reconfiguration;
use log::ShardLog;
pub(crate) use log::{RecordSink, take_up_to};
use memory::MemoryAccount;
use message_ids::MessageIdAccount;
pub(crate) use options::queue_options;

/// Messages handled before other tasks get their turn.
const ROUND_MESSAGES_MAX: usize = 32 * 1024;
/// Runs of parked messages that a clean stop logs for all queues together, because a group needs them in one entry.
const UNDELIVERED_RANGES_MAX: usize = 50_000;

/// A queue and the shard's data about it.
struct Slot {
    entry: Arc<QueueEntry>,
    queue: TrackedQueue,
    /// Next time at which the queue needs a tick, as registered in the shard's timers.
    tick_at_ms: Option<u64>,
    id_bytes: usize,
    meter: charges::Meter,
    contribution: totals::Contribution,
    /// Publishers wait for the queue.
    is_full: bool,
    pending_gets: VecDeque<ReplyTo>,
    /// The cold store may contain a part of the queue. Deleting there is expensive, and most temporary queues never get there.
    is_stored: bool,
    /// For the warnings about lost checks or traces.
    warnings: ReportTimer,
    /// The queue gets no more commands; see [`stopped`].
    is_stopped: bool,
    /// The queue has agreed to its deletion, and gets no more commands; see [`deletion`].
    is_closed: bool,
}

impl Slot {
    #[inline]
    fn takes_commands(&self) -> bool {
        !self.is_stopped && !self.is_closed
    }
}

impl AsMut<TrackedQueue> for Box<Slot> {
    fn as_mut(&mut self) -> &mut TrackedQueue {
        &mut self.queue
    }
}

/// A shard.
pub(crate) struct Shard {
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox<ShardInput>>,
    log: ShardLog,
    cold: ColdLink,
    /// Boxed, because a slot is large: the map has spare capacity, and copies its entries when it grows.
    slots: Map<QueueId, Box<Slot>>,
    consumers: Map<ConsumerId, Arc<ClientLink>>,
    timers: BTreeSet<(u64, QueueId)>,
    timer: Timer,
    commits: commits::Commits,
    transfers: Transfers,
    memory: MemoryAccount,
    message_ids: MessageIdAccount,
    totals: totals::RunningTotals,
    effects: Vec<Effect>,
    /// Queues that still need new settings.
    reconfigurations: VecDeque<Reconfiguration>,
    requesters: Requesters,
    /// The queue for which the shard works at the moment. A panic stops this one.
    current_queue: Option<QueueId>,
    /// Whether a panic has interrupted the shard's work since its start.
    has_panicked: bool,
}

/// Reply channels of the requests that are answered between rounds.
#[derive(Default)]
struct Requesters {
    counts: awaited_counts::AwaitedCounts,
    next_due: Option<DueReply>,
    image: Option<ImageRequest>,
    stop: Option<oneshot::Sender<()>>,
}

/// Initial state of a shard.
pub(crate) struct ShardStart {
    pub(crate) shared: Arc<Shared>,
    pub(crate) mailbox: Arc<Mailbox<ShardInput>>,
    pub(crate) log_shard: u16,
    pub(crate) record_sink: RecordSink,
    pub(crate) cold: ColdLink,
    /// The last index in the log.
    pub(crate) index: u64,
    /// Number of chunks being spilled.
    pub(crate) spilling: usize,
    pub(crate) queues: Vec<(Arc<QueueEntry>, Queue)>,
}

impl Shard {
    pub(crate) fn new(start: ShardStart) -> Self {
        let account = start.shared.resources.message_budget.open_account(&start.mailbox);
        let message_ids = MessageIdAccount::new(Arc::clone(&start.shared.resources.message_id_bytes));
        let mut shard = Self {
            shared: start.shared,
            mailbox: start.mailbox,
            cold: start.cold,
            log: ShardLog::new(start.log_shard, start.record_sink, start.index),
            slots: Map::default(),
            consumers: Map::default(),
            timers: BTreeSet::new(),
            timer: Timer::default(),
            commits: commits::Commits::default(),
            transfers: Transfers::default(),
            memory: MemoryAccount::new(account, start.spilling),
            message_ids,
            totals: totals::RunningTotals::default(),
            effects: Vec::new(),
            reconfigurations: VecDeque::new(),
            requesters: Requesters::default(),
            current_queue: None,
            has_panicked: false,
        };
        for (entry, queue) in start.queues {
            shard.insert(entry, queue);
        }
        shard.slots.values_mut().for_each(|slot| slot.is_stored = true);
        shard
    }

    fn insert(&mut self, entry: Arc<QueueEntry>, queue: Queue) {
        let id = entry.id;
        if entry.role == QueueRole::Undeliverable {
            // The limits for undeliverable messages are in the configuration of this node, not in its declaration.
            self.reconfigurations.push_back(Reconfiguration::Queue(Arc::clone(&entry)));
        }
        let mut slot = Slot {
            meter: charges::Meter::new(self.shared.resources.storage.of(&entry.vhost)),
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
        slot.restore_stop(&self.shared.stopped_parts, &self.shared.config);
        let is_closed = slot.queue.is_closed();
        self.slots.insert(id, Box::new(slot));
        if is_closed {
            self.note_closed(id);
        }
        self.update_slot(id);
    }

    /// Runs until the node stops.
    pub(crate) async fn run(mut self) {
        self.log.append(record::STARTED, Vec::new(), bytes::Bytes::new());
        self.log.flush();
        let mut inputs = Vec::new();
        let mut now_ms = self.shared.clock.now_ms();
        while self.requesters.stop.is_none() {
            self.wait(now_ms).await;
            self.mailbox.take(&mut inputs);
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
        let lost = self.slots.values().filter(|slot| slot.takes_commands() && !slot.entry.survives_restart());
        lost.for_each(|slot| slot.log_dropped_messages());
        self.log_clean_stop();
    }

    /// Answers [`ShardInput::NextDue`] if no work is left after the round of `now_ms`. Otherwise that work causes another
    /// round.
    ///
    /// A temporary broker has one shard, so a message between two queues is in this shard's transfers or in its mailbox.
    /// The log must be synced too: a queue sends only a limited number of dead letters before the first are stored.
    fn answer_next_due(&mut self, now_ms: u64) {
        self.log.flush();
        let is_busy = !self.mailbox.is_empty()
            || self.next_round_ms(now_ms).is_some_and(|round_ms| round_ms <= now_ms)
            || self.transfers.is_busy()
            || self.cold.is_loading()
            || self.memory.queues.spilling_chunks() > 0
            || self.log.synced_index() < self.log.last_index();
        let Some(reply) = self.requesters.next_due.take_if(|_| !is_busy) else { return };
        // Streams check their retention every few seconds, which would use up the steps of an advance within days. They
        // pass nothing on to other queues, so one check at its end has the same result.
        let is_stream =
            |id| self.slots.get(id).is_some_and(|slot| slot.entry.settings.queue_type == QueueType::Stream);
        let next = self.timers.iter().find(|(_, id)| !is_stream(id));
        // The requester may have stopped waiting.
        let _ = reply.send(next.map(|(at_ms, _)| *at_ms));
    }

    /// Handles as many inputs as one round may contain, and all due work. Returns the time of the round.
    #[inline(always)]
    fn round(&mut self, inputs: &mut Drain<'_, ShardInput>) -> u64 {
        let now_ms = self.shared.clock.now_ms();
        self.process_inputs(inputs, ROUND_MESSAGES_MAX, now_ms);
        self.finish_round(now_ms);
        now_ms
    }

    /// First part of a round: handles inputs with about `messages_max` messages at most, and due timers.
    #[inline(always)]
    pub(crate) fn process_inputs(
        &mut self,
        inputs: &mut Drain<'_, ShardInput>,
        messages_max: usize,
        now_ms: u64,
    ) {
        self.contained(|shard| {
            shard.handle_all(inputs, messages_max, now_ms);
            if !shard.reconfigurations.is_empty() {
                shard.reconfigure(now_ms);
            }
            if shard.transfers.has_paused_sources() {
                shard.retry_blocked_transfers(now_ms);
            }
            if shard.timers.first().is_some_and(|(tick_at_ms, _)| *tick_at_ms <= now_ms) {
                shard.tick(now_ms);
            }
            if shard.message_ids.is_used() {
                shard.limit_message_ids(now_ms);
            }
        });
    }

    /// Handles an input outside a round.
    pub(crate) fn handle(&mut self, input: ShardInput, now_ms: u64) {
        let mut input = Some(input);
        self.contained(|shard| input.take().into_iter().for_each(|input| shard.handle_input(input, now_ms)));
    }

    /// Runs `work` again after each panic, without the queue that has caused it.
    #[inline(always)]
    fn contained(&mut self, mut work: impl FnMut(&mut Self)) {
        while let Err(reason) = contain(|| work(self)) {
            self.stop_after_panic(reason);
        }
        if self.memory.queues.has_panics() {
            self.stop_panicked_queues();
        }
    }

    /// Runs work whose panic stops this queue.
    #[inline(always)]
    fn for_queue<T>(&mut self, id: QueueId, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.current_queue.replace(id);
        let result = work(self);
        self.current_queue = outer;
        result
    }

    /// For groups: whether the state of the shard must be discarded, because a panic has interrupted its work.
    pub(crate) fn has_panicked(&self) -> bool {
        self.has_panicked
    }

    /// Returns the time of the next round if no input arrives, in Unix milliseconds. It may be in the past.
    #[inline(always)]
    pub(crate) fn next_round_ms(&self, now_ms: u64) -> Option<u64> {
        let has_more_work = !self.reconfigurations.is_empty()
            || !self.transfers.pending.is_empty()
            || self.memory.is_checkpointing();
        if has_more_work {
            return Some(now_ms);
        }
        let timer_ms = self.timers.first().map(|(tick_at_ms, _)| *tick_at_ms);
        let memory_ms = self.memory.next_check_ms(now_ms);
        let appends_ms = self.log.due_at_ms();
        let counts_ms = self.requesters.counts.next_due_ms();
        let others = memory_ms.into_iter().chain(appends_ms).chain(counts_ms);
        others.chain(timer_ms).chain(self.transfers_due_ms()).min()
    }

    /// Waits for inputs or due work after the round of `now_ms`.
    async fn wait(&mut self, now_ms: u64) {
        let round_ms = self.next_round_ms(now_ms);
        if round_ms.is_some_and(|round_ms| round_ms <= now_ms) {
            return tokio::task::yield_now().await;
        }
        let mut has_slept = false;
        poll_fn(|cx| {
            if self.mailbox.poll_filled(cx).is_ready()
                || self.poll_blockers(cx).is_ready()
                || self.timer.poll(&self.shared.clock, round_ms, cx).is_ready()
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
        let due = self.timers.iter().take_while(|(tick_at_ms, _)| *tick_at_ms <= now_ms);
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
            let slot = self.slots.get_mut(&id).filter(|slot| slot.takes_commands())?;
            let evicted_before = undeliverable::evicted(slot);
            let result = work(&mut slot.queue, &mut self.effects);
            let evicted = undeliverable::evicted(slot) - evicted_before;
            if evicted > 0 {
                self.transfers.undeliverable.report_evicted(&self.shared.statistics, &slot.entry, evicted);
            }
            if !self.effects.is_empty() {
                planted_panic("queue", &self.effects);
                if slot.entry.settings.features().is_traced && slot.queue.has_features() {
                    slot.trace(
                        &self.shared.clock,
                        &self.shared.resources,
                        &self.shared.events,
                        &mut self.transfers,
                        &self.effects,
                        now_ms,
                    );
                }
                match applied {
                    Some(applied) => self.execute_effects(id, applied, now_ms),
                    None => self.execute_effects(id, &mut Applied::default(), now_ms),
                }
            }
            self.update_slot(id);
            Some(result)
        });
        result.map_err(|reason| self.stop_queue(id, &reason)).ok().flatten()
    }

    /// Updates the queue's timer and its memory usage.
    fn update_slot(&mut self, id: QueueId) {
        self.requesters.counts.note_change(id);
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let tick_at_ms = if slot.takes_commands() { slot.queue.next_due_at_ms() } else { None };
        if tick_at_ms != slot.tick_at_ms {
            if let Some(old_tick_ms) = slot.tick_at_ms {
                self.timers.remove(&(old_tick_ms, id));
            }
            self.timers.extend(tick_at_ms.map(|at_ms| (at_ms, id)));
            slot.tick_at_ms = tick_at_ms;
        }
        self.memory.queues.update(id, &mut slot.queue);
        self.totals.note_change(id, &mut slot.contribution);
        if !slot.is_stopped {
            slot.meter.update(&slot.queue);
        }
        let id_bytes = if slot.is_stopped { 0 } else { slot.queue.id_bytes() };
        if id_bytes != slot.id_bytes {
            self.message_ids.queue_changed(slot.id_bytes, id_bytes);
            slot.id_bytes = id_bytes;
        }
        // Publishers do not wait for a target that is not available. Replicated queues have most publishers on other
        // nodes.
        let is_full = slot.takes_commands()
            && slot.queue.is_outpaced()
            && !self.transfers.is_blocked(id)
            && !self.log.is_group();
        if is_full != slot.is_full {
            self.shared.resources.full_queues.set_full(id, is_full);
            slot.is_full = is_full;
        }
    }

    /// Second part of a round: writes the log, and sends replies and confirms.
    #[inline(always)]
    pub(crate) fn finish_round(&mut self, now_ms: u64) {
        self.contained(|shard| shard.write_and_reply(now_ms));
    }

    #[inline(always)]
    fn write_and_reply(&mut self, now_ms: u64) {
        if self.has_work_for_other_queues() {
            self.work_for_other_queues(now_ms);
        }
        self.log.flush_if_due(now_ms);
        self.log.send_results();
        self.manage_memory(now_ms);
        if !self.requesters.counts.is_empty() {
            self.answer_awaited_counts(now_ms);
        }
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Whether dead letters, due messages or the messages of commits are in flight.
    #[inline]
    fn has_work_for_other_queues(&self) -> bool {
        !self.transfers.is_idle() || !self.commits.is_idle()
    }

    #[inline(never)]
    fn work_for_other_queues(&mut self, now_ms: u64) {
        self.transfer_pending(now_ms);
        if !self.commits.is_idle() {
            self.continue_commits(now_ms);
        }
        self.send_undeliverable(now_ms);
        self.send_transfers(now_ms);
        self.commits.confirms.release(&self.slots, &mut self.log);
    }

    pub(crate) fn log(&mut self) -> &mut ShardLog {
        &mut self.log
    }

    /// Whether publishers should pause to let consumers, the disk or the log catch up.
    pub(crate) fn is_paused(&self) -> bool {
        !self.mailbox.has_capacity()
    }

    pub(crate) fn has_queue(&self, id: QueueId) -> bool {
        self.slots.contains_key(&id)
    }

    pub(crate) fn queue_ids(&self) -> Vec<QueueId> {
        self.slots.keys().copied().collect()
    }

    /// Returns the queues that are neither stopped nor broken.
    pub(crate) fn intact_queues(&self) -> impl Iterator<Item = (QueueId, &Queue)> {
        let slots = self.slots.iter().filter(|(_, slot)| !slot.is_stopped && !slot.queue.is_broken());
        slots.map(|(id, slot)| (*id, &*slot.queue))
    }

    pub(crate) fn queue_count(&self) -> usize {
        self.slots.len()
    }

    /// Records which messages were never delivered, so that a restart does not mark them as redelivered.
    ///
    /// `CLEAN_STOP` comes last and makes the records before it valid, and `STARTED` of the next run ends that.
    /// Otherwise a crash in the next run would find the old records, and deliver messages a second time without the
    /// flag `redelivered`.
    pub(crate) fn log_clean_stop(&mut self) {
        let mut ranges_left = UNDELIVERED_RANGES_MAX;
        for (id, slot) in
            self.slots.iter().filter(|(_, slot)| slot.entry.survives_restart() && !slot.queue.is_broken())
        {
            let head = record::delivered(*id, &slot.queue.delivered(&mut ranges_left));
            self.log.append(record::DELIVERED, head, bytes::Bytes::new());
        }
        self.log.append(record::CLEAN_STOP, Vec::new(), bytes::Bytes::new());
        self.log.flush();
        if let Some(reply) = self.requesters.stop.take() {
            // The requester may have stopped waiting.
            let _ = reply.send(());
        }
    }
}
