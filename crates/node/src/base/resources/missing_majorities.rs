//! The majorities that are missing, and for which publishers of this node wait.
//!
//! In a cluster with more nodes than replicas, one group can lose its majority while the others work. Only the connections
//! that publish to it are blocked then; `clients/connection/block.rs` finds them. Every publish depends on
//! the metadata, so a node that is cut off from that majority blocks all its publishers.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use warren_platform::sync::lock;

/// The reason in `connection.blocked`.
pub(crate) const NO_MAJORITY: &str =
    "the cluster has no majority for queues that this node's clients publish to";

/// A majority that publishers need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Majority {
    /// Without it, this node cannot know whether it routes correctly.
    Metadata,
    /// That of a group of queues, by the number of its
    /// [mailbox](crate::base::queue_mailboxes::QueueMailboxes::all).
    Queues(u16),
}

#[derive(Debug, Default)]
pub struct MissingMajorities {
    /// The number of tasks that wait for each majority: connections for the metadata, and the queue client
    /// for a group.
    waiters: Mutex<BTreeMap<Majority, usize>>,
    /// Whether there are any. It is written under the lock, and lets publishers look without it.
    has_any: AtomicBool,
}

impl MissingMajorities {
    #[inline]
    pub fn any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    pub fn contains(&self, majority: Majority) -> bool {
        self.any() && lock(&self.waiters).contains_key(&majority)
    }

    pub fn begin_wait(&self, majority: Majority) {
        let mut waiters = lock(&self.waiters);
        *waiters.entry(majority).or_default() += 1;
        self.has_any.store(true, Ordering::Release);
    }

    /// Returns true if no other task waits for this majority.
    pub fn end_wait(&self, majority: Majority) -> bool {
        let mut waiters = lock(&self.waiters);
        if let Some(count) = waiters.get_mut(&majority).filter(|count| **count > 1) {
            *count -= 1;
            return false;
        }
        waiters.remove(&majority);
        self.has_any.store(!waiters.is_empty(), Ordering::Release);
        true
    }
}
