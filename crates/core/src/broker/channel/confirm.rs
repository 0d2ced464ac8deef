//! Tracks which publishes of a channel can be confirmed (RabbitMQ: Publisher Confirms).

use std::collections::VecDeque;

use crate::broker::queue::SeqRange;

/// Publishes of one channel from the first unconfirmed one.
///
/// Replies are sent in the order of the publish numbers, so that one `multiple` ack can cover many publishes.
#[derive(Debug)]
pub struct ConfirmTracker {
    /// Publish number of the first entry in `pending`.
    first_number: u64,
    pending: VecDeque<PendingPublish>,
}

#[derive(Clone, Copy, Debug)]
struct PendingPublish {
    queues_left: u32,
    is_rejected: bool,
}

/// A `basic.ack` or `basic.nack` for the publisher: the publish number and the `multiple` flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfirmReply {
    Ack(u64, bool),
    Nack(u64, bool),
}

impl Default for ConfirmTracker {
    fn default() -> Self {
        Self { first_number: 1, pending: VecDeque::new() }
    }
}

impl ConfirmTracker {
    /// Registers a publish that was routed to this number of queues and returns its publish number.
    #[inline]
    pub fn publish(&mut self, queues: usize) -> u64 {
        let queues_left = u32::try_from(queues).unwrap_or(u32::MAX);
        self.pending.push_back(PendingPublish { queues_left, is_rejected: false });
        self.first_number + self.pending.len() as u64 - 1
    }

    /// Records the result of one queue for these publishes.
    pub fn complete(&mut self, ranges: &[SeqRange], accepted: bool) {
        for number in ranges.iter().flat_map(|(first, count)| *first..first + count) {
            let at = number.checked_sub(self.first_number).and_then(|at| usize::try_from(at).ok());
            if let Some(entry) = at.and_then(|at| self.pending.get_mut(at)) {
                entry.queues_left = entry.queues_left.saturating_sub(1);
                entry.is_rejected |= !accepted;
            }
        }
    }

    /// Returns the next reply that can be sent.
    #[inline]
    pub fn next_reply(&mut self) -> Option<ConfirmReply> {
        let rejected = self.pending.front().filter(|entry| entry.queues_left == 0)?.is_rejected;
        let first = self.first_number;
        while self
            .pending
            .front()
            .is_some_and(|entry| entry.queues_left == 0 && entry.is_rejected == rejected)
        {
            self.pending.pop_front();
            self.first_number += 1;
        }
        let last = self.first_number - 1;
        Some(if rejected {
            ConfirmReply::Nack(last, last > first)
        } else {
            ConfirmReply::Ack(last, last > first)
        })
    }

    /// Returns the highest number up to which all publishes have been answered.
    #[must_use]
    pub fn confirmed_up_to(&self) -> u64 {
        self.first_number - 1
    }

    #[must_use]
    pub fn pending_count(&self) -> u64 {
        self.pending.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn replies_are_ordered_and_combined() {
        let mut confirms = ConfirmTracker::default();
        assert_eq!([confirms.publish(1), confirms.publish(2), confirms.publish(0)], [1, 2, 3]);
        assert_eq!(confirms.next_reply(), None);
        confirms.complete(&[(2, 1)], true);
        confirms.complete(&[(1, 1)], true);
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Ack(1, false)));
        assert_eq!(confirms.next_reply(), None);
        confirms.complete(&[(2, 1)], true);
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Ack(3, true)));
        assert_eq!(confirms.next_reply(), None);
    }

    #[test]
    fn a_nack_is_not_covered_by_a_multiple_ack() {
        let mut confirms = ConfirmTracker::default();
        for number in 1..=3 {
            assert_eq!(confirms.publish(1), number);
        }
        confirms.complete(&[(2, 1)], false);
        confirms.complete(&[(1, 1), (3, 1)], true);
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Ack(1, false)));
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Nack(2, false)));
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Ack(3, false)));
    }

    proptest! {
        #[test]
        fn every_publish_is_answered_exactly_once(
            queues in prop::collection::vec(0usize..4, 1..50),
            seed in any::<u64>(),
        ) {
            let mut confirms = ConfirmTracker::default();
            let mut open: Vec<u64> = Vec::new();
            for count in &queues {
                let number = confirms.publish(*count);
                open.extend(std::iter::repeat_n(number, *count));
            }
            let mut answered = 0;
            let mut state = seed;
            loop {
                while let Some(answer) = confirms.next_reply() {
                    let (ConfirmReply::Ack(last, _) | ConfirmReply::Nack(last, _)) = answer;
                    prop_assert!(last > answered);
                    prop_assert!(open.iter().all(|number| *number > last), "a pending publish was confirmed");
                    answered = last;
                }
                if open.is_empty() {
                    break;
                }
                state = state.wrapping_mul(6364136223846793005).wrapping_add(1);
                let at = (state >> 33) as usize % open.len();
                let number = open.swap_remove(at);
                confirms.complete(&[(number, 1)], true);
            }
            prop_assert_eq!(answered, queues.len() as u64);
        }
    }
}
