//! Dead letters for a shard that is full.

use std::task::{Context, Waker};

use super::*;
use crate::base::barrier::Held;

/// The target is in the same shard as the source. A full shard must not wait for itself.
#[test]
fn dead_letters_stay_in_their_queue_while_the_target_is_full() {
    const COUNT: u64 = 128;
    let (mut test, target) = TestShard::new();
    let source = test.add_source("source");
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    let due_at_ms = NOW_MS + 1000;
    for _ in 0..COUNT {
        test.enqueue(source, MIB / 4, due_at_ms);
        test.round(NOW_MS);
        test.write();
    }
    let mut most = 0;
    for _ in 0..200 {
        test.round(due_at_ms);
        most = most.max(test.hot_bytes());
    }
    assert!(most < 16 * MIB, "{most} bytes are in memory");
    assert!(test.shard.next_round_ms(due_at_ms).is_none_or(|at_ms| at_ms > due_at_ms), "it waits");
    for _ in 0..1000 {
        test.write();
        test.round(due_at_ms);
    }
    assert_eq!((test.counts(target), test.counts(source)), ((COUNT, 0), (0, 0)));
}

#[test]
fn a_shard_sleeps_until_its_dead_letters_can_leave() {
    let blockers: [fn(&Shard, bool); 3] = [
        |shard, is_on| shard.core.shared.barrier.set(if is_on { Held::Transfers } else { Held::Nothing }),
        |shard, is_on| match is_on {
            true => shard.core.mailbox.push_counted(ShardInput::LogSynced(0), 2 * MIB),
            false => shard.core.mailbox.take(&mut Vec::new()),
        },
        |shard, is_on| {
            shard.core.shared.resources.disk_budget.set_own_room(if is_on { 0 } else { u64::MAX }, u64::MAX);
            shard.core.shared.resources.checked.raise();
        },
    ];
    for set_blocker in blockers {
        let (mut test, _) = TestShard::new();
        test.shard.set_lease(LEADERSHIP, u64::MAX);
        let (source, due_at_ms) = (test.add_source("source"), NOW_MS + 1000);
        test.enqueue(source, MIB / 4, due_at_ms);
        set_blocker(&test.shard, true);
        test.shard.apply(source, QueueCommand::Tick, due_at_ms);
        test.shard.finish_round(due_at_ms);
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(test.shard.transfers.is_busy() && test.shard.poll_blockers(cx).is_pending());
        assert_eq!(test.shard.transfers_due_ms(), None, "it needs no timer");
        set_blocker(&test.shard, false);
        assert!(test.shard.poll_blockers(cx).is_ready());
        test.round(due_at_ms);
        assert!(!test.shard.transfers.has_paused_sources());
    }
}

#[test]
fn queue_with_few_dead_letters_does_not_wait_for_one_with_many() {
    let (mut test, _) = TestShard::new();
    let (few, many) = (test.add_source("few"), test.add_source("many"));
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    let due_at_ms = NOW_MS + 1000;
    for (id, length) in [(few, 1), (many, MIB / 4)] {
        test.enqueue(id, length, due_at_ms);
        test.enqueue(id, 1, due_at_ms + 1);
    }
    test.shard.core.mailbox.set_paused(true);
    for now_ms in [due_at_ms, due_at_ms + 1] {
        // The dead letters of both queues are in one batch.
        test.shard.apply(few, QueueCommand::Tick, now_ms);
        test.shard.apply(many, QueueCommand::Tick, now_ms);
        test.shard.finish_round(now_ms);
    }
    assert_eq!((test.counts(few), test.counts(many)), ((0, 2), (1, 1)));
}

#[test]
fn a_dead_letter_for_many_queues_waits_for_room_in_their_shard() {
    let (mut test, _) = TestShard::new();
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    let sources: Vec<_> = (0..20).map(|at| test.add_source_to(&format!("s{at}"), "amq.fanout")).collect();
    for at in 0..sources.len() {
        let bind = topology::Command::Bind {
            vhost: "/".to_owned(),
            source: "amq.fanout".to_owned(),
            destination: topology::Destination::Queue(format!("s{at}")),
            routing_key: String::new(),
            arguments: Default::default(),
            owner: 1,
        };
        test.shard.core.shared.change_topology(|it| it.apply(bind)).unwrap();
    }
    let due_at_ms = NOW_MS + 1000;
    test.enqueue(sources[0], 1, due_at_ms);
    test.shard.core.mailbox.set_paused(true);
    test.shard.apply(sources[0], QueueCommand::Tick, due_at_ms);
    test.shard.finish_round(due_at_ms);
    let mut inputs = Vec::new();
    test.shard.core.mailbox.take(&mut inputs);
    assert!(inputs.is_empty(), "{} copies were sent to a full shard", inputs.len());
    test.shard.core.mailbox.set_paused(false);
    (0..10).for_each(|_| test.round(due_at_ms));
    assert_eq!(sources[1..].iter().filter(|id| test.counts(**id) == (1, 0)).count(), 19);
}

#[test]
fn queues_with_many_dead_letters_take_turns() {
    let (mut test, _) = TestShard::new();
    let (many, few) = (test.add_source("many"), test.add_source("few"));
    test.shard.set_lease(LEADERSHIP, u64::MAX);
    let due_at_ms = NOW_MS + 1000;
    (0..30).for_each(|_| test.enqueue(many, MIB / 10, due_at_ms));
    test.enqueue(few, 1, due_at_ms);
    test.round(due_at_ms);
    let mut inputs = Vec::new();
    test.shard.core.mailbox.take(&mut inputs);
    let mut lengths = Vec::new();
    for input in inputs {
        let ShardInput::Request(_, QueueRequest::Publish { batch, .. }, _) = input else {
            panic!("{input:?}")
        };
        let mut records = &batch.records[..];
        while let Some((message, length)) = warren_broker::batch::read(records) {
            lengths.push(message.body.len());
            records = &records[length..];
        }
    }
    assert!(lengths.contains(&1) && lengths.iter().sum::<usize>() < 2 * MIB, "{lengths:?} in one round");
    assert_eq!(test.shard.next_round_ms(due_at_ms), Some(due_at_ms), "the next round follows at once");
}
