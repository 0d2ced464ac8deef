//! Waiting queues of exchanges.

use super::test_queue::{ExpectedState, TestQueue, message};
use super::{Options, test_queue};
use crate::batch::Message;
use crate::queue::DeathReason;
use crate::queue::expiry::dead_letters::DEAD_LETTERS_IN_FLIGHT_MAX;
use crate::role::QueueRole;

const ALL: usize = usize::MAX;

pub(super) fn waiting_queue() -> TestQueue {
    test_queue(Options { role: QueueRole::Delayed, durable: true, dead_letters: true, ..Options::default() })
}

fn numbers(queue: &TestQueue) -> Vec<u64> {
    queue.dead_letters.iter().map(|(seq, _)| *seq).collect()
}

#[test]
fn delayed_messages_leave_in_the_order_of_their_due_times() {
    let mut queue = waiting_queue();
    for (body, after_ms) in [(1, 300), (2, 100), (3, 200), (4, 100), (5, 1 << 40)] {
        queue.publish_expiring(body, after_ms);
    }
    queue.advance(99);
    assert!(queue.dead_letters.is_empty());
    queue.advance(1);
    assert_eq!(numbers(&queue), [1, 3]);
    queue.advance(200);
    assert_eq!(numbers(&queue), [1, 3, 2, 0]);
    assert!(queue.dead_letters.iter().all(|(_, reason)| *reason == DeathReason::Due));
    queue.complete_dead_letters(4);
    assert_eq!(queue.seqs(ExpectedState::Ready), [4]);
    assert_eq!(queue.queue.next_due_at_ms(), Some(1000 + (1 << 40)));
}

#[test]
fn the_number_of_messages_in_flight_is_limited() {
    let mut queue = waiting_queue();
    let due = Message { due_at_ms: Some(2000), ..message(&[7], 1000) };
    queue.publish(&vec![due; DEAD_LETTERS_IN_FLIGHT_MAX + 10]);
    queue.advance(1000);
    assert_eq!(
        (queue.dead_letters.len(), queue.queue.next_due_at_ms()),
        (DEAD_LETTERS_IN_FLIGHT_MAX, None),
        "the queue must wait for its targets"
    );
    queue.complete_dead_letters(1);
    let last = queue.dead_letters.last().map(|(seq, _)| *seq);
    assert_eq!(
        (queue.dead_letters.len(), last),
        (DEAD_LETTERS_IN_FLIGHT_MAX, Some(DEAD_LETTERS_IN_FLIGHT_MAX as u64))
    );
    queue.complete_dead_letters(ALL);
    queue.complete_dead_letters(ALL);
    assert_eq!(queue.queue.counts().ready, 0);
    assert!(queue.cold.is_empty());
}
