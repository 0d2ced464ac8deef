//! Durable state of a queue besides its messages.
//!
//! Tables change only through [`Change`], in the same way on a leader, on a follower and at a restart. Changes are
//! logged together with the next messages, so that a crash cannot separate them. A checkpoint saves the tables in the
//! queue's row. Changes are numbered, because the row may be newer than the start of the replay.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::migration::{ARRIVED_MAX, MigrationTables};
use super::named::NameEntry;
use super::producers::{Producer, Producers};
use super::recent::Recent;
use super::states::MessageStates;
use super::{Effect, Options, SeqRange};
use crate::broker::batch::Role;
use crate::broker::codec;

/// First bytes of a change and of saved tables. Entries of the ID cache, which may follow, begin with lower ones.
const CHANGE: u8 = 16;
const SAVED: u8 = 17;

pub(super) const OUTCOMES_MAX: usize = 1_000_000;
/// Twice the number of messages that an exchange has in flight.
const COMMITTED_MAX: usize = 32 * 1024;

/// Times are Unix milliseconds. New variants must be added at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Change<'a> {
    BecomeStream,
    /// Stores or deletes the offset of a named consumer.
    Offset(String, Option<StoredOffset>),
    /// Starts to track producers, or forgets them all.
    TrackProducers(bool),
    /// A producer was seen at a time, with these new numbers.
    Sequences(Cow<'a, [u8]>, Cow<'a, [SeqRange]>, u64),
    ForgetProducer(Vec<u8>),
    /// Message numbers contain their lane from now on.
    SplitLanes,
    /// The lane with this priority belongs to a tenant.
    LaneTenant(u8, Vec<u8>),
    /// Removes the message with this number. The next message may replace it.
    Remove(u64),
    /// The message with this number leaves its exchange before it is due.
    Release(u64),
    /// A transaction was resolved at a time.
    Outcome(NameEntry, u64),
    /// A committed message with this key has arrived at a time.
    Committed(u64, u64),
    /// The queue has a successor, and rejects publishes from now on.
    Seal,
    /// A producer of the predecessor, with its name.
    MigratedProducer(Vec<u8>, Producer),
    /// All IDs and producers of the predecessor have arrived.
    MigratedIds,
    /// Messages with these numbers in the predecessor have arrived at a time.
    MigratedMessages(Vec<u64>, u64),
    /// Adds to [`MigrationTables::unchecked`].
    Unchecked(Vec<u8>),
    /// Empties it.
    Checked,
    /// Forgets the outcomes that are too old at this time.
    ForgetOutcomes(u64),
    /// The next message of a stream gets this offset.
    SkipOffsets(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredOffset {
    /// The lowest offset that was not acknowledged.
    pub(super) offset: u64,
    pub(super) used_ms: u64,
}

/// The tables of a queue. They are created with the first change.
#[derive(Debug, Default)]
pub(super) struct QueueTables(Option<Box<Tables>>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Tables {
    /// Number of the last change.
    stamp: u64,
    offsets: Option<BTreeMap<String, StoredOffset>>,
    producers: Option<Producers>,
    lane_tenants: Option<BTreeMap<u8, Vec<u8>>>,
    released: BTreeSet<u64>,
    outcomes: Recent<[u8; 11], u8>,
    committed: Recent<u64, ()>,
    migration: Option<Box<MigrationTables>>,
    /// Released messages that were still here at the last restart or leader change.
    #[serde(skip)]
    resent: BTreeSet<u64>,
    #[serde(skip)]
    unlogged: Vec<u8>,
    #[serde(skip)]
    is_unsaved: bool,
}

impl QueueTables {
    #[inline]
    pub(super) fn exist(&self) -> bool {
        self.0.is_some()
    }

    /// Describes the tables, for a comparison of replicas.
    pub(super) fn outline(&self) -> String {
        let (changes, outcomes, committed) = self
            .0
            .as_ref()
            .map_or((0, 0, 0), |tables| (tables.stamp, tables.outcomes.len(), tables.committed.len()));
        format!("{changes} changes of tables, {outcomes} outcomes, {committed} committed half messages")
    }

    /// Present in a stream.
    pub(super) fn offsets(&self) -> Option<&BTreeMap<String, StoredOffset>> {
        self.0.as_ref()?.offsets.as_ref()
    }

    pub(super) fn stored_offset(&self, name: &str) -> Option<StoredOffset> {
        self.offsets()?.get(name).copied()
    }

    pub(super) fn producers(&self) -> Option<&Producers> {
        self.0.as_ref()?.producers.as_ref()
    }

    /// For changes that need no log record: counters, and numbers that are read from a logged transaction.
    pub(super) fn producers_mut(&mut self) -> Option<&mut Producers> {
        let tables = self.0.as_mut()?;
        tables.is_unsaved = true;
        tables.producers.as_mut()
    }

    /// Present if the queue has ever had tenants.
    pub(super) fn lane_tenants(&self) -> Option<&BTreeMap<u8, Vec<u8>>> {
        self.0.as_ref()?.lane_tenants.as_ref()
    }

    #[inline]
    pub(super) fn migration(&self) -> Option<&MigrationTables> {
        self.0.as_ref()?.migration.as_deref()
    }

    #[inline]
    pub(super) fn is_sealed(&self) -> bool {
        self.migration().is_some_and(|migration| migration.is_sealed)
    }

    /// Returns [`MigrationTables::unchecked`].
    #[inline]
    pub(super) fn unchecked(&self) -> &[u8] {
        self.migration().map_or(&[], |migration| &migration.unchecked)
    }

    pub(super) fn outcome(&self, hash: &[u8; 11]) -> Option<Role> {
        self.0.as_ref()?.outcomes.get(hash).copied().map(Role::from_number)
    }

    pub(super) fn prefetch_outcomes(&self, hashes: impl Iterator<Item = [u8; 11]>) {
        if let Some(tables) = &self.0 {
            tables.outcomes.prefetch(hashes);
        }
    }

    pub(super) fn prefetch_committed(&self, keys: impl Iterator<Item = u64>) {
        if let Some(tables) = &self.0 {
            tables.committed.prefetch(keys);
        }
    }

    /// Forgets expired outcomes, and logs that. Clients may then use their IDs again, and a new leader whose clock is
    /// behind must not apply an old outcome to a new half message.
    pub(super) fn forget_old_outcomes(&mut self, states: &mut MessageStates, options: &Options, now_ms: u64) {
        if self.0.as_ref().is_some_and(|tables| tables.outcomes.has_old(now_ms)) {
            self.change(states, options, Change::ForgetOutcomes(now_ms));
        }
    }

    pub(super) fn has_committed(&self, key: u64) -> bool {
        self.0.as_ref().is_some_and(|tables| tables.committed.get(&key).is_some())
    }

    /// Returns the released messages after a recovery. Some of them may be settled.
    pub(super) fn resend_released(&mut self) -> BTreeSet<u64> {
        let Some(tables) = &mut self.0 else { return BTreeSet::new() };
        tables.resent.clone_from(&tables.released);
        tables.released.clone()
    }

    /// Applies a change. It is logged with the next messages, or at the end of the command.
    pub(super) fn change(&mut self, states: &mut MessageStates, options: &Options, change: Change<'_>) {
        let tables = self.0.get_or_insert_default();
        let stamp = tables.stamp + 1;
        if options.durable {
            codec::append(&mut tables.unlogged, CHANGE, &(stamp, &change));
        }
        self.apply_change(states, stamp, change);
    }

    fn apply_change(&mut self, states: &mut MessageStates, stamp: u64, change: Change<'_>) {
        let tables = self.0.get_or_insert_default();
        if let Change::Remove(seq) = change {
            // A chunk may still have the message even if the row is newer than this change.
            states.replay_settle(seq, seq.saturating_add(1));
        }
        if stamp <= tables.stamp {
            return;
        }
        (tables.stamp, tables.is_unsaved) = (stamp, true);
        match change {
            Change::BecomeStream => tables.offsets = Some(BTreeMap::new()),
            Change::Offset(name, Some(offset)) => {
                tables.offsets.get_or_insert_default().insert(name, offset);
            }
            Change::Offset(name, None) => drop(tables.offsets.get_or_insert_default().remove(&name)),
            Change::TrackProducers(is_on) => tables.producers = is_on.then(Producers::default),
            Change::Sequences(name, ranges, at_ms) => {
                tables.producers.get_or_insert_default().record(&name, &ranges, at_ms);
            }
            Change::ForgetProducer(name) => tables.producers.get_or_insert_default().forget(&name),
            Change::SplitLanes => {
                tables.lane_tenants = Some(BTreeMap::new());
                states.messages.lanes.split();
            }
            Change::LaneTenant(lane, name) => {
                drop(tables.lane_tenants.get_or_insert_default().insert(lane, name));
            }
            Change::Remove(_) => {}
            Change::Release(seq) => {
                while tables.released.first().is_some_and(|first| !states.messages.is_alive(*first)) {
                    tables.released.pop_first();
                }
                tables.released.insert(seq);
            }
            Change::ForgetOutcomes(at_ms) => tables.outcomes.forget_old(at_ms, usize::MAX),
            Change::SkipOffsets(next) => {
                states.messages.lanes.raise_floor(next);
                // The row of a follower has this number instead of the next offset.
                let lane = states.messages.lanes.get_mut(0);
                lane.replayed_below = lane.replayed_below.max(next);
            }
            Change::Outcome([hash @ .., role], at_ms) => {
                tables.outcomes.insert(hash, role, at_ms, OUTCOMES_MAX);
            }
            Change::Committed(key, at_ms) => tables.committed.insert(key, (), at_ms, COMMITTED_MAX),
            Change::Seal => tables.migration.get_or_insert_default().is_sealed = true,
            Change::MigratedProducer(name, producer) => {
                if let Some(producers) = &mut tables.producers {
                    producers.insert(&name, producer);
                }
            }
            Change::MigratedIds => tables.migration.get_or_insert_default().has_ids = true,
            Change::MigratedMessages(seqs, at_ms) => {
                let arrived = &mut tables.migration.get_or_insert_default().arrived;
                seqs.into_iter().for_each(|seq| arrived.insert(seq, (), at_ms, ARRIVED_MAX));
            }
            Change::Unchecked(records) => tables.migration.get_or_insert_default().unchecked.extend(records),
            Change::Checked => tables.migration.get_or_insert_default().unchecked = Vec::new(),
        }
    }

    /// Returns the changes that are not logged yet, followed by `ids`.
    #[inline]
    pub(super) fn with_changes(&mut self, ids: Bytes) -> Bytes {
        let Some(tables) = self.0.as_mut().filter(|tables| !tables.unlogged.is_empty()) else {
            return ids;
        };
        tables.unlogged.extend_from_slice(&ids);
        std::mem::take(&mut tables.unlogged).into()
    }

    pub(super) fn log_changes(&mut self, effects: &mut Vec<Effect>) {
        let changes = self.with_changes(Bytes::new());
        if !changes.is_empty() {
            effects.push(Effect::LogIds(changes.into()));
        }
    }

    pub(super) fn is_unsaved(&self) -> bool {
        self.0.as_ref().is_some_and(|tables| tables.is_unsaved)
    }

    pub(super) fn save(&mut self, states: &MessageStates, row: &mut Vec<u8>) {
        if let Some(tables) = &mut self.0 {
            tables.released.retain(|seq| states.messages.is_alive(*seq));
            tables.is_unsaved = false;
            codec::append(row, SAVED, tables);
        }
    }

    /// Applies saved tables or changes, and returns the bytes after them. Returns `None` if they are damaged.
    pub(super) fn replay<'b>(&mut self, states: &mut MessageStates, mut bytes: &'b [u8]) -> Option<&'b [u8]> {
        if bytes.first() == Some(&SAVED) {
            self.0 = Some(codec::decode_first(SAVED, &mut bytes).ok()?);
        }
        while bytes.first() == Some(&CHANGE) {
            let (stamp, change) = codec::decode_first(CHANGE, &mut bytes).ok()?;
            self.apply_change(states, stamp, change);
        }
        Some(bytes)
    }

    /// Whether a message was released before the restart or leader change. Returns `None` if it
    /// may also have left because it was due.
    pub(super) fn was_released_before_recovery(&self, options: &Options, seq: u64) -> Option<bool> {
        let is_resent = self.0.as_ref()?.resent.contains(&seq);
        (is_resent || options.settings().transactions.is_some()).then_some(is_resent)
    }
}

