//! Clocks. They stand still while code runs.

use std::sync::atomic::Ordering;
use std::time::Duration;

pub use tokio::time::{Instant, Instant as TimerInstant};

use super::current;

/// Start of every simulation: 2026-01-01 in Unix milliseconds.
const START_MS: u64 = 1_767_225_600_000;

pub fn unix_time() -> Duration {
    let ahead_ms = current().host.clock_ahead_ms.load(Ordering::Relaxed);
    Duration::from_millis(START_MS.saturating_add_signed(ahead_ms)) + uptime()
}

fn uptime() -> Duration {
    current().host.world.started.elapsed()
}

pub fn uptime_us() -> u64 {
    u64::try_from(uptime().as_micros()).unwrap_or(u64::MAX)
}

pub fn thread_cpu_time() -> Duration {
    Duration::ZERO
}

pub fn for_timers(instant: Instant) -> Instant {
    instant
}
