//! One queue as a state machine: receives commands and returns effects.
//!
//! Each message has a number. Messages below the cursor were delivered at least once, or are withheld from
//! delivery. With priorities, each lane has its own cursor:
//!
//! ```text
//!    settled | requeued (ready) | unacknowledged | withheld     cursor     ready
//! --------------------------------------------------------------^----------------- next_seq
//! ```
//!
//! `alive` = `ready` + `unacked` + `withheld` is true after every command. Withheld messages are being
//! dead-lettered, are in a retry delay, or are claimed by an operator.
//!
//! - `command`, `effect`: requests to the queue and to its caller; `operations`: requests of operators
//! - `messages`, `segment`, `bits`, `requeues`: messages in memory and their requeue counts
//! - `lanes`, `priorities`: one lane per priority
//! - `migration`: messages of a predecessor
//! - `cold_storage`, `chunk`, `row`, `recovery`: spilling, checkpoints and recovery
//! - `consumers`, `turns`, `prefetch`: consumer capacity and order
//! - `delivery`, `settling`, `expiry`, `due_times`: the life of a message
//! - `due_index`, `due_loading`: loads messages from the cold store before they are due
//! - `dead_letters`: sends dead letters in order
//! - `retries`: delays before redelivery
//! - `duplicates`: deduplication
//! - `history_replay`: copies of all messages for new bindings
//! - `browse`, `claims`: messages that an operator views and moves
//! - `counters`, `sizes`: statistics
//! - `limits`, `body_lengths`: length limits
//! - `reconfigure`: changes of options at runtime
//! - `replica`: followers of a replicated queue
//! - `reservation`: message numbers for open transactions
//! - `features`, `tables`: where the following features join in, and their durable state
//! - `stream`: consumers that do not remove messages
//! - `keyed`: message groups and tenants
//! - `producers`: producer sequences
//! - `named`: delayed messages with an ID, and half messages

mod bits;
mod body_lengths;
mod browse;
mod chunk;
mod claims;
mod cold_storage;
mod command;
mod consumers;
mod counters;
mod dead_letters;
mod delivery;
mod due_index;
mod due_loading;
mod due_times;
mod duplicates;
mod effect;
mod expiry;
mod features;
mod history_replay;
mod keyed;
mod lanes;
mod limits;
mod messages;
mod migration;
mod named;
mod operations;
mod prefetch;
mod priorities;
mod producers;
mod reconfigure;
mod recovery;
mod replica;
mod requeues;
mod reservation;
mod retries;
mod row;
mod segment;
mod settling;
mod sizes;
mod stream;
mod tables;
#[cfg(test)]
mod tests;
mod turns;

use std::collections::{BTreeSet, VecDeque};

pub use browse::{BrowsePage, BrowseRequest, BrowsedMessage, MessageState, RecordLocation, is_before_ends};
pub use chunk::{ChunkData, join_parts, part_count, records_in_chunk};
pub use cold_storage::{ChunkWrite, MemoryPressure, SPILL_BYTES_MIN};
pub use command::QueueCommand;
pub use consumers::{ConsumerId, ConsumerSpec};
pub use due_loading::{DueMessages, DueRequest};
pub use effect::Notice;
pub use effect::{DeathReason, Delivery, DeliveryEntry, Effect, GetReply, RequeueRun, RetryRun, SeqRange};
pub use features::FeatureStats;
pub use keyed::{GroupInfo, GroupStats, TenantInfo, TenantStats};
pub use migration::{MIGRATED_PRIORITY_MAX, MigrationState};
pub use named::{WaitingStats, commit_key};
pub use operations::{Operation, OperationResult};
pub use prefetch::SharedPrefetch;
pub use priorities::Priorities;
pub use producers::{ProducerInfo, ProducerStats};
pub use replica::Digest;
pub use sizes::Sizes;
pub use stream::{OffsetInfo, StreamStats};

