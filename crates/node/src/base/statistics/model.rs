//! Statistics as plain values that nodes exchange.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_broker::counts::{DeadLetterCounts, ExchangeCounts, MessageCounts};
use warren_broker::exit::MessageFlow;
use warren_broker::ids::{ConnectionId, NodeId};
use warren_broker::queue::{ConsumerId, FeatureStats, Obstacles};
use warren_protocol::translation::Link;

use super::ClientProtocol;
use super::{QueueTotals, RecentKeys};

/// Properties of a connection that do not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConnectionDetails {
    /// ID, unique in the cluster.
    pub id: ConnectionId,
    /// Node that serves the connection.
    pub node: String,
    /// Client's address.
    pub peer: SocketAddr,
    /// Node's address.
    pub local: SocketAddr,
    /// User who logged in.
    pub user: String,
    pub vhost: String,
    /// Authentication mechanism, such as `PLAIN`.
    pub auth_mechanism: String,
    /// TLS session, if any.
    pub tls: Option<TlsDetails>,
    /// `AMQP 0-9-1`, preceded by `Web` for WebSockets.
    pub protocol: String,
    pub client_properties: FieldTable,
    /// Heartbeat interval in seconds; 0 means off.
    pub timeout_s: u16,
    /// Maximum frame size in bytes.
    pub frame_max: u32,
    /// Maximum number of channels; 0 means no limit.
    pub channel_max: u16,
    /// Opening time in Unix milliseconds.
    pub connected_at_ms: u64,
}

/// Properties of a TLS session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsDetails {
    /// Protocol version, such as `tlsv1.3`.
    pub protocol: String,
    pub cipher: String,
    /// Subject of the client certificate, if there is one.
    pub peer_subject: Option<String>,
    pub peer_issuer: Option<String>,
    /// Validity period of the client certificate, as text.
    pub peer_validity: Option<String>,
}

impl ConnectionDetails {
    /// Returns the connection's name, in the format that RabbitMQ's tools use.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{} -> {}", self.peer, self.local)
    }

    /// Returns the name that the client has chosen.
    #[must_use]
    pub fn user_provided_name(&self) -> Option<&str> {
        client_name(&self.client_properties)
    }
}

/// Returns the name that a client has chosen for its connection.
pub fn client_name(client_properties: &FieldTable) -> Option<&str> {
    let value = client_properties.inner().get("connection_name")?;
    value.as_long_string().map(|text| std::str::from_utf8(text.as_bytes()).unwrap_or_default())
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionState {
    /// Normal operation.
    #[default]
    Running,
    /// A resource alarm is active, and the connection has not published since.
    Blocking,
    /// The connection published during a resource alarm. The node does not read from it.
    Blocked,
    /// The node does not read from the connection, because queues are still processing earlier messages.
    Flow,
    Closing,
}

impl ConnectionState {
    /// Returns RabbitMQ's name of the state.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Blocking => "blocking",
            Self::Blocked => "blocked",
            Self::Flow => "flow",
            Self::Closing => "closing",
        }
    }
}

/// Network traffic of connections. Field names are RabbitMQ's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes received.
    pub recv_oct: u64,
    /// Successful reads.
    pub recv_cnt: u64,
    /// Bytes sent.
    pub send_oct: u64,
    /// Writes.
    pub send_cnt: u64,
}

/// Current network traffic per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficRates {
    /// Bytes received per second.
    pub recv_oct: f32,
    /// Bytes sent per second.
    pub send_oct: f32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ChannelStats {
    pub number: u16,
    /// Present in a translated connection.
    pub link: Option<Box<Link>>,
    /// Whether publisher confirms are enabled.
    pub confirm: bool,
    pub transactional: bool,
    pub consumer_count: u64,
    /// Unacknowledged deliveries.
    pub unacked: u64,
    /// Unconfirmed publishes.
    pub unconfirmed: u64,
    /// Publishes in the open transaction.
    pub uncommitted: u64,
    /// Acknowledgements in the open transaction.
    pub acks_uncommitted: u64,
    /// Prefetch limit of new consumers; 0 means no limit.
    pub prefetch: u16,
    /// Prefetch limit of the channel; 0 means no limit.
    pub global_prefetch: u16,
    pub counts: MessageCounts,
    /// Time of the last activity in Unix milliseconds.
    pub active_ms: u64,
    /// Current message rates per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rates: Option<Box<[f32; MessageCounts::COUNT]>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConnectionStats {
    pub state: ConnectionState,
    pub traffic: Traffic,
    /// Open channels, sorted by number.
    pub channels: Vec<ChannelStats>,
    /// Current network traffic per second.
    #[serde(default)]
    pub rates: TrafficRates,
    /// Sorted by consumer. Known on the connection's node only.
    #[serde(skip)]
    pub held_deliveries: Vec<HeldDeliveries>,
    /// Output that waits to be written. Known on the connection's node only.
    #[serde(skip)]
    pub pending_bytes: u64,
}

