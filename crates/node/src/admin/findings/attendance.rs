//! Tells a consumer that has failed from one that only runs now and then.
//!
//! Both leave a queue with messages and without consumers. But a service stays while its queue is empty, or at least for
//! minutes, whereas a scheduled job leaves when it is done, and comes back.

/// Consumers that stay this long are a service. The first time applies while no message is ready.
const IDLE_STAY_MS: u64 = 9000;
const BUSY_STAY_MS: u64 = 15 * 60_000;
/// An absence is unusual if it lasts this many times as long as the previous one.
const ABSENCE_FACTOR: u64 = 2;

/// The coming and going of one queue's consumers, as far as the examinations have seen it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attendance {
    has_consumers: bool,
    /// The start of the present stay or absence; `None` before the first consumer.
    since_ms: Option<u64>,
    idle_since_ms: Option<u64>,
    /// Whether the last stay was that of a service.
    is_service: bool,
    previous_absence_ms: u64,
}

impl Attendance {
    pub(super) fn observe(&mut self, has_consumers: bool, has_ready: bool, now_ms: u64) {
        let lasted_ms =
            |since_ms: Option<u64>| since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
        if has_consumers && !self.has_consumers {
            (self.previous_absence_ms, self.is_service) = (lasted_ms(self.since_ms), false);
        }
        if has_consumers != self.has_consumers {
            (self.has_consumers, self.since_ms) = (has_consumers, Some(now_ms));
        }
        self.idle_since_ms = (has_consumers && !has_ready).then(|| self.idle_since_ms.unwrap_or(now_ms));
        self.is_service |= lasted_ms(self.idle_since_ms) >= IDLE_STAY_MS;
        if has_consumers && lasted_ms(self.since_ms) >= BUSY_STAY_MS {
            // One outage must not excuse the next.
            (self.is_service, self.previous_absence_ms) = (true, 0);
        }
    }

    /// Whether a service has gone, and for longer than is usual.
    pub(super) fn is_deserted(&self, now_ms: u64) -> bool {
        let is_unusual = |since_ms| now_ms >= since_ms + ABSENCE_FACTOR * self.previous_absence_ms;
        self.is_service && !self.has_consumers && self.since_ms.is_some_and(is_unusual)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is ten seconds: consumers that are `i`dle or `b`usy, or none.
    fn is_deserted(history: &str) -> bool {
        let mut attendance = Attendance::default();
        for (state, at) in history.chars().zip(0..) {
            attendance.observe(state != '.', state != 'i', at * 10_000);
        }
        attendance.is_deserted(history.len() as u64 * 10_000)
    }

    #[test]
    fn only_a_service_is_missed() {
        assert!(["ii.", "..bii.....", "ii...ii......"].into_iter().all(is_deserted));
        assert!(!["......", "bbi......", "ii...ii....", "ii...i"].into_iter().any(is_deserted));
    }
}
