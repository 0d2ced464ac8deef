//! The declared objects of a broker (vhosts, users, exchanges, queues, bindings, policies) and the routing of
//! messages.
//!
//! - `command`: commands that change the topology, and their results
//! - `half_queues`: queues in which exchanges store transactional messages
//! - `vhost_queues`: queues in which vhosts keep undeliverable messages
//! - `memory`: estimates and limits the memory for the objects of a vhost
//! - `vhost`, `users`, `exchanges`, `queues`, `bindings`, `vhost_parameters`: one kind of object each
//! - `alteration`: changes the arguments of an existing queue
//! - `mqtt_sessions`: client IDs and subscriptions of MQTT, with their queues
//! - `federation`: the links that follow from policies and upstreams
//! - `permissions`: permissions of users in vhosts
//! - `policies`: policies for queues and exchanges
//! - `homes`: queues whose owner or node has stopped; `version_1`: the unreplicated durable queues of that version
//! - `group_load`: the group of a new replicated queue, and the replicas that queues ask for
//! - `route`: from exchange, routing keys and headers to queues; `explain`: the same way, for operators
//! - `routing_cost`: refuses bindings that would make routing too expensive for all publishers
//! - `ineffective`: arguments and policies that have no effect; `policy_problems`: the same for the policies of one queue
//! - `row`, `restore`: persisted form, and restoring it after a restart
//! - `listing`: finds objects, and lists them in order
//! - `effort`: which commands are quick even in a large vhost
//! - `errors`: errors shared by several commands

mod alteration;
mod bindings;
mod command;
mod effort;
mod errors;
mod exchanges;
mod explain;
mod federation;
mod group_load;
mod half_queues;
mod homes;
mod ineffective;
mod listing;
mod memory;
mod mqtt_sessions;
mod permissions;
mod policies;
mod policy_problems;
mod queues;
mod restore;
mod route;
mod routing_cost;
mod row;
mod users;
mod version_1;
mod vhost;
mod vhost_parameters;
mod vhost_queues;

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_protocol::error::{AmqpError, not_found, precondition_failed};

use crate::arguments::text;
use crate::ids::{GroupId, MailboxLayout};
use crate::maps::{PersistentMap, PersistentSortedMap};
use crate::rights::{Permission, TopicPermission};
use crate::role::QueueRole;
use crate::versions::{self, ClusterVersion};

pub use alteration::{Alteration, ArgumentChange, PreviousArguments, fingerprint};
pub use command::{Command, Destination, Outcome};
pub use errors::without_line_breaks;
pub use exchanges::ExchangeEntry;
pub use explain::{RoutePath, RouteStep};
pub use federation::{CLUSTER_NAME, VhostLinks};
pub use group_load::ReplicaRequest;
pub use ineffective::{IneffectiveSetting, ineffective_consumer_arguments, steps_to_examine};
pub use listing::BindingEntry;
pub use memory::consumer_bytes;
pub use mqtt_sessions::{
    Claim, Presence, SessionAction, SessionCommand, SessionState, SessionUser, taken_over,
};
pub use policies::MatchedObject;
pub use queues::{QueueDifference, QueueEntry, RequestingNode};
pub use restore::RestoreError;
pub use route::{RouteError, RouteInfo, RouteQuery, remove_repeated_keys};
pub use routing_cost::RoutingGrowth;
pub use row::{Change, Row, RowKey};
pub use users::{User, UserLimits};
pub use version_1::{MigrationState, UnreplicatedQueue};
pub use vhost::{EVENT_EXCHANGE, EVENT_VHOST, LOG_EXCHANGE, VhostLimits, VhostSettings};

use bindings::BindingRequest;
use exchanges::ExchangeDeclaration;
use queues::{QueueDeclaration, Queues};
use users::Users;
use vhost::Vhost;
use vhost_parameters::VhostParameters;

