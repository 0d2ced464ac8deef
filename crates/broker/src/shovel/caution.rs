//! Protects the messages of a source whose connection keeps failing.
//!
//! When a connection ends, a quorum queue of RabbitMQ counts a failed delivery for each message in the shovel's prefetch, and
//! drops a message after 20. Suppose that the first message makes the connection fail, or that a proxy cuts it after each
//! megabyte. A shovel that simply reconnected would destroy a thousand messages every few minutes, of which it has seen hardly any.
//!
//! So if a failure comes before any progress, or before the shovel has got through the messages that the last failure returned,
//! it takes one message at a time. While even that fails, its pauses double without a limit, so that a limit of 20 lasts for days.

/// The pause after the first failure without progress.
const FIRST_PAUSE_MS: u64 = 1000;

#[derive(Debug, Default)]
pub struct Caution {
    /// The number of messages that the last failures may have returned to the source, and that are not forwarded yet.
    returned: u64,
    is_careful: bool,
    /// A message was forwarded since the last failure.
    has_progress: bool,
    failures_in_a_row: u32,
    pause_until_ms: u64,
}

impl Caution {
    /// The source's connection has failed while up to `prefetch` messages were delivered or in flight.
    pub fn fail(&mut self, prefetch: u64, now_ms: u64) {
        let has_progress = std::mem::take(&mut self.has_progress);
        if !self.is_careful {
            self.is_careful = self.returned > 0 || !has_progress;
            self.returned = prefetch;
        }
        if !has_progress {
            self.pause_until_ms = now_ms + (FIRST_PAUSE_MS << self.failures_in_a_row.min(32));
            self.failures_in_a_row += 1;
        }
    }

    pub fn note_forwarded(&mut self, count: u64) {
        self.returned = self.returned.saturating_sub(count);
        self.is_careful &= self.returned > 0;
        (self.has_progress, self.failures_in_a_row) = (true, 0);
    }

    /// Whether the prefetch count must be 1.
    #[must_use]
    pub fn is_careful(&self) -> bool {
        self.is_careful
    }

    /// Returns the end of the pause in which the shovel must not consume, and the number of failures that have caused it.
    #[must_use]
    pub fn pause(&self, now_ms: u64) -> Option<(u64, u32)> {
        (now_ms < self.pause_until_ms).then_some((self.pause_until_ms, self.failures_in_a_row))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets each connection forward this many of 5,000 messages for a day. Returns the most failed deliveries of one message.
    fn most_failed_deliveries(per_connection: usize) -> u32 {
        let (mut caution, mut failures, mut now_ms) = (Caution::default(), vec![0; 5000], 0);
        let (mut forwarded, mut most) = (0, 0);
        while forwarded < failures.len() && now_ms < 86_400_000 {
            (0..per_connection).for_each(|_| caution.note_forwarded(1));
            forwarded += per_connection;
            let prefetch = if caution.is_careful() { 1 } else { 1000 };
            for count in failures.iter_mut().skip(forwarded).take(prefetch) {
                *count += 1;
                most = most.max(*count);
            }
            caution.fail(1000, now_ms);
            now_ms = caution.pause(now_ms).map_or(now_ms + 100, |(until_ms, _)| until_ms);
        }
        most
    }

    #[test]
    fn failures_do_not_use_up_a_delivery_limit() {
        assert_eq!([0, 1, 10, 600, 1000].map(most_failed_deliveries), [17, 3, 3, 2, 1]);
    }
}
