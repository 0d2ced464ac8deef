//! Timing of heartbeats, and detection of dead peers (AMQP 0-9-1, section 4.2.7).

use std::num::NonZeroU64;

/// The heartbeat timer of one connection. All times are milliseconds of the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heartbeat {
    /// The longest time without output; `None` disables heartbeats.
    send_after_ms: Option<NonZeroU64>,
    /// The longest time without input; `None` means no limit.
    silence_ms_max: Option<NonZeroU64>,
    received_ms: u64,
    sent_ms: u64,
}

impl Heartbeat {
    /// Creates a disabled timer.
    pub(super) fn new(now_ms: u64) -> Self {
        Self { send_after_ms: None, silence_ms_max: None, received_ms: now_ms, sent_ms: now_ms }
    }

    /// Starts with the negotiated interval; 0 seconds disables heartbeats. They are sent after half an interval, and the peer
    /// may be silent for two and a half.
    pub(super) fn start(&mut self, interval_s: u16, now_ms: u64) {
        *self = Self::new(now_ms);
        self.set_times(u64::from(interval_s) * 500, u64::from(interval_s) * 2500);
    }

    pub(super) fn set_times(&mut self, send_after_ms: u64, silence_ms_max: u64) {
        (self.send_after_ms, self.silence_ms_max) =
            (NonZeroU64::new(send_after_ms), NonZeroU64::new(silence_ms_max));
    }

    #[inline]
    pub(super) fn on_received(&mut self, now_ms: u64) {
        self.received_ms = now_ms;
    }

    #[inline]
    pub(super) fn on_sent(&mut self, now_ms: u64) {
        self.sent_ms = now_ms;
    }

    /// Returns when a heartbeat must be sent or the peer counts as dead, whichever comes first.
    pub(super) fn next_timeout(&self) -> Option<u64> {
        self.send_at().into_iter().chain(self.dead_at()).min()
    }

    /// Returns whether a heartbeat must be sent.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.send_at().is_some_and(|at_ms| now_ms >= at_ms)
    }

    /// Returns whether nothing was received for too long.
    pub(super) fn is_dead(&self, now_ms: u64) -> bool {
        self.dead_at().is_some_and(|at_ms| now_ms >= at_ms)
    }

    fn send_at(&self) -> Option<u64> {
        Some(self.sent_ms + self.send_after_ms?.get())
    }

    fn dead_at(&self) -> Option<u64> {
        Some(self.received_ms + self.silence_ms_max?.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_of_zero_disables_heartbeats() {
        let mut heartbeat = Heartbeat::new(5);
        heartbeat.start(0, 5);
        assert_eq!(heartbeat.next_timeout(), None);
        assert!(!heartbeat.is_due(u64::MAX) && !heartbeat.is_dead(u64::MAX));
    }

    #[test]
    fn heartbeats_are_sent_after_half_an_interval_and_peers_time_out_after_two_and_a_half() {
        let mut heartbeat = Heartbeat::new(0);
        heartbeat.start(10, 1000);
        assert_eq!(heartbeat.next_timeout(), Some(6000));
        assert!(!heartbeat.is_due(5999) && heartbeat.is_due(6000));
        heartbeat.on_sent(30_000);
        assert_eq!(heartbeat.next_timeout(), Some(26_000));
        assert!(!heartbeat.is_dead(25_999) && heartbeat.is_dead(26_000));
        heartbeat.on_received(26_000);
        assert!(!heartbeat.is_dead(26_000));
    }
}
