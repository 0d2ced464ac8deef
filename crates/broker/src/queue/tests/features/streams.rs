//! Streams.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::Index;

use super::partitions::partition;
use super::stored_queue::{Incident, StoredQueue, incident};
use super::together::settling;
use super::{Numbered, options};
use crate::arguments::{Features, StreamConsumer, StreamSettings, StreamStart};
use crate::queue::tests::test_queue::consumer;
use crate::queue::{
    CommitPart, ConsumerSpec, Effect, Forwards, Operation, OperationResult, QueueCommand, Settlement,
};

fn stream(age_max_ms: Option<u64>, bytes_max: Option<u64>) -> StoredQueue {
    let stream = Some(StreamSettings { age_max_ms, bytes_max, ..StreamSettings::default() });
    StoredQueue::new(options(Features { stream, ..Features::default() }))
}

pub(super) fn from(start: StreamStart) -> StreamConsumer {
    StreamConsumer { start, name: None, filter: BTreeSet::new(), matches_unfiltered: false }
}

fn named() -> StreamConsumer {
    StreamConsumer { name: Some("billing".to_owned()), ..from(StreamStart::Offset(0)) }
}

proptest! {
    #[test]
    fn a_named_consumer_skips_nothing(
        rounds in prop::collection::vec(
            (1..9u64, prop::collection::vec(any::<(Index, bool)>(), 0..20), 0..8, incident()),
            1..50,
        ),
    ) {
        let (mut stored, mut id, mut end, mut acked) = (stream(None, None), 1, 0, BTreeSet::new());
        stored.consume(id, 10, Some(named()));
        for (count, settlements, luck, incident) in rounds {
            stored.publish((end..end + count).map(Numbered::padded));
            end += count;
            for (which, is_ack) in settlements {
                let at = which.index(stored.received.len().max(1));
                let Some(received) = stored.received.remove(at) else { break };
                prop_assert_eq!(received.seq, received.number);
                let settlement = if is_ack { Settlement::Ack } else { Settlement::Requeue };
                stored.apply(QueueCommand::Settle(settlement, id, vec![(received.seq, 1)]));
                acked.extend(is_ack.then_some(received.number));
            }
            stored.undergo(incident);
            if luck == 0 || incident == Incident::Crash {
                stored.apply(QueueCommand::Cancel(id));
                stored.received.clear();
                id += 1;
                stored.consume(id, 10, Some(named()));
            }
        }
        acked.extend(stored.drain());
        prop_assert!(acked.into_iter().eq(0..end));
        stored.wait(1000);
        stored.undergo(Incident::Crash);
        stored.consume(1, 10, Some(named()));
        prop_assert!(stored.drain().is_empty(), "the last offset must be stored");
    }

    #[test]
    fn consumers_get_the_retained_messages_from_their_start(
        bytes_max in prop::option::of(0..1_000_000u64),
        incidents in prop::collection::vec(incident(), 1..60),
        (start, is_by_time, is_filtered) in any::<(Index, bool, bool)>(),
    ) {
        let (mut stored, mut times_ms) = (stream(None, bytes_max), Vec::new());
        let message = |number| Numbered::padded(number).with_text("x-stream-filter-value", number % 7);
        for (round, incident) in (0..).zip(incidents) {
            stored.now_ms += 1;
            times_ms.push(stored.now_ms);
            stored.publish((round * 5..round * 5 + 5).map(message));
            stored.undergo(incident);
        }
        stored.wait(0);
        let stats = stored.stats().stream.unwrap();
        prop_assert!(stats.segments == 1 || stats.stream_bytes <= bytes_max.unwrap_or(u64::MAX));
        prop_assert!(stats.first_offset == 0 || Some(stats.stream_bytes + 320_000) > bytes_max);
        let (offset, at_ms) = (start.index(times_ms.len()) as u64 * 5, *start.get(&times_ms));
        let start = if is_by_time { StreamStart::TimeMs(at_ms) } else { StreamStart::Offset(offset) };
        let filter = is_filtered.then(|| b"2".to_vec()).into_iter().collect();
        stored.consume(1, 4, Some(StreamConsumer { filter, ..from(start) }));
        let retained = offset.max(stats.first_offset)..times_ms.len() as u64 * 5;
        let expected: Vec<_> = retained.filter(|number| !is_filtered || number % 7 == 2).collect();
        prop_assert_eq!(stored.drain(), expected);
    }
}

#[test]
fn a_message_is_delivered_only_when_its_offset_is_safe() {
    let mut stored = stream(None, None);
    stored.consume(1, 10, Some(from(StreamStart::Offset(0))));
    stored.publish([Numbered::new(0)]);
    assert!(stored.received.is_empty());
    assert_eq!(stored.drain(), [0]);
}

