//! Decides whether the deliveries that a node reports to a new leader are still its own.
//!
//! A leader takes the deliveries of a node back if their link breaks, or if the node does not report in time. The node
//! cannot tell that from a failure of the leader, so it reports them to the next one. If that one believed it, a message
//! would have two holders, each of which can requeue it while the other works on it, and a replaced single active
//! consumer would get new messages beside its successor.
//!
//! So the group logs since which attempt the deliveries of each session are valid, and the report must name that attempt:
//!
//! ```text
//!                                         logged   node
//! attempt 1: a consumer starts              1       1     told by `DeliveriesReturned`
//! attempt 2: a new leader                   1       1     the report is accepted
//! the link breaks                         none      1
//! attempt 3: this or another leader         3       3     the report is refused, and the node forgets it
//! ```
//!
//! The simulation shows the failure in `returned-delivery-is-reported-again.jsonl`.

use super::{AttemptState, RemoteSession, ShardRequest};
use crate::queue_requests::Response;

/// State of the report of the current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// The leader believes the parts that have arrived, if any.
    Awaited,
    Complete,
    Refused,
}

impl RemoteSession {
    /// Judges the first batch of an attempt.
    pub(super) fn begin_report(&mut self, holds_since: Option<u64>, recovers_deliveries: bool) {
        if !recovers_deliveries || holds_since != self.progress.holds_since() {
            self.refuse_report();
        }
    }

    /// Prepares the mark of this round. Deliveries wait for its commit, so no consumer gets a message before the group has
    /// logged both that its node may hold it, and that the former holder has lost it.
    pub(in super::super) fn update_holds_since(&mut self, recovers_deliveries: bool) {
        match self.report {
            Report::Awaited if self.are_consumers_recovered => self.report = Report::Complete,
            Report::Awaited if !recovers_deliveries => self.refuse_report(),
            _ => {}
        }
        // A session that only publishes needs no log entry for this.
        if self.progress.holds_since().is_none()
            && self.state == AttemptState::Open
            && (!self.consumers.is_empty() || self.shard_requests.iter().any(ShardRequest::receives_message))
        {
            self.progress.set_holds_since(Some(self.attempt));
            self.responses.push(Response::DeliveriesReturned);
        }
    }

    fn refuse_report(&mut self) {
        self.report = Report::Refused;
        self.progress.set_holds_since(None);
    }
}
