//! The replicated state machine of the metadata.

use warren_broker::codec::{self, DecodeError};
use warren_broker::ids::{MailboxLayout, NodeId};
use warren_broker::topology::{Change, Command, Outcome, RequestingNode, Row, Topology};
use warren_node::base::cluster::members::{ClusterMembers, MemberNode};
use warren_protocol::error::{AmqpError, precondition_failed};

use super::recent_replies::{CommandResult, CommandStatus, NodeReplies, RecentReplies};
use super::rows::{self, MetadataRow};
use crate::metadata_command::{MetadataCommand, MetadataEntry, MetadataReply, NodeRun};

const SNAPSHOT_VERSION: u8 = 1;
/// The log of a new cluster starts after this index; no entry has it.
const INITIAL_INDEX: u64 = 1;

/// Replicated metadata besides the topology.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetadataState {
    pub members: ClusterMembers,
    recent_replies: RecentReplies,
    /// Index of the last applied log entry.
    applied_index: u64,
    is_restoring: bool,
}

/// Effects of a command.
#[derive(Debug, Default)]
pub struct EntryEffects {
    /// Result for the sender. `None` if the command was not executed because the sender no longer waits for
    /// it.
    pub(crate) result: Option<CommandResult>,
    /// Changes of the topology, in order. The last one belongs to the command itself.
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) members_changed: bool,
    /// Whether an object was created or a row of the topology has changed.
    pub(crate) topology_changed: bool,
}

/// Collects the effects of a command and the rows to write.
struct EntryContext<'a> {
    topology: &'a mut Topology,
    changes: &'a mut Vec<Change>,
    effects: EntryEffects,
}

impl EntryContext<'_> {
    fn apply_topology(
        &mut self,
        requester: impl Into<RequestingNode>,
        command: Command,
    ) -> Result<MetadataReply, AmqpError> {
        let outcome = self.topology.apply_from(requester, command)?;
        Ok(self.add_outcome(outcome))
    }

    fn add_outcome(&mut self, outcome: Outcome) -> MetadataReply {
        self.effects.topology_changed |= outcome.created || !outcome.changes.is_empty();
        self.changes.extend_from_slice(&outcome.changes);
        let queue = outcome.queue.as_ref().map(|queue| queue.id);
        let result = MetadataReply { created: outcome.created, queue, node: None };
        self.effects.outcomes.push(outcome);
        result
    }

    fn put(&mut self, row: Row) {
        self.changes.push(Change::Put(row));
    }
}

/// The effects of each command in a log entry, and the rows to write.
type AppliedEntry = (Vec<(MetadataEntry, EntryEffects)>, Vec<Change>);

impl MetadataState {
    /// Creates the state of a cluster with one node.
    pub fn create(cluster_id: u64, groups: u16, first: MemberNode) -> Self {
        Self {
            members: ClusterMembers::create(cluster_id, groups, first),
            applied_index: INITIAL_INDEX,
            ..Self::default()
        }
    }

    /// Returns the index of the last applied log entry.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Returns whether the rows came from a snapshot that was not completely installed when the node stopped.
    pub fn is_restoring(&self) -> bool {
        self.is_restoring
    }

    /// Applies the commands of a log entry. `may_execute` is asked with the position of each command, just before it;
    /// its error becomes the result of the command. Returns the effects of each command and the rows to write, which
    /// must be written atomically.
    pub(crate) fn apply(
        &mut self,
        topology: &mut Topology,
        index: u64,
        entries: Vec<MetadataEntry>,
        mut may_execute: impl FnMut(usize) -> Result<(), AmqpError>,
    ) -> AppliedEntry {
        let mut changes = Vec::new();
        let applied = entries.into_iter().enumerate().map(|(position, entry)| {
            let effects = self.execute(&entry, may_execute(position), topology, &mut changes);
            (entry, effects)
        });
        let applied = applied.collect();
        self.applied_index = index;
        changes.push(Change::Put(rows::applied_row(index)));
        (applied, changes)
    }