/// Memory for the objects or the policies of a vhost from which work on all of them can take tens of milliseconds.
const LARGE_VHOST_BYTES: usize = 16 << 20;

/// All declared objects, as seen by one node.
///
/// A clone takes constant time, and shares all objects until one side changes them. So a node changes a clone while its
/// tasks read the original. Every collection in here whose size a client chooses must therefore be a persistent one.
#[derive(Clone, Debug)]
pub struct Topology {
    vhosts: PersistentMap<Arc<str>, Vhost>,
    users: Users,
    /// JSON values by name, which the broker stores and does not interpret (RabbitMQ: Runtime Parameters).
    parameters: PersistentSortedMap<String, String>,
    vhost_parameters: VhostParameters,
    /// Unique, and not among the parameters, because a definitions file must not give it to a second cluster.
    default_cluster_name: Option<String>,
    queues: Queues,
    /// The token of the latest claim of an MQTT client ID.
    last_fencing_token: u64,
    cluster_version: ClusterVersion,
    /// Vhosts with policies that are not applied to queues and exchanges yet.
    vhosts_with_new_policies: BTreeSet<Arc<str>>,
    has_been_large: bool,
    version: u64,
    /// The version after the last change that may concern every vhost.
    common_version: u64,
}

impl Topology {
    /// Creates an empty topology. `layout` describes this node.
    #[must_use]
    pub fn new(layout: MailboxLayout) -> Self {
        Self {
            vhosts: PersistentMap::default(),
            users: Users::default(),
            parameters: PersistentSortedMap::default(),
            vhost_parameters: VhostParameters::default(),
            default_cluster_name: None,
            queues: Queues::new(layout),
            last_fencing_token: 0,
            cluster_version: versions::FIRST,
            vhosts_with_new_policies: BTreeSet::new(),
            has_been_large: false,
            version: 0,
            common_version: 0,
        }
    }

    /// Applies a command of a client on this node. Changed policies take effect at once.
    ///
    /// # Errors
    /// See [`apply_from`](Self::apply_from).
    pub fn apply(&mut self, command: Command) -> Result<Outcome, AmqpError> {
        let mut outcome = self.apply_from(self.queues.node(), command)?;
        if self.has_new_policies() {
            outcome.changed_queues = self.apply_policies();
        }
        Ok(outcome)
    }

