//! The only place that reads a clock, so that producers and consumers share one monotonic time.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Returns the nanoseconds since the first call in this process.
#[expect(clippy::disallowed_methods, reason = "the only place in this package that reads a clock")]
pub(crate) fn now_ns() -> u64 {
    let now = Instant::now();
    ns(now.duration_since(*ORIGIN.get_or_init(|| now)))
}

/// Sleeps for at least `wait_ns` nanoseconds.
pub(crate) fn sleep_ns(wait_ns: u64) {
    std::thread::sleep(Duration::from_nanos(wait_ns));
}

/// Converts a duration to nanoseconds.
pub(crate) fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts the seconds of an option to nanoseconds. Negative values become 0.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a saturating cast is intended")]
pub(crate) fn seconds_ns(seconds: f64) -> u64 {
    (seconds * 1e9) as u64
}

/// Converts nanoseconds to seconds.
pub(crate) fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

/// Requests precise timers from the kernel for threads that are started later. By default, sleeps end about
/// 50 us late.
pub(crate) fn request_precise_sleep() {
    let _ = std::fs::write("/proc/thread-self/timerslack_ns", "1")
        .or_else(|_| std::fs::write("/proc/self/timerslack_ns", "1"));
}
