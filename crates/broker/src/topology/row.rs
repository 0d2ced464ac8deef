//! Rows: the persisted form of a topology, with one row for each object. A key begins with one byte for the
//! kind of object, so that rows of one kind are adjacent and follow the rows they refer to.

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_protocol::table;
use warren_protocol::translation::Subscription;
use warren_protocol::wire::put_long_str;

use crate::codec::{self, DecodeError, field_table};
use crate::exchange::ExchangeKind;
use crate::ids::{ConnectionId, Home, QueueId};
use crate::policy::{PolicyScope, PolicySpec};
use crate::rights::{PermissionSpec, TopicPermissionSpec};
use crate::role::QueueRole;
use crate::shovel::{Component, ParameterSpec};
use crate::versions::ClusterVersion;

use super::{Destination, MigrationState, PreviousArguments, SessionState, UserLimits, VhostSettings};

/// Version of a row's value and of a change.
const VERSION: u8 = 1;

const CLUSTER_VERSION: u8 = 0;
const COUNTER: u8 = 1;
const USER: u8 = 2;
const VHOST: u8 = 3;
const EXCHANGE: u8 = 4;
const QUEUE: u8 = 5;
const BINDING: u8 = 6;
const POLICY: u8 = 7;
const VHOST_SETTINGS: u8 = 8;
const USER_LIMITS: u8 = 9;
const PARAMETER: u8 = 12;
const PERMISSION: u8 = 10;
const TOPIC_PERMISSION: u8 = 11;
const VHOST_PARAMETER: u8 = 13;
const DEFAULT_CLUSTER_NAME: u8 = 14;
const HALF_QUEUE: u8 = 21;
const VHOST_QUEUE: u8 = 22;
const FENCING_TOKEN: u8 = 23;
const MQTT_SESSION: u8 = 24;
const MQTT_SUBSCRIPTION: u8 = 25;
const CLUSTER: u8 = 64;

const TO_QUEUE: u8 = 1;
const TO_EXCHANGE: u8 = 2;

const USER_POLICY: u8 = 1;
const OPERATOR_POLICY: u8 = 2;

/// A persisted object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Row {
    /// Queue IDs below `next_queue` have been assigned or reserved.
    Counter { next_queue: u64 },
    /// A user.
    User { name: String, password_hash: String, tags: String },
    /// A user's permissions in a vhost.
    Permission { user: String, vhost: String, spec: PermissionSpec },
    /// The routing keys that a user may use with a topic exchange.
    TopicPermission { user: String, vhost: String, exchange: String, spec: TopicPermissionSpec },
    /// A vhost. Its predeclared exchanges have no rows.
    Vhost { name: String },
    /// An exchange.
    Exchange {
        vhost: String,
        name: String,
        kind: ExchangeKind,
        durable: bool,
        auto_delete: bool,
        ends_without_bindings: bool,
        internal: bool,
        /// The internal queue for delayed messages and its home, if the exchange delays messages.
        waiting_queue: Option<(QueueId, Option<Home>)>,
        #[serde(with = "field_table")]
        arguments: FieldTable,
    },
    /// A queue. Without a cluster it has no home, and is neither transient nor exclusive.
    Queue {
        id: QueueId,
        vhost: String,
        name: String,
        durable: bool,
        exclusive: Option<ConnectionId>,
        auto_delete: bool,
        #[serde(with = "field_table")]
        arguments: FieldTable,
        previous_arguments: Option<PreviousArguments>,
        home: Option<Home>,
        paused: bool,
        restored_below: u64,
        /// Set only in cluster version 1.
        migration: Option<MigrationState>,
    },
    /// A binding.
    Binding {
        vhost: String,
        source: String,
        destination: Destination,
        routing_key: String,
        #[serde(with = "field_table")]
        arguments: FieldTable,
    },
    /// A policy.
    Policy { vhost: String, scope: PolicyScope, name: String, spec: PolicySpec },
    /// Settings of a vhost, if any are set.
    VhostSettings { vhost: String, settings: VhostSettings },
    /// Limits of a user, if any are set.
    UserLimits { user: String, limits: UserLimits },
    /// A global parameter; the value is JSON.
    Parameter { name: String, value: String },
    /// Data of the cluster that is stored with the topology and not interpreted here.
    Cluster { key: Vec<u8>, value: Vec<u8> },
    /// The cluster version, if it has been raised.
    ClusterVersion(ClusterVersion),
    /// The queue for the half messages of an exchange.
    HalfQueue { vhost: String, exchange: String, id: QueueId, home: Option<Home> },
    /// A shovel, a federation upstream, or a set of upstreams.
    VhostParameter { component: Component, vhost: String, name: String, spec: ParameterSpec },
    /// An internal queue that belongs to a vhost.
    VhostQueue { vhost: String, name: String, role: QueueRole, id: QueueId, home: Option<Home> },
    /// The name that was generated for the cluster.
    DefaultClusterName(String),
    /// The token of the latest claim of an MQTT client ID.
    FencingToken(u64),
    /// The session of an MQTT client.
    MqttSession { vhost: String, client_id: String, state: SessionState },
    /// A subscription of such a session.
    MqttSubscription { vhost: String, client_id: String, subscription: Subscription },
}

/// The key of a row. Its bytes define the order of the rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RowKey(pub Vec<u8>);