#[test]
fn slow_consumers_read_a_chunk_once_for_each_window_and_skip_nothing() {
    const SHARE_BYTES: usize = 22 * 1024;
    let mut stored = stream(None, None);
    for first in [0, 60, 120] {
        stored.publish((first..first + 60).map(|number| Numbered { padding: 1000, ..Numbered::new(number) }));
    }
    // Half of the time, the windows of both consumers are in one chunk, with a gap between them.
    stored.consume(1, 2, Some(from(StreamStart::Offset(0))));
    stored.consume(2, 2, Some(from(StreamStart::Offset(30))));
    let mut numbers = [Vec::new(), Vec::new()];
    stored.wait(0);
    while let Some(received) = stored.received.pop_front() {
        stored.spill_within(SHARE_BYTES);
        let bytes: usize =
            stored.queue.core.states.store.segments().map(|segment| segment.bytes().len()).sum();
        assert!(bytes <= SHARE_BYTES, "{bytes} bytes are in memory");
        numbers[usize::from(received.consumer == 2)].push(received.number);
        stored.ack(received);
        stored.wait(0);
    }
    assert_eq!(numbers, [(0..180).collect::<Vec<_>>(), (30..180).collect()]);
    assert!(stored.loads <= 330 / 10, "a window has 10 messages, but {} chunks were read", stored.loads);
}

#[test]
fn messages_on_disk_are_deleted_by_age_and_a_slow_consumer_is_reported() {
    let mut stored = stream(Some(60_000), None);
    stored.consume(1, 1, Some(named()));
    (0..200).for_each(|number| drop(stored.publish([Numbered::padded(number)])));
    [Incident::Checkpoint, Incident::Checkpoint, Incident::Crash]
        .into_iter()
        .for_each(|next| stored.undergo(next));
    stored.wait(59_000);
    assert_eq!(stored.stats().stream.unwrap().first_offset, 0);
    stored.wait(11_000);
    stored.consume(1, 1, Some(named()));
    let (received, stats) = (stored.drain().len() as u64, stored.stats().stream.unwrap());
    assert_eq!((stats.segments, stats.missed_messages + received), (1, 200));
}

#[test]
fn the_newest_chunk_stays_after_a_failed_transaction() {
    let mut stored = stream(Some(60_000), None);
    stored.publish([Numbered::new(1)]);
    let part =
        CommitPart { batch: stored.batch([Numbered::new(2)]), settlements: Vec::new(), prepares_for: None };
    let reserved = stored.reserve(part, Forwards::default()).unwrap();
    stored.apply(QueueCommand::Abort(reserved.number));
    stored.wait(80_000);
    stored.consume(1, 1, Some(named()));
    assert_eq!(stored.drain(), [1]);
}

#[test]
fn offsets_are_deleted_after_thirty_days_without_a_consumer() {
    let mut stored = stream(None, None);
    let has_offset_after = |stored: &mut StoredQueue, days| {
        (0..days).for_each(|_| stored.wait(24 * 3_600_000));
        stored.inspect(Operation::Offsets) != OperationResult::Offsets(Vec::new())
    };
    stored.consume(1, 1, Some(named()));
    assert!(has_offset_after(&mut stored, 40));
    stored.apply(QueueCommand::Cancel(1));
    assert!(has_offset_after(&mut stored, 29));
    assert!(!has_offset_after(&mut stored, 2));
}

/// Publishes batches of one message, of which four fill a segment.
fn publish_quarters(stored: &mut StoredQueue, count: u64) {
    (0..count)
        .for_each(|number| drop(stored.publish([Numbered { padding: 60_000, ..Numbered::new(number) }])));
}

fn hot_segments(stored: &StoredQueue) -> usize {
    stored.queue.core.states.store.segments().filter(|segment| segment.is_hot()).count()
}

#[test]
fn batches_fill_whole_segments() {
    let mut stored = stream(None, None);
    publish_quarters(&mut stored, 40);
    assert_eq!(stored.stats().stream.unwrap().segments, 10);
}

#[test]
fn a_waiting_consumer_keeps_no_messages_in_memory() {
    let mut stored = stream(None, None);
    stored.consume(1, 10, Some(from(StreamStart::Offset(0))));
    stored.publish([Numbered { padding: 5000, ..Numbered::new(0) }]);
    publish_quarters(&mut stored, 2);
    assert_eq!(stored.drain().len(), 3);
    stored.undergo(Incident::Spill);
    assert_eq!(hot_segments(&stored), 0);
}

