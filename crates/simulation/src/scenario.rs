//! A scenario as plain data: how the nodes, queues and clients are set up, and what happens to them.
//!
//! Every operation is valid in every state, so any of them can be removed from a list. That is what shrinking does.
//! As text, a scenario has the setup in its first line and one operation in each further line, all in JSON.

use serde::{Deserialize, Serialize};

pub(crate) const DAY_MS: u64 = 86_400_000;

/// Indexes into the lists of [`Setup`].
pub(crate) type NodeId = usize;
pub(crate) type QueueId = usize;
pub(crate) type ClientId = usize;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scenario {
    pub(crate) setup: Setup,
    pub(crate) ops: Vec<Op>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// Decides the order of tasks, all delays, and what a power failure leaves.
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) hardware: Hardware,
    pub(crate) limits: Limits,
    pub(crate) exchanges: Vec<Exchange>,
    pub(crate) queues: Vec<QueueSpec>,
    pub(crate) clients: Vec<ClientSpec>,
    /// All nodes crash before the queues are emptied.
    pub(crate) restarts_at_end: bool,
    /// Dead letters and jobs reach a queue through a fanout exchange of its own, so that any routing key works.
    #[serde(default)]
    pub(crate) has_inlets: bool,
    /// For these queues, [`Op::Policy`] changes the arguments instead of a policy. The model expects the same effects.
    #[serde(default)]
    pub(crate) altered_queues: Vec<QueueId>,
    /// Each start of a node imports a file with a new exchange.
    #[serde(default)]
    pub(crate) has_definitions_file: bool,
    /// This node of a new cluster starts some milliseconds before the others.
    #[serde(default)]
    pub(crate) head_start: Option<(NodeId, u64)>,
    /// A fault of the last node that begins with the end of the operations. The others must empty the queues without it.
    #[serde(default)]
    pub(crate) lasting_fault: Option<Fault>,
    /// Nothing in the scenario may remove or repeat a message, so no loss has an excuse.
    #[serde(default)]
    pub(crate) is_strict: bool,
    /// The broker cannot be restarted, and has no undeliverable messages and no counts of exits.
    #[serde(default)]
    pub(crate) is_rabbitmq: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Hardware {
    pub(crate) latency_ms_max: u64,
    pub(crate) sync_ms_max: u64,
    pub(crate) socket_buffer_bytes: usize,
    pub(crate) hold_up_one_in: u64,
    pub(crate) has_direct_io: bool,
}

