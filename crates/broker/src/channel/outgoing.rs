//! Messages from one connection to queues: one open batch for each channel and queue.

use std::sync::Arc;

use super::ChannelId;
use super::routes::Route;
use crate::batch::Batch;
use crate::ids::{QueueId, TargetQueue};
use crate::maps::Map;
use crate::queue::SeqRange;

/// Publishes that are confirmed when a queue has stored their batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingConfirms {
    /// The channel whose publish numbers these are. `None` if the sender has numbered the messages for its own use.
    pub channel: Option<ChannelId>,
    pub ranges: Vec<SeqRange>,
}

impl PendingConfirms {
    /// Returns the confirm of one publish in confirm mode.
    #[must_use]
    pub fn of_one(channel: ChannelId, number: u64) -> Self {
        Self { channel: Some(channel), ranges: vec![(number, 1)] }
    }

    /// Splits the publishes of a batch into accepted and rejected ones. `rejected` contains ranges of
    /// positions in the batch: the first and the count, in ascending order.
    #[must_use]
    pub fn split(self, batch_count: u32, rejected: &[(u32, u32)]) -> (Self, Self) {
        let numbered: u64 = self.ranges.iter().map(|(_, count)| count).sum();
        // Messages published before the channel entered confirm mode come first and have no publish number.
        let mut offset = u64::from(batch_count).saturating_sub(numbered);
        let mut parts = [Vec::new(), Vec::new()];
        for (mut number, count) in self.ranges {
            let end = offset + count;
            while offset < end {
                let (is_rejected, until) = rejection_run_at(offset, rejected);
                let length = until.min(end) - offset;
                push_range(&mut parts[usize::from(is_rejected)], (number, length));
                (number, offset) = (number + length, offset + length);
            }
        }
        let [accepted, rejected] = parts;
        (Self { ranges: accepted, ..self }, Self { ranges: rejected, ..self })
    }
}

/// Returns whether the message at a position was rejected, and the end of the run with the same result.
fn rejection_run_at(offset: u64, rejected: &[(u32, u32)]) -> (bool, u64) {
    let end_of = |(first, count): &(u32, u32)| u64::from(*first) + u64::from(*count);
    match rejected.get(rejected.partition_point(|run| end_of(run) <= offset)) {
        Some(run) if u64::from(run.0) <= offset => (true, end_of(run)),
        Some(run) => (false, u64::from(run.0)),
        None => (false, u64::MAX),
    }
}

#[inline]
fn push_range(ranges: &mut Vec<SeqRange>, (number, length): SeqRange) {
    match ranges.last_mut() {
        Some((first, count)) if *first + *count == number => *count += length,
        Some(_) | None => ranges.push((number, length)),
    }
}

/// A batch that is ready to be sent to its queue.
#[derive(Clone, Debug)]
pub struct ClosedBatch {
    pub target: TargetQueue,
    pub batch: Batch,
    /// Present if the channel is in confirm mode.
    pub confirm: Option<PendingConfirms>,
}

/// Up to this number, open batches are searched linearly.
const SCANNED_BATCHES_MAX: usize = 12;

/// A record for many queues counts once more for each group of this size, because every queue must store it.
const QUEUES_PER_EXTRA_COUNT: usize = 64;

/// Memory allocated in advance for all batches of a round.
const PREALLOCATED_BYTES_MAX: usize = 256 * 1024;

#[derive(Debug)]
struct OpenBatch {
    target: TargetQueue,
    channel: ChannelId,
    records: Vec<u8>,
    count: u32,
    persistent: u32,
    ranges: Vec<SeqRange>,
}

type BatchKey = (QueueId, ChannelId);

impl OpenBatch {
    #[inline]
    fn key(&self) -> BatchKey {
        (self.target.id, self.channel)
    }

    /// Appends a message and returns the length of its record.
    #[inline(always)]
    fn append(&mut self, persistent: bool, number: Option<u64>, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        let before = self.records.len();
        encode(&mut self.records);
        self.count += 1;
        self.persistent += u32::from(persistent);
        if let Some(number) = number {
            push_range(&mut self.ranges, (number, 1));
        }
        self.records.len() - before
    }

