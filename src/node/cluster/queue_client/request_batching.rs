//! Batches the requests of all queue clients in rounds.
//!
//! A round trip to a leader costs the same for one message as for a hundred: network transfer, a log entry
//! and a disk sync on each member. Requests that arrive during a round are therefore collected and sent
//! together when the round is complete. A request is sent immediately if no other is in flight, and rounds
//! have a short maximum duration.
//!
//! A request waits only for requests that are at least as urgent. Leaders delay the sync of records that no client
//! waits for, so a round of acknowledgements lasts several milliseconds. A publisher that waited for such rounds would
//! get each confirm ten times later as soon as its queue has a consumer.
//!
//! Publishers that send a stream without waiting for confirms are delayed a little longer, because rounds as
//! short as the disk latency would use most of the CPU. This does not apply to publishers that wait for
//! confirms, nor to bursts that follow a confirm.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::node::base::mailbox::Mailbox;
use crate::node::cluster::inputs::QueueClientInput;
use crate::node::cluster::queue_requests::QueueHome;
use crate::node::lock;

/// Maximum duration of a round. Limits the delay caused by a server that does not respond.
pub(crate) const ROUND_MS_MAX: u64 = 5;
/// Minimum time between two rounds for streams.
const STREAM_ROUND_MS_MIN: u64 = 2;
/// Minimum number of batches in a round that count as a stream.
const STREAM_BATCHES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Acknowledgements and credit outside of transactions, which have no result.
    Settlement,
    /// Messages whose sender does not wait for each result.
    Stream,
    /// A client may wait for the result.
    Awaited,
    /// Must not wait for other requests.
    Immediate,
}

/// Schedules the requests of a node's queue clients.
#[derive(Debug, Default)]
pub(crate) struct RequestBatching(Mutex<BatchingState>);

#[derive(Debug, Default)]
struct BatchingState {
    number: u64,
    started_at_us: u64,
    /// Homes with unanswered requests of this round, and the highest urgency among them.
    pending: BTreeMap<QueueHome, Urgency>,
    /// Queue clients that wait for the next round.
    waiting: Vec<Arc<Mailbox<QueueClientInput>>>,
    /// Stream batches since the start of the round, and the time of the last one.
    batches: u32,
    last_batch_us: u64,
    /// Whether a stream continued until the start of this round, or until the start of the previous one. If
    /// so, streams wait longer for the next round.
    is_stream: bool,
    was_stream: bool,
    /// The highest urgency of the requests that wait for the next round.
    waiting_urgency: Option<Urgency>,
}

/// Whether a queue client may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendPermit {
    Now,
    /// Wait for the end of the round with this number. Ask again at this time, Unix milliseconds, at the
    /// latest.
    WaitForRound(u64, u64),
}

impl SendPermit {
    pub(crate) fn retry_at_ms(self) -> Option<u64> {
        match self {
            Self::Now => None,
            Self::WaitForRound(_, retry_at_ms) => Some(retry_at_ms),
        }
    }
}

impl RequestBatching {
    /// Records a batch of a publisher that does not wait for each confirm. Times are Unix microseconds.
    pub(crate) fn record_stream_batch(&self, now_us: u64) {
        let mut state = lock(&self.0);
        state.batches += 1;
        state.last_batch_us = now_us;
    }

    /// Requests permission to send. `previous` is the result of the last call for the same requests.
    pub(crate) fn request_permit(
        &self,
        home: QueueHome,
        mailbox: &Arc<Mailbox<QueueClientInput>>,
        previous: Option<SendPermit>,
        urgency: Urgency,
        now_us: u64,
    ) -> SendPermit {
        let mut state = lock(&self.0);
        let has_started =
            matches!(previous, Some(SendPermit::WaitForRound(number, _)) if number < state.number);
        if !has_started {
            match state.blocked_until_ms(urgency, now_us) {
                Some(_) if urgency == Urgency::Immediate => {}
                Some(retry_at_ms) => {
                    state.waiting_urgency = state.waiting_urgency.max(Some(urgency));
                    if previous.is_none() {
                        state.waiting.push(Arc::clone(mailbox));
                    }
                    return SendPermit::WaitForRound(state.number, retry_at_ms);
                }
                None => {
                    state.waiting.retain(|waiting| !Arc::ptr_eq(waiting, mailbox));
                    state.begin_round(now_us);
                }
            }
        }
        let highest = state.pending.entry(home).or_insert(urgency);
        *highest = urgency.max(*highest);
        SendPermit::Now
    }

