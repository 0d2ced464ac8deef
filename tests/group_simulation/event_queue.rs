//! Future events, ordered by time, then by the order in which they were scheduled.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

#[derive(Debug)]
struct ScheduledEvent<E> {
    at_us: u64,
    number: u64,
    event: E,
}

impl<E> ScheduledEvent<E> {
    fn key(&self) -> (u64, u64) {
        (self.at_us, self.number)
    }
}

impl<E> PartialEq for ScheduledEvent<E> {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl<E> Eq for ScheduledEvent<E> {}

impl<E> PartialOrd for ScheduledEvent<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for ScheduledEvent<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

#[derive(Debug)]
pub(super) struct EventQueue<E> {
    scheduled: BinaryHeap<Reverse<ScheduledEvent<E>>>,
    number: u64,
}

impl<E> EventQueue<E> {
    pub(super) fn new() -> Self {
        Self { scheduled: BinaryHeap::new(), number: 0 }
    }

    pub(super) fn schedule(&mut self, at_us: u64, event: E) {
        self.number += 1;
        self.scheduled.push(Reverse(ScheduledEvent { at_us, number: self.number, event }));
    }

    pub(super) fn next(&mut self) -> Option<(u64, E)> {
        self.scheduled.pop().map(|Reverse(scheduled)| (scheduled.at_us, scheduled.event))
    }
}

#[test]
fn events_are_ordered_by_time_then_by_scheduling() {
    let mut events = EventQueue::new();
    for (at_us, event) in [(5, 'c'), (1, 'a'), (5, 'd'), (3, 'b')] {
        events.schedule(at_us, event);
    }
    let order: Vec<_> = std::iter::from_fn(|| events.next()).collect();
    assert_eq!(order, [(1, 'a'), (3, 'b'), (5, 'c'), (5, 'd')]);
}
