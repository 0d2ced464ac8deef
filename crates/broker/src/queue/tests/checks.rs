//! Invariants that must hold after every command.

use std::collections::BTreeMap;

use super::test_queue::{ExpectedState, TestQueue};
use crate::batch::body_length;
use crate::queue::ConsumerId;

impl TestQueue {
    pub(super) fn check(&mut self) {
        crate::queue::invariants::check(&self.queue.core.states);
        self.check_counts();
        self.check_states();
        self.check_requeues();
        self.check_sizes();
        self.check_order();
        self.check_prefetch();
    }

    fn check_counts(&self) {
        let states = &self.queue.core.states;
        let has_few_lanes = states.store.lanes().count() <= 3 || self.options.replicated;
        assert!(states.store.alive() > 0 || has_few_lanes, "empty lanes must be dropped");
        let limited = self.was_limited;
        // A message that was dropped while it was not in memory leaves its due time in the set.
        let is_dropped = |seq: u64| !states.store.is_alive(seq) || states.withheld().contains(&seq);
        let expires = |seq: u64| states.is_ready(seq) || limited && is_dropped(seq);
        assert!(states.due_times.all(expires), "only ready messages may have due times");
    }

    /// Compares every message with the model. Expired and dropped messages cause no effect, so their state is
    /// read from the queue.
    fn check_states(&mut self) {
        let (queue, dead_letters) = (&self.queue, self.options.dead_letters);
        let (mut left, mut dropped) = (Vec::new(), Vec::new());
        for (seq, expected) in &mut self.model {
            let state = if !queue.core.states.store.is_alive(*seq) {
                ExpectedState::Settled
            } else if queue.core.states.is_ready(*seq) {
                ExpectedState::Ready
            } else if let Some(due_at_ms) = queue.core.states.retries().due_at_ms(*seq) {
                ExpectedState::Delayed(due_at_ms)
            } else if queue.core.states.withheld().contains(seq) {
                ExpectedState::Withheld
            } else {
                ExpectedState::Unacked(0)
            };
            match (expected.state, state) {
                (ExpectedState::Unacked(_), ExpectedState::Unacked(_)) => {}
                (
                    ExpectedState::Delayed(due_at_ms),
                    ExpectedState::Ready | ExpectedState::Settled | ExpectedState::Withheld,
                ) => {
                    if due_at_ms > self.now_ms {
                        assert_ne!(state, ExpectedState::Ready, "message {seq} is ready too early");
                        dropped.push(*seq);
                    }
                    if state != ExpectedState::Ready {
                        left.push(*seq);
                        assert_eq!(state == ExpectedState::Withheld, dead_letters);
                    }
                    expected.state = state;
                }
                (ExpectedState::Ready, ExpectedState::Settled | ExpectedState::Withheld)
                    if expected.state != state =>
                {
                    let due_at_ms = expiry_of(expected, self.options.settings.message_ttl_ms);
                    if due_at_ms.is_none_or(|due_at_ms| due_at_ms > self.now_ms) {
                        dropped.push(*seq);
                    }
                    left.push(*seq);
                    assert_eq!(state == ExpectedState::Withheld, dead_letters);
                    expected.state = state;
                }
                (expected, state) => assert_eq!(expected, state, "message {seq}"),
            }
        }
        let alive =
            self.model.values().filter(|expected| expected.state != ExpectedState::Settled).count() as u64;
        assert_eq!(alive, queue.core.states.store.alive(), "the queue contains unknown messages");
        self.check_drops(&left, &dropped);
    }

    /// Sizes must be exact, unless messages of a segment were settled while it was not in memory.
    fn check_sizes(&self) {
        let mut segments = self.queue.core.states.store.segments();
        if segments.all(|segment| segment.accounting().0) {
            let alive = self.model.values().filter(|expected| expected.state != ExpectedState::Settled);
            let bytes: u64 = alive.map(|expected| u64::from(body_length(&expected.record))).sum();
            assert_eq!(self.queue.sizes().bytes, bytes);
        }
    }

    /// Requeue counts must be correct for all unsettled messages, including dead letters, and absent for
    /// settled ones.
    fn check_requeues(&self) {
        let mut counted = 0;
        for segment in self.queue.core.states.store.segments() {
            for seq in segment.alive_seqs() {
                let (expected, requeues) = (&self.model[&seq], segment.requeues(seq));
                let limit = self
                    .options
                    .settings
                    .delivery_limit
                    .filter(|_| !self.options.replicated)
                    .unwrap_or(u64::MAX);
                assert_eq!(
                    u64::from(requeues),
                    limit.min(expected.requeues.into()),
                    "requeue count of message {seq}"
                );
                counted += usize::from(requeues > 0);
            }
        }
        let bytes: usize =
            self.queue.core.states.store.segments().map(|segment| segment.accounting().1).sum();
        assert_eq!(bytes, counted * 32, "only requeued messages may use memory");
    }

    /// No ready message may precede a delivered one.
    fn check_order(&self) {
        let last = self.last_delivered.iter().max();
        let ready = self
            .model
            .iter()
            .find(|(_, expected)| expected.state == ExpectedState::Ready)
            .map(|(seq, _)| seq);
        if let (Some(last), Some(ready)) = (last, ready) {
            assert!(last < ready, "{last} was delivered before {ready}");
        }
    }

    fn check_prefetch(&self) {
        let mut unacked: BTreeMap<ConsumerId, u16> = BTreeMap::new();
        for expected in self.model.values() {
            if let ExpectedState::Unacked(consumer) = expected.state {
                *unacked.entry(consumer).or_default() += 1;
            }
        }
        for (id, spec) in &self.specs {
            let unacked = unacked.get(id).copied().unwrap_or(0);
            assert!(
                spec.prefetch == 0 || unacked <= spec.prefetch,
                "consumer {id} has {unacked} unacknowledged messages"
            );
        }
    }

    /// Asserts that nothing is overdue after the cold store has answered all requests.
    pub(super) fn check_nothing_overdue(&mut self) {
        for expected in self.model.values() {
            let due_at_ms = expiry_of(expected, self.options.settings.message_ttl_ms);
            assert!(
                expected.state != ExpectedState::Ready
                    || due_at_ms.is_none_or(|due_at_ms| due_at_ms > self.now_ms)
            );
        }
        let next = self.queue.next_due_at_ms();
        assert!(next.is_none_or(|due_at_ms| due_at_ms > self.now_ms), "{next:?} at {}", self.now_ms);
    }
}

pub(super) fn expiry_of(expected: &super::test_queue::ExpectedMessage, ttl_ms: Option<u64>) -> Option<u64> {
    let (message, _) = crate::batch::read(&expected.record).unwrap();
    let ttl = ttl_ms.map(|ttl_ms| message.enqueued_ms + ttl_ms + u64::from(ttl_ms > 0));
    [expected.due_at_ms, ttl].into_iter().flatten().min()
}
