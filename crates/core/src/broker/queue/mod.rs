//! One queue as a state machine: receives commands and returns effects.
//!
//! A queue has two halves. `store` has everything durable, and changes only through one function, which a leader, a
//! follower and a restart share. Everything else in this folder is the leader: it decides what to change, and keeps what
//! needs no log, such as the consumers and which messages they have. It is derived from the store after each recovery.
//!
//! - `command`, `effect`: requests to the queue and to its caller; begin with [`Queue::apply`]
//! - `options`: settings from the declaration and policies
//! - `store`: the messages and tables; `recovery`: replays them, and makes the queue a leader
//! - `states`: which messages are ready, unacknowledged or withheld; length limits
//! - `kinds`: ordinary queues, groups and tenants, streams, and the queues of exchanges
//! - `incoming`: new messages; `transactions`: those of commits
//! - `ranks`: the lane for each message; `migration`: a queue that replaces another one
//! - `consumers`: their capacity and order, and their settlements
//! - `expiry`: due times and dead letters; `deletion`: queues that delete themselves
//! - `cold_storage`: which messages leave memory; `read_ahead`: which stay, or come back before they are needed
//! - `operators`: their requests and views
//! - `invariants`: what must hold after each command

mod cold_storage;
mod command;
mod consumers;
mod deletion;
mod effect;
mod expiry;
mod incoming;
#[cfg(any(test, all(debug_assertions, feature = "small-limits")))]
mod invariants;
mod kinds;
mod migration;
mod operators;
mod options;
mod ranks;
mod read_ahead;
mod recovery;
mod states;
mod store;
#[cfg(test)]
mod tests;
mod transactions;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use super::ids::ConsumerId;
pub use super::settlement::{CommitSettlement, Settlement};
pub use cold_storage::{MemoryPressure, SPILL_BYTES_MIN};
pub use command::QueueCommand;
pub use consumers::ConsumerSpec;
pub use consumers::prefetch::SharedPrefetch;
pub use effect::{DeathReason, Delivery, DeliveryEntry, Effect, GetReply, Notice};
pub use expiry::due_loading::{DueMessages, DueRequest};
pub use incoming::charges::{Charges, Usage};
pub use incoming::priorities::Priorities;
pub use incoming::producers::{ProducerInfo, ProducerStats};
pub use kinds::{
    FeatureStats, GroupInfo, GroupStats, OffsetInfo, RetainedMessage, RetainedPage, StreamStats, TenantInfo,
    TenantStats, WaitingStats,
};
pub use migration::MigrationState;
pub use operators::browse::{
    BrowsePage, BrowseRequest, BrowsedMessage, MessageState, RecordLocation, is_before_ends,
};
pub use operators::image::{QueueImage, Unfinished};
pub use operators::obstacles::{LastReader, MostRequeued, Obstacles, SlowestConsumer, WaitReason};
pub use operators::operations::{Operation, OperationResult};
pub use operators::poison::{LOOP_REQUEUES_MIN, POISON_REQUEUES_MIN};
pub use operators::sizes::Sizes;
pub use options::Options;
pub use ranks::MIGRATED_PRIORITY_MAX;
pub use states::Delivered;
pub use store::{
    Changes, ChunkData, ChunkSize, ChunkWrite, CommitKey, Digest, SegmentImage, SeqRange, chunk_fits,
    compact_chunk, join_parts, measure_chunk, part_count, record, records_in_chunk,
};
pub use transactions::commits::{CommitPart, ForwardedPart, Forwards, PartRefusal, Reserved};
pub use transactions::promises::TransactionId;

use super::counts::MessageCounts;
use super::exit::{Exit, MessageFlow};
use consumers::QueueConsumers;
use deletion::pending_deletion::PendingDeletion;
use expiry::dead_letters::DeadLetters;
use expiry::due_loading::DueLoading;
use incoming::producers::ProducerWatch;
use kinds::Kind;
use operators::counters::Counters;
use recovery::Start;
use states::MessageStates;
use store::{Change, Store};
use transactions::commits::PendingCommit;

/// Consumer ID for messages that were fetched with `basic.get`. The server of a remote or replicated queue replaces it
/// with other IDs. A queue treats all IDs alike that belong to none of its consumers.
pub const BASIC_GET_CONSUMER: ConsumerId = 0;

/// The default is a queue that can [replay](Self::replay) records. It executes commands only after
/// [`Self::finish_recovery`].
#[derive(Debug, Default)]
pub struct Queue {
    options: Options,
    states: MessageStates,
    consumers: QueueConsumers,
    dead_letters: DeadLetters,

