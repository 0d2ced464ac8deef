//! The queues of cluster version 1 that later versions do not have. Only a conversion meets them.
//!
//! In that version, a durable classic queue stayed on the node where it was declared, unless a policy had `ha-mode`. A later
//! policy gave it a *successor*: a queue in a Raft group with a new ID, which took over the name and the bindings. The
//! *predecessor* stayed on its node, and passed its messages on.
//!
//! The old log may still have such commands, and some nodes may have applied them already. So they keep their meaning until
//! the version is raised. That moves every durable queue to its group, where the conversion has stored its messages by then.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::queues::Queues;
use super::{Outcome, QueueEntry, Topology};
use crate::ids::{GroupId, Home, NodeId, QueueId};
use crate::versions;

/// A queue with a higher `x-max-priority` got no successor.
const PRIORITY_MAX: u8 = 127;

/// The node of a predecessor that all members of its group have copied. No member has this ID, so `forget` keeps it.
const EVERY_MEMBER: NodeId = 0;

/// The mark of a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationState {
    /// The predecessor and its node; `None` if it was lost with that node.
    pub predecessor: Option<(QueueId, NodeId)>,
    /// Whether the predecessor was found empty. It may have got messages since.
    pub is_complete: bool,
}

/// A durable queue or a predecessor whose messages exist only on one node.
#[derive(Debug)]
pub struct UnreplicatedQueue {
    pub entry: Arc<QueueEntry>,
    pub node: NodeId,
    /// The group that must get the messages.
    pub group: GroupId,
    pub is_predecessor: bool,
}

impl Topology {
    /// Returns nothing on a single node, and after the conversion.
    #[must_use]
    pub fn unreplicated_queues(&self) -> Vec<UnreplicatedQueue> {
        if self.cluster_version != versions::FIRST {
            return Vec::new();
        }
        let unreplicated = |queue: &Arc<QueueEntry>| {
            let (entry, is_predecessor) = match queue.home {
                Home::Node(_) => (Arc::clone(queue), false),
                Home::Group(_) => (predecessor(queue, &self.queues)?, true),
            };
            let Home::Node(node) = entry.home else { return None };
            Some(UnreplicatedQueue { entry, node, group: self.queues.group_of(queue.id)?, is_predecessor })
        };
        self.queues.iter().filter(|queue| queue.durable).filter_map(unreplicated).collect()
    }

    /// Ends version 1: gives each durable queue the group of its ID, and makes successors ordinary queues.
    pub(super) fn replicate_durable_queues(&mut self) -> Outcome {
        let converted = |queue: &Arc<QueueEntry>| {
            let home = Home::Group(self.queues.group_of(queue.id)?);
            let shard = self.queues.shard_of(home, queue.id);
            (queue.migration.is_some() || queue.durable && queue.home != home).then(|| QueueEntry {
                home,
                shard,
                migration: None,
                ..QueueEntry::clone(queue)
            })
        };
        let queues = self.queues.iter().filter_map(converted).collect();
        let outcome = self.change_queues(queues);
        self.raise_common_version();
        outcome
    }

    /// Creates the successor of a queue, if a policy asks for replicas and version 1 could give it some.
    pub(super) fn start_migration(&mut self, id: QueueId) -> Outcome {
        let Some(old) = self.queues.get(id).filter(|old| self.queues.is_clustered() && can_migrate(old))
        else {
            return Outcome::default();
        };
        let (old, mut changes) = (Arc::clone(old), Vec::new());
        let Home::Node(node) = old.home else { return Outcome::default() };
        let (id, home) = self.queues.place_next(true, node, &mut changes);
        let migration = Some(MigrationState { predecessor: Some((old.id, node)), is_complete: false });
        let shard = self.queues.shard_of(home, id);
        self.queues.remove(&old);
        let changed =
            self.change_queues(vec![QueueEntry { id, home, shard, migration, ..QueueEntry::clone(&old) }]);
        self.raise_common_version();
        changes.extend(changed.changes);
        Outcome {
            queue: changed.changed_queues.first().cloned(),
            created: true,
            changes,
            new_queues: changed.changed_queues,
            // The shard keeps a durable predecessor for the conversion. Any other has been empty since the restart.
            deleted_queues: Vec::from_iter((!old.durable).then_some(old)),
            ..Outcome::default()
        }
    }

    pub(super) fn complete_migration(&mut self, id: QueueId) -> Outcome {
        let completed = self.queues.get(id).and_then(|queue| {
            let migration = queue.migration.filter(|migration| !migration.is_complete)?;
            let migration = Some(MigrationState { is_complete: true, ..migration });
            Some(QueueEntry { migration, ..QueueEntry::clone(queue) })
        });
        self.change_queues(completed.into_iter().collect())
    }

    /// Keeps the predecessors, even if their nodes are forgotten later.
    pub(super) fn keep_predecessors(&mut self) -> Outcome {
        let kept = |queue: &Arc<QueueEntry>| {
            let migration = queue.migration?;
            let (id, _) = migration.predecessor.filter(|(_, node)| queue.durable && *node != EVERY_MEMBER)?;
            let migration = Some(MigrationState { predecessor: Some((id, EVERY_MEMBER)), ..migration });
            Some(QueueEntry { migration, ..QueueEntry::clone(queue) })
        };
        let queues = self.queues.iter().filter_map(kept).collect();
        self.change_queues(queues)
    }

    /// Ends the migrations whose predecessors are deleted. Their successors stay.
    pub(super) fn forget_predecessors(&mut self, is_deleted: impl Fn(&QueueEntry) -> bool) -> Outcome {
        if self.cluster_version != versions::FIRST {
            return Outcome::default();
        }
        let migration = Some(MigrationState { predecessor: None, is_complete: true });
        let successors = self
            .queues
            .iter()
            .filter(|queue| predecessor(queue, &self.queues).is_some_and(|it| is_deleted(&it)));
        let successors =
            successors.map(|queue| QueueEntry { migration, ..QueueEntry::clone(queue) }).collect();
        self.change_queues(successors)
    }

    fn change_queues(&mut self, mut queues: Vec<QueueEntry>) -> Outcome {
        queues.sort_unstable_by_key(|queue| queue.id);
        let mut outcome = Outcome::default();
        for queue in queues {
            if let Some(vhost) = self.vhosts.get_mut(&queue.vhost) {
                outcome.add(vhost.change_queue(queue, &mut self.queues));
            }
        }
        outcome
    }
}

/// The topology has no entry for a predecessor, because no request can reach it.
fn predecessor(successor: &QueueEntry, queues: &Queues) -> Option<Arc<QueueEntry>> {
    let (id, node) = successor.migration?.predecessor?;
    let home = Home::Node(node);
    Some(Arc::new(QueueEntry {
        id,
        home,
        shard: queues.shard_of(home, id),
        migration: None,
        ..successor.clone()
    }))
}

fn can_migrate(queue: &QueueEntry) -> bool {
    queue.asks_for_replicas()
        && !queue.drops_duplicates()
        && queue.settings.max_priority.is_none_or(|max| max <= PRIORITY_MAX)
}