impl RowKey {
    fn new(kind: u8, names: &[&str]) -> Self {
        Self(Vec::new()).and(kind, names)
    }

    /// Appends a byte, then each name with its length.
    fn and(mut self, tag: u8, names: &[&str]) -> Self {
        self.0.push(tag);
        names.iter().for_each(|name| put_long_str(&mut self.0, name.as_bytes()));
        self
    }

    /// Position in the order of restoring. Each object comes after the objects it refers to, and policies
    /// before queues and exchanges.
    pub(super) fn restore_order(&self) -> (bool, u8) {
        let kind = self.0.first().copied().unwrap_or_default();
        (kind > VHOST && kind != POLICY, kind)
    }
}

impl Row {
    /// Returns the key, which identifies the object.
    #[must_use]
    pub fn key(&self) -> RowKey {
        match self {
            Self::ClusterVersion(_) => RowKey::new(CLUSTER_VERSION, &[]),
            Self::Counter { .. } => RowKey::new(COUNTER, &[]),
            Self::User { name, .. } => RowKey::new(USER, &[name]),
            Self::Vhost { name } => RowKey::new(VHOST, &[name]),
            Self::Exchange { vhost, name, .. } => RowKey::new(EXCHANGE, &[vhost, name]),
            Self::Queue { vhost, name, .. } => RowKey::new(QUEUE, &[vhost, name]),
            Self::Binding { vhost, source, destination, routing_key, arguments } => {
                let to = if matches!(destination, Destination::Queue(_)) { TO_QUEUE } else { TO_EXCHANGE };
                let mut key =
                    RowKey::new(BINDING, &[vhost, source]).and(to, &[destination.name(), routing_key]);
                put_long_str(&mut key.0, &table::from_field_table(arguments));
                key
            }
            Self::Policy { vhost, scope, name, .. } => {
                let scope = if *scope == PolicyScope::User { USER_POLICY } else { OPERATOR_POLICY };
                RowKey::new(POLICY, &[vhost]).and(scope, &[name])
            }
            Self::VhostSettings { vhost, .. } => RowKey::new(VHOST_SETTINGS, &[vhost]),
            Self::UserLimits { user, .. } => RowKey::new(USER_LIMITS, &[user]),
            Self::Permission { user, vhost, .. } => RowKey::new(PERMISSION, &[user, vhost]),
            Self::TopicPermission { user, vhost, exchange, .. } => {
                RowKey::new(TOPIC_PERMISSION, &[user, vhost, exchange])
            }
            Self::Parameter { name, .. } => RowKey::new(PARAMETER, &[name]),
            Self::VhostParameter { component, vhost, name, .. } => {
                RowKey::new(VHOST_PARAMETER, &[vhost, component.name(), name])
            }
            Self::DefaultClusterName(_) => RowKey::new(DEFAULT_CLUSTER_NAME, &[]),
            Self::HalfQueue { vhost, exchange, .. } => RowKey::new(HALF_QUEUE, &[vhost, exchange]),
            Self::VhostQueue { vhost, id, .. } => RowKey::new(VHOST_QUEUE, &[vhost, &id.0.to_string()]),
            Self::FencingToken(_) => RowKey::new(FENCING_TOKEN, &[]),
            Self::MqttSession { vhost, client_id, .. } => RowKey::new(MQTT_SESSION, &[vhost, client_id]),
            Self::MqttSubscription { vhost, client_id, subscription: Subscription { filter, .. } } => {
                let group = filter.group.as_deref().unwrap_or_default();
                RowKey::new(MQTT_SUBSCRIPTION, &[vhost, client_id, group, &filter.key])
            }
            Self::Cluster { key, .. } => RowKey([[CLUSTER].as_slice(), key.as_slice()].concat()),
        }
    }

    /// Returns the encoded value. It contains the whole object, so the key need not be decoded.
    #[must_use]
    pub fn value(&self) -> Vec<u8> {
        codec::encode(VERSION, self)
    }

    /// Decodes a row.
    ///
    /// # Errors
    /// If the value is malformed or belongs to another key.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, DecodeError> {
        let row: Self = codec::decode(VERSION, value)?;
        if row.key().0 == key { Ok(row) } else { Err(DecodeError::Malformed) }
    }
}

/// One change of the persisted topology.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Inserts the row, or replaces the row with the same key.
    Put(Row),
    /// Deletes the row with this key.
    Delete(RowKey),
}

impl Change {
    pub(super) fn delete(row: Row) -> Self {
        Self::Delete(row.key())
    }

    /// Returns the change of a row that exists only while it has content.
    pub(super) fn between(before: Option<Row>, after: Option<Row>) -> Option<Self> {
        after.map(Self::Put).or_else(|| before.map(Self::delete))
    }

    /// The key of the inserted or deleted row.
    #[must_use]
    pub fn key(&self) -> RowKey {
        match self {
            Self::Put(row) => row.key(),
            Self::Delete(key) => key.clone(),
        }
    }

    /// Appends the encoded change. Changes may follow each other without a separator.
    pub fn encode(&self, out: &mut Vec<u8>) {
        codec::append(out, VERSION, self);
    }

    /// Decodes the first change in `bytes` and removes it.
    ///
    /// # Errors
    /// If `bytes` do not begin with the output of [`encode`](Self::encode).
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, DecodeError> {
        codec::decode_first(VERSION, bytes)
    }
}