    /// Advances past a committed entry without content.
    pub fn skip(&mut self, index: u64) {
        self.applied_index = index;
    }

    /// Returns the result of a command from this run of a node, if it is still stored.
    pub(crate) fn reply(&self, node_run: NodeRun, number: u64) -> Option<&CommandResult> {
        self.recent_replies.reply(node_run, number)
    }

    fn execute(
        &mut self,
        entry: &MetadataEntry,
        allowed: Result<(), AmqpError>,
        topology: &mut Topology,
        changes: &mut Vec<Change>,
    ) -> EntryEffects {
        let mut context = EntryContext { topology, changes, effects: EntryEffects::default() };
        // The node may have been removed, or restarted, between its proposal and this entry.
        let Some(member) = self.members.nodes.get(&entry.node_run.node) else { return context.effects };
        if entry.node_run.run < member.run {
            return context.effects;
        }
        if (entry.node_run.run, true) != (member.run, member.is_up) {
            // A node that sends commands is up.
            self.node_up(entry.node_run, &mut context);
        }
        match self.check_repeated(entry, &mut context) {
            CommandStatus::Expired => {}
            CommandStatus::Repeated(result) => context.effects.result = Some(result),
            CommandStatus::New => {
                let result = allowed.and_then(|()| self.execute_command(entry, &mut context));
                if self.recent_replies.record(entry.node_run, entry.number, result.clone()) {
                    context.put(rows::reply_row(entry.node_run, entry.number, &result));
                }
                context.effects.result = Some(result);
            }
        }
        context.effects
    }

    fn check_repeated(&mut self, entry: &MetadataEntry, context: &mut EntryContext<'_>) -> CommandStatus {
        let node = entry.node_run.node;
        let progress = |recent: &RecentReplies| {
            recent.0.get(&node).map(|node_replies| (node_replies.run, node_replies.settled_below))
        };
        let previous = progress(&self.recent_replies);
        let (status, deleted) = self.recent_replies.check(entry.node_run, entry.number, entry.settled_below);
        let deletions = deleted.into_iter().map(|(node_run, number)| rows::delete_reply(node_run, number));
        context.changes.extend(deletions);
        if previous != progress(&self.recent_replies)
            && let Some(node_replies) = self.recent_replies.0.get(&node)
        {
            context.put(rows::node_replies_row(node, node_replies));
        }
        status
    }

