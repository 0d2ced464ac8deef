//! Finds declared objects, and lists them in order.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use warren_protocol::error::AmqpError;
use warren_protocol::translation::Subscription;

use super::mqtt_sessions::{self, SessionState};
use super::{
    Destination, ExchangeEntry, MatchedObject, Outcome, QueueEntry, Row, Topology, User, VhostSettings,
    vhost_parameters, vhost_queues, without_line_breaks,
};
use crate::ids::{ConnectionId, GroupId, QueueId};
use crate::policy::{EffectivePolicy, ObjectKind, Policy, PolicyScope, RankedPolicies};
use crate::role::QueueRole;
use crate::shovel::{Component, Shovel, VhostParameter};

/// A binding as declared.
#[derive(Clone, Debug, PartialEq)]
pub struct BindingEntry {
    pub source: Arc<str>,
    pub destination: Destination,
    pub routing_key: String,
    pub arguments: FieldTable,
}

impl Topology {
    #[must_use]
    pub fn mqtt_session(&self, vhost: &str, client_id: &str) -> Option<&SessionState> {
        self.vhosts.get(vhost)?.sessions.get(client_id)
    }

    /// Returns the subscriptions that a client would resume, each with a flag that says whether its binding exists.
    #[must_use]
    pub fn mqtt_subscriptions(
        &self,
        vhost: &str,
        client_id: &str,
        exchange: &str,
    ) -> Vec<(Subscription, bool)> {
        let Some(vhost) = self.vhosts.get(vhost) else { return Vec::new() };
        let with_flag = |it: Subscription| {
            let binding = mqtt_sessions::binding(exchange, it.queue(client_id), &it.filter, 0);
            (it, vhost.find_binding(&binding).is_some())
        };
        mqtt_sessions::resumed_subscriptions(vhost, client_id, exchange).into_iter().map(with_flag).collect()
    }

    /// Returns the vhosts in which [`Command::EndMqttSessions`](super::Command::EndMqttSessions) has something to do.
    pub fn vhosts_with_due_sessions(&self, now_ms: u64) -> impl Iterator<Item = &Arc<str>> {
        self.vhosts.values().filter(move |vhost| vhost.sessions.has_due(now_ms)).map(|vhost| &vhost.name)
    }

    #[must_use]
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueEntry>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    #[must_use]
    pub fn queue_by_id(&self, id: QueueId) -> Option<&Arc<QueueEntry>> {
        self.queues.get(id)
    }

    /// Returns the vhost's queue for undeliverable messages of this kind, if one has been needed so far.
    #[must_use]
    pub fn vhost_queue(&self, vhost: &str, role: QueueRole) -> Option<&Arc<QueueEntry>> {
        self.vhosts.get(vhost)?.own_queues.find(role)
    }

    /// Returns false if a policy says that the undeliverable messages of a queue, or of the exchange that it belongs
    /// to, must not be kept.
    #[must_use]
    pub fn keeps_undeliverable(&self, source: &QueueEntry) -> bool {
        let former;
        let policy = match source.exchange() {
            Some(name) => match self.exchange(&source.vhost, name) {
                Some(exchange) => exchange.effective_policy.as_deref(),
                None => {
                    let vhost = self.vhosts.get(&*source.vhost);
                    former = vhost.and_then(|vhost| vhost.policies.of_former_exchange(name));
                    former.as_deref()
                }
            },
            None => self.queue_by_id(source.id).map_or(source, Arc::as_ref).effective_policy.as_deref(),
        };
        vhost_queues::keeps_undeliverable(policy)
    }

    /// Returns the most replicas that a queue of the group asks for by an argument or a policy; 0 if none does.
    #[must_use]
    pub fn requested_replicas(&self, group: GroupId) -> usize {
        self.queues.group_load().requested_replicas(group)
    }

    /// Returns the lowest ID that the next declared queue can get.
    #[must_use]
    pub fn next_queue_id(&self) -> QueueId {
        self.queues.peek_next_id()
    }

    /// Leaves this many queue IDs unused. Returns the row to write.
    pub fn skip_queue_ids(&mut self, count: u64) -> Row {
        self.queues.resume_ids_at(self.next_queue_id().0 + count);
        self.queues.counter_row()
    }

    /// Returns the exchange with this name. The default exchange is not an object and is not found.
    #[must_use]
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&ExchangeEntry> {
        let exchanges = &self.vhosts.get(vhost)?.exchanges;
        exchanges.find(name).map(|slot| exchanges.get(slot))
    }

    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    #[must_use]
    pub fn has_vhost(&self, name: &str) -> bool {
        self.vhosts.contains_key(name)
    }