/// The unacknowledged deliveries of a consumer, or those of `basic.get` from one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldDeliveries {
    pub consumer: ConsumerId,
    pub queue: u64,
    pub count: u64,
    /// Time of the oldest in Unix milliseconds.
    pub oldest_ms: u64,
}

/// A consumer, as the node of its connection knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConsumerDetails {
    /// ID, unique in the cluster.
    pub id: ConsumerId,
    /// Node that serves the connection.
    pub node: String,
    pub connection: ConnectionId,
    pub connection_name: String,
    /// The name that the client has chosen for its connection.
    pub client_name: Option<String>,
    /// Client's address.
    pub peer: SocketAddr,
    pub user: String,
    pub channel: u16,
    pub tag: String,
    pub vhost: String,
    pub queue: String,
    pub ack_required: bool,
    pub exclusive: bool,
    /// Prefetch limit; 0 means no limit.
    pub prefetch: u16,
    pub priority: i32,
    /// Arguments of `basic.consume`.
    pub arguments: FieldTable,
    /// Value of `x-consumer-timeout` in milliseconds.
    pub timeout_ms: Option<u64>,
    /// The number of unacknowledged deliveries, and the age of the oldest.
    pub unacked: u64,
    pub oldest_unacked_age_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueConsumers {
    #[serde(rename = "consumers", skip_serializing_if = "is_default")]
    pub count: u32,
    /// Whether the queue has ever had a consumer.
    #[serde(skip_serializing_if = "is_default")]
    pub had_consumer: bool,
    /// Consumer IDs; only set if a single queue was requested.
    #[serde(rename = "consumer_ids", skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<ConsumerId>,
    /// The consumer that receives messages, if the queue has a single active consumer.
    #[serde(rename = "active_consumer", skip_serializing_if = "is_default")]
    pub active: Option<ConsumerId>,
    /// The named consumers of a stream that wait behind others.
    #[serde(rename = "standby_consumers", skip_serializing_if = "Vec::is_empty")]
    pub standby: Vec<ConsumerId>,
    /// Fraction of time in which consumers could receive messages immediately.
    #[serde(rename = "consumer_capacity", skip_serializing_if = "is_default")]
    pub capacity: f32,
}

/// Statistics of a queue, reported by its leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueStats {
    pub id: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub is_stopped: bool,
    /// Messages ready for delivery.
    #[serde(skip_serializing_if = "is_default")]
    pub ready: u64,
    /// Body bytes of ready messages.
    #[serde(skip_serializing_if = "is_default")]
    pub ready_bytes: u64,
    /// Messages delivered but not acknowledged.
    #[serde(skip_serializing_if = "is_default")]
    pub unacked: u64,
    /// Requeued messages in a retry delay.
    #[serde(skip_serializing_if = "is_default")]
    pub delayed: u64,
    /// Body bytes of all messages.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub in_memory: u64,
    /// Body bytes of messages in memory.
    #[serde(skip_serializing_if = "is_default")]
    pub in_memory_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub persistent: u64,
    /// Body bytes of persistent messages.
    #[serde(skip_serializing_if = "is_default")]
    pub persistent_bytes: u64,
    /// Memory used by the queue, in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: u64,
    #[serde(flatten)]
    pub consumers: QueueConsumers,
    #[serde(flatten)]
    pub head: QueueHead,
    /// Time of the last activity in Unix milliseconds.
    pub active_ms: u64,
    /// Message counts since the leader took over.
    #[serde(skip_serializing_if = "MessageCounts::is_zero")]
    pub counts: MessageCounts,
    /// Messages that have entered and left since the leader took over.
    #[serde(skip_serializing_if = "is_default")]
    pub flow: MessageFlow,
    /// Current message rates per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rates: Option<Box<[f32; MessageCounts::COUNT]>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub features: Option<Box<FeatureStats>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacles: Option<Box<Obstacles>>,
}

