//! Policies of vhosts: setting and clearing them, and applying them to queues and exchanges.

use std::sync::Arc;

use amq_protocol::types::FieldTable;

use crate::broker::arguments::known_arguments;
use crate::broker::ids::NodeId;
use crate::broker::policy::{
    EffectivePolicy, ObjectKind, Policy, PolicyScope, PolicySpec, RankedPolicies, check_version,
};
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

use super::errors::{no_vhost, precondition_failed};
use super::queues::Queues;
use super::vhost::Vhost;
use super::{Change, Outcome, QueueEntry, Row, Topology};

/// The user policies and operator policies of a vhost.
#[derive(Debug, Default)]
pub(super) struct Policies {
    user: RankedPolicies,
    operator: RankedPolicies,
    merged: EffectivePolicyCache,
}

impl Policies {
    pub(super) fn in_scope(&self, scope: PolicyScope) -> &RankedPolicies {
        match scope {
            PolicyScope::User => &self.user,
            PolicyScope::Operator => &self.operator,
        }
    }

    pub(super) fn in_scope_mut(&mut self, scope: PolicyScope) -> &mut RankedPolicies {
        match scope {
            PolicyScope::User => &mut self.user,
            PolicyScope::Operator => &mut self.operator,
        }
    }

    /// Returns the policies that apply to an object.
    pub(super) fn effective(&mut self, kind: ObjectKind, name: &str) -> Option<Arc<EffectivePolicy>> {
        self.merged.get_or_merge((self.user.find(kind, name), self.operator.find(kind, name)))
    }

    fn find(&self, kind: ObjectKind, name: &str) -> (MatchedPolicy<'_>, MatchedPolicy<'_>) {
        (self.user.find(kind, name), self.operator.find(kind, name))
    }

    /// Returns the rows of all policies.
    pub(super) fn rows<'a>(&'a self, vhost: &'a str) -> impl Iterator<Item = Row> + 'a {
        let scopes = [PolicyScope::User, PolicyScope::Operator];
        scopes
            .into_iter()
            .flat_map(move |scope| self.in_scope(scope).iter().map(move |policy| row(vhost, scope, policy)))
    }
}

type MatchedPolicy<'a> = Option<&'a Arc<Policy>>;

/// Shares one merged policy between all objects to which the same policies apply: there may be 100,000.
#[derive(Debug, Default)]
struct EffectivePolicyCache(Vec<Option<Arc<EffectivePolicy>>>);

impl EffectivePolicyCache {
    fn get_or_merge(
        &mut self,
        (policy, operator_policy): (MatchedPolicy<'_>, MatchedPolicy<'_>),
    ) -> Option<Arc<EffectivePolicy>> {
        let cached = self
            .0
            .iter()
            .find(|cached| EffectivePolicy::is_merged_from(cached.as_deref(), policy, operator_policy));
        if let Some(cached) = cached {
            return cached.clone();
        }
        self.0.push(EffectivePolicy::merge(policy, operator_policy));
        self.0.last().cloned().flatten()
    }
}

/// Effects of changed policies on queues and exchanges.
#[derive(Debug)]
pub struct PolicyUpdates(Vec<VhostUpdate>);

#[derive(Debug)]
struct VhostUpdate {
    vhost: Arc<str>,
    /// The queues with other policies than before.
    queues: Vec<Arc<QueueEntry>>,
    /// The exchanges with other policies than before.
    exchanges: Vec<(Arc<str>, Option<Arc<EffectivePolicy>>)>,
    merged: EffectivePolicyCache,
}

impl Vhost {
    /// Finds the queues and exchanges whose policies have changed.
    fn match_policies(&self) -> VhostUpdate {
        let mut merged = EffectivePolicyCache::default();
        let queues = self.queues.values().filter_map(|queue| {
            let found = self.policies.find(ObjectKind::Queue(queue.settings.queue_type), &queue.name);
            let is_same =
                EffectivePolicy::is_merged_from(queue.effective_policy.as_deref(), found.0, found.1);
            (!is_same).then(|| Arc::new(queue.with_policy(merged.get_or_merge(found))))
        });
        let queues = queues.collect();
        let exchanges = self.exchanges.iter().filter_map(|exchange| {
            let found = self.policies.find(ObjectKind::Exchange, &exchange.name);
            let is_same =
                EffectivePolicy::is_merged_from(exchange.effective_policy.as_deref(), found.0, found.1);
            (!is_same).then(|| (Arc::clone(&exchange.name), merged.get_or_merge(found)))
        });
        let exchanges = exchanges.collect();
        VhostUpdate { vhost: Arc::clone(&self.name), queues, exchanges, merged }
    }

    /// Applies the policies to all exchanges of a restored vhost. Its queues already have theirs.
    pub(super) fn restore_exchange_policies(&mut self, queues: &mut Queues) {
        for exchange in self.exchanges.iter_mut() {
            exchange.set_effective_policy(self.policies.effective(ObjectKind::Exchange, &exchange.name));
            exchange.update_half_queue(queues);
        }
    }
}

impl QueueEntry {
    /// Returns the same queue under other policies.
    fn with_policy(&self, effective_policy: Option<Arc<EffectivePolicy>>) -> Self {
        let empty = FieldTable::default();
        let policy = effective_policy.as_ref().map_or(&empty, |policy| &policy.definition);
        let settings =
            self.settings.with_policy(&known_arguments(&self.arguments, self.cluster_version), policy);
        Self { settings, effective_policy, ..self.clone() }
    }
}

