//! Requeue counts and retry delays of the messages in a segment.
//!
//! Both the log and the chunk's descriptor contain the count and the end of the delay. After a restart the
//! higher count and the last logged delay apply.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Estimated memory usage of one entry, including its part of the tree.
const ENTRY_BYTES: usize = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RequeueInfo {
    count: u32,
    /// End of the last retry delay, Unix milliseconds; 0 if there was none.
    due_at_ms: u64,
}

/// Entries by position in the segment. Messages that were never requeued have no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Requeues {
    /// `None` if there are no entries, which is true for most segments.
    #[expect(clippy::box_collection, reason = "reduces the size of segments without entries")]
    by_position: Option<Box<BTreeMap<u32, RequeueInfo>>>,
}

impl Requeues {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_none()
    }

    #[inline]
    pub(super) fn count(&self, position: u32) -> u32 {
        self.get(position).count
    }

    pub(super) fn due_at_ms(&self, position: u32) -> u64 {
        self.get(position).due_at_ms
    }

    fn get(&self, position: u32) -> RequeueInfo {
        self.by_position.as_ref().and_then(|counts| counts.get(&position)).copied().unwrap_or_default()
    }

    /// Raises a count. Returns false if it was not lower before.
    pub(super) fn raise_count(&mut self, position: u32, count: u32) -> bool {
        if self.count(position) >= count {
            return false;
        }
        self.by_position.get_or_insert_default().entry(position).or_default().count = count;
        true
    }

    /// Sets the end of the delay of a message. Returns false if it is unchanged.
    pub(super) fn set_due_time(&mut self, position: u32, due_at_ms: u64) -> bool {
        if self.get(position).due_at_ms == due_at_ms {
            return false;
        }
        self.by_position.get_or_insert_default().entry(position).or_default().due_at_ms = due_at_ms;
        true
    }

    /// Returns the ends of all retry delays by position.
    pub(super) fn retries(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        let all = self.by_position.iter().flat_map(|counts| counts.iter());
        all.filter(|(_, info)| info.due_at_ms > 0).map(|(position, info)| (*position, info.due_at_ms))
    }

    #[inline]
    pub(super) fn remove_range(&mut self, from: u32, to: u32) {
        if !self.is_empty() {
            self.remove_range_slow(from, to);
        }
    }

    #[cold]
    fn remove_range_slow(&mut self, from: u32, to: u32) {
        let Some(counts) = &mut self.by_position else { return };
        while from < to
            && let Some(position) = counts.range(from..to).next().map(|(position, _)| *position)
        {
            counts.remove(&position);
        }
        self.by_position.take_if(|counts| counts.is_empty());
    }

    /// Keeps the entries at positions for which `keep` returns true.
    pub(super) fn retain(&mut self, keep: impl Fn(u32) -> bool) {
        if let Some(counts) = &mut self.by_position {
            counts.retain(|position, _| keep(*position));
            self.by_position.take_if(|counts| counts.is_empty());
        }
    }

    /// Returns the memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.by_position.as_ref().map_or(0, |counts| counts.len() * ENTRY_BYTES)
    }

    /// Returns whether all positions are below `span`.
    pub(super) fn fits(&self, span: u32) -> bool {
        self.by_position.iter().flat_map(|counts| counts.keys()).all(|position| *position < span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(
            steps in prop::collection::vec((0u8..3, 0u32..60, 0u32..20), 0..60),
            with_due_times in any::<bool>(),
        ) {
            let (mut requeues, mut model) = (Requeues::default(), BTreeMap::<u32, (u32, u64)>::new());
            for (step, position, number) in steps {
                let info = model.get(&position).copied().unwrap_or_default();
                match step {
                    0 => {
                        prop_assert_eq!(requeues.raise_count(position, number), number > info.0);
                        if number > info.0 {
                            model.insert(position, (number, info.1));
                        }
                    }
                    1 if with_due_times => {
                        let due_at_ms = u64::from(number + 1) << 40;
                        prop_assert_eq!(requeues.set_due_time(position, due_at_ms), due_at_ms != info.1);
                        model.insert(position, (info.0, due_at_ms));
                    }
                    _ => {
                        requeues.remove_range(position, position + number);
                        model.retain(|at, _| !(position..position + number).contains(at));
                    }
                }
                for at in 0..80 {
                    prop_assert_eq!(requeues.count(at), model.get(&at).map_or(0, |info| info.0));
                }
                let delayed = model.iter().filter(|(_, info)| info.1 > 0).map(|(at, info)| (*at, info.1));
                prop_assert_eq!(requeues.retries().collect::<Vec<_>>(), delayed.collect::<Vec<_>>());
                prop_assert_eq!(requeues.is_empty(), model.is_empty());
                prop_assert_eq!(requeues.bytes() == 0, model.is_empty());
            }
            if let Some((last, _)) = model.last_key_value() {
                prop_assert!(requeues.fits(last + 1) && !requeues.fits(*last));
            }
        }
    }
}