use super::arguments::{Features, Overflow, RequeueCause, RetrySchedule};
use super::batch::{Batch, Role};
use super::deduplication::{Deduplication, IdCache};
use counters::Counters;
use dead_letters::PendingDeadLetters;
use due_loading::DueLoading;
use due_times::DueTimes;
use history_replay::HistoryReplay;
use limits::Limits;
use messages::Messages;
use reservation::Reservation;
use retries::Retries;
use segment::StoreState;
use serde::{Deserialize, Serialize};

/// Consumer ID for messages that were fetched with `basic.get`.
pub const BASIC_GET_CONSUMER: ConsumerId = 0;

/// Options from the declaration and policies of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Persistent messages survive a restart.
    pub durable: bool,
    /// Other nodes replay the same log records and may become the leader. Message numbers therefore depend on
    /// the records only, and clients may settle messages that an earlier leader delivered.
    pub replicated: bool,
    /// Delete the queue with its last consumer.
    pub auto_delete: bool,
    /// Time to live of messages in milliseconds.
    pub message_ttl_ms: Option<u64>,
    /// Time without use after which the queue is deleted, in milliseconds.
    pub expires_ms: Option<u64>,
    /// Whether the queue has a dead-letter exchange. The caller knows which one.
    pub dead_letters: bool,
    /// Messages are not delivered but leave like dead letters when their delay ends.
    pub is_delay_queue: bool,
    /// Deliver to one consumer at a time.
    pub single_active_consumer: bool,
    /// The single active consumer is replaced by one with a higher priority (RabbitMQ: Quorum Queues).
    pub yields_to_priority: bool,
    /// Maximum number of ready messages.
    pub max_length: Option<u64>,
    /// Maximum total body size of ready messages.
    pub max_length_bytes: Option<u64>,
    /// Behaviour when a limit is exceeded.
    pub overflow: Overflow,
    /// Maximum number of requeues. `u64::MAX` counts them without a limit, `None` does not count them.
    pub delivery_limit: Option<u64>,
    /// Delay before requeued messages are delivered again.
    pub retry: Option<RetrySchedule>,
    /// `None` ignores priorities.
    pub priorities: Option<Priorities>,
    /// Drop messages with repeated IDs.
    pub deduplication: Option<Deduplication>,
    /// Capacity of the ID cache for an exchange that checks for duplicates itself.
    pub id_cache_size: Option<usize>,
    /// An operator has paused deliveries. Publishing is still possible.
    pub paused: bool,
    /// Whether the queue replaces another one, whose messages are delivered first.
    pub migration: MigrationState,
    pub features: Option<Box<Features>>,
}

#[derive(Debug, Default)]
pub struct Queue {
    options: Options,
    messages: Messages,
    consumers: consumers::QueueConsumers,
    /// Requeued messages that are ready.
    requeued: BTreeSet<u64>,
    /// Messages in `requeued` that were never delivered, because they arrived after the cursor had passed
    /// them.
    late_arrivals: BTreeSet<u64>,
    /// Message numbers for open transactions.
    reservations: Vec<Reservation>,
    /// Messages that are neither ready nor unacknowledged: being dead-lettered, in a retry delay, or claimed.
    withheld: BTreeSet<u64>,
    retries: Retries,
    /// Messages in `withheld` that an operator moves.
    claims: claims::Claims,
    /// The targets of dead letters are full.
    are_dead_letters_paused: bool,
    /// Dead letters were taken back because a mailbox on the way to the target was full.
    are_dead_letters_postponed: bool,
    /// Dead letters that must be loaded first, and those after them.
    pending_dead_letters: PendingDeadLetters,
    ready: u64,
    unacked: u64,
    limits: Limits,
    /// New limits are not fully enforced yet.
    is_enforcing_limits: bool,
    /// The last step did not expire all due messages. Nothing is delivered until they are gone.
    has_overdue_messages: bool,
    /// Present if the queue or its exchange uses deduplication.
    id_cache: Option<Box<IdCache>>,
    history_replays: VecDeque<HistoryReplay>,
    /// Due times of ready messages in memory.
    due_times: DueTimes,
    due_loading: DueLoading,
    /// Memory pressure at the last call of [`Self::spill`].
    memory_pressure: MemoryPressure,
    last_used_ms: u64,
    /// Time of the restart or leader change; 0 for a new queue.
    recovered_ms: u64,
    /// A consumer ended during consumer recovery.
    lost_consumer_in_recovery: bool,
    /// Clients may still have deliveries of the previous leader that count as ready here. Until they are
    /// known, nothing is delivered, expired or dropped.
    are_deliveries_recovering: bool,
    /// `basic.get` requests that wait for a chunk, with their `no_ack` flag.
    pending_gets: VecDeque<bool>,
    /// Reused buffer for the slots that received messages in a round.
    served_slots: Vec<usize>,
    counters: Counters,
    /// Durable state of features.
    tables: Option<Box<tables::Tables>>,
    /// Their other state.
    features: features::FeatureState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueCounts {
    /// Can be delivered now.
    pub ready: u64,
    /// Requeued and in a retry delay.
    pub delayed: u64,
    /// Delivered and not settled.
    pub unacked: u64,
    /// Being dead-lettered, or claimed by an operator.
    pub dead_lettering: u64,
    pub consumers: u32,
}

impl Queue {
    #[must_use]
    pub fn new(options: Options, now_ms: u64) -> Self {
        let mut queue = Self { last_used_ms: now_ms, ..Self::default() };
        queue.set_options(options);
        queue
    }

