//! Commands that change the topology, and their results.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};

use crate::codec::field_table;
use crate::ids::{ConnectionId, NodeId, QueueId};
use crate::policy::{PolicyScope, PolicySpec};
use crate::rights::{PermissionSpec, TopicPermissionSpec};
use crate::shovel::{Component, ParameterSpec};
use crate::versions::ClusterVersion;

use super::{BindingEntry, Change, QueueEntry, Row, SessionCommand, UserLimits, VhostLimits};

/// A change (or check) of vhosts, users, exchanges, queues, bindings or policies.
///
/// Carriage returns and line feeds are removed from the names of exchanges and queues, as RabbitMQ does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Creates a vhost with its predeclared exchanges. No effect if it exists.
    CreateVhost { name: String },
    /// Deletes a vhost and everything in it.
    DeleteVhost { name: String },
    /// Creates a user, or replaces the password and tags of an existing one.
    PutUser { name: String, password_hash: String, tags: String },
    /// Deletes a user.
    DeleteUser { name: String },
    /// Sets a vhost's description, tags and default queue type.
    UpdateVhostMetadata {
        name: String,
        description: String,
        tags: String,
        default_queue_type: Option<String>,
    },
    /// Protects a vhost from deletion, or removes the protection.
    ProtectVhost { name: String, is_protected: bool },
    /// Sets the limits of a vhost.
    SetVhostLimits { name: String, limits: VhostLimits },
    /// Sets the limits of a user.
    SetUserLimits { name: String, limits: UserLimits },
    /// Sets a global parameter to a JSON value; `None` deletes it.
    PutParameter { name: String, value: Option<String> },
    /// Sets a user's permissions in a vhost.
    SetPermissions { user: String, vhost: String, spec: PermissionSpec },
    /// Removes a user's permissions in a vhost.
    ClearPermissions { user: String, vhost: String },
    /// Restricts the routing keys that a user may use with a topic exchange. The exchange need not exist.
    SetTopicPermissions { user: String, vhost: String, exchange: String, spec: TopicPermissionSpec },
    /// Removes the restrictions of a user for one topic exchange, or for all.
    ClearTopicPermissions { user: String, vhost: String, exchange: Option<String> },
    /// Creates or replaces a policy, which takes effect immediately.
    SetPolicy { vhost: String, scope: PolicyScope, name: String, spec: PolicySpec },
    /// Deletes a policy.
    ClearPolicy { vhost: String, scope: PolicyScope, name: String },
    /// `exchange.declare`.
    DeclareExchange {
        vhost: String,
        name: String,
        kind: String,
        passive: bool,
        durable: bool,
        auto_delete: bool,
        internal: bool,
        #[serde(with = "field_table")]
        arguments: FieldTable,
    },
    /// `exchange.delete`.
    DeleteExchange { vhost: String, name: String, if_unused: bool },
    /// `queue.declare`. `name` is never empty; `generated` means that the broker chose it.
    DeclareQueue {
        vhost: String,
        name: String,
        generated: bool,
        passive: bool,
        durable: bool,
        exclusive: bool,
        auto_delete: bool,
        #[serde(with = "field_table")]
        arguments: FieldTable,
        owner: ConnectionId,
        /// Raises [`QueueEntry::restored_below`](super::QueueEntry::restored_below), also of an existing stream.
        restored_below: u64,
        /// An existing quorum queue accepts a declaration of a classic one (`node.relaxed_redeclaration`).
        is_relaxed: bool,
    },
    /// Replaces the arguments of a queue, if they are still the `expected` ones. No effect if it has the new ones already.
    AlterQueue {
        vhost: String,
        name: String,
        #[serde(with = "field_table")]
        expected: FieldTable,
        #[serde(with = "field_table")]
        arguments: FieldTable,
        /// From now on, only declarations with the current arguments are accepted.
        forgets_previous: bool,
    },
    /// Finds a queue for consume, get or purge. Fails if it does not exist or another connection owns it.
    CheckQueue { vhost: String, name: String, owner: ConnectionId },
    /// Pauses or resumes the deliveries of a queue.
    PauseQueue { vhost: String, name: String, paused: bool },
    /// `queue.bind` and `exchange.bind`.
    Bind {
        vhost: String,
        source: String,
        destination: Destination,
        routing_key: String,
        #[serde(with = "field_table")]
        arguments: FieldTable,
        owner: ConnectionId,
    },
    /// `queue.unbind` and `exchange.unbind`.
    Unbind {
        vhost: String,
        source: String,
        destination: Destination,
        routing_key: String,
        #[serde(with = "field_table")]
        arguments: FieldTable,
        owner: ConnectionId,
    },
    /// Deletes the exclusive queues of a closed connection.
    DeleteExclusiveQueues { owner: ConnectionId },
    /// Deletes a queue after its shard has checked the conditions: those of `queue.delete`, auto-delete or expiry. No
    /// effect if it does not exist.
    DeleteQueueById { id: QueueId },
    /// Deletes the transient and exclusive queues of a stopped node.
    DeleteTransientQueues { node: NodeId },
    /// Deletes the queues of a node that will never return.
    ForgetNode { node: NodeId },
    /// Only in logs of cluster version 1.
    StartMigration { id: QueueId },
    /// Only in logs of cluster version 1.
    CompleteMigration { id: QueueId },
    /// Switches to newer formats. The caller has checked that all nodes support them. No effect if the version is
    /// in use already.
    RaiseClusterVersion { version: ClusterVersion },
    /// Creates or replaces a shovel, an upstream or a set of them; `None` deletes it. A replaced shovel restarts. With
    /// `expected`, fails unless that is the stored parameter.
    PutVhostParameter {
        component: Component,
        vhost: String,
        name: String,
        spec: Option<ParameterSpec>,
        expected: Option<ParameterSpec>,
    },
    /// Creates one of a vhost's two queues for undeliverable messages. No effect if it exists.
    CreateUndeliverableQueue { vhost: String, is_at_least_once: bool },
    /// Sets the name that the cluster has without the global parameter `cluster_name`.
    SetDefaultClusterName { name: String },
    /// Creates a vhost's queue for the retained messages of MQTT. No effect if it exists.
    CreateRetainedQueue { vhost: String },
    /// Changes the session of an MQTT client.
    MqttSession(Box<SessionCommand>),
    /// Ends the MQTT sessions of a vhost that have expired at this time, in Unix milliseconds.
    EndMqttSessions { vhost: String, now_ms: u64 },
    /// Only in the conversion of cluster version 1, when all members have copied the predecessors.
    KeepPredecessors,
}

