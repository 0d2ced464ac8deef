//! The only module that reads the clocks of the system.
//!
//! The node's time decides when messages expire, delays end and peers are dead. It is Unix time, but unlike
//! the system clock it is never set: it continues when the system clock is changed, and after a restart. So
//! a time to live lasts as long as it says, even if the clock was wrong when the message arrived. Time in which
//! the machine was suspended or the node did not run counts. A node that starts while others of its cluster run
//! takes over their time, so that all agree. [`Clock::to_unix_ms`] converts times for people.
//!
//! Tests may move the time of a temporary broker ([`Clock::advance`]). A client that is silent while an hour is skipped
//! has not missed its heartbeats, and its token is still valid. So everything that concerns the real world uses the
//! *steady* time, which is the node's time without these advances. On all other brokers the two are equal.
#![expect(clippy::disallowed_methods, reason = "all other modules get the time as an argument")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use warren_platform::time::{Instant, TimerInstant, for_timers, unix_time, uptime_us};
use warren_storage::{StateFile, StorageError};

/// Smaller differences from the system clock are ignored.
const DIFFERENCE_MS_MIN: u64 = 1000;
/// Smaller differences are not kept after a restart, which takes about as long.
const KEPT_DIFFERENCE_MS_MIN: u64 = 5000;
/// A longer pause between two readings makes their comparison useless.
const READING_MS_MAX: u64 = 100;
/// Age that the time which another node has reported may have when this one starts its clock.
const REPORT_AGE_MS_MAX: u64 = 20;
const EARLY_US: u64 = 1000;
/// Sector of the state file with the node's time and its difference from the system clock.
const TIME: u32 = 0;

/// The node's time. Clones share their state.
#[derive(Clone, Debug)]
pub struct Clock {
    started: Instant,
    started_uptime_us: u64,
    started_us: u64,
    shared: Arc<ClockState>,
    /// Simulated time, Unix milliseconds.
    #[cfg(any(test, feature = "testing"))]
    simulated_ms: Option<&'static AtomicU64>,
}

#[derive(Debug, Default)]
struct ClockState {
    /// Time by which the system clock is ahead of the node's time.
    ahead_ms: AtomicI64,
    /// Time in which the machine was suspended since the start. [`Instant`] does not count it.
    suspended_ms: AtomicU64,
    /// Time that tests have skipped.
    advanced_ms: AtomicU64,
    file: Option<StateFile>,
}

/// The time of another node, at some moment after `asked`.
#[derive(Clone, Copy, Debug)]
pub struct ReportedTime {
    pub now_ms: u64,
    pub asked: TimerInstant,
}

/// A change that [`Clock::follow`] has noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockChange {
    /// The system clock was set forward by this time, or back if it is negative.
    Set(i64),
    /// The machine was suspended for this time.
    Suspended(u64),
}

impl Clock {
    /// Creates a clock that agrees with the system clock.
    #[must_use]
    pub fn start() -> Self {
        Self::start_at(unix_us(), ClockState::default())
    }

    /// Continues the time of the cluster, if a running node has reported it, or of the node's last run, which is
    /// recorded in `dir`.
    ///
    /// # Errors
    /// When the file cannot be opened.
    pub fn resume(dir: &Path, report: Option<ReportedTime>) -> Result<Self, StorageError> {
        let file = StateFile::open(dir.join("CLOCK"))?;
        let (last, unix_us) = (file.read(TIME), unix_us());
        let unix_ms = unix_us / 1000;
        let resumed = || last.map(|[now_ms, ahead_ms]| resumed_ms(unix_ms, now_ms, ahead_ms.cast_signed()));
        let now_ms = report
            .map(|it| joined_ms(unix_ms, it.now_ms, to_ms(it.asked.elapsed()) + 1))
            .or_else(resumed)
            .unwrap_or(unix_ms);
        let state = ClockState { file: Some(file), ..ClockState::default() };
        let clock = Self::start_at(now_ms * 1000 + unix_us % 1000, state);
        let ahead_ms = unix_ms.wrapping_sub(now_ms).cast_signed();
        clock.shared.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        if ahead_ms.unsigned_abs() >= KEPT_DIFFERENCE_MS_MIN {
            tracing::info!(
                ahead_s = ahead_ms / 1000,
                "the system clock has been changed since the first start: message expiry follows elapsed \
                 time, not the system clock"
            );
        }
        clock.save();
        Ok(clock)
    }

