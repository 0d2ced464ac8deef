//! The row of a queue in the cold store: its lanes, stamps and marks, followed by its tables if it has any.

use serde::{Deserialize, Serialize};

use super::{HighWaterMarks, Lane, Store};
use crate::codec;

const VERSION: u8 = 1;

#[derive(Serialize, Deserialize)]
struct Row {
    /// Minimum counter for new lanes.
    floor: u64,
    /// For each lane, the number below which all messages are in chunks or settled, except those of `open_commits`.
    lanes: Vec<u64>,
    /// The tables contain all records up to this stamp, except those of `open_commits`.
    stamp: u64,
    /// The stamps of commits that were reserved but had not taken effect. Later messages and changes may have passed
    /// them, so a replay that only compared numbers would skip their records, and lose confirmed messages.
    open_commits: Vec<u64>,
    had_consumer: bool,
    high_water_marks: Option<Box<HighWaterMarks>>,
}

impl Store {
    /// Encodes the row of a leader, without the tables.
    pub(crate) fn row(&self) -> Vec<u8> {
        self.encode_row(|lane| lane.next_seq)
    }

    /// Encodes the row of a follower, without the tables. The cold store may have chunks from an earlier run that are
    /// ahead of the replay. Messages before them are not settled, but will still be replayed.
    pub(crate) fn follower_row(&self) -> Vec<u8> {
        self.encode_row(|lane| lane.replayed_below)
    }

    fn encode_row(&self, end: impl Fn(&Lane) -> u64) -> Vec<u8> {
        let reserved = self.reservations.iter().map(|reservation| reservation.stamp);
        let row = Row {
            floor: self.lanes.floor(),
            lanes: self.lanes.iter().map(end).collect(),
            stamp: self.stamp,
            open_commits: reserved.chain(self.restored_commits.iter().copied()).collect(),
            had_consumer: self.had_consumer,
            high_water_marks: self.high_water_marks.clone(),
        };
        codec::encode(VERSION, &row)
    }

    /// Appends the tables to a row that is about to be saved.
    pub(crate) fn append_tables(&mut self, row: &mut Vec<u8>) {
        self.is_row_unsaved = false;
        if let Some(tables) = &self.tables {
            codec::append(row, VERSION, tables);
        }
    }

    /// Restores a new store from a row. Returns `None` if the row is invalid.
    pub(crate) fn restore_row(&mut self, mut bytes: &[u8]) -> Option<()> {
        let row: Row = codec::decode_first(VERSION, &mut bytes).ok()?;
        if !bytes.is_empty() {
            self.tables = Some(codec::decode(VERSION, bytes).ok()?);
        }
        if self.layout().is_stream {
            self.lanes.join();
        }
        self.lanes.raise_floor(row.floor);
        for end in row.lanes {
            let lane = self.lanes.lane_or_new(end);
            let lane = self.lanes.get_mut(lane);
            lane.stored_below = end;
            lane.replayed_below = end;
            lane.next_seq = lane.next_seq.max(end);
        }
        self.stamp = row.stamp;
        self.restored_stamp = row.stamp;
        self.restored_commits = row.open_commits;
        self.had_consumer = row.had_consumer;
        self.high_water_marks = row.high_water_marks;
        Some(())
    }
}