/// The messages that are delivered next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueHead {
    /// Arrival time of the oldest ready message in Unix milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub oldest_ms: Option<u64>,
    /// `timestamp` property of the next message in seconds.
    #[serde(rename = "head_timestamp_s", skip_serializing_if = "is_default")]
    pub timestamp_s: Option<u64>,
    /// See [`Queue::delays_messages`](warren_broker::queue::Queue::delays_messages).
    #[serde(skip_serializing_if = "is_default")]
    pub is_delay_queue: bool,
    /// In a delay queue: when the next message is due, in Unix milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub next_due_ms: Option<u64>,
}

impl QueueStats {
    /// Returns the messages that wait for a consumer. Those of a stream or a delay queue count as ready, but wait for none.
    #[must_use]
    pub fn backlog(&self) -> u64 {
        let is_stream = self.features.as_ref().is_some_and(|it| it.stream.is_some());
        if is_stream || self.head.is_delay_queue { 0 } else { self.ready }
    }

    /// Returns since when the oldest message could have left. In a delay queue that is its due time, usually in the future.
    #[must_use]
    pub fn waiting_since_ms(&self) -> Option<u64> {
        if self.head.is_delay_queue { self.head.next_due_ms } else { self.head.oldest_ms }
    }

    /// Returns the number of all messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.ready + self.delayed + self.unacked
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Objects created and deleted since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Churn {
    /// Connections that opened a vhost.
    pub connection_created: u64,
    /// Closed connections, of those that opened a vhost.
    pub connection_closed: u64,
    pub channel_created: u64,
    pub channel_closed: u64,
    /// Queue declarations, including those of existing queues.
    pub queue_declared: u64,
    pub queue_created: u64,
    pub queue_deleted: u64,
}

/// Upper bounds of the message size histogram.
pub const SIZE_BOUNDS_BYTES: [u64; 8] =
    [100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000, 50_000_000, 100_000_000];

/// Use, limits and alarms of the resources of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceStats {
    /// Memory used by the process, in bytes.
    pub memory_bytes: u64,
    /// Memory use above which publishers are blocked.
    pub memory_limit_bytes: u64,
    /// Free disk space in the data directory.
    pub disk_free_bytes: u64,
    /// Free disk space below which publishers are blocked.
    pub disk_free_limit_bytes: u64,
    /// Open file descriptors.
    pub fds: u64,
    pub fds_max: u64,
    pub memory_alarm: bool,
    pub disk_alarm: bool,
    /// Whether publishers are blocked because queues have lost their majority.
    pub majority_alarm: bool,
}

/// The clients of a node and their messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientStats {
    /// Open connections.
    pub connections: u64,
    pub connections_max: u64,
    /// Open channels.
    pub channels: u64,
    /// Consumers on the node's connections.
    pub consumers: u64,
    /// Channels that have published.
    pub publishers: u64,
    /// Message counts of the node's clients since it started.
    pub messages: MessageCounts,
    /// Publishes on channels with publisher confirms.
    pub received_confirm: u64,
    /// Publishes that were routed to at least one queue.
    pub routed: u64,
    /// Current message rates per second.
    pub message_rates: Vec<f32>,
    /// Network traffic of clients.
    pub traffic: Traffic,
    /// Cumulative histogram of message sizes: for each of [`SIZE_BOUNDS_BYTES`], the number of messages up to
    /// that size, then the number of all messages.
    pub sizes: Vec<u64>,
    /// Body bytes of all messages.
    pub size_sum: u64,
    /// The same for each protocol, without the limit and the rates.
    pub by_protocol: Vec<(ClientProtocol, Self)>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStats {
    pub node: NodeId,
    pub name: String,
    /// Version of the node's software.
    pub version: String,
    /// Start time in Unix milliseconds.
    pub started_ms: u64,
    /// Current time in Unix milliseconds.
    pub now_ms: u64,
    pub process_id: u32,
    /// Available processor cores.
    pub processors: u64,
    #[serde(flatten)]
    pub resources: ResourceStats,
    #[serde(flatten)]
    pub clients: ClientStats,
    /// Messages that left queues of this node without an acknowledgement, by reason.
    pub deaths: DeadLetterCounts,
    /// Publishes that were not stored, by the name of the reason.
    pub refused_publishes: BTreeMap<String, u64>,
    /// Failures of clients, by the name of the reason.
    pub client_failures: BTreeMap<String, u64>,
    /// Created and deleted objects.
    pub churn: Churn,
    /// Classic queues on this node.
    pub classic: QueueTotals,
    /// Quorum queues led by this node.
    pub quorum: QueueTotals,
    /// Streams led by this node.
    pub stream: QueueTotals,
    /// Disk activity.
    pub storage: StorageStats,
    /// Groups, as seen by this node.
    pub groups: Vec<GroupStats>,
    pub stopped: Vec<StoppedPart>,
}

