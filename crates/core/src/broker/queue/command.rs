//! Commands for a queue, and the steps of their execution.
//!
//! Every command also expires messages, serves consumers and enforces the limits. Large amounts of this work are done
//! in steps, so that other queues of the shard are not delayed.

use bytes::Bytes;

use super::deletion::pending_deletion::PendingDeletion;
use super::kinds::Kind;
use super::store::{Change, StoreState};
use super::{
    ConsumerId, ConsumerSpec, DeathReason, DueMessages, Effect, Options, Queue, SeqRange, Settlement,
};
use crate::broker::batch::Batch;
use crate::broker::exit::Exit;
use crate::broker::ids::QueueId;
use crate::broker::source::Source;
use crate::broker::trace::Event;
use crate::protocol::translation::Credit;

/// Maximum number of messages that one command expires, counts or drops in addition to its own. This takes a
/// fraction of a millisecond.
pub(super) const MESSAGES_PER_STEP: u64 = if crate::HAS_SMALL_LIMITS { 80 } else { 4096 };

/// An input for [`Queue::apply`].
#[derive(Debug)]
pub enum QueueCommand {
    /// Enqueue messages by the [rules](Source::rules) of their source.
    Enqueue(Batch, Source),
    /// The group has given up entries. See [`Queue::skip_offsets`] and [`Queue::distrust_high_water_marks`].
    EntriesLost,
    /// Forget the oldest IDs until the others need at most this much memory in bytes.
    ForgetIds(usize),
    /// Apply the part of a transaction that [`Queue::reserve`] has given this number.
    Commit(u64),
    /// Drop a reserved part. Its deliveries stay unacknowledged.
    Abort(u64),
    /// The target has stored the messages of an [`Effect::Forward`] with this number, or they were undeliverable.
    Forwarded(u64, QueueId),
    /// The attempt of an [`Effect::SendOutcome`] has ended. Unless the target has logged the outcome, it is repeated.
    OutcomeSent { target: QueueId, token: u64, is_logged: bool },
    /// The transaction with this token, to which the queue has promised messages, is committed or has failed.
    EndPromise { token: u64, is_committed: bool },
    /// Acknowledge, reject or requeue deliveries. Requeued messages get their old positions.
    Settle(Settlement, ConsumerId, Vec<SeqRange>),
    /// Acknowledge or reject deliveries that a replicated queue has taken back, as far as no consumer has them again.
    SettleReturned(Settlement, Vec<SeqRange>),
    /// Add a consumer. The caller has checked [`Queue::may_consume`].
    Consume(ConsumerSpec),
    /// Stop deliveries to a consumer without removing it. Its messages are requeued before it ends and
    /// another one becomes active.
    Suspend(ConsumerId),
    /// Remove a consumer. Its channel still owns the unacknowledged deliveries.
    Cancel(ConsumerId),
    /// Remove a consumer whose node is gone. A replicated auto-delete queue waits for its client to return.
    ConsumerLost(ConsumerId),
    /// Continue after [`Queue::pause_dead_letters`] or [`Queue::postpone_dead_letters`].
    ResumeDeadLetters,
    /// Make messages unacknowledged again that the previous leader delivered and the client still has. Ignored
    /// after [`Self::DeliveriesRecovered`].
    RecoverDeliveries(ConsumerId, Vec<SeqRange>),
    /// Start to deliver: all nodes have reported the deliveries that their clients still have.
    DeliveriesRecovered,
    /// End consumer recovery: all consumers from before the leader change are registered or gone.
    ConsumersRecovered,
    /// Refill the window by bytes that were written to the consumer's socket.
    RefillWindow(ConsumerId, u64),
    /// Check again whether the consumer has capacity, because its shared prefetch has changed.
    Resume(ConsumerId),
    /// Set the prefetch of a consumer; 0 means unlimited.
    SetPrefetch(ConsumerId, u16),
    /// Set the credit of a consumer. If it drains, [`Effect::Drained`] follows.
    SetCredit(ConsumerId, Credit),
    /// `basic.get`.
    Get {
        /// The message needs no acknowledgement.
        no_ack: bool,
    },
    /// Drop all ready messages.
    Purge,
    /// The queue was used: restart the time for `x-expires`, and cancel a pending deletion.
    Touch,
    /// Record that the queue has agreed to its deletion, see [`Queue::is_closed`].
    Close,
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

impl Queue {
    /// Executes a command and appends its effects.
    pub fn apply(&mut self, mut command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        let (start, is_tick) = (effects.len(), matches!(command, QueueCommand::Tick));
        self.begin_command(now_ms, effects);
        let mut arrived = None;
        if let QueueCommand::Enqueue(batch, _) = &mut command {
            if self.options.stores_all() {
                *batch = self.adapt_batch(std::mem::take(batch));
            }
            arrived = Some(u64::from(batch.count));
            self.counters.messages.publish += u64::from(batch.count);
            self.expire(now_ms, effects);
        }
        match self.kind {
            Kind::Stream(_) => self.execute_in_stream(command, now_ms, effects),
            _ => self.execute(command, now_ms, effects),
        }
        // Enqueuing serves consumers and expires messages by itself.
        if arrived.is_none() {
            self.expire(now_ms, effects);
            self.serve_consumers(effects);
        }
        self.finish_command(start, arrived.unwrap_or(0), now_ms, effects);
        if !is_tick {
            self.counters.record(self.has_ready_consumer(), now_ms);
        }
    }