    fn new(channel: ChannelId, target: TargetQueue, records: Vec<u8>) -> Self {
        Self { target, channel, records, count: 0, persistent: 0, ranges: Vec::new() }
    }

    #[inline]
    fn close(self) -> ClosedBatch {
        let Self { target, channel, records, count, persistent, ranges } = self;
        let confirm = (!ranges.is_empty()).then_some(PendingConfirms { channel: Some(channel), ranges });
        ClosedBatch { target, batch: Batch::new(records, count, persistent), confirm }
    }
}

/// The open batches of a connection.
#[derive(Debug, Default)]
pub struct OutgoingBatches {
    /// Messages for all queues of one route. They precede those in `open`, so they are only extended while
    /// `open` is empty. This keeps the order within each queue.
    shared: Option<(Route, OpenBatch)>,
    open: Vec<OpenBatch>,
    /// Index into `open`, used once there are too many batches for a linear search.
    index_by_key: Map<BatchKey, usize>,
    bytes: usize,
    /// Expected size of a batch: slightly more than the largest recent one.
    expected_bytes: usize,
}

impl OutgoingBatches {
    /// Appends a message that `encode` writes. `number` is the publish number in confirm mode.
    #[inline]
    pub fn append(
        &mut self,
        channel: ChannelId,
        target: TargetQueue,
        persistent: bool,
        number: Option<u64>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) {
        self.append_at_hint(&mut 0, channel, target, persistent, number, encode);
    }

    /// Appends a message to a batch that is probably at index `at`. Updates `at` if the batch is elsewhere.
    #[inline]
    pub fn append_at_hint(
        &mut self,
        at: &mut usize,
        channel: ChannelId,
        target: TargetQueue,
        persistent: bool,
        number: Option<u64>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) {
        let key = (target.id, channel);
        if self.open.get(*at).is_none_or(|open| open.key() != key) {
            *at = self.position(key).unwrap_or_else(|| self.open_batch(channel, target));
        }
        if let Some(open) = self.open.get_mut(*at) {
            self.bytes += open.append(persistent, number, encode);
        }
    }

    /// Appends a message for all queues of a route. The queues share one record until a message for another
    /// route follows.
    #[inline(always)]
    pub fn append_to_all(
        &mut self,
        channel: ChannelId,
        route: &Route,
        persistent: bool,
        number: Option<u64>,
        mut encode: impl FnMut(&mut Vec<u8>),
    ) {
        let first = match &**route {
            [] => return,
            [only] => return self.append(channel, *only, persistent, number, encode),
            [first, ..] => first,
        };
        if self.open.is_empty() {
            let (targets, open) = self.shared.get_or_insert_with(|| {
                let records = Vec::with_capacity(self.expected_bytes.min(PREALLOCATED_BYTES_MAX));
                (Arc::clone(route), OpenBatch::new(channel, *first, records))
            });
            let is_same = Arc::ptr_eq(targets, route) || **targets == **route;
            if is_same && open.channel == channel {
                self.bytes +=
                    open.append(persistent, number, encode) * (1 + route.len() / QUEUES_PER_EXTRA_COUNT);
                return;
            }
        }
        for target in &**route {
            self.append(channel, *target, persistent, number, &mut encode);
        }
    }

    #[inline]
    fn position(&self, key: BatchKey) -> Option<usize> {
        if self.open.len() <= SCANNED_BATCHES_MAX {
            self.open.iter().rposition(|open| open.key() == key)
        } else {
            self.index_by_key.get(&key).copied()
        }
    }

    #[inline]
    fn open_batch(&mut self, channel: ChannelId, target: TargetQueue) -> usize {
        let share = PREALLOCATED_BYTES_MAX / (self.open.len() + 1);
        let records = Vec::with_capacity(self.expected_bytes.min(share));
        self.open.push(OpenBatch::new(channel, target, records));
        if self.open.len() > SCANNED_BATCHES_MAX {
            let unknown = self.index_by_key.len()..self.open.len();
            self.index_by_key.extend(unknown.filter_map(|at| Some((self.open.get(at)?.key(), at))));
        }
        self.open.len() - 1
    }

