//! Counters of a queue, updated once per batch.

use crate::counts::MessageCounts;
use crate::queue::MostRequeued;

/// Time over which consumer capacity is measured.
const WINDOW_MS: u64 = 5_000;

/// Message counters and consumer capacity since the queue was created or recovered.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::queue) struct Counters {
    pub(in crate::queue) messages: MessageCounts,
    /// Time of the last activity, Unix milliseconds.
    pub(in crate::queue) active_ms: u64,
    pub(in crate::queue) most_requeued: Option<MostRequeued>,
    /// Deliveries that were rejected into a dead-letter exchange, or have exceeded the delivery limit.
    pub(in crate::queue) failed: u64,
    /// Start of the measuring window, and the time in it during which a consumer could receive messages.
    window_start_ms: u64,
    ready_ms: u64,
    /// Whether a consumer can receive messages, and since when that is so.
    is_ready: bool,
    changed_ms: u64,
    /// Consumer capacity in the previous window.
    previous_capacity: f32,
}

impl Counters {
    /// Records after a command whether a consumer can receive messages.
    #[inline]
    pub(in crate::queue) fn record(&mut self, is_ready: bool, now_ms: u64) {
        self.active_ms = now_ms;
        if is_ready != self.is_ready {
            self.ready_ms = self.ready_ms_at(now_ms);
            self.is_ready = is_ready;
            self.changed_ms = now_ms;
        }
        if now_ms >= self.window_start_ms + WINDOW_MS {
            self.previous_capacity = self.capacity_at(now_ms);
            self.window_start_ms = now_ms;
            self.ready_ms = 0;
        }
    }

    fn ready_ms_at(&self, now_ms: u64) -> u64 {
        let since_ms = if self.is_ready { self.changed_ms.max(self.window_start_ms) } else { now_ms };
        self.ready_ms + now_ms.saturating_sub(since_ms)
    }

    /// Whether the capacity stays as it is until the next command.
    pub(in crate::queue) fn is_steady(&self, now_ms: u64) -> bool {
        now_ms >= self.changed_ms + WINDOW_MS
    }

    /// Returns the fraction of time in which a consumer could receive messages.
    #[expect(clippy::cast_precision_loss, reason = "a window has few milliseconds")]
    pub(in crate::queue) fn capacity_at(&self, now_ms: u64) -> f32 {
        if self.is_steady(now_ms) {
            return f32::from(u8::from(self.is_ready));
        }
        let window_ms = now_ms.saturating_sub(self.window_start_ms);
        if window_ms < WINDOW_MS / 5 && self.window_start_ms > 0 {
            return self.previous_capacity;
        }
        if window_ms == 0 { 0.0 } else { (self.ready_ms_at(now_ms) as f32 / window_ms as f32).min(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_capacity_is_the_fraction_of_time_with_capacity() {
        let mut counters = Counters::default();
        counters.record(true, 10_000);
        counters.record(false, 12_000);
        assert!((counters.capacity_at(14_000) - 0.5).abs() < 0.01, "{}", counters.capacity_at(14_000));
        counters.record(true, 15_000);
        assert!((counters.previous_capacity - 0.4).abs() < 0.01, "{}", counters.previous_capacity);
        counters.record(true, 20_000);
        assert!((counters.previous_capacity - 1.0).abs() < 0.01, "{}", counters.previous_capacity);
        assert_eq!(counters.active_ms, 20_000);
    }
}
