//! The row of a queue in the cold store. Tables and the ID cache follow the derived fields, if there are any
//! (`broker::deduplication`).

use serde::{Deserialize, Serialize};

use super::lanes::Lane;
use super::reservation::Reservations;
use super::states::MessageStates;
use crate::broker::codec;

const VERSION: u8 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct QueueRow {
    /// With priorities: minimum counter for new lanes.
    floor: Option<u64>,
    /// Whether each priority has two lanes with half of its message numbers each.
    is_halved: bool,
    /// Next message number and first undelivered number of each lane.
    lanes: Vec<(u64, u64)>,
    reservations: Reservations,
}

impl QueueRow {
    pub(super) fn encode(states: &MessageStates, end: impl Fn(&Lane) -> u64) -> Vec<u8> {
        let lanes = states.lanes();
        let row = Self {
            floor: lanes.is_split().then(|| lanes.floor()),
            is_halved: lanes.is_halved(),
            lanes: lanes.iter().map(|lane| (end(lane), lane.delivered_below())).collect(),
            reservations: states.reservations.clone(),
        };
        codec::encode(VERSION, &row)
    }

    /// Restores the lanes and reservations. Returns the rest of the row, or `None` if the row is invalid.
    pub(super) fn restore<'r>(states: &mut MessageStates, row: &'r [u8]) -> Option<&'r [u8]> {
        let mut ids = row;
        let row: Self = codec::decode_first(VERSION, &mut ids).ok()?;
        let lanes = &mut states.messages.lanes;
        lanes.set_halved(row.is_halved);
        if let Some(floor) = row.floor {
            lanes.split();
            lanes.raise_floor(floor);
            // All earlier messages of a new lane are settled.
            lanes.iter_mut().for_each(|lane| lane.stored_below = lane.next_seq);
        }
        for (next_seq, delivered) in row.lanes {
            let lane = if row.floor.is_some() { lanes.lane_or_new(next_seq) } else { 0 };
            let lane = lanes.get_mut(lane);
            (lane.stored_below, lane.replayed_below) = (next_seq, next_seq);
            lane.next_seq = lane.next_seq.max(next_seq);
            lane.redelivered_below = delivered;
        }
        states.reservations = row.reservations;
        Some(ids)
    }
}
