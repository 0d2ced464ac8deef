//! Message numbers reserved for open transactions.
//!
//! The messages are not part of the queue before [`super::QueueCommand::FillReservation`], so they cannot be
//! delivered, expired, dropped or stored. If the cursor has passed their numbers by then, they are ready at
//! once like requeued messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::messages::Messages;
use super::segment::{LARGE_SEGMENT_BYTES, SEGMENT_BYTES_MAX};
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
        let parts = parts.into_iter().flat_map(|(priority, part)| {
            let lane = messages.lanes.lane_of_priority(priority);
            self.reserve_pieces(messages, lane, part)
        });
        parts.collect()
    }

    /// Reserves numbers in one lane, and returns the batches with their first numbers.
    ///
    /// A batch becomes one chunk on disk, and damage costs a whole chunk. A large transaction is therefore divided, so
    /// that one bad sector does not cost all of its messages. The pieces are copies: as slices, the last one in memory
    /// would keep the memory of all.
    pub(super) fn reserve_pieces(
        &mut self,
        messages: &mut Messages,
        lane: usize,
        mut batch: Batch,
    ) -> Vec<(u64, Batch)> {
        if batch.count <= 1 || batch.records.len() < LARGE_SEGMENT_BYTES {
            return vec![(self.reserve_in(messages, lane, batch.count), batch)];
        }
        let mut pieces = Vec::new();
        while batch.count > 0 {
            let mut bytes = 0;
            let piece = batch.split_while(|message| {
                let is_first = bytes == 0;
                bytes += message.length();
                is_first || bytes <= SEGMENT_BYTES_MAX
            });
            let piece = Batch {
                records: Bytes::copy_from_slice(&piece.records),
                has_excess_capacity: false,
                ..piece
            };
            pieces.push((self.reserve_in(messages, lane, piece.count), piece));
        }
        pieces
    }

    fn reserve_in(&mut self, messages: &mut Messages, lane: usize, count: u32) -> u64 {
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