    fn execute_command(&mut self, entry: &MetadataEntry, context: &mut EntryContext<'_>) -> CommandResult {
        match &entry.command {
            MetadataCommand::Topology(command) => {
                let node = entry.node_run.node;
                let is_leaving = self.members.nodes.get(&node).is_some_and(|member| member.is_leaving);
                return context.apply_topology(RequestingNode { node, is_leaving }, command.clone());
            }
            MetadataCommand::TopologyInOutage { command, unavailable_groups } => {
                let apply =
                    |topology: &mut Topology| topology.apply_from(entry.node_run.node, command.clone());
                let outcome = context.topology.avoiding_groups(unavailable_groups, apply)?;
                return Ok(context.add_outcome(outcome));
            }
            MetadataCommand::AddMember { name, peer_address, client_address, placement, replaces } => {
                let member = MemberNode {
                    name: name.clone(),
                    peer_address: peer_address.clone(),
                    client_address: client_address.clone(),
                    placement: placement.clone(),
                    ..MemberNode::default()
                };
                return self.add_member(member, *replaces, context);
            }
            MetadataCommand::SetAddresses { node, peer_address, client_address } => {
                let member = self.members.get(*node)?;
                member.peer_address.clone_from(peer_address);
                member.client_address.clone_from(client_address);
                self.member_changed(*node, context);
            }
            MetadataCommand::SetLeaving { node, is_leaving } => {
                self.members.get(*node)?.is_leaving = *is_leaving;
                self.member_changed(*node, context);
            }
            MetadataCommand::SetPlacement { node, placement } => {
                self.members.get(*node)?.placement.clone_from(placement);
                self.member_changed(*node, context);
            }
            MetadataCommand::SetSlowDisk { node, is_slow } => {
                let member = self.members.get(*node)?;
                // A slow node repeats its mark in order to measure the disks. No declaration must wait for that.
                if std::mem::replace(&mut member.has_slow_disk, *is_slow) != *is_slow {
                    self.member_changed(*node, context);
                }
            }
            // Suppose that `forget` waits for a majority, and `continue-alone` then provides one. Both commands remove the
            // same node, and the second must not fail halfway because the first has done part of its work.
            MetadataCommand::RemoveMember { node } if self.members.was_removed(*node) => {}
            MetadataCommand::RemoveMember { node } => {
                self.members.remove(*node)?;
                self.forget_node(*node, context);
            }
            MetadataCommand::NodeUp { node, run } => {
                let known = self.members.get(*node)?;
                if *run < known.run {
                    let name = &known.name;
                    return Err(precondition_failed(format!(
                        "node '{name}' has restarted since it sent this request"
                    )));
                }
                if (*run, true) != (known.run, known.is_up) {
                    self.node_up(NodeRun { node: *node, run: *run }, context);
                }
            }
            MetadataCommand::Panicked { .. } => {}
            MetadataCommand::NodeDown { node, run } => {
                let member = self.members.get(*node)?;
                if member.run == *run && member.is_up {
                    member.is_up = false;
                    context.apply_topology(*node, Command::DeleteTransientQueues { node: *node })?;
                    self.member_changed(*node, context);
                }
            }
        }
        Ok(MetadataReply::default())
    }

    fn add_member(
        &mut self,
        member: MemberNode,
        replaces: Option<NodeId>,
        context: &mut EntryContext<'_>,
    ) -> CommandResult {
        if let Some(replaced) = replaces {
            self.members.get(replaced)?;
        }
        let node = self.members.add(member, replaces)?;
        if let Some(replaced) = replaces {
            self.members.nodes.remove(&replaced);
            self.forget_node(replaced, context);
        }
        context.put(rows::cluster_row(&self.members));
        self.member_changed(node, context);
        Ok(MetadataReply { created: true, node: Some(node), queue: None })
    }

    /// Removes a node: deletes the queues that only it had, and its stored results.
    fn forget_node(&mut self, node: NodeId, context: &mut EntryContext<'_>) {
        let _ = context.apply_topology(node, Command::ForgetNode { node });
        if let Some(node_replies) = self.recent_replies.0.remove(&node) {
            let node_run = NodeRun { node, run: node_replies.run };
            context
                .changes
                .extend(node_replies.replies.keys().map(|number| rows::delete_reply(node_run, *number)));
            context.changes.push(Change::Delete(rows::node_replies_row(node, &node_replies).key()));
        }
        context.changes.push(Change::Delete(rows::member_row(node, &MemberNode::default()).key()));
        context.effects.members_changed = true;
    }

    /// Marks a run of a node as up. State in the memory of earlier runs is lost.
    fn node_up(&mut self, node_run: NodeRun, context: &mut EntryContext<'_>) {
        let Ok(member) = self.members.get(node_run.node) else { return };
        let is_new = member.run != node_run.run;
        member.run = node_run.run;
        member.is_up = true;
        if is_new {
            let _ =
                context.apply_topology(node_run.node, Command::DeleteTransientQueues { node: node_run.node });
            let row = context.topology.skip_queue_ids(self.queue_ids_to_skip(node_run));
            context.put(row);
        }
        self.member_changed(node_run.node, context);
    }

