//! Applies commands so that a panic can be undone.
//!
//! Everything that depends on the content of a command happens first, and changes only memory: the command itself, and
//! the matching of changed policies. Rows are logged and shards are notified afterwards. So after a panic the stored
//! rows still describe the topology before the command, and it is restored from them as at a start. The lock is not
//! released in between. Otherwise a client could route with a topology that has lost half of a binding, and get a
//! confirm for a message that no queue has.

use std::sync::{Arc, RwLockWriteGuard};

use warren_core::broker::topology::{Outcome, QueueEntry, Topology};
use warren_core::protocol::error::{AmqpError, precondition_failed};

use crate::base::containment::planted_panic;
use crate::base::shared::Shared;

/// The write lock of the topology. It lives outside the code that may panic, so that unwinding does not release it.
pub(super) struct TopologyLock<'a> {
    shared: &'a Shared,
    guard: Option<RwLockWriteGuard<'a, Topology>>,
}

impl<'a> TopologyLock<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self { shared, guard: None }
    }

    pub(super) fn get(&mut self) -> &mut Topology {
        self.guard.get_or_insert_with(|| self.shared.topology_mut())
    }

    pub(super) fn into_guard(self) -> RwLockWriteGuard<'a, Topology> {
        self.guard.unwrap_or_else(|| self.shared.topology_mut())
    }

    /// Applies the policies that commands with these outcomes have changed. Returns the queues with new settings.
    ///
    /// Matching all names of a vhost can take long, so clients may route and log in meanwhile. That is not possible if
    /// the commands have effects that must come before the unlock, such as a queue that its shard does not know yet.
    pub(super) fn apply_policies(&mut self, outcomes: &[&Outcome]) -> Vec<Arc<QueueEntry>> {
        planted_panic("declaration", &outcomes);
        if !self.get().has_new_policies() {
            return Vec::new();
        }
        let needs_lock = |outcome: &&Outcome| {
            !outcome.new_queues.is_empty()
                || !outcome.changed_queues.is_empty()
                || outcome.history_replay.is_some()
        };
        let updates = if outcomes.iter().any(needs_lock) {
            self.get().match_policies()
        } else {
            self.guard = None;
            self.shared.topology().match_policies()
        };
        self.get().apply_policies(updates)
    }

    /// Replaces the topology in which a command has panicked.
    pub(super) fn replace(mut self, mut restored: Topology) {
        restored.supersede(self.get());
        self.shared.set_topology_version(restored.version());
        *self.get() = restored;
    }
}

/// Returns the error for a command that has panicked. It is stored in a cluster, so it must not contain the text of the
/// panic, which may differ between nodes.
pub(super) fn refusal() -> AmqpError {
    precondition_failed(
        "the command was undone because of an internal error of the broker; its log has the details, please report them",
    )
}
