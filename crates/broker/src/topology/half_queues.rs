//! Internal queues for the half messages of transactional exchanges.
//!
//! An exchange gets one with its declaration or with a policy that matches it, even if another policy takes
//! precedence for now. It keeps the queue until it is deleted, so that no half message is lost with a policy.

use std::sync::Arc;

use amq_protocol::types::FieldTable;

use super::exchanges::Exchanges;
use super::policies::Policies;
use super::queues::Queues;
use super::{Change, ExchangeEntry, QueueEntry, Row};
use crate::arguments::{CHECK_QUEUE, Features, QueueSettings, TransactionSettings};
use crate::ids::NodeId;
use crate::policy::{ObjectKind, Policy, PolicyScope};
use crate::role::QueueRole;

fn enables_transactions(policy: &Policy, exchange: &ExchangeEntry) -> bool {
    policy.definition.contains_key("transaction-check-queue")
        && policy.applies_to(ObjectKind::Exchange, &exchange.name)
}

impl Policies {
    pub(super) fn may_need_half_queue(&self, exchange: &ExchangeEntry) -> bool {
        exchange.arguments.contains_key(CHECK_QUEUE)
            || self.in_scope(PolicyScope::User).iter().any(|policy| enables_transactions(policy, exchange))
    }
}

impl Exchanges {
    /// Creates and returns the queues that a new policy needs.
    pub(super) fn create_half_queues(
        &mut self,
        vhost: &Arc<str>,
        policy: &Policy,
        node: NodeId,
        queues: &mut Queues,
        changes: &mut Vec<Change>,
    ) -> Vec<Arc<QueueEntry>> {
        // All nodes must assign the same IDs, but their slots differ after a restart. Their names do not.
        let slots = self
            .slots_where(|exchange| exchange.half_queue.is_none() && enables_transactions(policy, exchange));
        let create = |slot| {
            let exchange = self.get_mut(slot);
            exchange.create_half_queue(vhost, node, queues, changes);
            changes.extend(exchange.half_queue_row(vhost, queues).map(Change::Put));
            exchange.half_queue.clone()
        };
        slots.into_iter().filter_map(create).collect()
    }
}

impl ExchangeEntry {
    pub(super) fn create_half_queue(
        &mut self,
        vhost: &Arc<str>,
        node: NodeId,
        queues: &mut Queues,
        changes: &mut Vec<Change>,
    ) {
        let (id, home) = queues.place_next(true, node, changes);
        self.half_queue = Some(queues.add_exchange_queue(QueueRole::HalfMessages, id, home, vhost, self));
        self.update_half_queue(queues);
    }

    /// Passes the exchange's arguments and policy on to its queue, and returns the queue.
    pub(super) fn update_half_queue(&mut self, queues: &mut Queues) -> Option<Arc<QueueEntry>> {
        let queue = self.half_queue.as_mut()?;
        let no_policy = FieldTable::default();
        let policy = self.effective_policy.as_ref().map_or(&no_policy, |policy| &policy.definition);
        let transactions = Some(TransactionSettings::read(&self.arguments, policy));
        let features = Some(Box::new(Features { transactions, ..Features::default() }));
        Arc::make_mut(queue).settings = QueueSettings { features, ..QueueSettings::default() };
        queues.insert(queue);
        Some(Arc::clone(queue))
    }

    pub(super) fn half_queue_row(&self, vhost: &str, queues: &Queues) -> Option<Row> {
        let queue = self.half_queue.as_ref()?;
        let home = queues.persisted_home(queue.home);
        Some(Row::HalfQueue { vhost: vhost.to_owned(), exchange: self.name.to_string(), id: queue.id, home })
    }
}
