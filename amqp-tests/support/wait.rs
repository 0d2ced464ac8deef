//! Waiting with a timeout, unique names, and the size of large tests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// Maximum time for a response.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Time without events after which a connection counts as silent.
pub(crate) const QUIET: Duration = Duration::from_millis(200);

/// Calls `ask` until it returns a value. The test fails after [`PATIENCE`].
pub(crate) fn eventually<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        if let Some(answer) = ask() {
            return answer;
        }
        assert!(Instant::now() < end, "timeout while waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns a name that no other test and no earlier run has used.
pub(crate) fn unique(stem: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let micros = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |t| t.as_micros());
    format!("{stem}-{micros:x}-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns whether this is `scripts/test --long`.
pub(crate) fn is_long() -> bool {
    std::env::var_os("WARREN_TEST_LONG").is_some()
}

/// Returns `size` in `scripts/test --long`, and otherwise a tenth of it.
pub(crate) fn scaled<T: From<u8> + std::ops::Div<Output = T>>(size: T) -> T {
    if is_long() { size } else { size / T::from(10) }
}

/// Checks by how much a timer was late. On a busy machine that says little, so the tests allow a second, and only
/// `scripts/bench --waits` has a limit of 100 ms. The simulation checks delays, times to live and the first retry delay.
pub(crate) fn assert_punctual(late: Duration) {
    let limit_ms = if std::env::var_os("WARREN_BENCH_WAITS").is_some() { 100 } else { 1000 };
    assert!(late <= Duration::from_millis(limit_ms), "late by {late:?}");
}
