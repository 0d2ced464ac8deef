//! Detects a disk that does not respond: a separate thread checks how long the current write or sync takes.
#![expect(clippy::disallowed_methods, reason = "measures disk operations; no time is stored")]

use std::{
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use super::metrics::DiskCounters;
use crate::lock;

/// Maximum interval between checks.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(300);

/// The writer's current disk operation and its counters.
#[derive(Debug)]
pub(super) struct DiskActivity {
    start: Instant,
    /// Start of the operation in milliseconds since `start`, plus one; 0 if there is none.
    operation_since_ms: AtomicU64,
    /// Metrics of all operations.
    pub(super) counters: Arc<DiskCounters>,
    is_stopped: Mutex<bool>,
    stopped: Condvar,
}

impl Default for DiskActivity {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            operation_since_ms: AtomicU64::new(0),
            counters: Arc::default(),
            is_stopped: Mutex::default(),
            stopped: Condvar::new(),
        }
    }
}

impl DiskActivity {
    /// Runs a disk operation and records its start.
    pub(super) fn run<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.operation_since_ms.store(self.now_ms() + 1, Ordering::Relaxed);
        let result = operation();
        self.operation_since_ms.store(0, Ordering::Relaxed);
        result
    }

    /// Runs a sync and counts it.
    pub(super) fn run_sync<T>(&self, sync: impl FnOnce() -> T) -> T {
        let started_at = Instant::now();
        let result = self.run(sync);
        self.counters.count_sync(started_at.elapsed());
        result
    }

    /// Ends [`Self::watch`].
    pub(super) fn stop(&self) {
        *lock(&self.is_stopped) = true;
        self.stopped.notify_all();
    }

    /// Until [`Self::stop`], calls `on_stall` with true when an operation takes longer than `limit`, and with
    /// false when it has finished.
    pub(super) fn watch(&self, limit: Duration, on_stall: impl Fn(bool)) {
        let check_interval = (limit / 10).min(CHECK_INTERVAL_MAX);
        let mut operation = WatchedOperation::default();
        let mut is_stalled = false;
        while !self.is_stopped_within(check_interval) {
            let since_ms = self.operation_since_ms.load(Ordering::Relaxed);
            let busy = operation.busy_for(since_ms, self.now_ms(), check_interval);
            if (busy > limit) != is_stalled {
                is_stalled = !is_stalled;
                on_stall(is_stalled);
            }
        }
    }

    fn is_stopped_within(&self, timeout: Duration) -> bool {
        let is_stopped = lock(&self.is_stopped);
        let result = self.stopped.wait_timeout_while(is_stopped, timeout, |is_stopped| !*is_stopped);
        *result.unwrap_or_else(PoisonError::into_inner).0
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX - 1)
    }
}

/// Duration of a disk operation without the time during which the whole process was paused, for instance with
/// its virtual machine.
#[derive(Debug, Default)]
struct WatchedOperation {
    since_ms: u64,
    checked_ms: u64,
    busy: Duration,
}

impl WatchedOperation {
    /// Returns how long the operation that began at `since_ms` has been observed; 0 means that there is none.
    fn busy_for(&mut self, since_ms: u64, now_ms: u64, check_interval: Duration) -> Duration {
        if self.since_ms != since_ms {
            *self = Self { since_ms, ..Self::default() };
        }
        // A much longer time means that this thread did not run either.
        let elapsed_ms = now_ms.saturating_sub(self.checked_ms.max(since_ms));
        self.busy += Duration::from_millis(elapsed_ms).min(check_interval * 2);
        self.checked_ms = now_ms;
        if since_ms == 0 { Duration::ZERO } else { self.busy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_paused_process_does_not_count() {
        let (mut operation, interval) = (WatchedOperation::default(), Duration::from_millis(300));
        let mut busy_ms = |since_ms, now_ms| operation.busy_for(since_ms, now_ms, interval).as_millis();
        assert_eq!([busy_ms(0, 300), busy_ms(500, 600), busy_ms(500, 900)], [0, 100, 400]);
        assert_eq!([busy_ms(500, 30_000), busy_ms(500, 30_300)], [1000, 1300]);
        assert_eq!([busy_ms(30_400, 30_600), busy_ms(0, 30_900), busy_ms(0, 40_000)], [200, 0, 0]);
    }
}