#[test]
fn the_format_is_unchanged() {
    let changes = [
        Change::BecomeStream,
        Change::Offset("name".to_owned(), Some(StoredOffset { offset: 1, used_ms: 2 })),
        Change::Offset("gone".to_owned(), None),
        Change::TrackProducers(true),
        Change::Sequences(b"p".into(), vec![(5, 2), (11, 1), (3, 1)].into(), 13),
        Change::ForgetProducer(b"gone".to_vec()),
        Change::SplitLanes,
        Change::LaneTenant(8, b"t".to_vec()),
        Change::Remove(14),
        Change::Release(15),
        Change::Outcome([16; 12], 17_000),
        Change::Committed(18, 19_000),
        Change::Seal,
        Change::MigratedProducer(b"m".to_vec(), Producer::default()),
        Change::MigratedIds,
        Change::MigratedMessages(vec![20], 21_000),
        Change::Checked,
        Change::Unchecked(vec![22]),
    ];
    let tables = || {
        let (mut tables, mut states) = (QueueTables::default(), MessageStates::default());
        changes.iter().for_each(|change| tables.change(&mut states, &Options::default(), change.clone()));
        tables.0.unwrap()
    };
    crate::golden::check(
        "queue-tables",
        proptest::strategy::LazyJust::new(tables),
        |tables| codec::encode(SAVED, tables),
        |bytes| codec::decode(SAVED, bytes).ok(),
    );
    let changes = (1..9u64, proptest::sample::select(changes.to_vec()));
    crate::golden::check(
        "queue-table-change",
        changes,
        |change| codec::encode(CHANGE, change),
        |bytes| codec::decode(CHANGE, bytes).ok(),
    );
}
