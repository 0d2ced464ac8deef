//! Cache of recent message IDs and its format on disk.
//!
//! The log and the cold store contain a list of entries, little endian. An inserted ID has kind 1, stamp u64,
//! expiry u64, length u32 and the ID. Kind 3 contains the number of a message instead of the expiry. A
//! cleared cache has kind 2 and stamp u64, and removes all IDs with lower stamps. Stamps increase with every
//! insertion, so replaying old entries again has no effect.

use std::collections::BTreeMap;

use bytes::Buf;

use super::Id;
use crate::broker::maps::Map;

/// Expiry of IDs that stay until newer IDs replace them.
pub const NEVER_MS: u64 = u64::MAX;

/// How long a message with the same ID is a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// Until this time, Unix milliseconds.
    UntilMs(u64),
    /// While the message with this number is in the queue.
    WhileQueued(u64),
}

/// Approximate memory that an ID needs in both maps, besides its own bytes.
const ENTRY_BYTES: usize = 160;
/// A map keeps its memory when IDs are removed. It is reduced if it has room for more IDs than this, and for many
/// more than it contains.
const SPARE_CAPACITY_MIN: usize = 128;
const SPARE_FACTOR_MIN: usize = 4;

const INSERTED: u8 = 1;
const CLEARED: u8 = 2;
const INSERTED_WHILE_QUEUED: u8 = 3;

/// Number of IDs that are checked for each inserted one. With more than one, the IDs of settled messages stay
/// in proportion to the others.
const CHECKS_PER_INSERTION: usize = 2;

/// IDs by value and by age.
#[derive(Debug, Default)]
pub struct IdCache {
    ids: Map<Id, CachedId>,
    by_stamp: BTreeMap<u64, Id>,
    bytes: usize,
    /// There is no limit until the cache has been replayed.
    capacity: Option<usize>,
    next_stamp: u64,
    cleared_below: u64,
    has_changed: bool,
    /// Number of IDs that the next call of [`Self::remove_settled`] checks.
    due_checks: usize,
    /// Stamp at which it continues.
    next_check: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CachedId {
    stamp: u64,
    lifetime: Lifetime,
    is_durable: bool,
}

impl IdCache {
    /// Sets the maximum number of IDs.
    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = Some(capacity);
        self.trim();
    }

