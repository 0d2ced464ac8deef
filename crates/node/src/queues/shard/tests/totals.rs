//! The running totals of a shard.

use super::*;
use crate::base::statistics::queues::Observer;

/// Returns the number of queues that the observer gets, and the total of ready messages.
fn observe(test: &mut TestShard, observer: Observer) -> (usize, u64) {
    let (shard, mut count) = (&mut test.shard, 0);
    loop {
        let changes =
            shard.core.totals.take_changes(observer, false, &mut shard.core.slots, &shard.core.shared.clock);
        count += changes.changed.len();
        if let Some(totals) = changes.totals {
            return (count, totals.groups.iter().map(|(.., sums)| sums.ready).sum());
        }
    }
}

#[test]
fn each_observer_reads_only_the_queues_that_have_changed() {
    let (mut test, _) = TestShard::new();
    let ids: Vec<_> = (0..999).map(|number| test.add_source(&number.to_string())).collect();
    ids.iter().for_each(|id| test.enqueue(*id, 10, u64::MAX));
    assert_eq!(observe(&mut test, Observer::Sampler), (1000, 999));
    assert_eq!(observe(&mut test, Observer::Sampler), (0, 999));
    test.enqueue(ids[0], 10, u64::MAX);
    for id in &ids[1..4] {
        let delete = QueueRequest::Delete(DeleteCondition::default());
        test.shard.handle(ShardInput::Request(*id, delete, ReplyTo::None), NOW_MS);
    }
    assert_eq!(observe(&mut test, Observer::Totals), (0, 997));
    assert_eq!(observe(&mut test, Observer::Sampler), (1, 997));
    assert_eq!(observe(&mut test, Observer::Findings), (997, 997));
}

#[test]
fn the_lists_do_not_grow_although_no_request_asks_for_the_totals() {
    let (mut test, id) = TestShard::new();
    for _ in 0..100 {
        test.enqueue(id, 10, u64::MAX);
        observe(&mut test, Observer::Sampler);
    }
    assert!(test.shard.core.totals.listed() <= Observer::COUNT);
}
