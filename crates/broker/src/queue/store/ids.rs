//! The IDs of recent messages, for deduplication. The leader decides when they are forgotten.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec;
use crate::deduplication::{Id, Lifetime};
use crate::maps::Map;

/// Approximate memory that an ID needs in the maps, besides its own bytes.
const ENTRY_BYTES: usize = 160;
/// A hash map keeps its memory when IDs are removed. It is reduced if it has room for more IDs than this, and for four
/// times as many as it contains.
const SPARE_CAPACITY_MIN: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Ids {
    by_value: Map<Id, KnownId>,
    /// The oldest first.
    by_position: BTreeMap<u64, Id>,
    /// The positions of IDs that last while their message is queued, by its number.
    by_message: BTreeMap<u64, u64>,
    next_position: u64,
    memory_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct KnownId {
    position: u64,
    lifetime: Lifetime,
    is_durable: bool,
}

impl Ids {
    pub(crate) fn len(&self) -> usize {
        self.by_value.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the memory without the oldest IDs whose time is over.
    pub(crate) fn unexpired_bytes(&self, now_ms: u64) -> usize {
        let is_over =
            |id: &&Id| matches!(self.by_value[*id].lifetime, Lifetime::UntilMs(at_ms) if at_ms <= now_ms);
        let expired = self.by_position.values().take_while(is_over);
        self.memory_bytes - expired.map(|id| id.len() + ENTRY_BYTES).sum::<usize>()
    }

    /// Returns the lifetime of an ID, which may have ended, and whether the ID survives a restart.
    pub(crate) fn get(&self, id: &[u8]) -> Option<(Lifetime, bool)> {
        self.by_value.get(id).map(|known| (known.lifetime, known.is_durable))
    }

    /// Returns the IDs through which the leader must forget, so that at most this many IDs and bytes remain.
    ///
    /// The first one is the newest durable ID among those that must go, and the second one the newest of all. A restart
    /// does not know transient IDs, so it could not follow a change that names one.
    pub(crate) fn excess(&self, count_max: usize, bytes_max: usize) -> [Option<Id>; 2] {
        let (mut count, mut bytes, mut last) = (self.len(), self.memory_bytes, [None, None]);
        for id in self.by_position.values() {
            if count <= count_max && bytes <= bytes_max {
                break;
            }
            count -= 1;
            bytes -= id.len() + ENTRY_BYTES;
            last = if self.by_value[id].is_durable { [Some(id), None] } else { [last[0], Some(id)] };
        }
        last.map(Option::<&Id>::cloned)
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = u64> {
        self.by_message.keys().copied()
    }

    pub(super) fn insert(&mut self, id: &Id, lifetime: Lifetime, is_durable: bool) {
        if let Some(old) = self.by_value.get(id).map(|known| known.position) {
            self.remove(old);
        }
        let position = self.next_position;
        self.next_position += 1;
        self.by_value.insert(id.clone(), KnownId { position, lifetime, is_durable });
        self.by_position.insert(position, id.clone());
        if let Lifetime::WhileQueued(seq) = lifetime {
            self.by_message.insert(seq, position);
        }
        self.memory_bytes += id.len() + ENTRY_BYTES;
    }

    /// Gives the messages of the IDs other numbers.
    pub(super) fn renumber(&mut self, new_seq: impl Fn(u64) -> u64) {
        let old = std::mem::take(self);
        for id in old.by_position.values() {
            let KnownId { mut lifetime, is_durable, .. } = old.by_value[id];
            if let Lifetime::WhileQueued(seq) = &mut lifetime {
                *seq = new_seq(*seq);
            }
            self.insert(id, lifetime, is_durable);
        }
    }

    /// Returns whether a durable ID was removed.
    pub(super) fn forget_through(&mut self, id: &[u8]) -> bool {
        let Some(last) = self.by_value.get(id).map(|known| known.position) else { return false };
        let mut had_durable = false;
        while let Some(&oldest) = self.by_position.keys().next().filter(|oldest| **oldest <= last) {
            had_durable |= self.remove(oldest);
        }
        had_durable
    }

    /// Returns whether a durable ID was removed.
    pub(super) fn remove_messages(&mut self, seqs: Range<u64>) -> bool {
        let mut had_durable = false;
        while let Some((&seq, &position)) = self.by_message.range(seqs.clone()).next() {
            self.by_message.remove(&seq);
            had_durable |= self.remove(position);
        }
        had_durable
    }

    /// Returns whether the ID was durable.
    fn remove(&mut self, position: u64) -> bool {
        let removed = self.by_position.remove(&position).and_then(|id| self.by_value.remove_entry(&id));
        let Some((id, known)) = removed else { return false };
        if let Lifetime::WhileQueued(seq) = known.lifetime {
            self.by_message.remove(&seq);
        }
        self.memory_bytes -= id.len() + ENTRY_BYTES;
        if self.by_value.capacity() > SPARE_CAPACITY_MIN.max(self.len() * 4) {
            self.by_value.shrink_to(self.len() * 2);
        }
        known.is_durable
    }
}

/// A row has the durable IDs, the oldest first.
#[derive(Serialize, Deserialize)]
struct SavedId(#[serde(with = "codec::bytes")] Id, Lifetime);

impl Serialize for Ids {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let all = self.by_position.values().map(|id| (id, self.by_value[id]));
        let durable =
            all.filter(|(_, known)| known.is_durable).map(|(id, known)| SavedId(id.clone(), known.lifetime));
        durable.collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Ids {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut ids = Self::default();
        for SavedId(id, lifetime) in Vec::deserialize(deserializer)? {
            ids.insert(&id, lifetime, true);
        }
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// IDs with even numbers are durable.
    fn numbered(count: u16) -> Ids {
        let mut ids = Ids::default();
        for number in 0..count {
            ids.insert(&id(number), Lifetime::WhileQueued(number.into()), number % 2 == 0);
        }
        ids
    }

    fn id(number: u16) -> Id {
        number.to_le_bytes().into()
    }

    #[test]
    fn an_eviction_names_a_durable_id_for_the_log() {
        let mut ids = numbered(10);
        assert_eq!(ids.excess(10, usize::MAX), [None, None]);
        assert_eq!(ids.excess(7, usize::MAX), [Some(id(2)), None]);
        assert_eq!(ids.excess(10, 6 * (ENTRY_BYTES + 2)), [Some(id(2)), Some(id(3))]);
        assert!(ids.forget_through(&id(2)) && !ids.forget_through(&id(3)));
        assert!(ids.messages().eq(4..10));
    }

    #[test]
    fn ids_leave_with_their_messages_and_free_their_memory() {
        let mut ids = numbered(1000);
        ids.insert(&id(5), Lifetime::WhileQueued(2000), true);
        assert!(ids.remove_messages(0..1000));
        assert_eq!((ids.len(), ids.get(&id(5))), (1, Some((Lifetime::WhileQueued(2000), true))));
        assert_eq!(ids.memory_bytes(), ENTRY_BYTES + 2);
        assert!(ids.by_value.capacity() <= SPARE_CAPACITY_MIN);
    }

    #[test]
    fn ids_of_transient_messages_do_not_survive_a_restart() {
        let restored: Ids = codec::decode(1, &codec::encode(1, &numbered(5))).unwrap();
        assert!(restored.by_position.into_values().eq([0, 2, 4].map(id)));
    }
}
