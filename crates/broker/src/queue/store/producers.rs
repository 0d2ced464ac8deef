//! The sequence numbers that a queue has received from each producer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::SeqRange;

/// A missing range is forgotten when it is older than this and more than [`RANGES_KEPT`] are missing.
const RANGE_AGE_MS: u64 = 60_000;
const RANGES_KEPT: usize = 64;
/// Above this number of missing ranges, the lowest is forgotten whatever its age.
const RANGES_MAX: usize = 10_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Producers(BTreeMap<Box<[u8]>, Producer>);

/// All numbers in `lowest..end` were received, except the missing ones and perhaps the forgotten ones. Times are Unix milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Producer {
    lowest: u64,
    end: u64,
    /// The number that arrived first. Lower ones are not expected.
    first: u64,
    received: u64,

    duplicates: u64,
    /// Time of the last message, which may have been a duplicate or refused.
    last_seen_ms: u64,
    missing: Option<Box<Missing>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Missing {
    /// By first number: the end of the range, and since when it is missing.
    ranges: BTreeMap<u64, (u64, u64)>,
    /// Missing numbers above the first one, including forgotten ones.
    count: u64,
    /// The end of the last range that was forgotten. Below it, the queue cannot tell a received number from a missing
    /// one. If it took them all as received, it would drop the low priorities that a shovel delivers last.
    forgotten_below: u64,
}

impl Producer {
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    pub(crate) fn duplicates(&self) -> u64 {
        self.duplicates
    }

    pub(crate) fn last_seen_ms(&self) -> u64 {
        self.last_seen_ms
    }

    fn missing_range(&self, number: u64) -> Option<(u64, u64, u64)> {
        let (from, (to, since_ms)) = self.missing.as_ref()?.ranges.range(..=number).next_back()?;
        (number < *to).then_some((*from, *to, *since_ms))
    }

    fn forgotten_below(&self) -> u64 {
        self.missing.as_ref().map_or(0, |missing| missing.forgotten_below)
    }

    /// Whether it is certain that the number has arrived before.
    pub(crate) fn has_received(&self, number: u64) -> bool {
        number >= self.forgotten_below() && self.has_passed(number)
    }

    /// Whether the number has arrived before, or is in a forgotten gap.
    pub(crate) fn has_passed(&self, number: u64) -> bool {
        (self.lowest..self.end).contains(&number) && self.missing_range(number).is_none()
    }

    /// Adds the numbers `from..to`.
    pub(super) fn record(&mut self, from: u64, to: u64, now_ms: u64) {
        if self.received == 0 {
            self.lowest = from;
            self.end = from;
            self.first = from;
        }
        self.record_late(from.max(self.forgotten_below()), to.min(self.end), now_ms);
        if from > self.end {
            self.open_range(self.end, from, now_ms);
            let missing = self.missing.get_or_insert_default();
            missing.count = missing.count.saturating_add(from - self.end);
        }
        self.received = self.received.saturating_add(to.saturating_sub(from.max(self.end)));
        self.end = self.end.max(to);

        while let Some(missing) = self.missing.as_mut().filter(|missing| missing.can_forget(now_ms))
            && let Some((_, (end, _))) = missing.ranges.pop_first()
        {
            missing.forgotten_below = end;
        }
    }

    /// Adds numbers below the highest one. The work depends on the gaps that they touch, not on their count, which a
    /// damaged record could make arbitrarily large.
    fn record_late(&mut self, from: u64, to: u64, now_ms: u64) {
        if from >= to {
            return;
        }
        if from < self.lowest {
            self.open_range(to, self.lowest, now_ms);
            self.received = self.received.saturating_add(to.min(self.lowest) - from);
            self.lowest = from;
        }
        while let Some(missing) = &mut self.missing
            && let Some((&start, &(end, since_ms))) =
                missing.ranges.range(..to).next_back().filter(|(_, (end, _))| *end > from)
        {
            let filled = start.max(from)..end.min(to);
            missing.ranges.remove(&start);
            missing.count =
                missing.count.saturating_sub(filled.end.saturating_sub(filled.start.max(self.first)));
            self.received = self.received.saturating_add(filled.end.saturating_sub(filled.start));
            self.open_range(start, filled.start, since_ms);
            self.open_range(filled.end, end, since_ms);
        }
    }

    fn open_range(&mut self, from: u64, to: u64, since_ms: u64) {
        if from < to {
            self.missing.get_or_insert_default().ranges.insert(from, (to, since_ms));
        }
    }

    /// Returns the first and last number of each gap, and since when it is missing. The oldest comes first.
    pub(crate) fn gaps(&self) -> impl DoubleEndedIterator<Item = (u64, u64, u64)> {
        let ranges = self.missing.iter().flat_map(|missing| missing.ranges.range(self.first..));
        ranges.map(|(from, (to, since_ms))| (*from, to - 1, *since_ms))
    }

    pub(crate) fn missing_count(&self) -> u64 {
        self.missing.as_ref().map_or(0, |missing| missing.count)
    }
}

impl Missing {
    fn can_forget(&self, now_ms: u64) -> bool {
        self.ranges.len() > RANGES_MAX
            || self.ranges.len() > RANGES_KEPT
                && self.ranges.values().next().is_some_and(|(_, since_ms)| since_ms + RANGE_AGE_MS < now_ms)
    }
}

impl Producers {
    pub(crate) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Producer> {
        self.0.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &Producer)> {
        self.0.iter().map(|(name, producer)| (&**name, producer))
    }

    /// Notes that a producer was seen, and adds its numbers. Those that were received before are ignored.
    pub(super) fn record(&mut self, name: &[u8], ranges: &[SeqRange], duplicates: u64, now_ms: u64) {
        let producer = match self.0.get_mut(name) {
            Some(producer) => producer,
            None => self.0.entry(name.into()).or_default(),
        };
        producer.duplicates = producer.duplicates.saturating_add(duplicates);
        producer.last_seen_ms = producer.last_seen_ms.max(now_ms);
        ranges
            .iter()
            .for_each(|(first, count)| producer.record(*first, first.saturating_add(*count), now_ms));
    }

    pub(super) fn forget(&mut self, name: &[u8]) {
        self.0.remove(name);
    }
}

#[test]
fn a_range_of_late_numbers_fills_several_gaps_at_once() {
    let mut producer = Producer::default();
    for (from, to) in [(1 << 50, (1 << 50) + 1), (10, 11), (0, 1 << 51), (1 << 52, 1 << 53)] {
        producer.record(from, to, 0);
    }
    assert_eq!(producer.gaps().collect::<Vec<_>>(), [(1 << 51, (1 << 52) - 1, 0)]);
    producer.record(5, (1 << 52) - 3, 0);
    assert_eq!((producer.missing_count(), producer.received), (3, (1 << 53) - 3));
    assert!(producer.has_received(9) && !producer.has_received((1 << 52) - 3));
}
