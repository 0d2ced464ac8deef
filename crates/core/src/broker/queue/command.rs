//! Commands for a queue, and the steps of their execution.
//!
//! Every command also expires messages, serves consumers and enforces the limits. Large amounts of this work are done
//! in steps, so that other queues of the shard are not delayed.

use bytes::Bytes;

use super::delivery::Dispatcher;
use super::pending_deletion::PendingDeletion;
use super::segment::StoreState;
use super::tables::Change;
use super::ways::Way;
use super::{
    ConsumerId, ConsumerSpec, DeathReason, DueMessages, Effect, Options, Queue, SeqRange, Settlement,
};
use crate::broker::batch::Batch;
use crate::broker::deduplication::Id;
use crate::broker::exit::Exit;
use crate::broker::trace::Event;

/// Maximum number of messages that one command expires, counts or drops in addition to its own. This takes a
/// fraction of a millisecond.
pub(super) const MESSAGES_PER_STEP: u64 = if crate::HAS_SMALL_LIMITS { 80 } else { 4096 };

/// An input for [`Queue::apply`].
#[derive(Debug)]
pub enum QueueCommand {
    /// Enqueue messages that a client has published.
    Enqueue(Batch),
    /// Enqueue dead letters. They are not checked for duplicates.
    EnqueueDeadLetters(Batch),
    /// Enqueue messages that an operator moves or copies. They never push out others.
    EnqueueMoved(Batch),
    /// Enqueue messages from a backup. In a stream they begin at this offset, or are rejected if it was used.
    EnqueueRestored(Batch, Option<u64>),
    /// Leave this many offsets of a stream unused, and log that. Other queues ignore it.
    SkipOffsets(u64),
    /// Add an ID to the cache: the ID, its expiry, and whether it survives a restart.
    RecordId(Id, u64, bool),
    /// Forget the oldest IDs until the others need at most this much memory in bytes.
    ForgetIds(usize),
    /// Return copies of all ready messages. The number identifies the replay.
    ReplayHistory(u64),
    /// Enqueue the messages for the reservation that starts with this number, see [`Queue::reserve`]. The log
    /// already contains them.
    FillReservation(u64, Batch),
    /// Cancel the reservation that starts with this number.
    ReleaseReservation(u64),
    /// Acknowledge, reject or requeue deliveries. Requeued messages get their old positions.
    Settle(Settlement, ConsumerId, Vec<SeqRange>),
    /// Add a consumer. The caller has checked [`Queue::may_consume`].
    Consume(ConsumerSpec),
    /// Stop deliveries to a consumer without removing it. Its messages are requeued before it ends and
    /// another one becomes active.
    Suspend(ConsumerId),
    /// Remove a consumer. Its channel still owns the unacknowledged deliveries.
    Cancel(ConsumerId),
    /// Continue after [`Queue::pause_dead_letters`] or [`Queue::postpone_dead_letters`].
    ResumeDeadLetters,
    /// Make messages unacknowledged again that the previous leader delivered and the client still has. Ignored
    /// after [`Self::DeliveriesRecovered`].
    RecoverDeliveries(ConsumerId, Vec<SeqRange>),
    /// Start to deliver: all nodes have reported the deliveries that their clients still have.
    DeliveriesRecovered,
    /// End consumer recovery: all consumers from before the leader change are registered or gone.
    ConsumersRecovered,
    /// Add credit for bytes that were written to the consumer's socket.
    Credit(ConsumerId, u64),
    /// Check again whether the consumer has capacity, because its shared prefetch has changed.
    Resume(ConsumerId),
    /// Set the prefetch of a consumer; 0 means unlimited.
    SetPrefetch(ConsumerId, u16),
    /// `basic.get`.
    Get {
        /// The message needs no acknowledgement.
        no_ack: bool,
    },
    /// Drop all ready messages.
    Purge,
    /// The queue was used: restart the time for `x-expires`, and cancel a pending deletion.
    Touch,
    /// Apply a changed policy.
    SetOptions(Box<Options>),
    /// Process everything that is due.
    Tick,
    /// The log has synced the records before the oldest [`Effect::AwaitSync`].
    Synced,
    /// All target queues have stored these dead letters, or they were undeliverable.
    DeadLettered(Vec<u64>, Exit),
    /// Settle messages from [`Queue::claim`].
    SettleClaimed(Vec<u64>, Exit),
    /// Make messages from [`Queue::claim`] ready again.
    ReleaseClaims(Vec<u64>),
    /// The chunk for [`Effect::LoadChunk`].
    ChunkLoaded(u64, Bytes),
    /// The chunk for [`Effect::LoadChunk`] is missing or damaged.
    ChunkLost(u64),
    /// The messages for [`Effect::LoadDueMessages`].
    DueMessagesLoaded(Box<DueMessages>),
}

