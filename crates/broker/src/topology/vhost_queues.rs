//! Internal queues that belong to a vhost. Clients cannot address them, and no list shows them.
//!
//! The two queues for undeliverable messages, and that for retained messages, are created when the first message needs them.
//!
//! An auto-delete exchange must disappear with its last binding, but its delayed and half messages were confirmed. So
//! its queue stays in the vhost as an *orphan*: all its messages become undeliverable at once, and it deletes itself
//! when it is empty.

use std::sync::Arc;

use amq_protocol::types::AMQPValue;

use super::queues::Queues;
use super::{Change, ExchangeEntry, Outcome, QueueEntry, Row};
use crate::arguments::QueueSettings;
use crate::ids::{Home, NodeId, QueueId};
use crate::maps::PersistentSortedMap;
use crate::policy::EffectivePolicy;
use crate::role::QueueRole;

/// Policy key with which users say that a queue or exchange drops messages on role.
const KEEP_UNDELIVERABLE: &str = "keep-undeliverable";
/// How often an orphan asks for its deletion, which succeeds when it is empty.
const ORPHAN_EXPIRES_MS: u64 = 1000;

pub(super) fn keeps_undeliverable(policy: Option<&EffectivePolicy>) -> bool {
    policy.and_then(|policy| policy.definition.inner().get(KEEP_UNDELIVERABLE))
        != Some(&AMQPValue::Boolean(false))
}

/// The internal queues of a vhost that belong to no exchange.
#[derive(Clone, Debug, Default)]
pub(super) struct VhostQueues {
    vhost: Arc<str>,
    by_id: PersistentSortedMap<QueueId, Arc<QueueEntry>>,
}

impl VhostQueues {
    pub(super) fn new(vhost: &str) -> Self {
        Self { vhost: vhost.into(), by_id: PersistentSortedMap::default() }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<QueueEntry>> {
        self.by_id.values()
    }

    pub(super) fn rows(&self, queues: &Queues) -> impl Iterator<Item = Row> {
        self.iter().filter_map(|queue| row_of(queue, queues))
    }

    pub(super) fn find(&self, role: QueueRole) -> Option<&Arc<QueueEntry>> {
        self.iter().find(|queue| queue.role == role)
    }

    /// Creates the queue with this role unless it exists. In a cluster it is replicated.
    pub(super) fn create(&mut self, role: QueueRole, node: NodeId, queues: &mut Queues) -> Outcome {
        if self.find(role).is_some() {
            return Outcome::default();
        }
        let mut changes = Vec::new();
        let (id, home) = queues.place_next(true, node, &mut changes);
        let name = match role {
            QueueRole::AtLeastOnce => "amq.at-least-once",
            QueueRole::Retained => "amq.retained",
            _ => "amq.undeliverable",
        };
        let queue = self.add(role, id, home, name, queues);
        changes.extend(row_of(&queue, queues).map(Change::Put));
        Outcome::of_new_queue(queue, changes)
    }

    /// `name` of an orphan is that of its former exchange.
    pub(super) fn add(
        &mut self,
        role: QueueRole,
        id: QueueId,
        home: Home,
        name: &str,
        queues: &mut Queues,
    ) -> Arc<QueueEntry> {
        let mut queue = QueueEntry { durable: true, role, ..queues.plain_entry(id, home, &self.vhost, name) };
        if role == QueueRole::Orphan {
            let (message_ttl_ms, expires_ms) = (Some(0), Some(ORPHAN_EXPIRES_MS));
            queue.settings = QueueSettings { message_ttl_ms, expires_ms, ..QueueSettings::default() };
        }
        let queue = Arc::new(queue);
        queues.insert(&queue);
        self.by_id.insert_mut(id, Arc::clone(&queue));
        queue
    }

    /// Deletes the internal queues of a removed exchange. If no user has asked for that, those with waiting messages
    /// become orphans. That holds with `keep-undeliverable: false` too, which does not apply to at-least-once dead letters.
    pub(super) fn release_queues_of(
        &mut self,
        exchange: &ExchangeEntry,
        is_automatic: bool,
        queues: &mut Queues,
        outcome: &mut Outcome,
    ) {
        for queue in exchange.own_queues() {
            if is_automatic {
                let orphan = self.add(QueueRole::Orphan, queue.id, queue.home, &exchange.name, queues);
                outcome.changes.extend(row_of(&orphan, queues).map(Change::Put));
                outcome.changed_queues.push(orphan);
            } else {
                queues.remove(queue);
                outcome.deleted_queues.push(Arc::clone(queue));
            }
        }
    }

    pub(super) fn remove(&mut self, id: QueueId, queues: &mut Queues, outcome: &mut Outcome) {
        let Some(queue) = self.by_id.get(&id).cloned() else { return };
        self.by_id.remove_mut(&id);
        outcome.changes.extend(row_of(&queue, queues).map(Change::delete));
        queues.remove(&queue);
        outcome.deleted_queues.push(queue);
    }
}

fn row_of(queue: &QueueEntry, queues: &Queues) -> Option<Row> {
    queue.role.belongs_to_vhost().then(|| Row::VhostQueue {
        vhost: queue.vhost.to_string(),
        name: queue.name.to_string(),
        role: queue.role,
        id: queue.id,
        home: queues.persisted_home(queue.home),
    })
}
