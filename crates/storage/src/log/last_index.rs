//! The last index of each shard in a group, in a segment, or among the released records.

use super::LogPosition;

/// Sorted by shard. There are few shards, so a sorted list is faster than a map.
#[derive(Clone, Debug, Default)]
pub(super) struct LastIndexes(Vec<LogPosition>);

impl LastIndexes {
    pub(super) fn raise(&mut self, shard: u16, index: u64) {
        match self.0.binary_search_by_key(&shard, |at| at.shard) {
            Ok(at) => self.0[at].index = self.0[at].index.max(index),
            Err(at) => self.0.insert(at, LogPosition { shard, index }),
        }
    }

    pub(super) fn raise_all(&mut self, others: &[LogPosition]) {
        for other in others {
            self.raise(other.shard, other.index);
        }
    }

    /// Whether no shard's index exceeds its index in `other`.
    pub(super) fn is_covered_by(&self, other: &Self) -> bool {
        self.0.iter().all(|at| other.get(at.shard).is_some_and(|covered| at.index <= covered))
    }

    pub(super) fn as_slice(&self) -> &[LogPosition] {
        &self.0
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn get(&self, shard: u16) -> Option<u64> {
        let at = self.0.binary_search_by_key(&shard, |at| at.shard).ok()?;
        Some(self.0[at].index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_requires_every_shard() {
        let (mut records, mut released) = (LastIndexes::default(), LastIndexes::default());
        records.raise_all(&[LogPosition { shard: 2, index: 5 }, LogPosition { shard: 1, index: 9 }]);
        records.raise(2, 3);
        released.raise(2, 5);
        assert!(!records.is_covered_by(&released));
        released.raise(1, 8);
        assert!(!records.is_covered_by(&released));
        released.raise(1, 9);
        assert!(records.is_covered_by(&released));
    }
}
