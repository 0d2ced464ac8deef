//! The row of a queue in the cold store. Tables and the ID cache follow the derived fields, if there are any
//! (`broker::deduplication`).

use serde::{Deserialize, Serialize};

use super::Queue;
use super::lanes::Lane;
use super::reservation::Reservation;
use crate::broker::codec;

const VERSION: u8 = 1;

#[derive(Serialize, Deserialize)]
struct QueueRow {
    /// With priorities: minimum counter for new lanes.
    floor: Option<u64>,
    /// Next message number and first undelivered number of each lane.
    lanes: Vec<(u64, u64)>,
    reservations: Vec<Reservation>,
}

impl Queue {
    /// Encodes the row without the ID cache.
    #[must_use]
    pub fn row(&self) -> Vec<u8> {
        self.row_up_to(|lane| lane.next_seq)
    }

    /// Encodes the row of a follower. The cold store may have chunks from an earlier run that are ahead of
    /// the replay. Messages before them are not settled but will still be replayed.
    #[must_use]
    pub fn follower_row(&self) -> Vec<u8> {
        self.row_up_to(|lane| lane.replayed_below)
    }

    fn row_up_to(&self, end: impl Fn(&Lane) -> u64) -> Vec<u8> {
        let lanes = &self.messages.lanes;
        let row = QueueRow {
            floor: lanes.is_split().then(|| lanes.floor()),
            lanes: lanes.iter().map(|lane| (end(lane), lane.delivered_below())).collect(),
            reservations: self.reservations.clone(),
        };
        codec::encode(VERSION, &row)
    }

    /// Appends the tables and the ID cache to a row that is about to be saved.
    pub fn append_ids(&mut self, row: &mut Vec<u8>) {
        self.save_tables(row);
        if let Some(id_cache) = &mut self.id_cache {
            id_cache.encode(row);
            id_cache.mark_saved();
        }
    }

    /// Restores the state from a row. Returns `None` if the row is invalid.
    pub fn restore_row(&mut self, row: &[u8]) -> Option<()> {
        let mut ids = row;
        let row: QueueRow = codec::decode_first(VERSION, &mut ids).ok()?;
        let lanes = &mut self.messages.lanes;
        if let Some(floor) = row.floor {
            lanes.split();
            lanes.raise_floor(floor);
            // All earlier messages of a new lane are settled.
            lanes.iter_mut().for_each(|lane| lane.stored_below = lane.next_seq);
        }
        for (next_seq, delivered) in row.lanes {
            let lane = if row.floor.is_some() { lanes.lane_or_new(next_seq) } else { 0 };
            restore_lane(lanes.get_mut(lane), next_seq, delivered);
        }
        self.reservations = row.reservations;
        if ids.is_empty() { Some(()) } else { self.replay_ids(ids) }
    }
}

fn restore_lane(lane: &mut Lane, next_seq: u64, delivered: u64) {
    (lane.stored_below, lane.replayed_below) = (next_seq, next_seq);
    lane.next_seq = lane.next_seq.max(next_seq);
    lane.redelivered_below = delivered;
}
