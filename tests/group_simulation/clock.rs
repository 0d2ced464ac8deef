//! A node's clock, which has an offset and runs slightly too fast or too slow.

use std::sync::atomic::{AtomicU64, Ordering};

use super::random::Random;
use crate::node::clock::Clock;

/// Start of every simulation: 2026-01-01 in Unix milliseconds.
const BEGIN_MS: u64 = 1_767_225_600_000;
/// Maximum offset.
const OFFSET_MS_MAX: u64 = 5_000;
/// Maximum drift in parts per million.
const DRIFT_MAX: u64 = 20_000;
/// Reduces offset and drift, so that clocks differ by less than a second.
const SYNCHRONIZED_DIVISOR: u64 = 20;

#[derive(Clone, Debug)]
pub(super) struct NodeClock {
    offset_ms: u64,
    /// Microseconds on this clock per simulated second.
    rate: u64,
    shown_ms: &'static AtomicU64,
}

impl NodeClock {
    pub(super) fn new(random: &mut Random, is_synchronized: bool) -> Self {
        let divisor = if is_synchronized { SYNCHRONIZED_DIVISOR } else { 1 };
        let shown_ms: &'static AtomicU64 = Box::leak(Box::default());
        let rate = 1_000_000 - DRIFT_MAX / divisor + random.below(2 * DRIFT_MAX + 1) / divisor;
        let clock = Self { offset_ms: random.below(OFFSET_MS_MAX) / divisor, rate, shown_ms };
        clock.advance(0);
        clock
    }

    /// Returns the clock's time at a simulated time.
    pub(super) fn at_ms(&self, now_us: u64) -> u64 {
        BEGIN_MS + self.offset_ms + now_us * self.rate / 1_000_000 / 1000
    }

    /// Returns the simulated time at which the clock shows `at_ms`, rounded up.
    pub(super) fn when_us(&self, at_ms: u64) -> u64 {
        let ms = at_ms.saturating_sub(BEGIN_MS + self.offset_ms);
        (ms * 1000 * 1_000_000).div_ceil(self.rate)
    }

    /// Sets the clock to a simulated time and returns what it shows.
    pub(super) fn advance(&self, now_us: u64) -> u64 {
        let now_ms = self.at_ms(now_us);
        self.shown_ms.store(now_ms, Ordering::Relaxed);
        now_ms
    }

    /// Returns the clock for the node's tasks.
    pub(super) fn of_node(&self) -> Clock {
        Clock::simulated(self.shown_ms)
    }
}

#[test]
fn simulated_and_clock_time_convert_both_ways() {
    let clock = NodeClock::new(&mut Random::new(7), false);
    for now_us in [0, 1, 999, 1_000_000, 77_777_777] {
        let shown_ms = clock.advance(now_us);
        assert_eq!(clock.of_node().now_ms(), shown_ms);
        let later_ms = shown_ms + 50;
        assert_eq!(clock.at_ms(clock.when_us(later_ms)), later_ms);
    }
}