#[test]
fn chunks_are_read_ahead_only_for_fast_consumers() {
    for (prefetch, loaded) in [(1, 1), (3, 3)] {
        let mut stored = stream(None, None);
        publish_quarters(&mut stored, 40);
        stored.undergo(Incident::Spill);
        stored.queue.set_memory_share(1 << 20);
        stored.consume(1, prefetch, Some(from(StreamStart::Offset(0))));
        stored.wait(0);
        assert_eq!((stored.received.len(), hot_segments(&stored)), (prefetch.into(), loaded));
    }
}

#[test]
fn skipped_offsets_stay_unused_after_a_crash_and_in_the_row_of_a_follower() {
    let mut stored = stream(None, None);
    stored.publish((0..3).map(Numbered::new));
    let next = (stored.now_ms - 1_767_225_600_000) * 4000;
    stored.apply(QueueCommand::EntriesLost);
    stored.undergo(Incident::Crash);
    let mut follower = crate::queue::Queue::default();
    follower.restore_row(&stored.queue.follower_row()).unwrap();
    assert_eq!(follower.core.states.lanes().get(0).next_seq(), next);
    stored.publish([Numbered::new(3)]);
    stored.consume(1, 10, Some(from(StreamStart::Offset(0))));
    stored.wait(0);
    assert_eq!(stored.received.iter().map(|received| received.seq).collect::<Vec<_>>(), [0, 1, 2, next]);
    stored.received.clear();
    stored.consume(2, 10, Some(from(StreamStart::BeforeEnd(2))));
    stored.wait(0);
    assert_eq!(stored.received.iter().map(|received| received.seq).collect::<Vec<_>>(), [2, next]);
}

#[test]
fn a_publish_hurries_the_log_if_a_consumer_waits_for_it() {
    let mut stored = stream(None, None);
    stored.publish([Numbered::new(0)]);
    assert!(!stored.other_effects.contains(&Effect::SyncNow));
    stored.consume(1, 10, Some(from(StreamStart::Offset(0))));
    stored.publish([Numbered::new(1)]);
    assert!(stored.other_effects.contains(&Effect::SyncNow));
}

fn flags(stored: &mut StoredQueue) -> Vec<(u64, bool)> {
    stored.wait(0);
    stored.received.drain(..).map(|it| (it.number, it.is_redelivered)).collect()
}

#[test]
fn a_new_leader_repeats_only_what_a_named_consumer_has_returned() {
    let mut stored = partition(true);
    stored
        .publish((0..12).map(|number| Numbered::new(number).with_text("x-stream-filter-value", number % 2)));
    let odd = StreamConsumer { filter: [b"1".to_vec()].into(), ..named() };
    stored.consume(1, 4, Some(odd.clone()));
    stored.wait(0);
    // Of 1, 3, 5 and 7, the client keeps 3. Its commit of 1, its requeue of 7 and the delivery of 9 are in flight.
    let held = stored.received.clone();
    stored.ack(held[2]);
    stored.change_leader();
    stored.apply(QueueCommand::RecoverDeliveries(1, vec![(1, 1)]));
    let part =
        CommitPart { settlements: vec![settling(held[0], Settlement::Ack, true)], ..CommitPart::default() };
    let reserved = stored.reserve(part, Forwards::default()).unwrap();
    stored.finish_commit(reserved);
    let stream = Some(Box::new(StreamConsumer { start: StreamStart::Offset(8), ..odd }));
    stored.apply(QueueCommand::Consume(ConsumerSpec {
        stream,
        was_active: true,
        delivered: 4,
        ..consumer(1, 3)
    }));
    stored.apply(QueueCommand::RecoverDeliveries(1, vec![(3, 1)]));
    stored.apply(QueueCommand::DeliveriesRecovered);
    assert_eq!(flags(&mut stored), [(7, true), (9, false)]);
}

#[test]
fn the_next_consumer_of_a_name_gets_repeated_messages_as_redelivered() {
    for is_cancelled in [false, true] {
        let mut stored = stream(None, None);
        stored.publish((0..2).map(Numbered::new));
        stored.consume(1, 1, Some(named()));
        assert_eq!(flags(&mut stored), [(0, false)]);
        if is_cancelled {
            stored.apply(QueueCommand::Cancel(1));
            stored.apply(QueueCommand::Settle(Settlement::Requeue, 1, vec![(0, 1)]));
        }
        stored.undergo(Incident::Crash);
        stored.publish([Numbered::new(2)]);
        stored.consume(2, 9, Some(named()));
        assert_eq!(flags(&mut stored), [(0, true), (1, !is_cancelled), (2, false)]);
    }
}