    due_loading: DueLoading,
    counters: Counters,
    kind: Kind,
    /// Present if the queue has producer sequences.
    producers: Option<Box<ProducerWatch>>,
    /// Transactions that are decided and wait for the log, the oldest first.
    commits: Vec<PendingCommit>,
    /// Present after the first message.
    scratch: Option<Box<Scratch>>,
    poison: Option<Box<operators::poison::PoisonClaims>>,
    last_used_ms: u64,
    pending_deletion: Option<Box<PendingDeletion>>,
    /// Memory pressure at the last call of [`Self::spill`].
    memory_pressure: MemoryPressure,
    /// New limits are not fully enforced yet.
    is_enforcing_limits: bool,
    /// The last step did not expire all due messages. Nothing is delivered until they are gone.
    has_overdue_messages: bool,
    /// Clients may still have deliveries of the previous leader that count as ready here. Until they are
    /// known, nothing is delivered, expired or dropped.
    are_deliveries_recovering: bool,
    /// No command has run yet. The first one completes the start, because only a command can log.
    pending_start: Option<Start>,
    /// The options ask for a layout that must wait until the queue is empty.
    is_layout_waiting: bool,
}

/// Memory that has content only during a command.
#[derive(Debug, Default)]
struct Scratch {
    /// The changes that add messages.
    added: Vec<Change>,
    /// While new messages are offered to consumers: the number after the last one, and their records.
    arriving: Option<(u64, Bytes)>,
    /// The slots of the consumers that have got messages.
    served_slots: Vec<usize>,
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
    /// The numbers of the oldest and the newest transaction whose messages the queue keeps for other places.
    pub pending_commits: Option<(u64, u64)>,
    pub consumers: u32,
    /// No message is ready, although a consumer with a priority of 0 or more could take one.
    pub is_starved: bool,
}

impl Queue {
    #[must_use]
    pub fn new(options: Options, now_ms: u64) -> Self {
        Self::lead(Store::default(), options, None, now_ms)
    }

    /// Derives a leader from its store: for a new queue, after a restart, and after a change of the leader.
    fn lead(mut store: Store, options: Options, delivered: Option<&Delivered>, now_ms: u64) -> Self {
        store.begin_leading(options.durable, now_ms);
        let states = MessageStates::new(store, &options, delivered, now_ms);
        let are_tokens_in_doubt = options.is_successor() && !states.store.has_tables();
        let pending_start = Some(Start { are_tokens_in_doubt, ..Start::default() });
        let mut queue = Self { states, last_used_ms: now_ms, pending_start, ..Self::default() };
        queue
            .consumers
            .set_single_active(options.settings.single_active_consumer, options.settings.is_quorum());
        queue.store_options(options);
        queue.due_loading.reset(&mut queue.states);
        if !queue.states.chunks_without_lengths().is_empty() {
            queue.states.count_bytes_later();
        }
        queue
    }

    /// Sets the options of a queue that still replays. They decide how it spills, and never what it contains.
    pub fn set_options(&mut self, options: Options) {
        self.states.set_limits(&options);
        self.options = options;
    }

    /// Applies new options, for example from a policy. New limits are enforced in steps.
    fn change_options(&mut self, options: Options, now_ms: u64) {
        if options.settings.expires_ms != self.options.settings.expires_ms {
            self.last_used_ms = now_ms;
            self.pending_deletion.take_if(|deletion| deletion.effect == Effect::QueueExpired);
        }
        self.states.change_limits(&options);
        self.store_options(options);
        self.configure_throttle(now_ms);
        self.configure_kind(now_ms);
        self.configure_producers(now_ms);
    }

    fn store_options(&mut self, options: Options) {
        self.is_enforcing_limits = true;

        self.dead_letters.configure(&options);
        self.options = options;
    }

    #[must_use]
    pub fn counts(&self) -> QueueCounts {
        QueueCounts {
            ready: self.states.ready(),
            delayed: self.states.retries().len(),
            unacked: self.states.unacked(),
            // Messages in a retry delay are also withheld.
            pending_commits: self.states.store.tables().forward_numbers(),
            dead_lettering: (self.states.withheld().len() as u64).saturating_sub(self.states.retries().len()),
            consumers: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
            is_starved: self.states.ready() == 0 && !self.options.paused && self.consumers.has_own_demand(),
        }
    }

    /// Returns the number of dead letters that their targets have not stored yet.
    #[must_use]
    pub fn dead_letter_count(&self) -> u64 {
        self.states.dead_letter_count()
    }

    /// Whether the queue has sent dead letters or due messages that their targets have not stored yet.
    #[must_use]
    pub fn awaits_targets(&self) -> bool {
        self.dead_letters.in_flight(&self.states) > 0
    }

    /// Returns the time of the last use, Unix milliseconds (RabbitMQ: Time-To-Live, Queue TTL).
    #[must_use]
    pub fn last_used_ms(&self) -> u64 {
        self.last_used_ms
    }

    /// Restarts the time for `x-expires` and cancels a pending deletion, because a client may rely on the queue.
    fn mark_used(&mut self, now_ms: u64) {
        self.last_used_ms = now_ms;
        if self.pending_deletion.take().is_some() {
            self.set_had_consumer(false);
        }
    }

    /// Whether the queue will request its deletion when its dead letters have arrived.
    #[must_use]
    pub fn has_pending_deletion(&self) -> bool {
        self.pending_deletion.is_some()
    }

    #[must_use]
    pub fn has_consumers(&self) -> bool {
        self.consumers.len() > 0
    }