    /// Returns the number of queue IDs that the start of a node skips: the same on all nodes, but different for each start.
    ///
    /// After a volume was reset to a snapshot, a majority can forget that queue 7 was declared, while a returning node
    /// still has messages for it. With consecutive IDs, the majority would call its next queue 7 too, and the messages of
    /// two vhosts would meet in it. A reset needs a start, so the two histories continue with distant IDs.
    fn queue_ids_to_skip(&self, NodeRun { node, run }: NodeRun) -> u64 {
        crc32c::crc32c([self.applied_index, node.into(), run].map(u64::to_le_bytes).as_flattened()).into()
    }

    fn member_changed(&self, node: NodeId, context: &mut EntryContext<'_>) {
        if let Some(member) = self.members.nodes.get(&node) {
            context.put(rows::member_row(node, member));
        }
        context.effects.members_changed = true;
    }

    /// Returns the rows of the topology and of this state.
    pub fn rows(&self, topology: &Topology) -> Vec<Row> {
        let mut all = topology.rows();
        all.extend([rows::applied_row(self.applied_index), rows::cluster_row(&self.members)]);
        all.extend(self.members.nodes.iter().map(|(node, member)| rows::member_row(*node, member)));
        for (node, node_replies) in &self.recent_replies.0 {
            all.push(rows::node_replies_row(*node, node_replies));
            let node_run = NodeRun { node: *node, run: node_replies.run };
            let results = node_replies.replies.iter();
            all.extend(results.map(|(number, result)| rows::reply_row(node_run, *number, result)));
        }
        all
    }

    /// Restores the state from rows in any order. Ignores rows of the topology.
    ///
    /// # Errors
    /// If a row cannot be decoded.
    pub fn restore<'a>(rows: impl Iterator<Item = &'a Row>) -> Result<Self, DecodeError> {
        let mut state = Self::default();
        let mut results = Vec::new();
        for row in rows {
            let Row::Cluster { value, .. } = row else { continue };
            match MetadataRow::decode(value)? {
                MetadataRow::Applied(index) => state.applied_index = index,
                MetadataRow::Restoring => state.is_restoring = true,
                MetadataRow::Cluster { cluster_id, groups, next_node } => {
                    let members = &mut state.members;
                    (members.cluster_id, members.groups, members.next_node) = (cluster_id, groups, next_node);
                }
                MetadataRow::Member(node, member) => drop(state.members.nodes.insert(node, member)),
                MetadataRow::NodeReplies { node_run: NodeRun { node, run }, settled_below } => {
                    let node_replies = NodeReplies { run, settled_below, replies: Default::default() };
                    state.recent_replies.0.insert(node, node_replies);
                }
                MetadataRow::Reply(node_run, number, result) => results.push((node_run, number, result)),
            }
        }
        for (node_run, number, result) in results {
            state.recent_replies.record(node_run, number, result);
        }
        Ok(state)
    }

    /// Encodes the state and the topology as a snapshot for another node.
    pub fn snapshot(&self, topology: &Topology) -> Vec<u8> {
        codec::encode(SNAPSHOT_VERSION, &self.rows(topology))
    }

    /// Decodes the rows of a snapshot.
    ///
    /// # Errors
    /// If the snapshot is invalid.
    pub(crate) fn snapshot_rows(bytes: &[u8]) -> Result<Vec<Row>, DecodeError> {
        codec::decode(SNAPSHOT_VERSION, bytes)
    }

    /// Restores state and topology from rows, with the mailboxes of this node.
    ///
    /// # Errors
    /// If rows cannot be decoded or contradict each other.
    pub(crate) fn from_rows(layout: MailboxLayout, rows: Vec<Row>) -> Result<(Self, Topology), DecodeError> {
        let state = Self::restore(rows.iter())?;
        let topology = Topology::restore(layout, rows.into_iter()).map_err(|error| {
            tracing::error!(%error, "cannot read the metadata of the cluster");
            DecodeError::Malformed
        })?;
        Ok((state, topology))
    }
}