    /// Applies a command of a client on any node. Nothing changes if it fails. The same commands in the same
    /// order have the same effect on every node. Changed policies take effect with the next
    /// [`apply_policies`](Self::apply_policies).
    ///
    /// # Errors
    /// Errors have RabbitMQ's texts. The caller adds the method that caused them.
    pub fn apply_from(
        &mut self,
        requesting_node: impl Into<RequestingNode>,
        command: Command,
    ) -> Result<Outcome, AmqpError> {
        let requesting_node = requesting_node.into();
        let node = requesting_node.node;
        match command {
            Command::CreateVhost { name } => Ok(self.create_vhost(&name)),
            Command::DeleteVhost { name } => self.delete_vhost(&name),
            Command::PutUser { name, password_hash, tags } => Ok(self.users.put(&name, password_hash, tags)),
            Command::DeleteUser { name } => self.users.delete(&name).inspect(|_| self.raise_common_version()),
            Command::UpdateVhostMetadata { name, description, tags, default_queue_type } => {
                default_queue_type.iter().try_for_each(|name| vhost::check_default_queue_type(name))?;
                Ok(self.vhost_mut(&name)?.update_settings(|settings| {
                    *settings = VhostSettings { description, tags, default_queue_type, ..*settings };
                }))
            }
            Command::ProtectVhost { name, is_protected } => {
                Ok(self.vhost_mut(&name)?.update_settings(|settings| settings.is_protected = is_protected))
            }
            Command::SetVhostLimits { name, limits } => {
                Ok(self.vhost_mut(&name)?.update_settings(|settings| settings.limits = limits))
            }
            Command::SetUserLimits { name, limits } => Ok(self.users.get_mut(&name)?.set_limits(limits)),
            Command::PutParameter { name, value } => self.put_parameter(name, value),
            Command::SetDefaultClusterName { name } => Ok(self.set_default_cluster_name(name)),
            Command::PutVhostParameter { component, vhost, name, spec, expected } => {
                self.vhost(&vhost)?;
                self.vhost_parameters.put(component, &vhost, &name, spec, expected.as_ref())
            }
            Command::SetPermissions { user, vhost, spec } => {
                let permission = Permission::new(spec).map_err(precondition_failed)?;
                self.change_rights(&user, &vhost, |user, vhost| Ok(user.set_permissions(vhost, permission)))
            }
            Command::ClearPermissions { user, vhost } => {
                self.change_rights(&user, &vhost, User::clear_permissions)
            }
            Command::SetTopicPermissions { user, vhost, exchange, spec } => {
                let topic = TopicPermission::new(spec, &user, &vhost).map_err(precondition_failed)?;
                self.change_rights(&user, &vhost, |user, vhost| {
                    Ok(user.set_topic_permissions(vhost, exchange, topic))
                })
            }
            Command::ClearTopicPermissions { user, vhost, exchange } => {
                let exchange = exchange.as_deref();
                self.change_rights(&user, &vhost, |user, vhost| user.clear_topic_permissions(vhost, exchange))
            }
            Command::SetPolicy { vhost, scope, name, spec } => self
                .change_policies(&vhost, |vhost, queues| vhost.set_policy(scope, &name, spec, node, queues)),
            Command::ClearPolicy { vhost, scope, name } => {
                self.change_policies(&vhost, |vhost, _| vhost.clear_policy(scope, &name))
            }
            Command::DeclareExchange { vhost, name, passive: true, .. } => {
                let name = exchanges::clean_name(name)?;
                self.vhost(&vhost)?.exchange_slot(&name).map(|_| Outcome::default())
            }
            Command::DeclareExchange {
                vhost, name, kind, durable, auto_delete, internal, arguments, ..
            } => {
                let name = exchanges::clean_name(name)?;
                let declaration = ExchangeDeclaration { kind, durable, auto_delete, internal, arguments };
                self.change_objects(&vhost, |vhost, queues| {
                    vhost
                        .declare_exchange(&name, declaration, node, queues)
                        .map_err(|error| error.about_exchange(&name))
                })
            }
            Command::DeleteExchange { vhost, name, if_unused } => {
                let name = exchanges::deletable_name(name, &vhost)?;
                self.change_objects(&vhost, |vhost, queues| vhost.delete_exchange(&name, if_unused, queues))
            }
            Command::CheckQueue { vhost, name, owner }
            | Command::DeclareQueue { vhost, name, owner, passive: true, .. } => {
                self.check_queue(&vhost, name, owner)
            }
            Command::DeclareQueue {
                vhost,
                name,
                generated,
                durable,
                exclusive,
                auto_delete,
                arguments,
                owner,
                restored_below,
                is_relaxed,
                ..
            } => {
                let exclusive = exclusive.then_some(owner);
                let declaration = QueueDeclaration {
                    generated,
                    durable,
                    exclusive,
                    auto_delete,
                    arguments,
                    restored_below,
                    is_relaxed,
                };
                let name = declaration.clean_name(name)?;
                self.change_objects(&vhost, |vhost, queues| {
                    vhost.declare_queue(&name, declaration, requesting_node, queues)
                })
            }
            Command::AlterQueue { vhost, name, expected, arguments, forgets_previous } => self
                .change_objects(&vhost, |vhost, queues| {
                    alteration::alter_queue(vhost, &name, (&expected, &arguments), forgets_previous, queues)
                }),
            Command::PauseQueue { vhost, name, paused } => {
                self.change_objects(&vhost, |vhost, queues| vhost.pause_queue(&name, paused, queues))
            }
            Command::Bind { vhost, source, destination, routing_key, arguments, owner } => {
                let request = BindingRequest { source, destination, routing_key, arguments, owner };
                let request = request.with_clean_names()?;
                self.change_objects(&vhost, |vhost, queues| vhost.bind(request, queues))
            }
            Command::Unbind { vhost, source, destination, routing_key, arguments, owner } => {
                let request = BindingRequest { source, destination, routing_key, arguments, owner };
                let request = request.with_clean_names()?;
                self.change_objects(&vhost, |vhost, queues| vhost.unbind(request, queues))
            }
            Command::CreateUndeliverableQueue { vhost, is_at_least_once } => {
                let purpose =
                    if is_at_least_once { QueueRole::AtLeastOnce } else { QueueRole::Undeliverable };
                self.change_objects(&vhost, |vhost, queues| {
                    Ok(vhost.own_queues.create(purpose, node, queues))
                })
            }
            Command::CreateRetainedQueue { vhost } => self.change_objects(&vhost, |vhost, queues| {
                Ok(vhost.own_queues.create(QueueRole::Retained, node, queues))
            }),
            Command::MqttSession(command) => mqtt_sessions::change_session(self, requesting_node, &command),
            Command::EndMqttSessions { vhost, now_ms } => self.change_objects(&vhost, |vhost, queues| {
                Ok(mqtt_sessions::end_due_sessions(vhost, now_ms, queues))
            }),
            Command::DeleteExclusiveQueues { owner } => Ok(self.delete_exclusive_queues(owner)),
            Command::DeleteQueueById { id } => Ok(self.delete_queue_by_id(id)),
            Command::DeleteTransientQueues { node } => Ok(self.delete_transient_queues(node)),
            Command::ForgetNode { node } => Ok(self.forget_node(node)),
            Command::StartMigration { id } => Ok(self.start_migration(id)),
            Command::CompleteMigration { id } => Ok(self.complete_migration(id)),
            Command::KeepPredecessors => Ok(self.keep_predecessors()),
            Command::RaiseClusterVersion { version } => Ok(self.raise_cluster_version(version)),
        }
    }

