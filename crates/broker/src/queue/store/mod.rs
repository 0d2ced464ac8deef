//! All durable state of one queue, and the one function that changes it.
//!
//! A leader reads the store, decides, and calls [`Store::record`]. That applies the [`Change`] and adds it to the log
//! record of the current command. A follower and a restart read that record and call [`Store::replay`], which applies
//! the same changes with the same function. So the three cannot disagree, and a crash keeps all changes of a command or
//! none.
//!
//! ```text
//!  leader: command --> decide --> record(change) --> apply
//!                                       |
//!                                  log record
//!                                       |
//!  follower, restart:              replay(changes) --> apply
//! ```
//!
//! [`Store::apply`] has no clock and no options, and makes no decision. If it needed the options of the moment, a
//! restart would have none and a follower the newest, and each would reach another result. Whatever it needs is in the
//! change.
//!
//! The store does not know which messages are delivered. The leader derives that and everything else after each
//! recovery. Spilling and loading only move bytes between memory and the cold store, and need no change.
//!
//! - `change`: the changes, and their application; `record`: their format in the log
//! - `messages`, `lanes`, `segment`: the messages; `bits`, `requeues`, `body_lengths`, `due_index`: data about them
//! - `names`: finds waiting messages by their IDs
//! - `high_water_marks`: bounds for the messages that have left
//! - `tables`: all other state; `ids`, `outcomes`, `producers`, `retained`: its larger parts
//! - `cold`: moves bytes; `chunk`, `row`: the formats in the cold store
//! - `compaction`: removes settled messages from chunks
//! - `digest`: compares replicas; `image`: the messages at one moment, for a backup
//! - `version_1`: converts the lanes that only cluster version 1 had

mod bits;
mod body_lengths;
mod change;
mod chunk;
mod cold;
mod compaction;
mod digest;
mod due_index;
mod high_water_marks;
mod ids;
mod image;
mod lanes;
mod messages;
mod names;
mod outcomes;
mod producers;
pub mod record;
mod requeues;
mod retained;
mod row;
mod segment;
mod tables;
mod version_1;

use std::ops::Range;
use std::sync::LazyLock;

pub(super) use bits::BitSet;
pub(super) use change::Change;
pub use change::Changes;
pub(super) use chunk::records_in_part;
#[cfg(test)]
pub(super) use chunk::without_body_lengths;
pub use chunk::{ChunkData, chunk_fits, join_parts, part_count, records_in_chunk};
pub use cold::ChunkWrite;
pub use compaction::{ChunkSize, compact_chunk, measure_chunk};
pub use digest::Digest;
pub(super) use due_index::{DueIndex, DuePosition, DueTime};
pub(super) use high_water_marks::HighWaterMarks;
pub use image::SegmentImage;
pub(super) use lanes::{Lane, Lanes, SegmentPosition, base_of, rank_of, start_of_lane};
pub(super) use names::NameHash;
pub(super) use producers::{Producer, Producers};
pub(super) use retained::{Publisher, PublisherChange, Retained};
pub(super) use segment::{
    ADOPT_BYTES, LARGE_SEGMENT_BYTES, SEGMENT_BYTES_MAX, SEGMENT_MESSAGES_MAX, Segment, StoreState, to_u32,
    to_usize,
};
pub use tables::CommitKey;
pub(super) use tables::{Forward, Layout, Prepared, StoredOffset, StoredReader, Tables};
pub use version_1::Renumbering;

use crate::batch;
use crate::debug_unreachable;
use names::NameIndex;

/// Consecutive message numbers: the first and the count.
pub type SeqRange = (u64, u64);

/// More stamps than a queue can use in a millisecond.
const STAMPS_PER_MS: u64 = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct Store {
    lanes: Lanes,
    /// Number of unsettled messages.
    alive: u64,
    hot_bytes: usize,
    /// Rises with the size of the records that are added or reserved.
    appended_bytes: u64,
    /// Chunks and parts of chunks in the cold store whose messages are all settled.
    obsolete_chunks: Vec<u64>,
    /// See [`Self::take_garbage_bytes`].
    garbage_bytes: u32,
    /// Present if the queue has had messages that wait under an ID.
    names: Option<Box<NameIndex>>,
    /// Created by the first change that needs them. Most queues have none.
    tables: Option<Box<Tables>>,
    /// This field and the marks are outside the tables, because a queue with tables needs more steps for each command.
    had_consumer: bool,
    /// If a queue has no marks, any of its messages may have been delivered before a crash.
    high_water_marks: Option<Box<HighWaterMarks>>,
    /// The row in the cold store lacks a change of the tables, of `had_consumer` or of the marks.
    is_row_unsaved: bool,
    /// The highest stamp among the applied records, see [`Changes`].
    stamp: u64,
    /// The stamp in the row from which the store was restored, and the commits that this row lacked.
    restored_stamp: u64,
    restored_commits: Vec<u64>,
    /// The last stamp that the leader has issued.
    issued_stamp: u64,
    /// The changes of commits that have been decided, but have not taken effect.
    reservations: Vec<Reservation>,
    /// The changes of the current command.
    unlogged: Vec<Change>,
    is_durable: bool,
}

