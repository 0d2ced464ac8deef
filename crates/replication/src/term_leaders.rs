//! The leader of each term in a member's history, and the entry after which it began.
//!
//! Raft takes two entries with the same index and term for the same entry, because a term has one leader. Members
//! that have lost data unnoticed break that rule: a node whose volume was reset to a snapshot can win a term for the
//! second time, and writes other entries under the same numbers. So each new leader draws a random number, and
//! entries are sent with the numbers of the leaders that wrote them.
//!
//! The number of the current leader would not be enough. It may be replaced before the member with the first entries
//! returns, and its successor would then continue that member's log as if it were its own. See the test
//! `a_member_notices_that_the_others_continued_without_its_committed_entries`.
//!
//! Each term also names the entry before it. That outlasts the log, so a member can tell whether a snapshot continues its own
//! committed entries, although the sender has long deleted that part of its log:
//!
//! ```text
//! term 2:  entries 2 ... 40 | 41 ... 90      the returning member has committed 90
//! term 3:  after (2, 40)    | 41 ... 900     a snapshot at (3, 900) does not contain (2, 90)
//! ```

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// Each state record has all remembered terms. A member that has missed more leaders cannot prove that a snapshot contains
/// its history, and rescues its messages.
const TERMS_MAX: usize = 1024;

/// The term and the index of an entry.
pub(super) type Position = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TermLeader {
    number: u64,
    /// The last entry in its log when it was elected.
    previous: Position,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TermLeaders(BTreeMap<u64, TermLeader>);

impl TermLeaders {
    pub(super) fn of_term(term: u64, number: u64, previous: Position) -> Self {
        Self(BTreeMap::from([(term, TermLeader { number, previous })]))
    }

    /// Whether the history that ends with `last` is known to contain the entry `earlier`.
    pub(super) fn descends_from(&self, last: Position, earlier: Position) -> bool {
        let (term, index) = self.trace_back(last, earlier.0);
        term == earlier.0 && index >= earlier.1
    }

    /// Whether the history that ends with `last` is known not to contain the entry `earlier`.
    pub(super) fn lacks(&self, last: Position, earlier: Position) -> bool {
        self.trace_back(last, earlier.0) < earlier
    }

    /// Returns the last entry of a history whose term is at most `term_max`, or a later one whose leader is forgotten.
    fn trace_back(&self, mut last: Position, term_max: u64) -> Position {
        for (term, leader) in self.0.iter().rev().take_while(|(term, _)| **term > term_max) {
            if *term == last.0 {
                last = leader.previous;
            }
        }
        last
    }

    pub(super) fn within(&self, terms: RangeInclusive<u64>) -> Self {
        let later = self.0.range(terms.start()..).map(|(term, leader)| (*term, *leader));
        Self(later.take_while(|(term, _)| term <= terms.end()).collect())
    }

    /// Returns the terms for which `other` names another leader.
    pub(super) fn disputed_terms(&self, other: &Self) -> impl Iterator<Item = u64> {
        let differs =
            |(term, leader): &(&u64, &TermLeader)| self.0.get(term).is_some_and(|known| known != *leader);
        other.0.iter().filter(differs).map(|(term, _)| *term)
    }

    /// Takes over the leaders in `other`. Returns whether there is a new one, which must be persisted before its entries.
    pub(super) fn learn(&mut self, other: &Self) -> bool {
        let mut has_changed = false;
        for (term, leader) in &other.0 {
            has_changed |= self.0.insert(*term, *leader) != Some(*leader);
        }
        while self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
        has_changed
    }
}