impl QueueCommand {
    /// Returns the batch of a command that enqueues messages without a reservation.
    #[inline]
    pub(super) fn new_messages(&mut self) -> Option<&mut Batch> {
        match self {
            Self::Enqueue(batch)
            | Self::EnqueueDeadLetters(batch)
            | Self::EnqueueMoved(batch)
            | Self::EnqueueRestored(batch, _) => Some(batch),
            _ => None,
        }
    }
}

impl Queue {
    /// Executes a command and appends its effects.
    pub fn apply(&mut self, command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        let is_tick = matches!(command, QueueCommand::Tick);
        let mut command =
            if self.has_features() { self.before_command(command, now_ms, effects) } else { command };
        let arrived = command.new_messages().map(|batch| {
            *batch = self.adapt_batch(std::mem::take(batch));
            u64::from(batch.count)
        });
        // Enqueuing serves consumers and expires messages by itself.
        if let Some(count) = arrived {
            self.counters.messages.publish += count;
            self.expire(now_ms, effects);
        }
        self.execute(command, now_ms, effects);
        if arrived.is_none() {
            self.expire(now_ms, effects);
            self.serve_consumers(effects);
        }
        // Deliver before enforcing the limits, which may be 0.
        if self.are_deliveries_recovering || self.may_have_duplicates() {
            self.is_enforcing_limits = true;
        } else if self.is_enforcing_limits || self.dead_letters.has_many(&self.states) {
            self.enforce_limits(arrived.unwrap_or(0), effects);
        } else {
            self.drop_excess(u64::MAX, effects);
        }
        // The chunk that a replay waits for may have been deleted.
        self.history_replays.advance(&mut self.states.messages, effects);
        self.dead_letters.continue_sending(&mut self.states, effects);
        if self.has_features() {
            self.after_command(now_ms, effects);
        }
        self.report_settled(effects);
        if self.has_pending_deletion() {
            self.continue_deletion(now_ms, effects);
        }
        if !is_tick {
            self.counters.record(self.has_ready_consumer(), now_ms);
        }
        #[cfg(all(debug_assertions, feature = "small-limits"))]
        super::invariants::check(&self.states);
        debug_assert_eq!(self.flow().remaining(), self.states.messages.alive, "every exit must be counted");
        debug_assert_eq!(
            self.states.messages.alive,
            self.states.ready() + self.states.unacked() + self.states.withheld().len() as u64,
            "every message must be ready, unacknowledged or withheld"
        );
    }

