//! Decides when a shovel with `dest-on-demand` takes messages.
//!
//! The shovel probes the destination queue with a passive `queue.declare`, which every broker answers. Ready
//! messages show that no consumer has free prefetch. Acknowledgements wait for a probe that finds none, so the
//! shovel is at most its own prefetch count ahead of the consumers.
//!
//! The shovel consumes for as long as the destination has consumers, however busy they are. If it cancelled its consumer
//! to pause, an auto-delete source would be deleted and `x-expires` would run, although the messages are being processed.

/// Time between two probes while acknowledgements wait for one.
const ACTIVE_INTERVAL_MS: u64 = 5;
const IDLE_INTERVAL_MS: u64 = 250;
/// After the consumers have been busy for this time, probes are as rare as without waiting acknowledgements.
const ACTIVE_MS_MAX: u64 = 1000;
/// After this time acknowledgements wait no longer, because the source's consumer timeout would repeat their messages.
const BUSY_MS_MAX: u64 = 300_000;

/// The results of the probes.
#[derive(Debug, Default)]
pub struct Demand {
    wants_messages: bool,
    /// The number of confirmed messages before the unanswered probe.
    probed_count: Option<u64>,
    /// This number of messages has reached consumers.
    consumed_count: u64,
    probed_at_ms: u64,
    busy_since_ms: Option<u64>,
}

impl Demand {
    /// Returns whether the shovel should consume.
    #[must_use]
    pub fn wants_messages(&self) -> bool {
        self.wants_messages
    }

    /// Returns the number of messages that may be acknowledged while the shovel consumes.
    #[must_use]
    pub fn consumed_count(&self) -> u64 {
        self.consumed_count
    }

    /// Returns the time for the next probe, or `None` while one is unanswered. `accepted` counts the confirmed messages.
    #[must_use]
    pub fn probe_at_ms(&self, accepted: u64) -> Option<u64> {
        let is_slow = self.busy_since_ms.is_some_and(|since_ms| self.probed_at_ms > since_ms + ACTIVE_MS_MAX);
        let is_active = self.wants_messages && accepted > self.consumed_count && !is_slow;
        let interval_ms = if is_active { ACTIVE_INTERVAL_MS } else { IDLE_INTERVAL_MS };
        self.probed_count.is_none().then_some(self.probed_at_ms + interval_ms)
    }

    /// Returns whether a probe is due, and records it as sent if so.
    pub fn start_probe(&mut self, accepted: u64, now_ms: u64) -> bool {
        let is_due = self.probe_at_ms(accepted).is_some_and(|at_ms| at_ms <= now_ms);
        if is_due {
            (self.probed_count, self.probed_at_ms) = (Some(accepted), now_ms);
        }
        is_due
    }

    /// Applies the counts of `queue.declare-ok`.
    pub fn finish_probe(&mut self, ready: u32, consumers: u32) {
        let Some(count) = self.probed_count.take() else { return };
        self.wants_messages = consumers > 0;
        let since_ms = *self.busy_since_ms.get_or_insert(self.probed_at_ms);
        if consumers > 0 && (ready == 0 || self.probed_at_ms >= since_ms + BUSY_MS_MAX) {
            (self.consumed_count, self.busy_since_ms) = (count, None);
        }
    }

    /// Forgets a probe that will not be answered. A failure of the destination says nothing about its consumers.
    pub fn abandon_probe(&mut self) {
        self.probed_count = None;
    }
}