    /// All requests of a queue client are complete or have failed.
    pub(crate) fn complete(&self, home: QueueHome, now_us: u64) {
        let mut state = lock(&self.0);
        if state.pending.remove(&home).is_some()
            && let Some(urgency) = state.waiting_urgency
            && state.blocked_until_ms(urgency, now_us).is_none()
        {
            state.begin_round(now_us);
        }
    }
}

impl BatchingState {
    /// Returns when to check again whether the next round may start; `None` if it may start now.
    fn blocked_until_ms(&self, urgency: Urgency, now_us: u64) -> Option<u64> {
        let end_ms = |is_blocked: bool, ms| {
            is_blocked.then_some(self.started_at_us / 1000 + ms).filter(|end_ms| now_us / 1000 < *end_ms)
        };
        let collects = self.is_stream && urgency <= Urgency::Stream;
        let has_predecessors = self.pending.values().any(|pending| *pending >= urgency);
        end_ms(collects, STREAM_ROUND_MS_MIN).or_else(|| end_ms(has_predecessors, ROUND_MS_MAX))
    }

    /// Returns whether messages still arrived late in the round, not only right after the last confirms.
    fn is_still_streaming(&self, now_us: u64) -> bool {
        let since_last_us = now_us.saturating_sub(self.last_batch_us);
        self.batches >= STREAM_BATCHES && since_last_us * 4 < now_us.saturating_sub(self.started_at_us)
    }

