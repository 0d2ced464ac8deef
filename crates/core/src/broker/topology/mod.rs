//! The declared objects of a broker (vhosts, users, exchanges, queues, bindings, policies) and the routing of
//! messages.
//!
//! - `command`, `outcome`: commands that change the topology, and their results
//! - `internal_queues`: queues in which exchanges store messages or message IDs
//! - `half_queues`: queues in which exchanges store transactional messages
//! - `large_arguments`: limits the memory for arguments
//! - `vhost`, `users`, `exchanges`, `queues`, `bindings`, `shovels`: one kind of object each
//! - `parameters`: global parameters; `cluster_version`: the version of the formats
//! - `permissions`: permissions of users in vhosts
//! - `settings`, `policies`: settings and limits of vhosts and users; policies for queues and exchanges
//! - `homes`: queues whose node has stopped, or that move to another; `queue_migration`: replicated
//!   successors of queues
//! - `route`: from exchange, routing keys and headers to queues
//! - `row`, `change`, `restore`: persisted form, and restoring it after a restart
//! - `listing`: sorted lists of all objects
//! - `errors`: errors shared by several commands

mod bindings;
mod change;
mod cluster_version;
mod command;
mod errors;
mod exchanges;
mod half_queues;
mod homes;
mod internal_queues;
mod large_arguments;
mod listing;
mod outcome;
mod parameters;
mod permissions;
mod policies;
mod queue_migration;
mod queues;
mod restore;
mod route;
mod row;
mod settings;
mod shovels;
mod users;
mod vhost;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::broker::ids::{MailboxLayout, QueueId};
use crate::broker::maps::Map;
use crate::broker::shovel::Shovel;
use crate::protocol::error::AmqpError;

pub use change::Change;
pub use command::{Command, Destination};
pub use errors::without_line_breaks;
pub use exchanges::ExchangeEntry;
pub use internal_queues::{DedupCheck, HistoryReplay, ReplayTarget};
pub use listing::BindingEntry;
pub use outcome::Outcome;
pub use policies::PolicyUpdates;
pub use queue_migration::MigrationState;
pub use queues::{QueueEntry, RequestingNode};
pub use restore::RestoreError;
pub use route::{RouteError, RouteInfo, RouteQuery, remove_repeated_keys};
pub use row::{Row, RowKey};
pub use settings::{UserLimits, VhostLimits, VhostSettings};
pub use users::User;
pub use vhost::{EVENT_EXCHANGE, EVENT_VHOST, LOG_EXCHANGE};

use cluster_version::VersionHistory;
use queues::Queues;
use vhost::Vhost;

/// All declared objects, as seen by one node. Plain data: callers that share it must lock it.
#[derive(Debug)]
pub struct Topology {
    vhosts: Map<Arc<str>, Vhost>,
    users: Map<Arc<str>, User>,
    /// Global parameters by name; the values are JSON.
    parameters: BTreeMap<String, String>,
    /// By vhost and name.
    shovels: BTreeMap<(String, String), Arc<Shovel>>,
    queues: Queues,
    versions: VersionHistory,
    /// Vhosts with policies that are not applied to queues and exchanges yet.
    vhosts_with_new_policies: BTreeSet<Arc<str>>,
    version: u64,
}

impl Topology {
    /// Creates an empty topology. `layout` describes this node.
    #[must_use]
    pub fn new(layout: MailboxLayout) -> Self {
        Self {
            vhosts: Map::default(),
            users: Map::default(),
            parameters: BTreeMap::new(),
            shovels: BTreeMap::new(),
            queues: Queues::new(layout),
            versions: VersionHistory::default(),
            vhosts_with_new_policies: BTreeSet::new(),
            version: 0,
        }
    }

