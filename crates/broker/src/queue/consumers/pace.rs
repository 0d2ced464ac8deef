//! How promptly a consumer settles its deliveries.
//!
//! A *pause* is a time in which a consumer has deliveries and settles none. Pauses are measured once per batch of
//! settlements, so single messages need no time stamps.

/// The longest pause stops counting as usual after this time, so that one outage does not excuse all later ones.
const LONGEST_PAUSE_MEMORY_MS: u64 = 60 * 60 * 1000;

/// The time of a command, and the number of deliveries that all consumers of the queue have settled before it.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::queue) struct Progress {
    pub(in crate::queue) now_ms: u64,
    pub(in crate::queue) settled: u64,
}

/// The length of a pause, and the number of deliveries that other consumers have settled during it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) struct Pause {
    pub(in crate::queue) ms: u64,
    pub(in crate::queue) overtaken_by: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::queue) struct Pace {
    /// The start of the current pause.
    start: Progress,
    /// The pause before, unless the consumer has been without deliveries since.
    previous: Pause,
    /// The length and the end of the longest recent pause; `None` before the first settlement.
    longest: Option<(u64, u64)>,
}

impl Pace {
    /// Begins a pause of a consumer that had no deliveries.
    #[inline]
    pub(in crate::queue) fn begin(&mut self, now: Progress) {
        self.start = now;
        self.previous = Pause::default();
    }

    /// Ends a pause with the settlement of `count` deliveries, and begins the next.
    #[inline]
    pub(in crate::queue) fn settle(&mut self, now: Progress, count: u64) {
        self.previous = self.current(now);
        self.start = Progress { settled: now.settled + count, ..now };
        let is_outdone = |(ms, end_ms): (u64, u64)| {
            ms <= self.previous.ms || end_ms + LONGEST_PAUSE_MEMORY_MS < now.now_ms
        };
        if self.longest.is_none_or(is_outdone) {
            self.longest = Some((self.previous.ms, now.now_ms));
        }
    }

    /// Returns the longer of the last two pauses. A slow consumer would otherwise look well after each settlement.
    pub(in crate::queue) fn recent(&self, now: Progress) -> Pause {
        self.current(now).max(self.previous)
    }

    pub(in crate::queue) fn longest_ms(&self) -> Option<u64> {
        self.longest.map(|(ms, _)| ms)
    }

    #[inline]
    fn current(&self, now: Progress) -> Pause {
        Pause {
            ms: now.now_ms.saturating_sub(self.start.now_ms),
            overtaken_by: now.settled - self.start.settled,
        }
    }
}
