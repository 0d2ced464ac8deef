//! Detects a disk that does not respond: a separate thread checks how long the current write or sync takes. Also
//! measures the delay of a disk that responds slowly.
#![expect(clippy::disallowed_methods, reason = "measures disk operations; no time is stored")]

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use warren_platform::{sync::Condvar, time::Instant};

use super::metrics::DiskCounters;
use crate::lock;

/// Maximum interval between checks of a running operation.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(300);

/// Writes and syncs count towards the disk's delay for this time after their end.
const DELAY_WINDOW_MS: u64 = 15_000;
/// Shorter delays are not recorded. This bounds the number of recorded ones, and keeps a healthy disk off the lock.
const DELAY_MIN_MS: u64 = 10;
/// The time that a write needs at this speed is no delay: large messages take long on every disk.
const WRITE_BYTES_PER_MS: u64 = 50_000;

/// The writer's current disk operation and its counters.
#[derive(Debug)]
pub(super) struct DiskActivity {
    start: Instant,
    /// Start of the operation in milliseconds since `start`, plus one; 0 if there is none.
    operation_since_ms: AtomicU64,
    /// Metrics of all operations.
    pub(super) counters: DiskCounters,
    delays: Mutex<RecentDelays>,
    is_stopped: Mutex<bool>,
    stopped: Condvar,
}

impl Default for DiskActivity {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            operation_since_ms: AtomicU64::new(0),
            counters: DiskCounters::default(),
            delays: Mutex::default(),
            is_stopped: Mutex::default(),
            stopped: Condvar::default(),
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
        let duration = started_at.elapsed();
        self.counters.count_sync(duration);
        self.record_delay(duration);
        result
    }

    /// Runs a write of this size. With direct I/O, a slow disk may delay the write instead of the sync.
    pub(super) fn run_write<T>(&self, bytes: u64, write: impl FnOnce() -> T) -> T {
        let started_at = Instant::now();
        let result = self.run(write);
        let allowed = Duration::from_millis(bytes / WRITE_BYTES_PER_MS);
        self.record_delay(started_at.elapsed().saturating_sub(allowed));
        result
    }

    fn record_delay(&self, delay: Duration) {
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        if delay_ms >= DELAY_MIN_MS {
            lock(&self.delays).add(self.now_ms(), delay_ms);
        }
    }

    /// See [`LogMetrics::disk_delay_ms`](super::LogMetrics::disk_delay_ms).
    pub(super) fn delay_ms(&self) -> u64 {
        lock(&self.delays).second_longest_ms(self.now_ms())
    }

    /// Ends [`Self::watch`].
    pub(super) fn stop(&self) {
        *lock(&self.is_stopped) = true;
        self.stopped.notify_all();
    }

    /// Until [`Self::stop`], calls `on_stall` with true when an operation takes longer than `limit`, and with
    /// false when it has finished.
    pub(super) fn watch(&self, limit: Duration, on_stall: impl Fn(bool)) {
        let busy_interval = (limit / 10).min(CHECK_INTERVAL_MAX);
        let mut check_interval = busy_interval;
        let mut operation = WatchedOperation::default();
        let mut is_stalled = false;
        while !self.is_stopped_within(check_interval) {
            let since_ms = self.operation_since_ms.load(Ordering::Relaxed);
            let busy = operation.busy_for(since_ms, self.now_ms(), check_interval);
            // An operation that has not begun yet cannot reach the limit soon.
            check_interval = if since_ms == 0 { limit / 3 } else { busy_interval };
            if busy > limit {
                // The operation may never end, and must count as a delay all the same.
                self.record_delay(busy);
            }
            if (busy > limit) != is_stalled {
                is_stalled = !is_stalled;
                on_stall(is_stalled);
            }
        }
    }

    fn is_stopped_within(&self, timeout: Duration) -> bool {
        let (mut is_stopped, until) = (lock(&self.is_stopped), Instant::now() + timeout);
        while !*is_stopped && Instant::now() < until {
            is_stopped = self.stopped.wait(&self.is_stopped, is_stopped, Some(until - Instant::now()));
        }
        *is_stopped
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX - 1)
    }
}

/// End and length of the delays in the last [`DELAY_WINDOW_MS`], in milliseconds, oldest first.
#[derive(Debug, Default)]
struct RecentDelays(VecDeque<(u64, u64)>);

impl RecentDelays {
    fn add(&mut self, now_ms: u64, delay_ms: u64) {
        self.remove_expired(now_ms);
        self.0.push_back((now_ms, delay_ms));
    }

    fn second_longest_ms(&mut self, now_ms: u64) -> u64 {
        self.remove_expired(now_ms);
        let keep_two = |(first, second): (u64, u64), (_, delay_ms): &(u64, u64)| {
            (first.max(*delay_ms), second.max(first.min(*delay_ms)))
        };
        self.0.iter().fold((0, 0), keep_two).1
    }

    fn remove_expired(&mut self, now_ms: u64) {
        while self.0.front().is_some_and(|(ended_ms, _)| ended_ms + DELAY_WINDOW_MS <= now_ms) {
            self.0.pop_front();
        }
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
    fn a_delay_counts_if_it_repeats_and_until_it_expires() {
        let mut delays = RecentDelays::default();
        delays.add(1_000, 5_000);
        assert_eq!(delays.second_longest_ms(1_000), 0);
        delays.add(2_000, 20);
        delays.add(3_000, 700);
        assert_eq!([3_000, 16_000, 17_000].map(|now_ms| delays.second_longest_ms(now_ms)), [700, 20, 0]);
    }

    #[test]
    fn the_time_of_a_paused_process_does_not_count() {
        let (mut operation, interval) = (WatchedOperation::default(), Duration::from_millis(300));
        let mut busy_ms = |since_ms, now_ms| operation.busy_for(since_ms, now_ms, interval).as_millis();
        assert_eq!([busy_ms(0, 300), busy_ms(500, 600), busy_ms(500, 900)], [0, 100, 400]);
        assert_eq!([busy_ms(500, 30_000), busy_ms(500, 30_300)], [1000, 1300]);
        assert_eq!([busy_ms(30_400, 30_600), busy_ms(0, 30_900), busy_ms(0, 40_000)], [200, 0, 0]);
    }
}
