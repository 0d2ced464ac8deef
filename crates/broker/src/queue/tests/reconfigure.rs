//! Changes of options at runtime, and work that takes several steps.

use super::test_queue::{ExpectedState, TestQueue};
use super::{Options, bodies, dead_lettering_queue, default_queue, test_queue};
use crate::arguments::Overflow;
use crate::queue::command::MESSAGES_PER_STEP;
use crate::queue::expiry::dead_letters::DEAD_LETTERS_IN_FLIGHT_MAX;
use crate::queue::{
    BacklogLimits, DeathReason, Effect, GetReply, Operation, OperationResult, QueueCommand, Settlement,
};

impl TestQueue {
    /// Sends ticks until the queue needs no more. Returns their number.
    fn tick_until_idle(&mut self) -> usize {
        let mut ticks = 0;
        while self.queue.next_due_at_ms().is_some_and(|due_at_ms| due_at_ms <= self.now_ms) {
            assert!(ticks < 10_000, "the queue never becomes idle");
            self.apply(QueueCommand::Tick);
            ticks += 1;
        }
        ticks
    }

    fn publish_many(&mut self, count: u64) {
        for _ in 0..count {
            self.publish_bodies(&[7]);
        }
    }
}

fn length_limit(max: u64) -> Options {
    Options::default().with(|it| it.max_length = Some(max))
}

fn bytes_limit(max: u64) -> Options {
    Options::default().with(|it| it.max_length_bytes = Some(max))
}

#[test]
fn a_lower_limit_drops_the_oldest_in_steps() {
    let mut queue = default_queue();
    queue.publish_many(10 * MESSAGES_PER_STEP);
    queue.change(length_limit(3));
    assert_eq!(queue.seqs(ExpectedState::Ready).len() as u64, 9 * MESSAGES_PER_STEP, "only one step may run");
    assert!(queue.tick_until_idle() >= 8);
    let end = 10 * MESSAGES_PER_STEP;
    assert_eq!(queue.seqs(ExpectedState::Ready), [end - 3, end - 2, end - 1]);
    queue.publish_bodies(&[1]);
    assert_eq!(queue.seqs(ExpectedState::Ready).len(), 3, "the limit must now be enforced at once");
}

#[test]
fn publishers_cannot_outpace_a_lower_limit() {
    let mut queue = default_queue();
    queue.publish_many(4 * MESSAGES_PER_STEP);
    queue.change(length_limit(1));
    for _ in 0..4 {
        queue.publish_bodies(&[8; 20]);
    }
    assert_eq!((queue.seqs(ExpectedState::Ready).len(), queue.tick_until_idle()), (1, 0));
}

#[test]
fn a_queue_can_grow_after_its_limit_was_removed() {
    let mut queue = test_queue(length_limit(2));
    queue.publish_bodies(&[1, 2, 3]);
    queue.change(Options::default());
    queue.publish_bodies(&[4, 5]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [1, 2, 3, 4]);
    queue.change(length_limit(2).with(|it| it.overflow = Overflow::RejectPublish));
    queue.publish_bodies(&[6]);
    assert_eq!(
        (queue.seqs(ExpectedState::Ready).len(), queue.rejected.len()),
        (4, 1),
        "existing messages must stay"
    );
}

#[test]
fn a_new_limit_of_bytes_counts_existing_messages() {
    let mut queue = default_queue();
    queue.publish_many(5 * MESSAGES_PER_STEP);
    queue.consume(1, |spec| spec.prefetch = 10);
    queue.change(bytes_limit(5 * MESSAGES_PER_STEP - 12));
    assert!(queue.tick_until_idle() >= 4);
    assert_eq!(queue.ready_usage(), (5 * MESSAGES_PER_STEP - 12, 5 * MESSAGES_PER_STEP - 12));
    queue.settle(Settlement::Requeue, 1, &[0]);
    assert_eq!(queue.ready_usage().1, 5 * MESSAGES_PER_STEP - 12, "the message must be delivered again");
}

