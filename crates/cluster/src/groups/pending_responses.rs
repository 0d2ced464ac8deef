//! Responses to sessions that must wait until their causes are committed.
//!
//! Deliveries and replies are sent when everything recorded before them is committed, and only while the
//! leader's lease is valid. Confirms that requests are complete or rejected are final and overtake them, with
//! two exceptions: a confirm must not overtake the reply to its own request, nor deliveries that wait for the
//! lease, because it may refer to one of them. Publishes refer to none, so their confirms never wait.

use std::collections::{BTreeSet, VecDeque};

use warren_broker::ids::NodeId;
use warren_node::queues::shard::take_up_to;

use crate::queue_requests::{Response, ResponseBatch};
use crate::queue_server::remote_sessions::NodeResponses;

/// Responses that wait to be sent.
#[derive(Debug, Default)]
pub(super) struct PendingResponses {
    /// Responses, each with the index of the shard record that must be committed first.
    waiting: VecDeque<(u64, NodeResponses)>,
    /// Items whose replies are waiting.
    pending_replies: BTreeSet<(NodeId, u64)>,
    /// Whether the lease has expired, so that another node may lead.
    has_no_lease: bool,
}

impl PendingResponses {
    /// Adds responses that depend on records up to `index`. Those that can be sent now are moved to `out`.
    pub(super) fn add(
        &mut self,
        index: u64,
        node_responses: impl IntoIterator<Item = NodeResponses>,
        out: &mut Vec<NodeResponses>,
    ) {
        for (node, mut batch) in node_responses {
            let delayed: Vec<_> =
                batch.responses.extract_if(.., |response| self.must_wait(node, response)).collect();
            if !delayed.is_empty() {
                self.waiting.push_back((index, (node, ResponseBatch { responses: delayed, ..batch })));
            }
            if !batch.responses.is_empty() {
                out.push((node, batch));
            }
        }
    }

    /// Sets whether the leader's lease is valid.
    pub(super) fn set_lease(&mut self, has_lease: bool) {
        self.has_no_lease = !has_lease;
    }

    /// Returns whether the leader's lease was valid in the last round.
    pub(super) fn has_lease(&self) -> bool {
        !self.has_no_lease
    }

    /// Moves responses to `out` whose records are committed. Call it only while the lease is valid.
    pub(super) fn release(&mut self, synced: u64, out: &mut Vec<NodeResponses>) {
        for (node, batch) in take_up_to(&mut self.waiting, synced) {
            for response in &batch.responses {
                if let Response::Reply(number, _) | Response::QueueGone(number) = response {
                    self.pending_replies.remove(&(node, *number));
                }
            }
            out.push((node, batch));
        }
    }

    /// Returns the index that the last response waits for.
    pub(super) fn last_index(&self) -> Option<u64> {
        self.waiting.back().map(|(index, _)| *index)
    }

    fn must_wait(&mut self, node: NodeId, response: &Response) -> bool {
        match response {
            // Until the entry that has closed a queue is committed, the next leader may continue with that queue.
            Response::Reply(number, _) | Response::QueueGone(number) => {
                self.pending_replies.insert((node, *number));
                true
            }
            Response::Done(..) if self.has_no_lease && !self.waiting.is_empty() => true,
            Response::Done(first, last) => {
                self.pending_replies.range((node, *first)..=(node, *last)).next().is_some()
            }
            Response::Deliver(_)
            | Response::StreamPosition(..)
            | Response::Drained(_)
            | Response::ConsumerCancelled(_)
            | Response::DeliveriesReturned => true,
            Response::Rejected(..)
            | Response::Failed(..)
            | Response::PublishesDone(..)
            | Response::NotLeader
            | Response::ResendFrom(_)
            | Response::AcceptsMessages(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_node::base::requests::QueueResponse;

    use super::*;
    use crate::queue_requests::QueueHome;

    fn node_responses(responses: Vec<Response>) -> Vec<NodeResponses> {
        vec![(3, ResponseBatch { session: 1, home: QueueHome::Group(1), attempt: 1, responses })]
    }

    fn names(out: &mut Vec<NodeResponses>) -> Vec<String> {
        let all = out.drain(..).flat_map(|(_, responses)| responses.responses);
        all.map(|response| format!("{response:?}")).collect()
    }

    #[test]
    fn confirms_do_not_overtake_deliveries_that_wait_for_the_lease() {
        let (mut pending, mut out) = (PendingResponses::default(), Vec::new());
        pending.set_lease(false);
        pending.add(7, node_responses(vec![Response::Done(1, 1), Response::ConsumerCancelled(9)]), &mut out);
        assert_eq!(names(&mut out), ["Done(1, 1)"]);
        let completed = vec![Response::Done(2, 2), Response::PublishesDone(3, 5)];
        pending.add(7, node_responses(completed), &mut out);
        assert_eq!(names(&mut out), ["PublishesDone(3, 5)"]);
        pending.set_lease(true);
        pending.release(7, &mut out);
        assert_eq!(names(&mut out), ["ConsumerCancelled(9)", "Done(2, 2)"]);
    }

    #[test]
    fn confirms_overtake_replies_that_wait_for_a_commit() {
        let (mut pending, mut out) = (PendingResponses::default(), Vec::new());
        let responses = vec![
            Response::Done(1, 2),
            Response::Reply(4, QueueResponse::Purge(Some(1))),
            Response::Done(3, 4),
        ];
        pending.add(7, node_responses(responses), &mut out);
        assert_eq!(names(&mut out), ["Done(1, 2)"]);
        pending.add(8, node_responses(vec![Response::Done(5, 6), Response::ConsumerCancelled(9)]), &mut out);
        assert_eq!(names(&mut out), ["Done(5, 6)"]);
        pending.release(6, &mut out);
        assert!(out.is_empty() && pending.waiting[0].0 == 7 && pending.last_index() == Some(8));
        pending.release(7, &mut out);
        assert_eq!(names(&mut out), ["Reply(4, Purge(Some(1)))", "Done(3, 4)"]);
        pending.release(8, &mut out);
        assert_eq!(names(&mut out), ["ConsumerCancelled(9)"]);
        assert!(pending.pending_replies.is_empty());
    }
}
