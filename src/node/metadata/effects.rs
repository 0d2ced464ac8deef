//! Effects of metadata changes on the queues of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::oneshot;

use super::replay_history;
use crate::broker::ids::{GroupId, Home, QueueId};
use crate::broker::topology::{Command, Outcome, QueueEntry, Topology};
use crate::node::cluster::handle::{Cluster, QueueServerInput};
use crate::node::cluster::inputs::GroupInput;
use crate::node::inputs::{ClientInput, DeleteCondition, ShardInput};
use crate::node::metadata::replicated_state::MetadataCommand;
use crate::node::shared::Shared;

/// Changes for each group: created or reconfigured queues, and deleted ones.
#[derive(Debug, Default)]
pub(super) struct GroupUpdates(BTreeMap<GroupId, (Vec<Arc<QueueEntry>>, Vec<QueueId>)>);

/// Notifies the shards of this node, and collects changes for groups.
pub(super) struct Effects<'a> {
    pub(super) shared: &'a Shared,
    pub(super) cluster: &'a Cluster,
    pub(super) group_updates: &'a mut GroupUpdates,
}

impl Effects<'_> {
    /// Creates new queues. The topology must be locked until the shards and the log know them.
    pub(super) fn create_queues(&mut self, command: &MetadataCommand, outcome: &Outcome) {
        let declares = matches!(
            command,
            MetadataCommand::Topology(
                Command::DeclareQueue { .. }
                    | Command::DeclareExchange { .. }
                    | Command::StartMigration { .. }
            )
        );
        outcome.half_queues.iter().for_each(|queue| self.create_queue(queue));
        if declares && outcome.created {
            outcome.queue.iter().chain(&outcome.internal_queue).for_each(|queue| self.create_queue(queue));
        }
    }

    pub(super) fn create_queue(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.shared.shard(queue.target()).push(ShardInput::Create(Arc::clone(queue)));
        } else {
            self.add_to_group(queue);
        }
    }

    /// Replays the exchange's history to a new binding, if this node has the history.
    pub(super) fn replay_history(&self, outcome: &Outcome) -> Option<oneshot::Receiver<()>> {
        let replay = outcome.history_replay.as_ref()?;
        let is_local = usize::from(replay.internal_queue.shard) < self.shared.local_shards().len();
        is_local.then(|| replay_history(self.shared, replay))
    }

    /// Applies all other effects of a command.
    pub(super) fn apply_changes(&mut self, command: &MetadataCommand, outcome: &Outcome) {
        // Queues move only when a node is removed permanently. Successors have already received their
        // messages.
        let moves =
            matches!(command, MetadataCommand::RemoveMember { .. } | MetadataCommand::AddMember { .. });
        for queue in &outcome.changed_queues {
            if moves && queue.migration.is_none() {
                self.move_queue(queue);
            } else {
                self.reconfigure(queue);
            }
        }
        if let MetadataCommand::Topology(Command::StartMigration { id }) = command
            && outcome.created
        {
            self.notify_consumers(*id);
        }
        outcome.deleted_queues.iter().for_each(|queue| self.delete_queue(queue.home, queue.id));
    }

    /// Moves this node's consumers to the successor of a migrated queue.
    fn notify_consumers(&self, queue: QueueId) {
        for client in &self.shared.clients {
            client.mailbox.push(ClientInput::QueueMigrated(queue));
        }
    }

    pub(super) fn reconfigure(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.shared.shard(queue.target()).push(ShardInput::Reconfigure(vec![Arc::clone(queue)]));
        } else {
            self.add_to_group(queue);
        }
    }

    /// Creates a queue at its new home and deletes it at the old one.
    fn move_queue(&mut self, queue: &Arc<QueueEntry>) {
        let (own_node, groups) = (Home::Node(self.cluster.own_node()), 1..=self.cluster.layout.groups);
        for before in std::iter::once(own_node).chain(groups.map(Home::Group)) {
            if before != queue.home {
                self.delete_queue(before, queue.id);
            }
        }
        self.create_queue(queue);
    }

    fn delete_queue(&mut self, home: Home, id: QueueId) {
        if self.is_local(home) {
            let shard = usize::from(self.cluster.layout.mailbox_of(home, id));
            if let Some(shard) = self.shared.local_shards().get(shard) {
                // The result is not needed.
                let (reply, _) = oneshot::channel();
                shard.push(ShardInput::Delete(id, DeleteCondition::default(), reply));
            }
        } else if let Home::Group(group) = home {
            self.group_updates.0.entry(group).or_default().1.push(id);
        }
    }

    fn add_to_group(&mut self, queue: &Arc<QueueEntry>) {
        if let Home::Group(group) = queue.home {
            self.group_updates.0.entry(group).or_default().0.push(Arc::clone(queue));
        }
    }

    fn is_local(&self, home: Home) -> bool {
        home == Home::Node(self.cluster.own_node())
    }

    /// Applies the differences between two topologies.
    pub(super) fn replace_topology(&mut self, before: &Topology, after: &Topology) {
        for queue in before.all_queues() {
            match after.queue_by_id(queue.id) {
                None => self.delete_queue(queue.home, queue.id),
                Some(now) if now.home != queue.home => self.move_queue(now),
                Some(now) if now != &queue => self.reconfigure(now),
                Some(_) => {}
            }
            if queue.successor.is_none() && after.successor_of(queue.id).is_some() {
                self.notify_consumers(queue.id);
            }
        }
        for queue in after.all_queues() {
            if before.queue_by_id(queue.id).is_none() {
                self.create_queue(&queue);
            }
        }
        let vhosts: BTreeSet<_> = after.vhosts().into_iter().collect();
        for vhost in before.vhosts().iter().filter(|vhost| !vhosts.contains(*vhost)) {
            self.shared.connection_registry.close_vhost_connections(vhost);
        }
        for user in before.users().iter().filter(|user| after.user(&user.name).is_none()) {
            self.shared.connection_registry.close_user_connections(&user.name);
        }
        // Policies may have changed, so queues of this node may need a migration.
        self.cluster.policies_changed.notify_one();
    }
}

impl GroupUpdates {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sends the changes to the groups, then announces the metadata index.
    pub(super) fn send(&mut self, cluster: &Cluster, index: u64) {
        let mut by_group = std::mem::take(&mut self.0);
        for (number, group) in (1..).zip(&cluster.groups) {
            // Groups without changes may still wait for the index.
            let (changed, deleted) = by_group.remove(&number).unwrap_or_default();
            group.push(GroupInput::Topology { changed, deleted });
        }
        cluster.set_metadata_index(index);
        cluster.queue_server.push(QueueServerInput::MetadataApplied);
    }
}