    /// Executes a request that has a result, as one command. Due messages expire first, so that they do not count.
    pub(super) fn answer<T>(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect>,
        request: impl FnOnce(&mut Self, &mut Vec<Effect>) -> T,
    ) -> T {
        let start = effects.len();
        self.begin_command(now_ms, effects);
        self.expire(now_ms, effects);
        let result = request(self, effects);
        self.states.end_retries(now_ms, effects);
        self.serve_consumers(effects);
        self.finish_command(start, 0, now_ms, effects);
        result
    }

    #[inline(always)]
    fn begin_command(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        self.consumers.set_time(now_ms);
        if let Some(start) = self.pending_start.take() {
            self.start(start, now_ms, effects);
        }
        if self.has_features() {
            self.before_command(now_ms);
        }
    }

    /// Enforces the limits, and puts the log record before the effects of the command, which begin at `start`.
    #[inline(always)]
    fn finish_command(&mut self, start: usize, arrived: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        // The limits follow the deliveries, because they may be 0.
        if self.are_deliveries_recovering {
            self.is_enforcing_limits = true;
        } else if self.is_enforcing_limits || self.dead_letters.has_many(&self.states) {
            self.enforce_limits(arrived, effects);
        } else if self.states.limits().must_drop(self.states.limited_count()) {
            self.drop_excess(u64::MAX, effects);
        }
        if self.has_pending_deletion() {
            self.give_up_leftovers(now_ms, effects);
        }
        if self.dead_letters.has_pending() {
            self.dead_letters.continue_sending(&mut self.states, effects);
        }
        if self.has_features() {
            self.after_command(now_ms, effects);
        }
        if self.consumers.has_drains() {
            self.finish_drains(effects);
        }
        if self.options.logs_high_water_marks && self.states.store.high_water_marks().is_none() {
            self.log_known_marks(now_ms);
        }
        self.states.await_marks(now_ms, effects);
        if let Some(changes) = self.states.store.take_changes() {
            effects.insert(start, Effect::Log(changes));
        }
        if self.states.store.has_obsolete_chunks() {
            effects.extend(self.states.store.take_obsolete_chunks().into_iter().map(Effect::DeleteChunk));
        }
        self.drop_idle_lanes();
        if self.has_pending_deletion() {
            self.continue_deletion(now_ms, effects);
        }
        // The tests of this crate choose when to check, because some of their queues are too long for each command.
        #[cfg(all(debug_assertions, feature = "small-limits", not(test)))]
        super::invariants::check(&self.states);
        debug_assert_eq!(self.flow().remaining(), self.states.store.alive(), "every exit must be counted");
        debug_assert_eq!(
            self.states.store.alive(),
            self.states.ready() + self.states.unacked() + self.states.withheld().len() as u64,
            "every message must be ready, unacknowledged or withheld"
        );
    }