    /// Runs `change`, during which new queues go to one of these groups only if there is no other.
    pub fn avoiding_groups<T>(&mut self, groups: &[GroupId], change: impl FnOnce(&mut Self) -> T) -> T {
        self.queues.unavailable_groups = groups.to_vec();
        let result = change(self);
        self.queues.unavailable_groups = Vec::new();
        result
    }

    fn raise_cluster_version(&mut self, version: ClusterVersion) -> Outcome {
        if version <= self.cluster_version {
            return Outcome::default();
        }
        let ends_first = self.cluster_version == versions::FIRST;
        let mut outcome = if ends_first { self.replicate_durable_queues() } else { Outcome::default() };
        self.set_cluster_version(version);
        outcome.changes.extend(self.cluster_version_row().map(Change::Put));
        outcome
    }

    fn set_cluster_version(&mut self, version: ClusterVersion) {
        self.cluster_version = version;
        self.queues.replicates_durable = version > versions::FIRST;
    }

    /// Returns `None` before the first upgrade: a topology without this row has the first version.
    fn cluster_version_row(&self) -> Option<Row> {
        (self.cluster_version > versions::FIRST).then_some(Row::ClusterVersion(self.cluster_version))
    }

    fn create_vhost(&mut self, name: &str) -> Outcome {
        if self.has_vhost(name) {
            return Outcome::default();
        }
        self.version += 1;
        let vhost = Vhost { version: self.version, ..Vhost::new(name) };
        let outcome = Outcome::of_put(vhost.row(), true);
        self.vhosts.insert_mut(Arc::clone(&vhost.name), vhost);
        outcome
    }

