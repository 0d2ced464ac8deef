//! Decides when a shovel with `dest-on-demand` takes messages.
//!
//! The shovel probes the destination queue with a passive `queue.declare`, which every broker answers. Ready
//! messages show that no consumer has free prefetch. Acknowledgements wait for a probe that finds none, so the
//! shovel is at most its own prefetch count ahead of the consumers.

/// Time between two probes while acknowledgements wait for one.
const ACTIVE_INTERVAL_MS: u64 = 5;
const IDLE_INTERVAL_MS: u64 = 250;
/// If the consumers are busy for this time, the shovel cancels its consumer and acknowledges the rest.
const BUSY_MS_MAX: u64 = 1000;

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
        let is_active = self.wants_messages && accepted > self.consumed_count;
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
        if consumers > 0 && ready == 0 {
            (self.wants_messages, self.consumed_count, self.busy_since_ms) = (true, count, None);
        } else {
            let since_ms = *self.busy_since_ms.get_or_insert(self.probed_at_ms);
            self.wants_messages &= consumers > 0 && self.probed_at_ms < since_ms + BUSY_MS_MAX;
        }
    }
}