    fn begin_round(&mut self, now_us: u64) {
        let is_streaming = self.is_still_streaming(now_us);
        (self.is_stream, self.was_stream) = (is_streaming || self.was_stream, is_streaming);
        self.number += 1;
        self.started_at_us = now_us;
        (self.batches, self.waiting_urgency) = (0, None);
        self.pending.clear();
        self.waiting.drain(..).for_each(|waiting| waiting.push(QueueClientInput::MaySend));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: QueueHome = QueueHome::Group(1);
    const B: QueueHome = QueueHome::Group(2);
    const C: QueueHome = QueueHome::Group(3);

    fn notifications(mailbox: &Mailbox<QueueClientInput>) -> usize {
        let mut notifications = Vec::new();
        mailbox.take(&mut notifications);
        notifications.len()
    }

    #[test]
    fn a_single_request_is_sent_at_once_and_later_ones_are_batched() {
        let (batching, mailbox) = (RequestBatching::default(), Arc::new(Mailbox::new(1)));
        let request = |home, previous, now_ms| {
            batching.request_permit(home, &mailbox, previous, Urgency::Awaited, now_ms * 1000)
        };
        for now_ms in [10, 11] {
            assert_eq!(request(A, None, now_ms), SendPermit::Now);
            batching.complete(A, now_ms * 1000);
        }
        assert_eq!(request(A, None, 12), SendPermit::Now);
        let (b, c) = (request(B, None, 12), request(C, None, 13));
        assert!(b != SendPermit::Now && c != SendPermit::Now && request(B, Some(b), 13) == b);
        assert_eq!(notifications(&mailbox), 0);
        batching.complete(A, 13_000);
        assert_eq!(notifications(&mailbox), 2);
        assert_eq!((request(B, Some(b), 13), request(C, Some(c), 13)), (SendPermit::Now, SendPermit::Now));
        assert_ne!(request(A, None, 13), SendPermit::Now);
    }

    #[test]
    fn an_unresponsive_server_delays_others_only_briefly_and_urgent_requests_not_at_all() {
        let (batching, mailbox) = (RequestBatching::default(), Arc::new(Mailbox::new(1)));
        assert_eq!(batching.request_permit(A, &mailbox, None, Urgency::Stream, 10_000), SendPermit::Now);
        let previous = batching.request_permit(B, &mailbox, None, Urgency::Stream, 11_000);
        assert_eq!(previous.retry_at_ms(), Some(10 + ROUND_MS_MAX));
        assert_eq!(batching.request_permit(C, &mailbox, None, Urgency::Immediate, 11_000), SendPermit::Now);
        assert_eq!(
            batching.request_permit(B, &mailbox, Some(previous), Urgency::Stream, (10 + ROUND_MS_MAX) * 1000),
            SendPermit::Now
        );
    }

    #[test]
    fn acknowledgements_for_another_group_do_not_prolong_a_round() {
        let (batching, mailbox) = (RequestBatching::default(), Arc::new(Mailbox::new(1)));
        let request =
            |home, previous, urgency| batching.request_permit(home, &mailbox, previous, urgency, 10_000);
        assert_eq!(request(A, None, Urgency::Awaited), SendPermit::Now);
        let (acks, publish) = (request(B, None, Urgency::Settlement), request(C, None, Urgency::Awaited));
        batching.complete(A, 10_000);
        assert_eq!(request(B, Some(acks), Urgency::Settlement), SendPermit::Now);
        assert_eq!(request(C, Some(publish), Urgency::Awaited), SendPermit::Now);
        let next = request(A, None, Urgency::Awaited);
        assert_ne!(next, SendPermit::Now, "publishes still share rounds");
        batching.complete(C, 10_000);
        assert_eq!(request(A, Some(next), Urgency::Awaited), SendPermit::Now);
    }

    /// Simulates one publisher for 50 ms and returns the start times of its rounds, in microseconds.
    /// `next_us` gets the times of the responses so far; each response takes 900 µs.
    fn round_starts(mut next_us: impl FnMut(&[u64]) -> Option<u64>) -> Vec<u64> {
        let (batching, mailbox) = (RequestBatching::default(), Arc::new(Mailbox::new(1)));
        let (mut started, mut response_us, mut previous, mut is_waiting) =
            (Vec::new(), None, None::<SendPermit>, false);
        let mut completed = Vec::new();
        for now_us in (10_000..60_000).step_by(50) {
            if response_us == Some(now_us) {
                response_us = None;
                completed.push(now_us);
                batching.complete(A, now_us);
            }
            let arrives = next_us(&completed) == Some(now_us);
            if arrives {
                batching.record_stream_batch(now_us);
                is_waiting = true;
            }
            let is_due =
                previous.and_then(SendPermit::retry_at_ms).is_some_and(|due_ms| due_ms * 1000 <= now_us);
            if is_waiting && (arrives || is_due || notifications(&mailbox) > 0) {
                match batching.request_permit(A, &mailbox, previous.take(), Urgency::Stream, now_us) {
                    SendPermit::Now => {
                        is_waiting = false;
                        started.push(now_us);
                        response_us = Some(now_us + 900);
                    }
                    turn @ SendPermit::WaitForRound(..) => previous = Some(turn),
                }
            }
        }
        started
    }

    #[test]
    fn streams_are_batched_longer_than_publishers_that_wait_for_confirms() {
        let mut at_us = 10_000;
        let stream = round_starts(|_| {
            at_us += 50;
            Some(at_us - 50).filter(|at_us| at_us % 200 == 0)
        });
        assert!((20..=27).contains(&stream.len()), "{stream:?}");
        // Ten messages in a row as soon as the previous ones are confirmed.
        let mut at_us = 9950;
        let confirmed = round_starts(|completed| {
            at_us += 50;
            let from_us = completed.last().map_or(10_000, |completed_us| completed_us + 100);
            Some(at_us).filter(|at_us| (from_us..from_us + 500).contains(at_us))
        });
        assert!(confirmed.len() > 45, "{confirmed:?}");
    }

    #[test]
    fn a_stream_does_not_delay_a_publisher_that_waits_for_a_confirm() {
        let (batching, stream, other) =
            (RequestBatching::default(), Arc::new(Mailbox::new(1)), Arc::new(Mailbox::new(1)));
        assert_eq!(batching.request_permit(A, &stream, None, Urgency::Stream, 10_000), SendPermit::Now);
        (10_200..10_900).step_by(200).for_each(|at_us| batching.record_stream_batch(at_us));
        let previous = batching.request_permit(B, &stream, None, Urgency::Stream, 10_900);
        batching.complete(A, 10_950);
        assert_eq!(
            batching.request_permit(B, &stream, Some(previous), Urgency::Stream, 10_960),
            SendPermit::Now
        );
        batching.complete(B, 11_500);
        assert_eq!(
            batching.request_permit(A, &stream, None, Urgency::Stream, 11_600),
            SendPermit::WaitForRound(2, 10 + STREAM_ROUND_MS_MIN)
        );
        notifications(&stream);
        assert_eq!(batching.request_permit(C, &other, None, Urgency::Awaited, 11_700), SendPermit::Now);
        assert_eq!(notifications(&stream), 1, "the stream is sent in the same round");
    }
}
