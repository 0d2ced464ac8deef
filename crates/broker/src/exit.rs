//! The reasons for which a message leaves its queue, and their counters.
//!
//! One function removes messages from a queue, and it requires an [`Exit`]. So for every queue
//!
//! ```text
//! entered = still there + the sum over all exits
//! ```
//!
//! The counters begin when the queue is created, restarted or gets a new leader. The messages that it has at that
//! moment count as entered.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::undeliverable::Reason;

/// Why a message has left its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Acknowledged,
    /// Delivered to a consumer that does not acknowledge.
    NoAck,

    /// Stored by the queues behind the dead-letter exchange.
    DeadLettered,
    /// Stored elsewhere by a message job.
    Moved,
    /// Stored by its target queues after its delay.
    Due,
    /// A half message that its target queues have stored.
    Committed,
    /// Entered the same queue again with another due time: a changed delay, or the check of a half message.
    Rescheduled,

    /// The time to live ended in a queue without a dead-letter exchange.
    Expired,
    /// Rejected in a queue without a dead-letter exchange.
    Rejected,
    /// Pushed out by `drop-head` in a queue without a dead-letter exchange.
    DropHead,
    /// Removed by a purge or by a message job that deletes.
    Purged,
    QueueDeleted,
    /// Removed by the limits of a stream.
    Retention,
    Cancelled,
    Replaced,
    RolledBack,
    Duplicate,

    /// The broker could not place the message, see [`super::undeliverable`].
    Undeliverable(Reason),
}

/// The exits that users cause or ask for, with their names in the HTTP API and in metrics.
const EXPECTED: [(Exit, &str); 17] = [
    (Exit::Acknowledged, "acknowledged"),
    (Exit::NoAck, "no_ack"),
    (Exit::DeadLettered, "dead_lettered"),
    (Exit::Moved, "moved"),
    (Exit::Due, "due"),
    (Exit::Committed, "committed"),
    (Exit::Rescheduled, "rescheduled"),
    (Exit::Expired, "expired"),
    (Exit::Rejected, "rejected"),
    (Exit::DropHead, "drop_head"),
    (Exit::Purged, "purged"),
    (Exit::QueueDeleted, "queue_deleted"),
    (Exit::Retention, "retention"),
    (Exit::Cancelled, "cancelled"),
    (Exit::Replaced, "replaced"),
    (Exit::RolledBack, "rolled_back"),
    (Exit::Duplicate, "duplicate"),
];
const EXITS: usize = EXPECTED.len() + Reason::ALL.len();
const ENTERED: &str = "entered";
const FAILED: &str = "failed";

impl Exit {
    fn all() -> impl Iterator<Item = Self> {
        EXPECTED.into_iter().map(|(exit, _)| exit).chain(Reason::ALL.map(Self::Undeliverable))
    }

    #[inline]
    fn index(self) -> usize {
        match self {
            Self::Undeliverable(reason) => EXPECTED.len() + reason as usize,
            exit => EXPECTED.iter().position(|(other, _)| *other == exit).expect("all exits are listed"),
        }
    }

    /// Returns the name in the HTTP API and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Undeliverable(reason) => reason.name(),
            exit => EXPECTED[exit.index()].1,
        }
    }
}

/// How many messages have entered one or more queues, and how many have left for each reason. Between nodes it is a
/// map from names to numbers above 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "BTreeMap<String, u64>", from = "BTreeMap<String, u64>")]
pub struct MessageFlow {
    entered: u64,
    exits: [u64; EXITS],
    /// Messages that consumers have given up, and that leave as dead letters or as undeliverable.
    failed: u64,
}

impl MessageFlow {
    #[inline]
    pub fn enter(&mut self, count: u64) {
        self.entered += count;
    }

    #[inline]
    pub fn leave(&mut self, exit: Exit, count: u64) {
        self.exits[exit.index()] += count;
    }

    /// Counts messages that leave without having been stored, such as duplicates.
    pub fn pass_through(&mut self, exit: Exit, count: u64) {
        self.enter(count);
        self.leave(exit, count);
    }

    #[must_use]
    pub fn entered(&self) -> u64 {
        self.entered
    }

    #[must_use]
    pub fn count(&self, exit: Exit) -> u64 {
        self.exits[exit.index()]
    }

    /// Counts rejections, and returns beyond the delivery limit, whose exit is not known yet.
    pub fn fail(&mut self, count: u64) {
        self.failed += count;
    }

    /// Returns the number of messages that consumers have given up, wherever these went.
    #[must_use]
    pub fn rejections(&self) -> u64 {
        self.failed + self.count(Exit::Rejected)
    }

    /// Returns the number of messages that have entered and not left.
    #[must_use]
    pub fn remaining(&self) -> u64 {
        self.entered - self.exits.iter().sum::<u64>()
    }

    /// Returns the exits that have occurred, with their counts.
    pub fn exits(&self) -> impl Iterator<Item = (Exit, u64)> {
        Exit::all().zip(self.exits).filter(|(_, count)| *count > 0)
    }

    /// Returns all counters in a fixed order.
    pub fn counters_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        [&mut self.entered, &mut self.failed].into_iter().chain(&mut self.exits)
    }

    pub fn add(&mut self, other: &Self) {
        self.entered += other.entered;
        self.failed += other.failed;
        self.exits.iter_mut().zip(other.exits).for_each(|(sum, count)| *sum += count);
    }
}

impl From<MessageFlow> for BTreeMap<String, u64> {
    fn from(flow: MessageFlow) -> Self {
        let exits = flow.exits().map(|(exit, count)| (exit.name(), count));
        let failed = (flow.failed > 0).then_some((FAILED, flow.failed));
        exits
            .chain(failed)
            .chain([(ENTERED, flow.entered)])
            .map(|(name, count)| (name.to_owned(), count))
            .collect()
    }
}

impl From<BTreeMap<String, u64>> for MessageFlow {
    fn from(counts: BTreeMap<String, u64>) -> Self {
        let count = |name: &str| counts.get(name).copied().unwrap_or(0);
        let mut flow = Self { entered: count(ENTERED), failed: count(FAILED), ..Self::default() };
        Exit::all().for_each(|exit| flow.leave(exit, count(exit.name())));
        flow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_exit_has_its_own_counter_and_name() {
        let mut flow = MessageFlow::default();
        Exit::all().zip(1..).for_each(|(exit, count)| flow.pass_through(exit, count));
        flow.enter(3);
        assert!(flow.exits().eq(Exit::all().zip(1..)));
        assert_eq!(flow.remaining(), 3);
        let sent = serde_json::to_string(&flow).unwrap();
        assert_eq!(serde_json::from_str::<MessageFlow>(&sent).unwrap(), flow);
    }
}
