//! Lets the nodes of a cluster agree to refuse a command that panics.
//!
//! A node must not decide that alone. The others may run another release and apply the command; the next queue would
//! then get different numbers on different nodes, and receive the messages of another. So a node that has undone a panic
//! applies nothing more, and proposes [`MetadataCommand::Panicked`]. It reads ahead in the committed entries, and when
//! it finds the reports of a majority, applies the entry again with an error for that command:
//!
//! ```text
//! entry 7: declare a, declare b    all nodes panic at position 1, undo the entry and wait
//! entry 8: node 1 panicked at 7/1
//! entry 9: node 3 panicked at 7/1  a majority: entry 7 declares a and refuses b, then 8 and 9 follow
//! ```
//!
//! A node that was down finds the same reports later. A node that panics alone keeps waiting: it still votes and stores
//! entries, but is not up to date and confirms nothing. So does a node that has applied what a majority refuses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use warren_broker::ids::NodeId;

use crate::metadata_command::{MetadataCommand, MetadataEntry};

/// A waiting node reads this far ahead. The reports follow their entry within moments.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Reports are kept for this number of commands.
const REPORTED_COMMANDS_MAX: usize = 1024;

/// A command: the index of its entry, and its position in there.
pub(super) type CommandPlace = (u64, usize);

#[derive(Debug, Default)]
struct Reports {
    nodes: BTreeSet<NodeId>,
    is_refused_here: bool,
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// Committed entries that are not applied yet, and their size.
    waiting: VecDeque<(u64, Bytes)>,
    waiting_bytes: usize,
    /// The command for which this node needs the reports of a majority.
    awaited: Option<CommandPlace>,
    reports: BTreeMap<CommandPlace, Reports>,
    /// This run of the node has applied the entries after this index itself, so it knows which it has refused.
    applied_after: u64,
    has_diverged: bool,
}

impl Refusals {
    /// Begins after the entry `applied`, at the start of the node or with a snapshot.
    pub(super) fn new(applied: u64) -> Self {
        Self { applied_after: applied, ..Self::default() }
    }

    pub(super) fn add_committed(&mut self, index: u64, data: Bytes) {
        if self.awaited.is_some() {
            self.read_ahead(&data);
        }
        self.waiting_bytes += data.len();
        self.waiting.push_back((index, data));
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting_bytes > WAITING_BYTES_MAX
    }

    /// Returns the entry to apply, unless this node must wait. `members` is the number of nodes in the cluster.
    pub(super) fn next_entry(&mut self, members: usize) -> Option<(u64, Bytes)> {
        if let Some(place) = self.awaited {
            let reports = self.reports.get_mut(&place).filter(|reports| reports.nodes.len() > members / 2);
            // A command that panics although it is refused can only be skipped by an operator.
            reports.filter(|reports| !reports.is_refused_here)?.is_refused_here = true;
            self.awaited = None;
        }
        self.waiting.front().filter(|_| !self.has_diverged).cloned()
    }

    /// Returns the committed entries that are not applied yet, with their indexes.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &(u64, Bytes)> {
        self.waiting.iter()
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.has_diverged
    }

    /// Returns the positions of the commands to refuse in an entry.
    pub(super) fn refused_in(&self, index: u64) -> Vec<usize> {
        let reported = self.reports.range((index, 0)..(index + 1, 0));
        reported.filter(|(_, reports)| reports.is_refused_here).map(|((_, position), _)| *position).collect()
    }

    pub(super) fn entry_applied(&mut self) {
        self.waiting_bytes -= self.waiting.pop_front().map_or(0, |(_, data)| data.len());
    }

    pub(super) fn wait_for_majority(&mut self, place: CommandPlace) {
        self.awaited = Some(place);
        self.waiting.clone().iter().for_each(|(_, data)| self.read_ahead(data));
    }

    /// Returns the awaited command if the report of this node for it is committed.
    pub(super) fn reported_by(&self, node: NodeId) -> Option<CommandPlace> {
        self.awaited
            .filter(|place| self.reports.get(place).is_some_and(|reports| reports.nodes.contains(&node)))
    }

    fn read_ahead(&mut self, data: &[u8]) {
        for entry in MetadataEntry::decode_all(data).unwrap_or_default() {
            self.count(&entry);
        }
    }

    fn count(&mut self, entry: &MetadataEntry) -> Option<(CommandPlace, &Reports)> {
        let MetadataCommand::Panicked { index, position } = entry.command else { return None };
        if self.reports.len() > REPORTED_COMMANDS_MAX
            && let Some(((forgotten, _), _)) = self.reports.pop_first()
        {
            self.applied_after = self.applied_after.max(forgotten);
        }
        let reports = self.reports.entry((index, position)).or_default();
        reports.nodes.insert(entry.node_run.node);
        Some(((index, position), reports))
    }

    /// Counts an applied report. Returns its entry if a majority refuses a command that this node has executed. Nothing
    /// is applied after that.
    pub(super) fn check_divergence(&mut self, entry: &MetadataEntry, members: usize) -> Option<u64> {
        let ((index, _), reports) = self.count(entry)?;
        let is_disputed = reports.nodes.len() > members / 2 && !reports.is_refused_here;
        let has_diverged = is_disputed && index > self.applied_after;
        self.has_diverged |= has_diverged;
        has_diverged.then_some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata_command::NodeRun;

    fn report(node: NodeId) -> MetadataEntry {
        let command = MetadataCommand::Panicked { index: 7, position: 1 };
        MetadataEntry { node_run: NodeRun { node, run: 1 }, number: 1, settled_below: 1, command }
    }

    fn encoded(entry: &MetadataEntry) -> Bytes {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        bytes.into()
    }

    #[test]
    fn a_command_is_refused_only_after_reports_of_different_nodes() {
        let mut refusals = Refusals::new(6);
        refusals.add_committed(7, Bytes::new());
        refusals.add_committed(8, encoded(&report(1)));
        refusals.wait_for_majority((7, 1));
        refusals.add_committed(9, encoded(&report(1)));
        assert_eq!(refusals.next_entry(3), None);
        refusals.add_committed(10, encoded(&report(3)));
        assert_eq!(refusals.next_entry(3), Some((7, Bytes::new())));
        assert_eq!(refusals.refused_in(7), [1]);
        assert_eq!(refusals.check_divergence(&report(3), 3), None);
    }

    #[test]
    fn a_node_that_has_executed_a_refused_command_applies_nothing_more() {
        let mut refusals = Refusals::new(6);
        assert_eq!(refusals.check_divergence(&report(1), 3), None);
        assert_eq!(refusals.check_divergence(&report(3), 3), Some(7));
        refusals.add_committed(10, Bytes::new());
        assert_eq!(refusals.next_entry(3), None);
    }
}