/// Settings of the nodes. The sizes are far below those that a configuration file allows.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) shards: u16,
    pub(crate) groups: u16,
    pub(crate) segment_bytes: u64,
    pub(crate) log_segments_max: u64,
    pub(crate) messages_bytes: usize,
    pub(crate) mailbox_bytes: usize,
    /// `sync = "interval"`, with which a power failure may lose the latest confirmed messages.
    pub(crate) is_sync_relaxed: bool,
    pub(crate) nacks_in_minority: bool,
    /// `cluster.replicas`: 0 for the default, or at least 3.
    #[serde(default)]
    pub(crate) replicas: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Exchange {
    Fanout,
    Topic,
    Delayed,
    /// Has a check queue, so it takes half messages.
    Transactional,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum QueueType {
    #[default]
    Classic,
    Quorum,
    Stream,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueSpec {
    pub(crate) kind: QueueType,
    /// The node through which it is declared.
    pub(crate) node: NodeId,
    pub(crate) features: Vec<Feature>,
    pub(crate) bound_to: Vec<Exchange>,
}

/// An argument of a queue, or a key of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Feature {
    TtlMs(i32),
    /// Dead letters go to this queue. It need not exist.
    DeadLetterTo(QueueId),
    /// Only in a policy: the length of the routing key of dead letters, which may be invalid.
    DeadLetterKeyBytes(usize),
    /// Only in a declaration.
    AutoDelete,
    AtLeastOnce,
    MaxLength(i32),
    RejectPublish,
    RejectPublishDlx,
    DeliveryLimit(i32),
    RetryDelayMs(i32),
    Priorities,
    SingleActiveConsumer,
    /// With `x-cache-size`, so that IDs outlive their messages.
    Deduplication,
    DeduplicationWhileQueued,
    Sequences,
    Groups,
    /// A group may have many unacknowledged messages at its consumer.
    WideGroups,
    Tenants,
    /// Deliveries per second, and the burst.
    Rate(i32, i32),
    TenantRate(i32, i32),
    MaxUnacked(i32),
    /// Not an argument of the queue: its consumers have this `x-partition-index`, and on a stream also a name.
    Partition(i32),
    /// Only in a cluster: the queue is declared as not durable, so it lives and ends with the node that declares it.
    Transient,
    /// `ha-mode` in a policy. A queue with this feature is declared as not durable, and has such a policy from the start.
    Mirrored,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClientSpec {
    pub(crate) node: NodeId,
    /// Uses `tx` instead of confirms.
    pub(crate) is_transactional: bool,
    pub(crate) prefetch: u16,
    /// Opens its channel on the connection of another such client, if its node has one.
    #[serde(default)]
    pub(crate) shares_connection: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Target {
    Queue(QueueId),
    Exchange(Exchange),
}

/// Messages that a client publishes in one go.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Publish {
    pub(crate) client: ClientId,
    pub(crate) to: Target,
    pub(crate) count: u32,
    pub(crate) body_bytes: usize,
    pub(crate) is_transient: bool,
    pub(crate) expiration_ms: Option<u64>,
    /// Only for [`Exchange::Delayed`].
    pub(crate) delay_ms: u64,
    /// Stands for priority and group.
    pub(crate) key: u8,
    #[serde(default)]
    pub(crate) tenant: u8,
    /// The ID for deduplication and the sequence number of the first message; the others count up.
    pub(crate) identity: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Settlement {
    Ack,
    /// `basic.nack` with `requeue`.
    Return,
    /// `basic.reject` with `requeue`, which counts as a failed delivery.
    Fail,
    /// `basic.reject` without `requeue`.
    Reject,
}

/// A violation of the protocol, for which the broker must close the channel or connection.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Violation {
    UnknownTag,
    UnopenedChannel,
    BodyWithoutHeader,
    UnknownMethod,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum JobAction {
    Move,
    Copy,
}

/// The subject of a [dialogue](crate::dialogues).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Subject {
    ExclusiveQueue,
    Permissions,
    GlobalPrefetch(QueueType),
    Heartbeats,
    ConsumerTimeout,
    SlowRate,
    Backup(Handover),
    Credit(QueueType),
    Federation(Federated),
}

/// The object that a federation link leads to.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Federated {
    Exchange,
    Queue,
}

/// How a worker passes a message to the next queue.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Handover {
    Transaction,
    /// It publishes, awaits the confirm, and then acknowledges.
    Confirm,
    DeadLetter,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Op {
    Wait {
        ms: u64,
    },
    /// Waits until all requests have their answers and all jobs have ended, for at most a few seconds.
    AwaitAnswers,
    /// Unless there is a fault, waits until each consumer has all the messages that it must get.
    AwaitProgress,

    Publish(Publish),
    /// Publishes again what has an identity and was not confirmed before its connection ended.
    RepeatUnconfirmed,
    /// Commits or rolls back the client's transaction.
    EndTransaction {
        client: ClientId,
        commits: bool,
    },
    /// Commits or rolls back the oldest half messages that are confirmed and not resolved.
    Resolve {
        client: ClientId,
        count: usize,
        commits: bool,
    },
    /// Cancels the newest delayed messages that are confirmed.
    CancelDelayed {
        client: ClientId,
        count: usize,
    },
    Consume {
        client: ClientId,
        queue: QueueId,
        no_ack: bool,
    },
    Cancel {
        client: ClientId,
        queue: QueueId,
    },
    Get {
        client: ClientId,
        queue: QueueId,
    },
    /// Settles the oldest deliveries of the client, after leaving out some.
    Settle {
        client: ClientId,
        skip: usize,
        count: usize,
        how: Settlement,
    },
    /// Closes the connection or channel in order, or just the socket.
    Disconnect {
        client: ClientId,
        is_orderly: bool,
    },
    Violate {
        client: ClientId,
        how: Violation,
    },
    /// Deletes a queue on the channel of a client, after its earlier operations.
    DeleteOwn {
        client: ClientId,
        queue: QueueId,
    },

    /// Declares a queue and its bindings again.
    Declare {
        queue: QueueId,
    },
    Delete {
        node: NodeId,
        queue: QueueId,
    },
    Purge {
        node: NodeId,
        queue: QueueId,
    },
    Bind {
        node: NodeId,
        queue: QueueId,
        exchange: Exchange,
        is_bound: bool,
    },
    /// Replaces the queue's policy. An empty one is deleted.
    Policy {
        node: NodeId,
        queue: QueueId,
        features: Vec<Feature>,
    },
    Job {
        node: NodeId,
        action: JobAction,
        from: QueueId,
        to: QueueId,
        /// The length of the routing key for an inlet, which may be invalid.
        #[serde(default)]
        key_bytes: usize,
    },
    /// Binds two queues to an exchange, and moves the messages of a third one there.
    MoveToBoth {
        node: NodeId,
        from: QueueId,
        to: [QueueId; 2],
    },
    RetryUndeliverable {
        node: NodeId,
    },
    Shovel {
        node: NodeId,
        from: QueueId,
        to: QueueId,
        is_on: bool,
    },
    /// Reads a list of the HTTP API.
    Look {
        node: NodeId,
        path: String,
    },
    /// Creates or changes an object that no message uses, with values that may be invalid.
    Put {
        node: NodeId,
        path: String,
        body: serde_json::Value,
    },
    /// Starts a dialogue with the first node. If it needs a second client or an operator, these use the other one.
    Dialogue {
        subject: Subject,
        nodes: [NodeId; 2],
    },

    Fault(Fault),
    /// Something happens to the next node that reaches a `sometimes!`, after it was passed this number of times.
    Trap {
        mark: String,
        passes: u64,
        effect: TrapEffect,
    },
    /// Waits until that has happened, for at most a few seconds.
    AwaitTrap,
    /// Stops a node that has the current release, and starts it with the next one.
    Upgrade,
    /// Restarts all nodes with a release that converts their data, during this fault. Waits until they have recovered.
    Convert(Fault),
    /// Asks the cluster to forget the last node if it has lost its disk, whatever the state of the others is.
    ForgetLostNode,
    /// Starts a node that is not running.
    Start {
        node: NodeId,
    },
    /// Ends all faults, and starts all nodes.
    Heal,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum TrapEffect {
    Crash {
        loses_power: bool,
    },
    StallDisk {
        ms: u64,
    },
    /// Only the task that has reached the mark waits.
    HoldUp {
        ms: u64,
    },
    Pause,
    Isolate,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fault {
    Stop {
        node: NodeId,
    },
    Crash {
        node: NodeId,
        loses_power: bool,
    },
    /// Crashes after this number of changes of the disk.
    CrashAtChange {
        node: NodeId,
        loses_power: bool,
        after: u64,
    },
    /// All nodes crash, and stay off for this time.
    Outage {
        loses_power: bool,
        ms: u64,
    },
    Pause {
        node: NodeId,
        is_paused: bool,
    },
    StallDisk {
        node: NodeId,
        ms: u64,
    },
    /// One change of the disk fails, after this number of others.
    DiskError {
        node: NodeId,
        after: u64,
    },
    FillDisk {
        node: NodeId,
        free_bytes: u64,
    },
    MemoryAlarm {
        node: NodeId,
    },
    Cut {
        from: NodeId,
        to: NodeId,
    },
    Isolate {
        node: NodeId,
    },
    /// Separates the nodes whose bits are set from the others.
    Partition {
        side: u8,
    },
    /// Refuses the connections between a node and the others.
    Firewall {
        node: NodeId,
    },
    ResetLink {
        from: NodeId,
        to: NodeId,
    },
    MoveLeader {
        group: u16,
        to: NodeId,
    },
    /// Damages a log segment or a large chunk of the last node. The numbers choose the file and the place.
    Damage {
        file: u64,
        place: u64,
        is_unreadable: bool,
        /// Whether an unreadable sector recovers: it fails at the next start of the node, and works at the one after.
        #[serde(default)]
        is_temporary: bool,
    },
    /// The last node loses its disk, is forgotten, and joins again.
    ReplaceDisk,
}

impl Setup {
    /// Returns how many nodes can fail at once while every Raft group keeps its majority.
    ///
    /// docs/guides/clusters.md: "each Raft group has three replicas, or five in a cluster of five or more nodes"
    pub(crate) fn tolerated_failures(&self) -> u32 {
        let replicas = match self.limits.replicas {
            0 if self.nodes >= 5 => 5,
            0 => 3,
            replicas => replicas,
        };
        (replicas as u32 - 1) / 2
    }

    /// Returns the queues with [`Feature::Transient`].
    pub(crate) fn transient_queues(&self) -> Vec<QueueId> {
        (0..self.queues.len()).filter(|queue| self.queues[*queue].has(Feature::Transient)).collect()
    }
}

impl Feature {
    /// Whether the unacknowledged messages of one client can make another one wait.
    pub(crate) fn restricts_unacked(self) -> bool {
        matches!(self, Self::SingleActiveConsumer | Self::Groups | Self::MaxUnacked(_))
    }

    pub(crate) fn ttl_ms(self) -> Option<u64> {
        if let Self::TtlMs(ms) = self { Some(ms as u64) } else { None }
    }
}

impl Publish {
    /// Returns small persistent messages that go straight to a queue.
    pub(crate) fn plain(client: ClientId, queue: QueueId, count: u32) -> Self {
        let (is_transient, expiration_ms, delay_ms, key, tenant, identity) = Default::default();
        let to = Target::Queue(queue);
        Self {
            client,
            to,
            count,
            body_bytes: 16,
            is_transient,
            expiration_ms,
            delay_ms,
            key,
            tenant,
            identity,
        }
    }
}

impl ClientSpec {
    /// Returns a client with confirms and a connection of its own.
    pub(crate) const fn plain(node: NodeId) -> Self {
        Self { node, is_transactional: false, prefetch: 100, shares_connection: false }
    }
}

impl QueueSpec {
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(crate) fn is_durable(&self) -> bool {
        !self.has(Feature::Transient) && !self.has(Feature::Mirrored)
    }

    pub(crate) fn drops_duplicates(&self) -> bool {
        [Feature::Deduplication, Feature::DeduplicationWhileQueued, Feature::Sequences]
            .into_iter()
            .any(|feature| self.has(feature))
    }

    /// Returns a policy with these features that leaves the queue's replication as it is.
    pub(crate) fn policy_with(&self, features: &[Feature]) -> Vec<Feature> {
        let mut features = features.to_vec();
        if self.has(Feature::Mirrored) {
            // A policy with a delivery limit does not apply to classic queues.
            features.retain(|feature| !matches!(feature, Feature::DeliveryLimit(_) | Feature::Mirrored));
            features.push(Feature::Mirrored);
        }
        features
    }

    pub(crate) fn supports_get(&self) -> bool {
        self.kind == QueueType::Classic
            || self.kind == QueueType::Quorum && !self.has(Feature::SingleActiveConsumer)
    }

    pub(crate) fn partition_index(&self) -> Option<i32> {
        self.features
            .iter()
            .find_map(|feature| if let Feature::Partition(index) = feature { Some(*index) } else { None })
    }

    /// Whether the queue is a stream whose consumers share one name, and so one position.
    pub(crate) fn has_named_consumers(&self) -> bool {
        self.kind == QueueType::Stream && self.partition_index().is_some()
    }

    pub(crate) fn dead_letter_target(&self) -> Option<QueueId> {
        self.features.iter().find_map(|feature| match feature {
            Feature::DeadLetterTo(target) => Some(*target),
            _ => None,
        })
    }
}

impl Scenario {
    pub(crate) fn to_text(&self) -> String {
        let ops = self.ops.iter().map(|op| serde_json::to_string(op).unwrap() + "\n");
        serde_json::to_string(&self.setup).unwrap() + "\n" + &ops.collect::<String>()
    }

    /// Lines that begin with `#` are comments.
    pub(crate) fn from_text(text: &str) -> Self {
        let mut lines = text.lines().filter(|line| !line.starts_with('#'));
        let setup = serde_json::from_str(lines.next().unwrap()).unwrap();
        Self { setup, ops: lines.map(|line| serde_json::from_str(line).unwrap()).collect() }
    }
}