    /// Followers would not know which lanes their leader has dropped, and tenants plan with the numbers of theirs.
    #[inline(always)]
    pub(super) fn drop_idle_lanes(&mut self) {
        if !self.options.replicated && self.states.store.layout().tenants.is_none() {
            self.states.store.drop_idle_lanes();
        }
    }

    #[inline(always)]
    pub(super) fn execute(&mut self, command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        use QueueCommand as Command;
        match command {
            Command::Tick => {}
            Command::EntriesLost => {
                self.distrust_high_water_marks(now_ms);
                self.log_known_marks(now_ms);
            }
            Command::Synced => self.states.marks_synced(),
            Command::Enqueue(batch, source) => self.receive(batch, source, now_ms, effects),
            Command::Commit(number) => self.commit(number, now_ms, effects),
            Command::Abort(number) => self.abort(number),
            Command::Forwarded(number, target) => {
                self.states.store.record(&Change::Forwarded(number, target));
            }
            Command::OutcomeSent { target, token, is_logged } => {
                self.outcome_sent(target, token, is_logged, effects);
            }
            Command::EndPromise { token, is_committed } => {
                self.end_promise(token, is_committed, now_ms, effects);
            }
            Command::Settle(kind, consumer, ranges) => {
                self.settle_unless_promised(kind, consumer, ranges, now_ms, effects);
            }
            Command::SettleReturned(kind, ranges) => self.settle_returned(kind, ranges, now_ms, effects),
            Command::Consume(spec) => self.add_consumer(spec, now_ms, effects),
            Command::Suspend(consumer) => self.consumers.suspend(consumer),
            Command::Cancel(consumer) => self.cancel_consumer(consumer, now_ms),
            Command::ConsumerLost(consumer) => self.lose_consumer(consumer, now_ms),
            Command::RecoverDeliveries(..) if !self.are_deliveries_recovering => {}
            Command::RecoverDeliveries(consumer, ranges) => self.recover_deliveries(consumer, &ranges),
            Command::DeliveriesRecovered => self.are_deliveries_recovering = false,
            Command::ConsumersRecovered => self.finish_consumer_recovery(now_ms),
            Command::RefillWindow(consumer, bytes) => self.consumers.refill_window(consumer, bytes),
            Command::Resume(consumer) => self.consumers.resume(consumer),
            Command::SetPrefetch(consumer, prefetch) => self.consumers.set_prefetch(consumer, prefetch),
            Command::SetCredit(consumer, credit) => self.consumers.set_credit(consumer, credit),
            Command::Get { no_ack } => {
                self.mark_used(now_ms);
                self.consumers.push_get(no_ack);
            }
            Command::Purge => self.purge(),
            Command::ForgetIds(bytes_max) => self.forget_ids(bytes_max),
            Command::Close => self.states.store.record(&Change::Closed),
            Command::Touch => self.mark_used(now_ms),
            Command::SetOptions(options) => self.change_options(*options, now_ms),
            Command::ResumeDeadLetters => self.dead_letters.resume(),
            Command::DeadLettered(seqs, exit) => self.settle_dead_letters(seqs, exit, effects),
            Command::SettleClaimed(seqs, exit) => self.settle_claimed(&seqs, exit),
            Command::ReleaseClaims(seqs) => self.release_claims(&seqs, effects),
            Command::ChunkLoaded(first, chunk) => self.chunk_loaded(first, &chunk, now_ms, effects),
            Command::ChunkLost(first) => self.states.store.chunk_lost(first),
            Command::DueMessagesLoaded(messages) => self.due_loading.receive(messages),
        }
    }

