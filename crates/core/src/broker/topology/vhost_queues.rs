//! Internal queues that belong to a vhost. Clients cannot address them, and no list shows them.
//!
//! The two queues for undeliverable messages are created when the first message needs them.
//!
//! An auto-delete exchange must disappear with its last binding, but its delayed and half messages were confirmed. So
//! its queue stays in the vhost as an *orphan*: all its messages become undeliverable at once, and it deletes itself
//! when it is empty.

use std::collections::BTreeMap;
use std::sync::Arc;

use amq_protocol::types::AMQPValue;
use serde::{Deserialize, Serialize};

use super::queues::Queues;
use super::{Change, ExchangeEntry, Outcome, QueueEntry, Row};
use crate::broker::arguments::QueueSettings;
use crate::broker::ids::{Home, NodeId, QueueId};
use crate::broker::policy::EffectivePolicy;

/// Policy key with which users say that a queue or exchange drops messages on purpose.
const KEEP_UNDELIVERABLE: &str = "keep-undeliverable";
/// How often an orphan asks for its deletion, which succeeds when it is empty.
const ORPHAN_EXPIRES_MS: u64 = 1000;

/// The purpose of an internal queue of a vhost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VhostQueue {
    /// Undeliverable messages, limited by age and size.
    Undeliverable,
    /// Undeliverable dead letters of queues with `dead-letter-strategy: at-least-once`. The queue has no limits, and
    /// its messages are retried automatically.
    AtLeastOnce,
    /// The delayed or half messages of an exchange that was deleted automatically.
    Orphan,
}

pub(super) fn keeps_undeliverable(policy: Option<&EffectivePolicy>) -> bool {
    policy.and_then(|policy| policy.definition.inner().get(KEEP_UNDELIVERABLE))
        != Some(&AMQPValue::Boolean(false))
}

/// The internal queues of a vhost that belong to no exchange.
#[derive(Debug, Default)]
pub(super) struct VhostQueues {
    vhost: Arc<str>,
    by_id: BTreeMap<QueueId, Arc<QueueEntry>>,
}

impl VhostQueues {
    pub(super) fn new(vhost: &str) -> Self {
        Self { vhost: vhost.into(), by_id: BTreeMap::new() }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<QueueEntry>> {
        self.by_id.values()
    }

    pub(super) fn find(&self, purpose: VhostQueue) -> Option<&Arc<QueueEntry>> {
        self.iter().find(|queue| queue.vhost_queue == Some(purpose))
    }

    /// Creates a queue for undeliverable messages unless it exists. In a cluster it is replicated.
    pub(super) fn create(&mut self, purpose: VhostQueue, node: NodeId, queues: &mut Queues) -> Outcome {
        if self.find(purpose).is_some() {
            return Outcome::default();
        }
        let mut changes = Vec::new();
        let (id, home) = queues.place_next(true, node, &mut changes);
        let name = if purpose == VhostQueue::AtLeastOnce { "amq.at-least-once" } else { "amq.undeliverable" };
        let queue = self.add(purpose, id, home, name, true, queues);
        changes.extend(queue.vhost_queue_row(queues).map(Change::Put));
        Outcome::of_new_queue(queue, changes)
    }

    /// `name` of an orphan is that of its former exchange.
    pub(super) fn add(
        &mut self,
        purpose: VhostQueue,
        id: QueueId,
        home: Home,
        name: &str,
        durable: bool,
        queues: &mut Queues,
    ) -> Arc<QueueEntry> {
        let mut queue = QueueEntry {
            durable,
            vhost_queue: Some(purpose),
            ..queues.plain_entry(id, home, &self.vhost, name)
        };
        if purpose == VhostQueue::Orphan {
            queue.delay_queue_of = Some(Arc::clone(&queue.name));
            let (message_ttl_ms, expires_ms) = (Some(0), Some(ORPHAN_EXPIRES_MS));
            queue.settings = QueueSettings { message_ttl_ms, expires_ms, ..QueueSettings::default() };
        }
        let queue = Arc::new(queue);
        queues.insert(&queue);
        self.by_id.insert(id, Arc::clone(&queue));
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
            if is_automatic && queue.delay_queue_of.is_some() {
                let QueueEntry { id, home, durable, .. } = **queue;
                let orphan = self.add(VhostQueue::Orphan, id, home, &exchange.name, durable, queues);
                outcome.changes.extend(orphan.vhost_queue_row(queues).map(Change::Put));
                outcome.changed_queues.push(orphan);
            } else {
                queues.remove(queue);
                outcome.deleted_queues.push(Arc::clone(queue));
            }
        }
    }

    pub(super) fn remove(&mut self, id: QueueId, queues: &mut Queues, outcome: &mut Outcome) {
        let Some(queue) = self.by_id.remove(&id) else { return };
        outcome.changes.extend(queue.vhost_queue_row(queues).map(Change::delete));
        queues.remove(&queue);
        outcome.deleted_queues.push(queue);
    }
}

impl QueueEntry {
    /// Returns the row of an internal queue of a vhost, if it has one.
    pub(super) fn vhost_queue_row(&self, queues: &Queues) -> Option<Row> {
        let purpose = self.vhost_queue.filter(|_| queues.persists(self.durable))?;
        Some(Row::VhostQueue {
            vhost: self.vhost.to_string(),
            name: self.name.to_string(),
            purpose,
            id: self.id,
            home: queues.persisted_home(self.home),
            durable: self.durable,
        })
    }
}