    /// Sets the options of a new or recovering queue. Must be called before [`Self::finish_recovery`] and
    /// before the first delivery.
    pub fn set_options(&mut self, options: Options) {
        if options.priorities.is_some() || options.migration != MigrationState::None {
            self.messages.lanes.split();
        }
        self.messages.lanes.set_keep_idle(options.replicated);
        self.consumers.set_single_active(options.single_active_consumer, options.yields_to_priority);
        self.limits = Limits::new(&options);
        self.recount_ready_bytes();
        self.is_enforcing_limits = true;
        self.resize_id_cache(&options);
        self.options = options;
        self.reconfigure_features();
    }

    #[must_use]
    pub fn counts(&self) -> QueueCounts {
        QueueCounts {
            ready: self.ready,
            delayed: self.retries.len(),
            unacked: self.unacked,
            // Messages in a retry delay are also withheld.
            dead_lettering: (self.withheld.len() as u64).saturating_sub(self.retries.len()),
            consumers: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
        }
    }

    /// Returns the time of the last use, Unix milliseconds (RabbitMQ: Time-To-Live, Queue TTL).
    #[must_use]
    pub fn last_used_ms(&self) -> u64 {
        self.last_used_ms
    }

    /// Returns the IDs of all consumers, the oldest first.
    #[must_use]
    pub fn consumer_ids(&self) -> Vec<ConsumerId> {
        self.consumers.ids()
    }

    /// Whether a new consumer is allowed (AMQP 0-9-1, basic.consume, exclusive).
    #[must_use]
    pub fn may_consume(&self, exclusive: bool) -> bool {
        let others = self.consumers.len() > 0;
        self.is_stream()
            || !(self.consumers.has_exclusive()
                || exclusive && (others || self.options.single_active_consumer))
    }

