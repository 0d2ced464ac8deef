//! Answers of queues that requests wait for: whether a queue can be deleted, and whether a new binding has
//! received the exchange's history.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use warren_core::broker::ids::QueueId;
use warren_core::broker::topology::Outcome;

use super::deletion::DeleteCheck;
use super::effects::HISTORY_REPLAY_TIMEOUT_MS;
use super::reply::CommandReplyTo;
use crate::base::requests::PendingResponse;

/// Delay before an unused queue is checked again.
const DROP_RETRY_DELAY_MS: u64 = 1_000;

/// A new binding whose requester is answered when the history has been replayed.
#[derive(Debug)]
struct PendingBinding {
    done: PendingResponse,
    reply: CommandReplyTo,
    outcome: Outcome,
    deadline_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct QueueChecks {
    deletes: Vec<DeleteCheck>,
    bindings: Vec<PendingBinding>,
    /// Unused queues that still exist: time of the next check, queue, and since when it is unused.
    drop_retries: VecDeque<(u64, QueueId, Option<u64>)>,
}

impl QueueChecks {
    pub(super) fn add_delete(&mut self, check: Option<DeleteCheck>) {
        self.deletes.extend(check);
    }

    pub(super) fn add_binding(
        &mut self,
        done: PendingResponse,
        reply: CommandReplyTo,
        outcome: Outcome,
        now_ms: u64,
    ) {
        let deadline_ms = now_ms + HISTORY_REPLAY_TIMEOUT_MS;
        self.bindings.push(PendingBinding { done, reply, outcome, deadline_ms });
    }

    /// Returns bindings that have received the history.
    pub(super) fn take_finished_bindings(&mut self, now_ms: u64) -> Vec<(CommandReplyTo, Outcome)> {
        // If the exchange is deleted in the meantime, there is no answer.
        let is_done =
            |binding: &mut PendingBinding| binding.done.get().is_some() || binding.deadline_ms <= now_ms;
        let done = self.bindings.extract_if(.., is_done);
        done.map(|PendingBinding { reply, outcome, .. }| (reply, outcome)).collect()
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
        for binding in &mut self.bindings {
            is_ready |= binding.done.poll(cx).is_ready();
        }
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let next_binding_deadline = self.bindings.iter().map(|binding| binding.deadline_ms).min();
        next_binding_deadline.into_iter().chain(self.drop_retries.front().map(|(at_ms, ..)| *at_ms)).min()
    }
}
