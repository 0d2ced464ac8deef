//! Lets blocked publishers resume a few at a time.
//!
//! Thousands of publishers may each have a message in their socket when an alarm ends. If all were read at once, their half
//! messages and read buffers would raise the memory alarm, which stops them again before they can complete anything.

use std::sync::atomic::{AtomicU64, Ordering};

/// The time between two publishers, in microseconds: normally, and while the memory for incomplete messages is short.
const FAST_INTERVAL_US: u64 = 1000;
const SLOW_INTERVAL_US: u64 = 20_000;

/// The next free time at each of the two paces, in microseconds.
#[derive(Debug, Default)]
pub(crate) struct Resumption {
    fast_us: AtomicU64,
    slow_us: AtomicU64,
}

/// The time at which a blocked publisher may resume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) at_ms: u64,
    is_slow: bool,
}

impl Resumption {
    /// Returns the ticket with which a publisher must wait, or `None` if it may resume now. `ticket` is its previous one.
    pub(crate) fn next(&self, ticket: Option<Ticket>, is_memory_short: bool, now_ms: u64) -> Option<Ticket> {
        let draw = |next_us: &AtomicU64, interval_us| {
            next_us.fetch_max(now_ms * 1000, Ordering::Relaxed);
            next_us.fetch_add(interval_us, Ordering::Relaxed) / 1000
        };
        let mut ticket =
            ticket.unwrap_or_else(|| Ticket { at_ms: draw(&self.fast_us, FAST_INTERVAL_US), is_slow: false });
        if ticket.at_ms <= now_ms && is_memory_short && !ticket.is_slow {
            ticket = Ticket { at_ms: draw(&self.slow_us, SLOW_INTERVAL_US), is_slow: true };
        }
        (ticket.at_ms > now_ms).then_some(ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishers_resume_one_by_one_and_more_slowly_while_memory_is_short() {
        let resumption = Resumption::default();
        let tickets = [(); 4].map(|()| resumption.next(None, false, 100));
        assert_eq!(tickets.map(|ticket| ticket.map(|it| it.at_ms)), [None, Some(101), Some(102), Some(103)]);
        let [_, second, third, fourth] = tickets;
        assert!(resumption.next(second, true, 101).is_none());
        let third = resumption.next(third, true, 102);
        assert_eq!(third.map(|it| it.at_ms), Some(121));
        assert!(resumption.next(fourth, false, 103).is_none());
        assert!(
            resumption.next(third, true, 121).is_none(),
            "another client's memory must not block it for good"
        );
    }
}
