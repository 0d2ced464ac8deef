//! Turns a successor of cluster version 1 and its predecessor into the store of one ordinary queue.
//!
//! A successor had two lanes for each priority: an odd rank for the messages that its predecessor had passed on, and an even
//! one for its own. Without priorities, they were 255 and 0. The predecessor's remaining messages belong between the two.
//!
//! Each old lane gets a *slot* of numbers in its new lane. The new number of a message thus depends on nothing else, and is the
//! same on all replicas, however they have cut the lane into chunks. A chunk only needs a new key, because it counts its messages
//! from its first one. A successor has counted from 0, so its old numbers are below the first slot, and a conversion that is
//! repeated after a crash knows which chunks it has moved.

use std::collections::BTreeMap;

use super::{Forward, HighWaterMarks, Store, base_of, rank_of, start_of_lane};
use crate::queue::{Options, Priorities, Queue};

const SLOT_SIZE: u64 = 1 << 46;
/// The slots 1 to 256 are for passed messages, and the 256 after this one for the successor's own.
const PREDECESSOR_SLOT: u64 = 257;
/// New messages are counted from here.
const FLOOR: u64 = 514 * SLOT_SIZE;

/// The new message numbers of a successor and its predecessor.
#[derive(Debug)]
pub struct Renumbering {
    priorities: Option<Priorities>,
    /// The lanes of tenants mean the same in every queue, and rank 255 precedes them.
    has_tenants: bool,
    /// The predecessor's chunks by their first number: their span, and their new first number.
    chunks: BTreeMap<u64, (u64, u64)>,
}

impl Renumbering {
    /// The queues must have been restored from the cold store.
    #[must_use]
    pub fn new(options: &Options, successor: &Queue, predecessor: &Queue) -> Self {
        let layout = successor.core.states.store.layout();
        let has_tenants = layout.tenants.is_some();
        let priorities = options.priorities.filter(|_| !has_tenants);
        // A predecessor has skipped numbers at each restart, so they would not fit into a slot. All replicas have the same
        // copy of its chunks, and can close the gaps.
        let (mut chunks, mut count) = (BTreeMap::new(), PREDECESSOR_SLOT * SLOT_SIZE);
        for segment in predecessor.core.states.store.segments() {
            let priority = if layout.ignores_priorities { u8::MAX } else { rank_of(segment.first()) };
            let span = segment.end() - segment.first();
            chunks.insert(segment.first(), (span, new_base(priorities, priority) + count));
            count += span;
        }
        Self { priorities, has_tenants, chunks }
    }

    /// Returns the new number for one of the successor. A new number is returned unchanged.
    #[must_use]
    pub fn of_successor(&self, seq: u64) -> u64 {
        let (rank, count) = (rank_of(seq), seq - start_of_lane(seq));
        if self.has_tenants || count >= SLOT_SIZE {
            return seq;
        }
        let was_passed = if self.priorities.is_some() { rank % 2 == 1 } else { rank == u8::MAX };
        let slot = 1 + u64::from(u8::MAX - rank) + if was_passed { 0 } else { PREDECESSOR_SLOT };
        new_base(self.priorities, rank / 2) + slot * SLOT_SIZE + count
    }

    /// Returns the new number for one of the predecessor, if a chunk has it.
    #[must_use]
    pub fn of_predecessor(&self, seq: u64) -> Option<u64> {
        let (first, (span, new_first)) = self.chunks.range(..=seq).next_back()?;
        (seq - first < *span).then(|| new_first + (seq - first))
    }

    /// Returns the row of the merged queue, or `None` if the successor has been restored from that row.
    #[must_use]
    pub fn merged_row(&self, successor: Queue, predecessor: &Queue) -> Option<Vec<u8>> {
        let (mut old, predecessor) = (successor.core.states.store, &predecessor.core.states.store);
        if old.lanes.floor() >= FLOOR {
            return None;
        }
        let mut store = Store {
            high_water_marks: self.merged_marks(&old, predecessor).map(Box::new),
            tables: old.tables.take(),
            had_consumer: old.had_consumer || predecessor.had_consumer,
            stamp: old.stamp,
            ..Store::default()
        };
        store.lanes.raise_floor(FLOOR);
        if let Some(tables) = &mut store.tables {
            tables.ids.renumber(|seq| self.of_successor(seq));
            tables.rejected = tables.rejected.iter().map(|seq| self.of_successor(*seq)).collect();
            let settlements = tables.prepared.values_mut().flat_map(|prepared| &mut prepared.settlements);
            settlements
                .flat_map(|it| &mut it.ranges)
                .for_each(|(first, _)| *first = self.of_successor(*first));
        }
        self.add_transactions(&mut store, predecessor);
        let mut row = store.row();
        store.append_tables(&mut row);
        Some(row)
    }

    fn merged_marks(&self, successor: &Store, predecessor: &Store) -> Option<HighWaterMarks> {
        let (own, mut merged) = (successor.high_water_marks()?, HighWaterMarks::default());
        merged.raise_expiry(own.expired_until_ms());
        for base in (0..=u8::MAX).map(base_of).filter(|base| own.delivered_below(*base) > *base) {
            merged.raise(self.of_successor(own.delivered_below(base)));
        }
        let older = predecessor.high_water_marks();
        merged.raise_expiry(older.map_or(0, HighWaterMarks::expired_until_ms));
        for (first, (span, new_first)) in &self.chunks {
            let delivered = older.map_or(*span, |marks| marks.delivered_below(*first).saturating_sub(*first));
            if delivered > 0 {
                merged.raise(new_first + delivered.min(*span));
            }
        }
        Some(merged)
    }

    /// Takes over what the predecessor still has to do for transactions.
    fn add_transactions(&self, store: &mut Store, predecessor: &Store) {
        let older = predecessor.tables();
        for seq in older.rejected.iter().filter_map(|seq| self.of_predecessor(*seq)) {
            store.tables_mut().rejected.insert(seq);
        }
        for (token, prepared) in &older.prepared {
            let mut prepared = prepared.clone();
            for settlement in &mut prepared.settlements {
                let seqs = settlement.ranges.iter().flat_map(|(first, count)| *first..first + count);
                settlement.ranges = seqs.filter_map(|seq| Some((self.of_predecessor(seq)?, 1))).collect();
            }
            store.tables_mut().prepared.insert(*token, prepared);
        }
        // A target drops the numbers that the successor has passed already.
        for forward in older.forwards() {
            store.stamp += 1;
            let forward = Forward { number: store.stamp, ..forward.clone() };
            store.tables_mut().forwards.insert((forward.number, forward.target), forward);
        }
    }
}

fn new_base(priorities: Option<Priorities>, priority: u8) -> u64 {
    base_of(priorities.map_or(u8::MAX, |priorities| priorities.of(Some(priority))))
}