/// A queue, group or task that has stopped on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedPart {
    pub part: String,
    pub reason: String,
}

impl NodeStats {
    /// Returns the totals of all types of queues.
    #[must_use]
    pub fn queues(&self) -> QueueTotals {
        let mut totals = self.classic;
        totals.merge(&self.quorum);
        totals.merge(&self.stream);
        totals
    }
}

/// Disk use and activity of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageStats {
    /// Bytes of the log that are still needed.
    pub log_bytes: u64,
    pub cold_bytes: u64,
    /// Requests of queues for messages in the cold store. Not sent to other nodes.
    #[serde(skip)]
    pub cold_reads: u64,
    pub log_syncs: u64,
    pub log_written_bytes: u64,
    /// Total duration of log syncs in microseconds.
    pub log_sync_us: u64,
    /// Histogram of sync durations: for each of [`SYNC_BUCKETS_US`](warren_storage::log::SYNC_BUCKETS_US), the number of syncs that took at most
    /// that long.
    pub log_syncs_within: Vec<u64>,
    /// Log segments and parts of the cold store that are known to be damaged.
    pub damaged_places: u64,
    /// Damaged places that were found since the start, including repaired ones.
    pub damaged_places_found: u64,
}

/// State of a group, as seen by one of its members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupStats {
    /// Group ID; 0 is the metadata group.
    pub group: u16,
    /// Leader; 0 if unknown.
    pub leader: NodeId,
    /// Raft term.
    pub term: u64,
    pub commit: u64,
    /// Index of the last entry in this node's log. Unlike `commit`, it does not fall with a restart.
    pub last_index: u64,
    /// Index of the last entry that this node has applied.
    pub applied: u64,
    pub queues: u64,
    /// All members if this node is the leader, otherwise only this node.
    pub members: Vec<MemberStats>,
}

/// Replication state of a group member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStats {
    pub node: NodeId,
    /// Whether the member has all entries, apart from those in flight.
    pub is_in_sync: bool,
    /// Number of missing entries.
    pub lag_entries: u64,
    /// Size of the missing entries in bytes.
    pub lag_bytes: u64,
}

/// Message counts and rates of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ExchangeStats {
    pub vhost: String,
    /// Name; empty for the default exchange.
    pub name: String,
    pub counts: ExchangeCounts,
    /// Current rates per second, in the order of the counts.
    pub rates: [f32; ExchangeCounts::COUNT],
    pub unroutable_keys: RecentKeys,
}

/// Network traffic, message counts and rates of the clients of a vhost.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VhostStats {
    pub name: String,
    /// Bytes received.
    pub recv_oct: u64,
    /// Bytes sent.
    pub send_oct: u64,
    /// Message counts since the node started.
    pub counts: MessageCounts,
    /// The queues that the node leads.
    pub queues: QueueTotals,
    /// Current network traffic per second.
    pub traffic_rates: TrafficRates,
    /// Current message rates per second.
    pub rates: [f32; MessageCounts::COUNT],
}

impl VhostStats {
    /// Adds the statistics of the same vhost on another node.
    pub fn add(&mut self, other: &Self) {
        self.recv_oct += other.recv_oct;
        self.send_oct += other.send_oct;
        self.counts.add(&other.counts);
        self.queues.merge(&other.queues);
        self.traffic_rates.recv_oct += other.traffic_rates.recv_oct;
        self.traffic_rates.send_oct += other.traffic_rates.send_oct;
        self.rates.iter_mut().zip(other.rates).for_each(|(sum, rate)| *sum += rate);
    }
}
