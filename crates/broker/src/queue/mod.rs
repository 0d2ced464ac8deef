//! One queue as a state machine: receives commands and returns effects.
//!
//! A queue has two halves. `store` has everything durable, and changes only through one function, which a leader, a
//! follower and a restart share. Everything else in this folder is the leader: it decides what to change, and keeps what
//! needs no log, such as the consumers and which messages they have. It is derived from the store after each recovery.
//!
//! - `command`, `effect`: requests to the queue and to its caller; begin with [`Queue::apply`]
//! - `core`: the data that all kinds of queues have, on which the following modules work
//! - `options`: settings from the declaration and policies
//! - `store`: the messages and tables; `recovery`: replays them, and makes the queue a leader
//! - `states`: which messages are ready, unacknowledged or withheld; length limits
//! - `kinds`: ordinary queues, groups and tenants, streams, and the queues of exchanges
//! - `incoming`: new messages; `transactions`: those of commits
//! - `ranks`: the lane for each message
//! - `consumers`: their capacity and order, and their settlements
//! - `expiry`: due times and dead letters; `deletion`: queues that delete themselves
//! - `cold_storage`: which messages leave memory; `read_ahead`: which stay, or come back before they are needed
//! - `operators`: their requests and views
//! - `invariants`: what must hold after each command

mod cold_storage;
mod command;
mod consumers;
mod core;
mod deletion;
mod effect;
mod expiry;
mod incoming;
#[cfg(any(test, all(debug_assertions, feature = "small-limits")))]
mod invariants;
mod kinds;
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

use serde::{Deserialize, Serialize};

pub use super::ids::ConsumerId;
pub use super::settlement::{CommitSettlement, Settlement};
use warren_protocol::translation::RetainedQuery;

use crate::batch::Batch;
use crate::ids::QueueId;
pub use cold_storage::{MemoryPressure, SPILL_BYTES_MIN};
pub use command::QueueCommand;
pub use consumers::ConsumerSpec;
pub use consumers::prefetch::SharedPrefetch;
use consumers::throttle;
use deletion::pending_deletion;
pub use effect::{DeathReason, Delivery, DeliveryEntry, Effect, GetReply, Notice};
pub use expiry::due_loading::{DueMessages, DueRequest};
pub use incoming::priorities::Priorities;
pub use incoming::producers::{ProducerInfo, ProducerStats};
pub use incoming::quota::{QuotaStatus, Usage};
use incoming::{duplicates, producers, quota};
use kinds::stream::commands;
pub use kinds::{
    FeatureStats, GroupInfo, GroupStats, MarkerAction, MarkerRequest, OffsetInfo, RetainedMessage,
    RetainedPage, StreamStats, TenantInfo, TenantStats, WaitingStats,
};
use kinds::{Kind, holders, retained};
pub use operators::browse::{
    BrowsePage, BrowseRequest, BrowsedMessage, MessageState, RecordLocation, is_before_ends,
};
pub use operators::forecast::{BacklogLimits, Forecast};
pub use operators::image::{QueueImage, Unfinished};
pub use operators::obstacles::{LastReader, MostRequeued, Obstacles, SlowestConsumer, WaitReason};
pub use operators::operations::{Operation, OperationResult};
pub use operators::poison::{LOOP_REQUEUES_MIN, POISON_REQUEUES_MIN};
pub use operators::sizes::Sizes;
use operators::{image, obstacles, poison};
pub use options::Options;
pub use states::Delivered;
pub use store::{
    Changes, ChunkData, ChunkSize, ChunkWrite, CommitKey, Digest, Renumbering, SegmentImage, SeqRange,
    chunk_fits, compact_chunk, join_parts, measure_chunk, part_count, record, records_in_chunk,
};
use transactions::commits;
pub use transactions::commits::{CommitPart, ForwardedPart, Forwards, PartRefusal, Reserved};
pub use transactions::prepared::TransactionId;

use self::core::Core;
use super::counts::MessageCounts;
use super::exit::{Exit, MessageFlow};
use recovery::Start;
use states::MessageStates;
use store::Store;

/// Consumer ID for messages that were fetched with `basic.get`. The server of a remote or replicated queue replaces it
/// with other IDs. A queue treats all IDs alike that belong to none of its consumers.
pub const BASIC_GET_CONSUMER: ConsumerId = 0;