    /// Applies a command of a client on this node. Changed policies take effect at once.
    ///
    /// # Errors
    /// See [`apply_from`](Self::apply_from).
    pub fn apply(&mut self, command: Command) -> Result<Outcome, AmqpError> {
        let mut outcome = self.apply_from(self.queues.node(), command)?;
        if self.has_new_policies() {
            let updates = self.match_policies();
            outcome.changed_queues = self.apply_policies(updates);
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
        match command {
            Command::CreateVhost { name } => Ok(self.create_vhost(&name)),
            Command::DeleteVhost { name } => self.delete_vhost(&name),
            Command::PutUser { name, password_hash, tags } => Ok(self.put_user(&name, password_hash, tags)),
            Command::DeleteUser { name } => self.delete_user(&name),
            Command::UpdateVhostMetadata { name, description, tags, default_queue_type } => {
                self.update_vhost_metadata(&name, description, tags, default_queue_type)
            }
            Command::ProtectVhost { name, is_protected } => self.protect_vhost(&name, is_protected),
            Command::SetVhostLimits { name, limits } => self.set_vhost_limits(&name, limits),
            Command::SetUserLimits { name, limits } => self.set_user_limits(&name, limits),
            Command::PutParameter { name, value } => self.put_parameter(name, value),
            Command::PutShovel { vhost, name, spec, expected } => {
                self.put_shovel(&vhost, &name, spec, expected.as_ref())
            }
            Command::SetPermissions { user, vhost, spec } => self.set_permissions(&user, &vhost, spec),
            Command::ClearPermissions { user, vhost } => self.clear_permissions(&user, &vhost),
            Command::SetTopicPermissions { user, vhost, exchange, spec } => {
                self.set_topic_permissions(&user, &vhost, exchange, spec)
            }
            Command::ClearTopicPermissions { user, vhost, exchange } => {
                self.clear_topic_permissions(&user, &vhost, exchange.as_deref())
            }
            Command::SetPolicy { vhost, scope, name, spec } => {
                self.set_policy(&vhost, scope, &name, spec, requesting_node.node)
            }
            Command::ClearPolicy { vhost, scope, name } => self.clear_policy(&vhost, scope, &name),
            Command::DeclareExchange {
                vhost,
                name,
                kind,
                passive,
                durable,
                auto_delete,
                internal,
                arguments,
            } => {
                let declaration =
                    exchanges::ExchangeDeclaration { kind, durable, auto_delete, internal, arguments };
                self.declare_exchange(&vhost, name, passive, declaration, requesting_node.node)
            }
            Command::DeleteExchange { vhost, name, if_unused } => {
                self.delete_exchange(&vhost, name, if_unused)
            }
            Command::DeclareQueue {
                vhost,
                name,
                generated,
                passive,
                durable,
                exclusive,
                auto_delete,
                arguments,
                owner,
            } => {
                let exclusive = exclusive.then_some(owner);
                let declaration =
                    queues::QueueDeclaration { generated, durable, exclusive, auto_delete, arguments };
                if passive {
                    self.check_queue(&vhost, name, owner)
                } else {
                    self.declare_queue(&vhost, name, declaration, requesting_node)
                }
            }
            Command::DeleteQueue { vhost, name, owner, if_unused, consumers, if_empty, messages } => {
                let conflicts = queues::DeleteConflicts {
                    consumers: if_unused && consumers > 0,
                    messages: if_empty && messages > 0,
                };
                self.delete_queue(&vhost, name, owner, conflicts)
            }
            Command::CheckQueue { vhost, name, owner } => self.check_queue(&vhost, name, owner),
            Command::PauseQueue { vhost, name, paused } => self.pause_queue(&vhost, &name, paused),
            Command::Bind { vhost, source, destination, routing_key, arguments, owner } => {
                let request = bindings::BindingRequest { source, destination, routing_key, arguments, owner };
                self.bind(&vhost, request)
            }
            Command::Unbind { vhost, source, destination, routing_key, arguments, owner } => {
                let request = bindings::BindingRequest { source, destination, routing_key, arguments, owner };
                self.unbind(&vhost, request)
            }
            Command::DeleteExclusiveQueues { owner } => Ok(self.delete_exclusive_queues(owner)),
            Command::DeleteQueueById { id } => Ok(self.delete_queue_by_id(id)),
            Command::DeleteTransientQueues { node } => Ok(self.delete_transient_queues(node)),
            Command::ForgetNode { node, replacement } => Ok(self.forget_node(node, replacement)),
            Command::StartMigration { id } => Ok(self.start_migration(id)),
            Command::CompleteMigration { id } => Ok(self.complete_migration(id)),
            Command::RaiseClusterVersion { version } => Ok(self.raise_cluster_version(version)),
        }
    }

    /// A number that increases with every change that can affect routes or permissions.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Continues the version numbers of the topology that this one replaces.
    pub fn supersede(&mut self, previous: &Self) {
        self.version = self.version.max(previous.version) + 1;
    }

    /// Returns the queue with this name.
    #[must_use]
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueEntry>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    /// Returns the queue with this ID.
    #[must_use]
    pub fn queue_by_id(&self, id: QueueId) -> Option<&Arc<QueueEntry>> {
        self.queues.get(id)
    }

    /// Returns the ID of the next queue to be declared.
    #[must_use]
    pub fn next_queue_id(&self) -> QueueId {
        self.queues.peek_next_id()
    }

    /// Returns the exchange with this name. The default exchange is not an object and is not found.
    #[must_use]
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&ExchangeEntry> {
        let exchanges = &self.vhosts.get(vhost)?.exchanges;
        exchanges.find(name).map(|slot| exchanges.get(slot))
    }

    /// Returns the user with this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Returns whether the vhost exists.
    #[must_use]
    pub fn has_vhost(&self, name: &str) -> bool {
        self.vhosts.contains_key(name)
    }

    fn vhost(&self, name: &str) -> Result<&Vhost, AmqpError> {
        self.vhosts.get(name).ok_or_else(|| errors::no_vhost(name))
    }

    fn vhost_mut(&mut self, name: &str) -> Result<&mut Vhost, AmqpError> {
        self.vhosts.get_mut(name).ok_or_else(|| errors::no_vhost(name))
    }
}

#[cfg(test)]
mod tests;