    /// Finds a queue that `owner` may use.
    ///
    /// # Errors
    /// 404 if the queue does not exist, 405 if it is exclusive to another connection.
    pub fn check_queue(&self, vhost: &str, name: String, owner: ConnectionId) -> Result<Outcome, AmqpError> {
        let queue = self.vhost(vhost)?.queue(&without_line_breaks(name))?;
        queue.check_exclusive_access(owner)?;
        Ok(Outcome { queue: Some(Arc::clone(queue)), ..Outcome::default() })
    }

    #[must_use]
    pub fn has_exclusive_queues(&self, owner: ConnectionId) -> bool {
        self.queues.exclusive_queues_of(owner).next().is_some()
    }

    #[must_use]
    pub fn exclusive_queue_count(&self, owner: ConnectionId) -> usize {
        self.queues.exclusive_queues_of(owner).count()
    }

    #[must_use]
    pub fn exclusive_queues(&self, owner: ConnectionId) -> Vec<Arc<QueueEntry>> {
        self.queues.exclusive_queues_of(owner).filter_map(|id| self.queue_by_id(id).cloned()).collect()
    }

    #[must_use]
    pub fn vhost_settings(&self, name: &str) -> Option<&VhostSettings> {
        Some(&self.vhosts.get(name)?.settings)
    }

    /// Returns the JSON value of a global parameter.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// Returns all global parameters with their JSON values, sorted by name.
    pub fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns a shovel. Each command creates a new allocation, even for an equal definition.
    #[must_use]
    pub fn shovel(&self, vhost: &str, name: &str) -> Option<&Arc<Shovel>> {
        self.vhost_parameter(Component::Shovel, vhost, name)?.shovel()
    }

    /// Returns all shovels, sorted by vhost and name.
    pub fn shovels(&self) -> impl Iterator<Item = &Arc<Shovel>> {
        self.vhost_parameters.shovels()
    }

    #[must_use]
    pub fn vhost_parameter(&self, component: Component, vhost: &str, name: &str) -> Option<&VhostParameter> {
        self.vhost_parameters.get(component, vhost, name)
    }

    /// Returns all shovels, upstreams and sets of upstreams, sorted by component, vhost and name.
    pub fn vhost_parameters(&self) -> impl Iterator<Item = &VhostParameter> {
        self.vhost_parameters.iter()
    }

