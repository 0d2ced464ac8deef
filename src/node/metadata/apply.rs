//! Applies committed entries of the metadata group.

use std::sync::Arc;

use bytes::Bytes;

use super::effects::Effects;
use super::group::MetadataGroup;
use super::proposals::ProposalReply;
use super::{AffectedConnections, replay_history};
use crate::broker::ids::METADATA_GROUP;
use crate::broker::topology::Command;
use crate::broker::versions;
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
        let shared = Arc::clone(&self.shared);
        let mut topology = shared.topology_mut();
        let version = topology.version();
        let (mut steps, changes) = match self.state.apply(&mut topology, index, data) {
            Ok(applied) => applied,
            Err(malformed) => {
                drop(topology);
                let reason = format!("a committed metadata entry is malformed: {malformed}");
                return self.raft.fail(&StorageError::invalid_entry(shard_of(METADATA_GROUP), index, reason));
            }
        };
        if let Err(error) = upgrade::record_version(&shared, topology.cluster_version()) {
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
        let mut effects = Effects { shared: &shared, group_updates: &mut self.group_updates };
        for (entry, step) in &steps {
            let has_moved = matches!(
                entry.command,
                MetadataCommand::RemoveMember { .. } | MetadataCommand::AddMember { .. }
            );
            step.outcomes.iter().for_each(|outcome| effects.apply(outcome, has_moved));
        }
        // Also before the unlock: publishes contain the metadata index that the group's leader must have
        // applied.
        self.notify_groups();
        // Only the node that has received a binding requests the history for it.
        let has_history = topology.cluster_version() >= versions::REPLICATED_EXCHANGES;
        let replay = |(entry, step): &(MetadataEntry, EntryEffects)| {
            replay_history(
                &shared,
                step.outcomes.last().filter(|_| has_history && entry.node_run == self.own_run)?,
            )
        };
        let replays: Vec<_> = steps.iter().map(replay).collect();
        shared.set_topology_version(topology.version());
        drop(topology);
        self.apply_new_policies(&mut steps);
        for ((entry, step), replayed) in steps.into_iter().zip(replays) {
            self.command_applied(&entry, step, replayed);
        }
    }

    /// Applies changed policies to queues and exchanges. Their commands are answered only after that.
    fn apply_new_policies(&mut self, steps: &mut [(MetadataEntry, EntryEffects)]) {
        let policy_commands = steps.iter_mut().filter(|(entry, _)| {
            let MetadataCommand::Topology(command) = &entry.command else { return false };
            // In a new cluster version, policies can migrate more queues.
            matches!(
                command,
                Command::SetPolicy { .. } | Command::ClearPolicy { .. } | Command::RaiseClusterVersion { .. }
            )
        });
        let mut outcomes: Vec<_> = policy_commands.filter_map(|(_, step)| step.outcomes.last_mut()).collect();
        if outcomes.is_empty() {
            return;
        }
        let changed =
            Effects { shared: &self.shared, group_updates: &mut self.group_updates }.apply_new_policies();
        outcomes.iter_mut().for_each(|outcome| outcome.changed_queues.clone_from(&changed));
        self.notify_groups();
        self.cluster.policies_changed.notify_one();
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
        let mut outcome = None;
        if step.result.as_ref().is_some_and(Result::is_ok)
            && let MetadataCommand::Topology(command) = &entry.command
        {
            outcome = step.outcomes.pop();
            if outcome.is_some() {
                AffectedConnections::of_command(command).close_connections(&self.shared);
            }
        }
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
            self.proposals.add(command, ProposalReply::None, true, self.now_ms);
        }
    }

    /// Declares this run of the node up.
    pub(super) fn announce_up(&mut self) {
        let command = MetadataCommand::NodeUp { node: self.own_run.node, run: self.own_run.run };
        if !self.proposals.contains(&command) {
            self.proposals.add(command, ProposalReply::None, true, self.now_ms);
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
