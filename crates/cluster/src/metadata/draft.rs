//! Steps on the draft of the next topology that a single node and a cluster share.
//!
//! Everything that depends on the content of a command happens in a draft: the command itself, and the matching of
//! changed policies. Rows are logged and shards are notified afterwards. So after a panic it is enough to drop the draft.

use std::sync::Arc;

use warren_broker::topology::{Outcome, QueueEntry, Topology};
use warren_platform::task;
use warren_protocol::error::{AmqpError, precondition_failed};

use warren_node::base::containment::planted_panic;

/// Applies the policies that commands with these outcomes have changed. Returns the queues with new settings.
pub(super) fn apply_policies(draft: &mut Topology, outcomes: &[&Outcome]) -> Vec<Arc<QueueEntry>> {
    planted_panic("declaration", &outcomes);
    // A slow pattern takes long even in a small vhost.
    if draft.has_new_policies() { task::block_in_place(|| draft.apply_policies()) } else { Vec::new() }
}

/// Returns the error for a command that has panicked. It is stored in a cluster, so it must not contain the text of the
/// panic, which may differ between nodes.
pub(super) fn refusal() -> AmqpError {
    precondition_failed(
        "the command was rolled back because of an internal error; please report it with the details from \
         the broker's log",
    )
}
