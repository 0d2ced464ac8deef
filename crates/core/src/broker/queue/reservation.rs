//! Message numbers reserved for open transactions.
//!
//! The messages are not part of the queue before [`super::QueueCommand::FillReservation`], so they cannot be
//! delivered, expired, dropped or stored. If the cursor has passed their numbers by then, they are ready at
//! once like requeued messages.

use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::priorities::split_by_priority;
use super::{Batch, Queue};

/// Consecutive message numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) first: u64,
    pub(super) count: u64,
    /// Total body size of all messages reserved in the same call. Not restored after a restart.
    #[serde(skip)]
    bytes: u64,
}

impl Queue {
    /// Reserves numbers for the messages of a transaction. Returns batches with their first numbers, in the
    /// order in which they must be filled. Returns `None` if the queue rejects messages because it is full.
    pub fn reserve(&mut self, batch: &Batch, body_bytes: u64) -> Option<Vec<(u64, Batch)>> {
        let (ready, bytes) = self.usage_with_reservations();
        let (ready, bytes) = (ready.saturating_add(batch.count.into()), bytes.saturating_add(body_bytes));
        if self.limits.may_reject() && self.limits.exceeded_by(ready, bytes) {
            return None;
        }
        if self.refuses_producers(batch) {
            return None;
        }
        let batch = self.adapt_batch(batch.clone());
        let mut numbered = if self.settings().tenants.is_some() {
            let parts = self.split_by_tenant(&batch);
            self.reserve_parts(parts)
        } else if let Some(priorities) = self.priorities() {
            self.reserve_parts(split_by_priority(&batch, priorities))
        } else {
            let lane = self.publish_lane();
            vec![(self.reserve_in(lane, batch.count), batch)]
        };
        // The highest priority is delivered first.
        numbered.sort_unstable_by_key(|(first, _)| *first);
        if let Some(reservation) = self.reservations.last_mut() {
            reservation.bytes = body_bytes;
        }
        // The lanes are created again, with higher numbers, when the messages arrive.
        self.messages.drop_idle_lanes();
        Some(numbered)
    }

    fn reserve_parts(&mut self, parts: Vec<(u8, Batch)>) -> Vec<(u64, Batch)> {
        let parts = parts.into_iter().map(|(priority, part)| {
            let lane = self.messages.lanes.lane_of_priority(priority);
            (self.reserve_in(lane, part.count), part)
        });
        parts.collect()
    }

    fn reserve_in(&mut self, lane: usize, count: u32) -> u64 {
        let lane = self.messages.lanes.get_mut(lane);
        let (first, count) = (lane.next_seq, u64::from(count));
        lane.next_seq += count;
        self.reservations.push(Reservation { first, count, bytes: 0 });
        first
    }

    /// Returns the number and body size of ready and reserved messages. The size is tracked only with a limit
    /// of bytes.
    pub(super) fn usage_with_reservations(&self) -> (u64, u64) {
        let count: u64 = self.reservations.iter().map(|reservation| reservation.count).sum();
        let bytes: u64 = self.reservations.iter().map(|reservation| reservation.bytes).sum();
        (self.limited_count() + count, self.limits.ready_bytes + bytes)
    }

    /// Whether a message number is reserved.
    pub(super) fn is_reserved(&self, seq: u64) -> bool {
        self.reservations.iter().any(|reservation| (reservation.first..reservation.end()).contains(&seq))
    }

    pub(super) fn take_reservation(&mut self, first: u64) -> Option<Reservation> {
        let at = self.reservations.iter().position(|reservation| reservation.first == first)?;
        Some(self.reservations.swap_remove(at))
    }

    /// Enqueues messages at their reserved numbers. The caller has logged them.
    pub(super) fn fill_reservation(
        &mut self,
        first: u64,
        batch: &Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let reservation = self.take_reservation(first);
        debug_assert_eq!(reservation.map(|reservation| reservation.count), Some(batch.count.into()));
        if reservation.is_none() {
            return;
        }
        self.expire(now_ms, effects);
        let delivered_at_once = self.ready == 0 && self.has_ready_consumer();
        self.messages.fill(first, batch, delivered_at_once);
        self.ready += u64::from(batch.count);
        if self.limits.counts_bytes() && first >= self.messages.lanes.uncounted_below(first) {
            self.count_batch(batch);
        }
        let mut duplicates = self.record_transaction_ids(first, batch, now_ms, effects);
        if self.has_features() {
            duplicates.extend(self.repeated_half_messages(first, batch));
            duplicates.extend(self.record_committed_sequences(first, batch, now_ms));
            duplicates.sort_unstable();
            duplicates.dedup();
            self.on_arrival(first, batch, now_ms, effects);
        }
        for seq in duplicates {
            self.count_body(seq, false);
            self.ready -= self.messages.settle(seq, seq + 1);
        }
        if first < self.messages.cursor(first) {
            let seqs = first..first + u64::from(batch.count);
            let seqs: Vec<_> = seqs.filter(|seq| self.messages.is_alive(*seq)).collect();
            seqs.iter().for_each(|seq| self.put_back(*seq));
            self.late_arrivals.extend(seqs);
        }
        // Deliver before expiring messages, because the time to live may be 0.
        self.serve_consumers(effects);
        self.record_due_times(first, batch);
    }
}

impl Reservation {
    fn end(&self) -> u64 {
        self.first.saturating_add(self.count)
    }
}