impl Topology {
    /// Creates or replaces a policy. It takes effect with the next [`Self::apply_policies`].
    pub(super) fn set_policy(
        &mut self,
        vhost: &str,
        scope: PolicyScope,
        name: &str,
        spec: PolicySpec,
        requesting_node: NodeId,
    ) -> Result<Outcome, AmqpError> {
        check_version(&spec.definition, self.cluster_version())?;
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| no_vhost(vhost))?;
        let policy = Policy::new(name, scope, spec).map_err(precondition_failed)?;
        let mut changes = vec![Change::Put(row(&vhost.name, scope, &policy))];
        let new_queues = vhost.create_half_queues(&policy, requesting_node, &mut self.queues, &mut changes);
        let created = vhost.policies.in_scope_mut(scope).insert(policy);
        self.vhosts_with_new_policies.insert(Arc::clone(&vhost.name));
        Ok(Outcome { created, changes, new_queues, ..Outcome::default() })
    }

    /// Deletes a policy. This takes effect with the next [`Self::apply_policies`].
    pub(super) fn clear_policy(
        &mut self,
        vhost: &str,
        scope: PolicyScope,
        name: &str,
    ) -> Result<Outcome, AmqpError> {
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| no_vhost(vhost))?;
        let policy = vhost.policies.in_scope_mut(scope).remove(name);
        let policy = policy.ok_or_else(|| no_policy(name, &vhost.name))?;
        let changes = vec![Change::delete(&row(&vhost.name, scope, &policy))];
        self.vhosts_with_new_policies.insert(Arc::clone(&vhost.name));
        Ok(Outcome { changes, ..Outcome::default() })
    }

    /// Returns whether policies have changed since the last [`Self::apply_policies`].
    #[must_use]
    pub fn has_new_policies(&self) -> bool {
        !self.vhosts_with_new_policies.is_empty()
    }

    /// Finds the effects of changed policies. This matches all names in a vhost and can take long, so it is
    /// separate from [`Self::apply_policies`], which excludes readers.
    #[must_use]
    pub fn match_policies(&self) -> PolicyUpdates {
        let vhosts = self.vhosts_with_new_policies.iter().filter_map(|vhost| self.vhosts.get(vhost));
        PolicyUpdates(vhosts.map(Vhost::match_policies).collect())
    }

    /// Applies changed policies to queues and exchanges. The topology must not have changed since `updates`
    /// was created. Returns the queues with changed settings.
    pub fn apply_policies(&mut self, updates: PolicyUpdates) -> Vec<Arc<QueueEntry>> {
        self.vhosts_with_new_policies.clear();
        let mut all_changed = Vec::new();
        for update in updates.0 {
            let Some(vhost) = self.vhosts.get_mut(&update.vhost) else { continue };
            vhost.policies.merged = update.merged;
            let mut routes_changed = false;
            for (name, policy) in update.exchanges {
                let Some(slot) = vhost.exchanges.find(&name) else { continue };
                let exchange = vhost.exchanges.get_mut(slot);
                routes_changed |= exchange.set_effective_policy(policy);
                all_changed.extend(exchange.update_half_queue(&mut self.queues));
            }
            let mut changed = update.queues;
            changed.sort_unstable_by_key(|queue| queue.id);
            for queue in &changed {
                vhost.queues.insert(Arc::clone(&queue.name), Arc::clone(queue));
            }
            changed.retain(|queue| {
                let before = self.queues.replace(queue);
                routes_changed |= queue.settings.features().is_traced;
                before.is_none_or(|before| before.settings != queue.settings)
            });
            self.version += u64::from(routes_changed);
            let predecessors: Vec<_> =
                changed.iter().filter_map(|queue| self.queues.add_predecessor(queue)).collect();
            all_changed.extend(changed.into_iter().chain(predecessors));
        }
        all_changed
    }

    /// Returns the names of all queues and exchanges in a vhost.
    #[must_use]
    pub fn object_names(&self, vhost: &str) -> Vec<Arc<str>> {
        let Some(vhost) = self.vhosts.get(vhost) else { return Vec::new() };
        let exchanges = vhost.exchanges.iter().map(|exchange| Arc::clone(&exchange.name));
        vhost.queues.keys().cloned().chain(exchanges).collect()
    }

    /// Returns a policy of a vhost.
    #[must_use]
    pub fn policy(&self, vhost: &str, scope: PolicyScope, name: &str) -> Option<&Arc<Policy>> {
        self.vhosts.get(vhost)?.policies.in_scope(scope).get(name)
    }

    /// Returns the policies of a vhost, highest priority first. Empty if the vhost does not exist.
    #[must_use]
    pub fn policies(&self, vhost: &str, scope: PolicyScope) -> Vec<Arc<Policy>> {
        let vhost = self.vhosts.get(vhost);
        vhost.into_iter().flat_map(|vhost| vhost.policies.in_scope(scope).iter().cloned()).collect()
    }
}

fn no_policy(name: &str, vhost: &str) -> AmqpError {
    AmqpError::channel(ReplyCode::NotFound, format!("no policy '{name}' in vhost '{vhost}'"))
}

fn row(vhost: &str, scope: PolicyScope, policy: &Policy) -> Row {
    Row::Policy { vhost: vhost.to_owned(), scope, name: policy.name.to_string(), spec: policy.spec() }
}
