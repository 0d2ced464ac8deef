//! The sequence numbers that a queue has received from each producer.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::broker::maps::Map;
use crate::broker::queue::SeqRange;
use crate::broker::queue::operations::first_by_key;

/// A missing range is forgotten when it is older than this and more than [`RANGES_KEPT`] are missing.
const RANGE_AGE_MS: u64 = 60_000;
const RANGES_KEPT: usize = 64;
/// Above this number of missing ranges, the lowest is forgotten whatever its age.
const RANGES_MAX: usize = 10_000;
/// Two connections share a name if both send new numbers within this time.
const SHARING_MS: u64 = 10_000;

/// The producers are boxed, because up to half of the slots in a map are empty.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::broker::queue) struct Producers(Map<Box<[u8]>, Box<Producer>>);

/// All numbers in `lowest..end` were received, except the missing ones and perhaps the forgotten ones. Times are Unix milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::broker::queue) struct Producer {
    lowest: u64,
    end: u64,
    /// The number that arrived first. Lower ones are not expected.
    first: u64,
    received: u64,
    /// Saved in checkpoints only.
    duplicates: u64,
    /// Time of the last message, which may have been a duplicate or refused.
    last_seen_ms: u64,
    missing: Option<Box<Missing>>,
    /// Time of the last new number.
    #[serde(skip)]
    last_new_ms: u64,
    #[serde(skip)]
    connection: u32,
    #[serde(skip)]
    shared_until_ms: u64,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerInfo {
    pub name: String,
    pub highest: u64,
    pub received: u64,
    pub duplicates: u64,
    /// First and last number of each range.
    pub missing: Vec<(u64, u64)>,
    pub missing_count: u64,
    /// Connections that have sent new numbers in the last ten seconds; 2 means two or more.
    pub connections: u8,
    pub last_seen_ms: u64,
}

impl Producer {
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn last_seen_ms(&self) -> u64 {
        self.last_seen_ms
    }

    pub(super) fn last_new_ms(&self) -> u64 {
        self.last_new_ms
    }

    fn missing_range(&self, number: u64) -> Option<(u64, u64, u64)> {
        let (from, (to, since_ms)) = self.missing.as_ref()?.ranges.range(..=number).next_back()?;
        (number < *to).then_some((*from, *to, *since_ms))
    }

    fn forgotten_below(&self) -> u64 {
        self.missing.as_ref().map_or(0, |missing| missing.forgotten_below)
    }

    /// Whether it is certain that the number has arrived before.
    pub(super) fn has_received(&self, number: u64) -> bool {
        number >= self.forgotten_below() && self.has_passed(number)
    }

    /// Whether the number has arrived before, or is in a forgotten gap.
    pub(super) fn has_passed(&self, number: u64) -> bool {
        (self.lowest..self.end).contains(&number) && self.missing_range(number).is_none()
    }

