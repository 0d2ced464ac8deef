//! Consumers with `x-partition-index`.

use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue};
use super::{Numbered, options};
use crate::broker::arguments::{Features, Partition, StreamConsumer, StreamSettings, StreamStart};
use crate::broker::queue::tests::test_queue::consumer;
use crate::broker::queue::{ConsumerSpec, Options, QueueCommand};

fn partition(is_stream: bool) -> StoredQueue {
    let features = Features { stream: is_stream.then(StreamSettings::default), ..Features::default() };
    StoredQueue::new(Options { single_active_consumer: !is_stream, replicated: true, ..options(features) })
}

/// The worker's connection and its consumer have the same ID.
fn worker(stored: &StoredQueue, id: u64, index: u16) -> ConsumerSpec {
    let reader = StreamConsumer {
        name: Some("group".to_owned()),
        start: StreamStart::Offset(0),
        filter: Default::default(),
        matches_unfiltered: false,
    };
    ConsumerSpec {
        partition: Some(Box::new(Partition { index, connection: id, tag: String::new() })),
        stream: stored.queue.options.is_stream().then(|| Box::new(reader)),
        ..consumer(id, 2)
    }
}

fn join(stored: &mut StoredQueue, id: u64, index: u16) {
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
        for (id, acks) in steps { if !workers.contains(&id) && stored.received.iter().any(|held| held.consumer == id) {
                // The ID of a cancelled consumer is not used again.
                continue;
            } else if workers.insert(id) {
                join(&mut stored, id, index);
            } else {
                workers.remove(&id);
                stored.apply(QueueCommand::Cancel(id));
            }
            let owner = workers.iter().nth(usize::from(index) % workers.len().max(1));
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
    for order in [[1, 2], [2, 1]] {
        let mut stored = partition(false);
        stored.publish((0..4).map(Numbered::new));
        (1..=2).for_each(|id| join(&mut stored, id, 1));
        let held = stored.received.clone();
        stored.undergo(Incident::Crash);
        stored.queue.begin_delivery_recovery();
        stored.queue.begin_consumer_recovery();
        for id in order {
            let spec = ConsumerSpec { is_recovered: true, was_active: true, ..worker(&stored, id, 1) };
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