    /// Returns the approximate memory in use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.ids.len() * ENTRY_BYTES
    }

    /// Removes the oldest IDs until the others need at most this much memory. Appends an entry to `log`.
    pub fn shrink(&mut self, bytes_max: usize, log: &mut Vec<u8>) {
        while self.memory_bytes() > bytes_max {
            self.drop_oldest();
        }
        self.ids.shrink_to_fit();
        let oldest = self.by_stamp.first_key_value().map_or(self.next_stamp, |(stamp, _)| *stamp);
        self.clear_below(oldest);
        encode_cleared(log, oldest);
    }

    /// Returns the lifetime of an ID, which may have ended.
    #[must_use]
    pub fn lifetime(&self, id: &[u8]) -> Option<Lifetime> {
        self.ids.get(id).map(|cached| cached.lifetime)
    }

    /// Whether the ID is known and survives a restart.
    #[must_use]
    pub fn is_durable(&self, id: &[u8]) -> bool {
        self.ids.get(id).is_some_and(|cached| cached.is_durable)
    }

    /// Returns the IDs that survive a restart, the oldest first.
    pub fn durable_ids(&self) -> impl Iterator<Item = (&[u8], Lifetime)> {
        let all = self.by_stamp.values().filter_map(|id| Some((id, self.ids.get(id)?)));
        all.filter(|(_, cached)| cached.is_durable).map(|(id, cached)| (&**id, cached.lifetime))
    }

    /// Adds an ID. Appends an entry to `log` if the ID must survive a restart.
    pub fn record(&mut self, id: Id, lifetime: Lifetime, is_durable: bool, log: &mut Vec<u8>) {
        let stamp = self.next_stamp;
        if is_durable {
            encode_inserted(log, stamp, lifetime, &id);
        }
        self.insert(id, CachedId { stamp, lifetime, is_durable });
        self.trim();
    }

    /// Removes some IDs of messages that are not in the queue any more. Their number stays in proportion to
    /// the others if this is called after insertions.
    pub fn remove_settled(&mut self, is_queued: impl Fn(u64) -> bool) {
        for _ in 0..std::mem::take(&mut self.due_checks) {
            let Some((stamp, id)) = self.by_stamp.range(self.next_check..).next() else {
                self.next_check = 0;
                continue;
            };
            let stamp = *stamp;
            self.next_check = stamp + 1;
            if let Some(Lifetime::WhileQueued(seq)) = self.lifetime(id)
                && !is_queued(seq)
            {
                self.remove(stamp);
            }
        }
    }

    /// Removes all IDs and appends an entry to `log`.
    pub fn clear(&mut self, log: &mut Vec<u8>) {
        if !self.ids.is_empty() {
            self.clear_below(self.next_stamp);
            encode_cleared(log, self.next_stamp);
        }
    }

    /// Whether the cache has changed since [`Self::save`].
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Appends all entries that a restart needs.
    pub fn save(&mut self, out: &mut Vec<u8>) {
        self.has_changed = false;
        encode_cleared(out, self.cleared_below);
        for (stamp, id) in &self.by_stamp {
            if let Some(cached) = self.ids.get(id).filter(|cached| cached.is_durable) {
                encode_inserted(out, *stamp, cached.lifetime, id);
            }
        }
    }

    /// Applies entries from disk. Returns `None` if they are damaged.
    pub fn replay(&mut self, mut entries: &[u8]) -> Option<()> {
        while let Ok(kind) = entries.try_get_u8() {
            let stamp = entries.try_get_u64_le().ok()?;
            stamp.checked_add(1)?;
            let lifetime = match kind {
                CLEARED => {
                    self.clear_below(stamp);
                    continue;
                }
                INSERTED => Lifetime::UntilMs(entries.try_get_u64_le().ok()?),
                INSERTED_WHILE_QUEUED => Lifetime::WhileQueued(entries.try_get_u64_le().ok()?),
                _ => return None,
            };
            let length = usize::try_from(entries.try_get_u32_le().ok()?).ok()?;
            let id = entries.split_off(..length)?;
            self.insert(id.into(), CachedId { stamp, lifetime, is_durable: true });
        }
        self.trim();
        Some(())
    }

    /// Keeps the latest stamp of each ID and ignores older entries.
    fn insert(&mut self, id: Id, cached: CachedId) {
        self.next_stamp = self.next_stamp.max(cached.stamp + 1);
        let is_old = self.ids.get(&id).is_some_and(|existing| existing.stamp >= cached.stamp);
        if is_old || cached.stamp < self.cleared_below {
            return;
        }
        self.has_changed = true;
        if matches!(cached.lifetime, Lifetime::WhileQueued(_)) {
            self.due_checks += CHECKS_PER_INSERTION;
        }
        match self.ids.insert(id.clone(), cached) {
            Some(before) => drop(self.by_stamp.remove(&before.stamp)),
            None => self.bytes += id.len(),
        }
        self.by_stamp.insert(cached.stamp, id);
    }

    fn clear_below(&mut self, stamp: u64) {
        if stamp > self.cleared_below {
            self.cleared_below = stamp;
            self.next_stamp = self.next_stamp.max(stamp);
            self.has_changed = true;
        }
        while self.by_stamp.first_key_value().is_some_and(|(first, _)| *first < stamp) {
            self.drop_oldest();
        }
    }

    fn trim(&mut self) {
        while self.capacity.is_some_and(|capacity| self.ids.len() > capacity) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(stamp) = self.by_stamp.first_key_value().map(|(stamp, _)| *stamp) {
            self.remove(stamp);
        }
    }

    fn remove(&mut self, stamp: u64) {
        if let Some(id) = self.by_stamp.remove(&stamp) {
            self.ids.remove(&id);
            self.bytes -= id.len();
            self.has_changed = true;
            if self.ids.capacity() > SPARE_CAPACITY_MIN.max(self.ids.len() * SPARE_FACTOR_MIN) {
                self.ids.shrink_to(self.ids.len() * 2);
            }
        }
    }
}