    fn start_at(started_us: u64, shared: ClockState) -> Self {
        let started = Instant::now();
        Self {
            started,
            started_uptime_us: uptime_us(),
            started_us,
            shared: Arc::new(shared),
            #[cfg(any(test, feature = "testing"))]
            simulated_ms: None,
        }
    }

    /// Creates a clock that the simulation advances.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulated(now_ms: &'static AtomicU64) -> Self {
        Self { simulated_ms: Some(now_ms), ..Self::start() }
    }

    /// Returns the creation time, Unix milliseconds.
    #[must_use]
    pub fn started_ms(&self) -> u64 {
        self.started_us / 1000
    }

    /// Returns the current time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Returns the current time in Unix microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.steady_us() + self.advanced_ms() * 1000
    }

    /// Returns the current time without the advances of tests, in Unix milliseconds.
    #[must_use]
    pub fn steady_ms(&self) -> u64 {
        self.steady_us() / 1000
    }

    /// Returns the time that tests have skipped.
    #[must_use]
    #[inline]
    pub fn advanced_ms(&self) -> u64 {
        self.shared.advanced_ms.load(Ordering::Acquire)
    }

    /// Skips time. Timers that run already do not notice it, so the caller must wake their tasks.
    pub fn advance(&self, by_ms: u64) {
        self.shared.advanced_ms.fetch_add(by_ms, Ordering::AcqRel);
    }

    /// Undoes all advances. The time goes back, so no queue may exist.
    pub fn rewind(&self) {
        self.shared.advanced_ms.store(0, Ordering::Release);
    }

    #[inline]
    fn steady_us(&self) -> u64 {
        #[cfg(any(test, feature = "testing"))]
        if let Some(simulated_ms) = self.simulated_ms {
            return simulated_ms.load(Ordering::Relaxed) * 1000;
        }
        self.started_us + uptime_us().saturating_sub(self.started_uptime_us)
    }

    /// Returns the instant at which [`Self::now_ms`] reaches `at_ms`; an instant in the past if it already
    /// has. After the machine was suspended, the instant is earlier than before.
    #[must_use]
    pub(crate) fn instant_of(&self, at_ms: u64) -> TimerInstant {
        self.instant_after(self.running_ms_at(at_ms))
    }

    /// Returns the time until the steady time reaches the next multiple of `interval`. Regular work sleeps for this
    /// time, so that an idle node wakes once for all of it.
    pub fn until_next(&self, interval: Duration) -> Duration {
        let interval_us = to_ms(interval).max(1) * 1000;
        // Timers use another clock, and may fire a moment before the multiple for which they were set.
        Duration::from_micros(interval_us + EARLY_US - (self.steady_us() + EARLY_US) % interval_us)
    }

    /// Returns for how long the node will have run when [`Self::now_ms`] reaches `at_ms`. Timers count this time.
    #[inline]
    pub(super) fn running_ms_at(&self, at_ms: u64) -> u64 {
        let suspended_ms = self.shared.suspended_ms.load(Ordering::Relaxed);
        at_ms.saturating_sub(self.started_ms() + suspended_ms + self.advanced_ms())
    }

    /// Returns the instant for a result of [`Self::running_ms_at`].
    pub(super) fn instant_after(&self, running_ms: u64) -> TimerInstant {
        let fraction = Duration::from_micros(self.started_us % 1000);
        for_timers(self.started + Duration::from_millis(running_ms).min(MAX_DELAY).saturating_sub(fraction))
    }

    /// Converts a time of the node to the system clock's time.
    #[must_use]
    pub fn to_unix_ms(&self, at_ms: u64) -> u64 {
        at_ms.saturating_add_signed(self.shared.ahead_ms.load(Ordering::Relaxed))
    }

    /// Returns the current time of the system clock.
    #[must_use]
    pub fn now_unix_ms(&self) -> u64 {
        self.to_unix_ms(self.now_ms())
    }

    /// Converts a time of the system clock to the node's time.
    #[must_use]
    pub fn node_ms_of(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add_signed(-self.shared.ahead_ms.load(Ordering::Relaxed))
    }

    /// Compares the node's time with the clocks of the system. Returns the first change since the last call.
    pub fn follow(&self) -> Option<ClockChange> {
        let now_ms = self.steady_ms();
        let (unix_ms, counted_ms) = (unix_us() / 1000, to_ms(self.started.elapsed()));
        if self.steady_ms() > now_ms + READING_MS_MAX {
            return None;
        }
        self.compare(now_ms, unix_ms, counted_ms)
    }

    fn compare(&self, now_ms: u64, unix_ms: u64, counted_ms: u64) -> Option<ClockChange> {
        let suspended_ms = self.suspended_after(now_ms - self.started_ms(), counted_ms);
        let before_ms = self.shared.suspended_ms.swap(suspended_ms, Ordering::Relaxed);
        if suspended_ms > before_ms {
            return Some(ClockChange::Suspended(suspended_ms - before_ms));
        }
        let ahead_ms = unix_ms.wrapping_sub(now_ms).cast_signed();
        let set_ms = ahead_ms - self.shared.ahead_ms.load(Ordering::Relaxed);
        if set_ms.unsigned_abs() < DIFFERENCE_MS_MIN {
            return None;
        }
        self.shared.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        self.save();
        Some(ClockChange::Set(set_ms))
    }

    /// Returns the time in which the machine was suspended since the start.
    #[must_use]
    pub(crate) fn suspended_ms(&self) -> u64 {
        let (passed_us, counted) =
            (uptime_us().saturating_sub(self.started_uptime_us), self.started.elapsed());
        self.suspended_after(passed_us / 1000, to_ms(counted))
    }

    /// Small differences come from the time between two readings.
    fn suspended_after(&self, passed_ms: u64, counted_ms: u64) -> u64 {
        let known_ms = self.shared.suspended_ms.load(Ordering::Relaxed);
        let suspended_ms = passed_ms.saturating_sub(counted_ms);
        if suspended_ms >= known_ms + DIFFERENCE_MS_MIN { suspended_ms } else { known_ms }
    }

    /// Records the time for the next start.
    pub fn save(&self) {
        let ahead_ms = self.shared.ahead_ms.load(Ordering::Relaxed).cast_unsigned();
        let saved = self.shared.file.as_ref().map(|file| file.write(TIME, [self.steady_ms(), ahead_ms]));
        if let Some(Err(error)) = saved {
            tracing::warn!("messages may expire at a wrong time after a restart: {error}");
        }
    }
}