    fn delete_vhost(&mut self, name: &str) -> Result<Outcome, AmqpError> {
        let vhost = self.vhost(name)?.clone();
        vhost.check_deletable()?;
        self.vhosts.remove_mut(name);
        let mut dependent = self.users.remove_vhost(name);
        dependent.extend(self.vhost_parameters.remove_vhost(name));
        self.version += 1;
        Ok(Outcome { deleted_vhost: Some(name.to_owned()), ..vhost.delete(&mut self.queues, dependent) })
    }

    fn put_parameter(&mut self, name: String, value: Option<String>) -> Result<Outcome, AmqpError> {
        let Some(value) = value else {
            let missing = || not_found(format!("no global parameter '{name}'"));
            let value = self.parameters.get(&name).cloned().ok_or_else(missing)?;
            self.parameters.remove_mut(&name);
            return Ok(Outcome::of_deleted([Row::Parameter { name, value }]));
        };
        // RabbitMQ acts on these two. If Warren only stored them, devices would publish to another vhost than intended.
        if ["mqtt_port_to_vhost_mapping", "mqtt_default_vhosts"].contains(&name.as_str()) {
            return Err(precondition_failed(format!(
                "the global parameter '{name}' is not supported: let MQTT clients log in as VHOST:USER, or set mqtt.vhost"
            )));
        }
        let created = !self.parameters.contains_key(&name);
        self.parameters.insert_mut(name.clone(), value.clone());
        Ok(Outcome::of_put(Row::Parameter { name, value }, created))
    }

    /// Changes exchanges, queues or bindings. Cached routes become invalid if any is created or deleted.
    fn change_objects(
        &mut self,
        vhost: &str,
        change: impl FnOnce(&mut Vhost, &mut Queues) -> Result<Outcome, AmqpError>,
    ) -> Result<Outcome, AmqpError> {
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| errors::no_vhost(vhost))?;
        let outcome = change(vhost, &mut self.queues)?;
        self.has_been_large |= vhost.object_bytes >= LARGE_VHOST_BYTES;
        if outcome.created || outcome.has_deletions() {
            vhost.raise_version(&mut self.version);
        }
        Ok(outcome)
    }

    /// Changes a user's permissions in a vhost. Open connections notice it by the version.
    fn change_rights(
        &mut self,
        user: &str,
        vhost: &str,
        change: impl FnOnce(&mut User, &Arc<str>) -> Result<Outcome, AmqpError>,
    ) -> Result<Outcome, AmqpError> {
        let vhost = Arc::clone(&self.vhost(vhost)?.name);
        change(self.users.get_mut(user)?, &vhost).inspect(|_| self.raise_common_version())
    }

    /// Changes policies. They take effect with the next [`Self::apply_policies`].
    fn change_policies(
        &mut self,
        vhost: &str,
        change: impl FnOnce(&mut Vhost, &mut Queues) -> Result<Outcome, AmqpError>,
    ) -> Result<Outcome, AmqpError> {
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| errors::no_vhost(vhost))?;
        let outcome = change(vhost, &mut self.queues)?;
        self.vhosts_with_new_policies.insert(Arc::clone(&vhost.name));
        Ok(Outcome { affects_policies: true, ..outcome })
    }

    /// Returns whether policies have changed since the last [`Self::apply_policies`].
    #[must_use]
    pub fn has_new_policies(&self) -> bool {
        !self.vhosts_with_new_policies.is_empty()
    }

    /// Applies changed policies to queues and exchanges, which means matching them with all names in their vhost.
    /// Returns the queues with changed settings.
    pub fn apply_policies(&mut self) -> Vec<Arc<QueueEntry>> {
        let mut all_changed = Vec::new();
        for name in std::mem::take(&mut self.vhosts_with_new_policies) {
            let Some(vhost) = self.vhosts.get_mut(&name) else { continue };
            let (changed, routes_changed) = vhost.apply_policies(&mut self.queues);
            self.has_been_large |= vhost.policies.bytes() >= LARGE_VHOST_BYTES;
            all_changed.extend(changed);
            if routes_changed {
                vhost.raise_version(&mut self.version);
            }
        }
        all_changed
    }

    /// Whether a vhost is large enough, by its objects or policies, that work on all of them can take long. This stays true, because
    /// the deletion of these objects is such work too.
    #[must_use]
    pub fn has_been_large(&self) -> bool {
        self.has_been_large
    }

    /// Returns the version of the formats that all nodes use.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Checks a command on the node that has received it. These checks cannot be part of applying the command, which
    /// must have the same result on all nodes, whatever their release and configuration. Stored objects are not
    /// checked again.
    ///
    /// # Errors
    /// 406 if a name is empty or too long, if a new object does not fit into `vhost_bytes_max`, or if federation
    /// needs the name of the cluster.
    pub fn check_request(&self, command: &Command, vhost_bytes_max: usize) -> Result<(), AmqpError> {
        check_name_lengths(command)?;
        self.check_cluster_name(command)?;
        memory::check(self, command, vhost_bytes_max)
    }

    /// A number that increases with every change that can affect routes or permissions.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether the routes and permissions in a vhost are still those of an earlier [`Self::version`]. The
    /// declarations in other vhosts do not matter.
    #[must_use]
    pub fn is_unchanged_since(&self, vhost: &str, version: u64) -> bool {
        self.vhosts.get(vhost).is_some_and(|vhost| vhost.version.max(self.common_version) <= version)
    }

    fn raise_common_version(&mut self) {
        self.version += 1;
        self.common_version = self.version;
    }

    /// Continues the version numbers of the topology that this one replaces.
    pub fn supersede(&mut self, previous: &Self) {
        self.has_been_large |= previous.has_been_large;
        self.version = self.version.max(previous.version);
        self.raise_common_version();
    }

    fn vhost(&self, name: &str) -> Result<&Vhost, AmqpError> {
        self.vhosts.get(name).ok_or_else(|| errors::no_vhost(name))
    }

    fn vhost_mut(&mut self, name: &str) -> Result<&mut Vhost, AmqpError> {
        self.vhosts.get_mut(name).ok_or_else(|| errors::no_vhost(name))
    }
}