#[derive(Debug)]
struct Reservation {
    stamp: u64,
    changes: Vec<Change>,
    /// The caller has logged the changes in the record of the whole transaction.
    is_logged: bool,
}

impl Store {
    /// Applies a change, and adds it to the log record of the current command if a restart needs it.
    #[inline(always)]
    pub(super) fn record(&mut self, change: &Change) {
        if self.apply(change)
            && self.is_durable
            && !self.unlogged.last_mut().is_some_and(|last| last.absorb(change))
        {
            self.unlogged.push(change.clone());
        }
    }

    /// Removes the messages in `from..to`, which must be in one lane. Returns how many there were.
    ///
    /// The logged range leaves out reserved numbers. A commit's record may already be in the log while its messages are
    /// not in the queue. If a purge at that moment logged their numbers, the leader would keep the messages and confirm
    /// them, but a restart would replay the commit and then the purge, and lose them.
    #[inline]
    pub(super) fn settle(&mut self, mut from: u64, to: u64) -> u64 {
        let before = self.alive;
        while from < to {
            let next = self
                .reserved()
                .filter(|range| from < range.end && range.start < to)
                .min_by_key(|range| range.start);
            let gap = next.unwrap_or(to..to);
            self.record(&Change::Settle((from, gap.start.saturating_sub(from))));
            from = gap.end;
        }
        before - self.alive
    }

    /// Ends a command. Returns its log record, unless nothing durable has changed.
    #[inline]
    pub(super) fn take_changes(&mut self) -> Option<Changes> {
        if self.unlogged.is_empty() {
            return None;
        }
        let list = std::mem::take(&mut self.unlogged);
        let stamp = if list.iter().any(Change::needs_stamp) { self.issue_stamp() } else { 0 };
        self.stamp = self.stamp.max(stamp);
        Some(Changes { stamp, list })
    }

    /// Returns the size of the messages in the log record of the current command.
    pub(super) fn unlogged_bytes(&self) -> usize {
        self.unlogged.iter().filter_map(Change::appended).map(|(_, batch)| batch.records.len()).sum()
    }

    /// Returns the end of the batch with this message, if it is in the log record of the current command.
    pub(super) fn end_of_unlogged(&self, seq: u64) -> Option<u64> {
        let batches = self.unlogged.iter().filter_map(Change::appended);
        batches
            .map(|(first, batch)| first..first + u64::from(batch.count))
            .find(|it| it.contains(&seq))
            .map(|it| it.end)
    }

    /// Applies those changes of a log record that the store lacks.
    ///
    /// The cold store may be ahead of the record. A checkpoint writes one queue after the other while they keep working,
    /// and spilling writes chunks at any time. Without the comparisons here, an old record would bring back a settled
    /// message, or replace a stream's offset by an older one.
    pub(super) fn replay(&mut self, changes: &Changes) {
        let was_open = self.restored_commits.extract_if(.., |stamp| *stamp == changes.stamp).count() > 0;
        let is_new = was_open || changes.stamp > self.restored_stamp;
        self.stamp = self.stamp.max(changes.stamp);
        for change in &changes.list {
            match change {
                Change::Append { first, batch, .. } => {
                    if !self.note_replayed(*first, batch.count, was_open) {
                        continue;
                    }
                    self.apply(change);
                    // Transient messages are in the log only because they share a buffer with persistent ones.
                    let mixed = if batch.persistent < batch.count { &batch.records[..] } else { &[] };
                    for (seq, _) in (*first..).zip(batch::messages(mixed)).filter(|(_, it)| !it.persistent) {
                        self.apply(&Change::Settle((seq, 1)));
                    }
                }
                _ if is_new || !change.needs_stamp() => drop(self.apply(change)),
                _ => {}
            }
        }
    }

    /// Prepares the store for [`Self::record`], after the last replay if there was one.
    pub(super) fn begin_leading(&mut self, is_durable: bool, now_ms: u64) {
        self.is_durable = is_durable;
        self.restored_commits = Vec::new();
        // Stamps also number the commits that other queues receive from this one, and these drop a number that they
        // have passed. The clock keeps new ones from being dropped after a salvage has returned to an older state.
        self.issued_stamp = now_ms.saturating_mul(STAMPS_PER_MS);
    }

    /// Returns a number above all that this queue has used for records and commits.
    pub(super) fn issue_stamp(&mut self) -> u64 {
        self.issued_stamp = self.issued_stamp.max(self.stamp).saturating_add(1);
        self.issued_stamp
    }

    /// Keeps the changes of a commit until `commits::commit` or `commits::abort`. Their message numbers are taken.
    pub(super) fn reserve(&mut self, stamp: u64, changes: Vec<Change>) {
        self.appended_bytes += changes.iter().map(Change::record_bytes).sum::<u64>();
        self.reservations.push(Reservation { stamp, changes, is_logged: false });
    }