    /// Returns the size of the open batches. A record for many queues counts several times.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.shared.is_none()
    }

    /// Returns the number of queues that share the records of the first batches from [`Self::close_all`].
    #[must_use]
    pub fn sharing_queues(&self) -> usize {
        self.shared.as_ref().map_or(0, |(route, _)| route.len())
    }

    /// Frees the memory of a burst if no batch is open.
    pub fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Closes all batches and passes them to `send` in the order in which they were opened.
    pub fn close_all(&mut self, mut send: impl FnMut(ClosedBatch)) {
        self.bytes = 0;
        self.index_by_key.clear();
        let all = self.open.iter().chain(self.shared.as_ref().map(|(_, open)| open));
        let longest = all.map(|open| open.records.len()).max().unwrap_or(0);
        // Decays slowly, so that a few short batches do not force the next long one to grow step by step.
        self.expected_bytes = (longest + longest / 8).max(self.expected_bytes - self.expected_bytes / 8);
        if let Some((route, open)) = self.shared.take() {
            let closed = open.close();
            route.iter().for_each(|target| send(ClosedBatch { target: *target, ..closed.clone() }));
        }
        self.open.drain(..).map(OpenBatch::close).for_each(send);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const CHANNEL: ChannelId = ChannelId { number: 1, epoch: 1 };

    fn close(outgoing: &mut OutgoingBatches) -> std::vec::IntoIter<ClosedBatch> {
        let mut all = Vec::new();
        outgoing.close_all(|closed| all.push(closed));
        all.into_iter()
    }

    proptest! {
        #[test]
        fn each_queue_receives_one_ordered_batch(
            publishes in prop::collection::vec((0u64..40, 1u16..3), 0..200),
            rounds in 1usize..3,
        ) {
            let mut outgoing = OutgoingBatches::default();
            for _ in 0..rounds {
                let mut expected: Vec<((u64, u16), Vec<u8>)> = Vec::new();
                for (at, key) in (0u8..).zip(&publishes) {
                    let target = TargetQueue { shard: 0, id: QueueId(key.0), durable: false, drops_duplicates: false, is_best_effort: false };
                    outgoing.append(ChannelId { number: key.1, epoch: 1 }, target, false, None, |records| records.push(at));
                    match expected.iter_mut().find(|(batch_key, _)| batch_key == key) {
                        Some((_, records)) => records.push(at),
                        None => expected.push((*key, vec![at])),
                    }
                }
                prop_assert_eq!(outgoing.bytes(), publishes.len());
                let accepted: Vec<_> = close(&mut outgoing)
                    .map(|closed| (closed.target.id.0, closed.batch.records.to_vec()))
                    .collect();
                let expected: Vec<_> = expected.into_iter().map(|((id, _), records)| (id, records)).collect();
                prop_assert_eq!(accepted, expected);
                prop_assert!(outgoing.is_empty());
            }
        }

        #[test]
        fn split_separates_accepted_and_rejected_publishes(
            unnumbered in 0u32..3,
            gaps in prop::collection::vec(0u64..2, 0..30),
            rejections in prop::collection::vec(any::<bool>(), 40),
        ) {
            let numbers: Vec<u64> = gaps
                .iter()
                .scan(0, |last, gap| {
                    *last += 1 + gap;
                    Some(*last)
                })
                .collect();
            let count = unnumbered + u32::try_from(numbers.len()).unwrap();
            let channel = Some(ChannelId { number: 3, epoch: 4 });
            let mut confirm = PendingConfirms { channel, ranges: Vec::new() };
            numbers.iter().for_each(|number| push_range(&mut confirm.ranges, (*number, 1)));
            // Adjacent runs are allowed.
            let rejected: Vec<_> =
                (0..count).filter(|at| rejections[*at as usize]).map(|at| (at, 1)).collect();
            let (accepted, nacked) = confirm.split(count, &rejected);
            for (part, is_nacked) in [(accepted, false), (nacked, true)] {
                let found: Vec<_> =
                    part.ranges.iter().flat_map(|(first, count)| *first..first + count).collect();
                let publishes = numbers.iter().zip(&rejections[unnumbered as usize..]);
                let expected: Vec<_> = publishes
                    .filter(|(_, rejected)| **rejected == is_nacked)
                    .map(|(number, _)| *number)
                    .collect();
                prop_assert_eq!(found, expected);
                prop_assert_eq!(part.channel, channel);
            }
        }
    }

    proptest! {
        #[test]
        fn shared_records_keep_the_order_of_each_queue(
            publishes in prop::collection::vec((0usize..4, any::<bool>()), 0..30),
        ) {
            let targets = |ids: &[u64]| -> Route {
                ids.iter().map(|id| TargetQueue { shard: 0, id: QueueId(*id), durable: false, drops_duplicates: false, is_best_effort: false }).collect()
            };
            let routes = [targets(&[1, 2, 3]), targets(&[1, 2, 3]), targets(&[2, 4]), targets(&[3])];
            let mut outgoing = OutgoingBatches::default();
            let mut expected = BTreeMap::<u64, Vec<u8>>::new();
            for (at, (route, is_shared)) in (0u8..).zip(&publishes) {
                let route = &routes[*route];
                let encode = |records: &mut Vec<u8>| records.push(at);
                if *is_shared {
                    outgoing.append_to_all(CHANNEL, route, false, Some(at.into()), encode);
                } else {
                    route
                        .iter()
                        .for_each(|target| outgoing.append(CHANNEL, *target, false, Some(at.into()), encode));
                }
                route.iter().for_each(|target| expected.entry(target.id.0).or_default().push(at));
            }
            let mut accepted = BTreeMap::<u64, Vec<u8>>::new();
            for closed in close(&mut outgoing) {
                let numbers = closed.confirm.into_iter().flat_map(|confirm| confirm.ranges);
                let numbers: Vec<_> = numbers.flat_map(|(first, count)| first..first + count).collect();
                prop_assert_eq!(
                    numbers,
                    closed.batch.records.iter().map(|at| u64::from(*at)).collect::<Vec<_>>()
                );
                accepted.entry(closed.target.id.0).or_default().extend_from_slice(&closed.batch.records);
            }
            prop_assert_eq!(accepted, expected);
            prop_assert!(outgoing.is_empty());
        }
    }

    #[test]
    fn queues_of_a_route_share_records() {
        let route: Route = (0..3)
            .map(|id| TargetQueue {
                shard: 0,
                id: QueueId(id),
                durable: false,
                drops_duplicates: false,
                is_best_effort: false,
            })
            .collect();
        let mut outgoing = OutgoingBatches::default();
        for _ in 0..2 {
            outgoing.append_to_all(CHANNEL, &route, false, None, |records| records.push(7));
        }
        assert_eq!(outgoing.bytes(), 2);
        let addresses: Vec<_> = close(&mut outgoing).map(|closed| closed.batch.records.as_ptr()).collect();
        assert!(addresses.len() == 3 && addresses.iter().all(|address| *address == addresses[0]));
    }

    #[test]
    fn a_large_message_does_not_cause_large_allocations_for_other_queues() {
        let target = |number| TargetQueue {
            shard: 0,
            id: QueueId(number),
            durable: false,
            drops_duplicates: false,
            is_best_effort: false,
        };
        let mut outgoing = OutgoingBatches::default();
        outgoing.append(CHANNEL, target(0), false, None, |records| records.resize(8 << 20, 0));
        assert_eq!(close(&mut outgoing).count(), 1);
        for number in 0..100 {
            outgoing.append(CHANNEL, target(number), false, None, |records| records.resize(100, 0));
        }
        let allocated: usize = outgoing.open.iter().map(|open| open.records.capacity()).sum();
        assert!(allocated < 2 << 20, "{allocated} bytes are allocated");
        let with_excess = close(&mut outgoing).filter(|closed| closed.batch.has_excess_capacity).count();
        assert_eq!(with_excess, 100, "queues must copy these batches");
    }
}
