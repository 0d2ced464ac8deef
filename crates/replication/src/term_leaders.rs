//! The leader of each term in a member's log.
//!
//! Raft takes two entries with the same index and term for the same entry, because a term has one leader. Members
//! that have lost data unnoticed break that rule: a node whose volume was reset to a snapshot can win a term for the
//! second time, and writes other entries under the same numbers. So each new leader draws a random number, and
//! entries are sent with the numbers of the leaders that wrote them.
//!
//! The number of the current leader would not be enough. It may be replaced before the member with the first entries
//! returns, and its successor would then continue that member's log as if it were its own. See the test
//! `a_member_notices_that_the_others_continued_without_its_committed_entries`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// For each term, the number of its leader. A term is missing if it is only known from a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TermLeaders(BTreeMap<u64, u64>);

impl TermLeaders {
    pub(super) fn of_term(term: u64, number: u64) -> Self {
        Self(BTreeMap::from([(term, number)]))
    }

    pub(super) fn within(&self, terms: RangeInclusive<u64>) -> Self {
        let later = self.0.range(terms.start()..).map(|(term, number)| (*term, *number));
        Self(later.take_while(|(term, _)| term <= terms.end()).collect())
    }

    /// Returns the terms for which `other` names another leader.
    pub(super) fn disputed_terms(&self, other: &Self) -> impl Iterator<Item = u64> {
        let differs = |(term, number): &(&u64, &u64)| self.0.get(term).is_some_and(|known| known != *number);
        other.0.iter().filter(differs).map(|(term, _)| *term)
    }

    /// Takes over the leaders in `other`, and forgets those before `first_term`, with which the log begins. Returns
    /// whether there is a new one, which must be persisted before its entries.
    pub(super) fn learn(&mut self, other: &Self, first_term: u64) -> bool {
        let mut has_changed = false;
        for (term, number) in other.0.range(first_term..) {
            has_changed |= self.0.insert(*term, *number) != Some(*number);
        }
        if has_changed {
            self.0.retain(|term, _| *term >= first_term);
        }
        has_changed
    }
}