    /// Returns the durable changes of a reservation, which the caller must log before the commit.
    pub(super) fn take_reserved_changes(&mut self, stamp: u64) -> Option<Changes> {
        let reservation =
            self.reservations.iter_mut().find(|it| it.stamp == stamp).filter(|_| self.is_durable)?;
        reservation.is_logged = true;
        let list = reservation.changes.iter().filter(|change| !change.is_transient()).cloned();
        Some(Changes { stamp, list: list.collect() })
    }

    /// Applies and returns the changes of a reservation. Settlements are left to the leader, which counts them.
    pub(super) fn commit(&mut self, stamp: u64) -> Vec<Change> {
        let Some(Reservation { mut changes, is_logged, .. }) = self.take_reservation(stamp) else {
            debug_unreachable!("only a reserved transaction is committed");
            return Vec::new();
        };
        changes.retain(|change| !matches!(change, Change::Settle(_)));
        if is_logged {
            self.stamp = self.stamp.max(stamp);
            changes.iter().for_each(|change| _ = self.apply(change));
        } else {
            changes.iter().for_each(|change| self.record(change));
        }
        changes.iter().filter_map(Change::appended).for_each(|(first, _)| self.seal_unless_last(first));
        changes
    }

    /// Drops a reservation. Its message numbers stay unused, because the leader has planned with them.
    pub(super) fn abort(&mut self, stamp: u64) {
        for change in self.take_reservation(stamp).into_iter().flat_map(|reservation| reservation.changes) {
            if let Some((first, batch)) = change.appended() {
                self.record(&Change::SkipTo(first + u64::from(batch.count)));
            }
        }
    }

    fn take_reservation(&mut self, stamp: u64) -> Option<Reservation> {
        let at = self.reservations.iter().position(|reservation| reservation.stamp == stamp)?;
        Some(self.reservations.remove(at))
    }

    /// Returns the changes of all commits that have not taken effect.
    #[inline]
    pub(super) fn reserved_changes(&self) -> impl Iterator<Item = &Change> {
        self.reservations.iter().flat_map(|reservation| &reservation.changes)
    }

    /// Returns the message numbers that commits have taken.
    #[inline]
    pub(super) fn reserved(&self) -> impl Iterator<Item = Range<u64>> {
        self.reserved_changes()
            .filter_map(Change::appended)
            .map(|(first, batch)| first..first + u64::from(batch.count))
    }

    /// Returns the number for the next message in the lane with this base.
    #[inline]
    pub(super) fn next_seq(&self, base: u64) -> u64 {
        let base = self.lanes.base_for(base);
        let reserved = self.reserved().filter(|range| self.lanes.base_for(range.start) == base);
        reserved.map(|range| range.end).fold(self.lanes.next_seq(base), u64::max)
    }

    #[inline]
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns the size of all records, including those that commits have reserved or keep for other queues.
    pub(super) fn stored_bytes(&self) -> u64 {
        let of_segments = self.segments().map(|segment| u64::from(segment.stored_bytes()));
        let forwarded = self.tables().forwards().map(|forward| forward.records.len() as u64);
        of_segments.chain(forwarded).chain(self.reserved_changes().map(Change::record_bytes)).sum()
    }

    /// Whether the queue has no messages, and no commit is about to add some.
    pub(super) fn is_empty(&self) -> bool {
        self.alive == 0 && self.reserved().next().is_none()
    }

    /// Returns the number below which all commits of this queue have reached their targets, see [`CommitKey`].
    pub(super) fn commits_completed_below(&self) -> u64 {
        let reserved = self.reservations.iter().map(|reservation| reservation.stamp);
        reserved.chain(self.tables().oldest_commit()).min().unwrap_or(0)
    }

    #[inline]
    pub(super) fn has_tables(&self) -> bool {
        self.tables.is_some()
    }

    #[inline]
    pub(super) fn tables(&self) -> &Tables {
        static EMPTY: LazyLock<Tables> = LazyLock::new(Tables::default);
        self.tables.as_deref().unwrap_or_else(|| &EMPTY)
    }

    #[inline]
    pub(super) fn layout(&self) -> &Layout {
        self.tables.as_ref().map_or(&Layout::PLAIN, |tables| &tables.layout)
    }

    pub(super) fn had_consumer(&self) -> bool {
        self.had_consumer
    }

    #[inline]
    pub(super) fn high_water_marks(&self) -> Option<&HighWaterMarks> {
        self.high_water_marks.as_deref()
    }

    fn high_water_marks_mut(&mut self) -> &mut HighWaterMarks {
        self.is_row_unsaved = true;
        self.high_water_marks.get_or_insert_default()
    }

    fn tables_mut(&mut self) -> &mut Tables {
        self.is_row_unsaved = true;
        self.tables.get_or_insert_default()
    }
}
