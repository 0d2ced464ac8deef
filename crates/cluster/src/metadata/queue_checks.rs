//! Deletions that wait for the answer of their queue to whether it can be deleted.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use warren_broker::ids::QueueId;

use super::deletion::DeleteCheck;

/// Delay before an unused queue is checked again.
const DROP_RETRY_DELAY_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct QueueChecks {
    deletes: Vec<DeleteCheck>,
    /// Unused queues that still exist: time of the next check, queue, and since when it is unused.
    drop_retries: VecDeque<(u64, QueueId, Option<u64>)>,
}

impl QueueChecks {
    pub(super) fn add_delete(&mut self, check: Option<DeleteCheck>) {
        self.deletes.extend(check);
    }

    /// Returns deletions that have been answered.
    pub(super) fn take_answered_deletes(&mut self) -> Vec<DeleteCheck> {
        self.deletes.extract_if(.., |check| check.answer.get().is_some()).collect()
    }

    /// Schedules another check of an unused queue. Without it, the queue would stay forever if it was in use
    /// at the first check or did not answer.
    pub(super) fn retry_drop(&mut self, id: QueueId, idle_since_ms: Option<u64>, now_ms: u64) {
        self.drop_retries.push_back((now_ms + DROP_RETRY_DELAY_MS, id, idle_since_ms));
    }

    /// Returns the next queue that is due for another check.
    pub(super) fn next_drop_retry(&mut self, now_ms: u64) -> Option<(QueueId, Option<u64>)> {
        self.drop_retries.front().filter(|(at_ms, ..)| *at_ms <= now_ms)?;
        self.drop_retries.pop_front().map(|(_, id, idle_since_ms)| (id, idle_since_ms))
    }

    /// Returns ready if an answer has arrived.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut is_ready = false;
        for check in &mut self.deletes {
            is_ready |= check.answer.poll(cx).is_ready();
        }
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.drop_retries.front().map(|(at_ms, ..)| *at_ms)
    }
}