fn encode_inserted(out: &mut Vec<u8>, stamp: u64, lifetime: Lifetime, id: &[u8]) {
    let (kind, end) = match lifetime {
        Lifetime::UntilMs(at_ms) => (INSERTED, at_ms),
        Lifetime::WhileQueued(seq) => (INSERTED_WHILE_QUEUED, seq),
    };
    out.push(kind);
    out.extend_from_slice(&stamp.to_le_bytes());
    out.extend_from_slice(&end.to_le_bytes());
    out.extend_from_slice(&u32::try_from(id.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(id);
}

fn encode_cleared(out: &mut Vec<u8>, below: u64) {
    out.push(CLEARED);
    out.extend_from_slice(&below.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(byte: u8) -> Id {
        [byte].into()
    }

    fn sized(capacity: usize) -> IdCache {
        let mut cache = IdCache::default();
        cache.set_capacity(capacity);
        cache
    }

    fn ids(cache: &IdCache, now_ms: u64) -> Vec<u8> {
        let is_valid = |byte: &u8| match cache.lifetime(&[*byte]) {
            Some(Lifetime::UntilMs(at_ms)) => at_ms > now_ms,
            Some(Lifetime::WhileQueued(_)) => true,
            None => false,
        };
        (0..=u8::MAX).filter(is_valid).collect()
    }

    fn record(cache: &mut IdCache, byte: u8, expires_at_ms: u64) {
        cache.record(id(byte), Lifetime::UntilMs(expires_at_ms), true, &mut Vec::new());
    }

    #[test]
    fn the_oldest_ids_are_evicted() {
        let mut cache = sized(2);
        for byte in [1, 2, 3] {
            record(&mut cache, byte, NEVER_MS);
        }
        assert_eq!(ids(&cache, 0), [2, 3]);
    }

    #[test]
    fn shrinking_keeps_the_latest_ids_and_frees_the_memory() {
        let (mut cache, mut log) = (sized(usize::MAX), Vec::new());
        for number in 0..10_000_u32 {
            let id = number.to_le_bytes()[..].into();
            cache.record(id, Lifetime::UntilMs(NEVER_MS), true, &mut log);
        }
        let capacity = cache.ids.capacity();
        cache.shrink(cache.memory_bytes() / 2, &mut log);
        assert!(cache.ids.capacity() < capacity);
        let bytes_max = cache.memory_bytes() / 50;
        cache.shrink(bytes_max, &mut log);
        let mut recovered = IdCache::default();
        recovered.replay(&log).unwrap();
        for cache in [cache, recovered] {
            assert_eq!((cache.ids.len(), cache.memory_bytes()), (100, bytes_max));
            assert!((9900..10_000_u32).all(|number| cache.lifetime(&number.to_le_bytes()).is_some()));
            assert!(cache.ids.capacity() < 2000, "the map has room for {} IDs", cache.ids.capacity());
        }
    }

    #[test]
    fn ids_expire() {
        let mut cache = sized(9);
        record(&mut cache, 1, 10);
        assert_eq!((ids(&cache, 9), ids(&cache, 10)), (vec![1], vec![]));
        record(&mut cache, 1, 20);
        assert_eq!((ids(&cache, 10), cache.ids.len()), (vec![1], 1));
    }

    #[test]
    fn ids_of_settled_messages_are_removed_over_time() {
        let (mut cache, mut log) = (sized(usize::MAX), Vec::new());
        // Message 0 stays, and 10 of the others are in the queue at any time.
        for seq in 0..5000_u64 {
            log.clear();
            cache.record(seq.to_le_bytes()[..].into(), Lifetime::WhileQueued(seq), true, &mut log);
            cache.remove_settled(|queued| queued == 0 || queued + 10 > seq);
            assert!(cache.ids.len() <= 30, "{} IDs after {seq} messages", cache.ids.len());
        }
        assert!((4990..5000).chain([0]).all(|seq: u64| cache.lifetime(&seq.to_le_bytes()).is_some()));
        let mut recovered = IdCache::default();
        recovered.replay(&log).unwrap();
        assert_eq!(recovered.lifetime(&4999_u64.to_le_bytes()), Some(Lifetime::WhileQueued(4999)));
        recovered.remove_settled(|_| false);
        assert!(recovered.ids.is_empty());
    }

    #[test]
    fn ids_of_transient_messages_do_not_survive_a_restart() {
        let (mut cache, mut log, mut row) = (sized(9), Vec::new(), Vec::new());
        cache.record(id(1), Lifetime::UntilMs(NEVER_MS), false, &mut log);
        assert!(log.is_empty());
        cache.record(id(2), Lifetime::UntilMs(NEVER_MS), true, &mut log);
        cache.save(&mut row);
        for entries in [log, row] {
            let mut recovered = IdCache::default();
            recovered.replay(&entries).unwrap();
            assert_eq!(ids(&recovered, 0), [2]);
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Record(u8, u64),
        Clear,
        Save,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (0u8..12, 1u64..100).prop_map(|(id, expires_at_ms)| Step::Record(id, expires_at_ms)),
            1 => Just(Step::Clear),
            1 => Just(Step::Save),
        ]
    }

    proptest! {
        #[test]
        fn replaying_an_overlapping_log_restores_the_same_ids(
            steps in prop::collection::vec(step(), 0..60),
            size in 1usize..9,
            early in 0usize..20,
        ) {
            let (mut cache, mut row) = (sized(size), Vec::new());
            // The log, and the position in it at which the row was saved.
            let (mut log, mut saved_at) = (Vec::new(), 0);
            for step in steps {
                let mut entries = Vec::new();
                match step {
                    Step::Record(byte, expires_at_ms) => {
                        cache.record(id(byte), Lifetime::UntilMs(expires_at_ms), true, &mut entries);
                    }
                    Step::Clear => cache.clear(&mut entries),
                    Step::Save => {
                        row.clear();
                        cache.save(&mut row);
                        saved_at = log.len();
                    }
                }
                prop_assert!(cache.ids.len() <= size && cache.ids.len() == cache.by_stamp.len());
                prop_assert_eq!(cache.bytes, cache.ids.len());
                prop_assert!(entries.is_empty() || cache.has_changed());
                log.push(entries);
            }
            let mut recovered = IdCache::default();
            recovered.replay(&row).unwrap();
            for entries in &log[saved_at.saturating_sub(early)..] {
                recovered.replay(entries).unwrap();
            }
            recovered.set_capacity(size);
            for now_ms in [0, 30, 60] {
                prop_assert_eq!(ids(&recovered, now_ms), ids(&cache, now_ms));
            }
            prop_assert!(
                recovered.next_stamp >= recovered.by_stamp.last_key_value().map_or(0, |(last, _)| last + 1)
            );
        }

        #[test]
        fn damaged_entries_cause_no_panic(bytes in prop::collection::vec(0u8..4, 0..60)) {
            let _ = IdCache::default().replay(&bytes);
        }
    }
}