    /// Whether the queue has ever had a consumer, also before a restart or a change of the leader.
    #[must_use]
    pub fn had_consumer(&self) -> bool {
        self.states.store.had_consumer()
    }

    /// Returns the IDs of all consumers, the oldest first.
    #[must_use]
    pub fn consumer_ids(&self) -> Vec<ConsumerId> {
        self.consumers.ids()
    }

    /// Returns the active consumer of a queue with a single active consumer.
    #[must_use]
    pub fn active_consumer(&self) -> Option<ConsumerId> {
        self.consumers.active()
    }

    /// Returns the message counters since the queue was created or recovered.
    #[must_use]
    pub fn message_counts(&self) -> MessageCounts {
        self.counters.messages
    }

    /// Returns how many messages have entered the queue since it was created or recovered, and why they have left.
    #[must_use]
    pub fn flow(&self) -> MessageFlow {
        let mut flow = self.states.flow();
        flow.fail(self.counters.failed);
        flow
    }

    /// Counts a message that the queue has refused, and that was undeliverable as its dead letter.
    pub fn count_undeliverable(&mut self, reason: super::undeliverable::Reason) {
        self.states.pass_through(Exit::Undeliverable(reason), 1);
    }

    /// Returns the fraction of time in which messages could be delivered immediately (RabbitMQ: Consumer
    /// Capacity).
    #[must_use]
    pub fn consumer_capacity(&self, now_ms: u64) -> f32 {
        if self.consumers.len() == 0 { 0.0 } else { self.counters.capacity_at(now_ms) }
    }

    /// Whether [`Self::consumer_capacity`] stays as it is until the next command.
    #[must_use]
    pub fn is_capacity_steady(&self, now_ms: u64) -> bool {
        self.consumers.len() == 0 || self.counters.is_steady(now_ms)
    }

    /// Returns the time of the last activity, Unix milliseconds.
    #[must_use]
    pub fn last_active_ms(&self) -> u64 {
        self.counters.active_ms
    }

    #[must_use]
    pub fn sizes(&self) -> Sizes {
        Sizes::new(&self.states, &self.options)
    }

    /// Whether the message with this number is not settled.
    #[must_use]
    pub fn contains(&self, seq: u64) -> bool {
        self.states.store.is_alive(seq)
    }

    #[must_use]
    pub fn browse(&self, request: BrowseRequest) -> BrowsePage {
        BrowsePage::new(&self.states, request)
    }

    /// Returns the unsettled messages among `seqs`.
    #[must_use]
    pub fn find_messages(&self, seqs: &[u64]) -> Vec<BrowsedMessage> {
        BrowsedMessage::find(&self.states, seqs)
    }

    /// Claims the messages among `seqs` that are ready or poison, and returns their numbers. Each must then be settled or
    /// released, see [`QueueCommand::SettleClaimed`] and [`QueueCommand::ReleaseClaims`].
    pub fn claim(&mut self, seqs: &[u64]) -> Vec<u64> {
        let mut claimed = self.states.claim(seqs);
        claimed.extend(self.claim_poison(seqs));
        claimed
    }

    /// Notes that another queue may have these claimed messages. They are then treated as after a crash, and so are the
    /// messages before them, see [`BrowsedMessage::may_have_left`].
    pub fn mark_as_sent(&mut self, seqs: &[u64]) {
        for seq in seqs.iter().copied() {
            if self.states.is_claimed(seq) {
                self.states.mark_redelivered_up_to(seq);
                self.states.set_undoes_release(seq, false);
            }
        }
    }

    /// Whether publishers should wait, because messages above a limit arrive faster than they can be dead-lettered.
    #[must_use]
    pub fn is_outpaced(&self) -> bool {
        self.is_enforcing_limits && self.options.dead_letters && self.states.has_excess()
    }

    /// Whether this dead letter may have been sent before the restart or leader change. Messages that became due
    /// only afterwards were not, so most of a backlog of delays is unaffected.
    #[must_use]
    pub fn may_have_sent(&self, seq: u64, reason: DeathReason, record: &[u8]) -> bool {
        self.dead_letters.may_have_sent(&self.states, &self.options, seq, reason, record)
    }

    /// Stops sending dead letters and loading chunks for them, because their targets are full.
    /// [`QueueCommand::ResumeDeadLetters`] continues.
    pub fn pause_dead_letters(&mut self) {
        self.dead_letters.pause();
    }

    /// Takes back dead letters of the last command because a mailbox on the way to the target is full. They
    /// will be the first to be sent after [`QueueCommand::ResumeDeadLetters`].
    pub fn postpone_dead_letters(&mut self, dead_letters: &[(u64, DeathReason)]) {
        self.dead_letters.postpone(dead_letters);
    }

    /// Postpones the checks that are due. Commits continue.
    pub fn set_checks_paused(&mut self, is_paused: bool) {
        self.dead_letters.set_checks_paused(is_paused);
    }

    #[inline]
    fn has_ready_consumer(&self) -> bool {
        self.consumers.any_ready(&self.options)
    }

    #[inline]
    fn scratch(&mut self) -> &mut Scratch {
        self.scratch.get_or_insert_default()
    }
}