/// Refuses names that cannot be sent to clients as short strings (AMQP 4.2.5.3). They arrive over HTTP, or grow when
/// invalid UTF-8 is replaced. Also refuses the empty names in definitions files, which no request could delete again.
fn check_name_lengths(command: &Command) -> Result<(), AmqpError> {
    let check = |what: &str, name: &str| match name.len() {
        0..=255 => Ok(()),
        length => {
            Err(precondition_failed(format!("{what} has {length} bytes of UTF-8, but the limit is 255")))
        }
    };
    match command {
        Command::CreateVhost { name }
        | Command::PutUser { name, .. }
        | Command::PutParameter { name, value: Some(_) }
        | Command::PutVhostParameter { name, spec: Some(_), .. }
        | Command::SetPolicy { name, .. }
        | Command::DeclareQueue { name, passive: false, .. }
            if name.is_empty() =>
        {
            Err(precondition_failed("the name is empty"))
        }
        Command::CreateVhost { name } => check("the vhost name", name),
        Command::PutUser { name, .. } => check("the user name", name),
        Command::Bind { routing_key, .. } => check("the routing key", routing_key),
        Command::DeclareExchange { name, passive: false, .. } => check("the exchange name", name),
        Command::DeclareQueue { name, arguments, passive: false, .. } => {
            check("the queue name", name)?;
            // A long key of valid UTF-8 is refused later, with RabbitMQ's error text.
            let key = text(arguments, "x-dead-letter-routing-key");
            let repaired = key.filter(|key| key.contains(char::REPLACEMENT_CHARACTER));
            check("x-dead-letter-routing-key", &repaired.unwrap_or_default())
        }
        Command::SetPolicy { spec, .. } => {
            let key = text(&spec.definition, "dead-letter-routing-key");
            check("dead-letter-routing-key", &key.unwrap_or_default())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