    fn finish_consumer_recovery(&mut self, now_ms: u64) {
        if self.consumers.finish_recovery() {
            self.check_last_consumer(now_ms);
        } else {
            self.begin_grace_period(now_ms);
        }
    }

    /// Removes the ready messages, and forgets all IDs, so that purged messages can be published again.
    #[inline(never)]
    fn purge(&mut self) {
        if let Some(groups) = self.kind.groups() {
            groups.all_states_changed(&mut self.states);
        }
        self.states.purge();
        self.forget_ids(0);
    }

    #[inline(never)]
    fn settle_dead_letters(&mut self, seqs: Vec<u64>, exit: Exit, effects: &mut Vec<Effect>) {
        if exit == Exit::DeadLettered && self.options.features().is_traced {
            for seq in seqs.iter().filter(|seq| self.states.withheld().contains(seq)) {
                self.states.trace(&self.options, Event::DeadLettered, *seq, effects);
            }
        }
        self.states.dead_lettered(seqs, exit);
    }

    /// Returns when the queue needs the next [`QueueCommand::Tick`], Unix milliseconds.
    #[must_use]
    #[inline]
    pub fn next_due_at_ms(&mut self) -> Option<u64> {
        if self.are_deliveries_recovering {
            return None;
        }
        if self.is_enforcing_limits && self.can_enforce_limits()
            || self.dead_letters.has_pending() && self.dead_letters.can_continue(&self.states)
        {
            return Some(0);
        }
        if self.has_due_times() || self.has_features() { self.first_due_time_ms() } else { None }
    }

    /// Performs one step towards the new limits. It may also drop as many messages as have just arrived, so
    /// that publishers cannot outpace it.
    #[inline(never)]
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
    #[inline(never)]
    fn drop_excess(&mut self, mut max: u64, effects: &mut Vec<Effect>) {
        while max > 0 && self.states.limits().must_drop(self.states.limited_count()) {
            let of_tenant =
                self.kind.tenants().and_then(|tenants| tenants.oldest_of_largest(&mut self.states));
            let next = of_tenant.or_else(|| self.states.next_ready());
            // A message in a retry delay keeps its place in the queue. If it were spared, a queue full of such
            // messages would drop each new one right after confirming it.
            let from = of_tenant.map_or(0, |(_, seq)| self.states.lanes().containing(seq).base());
            let delayed = self.states.end_first_retry(from..next.map_or(u64::MAX, |(_, seq)| seq), effects);
            let Some((at, seq)) = delayed.or(next) else {
                return;
            };
            if self.options.dead_letters
                || delayed.is_some()
                || !self.states.requeued().is_empty()
                || self.has_features()
            {
                self.states.trace(&self.options, Event::Dropped, seq, effects);
                self.dead_letters.remove_ready(&mut self.states, seq, DeathReason::MaxLength, effects);
                max -= 1;
            } else {
                max = self.states.drop_undelivered(at, seq, max);
            }
        }
    }

    pub(super) fn check_last_consumer(&mut self, now_ms: u64) {
        if self.consumers.len() == 0 {
            self.mark_used(now_ms);
            if self.options.auto_delete {
                self.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::AutoDelete)));
            }
        }
    }

    #[inline(never)]
    fn chunk_loaded(&mut self, first: u64, chunk: &Bytes, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(at) = self.states.store.load_chunk(first, chunk) else {
            return self.states.store.chunk_lost(first);
        };
        self.note_load(at, now_ms);
        let has_dead_letters = self.dead_letters.send_from_chunk(&self.states, at, effects);
        let Some(segment) = self.states.store.get(at) else { return };
        let has_requeued = self.states.requeued().has_any_in(first, segment.end());
        let stored = segment.store_state() == StoreState::Stored;
        self.states.record_segment_due_times(at);
        if stored
            && matches!(self.kind, Kind::InOrder | Kind::Waiting(_))
            && !has_requeued
            && !has_dead_letters
        {
            self.unload_unless_next(at, now_ms);
        }
    }
}
