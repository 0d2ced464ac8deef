//! Consumers with `x-partition-index`.

use amq_protocol::types::{AMQPValue, FieldTable};
use proptest::prelude::*;

use super::stored_queue::StoredQueue;
use super::{Numbered, options};
use crate::arguments::{Features, Partition, StreamConsumer, StreamSettings, StreamStart};
use crate::queue::tests::test_queue::consumer;
use crate::queue::{ConsumerSpec, Options, QueueCommand};

pub(super) fn partition(is_stream: bool) -> StoredQueue {
    let features = Features { stream: is_stream.then(StreamSettings::default), ..Features::default() };
    StoredQueue::new(
        Options { replicated: true, ..options(features) }.with(|it| it.single_active_consumer = !is_stream),
    )
}

/// The worker's connection and its consumer have the same ID.
pub(super) fn worker(stored: &StoredQueue, id: u64, index: u16) -> ConsumerSpec {
    let reader = StreamConsumer {
        name: Some("group".to_owned()),
        start: StreamStart::Offset(0),
        filter: Default::default(),
        matches_unfiltered: false,
    };
    ConsumerSpec {
        partition: Some(Box::new(Partition { index, first_worker: 0, connection: id, tag: String::new() })),
        stream: stored.queue.core.options.is_stream().then(|| Box::new(reader)),
        ..consumer(id, 2)
    }
}

pub(super) fn join(stored: &mut StoredQueue, id: u64, index: u16) {
    stored.apply(QueueCommand::Consume(worker(stored, id, index)));
}

proptest! {
    /// Each step adds or removes a worker, and then acknowledges some deliveries.
    #[test]
    fn a_partition_moves_in_order_to_the_worker_at_its_position(
        (is_stream, index) in (any::<bool>(), 0..12u16),
        steps in prop::collection::vec((1..6u64, 0..4usize), 1..30),
    ) {
        let (mut stored, mut workers, mut acked) = (partition(is_stream), std::collections::BTreeSet::new(), Vec::new());
        stored.publish((0..200).map(Numbered::new));
        for (id, acks) in steps {
            if !workers.contains(&id) && stored.received.iter().any(|held| held.consumer == id) {
                // The ID of a cancelled consumer is not used again.
                continue;
            } else if workers.insert(id) {
                join(&mut stored, id, index);
            } else {
                workers.remove(&id);
                stored.apply(QueueCommand::Cancel(id));
            }
            let owner = workers.iter().nth(usize::from(index) % workers.len().max(1));
            // The owner has all that its prefetch allows, unless another worker still has messages.
            if owner.is_some_and(|owner| stored.received.iter().all(|held| held.consumer == *owner)) {
                prop_assert_eq!(stored.received.len(), 2);
            }
            let old: Vec<_> = stored.received.iter().map(|held| held.number).collect();
            for _ in 0..acks {
                acked.extend(stored.ack_next());
                prop_assert!(stored.received.iter().all(|held| held.consumer == stored.received[0].consumer));
                prop_assert!(stored.received.iter().all(|held| old.contains(&held.number) || Some(&held.consumer) == owner));
            }
        }
        acked.extend(stored.drain());
        join(&mut stored, 9, index);
        acked.extend(stored.drain());
        prop_assert!(acked.into_iter().eq(0..200));
    }
}

#[test]
fn a_new_leader_waits_for_the_deliveries_of_a_worker_that_has_lost_its_partition() {
    for (order, is_stream) in [([1, 2], false), ([2, 1], false), ([1, 2], true), ([2, 1], true)] {
        let mut stored = partition(is_stream);
        stored.publish((0..4).map(Numbered::new));
        stored.wait(0);
        (1..=2).for_each(|id| join(&mut stored, id, 1));
        let held = stored.received.clone();
        stored.change_leader();
        stored.queue.begin_consumer_recovery();
        for id in order {
            let delivered = held.iter().filter(|held| held.consumer == id).count() as u64;
            let mut spec =
                ConsumerSpec { is_recovered: true, was_active: true, delivered, ..worker(&stored, id, 1) };
            spec.stream.iter_mut().for_each(|it| it.start = StreamStart::Offset(2));
            stored.apply(QueueCommand::Consume(spec));
            let ranges = held.iter().filter(|held| held.consumer == id).map(|held| (held.seq, 1));
            stored.apply(QueueCommand::RecoverDeliveries(id, ranges.collect()));
        }
        stored.apply(QueueCommand::DeliveriesRecovered);
        stored.apply(QueueCommand::ConsumersRecovered);
        assert!(stored.received.is_empty());
        held.into_iter().for_each(|held| stored.ack(held));
        assert_eq!(
            stored.received.iter().map(|it| (it.consumer, it.number)).collect::<Vec<_>>(),
            [(2, 2), (2, 3)]
        );
    }
}

#[test]
fn small_topics_begin_at_different_workers() {
    let owner = |queue: &str, index| {
        let mut arguments = FieldTable::default();
        arguments.insert("x-partition-index".into(), AMQPValue::LongInt(index));
        let claims: Vec<_> = (0..6).filter_map(|id| Partition::read(&arguments, queue, id, "")).collect();
        Partition::choose(claims.iter().map(|claim| (claim.connection, 0, &**claim))).unwrap()
    };
    let mut first_partitions = [0; 6];
    for topic in 0..600 {
        let [first, second] = [0, 1].map(|index| owner(&format!("topic{topic}-0{index}"), index));
        assert_eq!(second, (first + 1) % 6);
        first_partitions[usize::try_from(first).unwrap()] += 1;
    }
    assert!(first_partitions.iter().all(|count| *count > 70), "{first_partitions:?}");
    let mut numbered = [0, 1, 2, 3, 4, 5].map(|topic| owner(&format!("topic{topic}-0"), 0));
    numbered.sort_unstable();
    assert_eq!(numbered, [0, 1, 2, 3, 4, 5]);
    assert_eq!([owner("north", 0), owner("south-7", 1)], [0, 1]);
}
