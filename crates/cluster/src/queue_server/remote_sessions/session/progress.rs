//! Progress of a session: the requests that were executed, and how much of that is in the log.

use std::collections::{BTreeMap, VecDeque};

use warren_broker::named::Failure;
use warren_node::queues::shard::take_up_to;

use crate::queue_requests::SessionId;
use crate::queue_server::remote_sessions::table::{BatchRanges, SessionRecord};

#[derive(Debug, Default)]
pub(super) struct SessionProgress {
    /// All requests up to this number were passed to the shard.
    last_number: u64,
    /// The session knows the results of all requests below this number.
    completed_below: u64,
    /// Requests that become durable with the next log entry.
    unlogged: Vec<u64>,
    /// Requests that become durable when the log is synced up to an index.
    logged: VecDeque<(u64, Vec<u64>)>,
    /// Rejected messages by request, kept until the session knows the result.
    rejected: BTreeMap<u64, BatchRanges>,
    /// The rejected messages that the group has already logged.
    marked_rejections: BTreeMap<u64, BatchRanges>,
    /// Failures by request, kept until the session knows the result: those that the group has logged, and the others.
    marked_failures: BTreeMap<u64, Failure>,
    failures: BTreeMap<u64, Failure>,
    /// See [`SessionRecord::holds_since`].
    holds_since: Option<u64>,
    needs_mark: bool,
}

impl SessionProgress {
    pub(super) fn from_record(record: SessionRecord) -> Self {
        let SessionRecord { last_number, completed_below, rejected, failures, holds_since, .. } = record;
        Self {
            last_number,
            completed_below,
            marked_rejections: rejected.clone(),
            marked_failures: failures,
            rejected,
            holds_since,
            ..Self::default()
        }
    }

    /// Returns the number of the first request that was not executed.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// Records a request as executed. Returns false if it was executed before.
    pub(super) fn advance_to(&mut self, number: u64) -> bool {
        let is_new = number > self.last_number;
        self.last_number = self.last_number.max(number);
        is_new
    }

    /// Records that the session knows the results of all requests below this number.
    pub(super) fn complete_below(&mut self, number: u64) {
        // Skipped requests left no log record or were never sent.
        self.advance_to(number.saturating_sub(1));
        if number > self.completed_below {
            self.completed_below = number;
            self.failures = self.failures.split_off(&number);
            self.marked_failures = self.marked_failures.split_off(&number);
            self.rejected = self.rejected.split_off(&number);
            self.marked_rejections = self.marked_rejections.split_off(&number);
        }
    }

    pub(super) fn rejected(&self, number: u64) -> Option<&BatchRanges> {
        self.rejected.get(&number)
    }

    pub(super) fn set_rejected(&mut self, number: u64, positions: BatchRanges) {
        self.rejected.insert(number, positions);
    }

    pub(super) fn take_rejected(&mut self, number: u64) -> BatchRanges {
        self.rejected.remove(&number).unwrap_or_default()
    }

    pub(super) fn failure(&self, number: u64) -> Option<Failure> {
        self.failures.get(&number).or_else(|| self.marked_failures.get(&number)).copied()
    }

    pub(super) fn set_failure(&mut self, number: u64, failure: Failure) {
        self.failures.insert(number, failure);
    }

    /// Revokes the logged rejections of a request, if there are any.
    pub(super) fn revoke_rejections(&mut self, number: u64) {
        if self.marked_rejections.get(&number).is_some_and(|ranges| !ranges.is_empty()) {
            self.rejected.insert(number, Vec::new());
            self.needs_mark = true;
        }
    }

    pub(super) fn holds_since(&self) -> Option<u64> {
        self.holds_since
    }

    /// Sets [`SessionRecord::holds_since`]. A new value is part of the next log entry.
    pub(super) fn set_holds_since(&mut self, attempt: Option<u64>) {
        self.needs_mark |= std::mem::replace(&mut self.holds_since, attempt) != attempt;
    }

    /// Makes the progress part of the next log entry.
    pub(super) fn request_mark(&mut self) {
        self.needs_mark = true;
    }

    /// Returns the record for the next log entry, if one was requested. `publishes` and `dead_letters` are
    /// the rejected messages of pending requests.
    pub(super) fn take_mark<'a>(
        &mut self,
        session: SessionId,
        publishes: impl Iterator<Item = (u64, &'a BatchRanges)>,
        dead_letters: impl Iterator<Item = (u64, BatchRanges)>,
    ) -> Option<SessionRecord> {
        if !std::mem::take(&mut self.needs_mark) {
            return None;
        }
        let open = publishes.map(|(number, positions)| (number, positions.clone()));
        let all = open.chain(self.rejected.iter().map(|(number, positions)| (*number, positions.clone())));
        // Add pending requests last, because they replace earlier entries.
        let all = all.chain(dead_letters);
        let rejected: BTreeMap<_, _> =
            all.filter(|(number, positions)| self.is_unmarked(*number, positions)).collect();
        self.marked_rejections.extend(rejected.clone());
        let Self { last_number, completed_below, holds_since, .. } = *self;
        let failures = std::mem::take(&mut self.failures);
        self.marked_failures.extend(&failures);
        Some(SessionRecord { session, last_number, completed_below, rejected, failures, holds_since })
    }

    /// Returns whether the group has not logged these rejections yet.
    fn is_unmarked(&self, number: u64, positions: &BatchRanges) -> bool {
        self.marked_rejections.get(&number).map_or(!positions.is_empty(), |marked| marked != positions)
    }

    /// Adds a request that is complete when the next log entry is synced.
    pub(super) fn await_log(&mut self, number: u64) {
        self.needs_mark = true;
        self.unlogged.push(number);
    }

    pub(super) fn awaits_log(&self, number: u64) -> bool {
        self.unlogged.contains(&number)
            || self.logged.iter().any(|(_, numbers)| numbers.binary_search(&number).is_ok())
    }

    /// Sets the log index at which the requests since the last call are durable.
    pub(super) fn logged(&mut self, index: u64) {
        if !self.unlogged.is_empty() {
            self.logged.push_back((index, std::mem::take(&mut self.unlogged)));
        }
    }

    /// Removes and returns the requests whose log entries are synced.
    pub(super) fn take_durable(&mut self, synced: u64) -> impl Iterator<Item = u64> {
        take_up_to(&mut self.logged, synced).flatten()
    }
}
