//! Applies committed entries of the metadata group.

use std::sync::Arc;

use bytes::Bytes;
use warren_core::broker::ids::METADATA_GROUP;
use warren_core::broker::topology::{Command, QueueEntry, Topology};
use warren_replication::shard_of;
use warren_storage::StorageError;

use super::draft::{self, refusal};
use super::group::MetadataGroup;
use super::refusals::CommandPlace;
use super::reply::CommandReplyTo;
use crate::base::containment::contain;
use crate::base::events::members::publish_member_changes;
use crate::base::events::topology::{INTERNAL_USER, publish_deletions};
use crate::base::requests::PendingResponse;
use crate::cluster::metadata_command::{MetadataCommand, MetadataEntry};
use crate::cluster::upgrade;
use crate::metadata::replicated_state::{AppliedEntry, EntryEffects, MetadataState};

impl MetadataGroup {
    /// Applies the committed entries, as far as this node may (`refusals.rs`).
    pub(super) fn apply_committed(&mut self) {
        while !self.raft.has_failed()
            && !self.raft.group.is_restoring()
            && let Some((index, data)) = self.refusals.next_entry(self.state.members.nodes.len())
        {
            self.shared.stopped_parts.remove_group(METADATA_GROUP);
            if data.is_empty() {
                self.state.skip(index);
            } else if !self.try_entry(index, &data) {
                continue;
            }
            self.refusals.entry_applied();
        }
        if let Some((index, position)) = self.refusals.reported_by(self.own_run.node) {
            self.proposals.withdraw(&MetadataCommand::Panicked { index, position });
        }
    }

    /// Applies an entry, or undoes it and returns false.
    fn try_entry(&mut self, index: u64, data: &Bytes) -> bool {
        tracing::debug!(index, "applying an entry of group 0");
        let (mut topology, refused) = (self.shared.current_topology.draft(), self.refusals.refused_in(index));
        let (version, applied_index, mut position) = (topology.version(), self.state.applied_index(), 0);
        let applied = contain(|| {
            // A malformed entry takes the way of a panic. When it is refused, it has no commands.
            let entries = MetadataEntry::decode_all(data).or_else(|error| match refused.as_slice() {
                [] => Err(format!("the entry is malformed: {error}")),
                _ => Ok(Vec::new()),
            })?;
            let (steps, changes) = self.state.apply(&mut topology, index, entries, |next| {
                position = next;
                if refused.contains(&next) { Err(refusal()) } else { Ok(()) }
            });
            let changes_policies = |step: &EntryEffects| step.outcomes.iter().any(|it| it.affects_policies);
            position = steps.iter().rposition(|(_, step)| changes_policies(step)).unwrap_or(position);
            let outcomes: Vec<_> = steps.iter().flat_map(|(_, step)| &step.outcomes).collect();
            let by_policies = draft::apply_policies(&mut topology, &outcomes);
            Ok(((steps, changes), by_policies))
        });
        match applied.and_then(|applied| applied) {
            Ok((applied, by_policies)) => {
                if !refused.is_empty() {
                    tracing::warn!(
                        index,
                        "a majority has refused the command that has panicked, and group 0 continues"
                    );
                }
                self.finish_entry(topology, version, index, applied, &by_policies);
                true
            }
            Err(reason) => {
                self.undo(applied_index, (index, position), &reason);
                false
            }
        }
    }

    /// Restores the state after the entry `applied_index`, and asks the other nodes whether they have panicked too.
    fn undo(&mut self, applied_index: u64, place: CommandPlace, reason: &str) {
        let (index, position) = place;
        let restored =
            self.row_log.read_rows().map(|rows| MetadataState::from_rows(self.cluster.layout, rows));
        let Some(Ok((state, _))) = restored else {
            let reason = format!("{reason}; the metadata cannot be read to undo the entry");
            return self.raft.fail(&StorageError::invalid_entry(shard_of(METADATA_GROUP), index, reason));
        };
        self.state = state;
        // Empty entries are not in the rows.
        self.state.skip(applied_index);
        let reason = format!(
            "{reason}, at entry 0:{index}, which is undone; its command is refused as soon as a majority of the nodes has \
             failed at it too"
        );
        self.shared.stopped_parts.add_group(METADATA_GROUP, &reason);
        self.refusals.wait_for_majority(place);
        self.proposals.add(
            MetadataCommand::Panicked { index, position },
            CommandReplyTo::None,
            true,
            self.now_ms,
        );
    }

