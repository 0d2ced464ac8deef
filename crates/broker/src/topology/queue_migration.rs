//! Migration of queues to replicated ones.
//!
//! A queue with a single replica cannot be replicated in place. If a policy asks for replicas, it
//! gets a successor: a new queue with its own ID in a Raft group, which takes over name and bindings. The
//! predecessor stays on its node without a name. Its messages, and messages still published to its ID, are
//! moved to the successor. The successor delivers nothing until it has received all messages of the
//! predecessor.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Topology;
use super::queues::Queues;
use super::{Change, Outcome, QueueEntry};
use crate::arguments::QueueSettings;
use crate::ids::{Home, NodeId, QueueId};
use crate::queue;
use crate::queue::MIGRATED_PRIORITY_MAX;

/// State of a successor's migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationState {
    /// The predecessor and its node; `None` if it was lost with that node.
    pub predecessor: Option<(QueueId, NodeId)>,
    /// Whether all messages of the predecessor have arrived.
    pub is_complete: bool,
}

impl QueueEntry {
    /// Returns whether a policy asks for replicas of this queue with a single replica, and the queue can get them.
    #[must_use]
    pub fn needs_migration(&self) -> bool {
        self.lacks_replicas() && self.migration_obstacle().is_none()
    }

    /// Returns whether this is a successor that does not have all messages of its predecessor yet.
    #[must_use]
    pub fn awaits_older_messages(&self) -> bool {
        self.migration_state() == queue::MigrationState::InProgress
    }

    /// Returns the queue's part in a migration.
    #[must_use]
    pub fn migration_state(&self) -> queue::MigrationState {
        match self.migration {
            None if self.successor.is_some() => queue::MigrationState::Replaced,
            None => queue::MigrationState::None,
            Some(migration) if migration.is_complete => queue::MigrationState::Complete,
            Some(_) => queue::MigrationState::InProgress,
        }
    }

    fn lacks_replicas(&self) -> bool {
        matches!(self.home, Home::Node(_))
            && !self.role.serves_exchange()
            && self.successor.is_none()
            && self.is_replicated()
    }

    /// Returns why the queue keeps its single replica although a policy asks for more, as a sentence for operators.
    #[must_use]
    pub fn migration_obstacle(&self) -> Option<String> {
        let reason = match self.settings.max_priority {
            _ if !self.lacks_replicas() => return None,
            _ if self.drops_duplicates() => {
                "it drops duplicates, and its message IDs and sequence numbers cannot be migrated".to_owned()
            }
            Some(max) if max > MIGRATED_PRIORITY_MAX => {
                format!("x-max-priority is above {MIGRATED_PRIORITY_MAX}")
            }
            Some(_) | None => return None,
        };
        Some(format!(
            "The queue is not replicated, because {reason}. Declare a new queue under the policy, and move the messages."
        ))
    }

    /// Returns whether the queue has deduplication or producer sequences.
    #[must_use]
    pub fn drops_duplicates(&self) -> bool {
        self.settings.deduplication.is_some() || self.settings.features().producers.is_some()
    }

    /// Returns whether the unacknowledged messages of one client restrict the deliveries to others.
    ///
    /// The migration of such a queue waits until they are settled. The successor does not know them, so it would give a
    /// partition or a group to a second worker while the first is still busy, or exceed its limit.
    #[must_use]
    pub fn restricts_unacked(&self) -> bool {
        let features = self.settings.features();
        self.settings.single_active_consumer
            || features.groups.is_some()
            || features.limits.unacked_max.is_some()
            || features.tenants.as_ref().is_some_and(|tenants| tenants.unacked_max > 0)
    }

    /// Returns the entry of the predecessor, unless it was lost with its node. It keeps only the
    /// settings that decide when messages expire and where they are dead-lettered.
    fn predecessor(&self, queues: &Queues) -> Option<Arc<Self>> {
        let (id, node) = self.migration?.predecessor?;
        let home = Home::Node(node);

        let settings = QueueSettings {
            message_ttl_ms: self.settings.message_ttl_ms,
            dead_letter_exchange: self.settings.dead_letter_exchange.clone(),
            dead_letter_routing_key: self.settings.dead_letter_routing_key.clone(),
            consumer_timeout_ms: self.settings.consumer_timeout_ms,
            max_priority: self.settings.max_priority,
            ..QueueSettings::default()
        };
        Some(Arc::new(Self {
            id,
            home,
            shard: queues.shard_of(home, id),
            auto_delete: false,
            settings,
            effective_policy: None,
            paused: false,
            migration: None,
            successor: Some(self.id),
            ..self.clone()
        }))
    }
}