/// The destination of a binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Destination {
    /// Name of a queue.
    Queue(String),
    /// Name of an exchange.
    Exchange(String),
}

impl Destination {
    /// The name of the queue or exchange.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Queue(name) | Self::Exchange(name) => name,
        }
    }

    /// Returns "queue" or "exchange".
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        }
    }
}

impl Command {
    /// Whether the command may create a queue, also an internal one.
    #[must_use]
    pub fn may_create_queue(&self) -> bool {
        matches!(
            self,
            Self::DeclareQueue { .. }
                | Self::DeclareExchange { .. }
                | Self::SetPolicy { .. }
                | Self::CreateUndeliverableQueue { .. }
                | Self::CreateRetainedQueue { .. }
                | Self::MqttSession(_)
        )
    }

    /// Declares a queue without arguments.
    pub fn declare_queue(vhost: &str, name: &str, durable: bool) -> Self {
        Self::DeclareQueue {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            generated: false,
            passive: false,
            durable,
            exclusive: false,
            auto_delete: false,
            arguments: FieldTable::default(),
            owner: 1,
            restored_below: 0,
            is_relaxed: false,
        }
    }
}

/// The result of a successful command.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The queue that was declared, found or deleted; for a delayed exchange its internal queue.
    pub queue: Option<Arc<QueueEntry>>,
    /// Whether the command created the object.
    pub created: bool,
    /// Whether a declaration was accepted only because it has the queue's previous arguments.
    pub has_previous_arguments: bool,
    /// Whether the settings of a vhost, which include its limits, were changed or deleted with it.
    pub affects_vhost_settings: bool,
    /// Changes of rows to persist, in order.
    pub changes: Vec<Change>,
    /// Queues that their shards must create, including the internal ones of exchanges.
    pub new_queues: Vec<Arc<QueueEntry>>,
    /// Deleted queues. Their shards delete the messages and cancel the consumers.
    pub deleted_queues: Vec<Arc<QueueEntry>>,
    /// Deleted exchanges: vhost and name.
    pub deleted_exchanges: Vec<(Arc<str>, Arc<str>)>,
    /// Deleted bindings with their vhosts, including those deleted with one of their ends.
    pub deleted_bindings: Vec<(Arc<str>, BindingEntry)>,
    /// Queues with changed settings, which their shards must apply.
    pub changed_queues: Vec<Arc<QueueEntry>>,
    /// Whether policies may have other effects on queues and exchanges than before.
    pub affects_policies: bool,
    /// A deleted vhost, whose connections must be closed.
    pub deleted_vhost: Option<String>,
    /// A deleted user, whose connections must be closed.
    pub deleted_user: Option<String>,
    /// Connections that have lost their MQTT client ID, and must be closed.
    pub fenced_connections: Vec<ConnectionId>,
}

impl Outcome {
    /// Returns the result of a command that only changes rows.
    pub(super) fn of(changes: impl IntoIterator<Item = Change>) -> Self {
        Self { changes: changes.into_iter().collect(), ..Self::default() }
    }

    pub(super) fn of_put(row: Row, created: bool) -> Self {
        Self { created, ..Self::of([Change::Put(row)]) }
    }

    pub(super) fn of_deleted(rows: impl IntoIterator<Item = Row>) -> Self {
        Self::of(rows.into_iter().map(Change::delete))
    }

    pub(super) fn of_new_queue(queue: Arc<QueueEntry>, changes: Vec<Change>) -> Self {
        let new_queues = vec![Arc::clone(&queue)];
        Self { queue: Some(queue), created: true, changes, new_queues, ..Self::default() }
    }

    /// Adds the result of a later step that has changed queues or bindings.
    pub(super) fn add(&mut self, step: Self) {
        self.created |= step.created;
        self.changes.extend(step.changes);
        self.new_queues.extend(step.new_queues);
        self.changed_queues.extend(step.changed_queues);
        self.deleted_queues.extend(step.deleted_queues);
        self.deleted_exchanges.extend(step.deleted_exchanges);
        self.deleted_bindings.extend(step.deleted_bindings);
    }

    pub(super) fn has_deletions(&self) -> bool {
        !(self.deleted_queues.is_empty()
            && self.deleted_exchanges.is_empty()
            && self.deleted_bindings.is_empty())
    }
}