    /// Logs a transient queue that was deleted with its node. The number of its messages is unknown.
    fn log_lost(&self, queue: &QueueEntry) {
        let (vhost, name) = (&*queue.vhost, &*queue.name);
        if self.shared.topology().queue(vhost, name).is_some() {
            tracing::info!(
                vhost,
                queue = name,
                "the node that had a transient queue before its migration is gone; the queue continues with all \
                 messages that were migrated"
            );
        } else {
            tracing::info!(
                vhost,
                queue = name,
                "an exclusive or transient queue was deleted with its node, and so were its messages: to keep them, \
                 declare a durable queue or replicate it"
            );
        }
    }

    /// Logs the rows of an applied entry and runs its effects. `version` is that of the topology before it.
    fn finish_entry(
        &mut self,
        topology: Topology,
        version: u64,
        index: u64,
        (mut steps, changes): AppliedEntry,
        by_policies: &[Arc<QueueEntry>],
    ) {
        if let Err(error) = upgrade::record_version(&self.shared, topology.cluster_version()) {
            return self.raft.fail(&error);
        }
        self.row_log.append(&changes);
        self.index_in_rows = index;
        if topology.version() != version
            || steps.iter().any(|(_, step)| step.members_changed || step.topology_changed)
        {
            self.propagation.set_last_change(index);
        }
        let mut outcomes = Vec::new();
        for (entry, step) in &mut steps {
            // Only the node that has received a binding requests the history for it.
            if entry.node_run != self.own_run {
                step.outcomes.iter_mut().for_each(|outcome| outcome.history_replay = None);
            }
            outcomes.extend(&mut step.outcomes);
        }
        let mut replays = self.effects.run(topology, &mut outcomes, by_policies, Some(index)).into_iter();
        for (entry, step) in steps {
            let has_replay = step.outcomes.last().is_some_and(|outcome| outcome.history_replay.is_some());
            let replayed = if has_replay { replays.next() } else { None };
            self.command_applied(&entry, step, replayed);
        }
    }

    fn command_applied(
        &mut self,
        entry: &MetadataEntry,
        mut step: EntryEffects,
        replayed: Option<PendingResponse>,
    ) {
        if step.members_changed {
            self.members_changed();
        }
        if let Some(index) = self.refusals.check_divergence(entry, self.state.members.nodes.len()) {
            let reason = format!(
                "this node has executed a command of entry {index} that the majority has refused after a panic; do not \
                 restart it, but replace its disk"
            );
            self.shared.stopped_parts.add_group(METADATA_GROUP, &reason);
        }
        let has_own_outcome = step.result.as_ref().is_some_and(Result::is_ok)
            && matches!(entry.command, MetadataCommand::Topology(_));
        let outcome = step.outcomes.pop_if(|_| has_own_outcome);
        if self.raft.group.is_leader() {
            // No user requested these deletions. They are consequences of a node's removal.
            step.outcomes.iter().for_each(|outcome| publish_deletions(&self.shared, INTERNAL_USER, outcome));
            let deleted = step.outcomes.iter().flat_map(|outcome| &outcome.deleted_queues);
            deleted.filter(|it| !it.durable && !it.is_history()).for_each(|queue| self.log_lost(queue));
        }
        let Some(answer) = step.result.filter(|_| entry.node_run == self.own_run) else { return };
        let outcome = outcome.unwrap_or_default();
        let is_new = outcome.created;
        if !self.complete_proposal(entry.number, answer, outcome, replayed) && is_new {
            self.drop_ownerless_queue(&entry.command);
        }
    }

    /// Deletes an exclusive queue whose connection ended before the declaration was applied.
    fn drop_ownerless_queue(&mut self, command: &MetadataCommand) {
        let MetadataCommand::Topology(Command::DeclareQueue { exclusive: true, owner, .. }) = command else {
            return;
        };
        if !self.shared.connections.links.contains_key(owner) {
            let command = MetadataCommand::Topology(Command::DeleteExclusiveQueues { owner: *owner });
            self.proposals.add(command, CommandReplyTo::None, true, self.now_ms);
        }
    }

    /// Declares this run of the node up.
    pub(super) fn announce_up(&mut self) {
        let command = MetadataCommand::NodeUp { node: self.own_run.node, run: self.own_run.run };
        if !self.proposals.contains(&command) {
            self.proposals.add(command, CommandReplyTo::None, true, self.now_ms);
        }
    }

    pub(super) fn members_changed(&mut self) {
        let own = self.state.members.nodes.get(&self.own_run.node);
        let is_declared_down = own.is_some_and(|own| own.run == self.own_run.run && !own.is_up);
        if self.raft.group.is_leader() {
            publish_member_changes(&self.shared, &self.cluster.state.members(), &self.state.members);
        }
        self.cluster.state.set_members(self.state.members.clone());
        if is_declared_down {
            tracing::warn!(
                "the cluster declared this node down and deleted its transient and exclusive queues"
            );
            self.announce_up();
        }
    }
}
