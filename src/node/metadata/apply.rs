//! Applies committed entries of the metadata group.

use bytes::Bytes;

use super::group::MetadataGroup;
use super::reply::CommandReplyTo;
use crate::broker::ids::METADATA_GROUP;
use crate::broker::topology::Command;
use crate::node::admin::events::members::publish_member_changes;
use crate::node::admin::events::topology::{INTERNAL_USER, publish_deletions};
use crate::node::metadata::replicated_state::{EntryEffects, MetadataCommand, MetadataEntry};
use crate::node::queues::requests::PendingResponse;
use crate::node::upgrade;
use crate::replication::shard_of;
use crate::storage::StorageError;

impl MetadataGroup {
    /// Applies an entry.
    pub(super) fn apply(&mut self, index: u64, data: &Bytes) {
        if data.is_empty() {
            return self.state.skip(index);
        }
        let mut topology = self.shared.topology_mut();
        let version = topology.version();
        let (mut steps, changes) = match self.state.apply(&mut topology, index, data) {
            Ok(applied) => applied,
            Err(malformed) => {
                drop(topology);
                let reason = format!("a committed metadata entry is malformed: {malformed}");
                return self.raft.fail(&StorageError::invalid_entry(shard_of(METADATA_GROUP), index, reason));
            }
        };
        if let Err(error) = upgrade::record_version(&self.shared, topology.cluster_version()) {
            drop(topology);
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
        let mut replays = self.effects.run(topology, &mut outcomes, Some(index)).into_iter();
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
        let has_own_outcome = step.result.as_ref().is_some_and(Result::is_ok)
            && matches!(entry.command, MetadataCommand::Topology(_));
        let outcome = step.outcomes.pop_if(|_| has_own_outcome);
        if self.raft.group.is_leader() {
            // No user requested these deletions. They are consequences of a node's removal.
            step.outcomes.iter().for_each(|outcome| publish_deletions(&self.shared, INTERNAL_USER, outcome));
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
        if !self.shared.clients.links.contains_key(owner) {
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
            publish_member_changes(&self.shared, &self.cluster.members(), &self.state.members);
        }
        self.cluster.set_members(self.state.members.clone());
        if is_declared_down {
            tracing::warn!(
                "the cluster declared this node down and deleted its transient and exclusive queues"
            );
            self.announce_up();
        }
    }
}
