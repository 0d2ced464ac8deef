//! Invariants that span the replicas of a group. Only the simulation sees all nodes, so only it can check them.

use warren_broker::ids::{GroupId, QueueId};
use warren_broker::queue::Queue;
use warren_platform::witness;

/// After the same entry, a queue is the same on the leader and on each follower.
///
/// A follower that differs does no harm until it becomes the leader, which may be much later and for a short time. The
/// comparison finds a record that is missing or replayed wrongly at the entry that has it.
pub(super) fn check_queue(group: GroupId, (term, index): (u64, u64), id: QueueId, queue: &Queue) {
    witness::agree(|| {
        (format!("queue {} after entry {group}:{index} of term {term}", id.0), queue.outline())
    });
}

/// Notes an entry that a leader has applied.
pub(super) fn entry_proposed(group: GroupId, index: u64) {
    witness::highest("entry", group.into(), index);
}

/// Returns the first entry after which queues that are loaded now can be compared. Checkpoints and snapshots write one
/// queue after the other, so they may contain effects of any entry that exists.
pub(super) fn first_comparable_entry(group: GroupId) -> u64 {
    witness::highest("entry", group.into(), 0) + 1
}

/// Once a leader has had the lease, none of an earlier term has it. Both would deliver the same messages.
pub(super) fn check_lease(group: GroupId, term: u64) {
    debug_assert_eq!(
        witness::highest("lease", group.into(), term),
        term,
        "a former leader must have no lease"
    );
}
