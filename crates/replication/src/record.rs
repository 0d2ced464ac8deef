//! The group's records in the node's log.
//!
//! Their shard is `0x4000 + group`. Their index counts the group's records and is not the Raft index.

use bytes::{BufMut, Bytes};
use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};
use warren_broker::codec;
use warren_broker::ids::{GroupId, NodeId};
use warren_storage::Append;

use super::damage::Damage;
use super::term_leaders::TermLeaders;

/// An entry: index u64, term u64, kind u8, distance to the commit index u8, data. It replaces all entries with the same
/// or a higher index.
pub const RAFT_ENTRY: u8 = 32;
/// The state of the member apart from its entries. Only the last record is valid.
pub const RAFT_STATE: u8 = 33;
/// A copy of an entry that is already in the log, in the same format. It is valid only if a later state
/// record says so.
pub(super) const RAFT_REWRITTEN_ENTRY: u8 = 34;

/// Length of the fields before an entry's data, in bytes.
pub(super) const ENTRY_HEADER_BYTES: usize = 18;

/// Version of a state record and of an encoded membership.
const VERSION: u8 = 1;

const SHARD_BASE: u16 = 0x4000;

/// Returns the shard of a group's records in the node's log.
#[must_use]
pub fn shard_of(group: GroupId) -> u16 {
    SHARD_BASE + group
}

/// The kind of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    /// Data of the host. Without data it is a new leader's first entry.
    Normal,
    /// A membership change.
    Members,
}

impl EntryKind {
    pub(super) fn code(self) -> u8 {
        match self {
            Self::Normal => 0,
            Self::Members => 2,
        }
    }

    pub(super) fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Normal),
            2 => Some(Self::Members),
            _ => None,
        }
    }
}

/// The fields of an entry before its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryHeader {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) kind: EntryKind,
    /// Number of entries between the commit index and this one when it was written; `u8::MAX` if there were more. With
    /// it, a member knows after a crash which entries no leader may replace, without a record for each commit.
    commit_distance: u8,
}

impl EntryHeader {
    /// Creates the header of an entry that is written while the entries up to `commit` are committed.
    pub(super) fn new(index: u64, term: u64, kind: EntryKind, commit: u64) -> Self {
        Self {
            index,
            term,
            kind,
            commit_distance: u8::try_from(index.saturating_sub(commit)).unwrap_or(u8::MAX),
        }
    }

    /// Returns an index that was committed when the entry was written; 0 if that is unknown.
    pub(super) fn commit(self) -> u64 {
        if self.commit_distance == u8::MAX {
            0
        } else {
            self.index.saturating_sub(self.commit_distance.into())
        }
    }

    /// Returns the record of an entry without copying its data. `kind` is the kind of record.
    pub(super) fn append(self, kind: u8, shard: u16, log_index: u64, data: Bytes) -> Append {
        let mut head = Vec::with_capacity(ENTRY_HEADER_BYTES);
        head.put_u64(self.index);
        head.put_u64(self.term);
        head.put_u8(self.kind.code());
        head.put_u8(self.commit_distance);
        Append { shard, index: log_index, kind, head, body: data }
    }

    /// Decodes the header. The data begins at [`ENTRY_HEADER_BYTES`].
    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        let (index, rest) = payload.split_first_chunk()?;
        let (term, rest) = rest.split_first_chunk()?;
        let index = Some(u64::from_be_bytes(*index)).filter(|index| *index > 0)?;
        let [kind, commit_distance] = *rest.first_chunk()?;
        Some(Self {
            index,
            term: u64::from_be_bytes(*term),
            kind: EntryKind::from_code(kind)?,
            commit_distance,
        })
    }
}

/// The members of a group, and the index of the entry that made them so.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Membership {
    pub(super) index: u64,
    #[serde(with = "ConfStateFields")]
    pub(super) state: ConfState,
}

impl Membership {
    pub(super) fn of_voters(voters: &[NodeId]) -> Self {
        let voters = voters.iter().map(|node| u64::from(*node)).collect();
        Self { index: 0, state: ConfState { voters, ..ConfState::default() } }
    }

    /// Encodes the [context](super::SnapshotMeta::context) of a snapshot.
    pub(super) fn encode_with(&self, leaders: &TermLeaders) -> Vec<u8> {
        codec::encode(VERSION, &(self, leaders))
    }

    pub(super) fn decode_with_leaders(payload: &[u8]) -> Option<(Self, TermLeaders)> {
        codec::decode(VERSION, payload).ok().filter(|(members, _): &(Self, _)| members.is_valid())
    }

    fn is_valid(&self) -> bool {
        let ConfState { voters, learners, voters_outgoing, learners_next, .. } = &self.state;
        [voters, learners, voters_outgoing, learners_next].into_iter().flatten().all(|node| is_node(*node))
    }
}

/// Derives the encoding for a type of another crate.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ConfState")]
struct ConfStateFields {
    voters: Vec<u64>,
    learners: Vec<u64>,
    voters_outgoing: Vec<u64>,
    learners_next: Vec<u64>,
    auto_leave: bool,
}

/// Returns whether an ID of the `raft` crate is a valid node ID.
pub(super) fn is_node(number: u64) -> bool {
    number != 0 && NodeId::try_from(number).is_ok()
}

/// The state that a member must persist in addition to its entries.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StateRecord {
    pub(super) term: u64,
    pub(super) vote: u64,
    pub(super) commit: u64,
    /// Index of the entry after which the log begins.
    pub(super) base_index: u64,
    pub(super) base_term: u64,
    /// Whether all entries before this record are void.
    pub(super) resets_log: bool,
    /// Whether all entries before this record are void except the rewritten ones directly before it.
    pub(super) rewrites_entries: bool,
    /// Term and index of the last entry in a log that was deleted. Candidates with a shorter log get no vote.
    pub(super) vote_floor: (u64, u64),
    pub(super) members: Membership,
    pub(super) damage: Damage,
    /// Whether the member's newest records may be lost; see the module `damage`.
    pub(super) may_lack_records: bool,
    pub(super) leaders: TermLeaders,
    /// See [`Group::has_unhandled_loss`](super::Group::has_unhandled_loss).
    pub(super) has_unhandled_loss: bool,
}

impl StateRecord {
    pub(super) fn append(&self, shard: u16, log_index: u64) -> Append {
        let head = codec::encode(VERSION, self);
        Append { shard, index: log_index, kind: RAFT_STATE, head, body: Bytes::new() }
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        codec::decode(VERSION, payload).ok().filter(|state: &Self| state.members.is_valid())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_unchanged() {
        let state = ConfState {
            voters: vec![1],
            learners: vec![2],
            voters_outgoing: vec![3],
            learners_next: vec![4],
            auto_leave: true,
        };
        let record = StateRecord {
            term: 5,
            vote: 6,
            commit: 7,
            base_index: 8,
            base_term: 9,
            resets_log: true,
            rewrites_entries: false,
            vote_floor: (10, 11),
            members: Membership { index: 12, state },
            damage: Damage::State,
            may_lack_records: true,
            leaders: TermLeaders::of_term(13, 14, (12, 15)),
            has_unhandled_loss: true,
        };
        warren_test_support::golden::check(
            "raft-state",
            warren_broker::versions::supported(),
            proptest::strategy::Just(record),
            |record| record.append(0, 0).head,
            StateRecord::decode,
        );
    }
}