#[test]
fn only_messages_that_can_stay_are_loaded_and_counted() {
    let mut queue = default_queue();
    queue.publish_segments(&[1, 2, 3, 4, 5, 6, 7, 8]);
    queue.spill(usize::MAX);
    queue.finish_writes(usize::MAX);
    let cold = queue.queue.core.states.store.segments().filter(|segment| !segment.is_hot()).count();
    assert!(cold >= 4, "{cold}");
    queue.change(bytes_limit(2 * 17 * 1024));
    let mut loaded = 0;
    while queue.load_chunk() {
        loaded += 1;
        queue.tick_until_idle();
    }
    assert_eq!(queue.ready_usage(), (2, 2 * 17 * 1024));
    assert!(loaded <= 3, "{loaded} chunks were loaded");
}

#[test]
fn counted_body_lengths_are_saved() {
    let mut queue = test_queue(Options { durable: true, ..Options::default() });
    queue.publish_segments(&[1, 2, 3, 4, 5, 6, 7, 8]);
    queue.spill(usize::MAX);
    queue.finish_writes(usize::MAX);
    queue.change(Options { durable: true, ..bytes_limit(1 << 40) });
    while queue.load_chunk() {
        queue.tick_until_idle();
    }
    assert!(!queue.queue.core.is_enforcing_limits);
    queue.checkpoint(0);
    assert!(queue.queue.core.states.chunks_without_lengths().is_empty());
    for write in queue.cold.values() {
        let segment = super::super::store::Segment::restore(write.first, &write.descriptor).unwrap();
        assert!(segment.knows_body_lengths());
    }
}

#[test]
fn many_messages_expire_in_steps_and_none_is_delivered() {
    let mut queue = default_queue();
    for _ in 0..5 * MESSAGES_PER_STEP {
        queue.publish_expiring(7, 100);
    }
    queue.publish_bodies(&[9]);
    queue.now_ms += 100;
    queue.consume(1, |_| {});
    assert!(queue.take_delivered().is_empty(), "the messages before it are overdue");
    assert!(queue.tick_until_idle() >= 2);
    assert_eq!(bodies(&queue.take_delivered()), [9], "only the last message must be delivered");
}

#[test]
fn get_waits_until_overdue_messages_have_expired() {
    let mut queue = default_queue();
    for _ in 0..3 * MESSAGES_PER_STEP {
        queue.publish_expiring(7, 100);
    }
    queue.now_ms += 100;
    queue.apply(QueueCommand::Get { no_ack: false });
    assert!(queue.get_replies.is_empty());
    queue.tick_until_idle();
    assert_eq!(queue.get_replies, [GetReply::Empty]);
}

#[test]
fn a_shorter_ttl_applies_to_existing_messages() {
    let mut queue = default_queue();
    queue.publish_many(3 * MESSAGES_PER_STEP);
    queue.advance(50);
    queue.publish_bodies(&[1]);
    queue.change(Options::default().with(|it| it.message_ttl_ms = Some(40)));
    queue.tick_until_idle();
    assert_eq!(queue.seqs(ExpectedState::Ready), [3 * MESSAGES_PER_STEP]);
    queue.change(Options::default());
    queue.advance(1000);
    assert_eq!(queue.seqs(ExpectedState::Ready).len(), 1, "nothing may expire without a time to live");
}

#[test]
fn the_number_of_dead_letters_in_flight_is_limited() {
    let mut queue = dead_lettering_queue();
    queue.publish_many(200);
    queue.change(Options { dead_letters: true, ..length_limit(0) });
    queue.tick_until_idle();
    let in_flight = queue.dead_letters.len();
    assert!(in_flight < 100, "{in_flight} dead letters in flight");
    while !queue.dead_letters.is_empty() {
        queue.complete_dead_letters(1);
        queue.tick_until_idle();
    }
    assert_eq!(queue.queue.core.states.store.alive(), 0);
}

#[test]
fn messages_above_a_limit_stay_while_many_dead_letters_are_in_flight() {
    let in_flight_max = DEAD_LETTERS_IN_FLIGHT_MAX as u64;
    let mut queue = test_queue(Options { dead_letters: true, ..length_limit(1) });
    queue.publish_many(1 + in_flight_max);
    assert_eq!((queue.seqs(ExpectedState::Ready).len(), queue.queue.is_outpaced()), (1, false));
    queue.publish_many(in_flight_max);
    assert_eq!(queue.dead_letters.len() as u64, in_flight_max);
    assert!(queue.queue.is_outpaced(), "publishers must wait");
    let mut dead_lettered = Vec::new();
    while let Some((seq, reason)) = queue.dead_letters.first().copied() {
        dead_lettered.push(seq);
        assert_eq!(reason, DeathReason::MaxLength);
        queue.complete_dead_letters(1);
        queue.tick_until_idle();
        let excess = queue.seqs(ExpectedState::Ready).len() - 1;
        assert_eq!(queue.queue.is_outpaced(), excess > 0);
    }
    assert_eq!(dead_lettered, (0..2 * in_flight_max).collect::<Vec<_>>(), "all but the last, in order");
}

