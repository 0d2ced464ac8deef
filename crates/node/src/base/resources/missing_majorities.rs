//! Groups without a majority, for which publishers of this node wait.
//!
//! In a cluster with more nodes than replicas, one group can lose its majority while the others work. Only the connections
//! that publish to it are blocked then; `clients/connection/block.rs` finds them. A node that is cut off itself has the
//! alarm [`Resource::Majority`](super::resource_alarm::Resource::Majority) instead, which blocks all publishers.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::lock;

/// The reason in `connection.blocked`.
pub(crate) const NO_MAJORITY: &str = "the cluster has no majority for queues of this node's publishers";

/// The groups, by the numbers of their [mailboxes](crate::base::queue_mailboxes::QueueMailboxes::all).
#[derive(Debug, Default)]
pub(crate) struct MissingMajorities {
    mailboxes: Mutex<BTreeSet<u16>>,
    /// Whether there are any. It is written under the lock, and lets publishers look without it.
    has_any: AtomicBool,
}

impl MissingMajorities {
    #[inline]
    pub(crate) fn any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    pub(crate) fn contains(&self, mailbox: u16) -> bool {
        self.any() && lock(&self.mailboxes).contains(&mailbox)
    }

    pub(crate) fn set(&self, mailbox: u16, is_missing: bool) {
        let mut mailboxes = lock(&self.mailboxes);
        if is_missing {
            mailboxes.insert(mailbox);
        } else {
            mailboxes.remove(&mailbox);
        }
        self.has_any.store(!mailboxes.is_empty(), Ordering::Release);
    }
}
