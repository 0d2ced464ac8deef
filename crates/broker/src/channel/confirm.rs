//! Tracks which publishes of a channel can be confirmed (RabbitMQ: Publisher Confirms).

use std::collections::VecDeque;

use bytes::Bytes;

use crate::queue::SeqRange;

/// Publishes of one channel from the first unconfirmed one.
///
/// Replies are sent in the order of the publish numbers, so that one `multiple` ack can cover many publishes. A
/// returned message has a reply of its own, because clients could not tell to which of several publishes it belongs.
#[derive(Debug)]
pub struct ConfirmTracker {
    /// Publish number of the first entry in `pending`.
    first_number: u64,
    pending: VecDeque<PendingPublish>,
    /// The returned messages among them, in the order of their publish numbers.
    returns: VecDeque<(u64, Return)>,
}

#[derive(Clone, Copy, Debug)]
struct PendingPublish {
    results_left: u32,
    /// Its queues, without those that are known to be deleted.
    queues: u32,
    is_mandatory: bool,
    is_rejected: bool,
}

/// A `basic.return` that waits for the turn of its confirm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Return {
    /// The reply text.
    pub text: &'static str,
    /// The message, see [`crate::batch`].
    pub record: Bytes,
}

/// A `basic.ack` or `basic.nack` for the publisher: the publish number and the `multiple` flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfirmReply {
    Ack(u64, bool),
    Nack(u64, bool),
}

impl Default for ConfirmTracker {
    fn default() -> Self {
        Self { first_number: 1, pending: VecDeque::new(), returns: VecDeque::new() }
    }
}

impl ConfirmTracker {
    /// Registers a publish that waits for this number of results, and returns its publish number. It is unroutable
    /// after `queues` calls of [`Self::lose_queue`].
    #[inline]
    pub fn publish(&mut self, results: usize, queues: usize, is_mandatory: bool) -> u64 {
        let [results_left, queues] = [results, queues].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        self.pending.push_back(PendingPublish { results_left, queues, is_mandatory, is_rejected: false });
        self.first_number + self.pending.len() as u64 - 1
    }

    #[inline]
    fn position(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first_number)?).ok()
    }

    /// Records the result of one queue for these publishes.
    pub fn complete(&mut self, ranges: &[SeqRange], accepted: bool) {
        for number in ranges.iter().flat_map(|(first, count)| *first..first + count) {
            if let Some(entry) = self.position(number).and_then(|at| self.pending.get_mut(at)) {
                entry.results_left = entry.results_left.saturating_sub(1);
                entry.is_rejected |= !accepted;
            }
        }
    }

    /// Notes that one queue of a publish was deleted before it had the message. Returns whether that was the last one.
    pub fn lose_queue(&mut self, number: u64) -> bool {
        let entry = self.position(number).and_then(|at| self.pending.get_mut(at));
        entry.filter(|entry| entry.queues > 0).is_some_and(|entry| {
            entry.queues -= 1;
            entry.queues == 0
        })
    }

    /// Whether a publish that has no reply yet has the flag `mandatory`.
    #[must_use]
    pub fn is_mandatory(&self, number: u64) -> bool {
        self.position(number).and_then(|at| self.pending.get(at)).is_some_and(|entry| entry.is_mandatory)
    }

    /// Keeps the return of a publish that has no reply yet, until [`Self::take_return`].
    pub fn hold_return(&mut self, number: u64, returned: Return) {
        debug_assert!(number >= self.first_number, "a return must precede its confirm");
        let at = self.returns.partition_point(|(earlier, _)| *earlier < number);
        self.returns.insert(at, (number, returned));
    }

    /// Takes the return that must directly precede the last result of [`Self::next_reply`], if it has one.
    #[inline]
    pub fn take_return(&mut self) -> Option<Return> {
        self.returns.front().filter(|(number, _)| *number < self.first_number)?;
        self.returns.pop_front().map(|(_, returned)| returned)
    }

    /// Takes all returns, when the channel closes.
    pub fn take_returns(&mut self) -> impl Iterator<Item = Return> {
        self.returns.drain(..).map(|(_, returned)| returned)
    }

    /// Returns the next reply that can be sent. [`Self::take_return`] must be called after each.
    #[inline]
    pub fn next_reply(&mut self) -> Option<ConfirmReply> {
        let rejected = self.pending.front().filter(|entry| entry.results_left == 0)?.is_rejected;
        let first = self.first_number;
        let end = self.returns.front().map_or(u64::MAX, |(returned, _)| (*returned).max(first + 1));
        while self.first_number < end
            && self
                .pending
                .front()
                .is_some_and(|entry| entry.results_left == 0 && entry.is_rejected == rejected)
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
        assert_eq!(
            [confirms.publish(1, 1, false), confirms.publish(2, 2, false), confirms.publish(0, 0, false)],
            [1, 2, 3]
        );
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
            assert_eq!(confirms.publish(1, 1, false), number);
        }
        confirms.complete(&[(2, 1)], false);
        confirms.complete(&[(1, 1), (3, 1)], true);
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Ack(1, false)));
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Nack(2, false)));
        assert_eq!(confirms.next_reply(), Some(ConfirmReply::Ack(3, false)));
    }

    #[test]
    fn a_return_has_a_confirm_of_its_own_in_its_turn() {
        let mut confirms = ConfirmTracker::default();
        let returned = |text| Return { text, record: Bytes::new() };
        for queues in [1, 1, 2, 0, 1, 1] {
            confirms.publish(queues, queues, true);
        }
        confirms.hold_return(4, returned("at once"));
        assert_eq!((confirms.next_reply(), confirms.take_return()), (None, None));
        assert_eq!([confirms.lose_queue(3), confirms.lose_queue(3)], [false, true]);
        confirms.hold_return(3, returned("later"));
        confirms.complete(&[(1, 3), (3, 1), (5, 2)], true);
        let replies = std::iter::from_fn(|| Some((confirms.next_reply()?, confirms.take_return())));
        let expected = [
            (ConfirmReply::Ack(2, true), None),
            (ConfirmReply::Ack(3, false), Some(returned("later"))),
            (ConfirmReply::Ack(4, false), Some(returned("at once"))),
            (ConfirmReply::Ack(6, true), None),
        ];
        assert_eq!(replies.collect::<Vec<_>>(), expected);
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
                let number = confirms.publish(*count, *count, false);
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