    /// Executes a command and appends its effects.
    pub fn apply(&mut self, command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        let mut arrived = 0;
        let is_tick = matches!(command, QueueCommand::Tick);
        let command =
            if self.has_features() { self.before_command(command, now_ms, effects) } else { command };
        let may_repeat = matches!(command, QueueCommand::EnqueueMoved(_));
        if let QueueCommand::Enqueue(batch) | QueueCommand::EnqueueMoved(batch) = command {
            arrived = batch.count.into();
            self.counters.messages.publish += arrived;
            self.expire(now_ms, effects);
            if may_repeat {
                self.enqueue_within_limits(&batch, 0, now_ms, effects);
            } else if self.options.is_delay_queue {
                self.enqueue_named(batch, now_ms, effects);
            } else if self.settings().producers.is_some() {
                self.enqueue_in_sequence(batch, now_ms, effects);
            } else {
                self.enqueue_without_duplicates(&batch, 0, now_ms, effects);
            }
        } else if let QueueCommand::EnqueueDeadLetters(batch) = command {
            arrived = batch.count.into();
            self.counters.messages.publish += arrived;
            self.expire(now_ms, effects);
            self.enqueue_transferred(batch, now_ms, effects);
        } else {
            self.execute(command, now_ms, effects);
            self.expire(now_ms, effects);
            self.serve_consumers(effects);
        }
        // Deliver before enforcing the limits, which may be 0.
        if self.are_deliveries_recovering {
            self.is_enforcing_limits = true;
        } else if self.is_enforcing_limits || self.has_many_dead_letters() {
            self.enforce_limits(arrived, effects);
        } else {
            self.drop_excess(u64::MAX, effects);
        }
        if !self.history_replays.is_empty() {
            // The chunk that a replay waits for may have been deleted.
            self.continue_history_replays(effects);
        }
        self.send_pending_dead_letters(effects);
        if self.has_features() {
            self.after_command(now_ms, effects);
        }
        self.report_settled(effects);
        if !is_tick {
            self.counters.record(self.has_ready_consumer(), now_ms);
        }
        debug_assert_eq!(
            self.messages.alive,
            self.ready + self.unacked + self.withheld.len() as u64,
            "every message must be ready, unacknowledged or withheld"
        );
    }

    /// Enqueues dead letters and messages that have waited in an exchange.
    fn enqueue_transferred(&mut self, mut rest: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let count = rest.count;
        loop {
            let committed = rest.split_while(|message| message.role == Role::Committed);
            self.enqueue_committed(&committed, now_ms, effects);
            let position = count - rest.count;
            let batch = rest.split_while(|message| message.role != Role::Committed);
            if batch.count == 0 {
                return;
            }
            match self.options.migration {
                MigrationState::InProgress => self.enqueue_migrated(&batch, now_ms, effects),
                // The predecessor may still send messages. They must not be rejected, because the predecessor
                // would lose them.
                MigrationState::Complete => self.enqueue_all(&batch, now_ms, effects),
                MigrationState::None => self.enqueue_within_limits(&batch, position, now_ms, effects),
            }
        }
    }

    /// `position` is the index of the first message in the original batch.
    fn enqueue_within_limits(
        &mut self,
        batch: &Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.limits.may_reject() {
            self.enqueue_fitting(batch, position, now_ms, effects);
        } else {
            self.enqueue_all(batch, now_ms, effects);
        }
    }

    fn enqueue_all(&mut self, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.settings().tenants.is_some() {
            let parts = self.split_by_tenant(batch);
            self.enqueue_parts(parts, now_ms, effects);
        } else if let Some(priorities) = self.priorities() {
            self.enqueue_by_priority(batch, priorities, now_ms, effects);
        } else {
            let lane = self.publish_lane();
            let first = self.enqueue(lane, batch, now_ms, effects);
            // Deliver before expiring messages, because the time to live may be 0.
            self.serve_consumers(effects);
            self.record_due_times(first, batch);
        }
        self.expire(now_ms, effects);
    }

