//! Replication of state to several nodes. Each group of nodes shares one log through Raft.
//!
//! This layer performs no I/O and has no clock and no tasks. It returns [`Work`], the records to write and
//! messages to send. The *host*, the task that runs the group, carries it out and reports when it is done.
//! Consensus is left to the `raft` crate. It handles entries without their data, which is stored separately
//! and copied only into messages.
//!
//! - `group`: a member of a group, for the task that runs it; `options`: its options
//! - `ticks`: the passing of time
//! - `step`: events: messages, connections; `work`: the resulting work
//! - `entries`: the group's log on this member; `raft_storage`: the same log for the `raft` crate
//! - `record`: the group's records in the node's log; `persistent_state`: recovery from them
//! - `log_writer`: writes these records and waits for their sync
//! - `emitter`: hands committed entries to the host
//! - `invariants`: what must hold after each step
//! - `wire`: messages between members; `probes`: avoids sending entries twice
//! - `lease`: leader leases
//! - `members`: membership changes; `removal`: nodes that were removed; `snapshot`: log compaction and
//!   snapshots
//! - `damage`: members whose data is unreadable, and their repair
//! - `replaced`: the last entries of a member are saved before another leader replaces them
//!
//! Safety relies on six rules:
//! 1. A message that promises that something is persisted is sent only after the node's log has synced it.
//! 2. Before a membership change is appended, the current commit index is written.
//! 3. A node that has answered a leader's heartbeat votes for no other node for the promised time, not even
//!    after a restart. It votes for itself only by order of that leader.
//! 4. A leader that ordered another member to take over claims no lease in that term any more.
//! 5. A member that is installing a snapshot neither campaigns nor acknowledges entries.
//! 6. A member that has lost entries votes as if it still had them, and does not campaign. If it does not know what it
//!    has lost, it does not vote.

mod damage;
mod emitter;
mod entries;
mod group;
mod invariants;
mod lease;
mod log_writer;
mod members;
mod options;
mod persistent_state;
mod probes;
mod raft_storage;
pub mod record;
mod removal;
mod replaced;
mod snapshot;
mod step;
mod term_leaders;
#[cfg(test)]
mod tests;
mod ticks;
mod wire;
mod work;

pub use damage::Damage;
pub use group::{Group, GroupError, LinkState, Role};
pub use members::{MemberProgress, Members, MembersChange};
pub use options::GroupOptions;
pub use persistent_state::{PersistentState, PersistentStateBuilder};
pub use record::{RAFT_ENTRY, RAFT_STATE, shard_of};
pub use snapshot::SnapshotMeta;
pub use step::InvalidMessage;
pub use wire::has_entries;
pub use work::{CommittedEntry, Work};