#[test]
fn a_new_dead_letter_exchange_applies_to_later_events() {
    let mut queue = test_queue(length_limit(1));
    queue.publish_bodies(&[1, 2]);
    queue.change(Options { dead_letters: true, ..length_limit(1) });
    queue.publish_bodies(&[3]);
    assert_eq!(queue.dead_letters, [(1, DeathReason::MaxLength)]);
    queue.change(length_limit(1));
    queue.publish_bodies(&[4]);
    assert_eq!(queue.dead_letters.len(), 1);
}

#[test]
fn the_time_without_use_starts_with_the_change() {
    let mut queue = default_queue();
    queue.advance(1000);
    queue.change(Options::default().with(|it| it.expires_ms = Some(100)));
    queue.advance(99);
    assert!(queue.end_effects.is_empty());
    queue.advance(1);
    assert_eq!(queue.end_effects, [Effect::QueueExpired]);
}

#[test]
fn a_new_delivery_limit_counts_earlier_requeues() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1]);
    queue.consume(1, |_| {});
    queue.settle(Settlement::Requeue, 1, &[0]);
    queue.change(Options::default().with(|it| it.delivery_limit = Some(1)));
    queue.settle(Settlement::Requeue, 1, &[0]);
    queue.complete_dead_letters(1);
    assert_eq!(queue.queue.core.states.store.alive(), 0);
}

#[test]
fn a_paused_queue_delivers_nothing_until_it_is_resumed() {
    let mut queue = default_queue();
    queue.consume(1, |_| {});
    queue.publish_bodies(&[1]);
    assert_eq!(bodies(&queue.take_delivered()), [1]);
    queue.change(Options { paused: true, ..Options::default() });
    queue.publish_bodies(&[2, 3]);
    queue.settle(Settlement::Requeue, 1, &[0]);
    assert!(queue.take_delivered().is_empty());
    assert_eq!((queue.get(), queue.seqs(ExpectedState::Ready)), (GetReply::Empty, vec![0, 1, 2]));
    queue.change(Options::default());
    assert_eq!(bodies(&queue.take_delivered()), [1, 2, 3]);
}

proptest::proptest! {
    #[test]
    fn a_forecast_counts_the_messages_that_new_limits_remove(
        bursts in proptest::collection::vec((1..40_usize, 0..2000_usize), 1..8),
        (ttl_ms, max_length, max_bytes) in (0..100_u64, 0..150_u64, 0..150_000_u64),
        unacked in 0..3,
    ) {
        let mut queue = TestQueue::new(Options::default(), 1000);
        for (count, bytes) in bursts {
            let body = vec![0; 1 + bytes];
            queue.publish(&vec![test_queue::message(&body, queue.now_ms); count]);
            queue.advance(10);
        }
        (0..unacked).for_each(|_| drop(queue.get()));
        let options = Options::default().with(|it| {
            (it.message_ttl_ms, it.max_length, it.max_length_bytes) = (Some(ttl_ms), Some(max_length), Some(max_bytes));
        });
        let limits = BacklogLimits::tightened(&Options::default().settings, &options.settings);
        let operation = Operation::Forecast(limits);
        let result = queue.queue.operate(operation, Vec::new(), queue.now_ms, &|ms| ms, &mut Vec::new());
        let OperationResult::Forecast(forecast) = result else { panic!("{result:?}") };
        let mut actual = queue.queue;
        actual.apply(QueueCommand::SetOptions(Box::new(options)), queue.now_ms, &mut Vec::new());
        (0..10).for_each(|_| actual.apply(QueueCommand::Tick, queue.now_ms, &mut Vec::new()));
        assert_eq!(forecast.expired + forecast.dropped, forecast.messages - actual.core.states.store.alive());
    }
}