impl Topology {
    /// Executes a step of migrations, and lets the names of the queues refer to the resulting successors.
    pub(super) fn migrate(&mut self, step: impl FnOnce(&mut Queues) -> Outcome) -> Outcome {
        let outcome = step(&mut self.queues);
        self.version += u64::from(outcome.created);
        let queues = outcome.new_queues.iter().chain(&outcome.changed_queues);
        for successor in queues.filter(|queue| queue.successor.is_none()) {
            if let Some(vhost) = self.vhosts.get_mut(&successor.vhost) {
                vhost.replace_queue(successor);
                if outcome.created {
                    vhost.version = self.version;
                }
            }
        }
        outcome
    }

    /// Returns the successor of a queue, if it has one. Messages that were routed before the migration go
    /// there.
    #[must_use]
    pub fn successor_of(&self, id: QueueId) -> Option<&Arc<QueueEntry>> {
        self.queues.get(self.queues.get(id)?.successor?)
    }

    /// Returns the predecessor of a queue, unless it has none or has lost it with its node.
    #[must_use]
    pub fn predecessor_of(&self, queue: &QueueEntry) -> Option<&Arc<QueueEntry>> {
        self.queues.predecessor(queue)
    }
}

impl Queues {
    /// Adds the predecessor of this queue, if it has one, and returns it.
    pub(super) fn add_predecessor(&mut self, successor: &QueueEntry) -> Option<Arc<QueueEntry>> {
        let predecessor = successor.predecessor(self)?;
        self.insert(&predecessor);
        Some(predecessor)
    }

    pub(super) fn predecessor(&self, successor: &QueueEntry) -> Option<&Arc<QueueEntry>> {
        self.get(successor.migration?.predecessor?.0)
    }

    /// Creates the replicated successor of a queue. No effect if the queue does not exist or has a successor
    /// already.
    pub(super) fn start_migration(&mut self, id: QueueId) -> Outcome {
        let is_due = |queue: &&Arc<QueueEntry>| self.is_clustered() && queue.needs_migration();
        let Some(predecessor) = self.get(id).filter(is_due).cloned() else { return Outcome::default() };
        let Home::Node(node) = predecessor.home else { return Outcome::default() };
        let mut changes = Vec::new();
        let (id, home) = self.place_next(true, node, &mut changes);
        let successor = Arc::new(QueueEntry {
            id,
            home,
            shard: self.shard_of(home, id),
            migration: Some(MigrationState { predecessor: Some((predecessor.id, node)), is_complete: false }),
            ..QueueEntry::clone(&predecessor)
        });
        self.insert(&successor);
        changes.extend(successor.row(self).map(Change::Put));
        let changed_queues = self.add_predecessor(&successor).into_iter().collect();
        Outcome { changed_queues, ..Outcome::of_new_queue(successor, changes) }
    }

    pub(super) fn complete_migration(&mut self, id: QueueId) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(successor) = self.get(id).cloned()
            && let Some(migration) = successor.migration.filter(|migration| !migration.is_complete)
        {
            self.set_complete(&successor, migration.predecessor, &mut outcome);
        }
        outcome
    }

    /// Deletes the predecessors that are lost with their node, and ends their migrations.
    pub(super) fn forget_predecessors(&mut self, is_lost: impl Fn(&QueueEntry) -> bool) -> Outcome {
        let is_from = |queue: &&Arc<QueueEntry>| self.predecessor(queue).is_some_and(|it| is_lost(it));
        let mut successors: Vec<_> = self.iter().filter(is_from).cloned().collect();
        successors.sort_unstable_by_key(|successor| successor.id);
        let mut outcome = Outcome::default();
        for successor in successors {
            if let Some(predecessor) = self.predecessor(&successor).cloned() {
                self.remove(&predecessor);
                outcome.deleted_queues.push(predecessor);
            }
            self.set_complete(&successor, None, &mut outcome);
        }
        outcome
    }

    fn set_complete(
        &mut self,
        successor: &QueueEntry,
        predecessor: Option<(QueueId, NodeId)>,
        outcome: &mut Outcome,
    ) {
        let migration = Some(MigrationState { predecessor, is_complete: true });
        let successor = Arc::new(QueueEntry { migration, ..successor.clone() });
        self.insert(&successor);
        outcome.changes.extend(successor.row(self).map(Change::Put));
        outcome.changed_queues.push(successor);
    }
}
