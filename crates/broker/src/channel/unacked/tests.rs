//! Tests of unacknowledged deliveries.

use super::Settlement::{Ack, Fail, Reject, Requeue};
use super::*;

fn source_of(consumer: ConsumerId) -> DeliverySource {
    let target = TargetQueue {
        id: QueueId(1),
        shard: 0,
        durable: true,
        drops_duplicates: false,
        is_best_effort: false,
    };
    DeliverySource { target, consumer, timeout_ms: None, is_named: false }
}

fn unacked(count: u64) -> Unacked {
    let mut unacked = Unacked::default();
    let source = unacked.source(source_of(7));
    for seq in 0..count {
        assert_eq!(unacked.deliver(source, 100 + seq), seq + 1);
    }
    unacked
}

fn ranges(unacked: &mut Unacked) -> Vec<(Settlement, Vec<SeqRange>)> {
    unacked.commit().into_iter().map(|settled| (settled.settlement, settled.ranges)).collect()
}

#[test]
fn multiple_settles_all_deliveries_up_to_the_tag() {
    let mut unacked = unacked(5);
    assert_eq!(unacked.settle(2, false, Ack), Some(1));
    assert_eq!(unacked.settle(3, true, Requeue), Some(2));
    assert_eq!(ranges(&mut unacked), [(Ack, vec![(101, 1)]), (Requeue, vec![(100, 1), (102, 1)])]);
    assert_eq!(unacked.count(), 2);
}

#[test]
fn only_deliveries_before_the_return_prevent_a_commit() {
    let mut unacked = unacked(2);
    let other = unacked.source(source_of(8));
    let of_other = unacked.deliver(other, 102);
    unacked.settle_in_transaction(1, false, Ack);
    unacked.mark_returned(QueueId(1), 7);
    let same = unacked.source(source_of(7));
    let repeated = unacked.deliver(same, 100);
    for (tag, is_refused) in [(1, true), (2, true), (of_other, false), (repeated, false)] {
        unacked.rollback();
        assert_eq!(unacked.settle_in_transaction(tag, false, Ack), Some(1));
        assert_eq!(unacked.returned_queue().is_some(), is_refused, "tag {tag}");
    }
}

#[test]
fn settled_tags_are_unknown() {
    let mut unacked = unacked(2);
    assert_eq!(unacked.settle(2, false, Ack), Some(1));
    for (tag, multiple) in [(2, false), (2, true), (3, false), (0, false)] {
        assert_eq!(unacked.settle(tag, multiple, Ack), None, "tag {tag}");
    }
    assert_eq!(unacked.settle(0, true, Ack), Some(1));
    assert_eq!(unacked.settle(0, true, Ack), Some(0));
}

#[test]
fn timeouts_depend_on_the_source() {
    let mut unacked = Unacked::default();
    let (short, long) = (unacked.source(source_of(1)), unacked.source(source_of(2)));
    let limits_ms = [1000, 5000];
    assert_eq!(unacked.check_timeouts(0, &limits_ms), None);
    // Only the lower bits of the time are stored, so ticks can wrap around.
    let start_ms = (1 << 32) * TICK_MS - 500;
    for (source, after_ms) in [(long, 0), (short, 400), (long, 600)] {
        unacked.set_time(start_ms + after_ms);
        unacked.deliver(source, after_ms);
    }
    let check = |unacked: &Unacked, after_ms| unacked.check_timeouts(start_ms + after_ms, &limits_ms);
    assert_eq!(check(&unacked, 600), Some(AckTimeout::NextCheckIn(410)));
    assert_eq!(check(&unacked, 1100), Some(AckTimeout::NextCheckIn(310)));
    assert_eq!(check(&unacked, 1400), Some(AckTimeout::NextCheckIn(10)));
    assert_eq!(check(&unacked, 1410), Some(AckTimeout::Exceeded(source_of(1))));
    assert_eq!(unacked.settle(2, false, Ack), Some(1));
    assert_eq!(check(&unacked, 1610), Some(AckTimeout::NextCheckIn(3400)));
    assert_eq!(check(&unacked, 5010), Some(AckTimeout::Exceeded(source_of(2))));
    assert_eq!(
        unacked.check_timeouts(start_ms + 9000, &[u64::MAX; 2]),
        Some(AckTimeout::NextCheckIn(u64::MAX - 8990))
    );
}

#[test]
fn late_acknowledgements_of_requeued_deliveries_are_ignored() {
    let mut unacked = unacked(4);
    let other = unacked.source(source_of(8));
    assert_eq!(unacked.deliver(other, 300), 5);
    assert_eq!(unacked.settle(2, false, Ack), Some(1));
    for freed in [4, 0] {
        unacked.requeue_from(source_of(7), Settlement::Release);
        assert_eq!(unacked.take_freed_places(), freed);
    }
    assert_eq!(
        ranges(&mut unacked),
        [(Ack, vec![(101, 1)]), (Settlement::Release, vec![(100, 1), (102, 2)])]
    );
    assert_eq!(unacked.count(), 1);
    assert!(unacked.check_timeouts(u64::MAX / 2, &[0, u64::MAX]).is_some());
    assert_eq!(unacked.settle(3, false, Ack), Some(0));
    assert_eq!(unacked.settle(3, false, Ack), None, "once");
    assert_eq!(unacked.settle(5, true, Reject), Some(1));
    assert_eq!(ranges(&mut unacked), [(Reject, vec![(300, 1)])]);
    assert_eq!((unacked.count(), unacked.timed_out), (0, 0));
    unacked.settle_all(Requeue);
    assert_eq!(unacked.take_freed_places(), 1);
}

