//! Policies of vhosts: setting and clearing them, and applying them to queues and exchanges.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use warren_protocol::error::{AmqpError, not_found, precondition_failed};

use crate::ids::NodeId;
use crate::maps::PersistentMap;
use crate::policy::{EffectivePolicy, ObjectKind, Policy, PolicyScope, PolicySpec, RankedPolicies};

use super::memory::table_bytes;
use super::queues::Queues;
use super::vhost::Vhost;
use super::{Change, Outcome, QueueEntry, Row};

/// Maximum memory for the name and definition of a policy. Each queue that it applies to copies the values.
const DEFINITION_BYTES_MAX: usize = 8 << 10;
/// Maximum memory for the policies of one vhost and scope. Not a setting, because all nodes of a cluster must
/// accept the same policies.
const POLICIES_BYTES_MAX: usize = 64 << 20;

/// The user policies and operator policies of a vhost.
#[derive(Clone, Debug, Default)]
pub(super) struct Policies {
    user: Arc<RankedPolicies>,
    operator: Arc<RankedPolicies>,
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
        Arc::make_mut(match scope {
            PolicyScope::User => &mut self.user,
            PolicyScope::Operator => &mut self.operator,
        })
    }

    /// Returns the policies that apply to an object.
    pub(super) fn effective(&mut self, kind: ObjectKind, name: &str) -> Option<Arc<EffectivePolicy>> {
        self.merged.get_or_merge(self.user.find(kind, name), self.operator.find(kind, name))
    }

    /// Like [`Self::effective`], for an exchange that no longer exists.
    pub(super) fn of_former_exchange(&self, name: &str) -> Option<Arc<EffectivePolicy>> {
        let kind = ObjectKind::Exchange;
        EffectivePolicy::merge(self.user.find(kind, name), self.operator.find(kind, name))
    }

    /// Returns the policies that apply to an object after the latest changes, if they differ from `previous`.
    fn find_changed(
        &self,
        kind: ObjectKind,
        name: &str,
        previous: Option<&EffectivePolicy>,
    ) -> Option<(MatchedPolicy<'_>, MatchedPolicy<'_>)> {
        let find =
            |scope| self.in_scope(scope).find_again(kind, name, previous.and_then(|it| it.in_scope(scope)));
        let (user, operator) = (find(PolicyScope::User), find(PolicyScope::Operator));
        (!EffectivePolicy::is_merged_from(previous, user, operator)).then_some((user, operator))
    }

    fn mark_applied(&mut self) {
        Arc::make_mut(&mut self.user).mark_applied();
        Arc::make_mut(&mut self.operator).mark_applied();
    }

    /// Returns the estimated memory, which also grows with the time to match a name.
    pub(super) fn bytes(&self) -> usize {
        self.user.iter().chain(self.operator.iter()).map(|policy| policy_bytes(policy)).sum()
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
///
/// The keys are the addresses of the user policy and the operator policy, which the values keep in use.
#[derive(Clone, Debug, Default)]
struct EffectivePolicyCache(PersistentMap<[Option<usize>; 2], Arc<EffectivePolicy>>);

impl EffectivePolicyCache {
    fn get_or_merge(
        &mut self,
        policy: MatchedPolicy<'_>,
        operator_policy: MatchedPolicy<'_>,
    ) -> Option<Arc<EffectivePolicy>> {
        // Most objects have no policy and need no search.
        policy.or(operator_policy)?;
        let key = [policy, operator_policy].map(|policy| policy.map(|policy| Arc::as_ptr(policy).addr()));
        if let Some(cached) = self.0.get(&key) {
            return Some(Arc::clone(cached));
        }
        EffectivePolicy::merge(policy, operator_policy)
            .inspect(|merged| self.0.insert_mut(key, Arc::clone(merged)))
    }
}

/// A queue or an exchange, with its policy in one scope.
#[derive(Debug)]
pub struct MatchedObject {
    pub kind: ObjectKind,
    pub name: Arc<str>,
    pub policy: Option<Arc<Policy>>,
    /// The object is a queue that a policy with `ha-mode` would have replicated at its declaration.
    pub is_unmirrored: bool,
}

impl Vhost {
    /// Creates or replaces a policy, without applying it yet.
    pub(super) fn set_policy(
        &mut self,
        scope: PolicyScope,
        name: &str,
        spec: PolicySpec,
        requesting_node: NodeId,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let policy = Policy::new(name, scope, spec)?;
        check_size(&policy, self.policies.in_scope(scope), &self.name)?;
        let mut changes = vec![Change::Put(row(&self.name, scope, &policy))];
        let new_queues =
            self.exchanges.create_half_queues(&self.name, &policy, requesting_node, queues, &mut changes);
        let created = self.policies.in_scope_mut(scope).insert(policy);
        Ok(Outcome { created, changes, new_queues, ..Outcome::default() })
    }

    /// Deletes a policy, without applying that yet.
    pub(super) fn clear_policy(&mut self, scope: PolicyScope, name: &str) -> Result<Outcome, AmqpError> {
        let policy = self.policies.in_scope_mut(scope).remove(name);
        let policy =
            policy.ok_or_else(|| not_found(format!("no policy '{name}' in vhost '{}'", self.name)))?;
        Ok(Outcome::of_deleted([row(&self.name, scope, &policy)]))
    }

    /// Applies changed policies to queues and exchanges. Returns the queues with changed settings, and whether cached
    /// routes have become invalid.
    pub(super) fn apply_policies(&mut self, queues: &mut Queues) -> (Vec<Arc<QueueEntry>>, bool) {
        let mut merged = EffectivePolicyCache::default();
        let changed = self.queues.values().filter_map(|queue| {
            let kind = ObjectKind::Queue(queue.settings.queue_type);
            let (user, operator) =
                self.policies.find_changed(kind, &queue.name, queue.effective_policy.as_deref())?;
            Some(Arc::new(queue.with_policy(merged.get_or_merge(user, operator))))
        });
        let mut changed: Vec<_> = changed.collect();
        let exchanges = self.exchanges.iter().filter_map(|exchange| {
            let previous = exchange.effective_policy.as_deref();
            let (user, operator) =
                self.policies.find_changed(ObjectKind::Exchange, &exchange.name, previous)?;
            Some((Arc::clone(&exchange.name), merged.get_or_merge(user, operator)))
        });
        let exchanges: Vec<_> = exchanges.collect();
        self.policies.merged = merged;
        self.policies.mark_applied();
        let (mut half_queues, mut routes_changed) = (Vec::new(), false);
        for (name, policy) in exchanges {
            let Some(slot) = self.exchanges.find(&name) else { continue };
            let exchange = self.exchanges.get_mut(slot);
            routes_changed |= exchange.set_effective_policy(policy);
            half_queues.extend(exchange.update_half_queue(queues));
        }
        routes_changed |= !half_queues.is_empty();
        changed.sort_unstable_by_key(|queue| queue.id);
        changed.retain(|queue| {
            self.replace_queue(queue);
            routes_changed |= queue.settings.features().is_traced;
            queues.insert(queue).is_none_or(|before| before.settings != queue.settings)
        });
        (half_queues.into_iter().chain(changed).collect(), routes_changed)
    }

    /// Applies the policies to all exchanges of a restored vhost. Its queues already have theirs.
    pub(super) fn restore_exchange_policies(&mut self, queues: &mut Queues) {
        for slot in self.exchanges.slots_where(|_| true) {
            let exchange = self.exchanges.get_mut(slot);
            exchange.set_effective_policy(self.policies.effective(ObjectKind::Exchange, &exchange.name));
            exchange.update_half_queue(queues);
        }
        self.policies.mark_applied();
    }
}

impl QueueEntry {
    /// Returns the same queue under other policies.
    pub(super) fn with_policy(&self, effective_policy: Option<Arc<EffectivePolicy>>) -> Self {
        let empty = FieldTable::default();
        let policy = effective_policy.as_ref().map_or(&empty, |policy| &policy.definition);
        let settings = self.settings.with_policy(&self.arguments, policy);
        Self { settings, effective_policy, ..self.clone() }
    }
}

fn policy_bytes(policy: &Policy) -> usize {
    policy.pattern.compiled_bytes() + DEFINITION_BYTES_MAX
}

/// Checks that a policy fits beside the others. It replaces the one with its name.
fn check_size(policy: &Policy, existing: &RankedPolicies, vhost: &str) -> Result<(), AmqpError> {
    if policy.name.len() + table_bytes(&policy.definition) > DEFINITION_BYTES_MAX {
        let text = format!("name and definition of a policy must not exceed {DEFINITION_BYTES_MAX} bytes");
        return Err(precondition_failed(text));
    }
    let others = existing.iter().filter(|other| other.name != policy.name);
    if others.map(|other| policy_bytes(other)).sum::<usize>() + policy_bytes(policy) > POLICIES_BYTES_MAX {
        return Err(precondition_failed(format!(
            "the policies in vhost '{vhost}' need more than {POLICIES_BYTES_MAX} bytes: use fewer policies or \
             simpler patterns"
        )));
    }
    Ok(())
}

fn row(vhost: &str, scope: PolicyScope, policy: &Policy) -> Row {
    Row::Policy { vhost: vhost.to_owned(), scope, name: policy.name.to_string(), spec: policy.spec() }
}
