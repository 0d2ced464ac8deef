//! Requests that get their response when a queue has reached a [`Goal`].

use warren_core::broker::ids::QueueId;

use super::Shard;
use crate::base::requests::{Goal, QueueResponse, ReplyTo};

/// A request is answered after this time in any case, because the shard cannot see that a requester on another node has left.
const WAIT_MAX_MS: u64 = 5000;

pub(super) struct AwaitedCounts {
    queue: QueueId,
    goal: Goal,
    reply_to: ReplyTo,
    pub(super) until_ms: u64,
}

impl Shard {
    pub(super) fn await_counts(&mut self, queue: QueueId, goal: Goal, reply_to: ReplyTo, now_ms: u64) {
        self.requesters.counts.push(AwaitedCounts { queue, goal, reply_to, until_ms: now_ms + WAIT_MAX_MS });
    }

    #[inline(never)]
    pub(super) fn answer_awaited_counts(&mut self, now_ms: u64) {
        self.requesters.counts.retain_mut(|awaited| {
            let slot = self.slots.get(&awaited.queue).filter(|slot| !slot.is_closed);
            let counts = slot.map(|slot| slot.queue.counts());
            let waits =
                now_ms < awaited.until_ms && counts.is_some_and(|counts| !awaited.goal.is_reached(&counts));
            if !waits {
                std::mem::take(&mut awaited.reply_to).respond(QueueResponse::Counts(counts));
            }
            waits
        });
    }
}