    /// Returns the parameters of one component in a vhost, sorted by name.
    pub fn parameters_of_vhost<'a>(
        &'a self,
        component: Component,
        vhost: &'a str,
    ) -> impl Iterator<Item = &'a VhostParameter> {
        self.vhost_parameters.of_vhost(component, vhost)
    }

    /// Returns copies of a vhost's policies in one scope and of the objects, to try a change.
    #[must_use]
    pub fn policy_matches(&self, vhost: &str, scope: PolicyScope) -> (RankedPolicies, Vec<MatchedObject>) {
        let Some(vhost) = self.vhosts.get(vhost) else { return Default::default() };
        let object = |kind, name: &Arc<str>, effective: Option<&EffectivePolicy>| MatchedObject {
            kind,
            name: Arc::clone(name),
            policy: effective.and_then(|effective| effective.in_scope(scope)).cloned(),
            is_unmirrored: false,
        };
        let queues = vhost.queues.values().map(|queue| MatchedObject {
            is_unmirrored: self.queues.is_clustered() && queue.exclusive.is_none() && !queue.is_replicated(),
            ..object(
                ObjectKind::Queue(queue.settings.queue_type),
                &queue.name,
                queue.effective_policy.as_deref(),
            )
        });
        let exchanges = vhost.exchanges.iter().map(|exchange| {
            object(ObjectKind::Exchange, &exchange.name, exchange.effective_policy.as_deref())
        });
        (vhost.policies.in_scope(scope).clone(), queues.chain(exchanges).collect())
    }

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

    /// Returns the rows of everything that is persisted. Equal topologies have equal rows.
    #[must_use]
    pub fn rows(&self) -> Vec<Row> {
        let mut rows = vec![self.queues.counter_row()];
        rows.extend(self.cluster_version_row());
        rows.extend(self.users.iter().flat_map(User::rows));
        let parameter =
            |(name, value): (&str, &str)| Row::Parameter { name: name.to_owned(), value: value.to_owned() };
        rows.extend(self.parameters().map(parameter));
        rows.extend(self.vhost_parameters().map(vhost_parameters::row));
        rows.extend(self.default_cluster_name.clone().map(Row::DefaultClusterName));
        rows.extend((self.last_fencing_token > 0).then_some(Row::FencingToken(self.last_fencing_token)));
        self.vhosts.values().for_each(|vhost| vhost.put_rows(&self.queues, &mut rows));
        rows.sort_by_cached_key(Row::key);
        rows
    }

    /// Returns the names of all vhosts, sorted.
    #[must_use]
    pub fn vhosts(&self) -> Vec<Arc<str>> {
        let mut names: Vec<_> = self.vhosts.keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Returns all users, sorted by name.
    #[must_use]
    pub fn users(&self) -> Vec<&User> {
        let mut users: Vec<_> = self.users.iter().collect();
        users.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        users
    }

    /// Returns the queues of all vhosts, sorted by ID.
    #[must_use]
    pub fn all_queues(&self) -> Vec<Arc<QueueEntry>> {
        let mut queues: Vec<_> = self.queues.iter().cloned().collect();
        queues.sort_unstable_by_key(|queue| queue.id);
        queues
    }

    /// Returns the queues of all vhosts except internal ones, in any order.
    pub fn named_queues(&self) -> impl Iterator<Item = &Arc<QueueEntry>> {
        self.vhosts.values().flat_map(|vhost| vhost.queues.values())
    }

    /// Returns the number of queues in a vhost, without internal ones.
    #[must_use]
    pub fn queue_count(&self, vhost: &str) -> usize {
        self.vhosts.get(vhost).map_or(0, |vhost| vhost.queues.size())
    }

    /// Returns the queues of a vhost, sorted by name. Empty if the vhost does not exist.
    #[must_use]
    pub fn queues(&self, vhost: &str) -> Vec<Arc<QueueEntry>> {
        let queues = self.vhosts.get(vhost).map(|vhost| vhost.queues.values().cloned());
        let mut queues: Vec<_> = queues.into_iter().flatten().collect();
        queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        queues
    }

    /// Returns the exchanges of a vhost without the default exchange, sorted by name. Empty if the vhost does
    /// not exist.
    #[must_use]
    pub fn exchanges(&self, vhost: &str) -> Vec<&ExchangeEntry> {
        let exchanges = self.vhosts.get(vhost).map(|vhost| vhost.exchanges.iter());
        let mut exchanges: Vec<_> = exchanges.into_iter().flatten().collect();
        exchanges.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        exchanges
    }

    /// Whether a queue is bound to any exchange besides the default one.
    #[must_use]
    pub fn has_bindings(&self, vhost: &str, queue: &str) -> bool {
        let Some(vhost) = self.vhosts.get(vhost) else { return false };
        let Ok((hop, _)) = vhost.destination(&Destination::Queue(queue.to_owned())) else {
            return false;
        };
        vhost
            .bindings
            .range(super::bindings::Binding::first_to(hop)..)
            .next()
            .is_some_and(|binding| binding.destination == hop)
    }

    /// Returns the arguments of the bindings between two objects with one key, as raw tables. `None` if an object is missing.
    #[must_use]
    pub fn binding_arguments(
        &self,
        vhost: &str,
        source: &str,
        destination: &Destination,
        key: &str,
    ) -> Option<Vec<Vec<u8>>> {
        let vhost = self.vhosts.get(vhost)?;
        let (source, hop) = (vhost.exchanges.find(source)?, vhost.destination(destination).ok()?.0);
        let following =
            vhost.bindings.range(super::bindings::Binding::new(source, hop, key, &FieldTable::default())..);
        let found = following.take_while(|it| (it.destination, it.source, &*it.key) == (hop, source, key));
        Some(found.map(|binding| binding.arguments.to_vec()).collect())
    }

    /// Returns the bindings of a vhost without those of the default exchange, sorted by source, destination
    /// and key. Empty if the vhost does not exist.
    #[must_use]
    pub fn bindings(&self, vhost: &str) -> Vec<BindingEntry> {
        let Some(vhost) = self.vhosts.get(vhost) else { return Vec::new() };
        let entries = vhost.bindings.iter().map(|binding| vhost.binding_entry(binding, &self.queues));
        let mut entries: Vec<_> =
            entries.zip(vhost.bindings.iter().map(|binding| &binding.arguments)).collect();
        entries.sort_by(|(a, a_arguments), (b, b_arguments)| {
            let order = a.source.cmp(&b.source).then_with(|| a.destination.cmp(&b.destination));
            order.then_with(|| a.routing_key.cmp(&b.routing_key)).then_with(|| a_arguments.cmp(b_arguments))
        });
        entries.into_iter().map(|(entry, _)| entry).collect()
    }
}