#[test]
fn transactional_settlements_take_effect_at_the_commit() {
    let mut unacked = unacked(4);
    assert_eq!(unacked.settle_in_transaction(2, false, Reject), Some(1));
    assert_eq!(unacked.settle_in_transaction(3, true, Ack), Some(2));
    assert_eq!((unacked.count(), unacked.has_settled()), (1, false));
    for tag in 1..=3 {
        assert_eq!(unacked.settle_in_transaction(tag, false, Ack), None, "tag {tag}");
    }
    assert_eq!(unacked.take_freed_places(), 0);
    assert_eq!(ranges(&mut unacked), [(Reject, vec![(101, 1)]), (Ack, vec![(100, 1), (102, 1)])]);
    assert_eq!((unacked.take_freed_places(), unacked.commit()), (3, vec![]));
}

#[test]
fn a_rollback_restores_deliveries_in_order() {
    let mut unacked = unacked(6);
    assert_eq!(unacked.settle(3, false, Ack), Some(1));
    unacked.take_settled();
    assert_eq!(unacked.settle_in_transaction(5, false, Ack), Some(1));
    assert_eq!(unacked.settle_in_transaction(2, true, Reject), Some(2));
    unacked.rollback();
    assert_eq!((unacked.count(), unacked.commit()), (5, vec![]));
    assert_eq!(unacked.settle(3, false, Ack), None, "settled outside the transaction");
    assert_eq!(unacked.settle(6, true, Ack), Some(5));
    assert_eq!(ranges(&mut unacked), [(Ack, vec![(100, 2), (103, 3)])]);
}

#[test]
fn deliveries_outside_the_prefetch_free_no_place() {
    let mut unacked = unacked(2);
    let basic_get = unacked.source(source_of(0));
    assert_eq!(unacked.deliver_outside_prefetch(basic_get, 200), 3);
    assert_eq!(unacked.settle(3, false, Ack), Some(1));
    assert_eq!(unacked.take_freed_places(), 0);
    assert_eq!(unacked.take_settled().next().unwrap().source, source_of(0));
    assert_eq!(unacked.settle(0, true, Ack), Some(2));
    assert_eq!(unacked.take_freed_places(), 2);
}

#[test]
fn unused_sources_are_removed() {
    let mut unacked = unacked(1);
    let basic_get = unacked.source(source_of(0));
    assert_eq!(unacked.deliver_outside_prefetch(basic_get, 200), 2);
    assert_eq!(unacked.settle_in_transaction(2, false, Reject), Some(1));
    for consumer in 100..100_100 {
        let source = unacked.source(source_of(consumer));
        let tag = unacked.deliver(source, consumer);
        assert_eq!(unacked.settle(tag, false, Ack), Some(1));
        assert_eq!(unacked.take_settled().next().unwrap().source, source_of(consumer));
        assert!(unacked.sources().len() <= SOURCES_BEFORE_CLEANUP, "{} sources", unacked.sources().len());
    }
    assert_eq!(unacked.take_freed_places(), 100_000);
    assert_eq!(unacked.commit()[0].source, source_of(0));
    assert_eq!(unacked.settle(1, false, Ack), Some(1));
    let source = unacked.take_settled().next().unwrap().source;
    assert_eq!((source, unacked.take_freed_places()), (source_of(7), 1));
}

#[test]
fn deliveries_are_requeued_to_their_own_source() {
    let mut unacked = Unacked::default();
    for consumer in 1..=1000 {
        let source = unacked.source(source_of(consumer));
        assert_eq!(unacked.deliver(source, consumer), consumer);
        if consumer % 2 == 0 {
            assert_eq!(unacked.settle(consumer, false, Ack), Some(1));
        }
    }
    unacked.take_settled();
    assert!(unacked.sources().len() < 1000);
    unacked.settle_all(Requeue);
    let settled = Vec::from_iter(unacked.take_settled());
    assert_eq!(settled.len(), 500);
    for SettledDeliveries { source, ranges, .. } in settled {
        assert_eq!(ranges, [(source.consumer, 1)]);
    }
}

#[test]
fn sources_stay_while_a_transaction_needs_them() {
    let mut unacked = unacked(1);
    assert_eq!(unacked.settle_in_transaction(1, false, Ack), Some(1));
    assert!(unacked.take_settled().next().is_none());
    assert_eq!(unacked.commit()[0].ranges, [(100, 1)]);
}

#[test]
fn closing_a_channel_requeues_uncommitted_settlements() {
    let mut unacked = unacked(3);
    assert_eq!(unacked.settle_in_transaction(2, false, Ack), Some(1));
    unacked.release_all(Fail);
    assert_eq!(ranges(&mut unacked), [(Fail, vec![(100, 3)])]);
}

#[test]
fn one_old_delivery_does_not_keep_later_ones_in_memory() {
    let mut unacked = unacked(100_000);
    for tag in 2..=100_000 {
        assert_eq!(unacked.settle(tag, false, Ack), Some(1));
    }
    assert!(unacked.entries.len() < 2000, "{} entries for one delivery", unacked.entries.len());
    assert_eq!(unacked.settle(1, false, Ack), Some(1));
}