    fn execute(&mut self, command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        match command {
            QueueCommand::Synced | QueueCommand::Tick => {}
            QueueCommand::Enqueue(batch) => self.enqueue_published(batch, now_ms, effects),
            QueueCommand::EnqueueDeadLetters(batch) => self.enqueue_transferred(batch, now_ms, effects),
            QueueCommand::EnqueueMoved(batch) => self.admit_from_operator(Way::Job, batch, now_ms, effects),
            QueueCommand::SkipOffsets(count) => {
                if let Some(next) = self.skip_offsets(count) {
                    self.tables.change(&mut self.states, &self.options, Change::SkipOffsets(next));
                }
            }
            QueueCommand::EnqueueRestored(batch, offset) => {
                self.enqueue_restored(batch, offset, now_ms, effects);
            }
            QueueCommand::FillReservation(first, batch) => {
                self.counters.messages.publish += u64::from(batch.count);
                self.fill_reservation(first, &batch, now_ms, effects);
            }
            QueueCommand::ReleaseReservation(first) => {
                self.states.reservations.take(first);
            }
            QueueCommand::Settle(settlement, consumer, ranges) => {
                self.counters.messages.ack +=
                    self.settling().settle(settlement, consumer, &ranges, now_ms, effects);
            }
            QueueCommand::Consume(spec) => {
                self.pending_deletion = None;
                self.consumers.add(spec);
            }
            QueueCommand::Suspend(consumer) => self.consumers.suspend(consumer),
            QueueCommand::Cancel(consumer) => {
                if self.consumers.cancel(consumer, &self.options) {
                    self.check_last_consumer(now_ms);
                }
            }
            QueueCommand::RecoverDeliveries(consumer, ranges) => self.recover_deliveries(consumer, &ranges),
            QueueCommand::DeliveriesRecovered => self.are_deliveries_recovering = false,
            QueueCommand::ConsumersRecovered => {
                if self.consumers.finish_recovery() {
                    self.check_last_consumer(now_ms);
                }
            }
            QueueCommand::Credit(consumer, bytes) => self.consumers.credit(consumer, bytes),
            QueueCommand::Resume(consumer) => self.consumers.resume(consumer),
            QueueCommand::SetPrefetch(consumer, prefetch) => self.consumers.set_prefetch(consumer, prefetch),
            QueueCommand::Get { no_ack } => {
                self.mark_used(now_ms);
                self.consumers.push_get(no_ack);
            }
            QueueCommand::RecordId(id, expires_at_ms, is_durable) => {
                self.ids.record(&self.options, id, expires_at_ms, is_durable, effects);
            }
            QueueCommand::ForgetIds(bytes_max) => self.ids.forget(&self.options, bytes_max, effects),
            QueueCommand::ReplayHistory(number) => {
                self.history_replays.start(&mut self.states.messages, number, effects);
            }
            QueueCommand::Purge => {
                self.states.purge();
                self.clear_ids(effects);
            }
            QueueCommand::Touch => self.mark_used(now_ms),
            QueueCommand::SetOptions(options) => {
                self.change_options(*options, now_ms);
                self.check_stored_publishes(effects);
            }
            QueueCommand::ResumeDeadLetters => self.dead_letters.resume(),
            QueueCommand::DeadLettered(seqs, exit) => self.states.dead_lettered(seqs, exit),
            QueueCommand::SettleClaimed(seqs, exit) => self.states.settle_claimed(&seqs, exit),
            QueueCommand::ReleaseClaims(seqs) => self.states.release_claims(&seqs, effects),
            QueueCommand::ChunkLoaded(first, chunk) => self.chunk_loaded(first, &chunk, now_ms, effects),
            QueueCommand::ChunkLost(first) => self.states.messages.chunk_lost(first),
            QueueCommand::DueMessagesLoaded(messages) => self.due_loading.receive(messages),
        }
    }

    pub(super) fn serve_consumers(&mut self, effects: &mut Vec<Effect>) {
        if self.has_overdue_messages || self.are_deliveries_recovering {
            return;
        }
        let Self { options, states, consumers, counters, served_slots, features, .. } = self;
        let mut dispatcher = Dispatcher { options, states, consumers, counters, served_slots };
        if !features.delivers() {
            dispatcher.serve(effects);
        } else if let Some(keyed) = &mut features.keyed {
            keyed.serve(&mut dispatcher, effects);
        }
    }

    /// Logs settled messages and deletes chunks without messages.
    fn report_settled(&mut self, effects: &mut Vec<Effect>) {
        if !self.states.messages.settled.is_empty() {
            let ranges = std::mem::take(&mut self.states.messages.settled);
            if self.options.durable {
                effects.push(Effect::LogSettle(ranges));
            }
        }
        effects.extend(self.states.messages.obsolete_chunks.drain(..).map(Effect::DeleteChunk));
        self.states.messages.drop_idle_lanes();
    }

    /// Returns when the queue needs the next [`QueueCommand::Tick`], Unix milliseconds.
    #[must_use]
    pub fn next_due_at_ms(&mut self) -> Option<u64> {
        if self.are_deliveries_recovering {
            return None;
        }
        if self.is_enforcing_limits && self.can_enforce_limits() && !self.may_have_duplicates()
            || self.dead_letters.can_continue(&self.states)
        {
            return Some(0);
        }
        // The next dead letters are sent when others have arrived, not at a certain time.
        let [next_in_memory, next_ttl] = if self.dead_letters.must_wait(&self.states) {
            [None, None]
        } else {
            [self.states.due_times.first(), self.states.next_ttl_expiry(&self.options)]
        };
        let of_messages = [next_in_memory, next_ttl, self.states.retries().first()].into_iter().flatten();
        let others =
            [self.due_loading.next_load_ms(&self.states), self.unused_expiry_ms(), self.features_due_at_ms()];
        of_messages.map(|(due_at_ms, _)| due_at_ms).chain(others.into_iter().flatten()).min()
    }