    fn execute(&mut self, command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        match command {
            QueueCommand::Enqueue(_)
            | QueueCommand::EnqueueDeadLetters(_)
            | QueueCommand::EnqueueMoved(_)
            | QueueCommand::Synced
            | QueueCommand::Tick => {}
            QueueCommand::FillReservation(first, batch) => {
                self.counters.messages.publish += u64::from(batch.count);
                self.fill_reservation(first, &batch, now_ms, effects);
            }
            QueueCommand::ReleaseReservation(first) => drop(self.take_reservation(first)),
            QueueCommand::Ack(consumer, ranges) => self.counters.messages.ack += self.ack(consumer, &ranges),
            QueueCommand::Requeue(consumer, ranges) => {
                self.requeue(consumer, &ranges, (RequeueCause::Returned, now_ms), effects);
            }
            QueueCommand::Fail(consumer, ranges) => {
                self.requeue(consumer, &ranges, (RequeueCause::Failed, now_ms), effects);
            }
            QueueCommand::Reject(consumer, ranges) => self.reject(consumer, &ranges, effects),
            QueueCommand::Consume(spec) => self.consumers.add(spec),
            QueueCommand::Suspend(consumer) => self.consumers.suspend(consumer),
            QueueCommand::Cancel(consumer) => self.cancel(consumer, now_ms, effects),
            QueueCommand::RecoverDeliveries(consumer, ranges) => self.recover_deliveries(consumer, &ranges),
            QueueCommand::DeliveriesRecovered => self.are_deliveries_recovering = false,
            QueueCommand::ConsumersRecovered => self.finish_consumer_recovery(now_ms, effects),
            QueueCommand::Credit(consumer, bytes) => self.consumers.credit(consumer, bytes),
            QueueCommand::Resume(consumer) => self.consumers.resume(consumer),
            QueueCommand::SetPrefetch(consumer, prefetch) => self.consumers.set_prefetch(consumer, prefetch),
            QueueCommand::Get { no_ack } => {
                self.last_used_ms = now_ms;
                self.pending_gets.push_back(no_ack);
            }
            QueueCommand::RecordId(id, expires_at_ms, is_durable) => {
                self.record_id(id, expires_at_ms, is_durable, effects);
            }
            QueueCommand::ForgetIds(bytes_max) => self.forget_ids(bytes_max, effects),
            QueueCommand::ReplayHistory(number) => self.start_history_replay(number, effects),
            QueueCommand::Purge => {
                self.purge();
                self.clear_ids(effects);
            }
            QueueCommand::Touch => self.last_used_ms = now_ms,
            QueueCommand::SetOptions(options) => self.change_options(*options, now_ms),
            QueueCommand::ResendDeadLetter(seq, reason) => self.resend_dead_letter(seq, reason, effects),
            QueueCommand::ResumeDeadLetters => {
                (self.are_dead_letters_paused, self.are_dead_letters_postponed) = (false, false);
            }
            QueueCommand::DeadLettered(seq) => self.dead_lettered(seq),
            QueueCommand::SettleClaimed(seqs) => self.settle_claimed(&seqs),
            QueueCommand::ReleaseClaims(seqs) => self.release_claims(&seqs, effects),
            QueueCommand::ChunkLoaded(first, chunk) => self.chunk_loaded(first, &chunk, now_ms, effects),
            QueueCommand::ChunkLost(first) => self.chunk_lost(first),
            QueueCommand::DueMessagesLoaded(messages) => self.due_messages_loaded(messages),
        }
    }

    fn serve_consumers(&mut self, effects: &mut Vec<Effect>) {
        if self.has_overdue_messages || self.are_deliveries_recovering {
            return;
        }
        if self.features.delivers() {
            return self.serve_keyed(effects);
        }
        self.answer_gets(effects);
        if !self.options.paused {
            self.deliver_ready(effects);
        }
    }

    /// Whether a consumer can receive messages now.
    fn has_ready_consumer(&self) -> bool {
        !self.options.paused && self.consumers.any_ready()
    }

    /// Logs settled messages and deletes chunks without messages.
    fn report_settled(&mut self, effects: &mut Vec<Effect>) {
        if !self.messages.settled.is_empty() {
            let ranges = std::mem::take(&mut self.messages.settled);
            if self.options.durable {
                effects.push(Effect::LogSettle(ranges));
            }
        }
        effects.extend(self.messages.obsolete_chunks.drain(..).map(Effect::DeleteChunk));
        self.messages.drop_idle_lanes();
    }

    fn enqueue(&mut self, lane: usize, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) -> u64 {
        let delivered_at_once = self.ready == 0 && self.has_ready_consumer();
        let first = self.messages.push(lane, batch, delivered_at_once);
        let ids = self.record_ids(first, batch, now_ms);
        self.ready += u64::from(batch.count);
        if self.limits.counts_bytes() {
            self.count_batch(batch);
        }
        if self.has_features() {
            self.on_arrival(first, batch, now_ms, effects);
        }
        if self.options.durable && batch.persistent > 0 {
            let (records, ids) = (batch.records.clone(), self.with_table_changes(ids));
            effects.push(Effect::LogEnqueue { first, count: batch.count, records, ids });
            self.hide_until_synced(first, effects);
        }
        first
    }
}