    /// Adds the numbers `from..to`.
    pub(in crate::broker::queue) fn record(&mut self, from: u64, to: u64, now_ms: u64) {
        if self.received == 0 {
            (self.lowest, self.end, self.first) = (from, from, from);
        }
        self.record_late(from.max(self.forgotten_below()), to.min(self.end), now_ms);
        if from > self.end {
            self.open_range(self.end, from, now_ms);
            let missing = self.missing.get_or_insert_default();
            missing.count = missing.count.saturating_add(from - self.end);
        }
        self.received = self.received.saturating_add(to.saturating_sub(from.max(self.end)));
        self.end = self.end.max(to);
        self.last_new_ms = now_ms;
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
    pub(super) fn gaps(&self) -> impl DoubleEndedIterator<Item = (u64, u64, u64)> {
        let ranges = self.missing.iter().flat_map(|missing| missing.ranges.range(self.first..));
        ranges.map(|(from, (to, since_ms))| (*from, to - 1, *since_ms))
    }

    pub(super) fn missing_count(&self) -> u64 {
        self.missing.as_ref().map_or(0, |missing| missing.count)
    }

    pub(super) fn count_duplicates(&mut self, count: u64) {
        self.duplicates += count;
    }

    /// Notes the connection of new numbers, when the ones before arrived at `previous_ms`. Returns true if the name
    /// has just turned out to be shared.
    pub(super) fn set_connection(&mut self, connection: u32, previous_ms: Option<u64>, now_ms: u64) -> bool {
        let previous = std::mem::replace(&mut self.connection, connection);
        let is_recent = previous_ms.is_some_and(|previous_ms| now_ms < previous_ms + SHARING_MS);
        let is_shared = previous != connection && previous != 0 && connection != 0 && is_recent;
        is_shared && std::mem::replace(&mut self.shared_until_ms, now_ms + SHARING_MS) <= now_ms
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
    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&Producer> {
        self.0.get(name).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, name: &[u8]) -> Option<&mut Producer> {
        self.0.get_mut(name).map(Box::as_mut)
    }

    pub(in crate::broker::queue) fn iter(&self) -> impl Iterator<Item = (&[u8], &Producer)> {
        self.0.iter().map(|(name, producer)| (&**name, &**producer))
    }

    /// Notes that a producer was seen, and adds its numbers. Those that were received before are ignored.
    pub(in crate::broker::queue) fn record(&mut self, name: &[u8], ranges: &[SeqRange], now_ms: u64) {
        let producer = match self.0.get_mut(name) {
            Some(producer) => producer,
            None => self.0.entry(name.into()).or_default(),
        };
        producer.last_seen_ms = producer.last_seen_ms.max(now_ms);
        ranges
            .iter()
            .for_each(|(first, count)| producer.record(*first, first.saturating_add(*count), now_ms));
    }

    pub(in crate::broker::queue) fn insert(&mut self, name: &[u8], producer: Producer) {
        self.0.insert(name.into(), Box::new(producer));
    }

    pub(in crate::broker::queue) fn forget(&mut self, name: &[u8]) {
        self.0.remove(name);
    }

    pub(in crate::broker::queue) fn list(
        &self,
        count: usize,
        detects_gaps: bool,
        now_ms: u64,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Vec<ProducerInfo> {
        let first = first_by_key(self.iter(), count, |(name, producer)| {
            (Reverse(detects_gaps.then(|| producer.missing_count())), *name)
        });
        first
            .into_iter()
            .filter_map(|(name, _)| self.describe(name, detects_gaps, now_ms, to_unix_ms))
            .collect()
    }

    pub(in crate::broker::queue) fn describe(
        &self,
        name: &[u8],
        detects_gaps: bool,
        now_ms: u64,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Option<ProducerInfo> {
        let producer = self.get(name)?;
        Some(ProducerInfo {
            name: String::from_utf8_lossy(name).into_owned(),
            highest: producer.end.saturating_sub(1),
            received: producer.received,
            duplicates: producer.duplicates,
            missing: producer.gaps().map(|(from, to, _)| (from, to)).collect(),
            missing_count: if detects_gaps { producer.missing_count() } else { 0 },
            connections: u8::from(now_ms < producer.last_new_ms + SHARING_MS)
                + u8::from(now_ms < producer.shared_until_ms),
            last_seen_ms: to_unix_ms(producer.last_seen_ms),
        })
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

#[test]
fn a_hundred_thousand_producers_take_at_most_16_mib() {
    /// Returns the size of a slot in a map, and of the value if it is not in the slot.
    fn sizes<K, V>(_: &Map<K, V>) -> (usize, usize) {
        let is_boxed = size_of::<V>() < size_of::<Producer>();
        (size_of::<(K, V)>() + 1, if is_boxed { size_of::<Producer>().next_multiple_of(16) } else { 0 })
    }
    let mut producers = Producers::default();
    (0..100_000).for_each(|number| producers.record(format!("{number:32}").as_bytes(), &[(7, 3)], 1));
    assert!(producers.iter().all(|(_, producer)| producer.missing.is_none()));
    let (slot_bytes, value_bytes) = sizes(&producers.0);
    // The previous table, of half the size, also exists while the map grows.
    let slots = producers.0.capacity().next_power_of_two() * 3 / 2;
    let bytes =
        slots * slot_bytes + producers.iter().map(|(name, _)| name.len() + value_bytes).sum::<usize>();
    assert!(bytes <= 16 << 20, "{bytes} bytes");
}
