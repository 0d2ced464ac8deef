//! Published messages of a session that are not durable yet.

use std::collections::VecDeque;

use super::table::BatchRanges;
use crate::queue_requests::Response;

/// Minimum number of completed entries before the list is compacted.
const COMPACT_GAPS_MIN: usize = if cfg!(test) || warren_platform::IS_SIMULATED { 4 } else { 1024 };

/// Pending publishes in the order of their numbers. Their messages are numbered consecutively, so that the
/// shard can refer to them.
#[derive(Debug, Default)]
pub(super) struct SessionPublishes {
    next_message: u64,
    open: VecDeque<OpenPublish>,
    /// Number of completed entries in `open`.
    gaps: usize,
    /// Completed requests with the positions of their rejected messages.
    finished: Vec<(u64, BatchRanges)>,
}

#[derive(Debug)]
struct OpenPublish {
    number: u64,
    first: u64,
    count: u32,
    remaining: u32,
    rejected: BatchRanges,
}

impl SessionPublishes {
    /// Adds a request with `count` messages and returns the number of the first message.
    pub(super) fn begin(&mut self, number: u64, count: u32) -> u64 {
        let first = self.next_message;
        self.next_message += u64::from(count);
        if count == 0 {
            self.finished.push((number, Vec::new()));
        } else {
            self.open.push_back(OpenPublish { number, first, count, remaining: count, rejected: Vec::new() });
        }
        first
    }

    /// Returns whether the request is still pending.
    pub(super) fn is_open(&self, number: u64) -> bool {
        let at = self.open.partition_point(|open| open.number < number);
        self.open.get(at).is_some_and(|open| open.number == number && open.remaining > 0)
            || self.finished.iter().any(|(finished, _)| *finished == number)
    }

    /// Returns the number of the pending request that begins with this message.
    pub(super) fn request_of(&self, first: u64) -> Option<u64> {
        let at = self.open.binary_search_by_key(&first, |open| open.first).ok()?;
        Some(self.open[at].number)
    }

    /// Records the result of consecutive messages of one request.
    pub(super) fn resolve(&mut self, first: u64, count: u64, accepted: bool) {
        let at = self.open.partition_point(|open| open.first <= first);
        let open = at.checked_sub(1).and_then(|at| self.open.get_mut(at));
        // The result may belong to an earlier session of the node, whose requests were forgotten.
        let Some(open) = open.filter(|open| first - open.first < u64::from(open.count)) else { return };
        let count = u32::try_from(count).unwrap_or(u32::MAX).min(open.remaining);
        if count == 0 {
            return;
        }
        open.remaining -= count;
        if !accepted {
            let place = u32::try_from(first - open.first).unwrap_or(u32::MAX);
            open.rejected.push((place, count));
        }
        if open.remaining == 0 {
            let mut rejected = std::mem::take(&mut open.rejected);
            rejected.sort_unstable();
            self.finished.push((open.number, rejected));
            self.gaps += 1;
            self.compact();
        }
    }

    /// Removes completed entries. One request may be pending for days while millions after it complete.
    fn compact(&mut self) {
        while self.open.front().is_some_and(|open| open.remaining == 0) {
            self.open.pop_front();
            self.gaps -= 1;
        }
        if self.gaps > COMPACT_GAPS_MIN && self.gaps > self.open.len() / 2 {
            self.open.retain(|open| open.remaining > 0);
            self.gaps = 0;
        }
    }

    /// Returns the completed requests.
    pub(super) fn take_finished(&mut self) -> Vec<(u64, BatchRanges)> {
        std::mem::take(&mut self.finished)
    }

    /// Returns the positions of messages that were rejected so far, for pending requests.
    pub(super) fn rejected(&self) -> impl Iterator<Item = (u64, &BatchRanges)> {
        self.open.iter().filter(|open| !open.rejected.is_empty()).map(|open| (open.number, &open.rejected))
    }

    /// Drops all requests and ignores later results.
    pub(super) fn forget(&mut self) {
        self.open.clear();
        self.gaps = 0;
        self.finished.clear();
    }
}

/// Reports completed requests as ranges of consecutive numbers.
pub(super) fn report_runs(
    completed: &mut Vec<u64>,
    response: fn(u64, u64) -> Response,
    out: &mut Vec<Response>,
) {
    completed.sort_unstable();
    let runs = completed.chunk_by(|one, other| one + 1 == *other);
    out.extend(runs.filter_map(|run| Some(response(*run.first()?, *run.last()?))));
    completed.clear();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_requests_after_a_pending_one_are_removed() {
        let mut publishes = SessionPublishes::default();
        let pending = publishes.begin(1, 2);
        for number in 2..10_000 {
            let first = publishes.begin(number, 3);
            publishes.resolve(first, 1, false);
            publishes.resolve(first + 1, 2, true);
            assert_eq!(publishes.take_finished(), [(number, vec![(0, 1)])]);
            assert!(publishes.open.len() < 3 * COMPACT_GAPS_MIN, "{} publishes", publishes.open.len());
        }
        publishes.resolve(pending + 1, 1, true);
        assert!(publishes.is_open(1) && publishes.take_finished().is_empty());
        publishes.resolve(pending, 1, true);
        assert_eq!((publishes.take_finished(), publishes.open.len()), (vec![(1, Vec::new())], 0));
    }
}
