//! A node's log in memory. Records that are not synced are lost in a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use warren_broker::ids::GroupId;
use warren_storage::log::{ReadableLog, StoredRecord};
use warren_storage::{Append, Entry, StorageError};

use crate::{PersistentState, PersistentStateBuilder, shard_of};

/// The log of one group.
#[derive(Debug, Default)]
pub(super) struct Disk(Mutex<Records>);

#[derive(Clone, Debug, Default)]
pub(super) struct Records {
    records: BTreeMap<u64, (u8, Bytes)>,
    synced: u64,
    released: u64,
    /// Indexes of damaged records.
    unreadable: BTreeSet<u64>,
    /// The last record after the last start, if that start has removed unreadable records behind it.
    salvaged_end: Option<u64>,
}

impl Disk {
    fn records(&self) -> std::sync::MutexGuard<'_, Records> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the index of the last record.
    pub(super) fn last(&self) -> u64 {
        self.records().records.last_key_value().map_or(0, |(index, _)| *index)
    }

    pub(super) fn sync_to(&self, index: u64) {
        let mut records = self.records();
        records.synced = records.synced.max(index);
    }

    /// Simulates a power failure. Of the unsynced records only `remain` survive.
    pub(super) fn crash(&self, remain: u64) {
        let mut records = self.records();
        let kept = records.synced + remain;
        records.records.retain(|index, _| *index <= kept);
    }

    /// Makes the records among the last `distance` ones unreadable, except for the last `intact` ones.
    pub(super) fn damage(&self, distance: u64, intact: u64) {
        let last = self.last();
        let mut records = self.records();
        let damaged = last.saturating_sub(distance) + 1..=last.saturating_sub(intact).min(records.synced);
        records.unreadable.extend(damaged);
    }

    pub(super) fn is_damaged(&self) -> bool {
        let records = self.records();
        records.unreadable.iter().any(|index| records.records.contains_key(index))
    }

    /// Returns the contents, like a snapshot of the volume.
    pub(super) fn copy(&self) -> Records {
        self.records().clone()
    }

    pub(super) fn reset_to(&self, copy: Records) {
        *self.records() = copy;
    }

    pub(super) fn release(&self, below: u64) {
        let mut records = self.records();
        // Only whole segments are released.
        let below = below - below % 7;
        records.released = records.released.max(below);
        records.records.retain(|index, _| *index >= below);
    }

    pub(super) fn recover(
        &self,
        group: GroupId,
        applied: u64,
        restoring: bool,
    ) -> Result<PersistentState, StorageError> {
        let mut records = self.records();
        let mut builder = PersistentStateBuilder::new(group);
        for (index, (kind, payload)) in &records.records {
            if records.unreadable.contains(index) {
                builder.skip_damage();
                continue;
            }
            builder.add(&Entry {
                shard: shard_of(group),
                index: *index,
                kind: *kind,
                payload,
                shared_body: None,
            })?;
        }
        // A node remembers that a salvage has begun until its groups have recorded their damage.
        let last = records.records.last_key_value().map_or(0, |(index, _)| *index);
        let was_interrupted = records.salvaged_end.is_some_and(|end| last <= end);
        if was_interrupted {
            builder.skip_damage();
        }
        let is_salvage = was_interrupted || records.unreadable.contains(&last);
        // The next run continues after the last readable record.
        while let Some(last) = records.records.last_key_value().map(|(index, _)| *index)
            && records.unreadable.remove(&last)
        {
            records.records.remove(&last);
            (records.synced, records.released) = (last - 1, records.released.min(last - 1));
        }
        if records.records.is_empty() {
            *records = Records::default();
        }
        let end = records.records.last_key_value().map(|(index, _)| *index);
        records.synced = end.unwrap_or(records.synced);
        records.salvaged_end = is_salvage.then_some(records.synced);
        builder.finish(applied, restoring)
    }
}

impl ReadableLog for Disk {
    fn append(&self, appended: Vec<Append>) {
        let mut records = self.records();
        for record in appended {
            let payload = Bytes::from([&record.head[..], &record.body[..]].concat());
            let last = records.records.last_key_value().map_or(0, |(index, _)| *index);
            assert!(record.index > last, "log indexes rise");
            records.records.insert(record.index, (record.kind, payload));
        }
    }

    fn read(
        &self,
        shard: u16,
        indexes: RangeInclusive<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let records = self.records();
        let (mut found, mut bytes) = (Vec::new(), 0);
        for index in indexes {
            if records.unreadable.contains(&index) {
                return Err(StorageError::Corrupt {
                    path: "log".into(),
                    offset: index,
                    reason: "test".to_owned(),
                });
            }
            let readable = index <= records.synced && index >= records.released;
            let record = records.records.get(&index).filter(|_| readable);
            let (kind, payload) =
                record.ok_or_else(|| StorageError::invalid_entry(shard, index, "not there"))?;
            bytes += payload.len();
            if !found.is_empty() && bytes > bytes_max {
                break;
            }
            found.push(StoredRecord { index, kind: *kind, payload: payload.clone() });
        }
        Ok(found)
    }
}
