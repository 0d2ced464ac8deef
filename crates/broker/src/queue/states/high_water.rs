//! Logs high-water marks ahead of deliveries and dead letters, so that a crash marks few messages as redelivered.
//!
//! Some frameworks count the flag `redelivered` as a failed attempt. If a recovery set it for a whole backlog, one failover
//! would fail all those jobs. A replicated or quorum queue therefore logs two bounds: a message number for each lane, and a
//! due time. After a crash, only the messages within them may be repetitions.
//!
//! No message may leave before the mark that covers it is durable, or a crash would repeat it without the flag. A group
//! holds back all deliveries and dead letters until the preceding records are committed, so that needs no further code. A
//! single node sends them at once, and has a [`Gate`] for this purpose. It raises each mark when half of the window is
//! used, so that the sync has ended before the mark is reached.

use std::collections::VecDeque;

use super::MessageStates;
use crate::queue::Effect;
use crate::queue::store::{Change, HighWaterMarks};

/// The number of messages by which a mark is ahead of the deliveries of its lane.
const WINDOW_MIN: u64 = if crate::HAS_SMALL_LIMITS { 4 } else { 32 };
const WINDOW_MAX: u64 = 256 * WINDOW_MIN;
/// A gate halves its window for each such time between two raises.
const WINDOW_HALF_LIFE_MS: u64 = 250;
/// The time by which the mark for due times is ahead.
const EXPIRY_WINDOW_MS: u64 = 1000;

/// Keeps the messages of a queue without replicas within the marks that the log has synced.
#[derive(Debug)]
pub(super) struct Gate {
    synced: HighWaterMarks,
    /// The marks at each [`Effect::AwaitSync`] that was not answered yet, the oldest first.
    unsynced: VecDeque<HighWaterMarks>,
    /// Doubles whenever the deliveries overtake a sync, so it grows to what consumers take during a sync.
    window: u64,
    raised_at_ms: u64,
    /// The current command has raised a mark, or has begun to wait.
    is_raised: bool,
    is_urgent: bool,
    are_deliveries_waiting: bool,
    is_expiry_waiting: bool,
}

impl Gate {
    pub(super) fn new(synced: HighWaterMarks) -> Box<Self> {
        Box::new(Self {
            synced,
            unsynced: VecDeque::new(),
            window: WINDOW_MIN,
            raised_at_ms: 0,
            is_raised: false,
            is_urgent: false,
            are_deliveries_waiting: false,
            is_expiry_waiting: false,
        })
    }
}

impl MessageStates {
    fn record_mark(&mut self, change: &Change) {
        self.store.record(change);
        if let Some(gate) = &mut self.gate {
            gate.is_raised = true;
        }
    }

    /// Raises the marks to all that this leader knows, and creates them if the store has none. A queue keeps them from then
    /// on, whatever its policy says, because a mark that was no longer raised would hide repetitions.
    #[cold]
    pub(in crate::queue) fn log_known_marks(&mut self, is_replicated: bool, expired_until_ms: u64) {
        if !is_replicated && self.gate.is_none() {
            self.gate = Some(Gate::new(HighWaterMarks::default()));
        }
        self.record_mark(&Change::ExpiredUntil(expired_until_ms));
        for lane in 0..self.lanes().count() {
            let marks = self.marks_of(lane);
            let below = marks.cursor.max(marks.redelivered_below);
            if below > self.lanes().get(lane).base() {
                self.record_mark(&Change::DeliveredBelow(below));
            }
        }
    }

    /// Keeps the mark of a lane ahead of a message that is being delivered.
    #[inline]
    pub(in crate::queue) fn cover_delivery(&mut self, seq: u64) {
        let Some(marks) = self.store.high_water_marks() else { return };
        let (window, margin) = self.gate.as_ref().map_or((WINDOW_MIN, 0), |it| (it.window, it.window / 2));
        if seq + margin >= marks.delivered_below(seq) {
            self.record_mark(&Change::DeliveredBelow(seq + window));
        }
    }

    /// Returns the number up to which the messages from `seq` on may be delivered now. If that is none of them, the
    /// queue continues with [`crate::queue::QueueCommand::Synced`].
    #[inline]
    pub(in crate::queue) fn deliverable_below(&mut self, seq: u64) -> Option<u64> {
        let Some(gate) = &self.gate else { return Some(u64::MAX) };
        Some(gate.synced.delivered_below(seq)).filter(|below| seq < *below).or_else(|| self.pass_gate(seq))
    }

    /// A message that has arrived with this command shares its log record with the mark, so no crash separates them.
    #[cold]
    fn pass_gate(&mut self, seq: u64) -> Option<u64> {
        if let Some(end) = self.store.end_of_unlogged(seq) {
            return Some(end);
        }
        let is_logged = self.store.high_water_marks().is_some_and(|marks| seq < marks.delivered_below(seq));
        if let Some(gate) = self.gate.as_mut().filter(|gate| !gate.are_deliveries_waiting) {
            gate.window = (gate.window << u8::from(is_logged)).min(WINDOW_MAX);
            gate.are_deliveries_waiting = true;
            gate.is_urgent = true;
        }
        self.cover_delivery(seq);
        None
    }

    /// Keeps the mark for due times ahead of `now_ms`, before a message that is due becomes a dead letter.
    pub(in crate::queue) fn cover_expiry(&mut self, now_ms: u64) {
        let Some(marks) = self.store.high_water_marks() else { return };
        if now_ms + EXPIRY_WINDOW_MS / 2 > marks.expired_until_ms() {
            self.record_mark(&Change::ExpiredUntil(now_ms + EXPIRY_WINDOW_MS));
        }
        if let Some(gate) = self.gate.as_mut().filter(|gate| now_ms > gate.synced.expired_until_ms()) {
            gate.is_expiry_waiting = true;
            gate.is_urgent = true;
        }
    }

    pub(in crate::queue) fn do_deliveries_await_mark(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.are_deliveries_waiting)
    }

    #[inline]
    pub(in crate::queue) fn does_expiry_await_mark(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.is_expiry_waiting)
    }

    pub(in crate::queue) fn has_unsynced_marks(&self) -> bool {
        self.gate.as_ref().is_some_and(|gate| !gate.unsynced.is_empty())
    }

    /// Ends a command: asks for a report when the marks that it has raised are durable.
    #[inline]
    pub(in crate::queue) fn await_marks(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(gate) = &mut self.gate else { return };
        if std::mem::take(&mut gate.is_raised) {
            let halvings = now_ms.saturating_sub(gate.raised_at_ms) / WINDOW_HALF_LIFE_MS;
            gate.window = (gate.window >> halvings.min(u64::from(WINDOW_MAX.ilog2()))).max(WINDOW_MIN);
            gate.raised_at_ms = now_ms;
            gate.unsynced.extend(self.store.high_water_marks().cloned());
            effects.push(Effect::AwaitSync);
        }
        if std::mem::take(&mut gate.is_urgent) {
            effects.push(Effect::SyncNow);
        }
    }

    pub(in crate::queue) fn marks_synced(&mut self) {
        if let Some(gate) = &mut self.gate
            && let Some(synced) = gate.unsynced.pop_front()
        {
            gate.synced = synced;
            gate.are_deliveries_waiting = false;
            gate.is_expiry_waiting = false;
        }
    }
}