const MAX_DELAY: Duration = Duration::from_secs(60 * 60 * 24 * 365);

/// Returns the time of a new run. The last one ended after `last_ms`, when the system clock was `ahead_ms`
/// ahead.
fn resumed_ms(unix_ms: u64, last_ms: u64, ahead_ms: i64) -> u64 {
    let is_kept = ahead_ms.unsigned_abs() >= KEPT_DIFFERENCE_MS_MIN;
    let now_ms = if is_kept { unix_ms.saturating_add_signed(-ahead_ms) } else { unix_ms };
    // The clock of a machine without a battery may begin in the past.
    now_ms.max(last_ms)
}

/// Returns the time of a node that starts while others of its cluster run.
///
/// A report is always a little old. If that explains its difference from the system clock, the system clock is the better
/// source. Otherwise each start would lose a few milliseconds, and the heartbeats of the nodes would wake each other
/// one after the other instead of together. A system clock that is further ahead is wrong, and would give a rate limit extra
/// tokens when this node becomes its leader.
fn joined_ms(unix_ms: u64, reported_ms: u64, age_ms_max: u64) -> u64 {
    if unix_ms.wrapping_sub(reported_ms) <= age_ms_max.min(REPORT_AGE_MS_MAX) { unix_ms } else { reported_ms }
}

