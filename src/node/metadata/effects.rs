//! Effects of metadata changes on the queues of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::broker::ids::{GroupId, Home, QueueId};
use crate::broker::topology::{Outcome, QueueEntry, Topology};
use crate::node::cluster::handle::{Cluster, QueueServerInput};
use crate::node::cluster::inputs::GroupInput;
use crate::node::inputs::{ClientInput, ShardInput};
use crate::node::queues::requests::{DeleteCondition, QueueRequest, ReplyTo};
use crate::node::shared::Shared;

/// Changes for each group: created or reconfigured queues, and deleted ones.
#[derive(Debug, Default)]
pub(super) struct GroupUpdates(BTreeMap<GroupId, (Vec<Arc<QueueEntry>>, Vec<QueueId>)>);

/// Notifies the shards of this node, and collects changes for groups.
pub(super) struct Effects<'a> {
    pub(super) shared: &'a Shared,
    pub(super) group_updates: &'a mut GroupUpdates,
}

impl Effects<'_> {
    fn create_queue(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.shared.shard(queue.target()).push(ShardInput::Create(Arc::clone(queue)));
        } else {
            self.add_to_group(queue);
        }
    }

    /// Applies the outcome of a command. Until then the topology must stay locked: messages for a queue that its
    /// shard does not know would be lost. `has_moved` says that a node was removed, so that changed queues have new homes.
    pub(super) fn apply(&mut self, outcome: &Outcome, has_moved: bool) {
        outcome.new_queues.iter().for_each(|queue| self.create_queue(queue));
        for queue in &outcome.changed_queues {
            // Successors have already received their messages.
            if has_moved && queue.migration.is_none() {
                self.move_queue(queue);
            } else {
                self.reconfigure(queue);
            }
        }
        for (predecessor, _) in outcome.new_queues.iter().filter_map(|queue| queue.migration?.predecessor) {
            self.notify_consumers(predecessor);
        }
        outcome.deleted_queues.iter().for_each(|queue| self.delete_queue(queue.home, queue.id));
    }

    /// Applies changed policies to queues and exchanges. Returns the queues with changed settings. Clients can
    /// publish and log in while the names are matched, because only the metadata task changes the topology.
    pub(super) fn apply_new_policies(&mut self) -> Vec<Arc<QueueEntry>> {
        let shared = self.shared;
        let updates = {
            let topology = shared.topology();
            if !topology.has_new_policies() {
                return Vec::new();
            }
            topology.match_policies()
        };
        let mut topology = shared.topology_mut();
        let changed = topology.apply_policies(updates);
        shared.set_topology_version(topology.version());
        drop(topology);
        changed.iter().for_each(|queue| self.reconfigure(queue));
        changed
    }

    /// Moves this node's consumers to the successor of a migrated queue.
    fn notify_consumers(&self, queue: QueueId) {
        for client in &self.shared.clients.links {
            client.mailbox.push(ClientInput::QueueMigrated(queue));
        }
    }

    fn reconfigure(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.shared.shard(queue.target()).push(ShardInput::Reconfigure(vec![Arc::clone(queue)]));
        } else {
            self.add_to_group(queue);
        }
    }

    /// Creates a queue at its new home and deletes it at the old one.
    fn move_queue(&mut self, queue: &Arc<QueueEntry>) {
        let (own_node, groups) = (Home::Node(self.shared.layout.node), 1..=self.shared.layout.groups);
        for before in std::iter::once(own_node).chain(groups.map(Home::Group)) {
            if before != queue.home {
                self.delete_queue(before, queue.id);
            }
        }
        self.create_queue(queue);
    }

    fn delete_queue(&mut self, home: Home, id: QueueId) {
        if self.is_local(home) {
            let shard = usize::from(self.shared.layout.mailbox_of(home, id));
            if let Some(shard) = self.shared.local_shards().get(shard) {
                shard.push(ShardInput::Request(
                    id,
                    QueueRequest::Delete(DeleteCondition::default()),
                    ReplyTo::None,
                ));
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
        home == Home::Node(self.shared.layout.node)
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
            self.shared.clients.registry.close_vhost_connections(vhost);
        }
        for user in before.users().iter().filter(|user| after.user(&user.name).is_none()) {
            self.shared.clients.registry.close_user_connections(&user.name);
        }
        // Policies may have changed, so queues of this node may need a migration.
        self.shared.cluster.iter().for_each(|cluster| cluster.policies_changed.notify_one());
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
