//! Options of a group.

use warren_broker::ids::{GroupId, METADATA_GROUP, NodeId};

/// Options of a group. Members may have different times, for instance while they are reconfigured one by one.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The group.
    pub group: GroupId,
    /// The local node.
    pub node: NodeId,
    /// Length of a tick. The other times are numbers of ticks.
    pub tick_ms: u64,
    /// Minimum election timeout; the maximum is twice that. It also determines how long a follower's vote
    /// promise lasts.
    pub election_ticks: usize,
    /// Interval between the leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Whether followers are notified immediately of committed entries. Otherwise they learn of them with the
    /// next entries or heartbeat, which saves two messages and two responses per entry.
    pub broadcasts_commits: bool,
    /// Whether committed entries are emitted before this member's own log has synced them. A majority has them on
    /// disk already. The host must ensure that their effects do not become durable before the entries do.
    pub emits_before_sync: bool,
    /// Whether entries are passed to the host in [`Work::replaced`](crate::Work::replaced) before a leader replaces them.
    pub saves_replaced_entries: bool,
    /// Maximum size of the entries in one message. A message contains at least one entry.
    pub message_bytes_max: u64,
    /// Maximum number of messages with entries in flight to a member.
    pub inflight_messages_max: usize,
    /// Maximum size of the entries in flight to a member. At least one entry is always allowed.
    pub inflight_bytes_max: u64,
    /// The leader rejects proposals while this many bytes are not committed.
    pub uncommitted_bytes_max: u64,
    /// Maximum size of the recent entries in memory. Older ones are read from the log.
    pub memory_bytes_max: usize,
    /// Maximum size of the committed entries emitted at once. At least one entry is emitted.
    pub committed_bytes_max: u64,
    /// Entries that are only needed by a slow member are kept up to this size.
    pub lag_bytes_max: u64,
    /// Limit for the lag of a member that receives a snapshot, until it has caught up. It lacks all entries written
    /// during the transfer. With a lower limit it would need one snapshot after another.
    pub snapshot_lag_bytes_max: u64,
    /// Seed for the election timeouts. They differ between nodes and are the same for the same seed.
    pub seed: u64,
}

impl GroupOptions {
    /// Returns the default options.
    #[must_use]
    pub fn new(group: GroupId, node: NodeId, seed: u64) -> Self {
        Self {
            group,
            node,
            tick_ms: 50,
            election_ticks: 8,
            heartbeat_ticks: 2,
            // Changes of the metadata are answered when all nodes have applied them. For queues only the
            // leader answers.
            broadcasts_commits: group == METADATA_GROUP,
            emits_before_sync: false,
            saves_replaced_entries: group != METADATA_GROUP,
            message_bytes_max: 256 << 10,
            inflight_messages_max: 128,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 16 << 20,
            memory_bytes_max: 4 << 20,
            committed_bytes_max: 1 << 20,
            lag_bytes_max: 512 << 20,
            snapshot_lag_bytes_max: 4 << 30,
            seed,
        }
    }

    /// Returns the minimum time without a leader before a member campaigns.
    #[must_use]
    pub fn election_ms(&self) -> u64 {
        self.tick_ms * self.election_ticks as u64
    }

    /// Returns how long this member, after a leader's heartbeat, promises neither to vote for another node
    /// nor to campaign. It keeps the promise one tick longer, because the round that handles the heartbeat
    /// may have begun before the heartbeat was sent.
    pub(super) fn vote_promise_ms(&self) -> u64 {
        self.election_ms() - self.tick_ms
    }
}
