//! Message numbers reserved for open transactions.
//!
//! The messages are not part of the queue before [`super::QueueCommand::FillReservation`], so they cannot be
//! delivered, expired, dropped or stored. If the cursor has passed their numbers by then, they are ready at
//! once like requeued messages.

use serde::{Deserialize, Serialize};

use super::messages::Messages;
use crate::broker::batch::Batch;

/// Consecutive message numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) first: u64,
    pub(super) count: u64,
    /// Total body size of all messages reserved in the same call. Not restored after a restart.
    #[serde(skip)]
    bytes: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Reservations(Vec<Reservation>);

impl Reservations {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Reservation> {
        self.0.iter()
    }

    /// Returns the number and body size of the reserved messages.
    pub(super) fn usage(&self) -> (u64, u64) {
        (self.iter().map(|reserved| reserved.count).sum(), self.iter().map(|reserved| reserved.bytes).sum())
    }

    /// Sets the body size of the messages that were just reserved.
    pub(super) fn record_bytes(&mut self, body_bytes: u64) {
        if let Some(reservation) = self.0.last_mut() {
            reservation.bytes = body_bytes;
        }
    }

    pub(super) fn reserve_parts(
        &mut self,
        messages: &mut Messages,
        parts: Vec<(u8, Batch)>,
    ) -> Vec<(u64, Batch)> {
        let parts = parts.into_iter().map(|(priority, part)| {
            let lane = messages.lanes.lane_of_priority(priority);
            (self.reserve_in(messages, lane, part.count), part)
        });
        parts.collect()
    }

    pub(super) fn reserve_in(&mut self, messages: &mut Messages, lane: usize, count: u32) -> u64 {
        let lane = messages.lanes.get_mut(lane);
        let (first, count) = (lane.next_seq, u64::from(count));
        lane.next_seq += count;
        self.0.push(Reservation { first, count, bytes: 0 });
        first
    }

    /// Whether a message number is reserved.
    pub(super) fn contains(&self, seq: u64) -> bool {
        self.0.iter().any(|reservation| (reservation.first..reservation.end()).contains(&seq))
    }

    pub(super) fn take(&mut self, first: u64) -> Option<Reservation> {
        let at = self.0.iter().position(|reservation| reservation.first == first)?;
        Some(self.0.swap_remove(at))
    }
}

impl Reservation {
    fn end(&self) -> u64 {
        self.first.saturating_add(self.count)
    }
}