fn unix_us() -> u64 {
    u64::try_from(unix_time().as_micros()).unwrap_or(u64::MAX)
}

fn to_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn setting_the_system_clock_changes_only_the_conversion() {
        let clock = Clock::start();
        let (start, unix) = (clock.started_ms(), |ms: u64| clock.to_unix_ms(clock.started_ms() + ms));
        assert_eq!(clock.compare(start + 100, start + 900, 100), None);
        assert_eq!(unix(0), start);
        assert_eq!(clock.compare(start + 100, start + 100 + HOUR_MS, 100), Some(ClockChange::Set(3_600_000)));
        assert_eq!(clock.compare(start + 200, start + 200 + HOUR_MS, 200), None);
        assert_eq!(unix(5), start + 5 + HOUR_MS);
        assert_eq!(clock.node_ms_of(unix(5)), start + 5);
        assert_eq!(clock.compare(start + 300, start + 300, 300), Some(ClockChange::Set(-3_600_000)));
        assert_eq!(unix(5), start + 5);
        assert!((start..start + 60_000).contains(&clock.now_ms()));
    }

    #[test]
    fn timers_end_earlier_after_the_machine_was_suspended() {
        let clock = Clock::start();
        let (start, before) = (clock.started_ms(), clock.instant_of(clock.started_ms() + 2 * HOUR_MS));
        let change = clock.compare(start + HOUR_MS + 100, start + HOUR_MS + 100, 100);
        assert_eq!(change, Some(ClockChange::Suspended(HOUR_MS)));
        assert_eq!(clock.compare(start + HOUR_MS + 200, start + HOUR_MS + 200, 200), None);
        let after = clock.instant_of(start + 2 * HOUR_MS);
        assert_eq!(before - after, Duration::from_millis(HOUR_MS));
    }

    #[test]
    fn a_joining_node_does_not_lose_the_time_that_the_report_took() {
        assert_eq!([997, 1003, 1012].map(|unix_ms| joined_ms(unix_ms, 1000, 3)), [1000, 1003, 1000]);
    }

    #[test]
    fn time_continues_after_a_restart() {
        let last = 1_800_000_000_000;
        // The clock was right, and the node was down for an hour.
        assert_eq!(resumed_ms(last + HOUR_MS, last, 0), last + HOUR_MS);
        assert_eq!(resumed_ms(last + HOUR_MS, last, 2000), last + HOUR_MS);
        // It was set during the last run: forward after a start in the past, or back.
        assert_eq!(resumed_ms(last + 31 * HOUR_MS, last, 30 * 3_600_000), last + HOUR_MS);
        assert_eq!(resumed_ms(last - 29 * HOUR_MS, last, -30 * 3_600_000), last + HOUR_MS);
        // It lost its time while the machine was off.
        assert_eq!(resumed_ms(5, last, 0), last);
    }

    #[test]
    fn the_difference_from_the_system_clock_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let first = Clock::resume(dir.path(), None).unwrap();
        let now_ms = first.now_ms();
        let unix_ms = now_ms - 30 * HOUR_MS;
        assert!(first.compare(now_ms, unix_ms, now_ms - first.started_ms()).is_some());
        // The real clock was not set, so the second run is as far ahead as the first one says.
        let second = Clock::resume(dir.path(), None).unwrap();
        let ahead_ms = second.now_ms() - now_ms;
        assert!((30 * HOUR_MS..30 * HOUR_MS + 60_000).contains(&ahead_ms), "{ahead_ms}");
        assert!(second.to_unix_ms(second.now_ms()).abs_diff(now_ms) < 60_000);
        // The time of running nodes comes first.
        let third = Clock::resume(
            dir.path(),
            Some(ReportedTime { now_ms: now_ms - HOUR_MS, asked: TimerInstant::now() }),
        )
        .unwrap();
        assert!((now_ms - HOUR_MS..now_ms - HOUR_MS + 60_000).contains(&third.now_ms()));
        assert!(third.to_unix_ms(third.now_ms()).abs_diff(now_ms) < 60_000);
    }
}
