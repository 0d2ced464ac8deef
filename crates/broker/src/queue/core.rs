//! The data that queues of all kinds have.
//!
//! The other modules of the queue are functions of a [`Core`]. Those whose work depends on the kind of the queue also take
//! its [`Kind`](super::kinds::Kind), so a signature shows whether a function can deliver messages.

use bytes::Bytes;

use super::consumers::QueueConsumers;
use super::deletion::grace_period;
use super::deletion::pending_deletion::PendingDeletion;
use super::expiry::dead_letters::DeadLetters;
use super::expiry::due_loading::DueLoading;
use super::incoming::producers::ProducerWatch;
use super::operators::counters::Counters;
use super::operators::poison::PoisonClaims;
use super::recovery::Start;
use super::states::MessageStates;
use super::store::Change;
use super::transactions::commits::PendingCommit;
use super::{DeathReason, Effect, MemoryPressure, Options, QueueCounts};

/// Everything in a queue except its kind.
#[derive(Debug, Default)]
pub(super) struct Core {
    pub(super) options: Options,
    pub(super) states: MessageStates,
    pub(super) consumers: QueueConsumers,
    pub(super) dead_letters: DeadLetters,
    pub(super) due_loading: DueLoading,
    pub(super) counters: Counters,
    /// Present if the queue has producer sequences.
    pub(super) producers: Option<Box<ProducerWatch>>,
    /// Transactions that are decided and wait for the log, the oldest first.
    pub(super) commits: Vec<PendingCommit>,
    /// Present after the first message.
    pub(super) scratch: Option<Box<Scratch>>,
    pub(super) poison: Option<Box<PoisonClaims>>,
    pub(super) last_used_ms: u64,
    pub(super) pending_deletion: Option<Box<PendingDeletion>>,
    /// Memory pressure at the last call of [`super::Queue::spill`].
    pub(super) memory_pressure: MemoryPressure,
    /// New limits are not fully enforced yet.
    pub(super) is_enforcing_limits: bool,
    /// The last step did not expire all due messages. Nothing is delivered until they are gone.
    pub(super) has_overdue_messages: bool,
    /// Clients may still have deliveries of the previous leader that count as ready here. Until they are
    /// known, nothing is delivered, expired or dropped.
    pub(super) are_deliveries_recovering: bool,
    /// No command has run yet. The first one completes the start, because only a command can log.
    pub(super) pending_start: Option<Start>,
    /// The options ask for a layout that must wait until the queue is empty.
    pub(super) is_layout_waiting: bool,
}

/// Memory that has content only during a command.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The changes that add messages.
    pub(super) added: Vec<Change>,
    /// While new messages are offered to consumers: the number after the last one, and their records.
    pub(super) arriving: Option<(u64, Bytes)>,
    /// The slots of the consumers that have got messages.
    pub(super) served_slots: Vec<usize>,
}

impl Core {
    pub(super) fn check_last_consumer(&mut self, now_ms: u64) {
        if self.consumers.len() == 0 {
            self.mark_used(now_ms);
            if self.options.auto_delete {
                self.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::AutoDelete)));
            }
        }
    }

    /// Whether the queue has tables, may get them, or is in a grace period.
    #[inline]
    pub(super) fn has_features(&self) -> bool {
        self.options.uses_features()
            || self.states.store.has_tables()
            || self.consumers.grace_ends_at_ms.is_some()
    }

    pub(super) fn may_deliver(&self) -> bool {
        !self.options.paused && !self.are_deliveries_recovering
    }

    /// Whether the recovered state is that of a stream.
    pub(super) fn has_stream_state(&self) -> bool {
        self.states.store.layout().is_stream
    }

    pub(super) fn counts(&self) -> QueueCounts {
        QueueCounts {
            ready: self.states.ready(),
            delayed: self.states.retries().len(),
            unacked: self.states.unacked(),
            pending_commits: self.states.store.tables().forward_numbers(),
            // Messages in a retry delay are also withheld.
            dead_lettering: (self.states.withheld().len() as u64).saturating_sub(self.states.retries().len()),
            consumers: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
            is_starved: self.states.ready() == 0 && !self.options.paused && self.consumers.has_own_demand(),
        }
    }

    /// Returns the number of dead letters that their targets have not stored yet.
    pub(super) fn dead_letter_count(&self) -> u64 {
        self.states.dead_letter_count()
    }

    /// Whether the queue has sent dead letters or due messages that their targets have not stored yet.
    pub(super) fn awaits_targets(&self) -> bool {
        self.dead_letters.in_flight(&self.states) > 0
    }

    /// Restarts the time for `x-expires` and cancels a pending deletion, because a client may rely on the queue.
    pub(super) fn mark_used(&mut self, now_ms: u64) {
        self.last_used_ms = now_ms;
        if self.pending_deletion.take().is_some() {
            grace_period::set_had_consumer(self, false);
        }
    }

    /// Whether the queue will request its deletion when its dead letters have arrived.
    pub(super) fn has_pending_deletion(&self) -> bool {
        self.pending_deletion.is_some()
    }

    /// Whether the message with this number is not settled.
    pub(super) fn contains(&self, seq: u64) -> bool {
        self.states.store.is_alive(seq)
    }

    /// Whether publishers should wait, because messages above a limit arrive faster than they can be dead-lettered.
    #[inline]
    pub(super) fn is_outpaced(&self) -> bool {
        self.is_enforcing_limits && self.options.dead_letters && self.states.has_excess()
    }

    /// Whether this dead letter may have been sent before the restart or leader change.
    pub(super) fn may_have_sent(&self, seq: u64, reason: DeathReason, record: &[u8]) -> bool {
        self.dead_letters.may_have_sent(&self.states, &self.options, seq, reason, record)
    }

    #[inline]
    pub(super) fn has_ready_consumer(&self) -> bool {
        self.consumers.any_ready(&self.options)
    }

    #[inline]
    pub(super) fn scratch(&mut self) -> &mut Scratch {
        self.scratch.get_or_insert_default()
    }

    /// Lets the high-water marks cover all that may have left so far. An empty queue needs none yet.
    #[cold]
    pub(super) fn log_known_marks(&mut self, now_ms: u64) {
        let has_marks = self.options.logs_high_water_marks || self.states.store.high_water_marks().is_some();
        if has_marks && self.states.store.alive() > 0 {
            self.states.log_known_marks(self.options.replicated, self.dead_letters.sent_until_ms.max(now_ms));
        }
    }
}
