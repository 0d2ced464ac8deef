//! The damage of a member, and what the leader knows about that of the others.
//!
//! The repair is a snapshot from an intact leader. Until then, a member keeps all its data, because the others may
//! turn out to be damaged too, and does only what its [`Damage`] allows.
//!
//! A member may also have lost its newest records, without knowing what they were: an acknowledged entry, a vote,
//! or nothing of its group at all. If it voted with the log that is left, it could elect a leader that lacks a
//! committed entry, or a second leader in the same term. So it neither votes nor acknowledges, and asks the leader:
//!
//! ```text
//!  member                                   leader
//!    |--- heartbeat response: question ------->|  appends an empty entry
//!    |                                         |  the others commit it, without the member
//!    |<-- heartbeat: answer, index of entry ---|
//!  votes again, for candidates with that entry
//! ```
//!
//! The commit proves that the leader was not replaced with the help of a lost vote. Its entry comes after all that the
//! member can have acknowledged, so it becomes the member's vote floor.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_broker::ids::NodeId;

use super::record::StateRecord;
use super::replaced::Replaced;
use super::term_leaders::TermLeaders;
use super::wire::Note;

/// Damage of a member, from the least to the worst. It is persisted, and a snapshot ends it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Damage {
    /// No damage is known.
    #[default]
    None,
    /// Some stored messages are unreadable, and all else is right. The member stores entries and votes, but sends no
    /// snapshot. It leads only while no intact voter can: it may have the longest log, or all may be damaged.
    Messages,
    /// Entries or rows are unreadable, so the host's state is incomplete. The member neither campaigns nor
    /// acknowledges entries. It votes, because it knows where its log ends.
    State,
    /// The member has committed entries that the leader lacks, because others have lost data without noticing. It
    /// neither campaigns nor acknowledges, and the host saves the contents before it accepts a snapshot. It votes, because only
    /// a leader sends snapshots, and there may be no majority without it.
    Diverged,
}

#[derive(Debug)]
pub(super) struct Repair {
    pub(super) damage: Damage,
    /// Set while this member may have lost its newest records. The number differs in each run, so that the answer to
    /// an earlier question is not taken for the answer to this one.
    pub(super) question: Option<u64>,
    /// Whether an operator has ordered this member to continue with what is readable.
    pub(super) has_accepted_loss: bool,
    pub(super) leaders: TermLeaders,
    /// The highest commit index that the entries in the log named at the start.
    pub(super) stored_commit: u64,
    pub(super) replaced: Option<Replaced>,
    /// As leader: when an empty entry must record the commit of the last proposal, unless another one follows.
    pub(super) commit_record_due_ms: Option<u64>,
    /// See [`Group::has_unhandled_loss`](super::Group::has_unhandled_loss).
    pub(super) has_unhandled_loss: bool,
    /// As leader: the last question of each member, and the term and index of the entry that answers it.
    answers: BTreeMap<NodeId, (u64, u64, u64)>,
    /// As leader: members that have reported that they cannot take over.
    impaired: BTreeSet<NodeId>,
}

impl Repair {
    pub(super) fn new(state: &StateRecord, question: u64) -> Self {
        Self {
            damage: state.damage,
            question: state.may_lack_records.then_some(question),
            has_accepted_loss: false,
            leaders: state.leaders.clone(),
            stored_commit: 0,
            replaced: None,
            commit_record_due_ms: None,
            has_unhandled_loss: state.has_unhandled_loss,
            answers: BTreeMap::new(),
            impaired: BTreeSet::new(),
        }
    }

    pub(super) fn set_impaired(&mut self, node: NodeId, is_impaired: bool) {
        if is_impaired {
            self.impaired.insert(node);
        } else {
            self.impaired.remove(&node);
        }
    }

    pub(super) fn is_impaired(&self, node: NodeId) -> bool {
        self.impaired.contains(&node)
    }

    /// Returns whether an entry of this term was appended for the question.
    pub(super) fn is_answering(&self, node: NodeId, question: u64, term: u64) -> bool {
        self.answers.get(&node).is_some_and(|known| (known.0, known.1) == (question, term))
    }

    pub(super) fn begin_answer(&mut self, node: NodeId, question: u64, term: u64, index: u64) {
        self.answers.insert(node, (question, term, index));
    }

    pub(super) fn end_answer(&mut self, node: NodeId) {
        self.answers.remove(&node);
    }

    /// Returns the answer to a member's question, once its entry is committed.
    pub(super) fn answer(&self, node: NodeId, term: u64, commit: u64) -> Option<Note> {
        let (question, entry_term, index) = *self.answers.get(&node)?;
        (entry_term == term && index <= commit).then_some(Note::Answer { question, index })
    }
}