/// The default is a queue that can [replay](Self::replay) records. It executes commands only after
/// [`Self::finish_recovery`].
#[derive(Debug, Default)]
pub struct Queue {
    core: Core,
    kind: Kind,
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
    /// The numbers of the oldest and the newest transaction whose messages the queue keeps for other participants.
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
        let pending_start = Some(Start::default());
        let core = Core { states, last_used_ms: now_ms, pending_start, ..Core::default() };
        let mut queue = Self { core, kind: Kind::default() };
        queue
            .core
            .consumers
            .set_single_active(options.settings.single_active_consumer, options.settings.is_quorum());
        queue.store_options(options);
        queue.core.due_loading.reset(&mut queue.core.states);
        if !queue.core.states.chunks_without_lengths().is_empty() {
            queue.core.states.count_bytes_later();
        }
        queue
    }

    /// Sets the options of a queue that still replays. They decide how it spills, and never what it contains.
    pub fn set_options(&mut self, options: Options) {
        self.core.states.set_limits(&options);
        self.core.options = options;
    }

    /// Applies new options, for example from a policy. New limits are enforced in steps.
    fn change_options(&mut self, options: Options, now_ms: u64) {
        if options.settings.expires_ms != self.core.options.settings.expires_ms {
            self.core.last_used_ms = now_ms;
            self.core.pending_deletion.take_if(|deletion| deletion.effect == Effect::QueueExpired);
        }
        self.core.states.change_limits(&options);
        self.store_options(options);
        throttle::configure(&mut self.core, now_ms);
        self.kind.configure(&mut self.core, now_ms);
        producers::configure(&mut self.core, now_ms);
    }

    fn store_options(&mut self, options: Options) {
        self.core.is_enforcing_limits = true;

        self.core.dead_letters.configure(&options);
        self.core.options = options;
    }

    /// Returns the time of the last use, Unix milliseconds (RabbitMQ: Time-To-Live, Queue TTL).
    #[must_use]
    pub fn last_used_ms(&self) -> u64 {
        self.core.last_used_ms
    }

    #[must_use]
    pub fn has_consumers(&self) -> bool {
        self.core.consumers.len() > 0
    }

    /// Whether the queue has ever had a consumer, also before a restart or a change of the leader.
    #[must_use]
    pub fn had_consumer(&self) -> bool {
        self.core.states.store.had_consumer()
    }

    /// Returns the IDs of all consumers, the oldest first.
    #[must_use]
    pub fn consumer_ids(&self) -> Vec<ConsumerId> {
        self.core.consumers.ids()
    }

    /// Returns the active consumer of a queue with a single active consumer.
    #[must_use]
    pub fn active_consumer(&self) -> Option<ConsumerId> {
        self.core.consumers.active()
    }

    /// Returns the message counters since the queue was created or recovered.
    #[must_use]
    pub fn message_counts(&self) -> MessageCounts {
        self.core.counters.messages
    }

    /// Returns how many messages have entered the queue since it was created or recovered, and why they have left.
    #[must_use]
    pub fn flow(&self) -> MessageFlow {
        let mut flow = self.core.states.flow();
        flow.fail(self.core.counters.failed);
        flow
    }

    /// Counts a message that the queue has refused, and that was undeliverable as its dead letter.
    pub fn count_undeliverable(&mut self, reason: super::undeliverable::Reason) {
        self.core.states.pass_through(Exit::Undeliverable(reason), 1);
    }

    /// Returns the fraction of time in which messages could be delivered immediately (RabbitMQ: Consumer
    /// Capacity).
    #[must_use]
    pub fn consumer_capacity(&self, now_ms: u64) -> f32 {
        if self.core.consumers.len() == 0 { 0.0 } else { self.core.counters.capacity_at(now_ms) }
    }

    /// Whether [`Self::consumer_capacity`] stays as it is until the next command.
    #[must_use]
    pub fn is_capacity_steady(&self, now_ms: u64) -> bool {
        self.core.consumers.len() == 0 || self.core.counters.is_steady(now_ms)
    }

    /// Returns the time of the last activity, Unix milliseconds.
    #[must_use]
    pub fn last_active_ms(&self) -> u64 {
        self.core.counters.active_ms
    }

    #[must_use]
    pub fn sizes(&self) -> Sizes {
        Sizes::new(&self.core.states, &self.core.options)
    }

    #[must_use]
    pub fn browse(&self, request: BrowseRequest) -> BrowsePage {
        BrowsePage::new(&self.core.states, request)
    }

    /// Returns the unsettled messages among `seqs`.
    #[must_use]
    pub fn find_messages(&self, seqs: &[u64]) -> Vec<BrowsedMessage> {
        BrowsedMessage::find(&self.core.states, seqs)
    }

    /// Claims the messages among `seqs` that are ready or poison, and returns their numbers. Each must then be settled or
    /// released, see [`QueueCommand::SettleClaimed`] and [`QueueCommand::ReleaseClaims`].
    pub fn claim(&mut self, seqs: &[u64]) -> Vec<u64> {
        let mut claimed = self.core.states.claim(seqs);
        claimed.extend(poison::claim(&mut self.core, seqs));
        claimed
    }

    /// Notes that another queue may have these claimed messages. They are then treated as after a crash, and so are the
    /// messages before them, see [`BrowsedMessage::may_have_left`].
    pub fn mark_as_sent(&mut self, seqs: &[u64]) {
        for seq in seqs.iter().copied() {
            if self.core.states.is_claimed(seq) {
                self.core.states.mark_redelivered_up_to(seq);
                self.core.states.set_undoes_release(seq, false);
            }
        }
    }

    /// Stops sending dead letters and loading chunks for them, because their targets are full.
    /// [`QueueCommand::ResumeDeadLetters`] continues.
    pub fn pause_dead_letters(&mut self) {
        self.core.dead_letters.pause();
    }

    /// Takes back dead letters of the last command because a mailbox on the way to the target is full. They
    /// will be the first to be sent after [`QueueCommand::ResumeDeadLetters`].
    pub fn postpone_dead_letters(&mut self, dead_letters: &[(u64, DeathReason)]) {
        self.core.dead_letters.postpone(dead_letters);
    }

    /// Postpones the checks that are due. Commits continue.
    pub fn set_checks_paused(&mut self, is_paused: bool) {
        self.core.dead_letters.set_checks_paused(is_paused);
    }

    #[must_use]
    pub fn counts(&self) -> QueueCounts {
        self.core.counts()
    }

    /// Returns the number of dead letters that their targets have not stored yet.
    #[must_use]
    pub fn dead_letter_count(&self) -> u64 {
        self.core.dead_letter_count()
    }

    /// Whether the queue has sent dead letters or due messages that their targets have not stored yet.
    #[must_use]
    pub fn awaits_targets(&self) -> bool {
        self.core.awaits_targets()
    }

    /// Whether the queue will request its deletion when its dead letters have arrived.
    #[must_use]
    pub fn has_pending_deletion(&self) -> bool {
        self.core.has_pending_deletion()
    }

    /// Whether the message with this number is not settled.
    #[must_use]
    pub fn contains(&self, seq: u64) -> bool {
        self.core.contains(seq)
    }

    /// Whether publishers should wait, because messages above a limit arrive faster than they can be dead-lettered.
    #[must_use]
    #[inline]
    pub fn is_outpaced(&self) -> bool {
        self.core.is_outpaced()
    }

    /// Whether this dead letter may have been sent before the restart or leader change. Messages that became due
    /// only afterwards were not, so most of a backlog of delays is unaffected.
    #[must_use]
    pub fn may_have_sent(&self, seq: u64, reason: DeathReason, record: &[u8]) -> bool {
        self.core.may_have_sent(seq, reason, record)
    }

    /// Whether the queue has agreed to its deletion. Its owner must then give it no more commands.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.core.states.store.tables().is_closed()
    }

    /// Returns the number of messages in any state, and a counter that rises with the size of each new record. They tell
    /// the caller when [`Self::stored_bytes`] is worth another call.
    #[must_use]
    #[inline]
    pub fn growth(&self) -> (u64, u64) {
        (self.core.states.store.alive(), self.core.states.store.appended_bytes())
    }

    /// Returns the named consumers of a stream that wait behind others.
    #[must_use]
    pub fn standby_consumers(&self) -> Vec<ConsumerId> {
        self.kind.stream().map(|stream| stream.standby_readers().collect()).unwrap_or_default()
    }

    /// Whether the queue is empty before it asks for its deletion.
    #[must_use]
    pub fn keeps_leftovers(&self) -> bool {
        pending_deletion::keeps_leftovers(&self.core)
    }

    /// Sets the quota for the next commands. Returns what the commands before have left of theirs.
    pub fn replace_quota(&mut self, quota: Option<QuotaStatus>) -> Option<QuotaStatus> {
        quota::replace_quota(&mut self.core, quota)
    }

    /// Returns the size of everything that the queue stores for clients, in memory or on disk: the records of its messages
    /// in any state, those of transactions, message IDs, and the names of producers and stream consumers.
    /// The work grows with the number of segments.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        quota::stored_bytes(&self.core)
    }

    /// Returns the dead letters that have not left the queue yet. Their size is an estimate if there are many.
    #[must_use]
    pub fn dead_letters_in_flight(&self) -> Usage {
        quota::dead_letters_in_flight(&self.core)
    }

    /// Returns the approximate memory for message IDs.
    #[must_use]
    #[inline]
    pub fn id_bytes(&self) -> usize {
        duplicates::id_bytes(&self.core)
    }

    /// Returns the limit for the command `ForgetIds` that removes the oldest IDs whose time is
    /// over, or `None` if there are none. Otherwise they stay until newer ones take their place.
    #[must_use]
    pub fn unexpired_id_bytes(&self, now_ms: u64) -> Option<usize> {
        duplicates::unexpired_id_bytes(&self.core, now_ms)
    }

    /// Whether a new consumer is allowed (AMQP 0-9-1, basic.consume, exclusive).
    #[must_use]
    pub fn may_consume(&self, exclusive: bool) -> bool {
        holders::may_consume(&self.core, exclusive)
    }

    /// Whether a new consumer has the same partition index as those that it takes turns with, or like them none.
    #[must_use]
    pub fn fits_partition(&self, spec: &ConsumerSpec) -> bool {
        self.kind.fits_partition(&self.core, spec)
    }

    /// Whether the queue has tables, may get them, or is in a grace period. Other queues skip a few steps of each command.
    #[inline]
    #[must_use]
    pub fn has_features(&self) -> bool {
        self.core.has_features()
    }

    /// Returns `None` if the queue uses no feature. `to_unix_ms` converts times of the node for operators.
    #[must_use]
    pub fn feature_stats(&self, now_ms: u64, to_unix_ms: &dyn Fn(u64) -> u64) -> Option<Box<FeatureStats>> {
        self.kind.feature_stats(&self.core, now_ms, to_unix_ms)
    }

    /// Returns the next retained messages that match a filter and have not expired.
    #[must_use]
    pub fn read_retained(&self, query: &RetainedQuery, now_ms: u64) -> RetainedPage {
        retained::read(&self.core, query, now_ms)
    }

    /// Returns the stored offsets of a stream, also of one that has not executed a command yet.
    #[must_use]
    pub fn stream_offsets(&self, now_ms: u64) -> Option<Vec<OffsetInfo>> {
        self.kind.stream_offsets(&self.core, now_ms)
    }

    /// Whether the stream can store an offset under this name.
    #[must_use]
    pub fn accepts_consumer_name(&self, name: &str) -> bool {
        commands::accepts_consumer_name(&self.core, name)
    }

    /// Returns all unsettled messages, in whichever state. A queue that has agreed to its deletion has none.
    #[must_use]
    pub fn image(&self) -> QueueImage {
        image::image(&self.core, &self.kind)
    }

    /// Returns `None` if nothing is in the way, which is true for most queues.
    #[must_use]
    pub fn obstacles(&self, now_ms: u64) -> Option<Box<Obstacles>> {
        obstacles::obstacles(&self.core, &self.kind, now_ms)
    }

    /// Whether this is a *delay queue*: its messages expire into a dead-letter exchange, and it has never had a consumer.
    /// Such messages are no backlog. The internal queues of delayed exchanges do not count.
    #[must_use]
    pub fn delays_messages(&self) -> bool {
        obstacles::delays_messages(&self.core)
    }

    /// Returns when the next ready message expires, Unix milliseconds.
    #[must_use]
    pub fn next_expiry_ms(&self) -> Option<u64> {
        obstacles::next_expiry_ms(&self.core)
    }

    /// Whether these messages must wait until the reserved commits have ended, because one repeats an ID or a sequence
    /// number of such a commit.
    #[must_use]
    #[inline]
    pub fn must_wait(&self, batch: &Batch) -> bool {
        commits::must_wait(&self.core, batch)
    }

    /// Whether a commit is reserved, and has not taken effect yet.
    #[must_use]
    #[inline]
    pub fn has_reservations(&self) -> bool {
        commits::has_reservations(&self.core)
    }

    /// Whether a target has not yet stored its messages of the transaction with this [`Forwards::token`].
    #[must_use]
    pub fn is_forwarding(&self, token: u64) -> bool {
        commits::is_forwarding(&self.core, token)
    }

    /// Returns the number of decided transactions whose messages have not reached all their targets.
    #[must_use]
    pub fn pending_commits(&self) -> u64 {
        commits::pending_commits(&self.core)
    }

    /// Returns the key by which targets recognise a committed half message of this queue, whose ID is `source`.
    #[must_use]
    pub fn commit_key(&self, source: QueueId, seq: u64) -> Option<CommitKey> {
        commits::commit_key(&self.core, source, seq)
    }
}
