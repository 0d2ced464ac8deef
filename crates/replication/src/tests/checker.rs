//! Invariants of a group, checked from outside.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker::ids::NodeId;

/// Contents of an entry: the term of the leader that appended it, and its data.
pub(super) type EntryContent = (u64, Vec<u8>);

/// Records what the members report during a run. Keeps the first violation.
#[derive(Debug, Default)]
pub(super) struct Checker {
    committed: BTreeMap<u64, EntryContent>,
    leaders: BTreeMap<u64, NodeId>,
    /// Until when members may act as the only leader.
    leases: BTreeMap<NodeId, f64>,
    confirmed: BTreeSet<Vec<u8>>,
    pub(super) problem: Option<String>,
}

impl Checker {
    pub(super) fn fail(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }

    /// Records a committed entry that was emitted by a member.
    pub(super) fn committed(&mut self, node: NodeId, index: u64, content: EntryContent) {
        let known = self.committed.entry(index).or_insert_with(|| content.clone());
        if *known != content {
            let short =
                |content: &EntryContent| format!("({}, {:?})", content.0, content.1.first_chunk::<8>());
            let problem =
                format!("node {node} has {} as entry {index}, others have {}", short(&content), short(known));
            self.fail(problem);
        }
    }

    /// Records that a member claims leadership.
    pub(super) fn leads(&mut self, node: NodeId, term: u64) {
        let known = *self.leaders.entry(term).or_insert(node);
        if known != node {
            self.fail(format!("nodes {known} and {node} are both leaders in term {term}"));
        }
    }

    /// Records a member's lease. No other lease may be valid at the same time.
    pub(super) fn lease(&mut self, node: NodeId, now: f64, until: f64) {
        self.leases.insert(node, until);
        let other = self.leases.iter().find(|(other, end)| **other != node && **end > now);
        if let Some((other, end)) = other.filter(|_| until > now) {
            let problem =
                format!("at {now} nodes {other} (until {end}) and {node} (until {until}) have leases");
            self.fail(problem);
        }
    }

    pub(super) fn no_lease(&mut self, node: NodeId) {
        self.leases.remove(&node);
    }

    /// Records that a publish was confirmed.
    pub(super) fn confirmed(&mut self, data: &[u8]) {
        self.confirmed.insert(data.to_vec());
    }

    pub(super) fn confirms(&self) -> usize {
        self.confirmed.len()
    }

    /// Checks the contents of a member's store at the end of a run.
    pub(super) fn has_all(&mut self, node: NodeId, content: &BTreeMap<u64, EntryContent>) {
        let all: BTreeSet<_> = content.values().map(|(_, data)| data).collect();
        let lost = self.confirmed.iter().find(|data| !all.contains(data)).cloned();
        if let Some(lost) = lost {
            self.fail(format!("node {node} does not have {lost:?}, which was confirmed"));
        }
        let other = content.iter().find(|(index, content)| self.committed.get(index) != Some(content));
        if let Some((index, _)) = other {
            self.fail(format!("node {node} has a different entry {index} at the end"));
        }
    }
}

/// Random numbers derived from a seed (SplitMix64).
#[derive(Debug)]
pub(super) struct TestRng(pub(super) u64);

impl TestRng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let number = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        number ^ (number >> 31)
    }

    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    pub(super) fn per_mille(&mut self, chance: u64) -> bool {
        self.below(1000) < chance
    }
}