    /// Expires due messages, up to the limit for one step.
    pub(super) fn expire(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.are_deliveries_recovering {
            return;
        }
        self.states.end_retries(now_ms, effects);
        self.due_loading.add_loaded_messages(&mut self.states);
        let mut left = MESSAGES_PER_STEP;
        self.has_overdue_messages = false;
        while let Some(due) = self.states.due_times.first().filter(|(due_at_ms, _)| *due_at_ms <= now_ms) {
            if self.is_step_over(&mut left) {
                break;
            }
            self.states.due_times.remove(due);
            self.expire_ready(due.1, now_ms, effects);
        }
        while let Some((_, seq)) =
            self.states.next_ttl_expiry(&self.options).filter(|(due_at_ms, _)| *due_at_ms <= now_ms)
        {
            if self.is_step_over(&mut left) {
                break;
            }
            // The segment has only the arrival time of its first message. The chunk contains that of this
            // message.
            let messages = &mut self.states.messages;
            if messages.position(seq).is_some_and(|at| messages.ensure_hot(at, effects)) {
                self.expire_ready(seq, now_ms, effects);
            }
        }
        self.due_loading.request_due(&self.states, self.memory_pressure, now_ms, effects);
        if self.unused_expiry_ms().is_some_and(|due_at_ms| due_at_ms <= now_ms) {
            self.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::QueueExpired)));
        }
    }

    /// Whether the step has reached its limit. In that case overdue messages remain.
    fn is_step_over(&mut self, left: &mut u64) -> bool {
        self.has_overdue_messages = *left == 0 || self.dead_letters.must_wait(&self.states);
        *left = left.saturating_sub(1);
        self.has_overdue_messages
    }

    fn unused_expiry_ms(&self) -> Option<u64> {
        let expires_ms =
            self.options.expires_ms.filter(|_| self.consumers.len() == 0 && !self.has_pending_deletion())?;
        Some(self.last_used_ms.saturating_add(expires_ms))
    }

    /// Expires a message if it is ready. Unacknowledged messages do not expire (RabbitMQ: Time-To-Live).
    fn expire_ready(&mut self, seq: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        if !self.states.is_ready(seq) {
            return;
        }
        if self.options.settings().transactions.is_some() {
            if let Some((copy, effect)) = self.named().check_half_message(seq, now_ms, effects) {
                self.enqueue_copy(&copy, now_ms, effects);
                effects.push(effect);
            }
            return;
        }
        self.states.messages.trace(&self.options, Event::Expired, seq, effects);
        self.dead_letters.remove_ready(&mut self.states, seq, DeathReason::Expired, effects);
    }

    /// Performs one step towards the new limits. It may also drop as many messages as have just arrived, so
    /// that publishers cannot outpace it.
    fn enforce_limits(&mut self, arrived: u64, effects: &mut Vec<Effect>) {
        self.states.count_older_bodies(effects);
        if !self.dead_letters.must_wait(&self.states) {
            self.drop_excess(MESSAGES_PER_STEP + arrived, effects);
        }
        self.is_enforcing_limits = !self.states.finish_counting() || self.states.has_excess();
    }

    /// Whether another step is possible without waiting for a chunk or for dead letters in flight.
    fn can_enforce_limits(&self) -> bool {
        if self.states.has_excess() {
            !self.dead_letters.must_wait(&self.states)
        } else {
            self.states.can_count_bodies()
        }
    }

    /// Drops messages in the order of delivery until the limits are met, but at most `max`.
    fn drop_excess(&mut self, mut max: u64, effects: &mut Vec<Effect>) {
        while max > 0 && self.states.limits().must_drop(self.states.limited_count()) {
            let of_tenant =
                self.features.tenants().and_then(|tenants| tenants.oldest_of_largest(&mut self.states));
            let next = of_tenant.or_else(|| self.states.next_ready());
            // A message in a retry delay keeps its place in the queue. If it were spared, a queue full of such
            // messages would drop each new one right after confirming it.
            let from = of_tenant.map_or(0, |(_, seq)| self.states.lanes().containing(seq).base);
            let delayed = self.states.end_first_retry(from..next.map_or(u64::MAX, |(_, seq)| seq), effects);
            let Some((at, seq)) = delayed.or(next) else {
                return;
            };
            if self.options.dead_letters
                || delayed.is_some()
                || !self.states.requeued().is_empty()
                || self.options.features.is_some()
            {
                self.states.messages.trace(&self.options, Event::Dropped, seq, effects);
                self.dead_letters.remove_ready(&mut self.states, seq, DeathReason::MaxLength, effects);
                max -= 1;
            } else {
                max = self.states.drop_undelivered(at, seq, max);
            }
        }
    }

    fn check_last_consumer(&mut self, now_ms: u64) {
        if self.consumers.len() == 0 {
            self.mark_used(now_ms);
            if self.options.auto_delete {
                self.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::AutoDelete)));
            }
        }
    }

    /// Requests the pending deletion if its dead letters have arrived.
    fn continue_deletion(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(mut deletion) = self.pending_deletion.take() else { return };
        let are_known = deletion.has_started() || !self.may_have_overdue_dead_letters(now_ms);
        if are_known && deletion.advance(&self.states) {
            // The queue expires again if the request has no effect.
            self.last_used_ms = now_ms;
            effects.push(deletion.effect);
        } else {
            self.pending_deletion = Some(deletion);
        }
    }

    /// Whether messages may still be ready although they have expired or exceed a limit. They wait for a later step
    /// or for their chunk.
    fn may_have_overdue_dead_letters(&self, now_ms: u64) -> bool {
        self.options.dead_letters
            && (self.has_overdue_messages
                || self.is_outpaced()
                || self.due_loading.is_behind(now_ms)
                || self
                    .states
                    .messages
                    .segments()
                    .any(|segment| segment.is_loading && segment.must_be_read()))
    }

    /// Whether a transaction may settle these messages. `is_held` says whether its consumer has them, as far as the
    /// caller knows.
    ///
    /// After a change of the leader or a broken link, two workers can have the same job. If both could commit, the job
    /// would have two results, so a message must still be unacknowledged. A commit that was in flight during the change
    /// reaches the new leader before the report of its deliveries. These messages are ready then, and have not been
    /// given to anyone else while the leader still waits for such reports.
    #[must_use]
    pub fn may_settle_in_transaction(&self, ranges: &[SeqRange], is_held: bool) -> bool {
        let mut seqs = ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
        if self.options.is_stream() {
            // Settling removes nothing from a stream.
            true
        } else if is_held {
            seqs.all(|seq| self.states.is_unacked(seq))
        } else {
            self.are_deliveries_recovering && seqs.all(|seq| self.states.is_ready(seq))
        }
    }

    /// Enqueues messages at their reserved numbers. The caller has logged them.
    fn fill_reservation(&mut self, first: u64, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let reservation = self.states.reservations.take(first);
        debug_assert_eq!(reservation.map(|reservation| reservation.count), Some(batch.count.into()));
        if reservation.is_none() {
            return;
        }
        self.expire(now_ms, effects);
        self.states.fill(first, batch, self.has_ready_consumer());
        let mut duplicates = self.check_stored(first, batch, now_ms, effects);
        if self.has_features() {
            duplicates.extend(self.named().repeated_half_messages(first, batch));
            duplicates.sort_unstable();
            duplicates.dedup();
            self.on_arrival(first, batch, now_ms, effects);
        }
        self.states.finish_fill(first, batch, &duplicates);
        // Deliver before expiring messages, because the time to live may be 0.
        self.serve_consumers(effects);
        self.states.record_due_times(first, batch);
    }

    /// Makes messages unacknowledged that the previous leader delivered to a consumer.
    fn recover_deliveries(&mut self, consumer: ConsumerId, ranges: &[SeqRange]) {
        if !self.are_deliveries_recovering {
            return;
        }
        for (first, length) in ranges {
            for seq in self.states.recover_range(*first, first.saturating_add(*length)) {
                self.features.recover_delivery(seq);
            }
        }
        self.consumers.recover_unacked(consumer, ranges.iter().map(|(_, length)| length).sum());
    }

    fn chunk_loaded(&mut self, first: u64, chunk: &Bytes, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(at) = self.states.messages.load_chunk(first, chunk) else {
            return self.states.messages.chunk_lost(first);
        };
        let has_dead_letters = self.dead_letters.send_from_chunk(&self.states, at, effects);
        let Some(segment) = self.states.messages.get(at) else { return };
        let has_requeued = self.states.requeued().has_any_in(first, segment.end());
        let stored = segment.store_state == StoreState::Stored;
        self.history_replays.advance(&mut self.states.messages, effects);
        self.states.record_segment_due_times(at);
        if stored && !self.features.delivers() && !has_requeued && !has_dead_letters {
            self.cold_storage().unload_unless_next(at, now_ms);
        }
    }
}
