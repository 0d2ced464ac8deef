//! Requests that get their response when a queue has reached a [`Goal`].
//!
//! Each federated queue has such a request all the time. So a round looks only at the queues that it has changed.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker::ids::QueueId;
use warren_broker::maps::Map;

use super::Slot;
use crate::base::requests::{Goal, QueueResponse, ReplyTo};

/// A request is answered after this time in any case, because the shard cannot see that a requester on another node has left.
const WAIT_MAX_MS: u64 = 5000;

#[derive(Default)]
pub(super) struct AwaitedCounts {
    /// By queue, and then by the end of the wait.
    requests: BTreeMap<QueueId, Vec<(u64, Goal, ReplyTo)>>,
    /// The end of the first wait for each queue.
    deadlines: BTreeSet<(u64, QueueId)>,
    changed: Vec<QueueId>,
}

impl AwaitedCounts {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    #[inline]
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        if self.changed.is_empty() { self.deadlines.first().map(|(until_ms, _)| *until_ms) } else { Some(0) }
    }

    #[inline]
    pub(super) fn note_change(&mut self, queue: QueueId) {
        if !self.is_empty() && self.changed.last() != Some(&queue) && self.requests.contains_key(&queue) {
            self.changed.push(queue);
        }
    }

    pub(super) fn add(&mut self, queue: QueueId, goal: Goal, reply_to: ReplyTo, now_ms: u64) {
        let requests = self.requests.entry(queue).or_default();
        requests.push((now_ms + WAIT_MAX_MS, goal, reply_to));
        self.deadlines.insert((requests[0].0, queue));
        self.changed.push(queue);
    }

    /// Must be the last step of a round. A later change would cause another round, and above the memory limit each round
    /// updates queues, so the shard would never rest.
    #[inline(never)]
    pub(super) fn answer(&mut self, slots: &Map<QueueId, Box<Slot>>, now_ms: u64) {
        let Self { requests, deadlines, changed } = self;
        changed.extend(
            deadlines.iter().take_while(|(until_ms, _)| *until_ms <= now_ms).map(|(_, queue)| *queue),
        );
        for queue in changed.drain(..) {
            let Some(waiting) = requests.get_mut(&queue) else { continue };
            let counts = slots.get(&queue).filter(|slot| !slot.is_closed).map(|slot| slot.queue.counts());
            let first_ms = waiting[0].0;
            let is_over = |(until_ms, goal, _): &mut (u64, Goal, ReplyTo)| {
                *until_ms <= now_ms || counts.is_none_or(|counts| goal.is_reached(&counts))
            };
            waiting
                .extract_if(.., is_over)
                .for_each(|(.., reply_to)| _ = reply_to.respond(QueueResponse::Counts(counts)));
            deadlines.remove(&(first_ms, queue));
            match waiting.first() {
                Some((until_ms, ..)) => _ = deadlines.insert((*until_ms, queue)),
                None => _ = requests.remove(&queue),
            }
        }
    }
}
