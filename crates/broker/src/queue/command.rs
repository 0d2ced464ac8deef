//! Commands for a queue, and the steps of their execution.
//!
//! Every command also expires messages, serves consumers and enforces the limits. Large amounts of this work are done
//! in steps, so that other queues of the shard are not delayed.

use bytes::Bytes;
use warren_protocol::translation::Credit;

use super::consumers::{credit, settling};
use super::core::Core;
use super::deletion::{grace_period, pending_deletion};
use super::incoming::{duplicates, publishing};
use super::kinds::retained::{self, MarkerRequest};
use super::kinds::{Kind, waiting};
use super::operators::{operations, poison};
use super::store::{Change, StoreState};
use super::transactions::{commits, prepared};
use super::{
    CommitPart, ConsumerId, ConsumerSpec, DeathReason, DueMessages, Effect, Forwards, Operation,
    OperationResult, Options, PartRefusal, Queue, Reserved, SeqRange, Settlement, cold_storage, expiry,
    kinds, read_ahead,
};
use crate::batch::Batch;
use crate::debug_unreachable;
use crate::exit::Exit;
use crate::ids::QueueId;
use crate::named::{Refusal, Request};
use crate::source::Source;
use crate::trace::Event;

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
    /// The transaction with this token, for which the queue has prepared settlements, is committed or has failed.
    ResolvePrepared { token: u64, is_committed: bool },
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
            if self.core.options.stores_all() {
                *batch = kinds::adapt_batch(&self.core, std::mem::take(batch));
            }
            arrived = Some(u64::from(batch.count));
            self.core.counters.messages.publish += u64::from(batch.count);
            expiry::expire(&mut self.core, &mut self.kind, now_ms, effects);
        }
        if self.kind.stream().is_none()
            || self.kind.execute_in_stream(&mut self.core, &mut command, now_ms, effects)
        {
            self.execute(command, now_ms, effects);
        }
        // Enqueuing serves consumers and expires messages by itself.
        if arrived.is_none() {
            expiry::expire(&mut self.core, &mut self.kind, now_ms, effects);
            self.kind.serve_consumers(&mut self.core, effects);
        }
        self.finish_command(start, arrived.unwrap_or(0), now_ms, effects);
        if !is_tick {
            self.core.counters.record(self.core.has_ready_consumer(), now_ms);
        }
    }

    /// Executes a request that has a result, as one command. Due messages expire first, so that they do not count.
    fn answer<T>(
        &mut self,
        now_ms: u64,
        effects: &mut Vec<Effect>,
        request: impl FnOnce(&mut Core, &mut Kind, &mut Vec<Effect>) -> T,
    ) -> T {
        let start = effects.len();
        self.begin_command(now_ms, effects);
        expiry::expire(&mut self.core, &mut self.kind, now_ms, effects);
        let result = request(&mut self.core, &mut self.kind, effects);
        self.core.states.end_retries(now_ms, effects);
        self.kind.serve_consumers(&mut self.core, effects);
        self.finish_command(start, 0, now_ms, effects);
        result
    }

    /// Checks whether the queue would accept its part now, and appends the effects of due work.
    ///
    /// # Errors
    /// Returns why it would not.
    pub fn check_commit(
        &mut self,
        part: &CommitPart,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), PartRefusal> {
        self.answer(now_ms, effects, |core, kind, _| commits::judge_part(core, kind, part, now_ms).map(drop))
    }

    /// Decides the queue's part, unless it [must wait](Self::must_wait).
    ///
    /// # Errors
    /// Returns why the queue refuses it. Nothing of the part has an effect then.
    pub fn reserve(
        &mut self,
        part: CommitPart,
        forwards: Forwards,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<Reserved, PartRefusal> {
        debug_assert!(
            !commits::must_wait(&self.core, &part.batch),
            "the outcome of an earlier commit is needed first"
        );
        self.answer(now_ms, effects, |core, kind, _| commits::reserve(core, kind, part, forwards, now_ms))
    }

    /// Gives up a transaction for good, unless this queue has decided it already. Returns whether it is given up.
    ///
    /// The answer is valid only when the record of this command is durable. There is one even for a repeated question,
    /// because only its commit proves that no other leader has taken over.
    pub fn abandon(&mut self, token: u64, now_ms: u64, effects: &mut Vec<Effect>) -> bool {
        self.answer(now_ms, effects, |core, _, _| prepared::abandon(core, token))
    }

    /// Cancels, commits or rolls back the messages with an ID, and appends the effects. The result holds only when all records
    /// so far are synced: a repeated request logs nothing, and relies on the record of the first one.
    ///
    /// # Errors
    /// If the request has had no effect.
    pub fn change_waiting(
        &mut self,
        request: &Request,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.answer(now_ms, effects, |core, kind, effects| {
            waiting::execute_request(core, kind, request, now_ms, effects)
        })
    }

    /// Executes an operation and appends its effects. `records` answer [`OperationResult::NeedsRecords`].
    /// `to_unix_ms` converts the times in the result.
    pub fn operate(
        &mut self,
        operation: Operation,
        records: Vec<(u64, Bytes)>,
        now_ms: u64,
        to_unix_ms: &dyn Fn(u64) -> u64,
        effects: &mut Vec<Effect>,
    ) -> OperationResult {
        let result = self.answer(now_ms, effects, |core, kind, effects| {
            operations::execute(core, kind, operation, records, now_ms, to_unix_ms, effects)
        });
        result.unwrap_or(OperationResult::NotFound)
    }

    /// Returns whether the marker of a publish with QoS 2 was found, or `None` if a newer connection has its client ID.
    pub fn handle_marker(
        &mut self,
        request: &MarkerRequest,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Option<bool> {
        self.answer(now_ms, effects, |core, _, _| retained::on_marker_request(core, request, now_ms))
    }

    #[inline(always)]
    fn begin_command(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        self.core.consumers.set_time(now_ms);
        if let Some(start) = self.core.pending_start.take() {
            self.start(start, now_ms, effects);
        }
        if self.core.has_features() {
            self.kind.before_command(&mut self.core, now_ms);
        }
    }

    /// Enforces the limits, and puts the log record before the effects of the command, which begin at `start`.
    #[inline(always)]
    fn finish_command(&mut self, start: usize, arrived: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        // The limits follow the deliveries, because they may be 0.
        if self.core.are_deliveries_recovering {
            self.core.is_enforcing_limits = true;
        } else if self.core.is_enforcing_limits || self.core.dead_letters.has_many(&self.core.states) {
            self.enforce_limits(arrived, effects);
        } else if self.core.states.limits().must_drop(self.core.states.limited_count()) {
            self.drop_excess(u64::MAX, effects);
        }
        if self.core.has_pending_deletion() {
            pending_deletion::give_up_leftovers(&mut self.core, now_ms, effects);
        }
        if self.core.dead_letters.has_pending() {
            self.core.dead_letters.continue_sending(&mut self.core.states, effects);
        }
        if self.core.has_features() {
            self.kind.after_command(&mut self.core, now_ms, effects);
        }
        if self.core.consumers.has_drains() {
            credit::finish_drains(&mut self.core, &self.kind, effects);
        }
        if self.core.options.logs_high_water_marks && self.core.states.store.high_water_marks().is_none() {
            self.core.log_known_marks(now_ms);
        }
        self.core.states.await_marks(now_ms, effects);
        if let Some(changes) = self.core.states.store.take_changes() {
            effects.insert(start, Effect::Log(changes));
        }
        if self.core.states.store.has_obsolete_chunks() {
            effects
                .extend(self.core.states.store.take_obsolete_chunks().into_iter().map(Effect::DeleteChunk));
        }
        self.drop_idle_lanes();
        if self.core.has_pending_deletion() {
            pending_deletion::advance(&mut self.core, now_ms, effects);
        }
        // The tests of this crate choose when to check, because some of their queues are too long for each command.
        #[cfg(all(debug_assertions, feature = "small-limits", not(test)))]
        super::invariants::check(&self.core.states);
        debug_assert_eq!(
            self.flow().remaining(),
            self.core.states.store.alive(),
            "every exit must be counted"
        );
        debug_assert_eq!(
            self.core.states.store.alive(),
            self.core.states.ready() + self.core.states.unacked() + self.core.states.withheld().len() as u64,
            "every message must be ready, unacknowledged or withheld"
        );
    }

    /// Followers would not know which lanes their leader has dropped, and tenants plan with the numbers of theirs.
    #[inline(always)]
    pub(super) fn drop_idle_lanes(&mut self) {
        if !self.core.options.replicated && self.core.states.store.layout().tenants.is_none() {
            self.core.states.store.drop_idle_lanes();
        }
    }

    #[inline(always)]
    fn execute(&mut self, command: QueueCommand, now_ms: u64, effects: &mut Vec<Effect>) {
        use QueueCommand as Command;
        match command {
            Command::Tick => {}
            Command::EntriesLost => {
                self.distrust_high_water_marks(now_ms);
                self.core.log_known_marks(now_ms);
            }
            Command::Synced => self.core.states.marks_synced(),
            Command::Enqueue(batch, source) => {
                publishing::receive(&mut self.core, &mut self.kind, batch, source, now_ms, effects);
            }
            Command::Commit(number) => {
                commits::commit(&mut self.core, &mut self.kind, number, now_ms, effects);
            }
            Command::Abort(number) => commits::abort(&mut self.core, number),
            Command::Forwarded(number, target) => {
                self.core.states.store.record(&Change::Forwarded(number, target));
            }
            Command::OutcomeSent { target, token, is_logged } => {
                commits::outcome_sent(&mut self.core, target, token, is_logged, effects);
            }
            Command::ResolvePrepared { token, is_committed } => {
                prepared::resolve(&mut self.core, &mut self.kind, token, is_committed, now_ms, effects);
            }
            Command::Settle(settlement, consumer, ranges) => {
                self.kind.settle_unless_prepared(
                    &mut self.core,
                    settlement,
                    consumer,
                    ranges,
                    now_ms,
                    effects,
                );
            }
            Command::SettleReturned(settlement, ranges) => {
                settling::settle_returned(
                    &mut self.core,
                    &mut self.kind,
                    settlement,
                    ranges,
                    now_ms,
                    effects,
                );
            }
            Command::Consume(spec) => self.kind.add_consumer(&mut self.core, spec, now_ms, effects),
            Command::Suspend(consumer) => self.core.consumers.suspend(consumer),
            Command::Cancel(consumer) => self.kind.cancel_consumer(&mut self.core, consumer, now_ms),
            Command::ConsumerLost(consumer) => {
                grace_period::lose_consumer(&mut self.core, &mut self.kind, consumer, now_ms);
            }
            Command::RecoverDeliveries(..) if !self.core.are_deliveries_recovering => {}
            Command::RecoverDeliveries(consumer, ranges) => {
                self.kind.recover_deliveries(&mut self.core, consumer, &ranges);
            }
            Command::DeliveriesRecovered => {
                self.core.are_deliveries_recovering = false;
                self.kind.elect_readers(&mut self.core, now_ms);
            }
            Command::ConsumersRecovered => self.finish_consumer_recovery(now_ms),
            Command::RefillWindow(consumer, bytes) => self.core.consumers.refill_window(consumer, bytes),
            Command::Resume(consumer) => self.core.consumers.resume(consumer),
            Command::SetPrefetch(consumer, prefetch) => self.core.consumers.set_prefetch(consumer, prefetch),
            Command::SetCredit(consumer, credit) => self.core.consumers.set_credit(consumer, credit),
            Command::Get { no_ack } => {
                self.core.mark_used(now_ms);
                self.core.consumers.push_get(no_ack);
            }
            Command::Purge => self.purge(),
            Command::ForgetIds(bytes_max) => duplicates::forget_ids(&mut self.core, bytes_max),
            Command::Close => self.core.states.store.record(&Change::Closed),
            Command::Touch => self.core.mark_used(now_ms),
            Command::SetOptions(options) => self.change_options(*options, now_ms),
            Command::ResumeDeadLetters => self.core.dead_letters.resume(),
            Command::DeadLettered(seqs, exit) => self.settle_dead_letters(seqs, exit, effects),
            Command::SettleClaimed(seqs, exit) => {
                poison::settle_claimed(&mut self.core, &mut self.kind, &seqs, exit);
            }
            Command::ReleaseClaims(seqs) => poison::release_claims(&mut self.core, &seqs, effects),
            Command::ChunkLoaded(first, chunk) => self.chunk_loaded(first, &chunk, now_ms, effects),
            Command::ChunkLost(first) => self.core.states.store.chunk_lost(first),
            Command::DueMessagesLoaded(messages) => self.core.due_loading.receive(messages),
        }
    }

    fn finish_consumer_recovery(&mut self, now_ms: u64) {
        if self.core.consumers.finish_recovery() {
            self.core.check_last_consumer(now_ms);
        } else {
            grace_period::begin(&mut self.core, now_ms);
        }
        self.kind.elect_readers(&mut self.core, now_ms);
    }

    /// Removes the ready messages, and forgets all IDs, so that purged messages can be published again.
    #[inline(never)]
    fn purge(&mut self) {
        if let Some(groups) = self.kind.groups() {
            groups.all_states_changed(&mut self.core.states);
        }
        self.core.states.purge();
        duplicates::forget_ids(&mut self.core, 0);
    }

    #[inline(never)]
    fn settle_dead_letters(&mut self, seqs: Vec<u64>, exit: Exit, effects: &mut Vec<Effect>) {
        if exit == Exit::DeadLettered && self.core.options.features().is_traced {
            for seq in seqs.iter().filter(|seq| self.core.states.withheld().contains(seq)) {
                self.core.states.trace(&self.core.options, Event::DeadLettered, *seq, effects);
            }
        }
        self.core.states.dead_lettered(seqs, exit);
    }

    /// Returns when the queue needs the next [`QueueCommand::Tick`], Unix milliseconds.
    #[must_use]
    #[inline]
    pub fn next_due_at_ms(&mut self) -> Option<u64> {
        if self.core.are_deliveries_recovering {
            return None;
        }
        if self.core.is_enforcing_limits && self.can_enforce_limits()
            || self.core.dead_letters.has_pending() && self.core.dead_letters.can_continue(&self.core.states)
        {
            return Some(0);
        }
        if expiry::has_due_times(&self.core) || self.core.has_features() {
            expiry::first_due_time_ms(&mut self.core, &self.kind)
        } else {
            None
        }
    }

    /// Performs one step towards the new limits. It may also drop as many messages as have just arrived, so
    /// that publishers cannot outpace it.
    #[inline(never)]
    fn enforce_limits(&mut self, arrived: u64, effects: &mut Vec<Effect>) {
        self.core.states.count_older_bodies(effects);
        if !self.core.dead_letters.must_wait(&self.core.states) {
            self.drop_excess(MESSAGES_PER_STEP + arrived, effects);
        }
        self.core.is_enforcing_limits = !self.core.states.finish_counting() || self.core.states.has_excess();
    }

    /// Whether another step is possible without waiting for a chunk or for dead letters in flight.
    fn can_enforce_limits(&self) -> bool {
        if self.core.states.has_excess() {
            !self.core.dead_letters.must_wait(&self.core.states)
        } else {
            self.core.states.can_count_bodies()
        }
    }

    /// Drops messages in the order of delivery until the limits are met, but at most `max`.
    #[inline(never)]
    fn drop_excess(&mut self, mut max: u64, effects: &mut Vec<Effect>) {
        while max > 0 && self.core.states.limits().must_drop(self.core.states.limited_count()) {
            let of_tenant =
                self.kind.tenants().and_then(|tenants| tenants.oldest_of_largest(&mut self.core.states));
            let next = of_tenant.or_else(|| self.core.states.next_ready());
            // A message in a retry delay keeps its place in the queue. If it were spared, a queue full of such
            // messages would drop each new one right after confirming it.
            let from = of_tenant.map_or(0, |(_, seq)| self.core.states.lanes().containing(seq).base());
            let delayed =
                self.core.states.end_first_retry(from..next.map_or(u64::MAX, |(_, seq)| seq), effects);
            // No message is ready, so the excess consists of reservations or of messages that are leaving.
            let Some((at, seq)) = delayed.or(next) else {
                return;
            };
            if self.core.options.dead_letters
                || delayed.is_some()
                || !self.core.states.requeued().is_empty()
                || self.core.has_features()
            {
                self.core.states.trace(&self.core.options, Event::Dropped, seq, effects);
                self.core.dead_letters.remove_ready(
                    &mut self.core.states,
                    seq,
                    DeathReason::MaxLength,
                    effects,
                );
                max -= 1;
            } else {
                max = self.core.states.drop_undelivered(at, seq, max);
            }
        }
    }

    #[inline(never)]
    fn chunk_loaded(&mut self, first: u64, chunk: &Bytes, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(at) = self.core.states.store.load_chunk(first, chunk) else {
            return self.core.states.store.chunk_lost(first);
        };
        read_ahead::note_load(&mut self.core, at, now_ms);
        let has_dead_letters = self.core.dead_letters.send_from_chunk(&self.core.states, at, effects);
        let Some(segment) = self.core.states.store.get(at) else {
            return debug_unreachable!("the chunk has just been loaded into this segment");
        };
        let has_requeued = self.core.states.requeued().has_any_in(first, segment.end());
        let stored = segment.store_state() == StoreState::Stored;
        self.core.states.record_segment_due_times(at);
        if stored
            && matches!(self.kind, Kind::InOrder | Kind::Waiting(_))
            && !has_requeued
            && !has_dead_letters
        {
            cold_storage::unload_unless_next(&mut self.core, at, now_ms);
        }
    }
}
