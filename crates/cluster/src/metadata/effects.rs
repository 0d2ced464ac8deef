//! Effects of metadata changes on the queues and connections of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_broker::ids::{GroupId, Home, QueueId};
use warren_broker::role::QueueRole;
use warren_broker::topology::{Outcome, QueueEntry, Topology};
use warren_broker::versions::FIRST;
use warren_node::base::inputs::{ClientInput, ShardInput};
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::requests::{DeleteCondition, QueueRequest, ReplyTo};
use warren_node::base::shared::Shared;
use warren_platform::sometimes;

use crate::handle::Cluster;
use crate::handle::QueueServerInput;
use crate::inputs::GroupInput;

/// Notifies the shards, groups and clients of this node.
pub(super) struct Effects {
    shared: Arc<Shared>,
    cluster: Option<Arc<Cluster>>,
    /// Unsent changes for each group: created or reconfigured queues, and deleted ones.
    group_updates: BTreeMap<GroupId, (Vec<Arc<QueueEntry>>, Vec<QueueId>)>,
    /// Unsent inputs with the numbers of their local shards. Announcements must arrive before any message that was routed
    /// with the next topology. Deletions may follow, so clients do not wait for the thousands of a deleted vhost.
    announcements: Vec<(u16, ShardInput)>,
    deletions: Vec<(u16, ShardInput)>,
    /// The unsent changes end cluster version 1.
    is_converted: bool,
}

impl Effects {
    pub(super) fn new(shared: Arc<Shared>, cluster: Option<Arc<Cluster>>) -> Self {
        Self {
            shared,
            cluster,
            group_updates: BTreeMap::new(),
            announcements: Vec::new(),
            deletions: Vec::new(),
            is_converted: false,
        }
    }

    /// Runs the effects of commands that were applied to `topology`, and publishes it. In a cluster, `metadata_index` is
    /// the Raft index of their entry. `by_policies` are the queues that policies have changed; they are added to
    /// the outcomes.
    pub(super) fn run(
        &mut self,
        topology: Topology,
        outcomes: &mut [&mut Outcome],
        by_policies: &[Arc<QueueEntry>],
        metadata_index: Option<u64>,
    ) {
        outcomes.iter().for_each(|outcome| self.change_queues(outcome));
        self.publish(topology, metadata_index);

        for outcome in outcomes.iter() {
            self.close_connections(outcome);
            self.update_quotas(outcome);
        }
        if outcomes.iter().any(|outcome| outcome.affects_policies) {
            by_policies.iter().for_each(|queue| self.reconfigure(queue));
            send(&self.shared.queues, &mut self.announcements);
            for outcome in outcomes.iter_mut().filter(|outcome| outcome.affects_policies) {
                outcome.changed_queues.extend_from_slice(by_policies);
            }
            if let Some(index) = metadata_index {
                self.notify_groups(index);
            }
        }
    }

    /// Publishes a topology, and sends the unsent inputs.
    fn publish(&mut self, topology: Topology, metadata_index: Option<u64>) {
        let shared = Arc::clone(&self.shared);
        // The last reference frees the deleted objects, and it should not be one in the task of a client.
        let previous = shared.topology();
        self.is_converted = previous.cluster_version() == FIRST && topology.cluster_version() > FIRST;
        shared.current_topology.publish(Arc::new(topology), || {
            send(&shared.queues, &mut self.announcements);
            // Publishes contain the metadata index that the group's leader must have applied.
            if let Some(index) = metadata_index {
                self.notify_groups(index);
            }
        });
        send(&shared.queues, &mut self.deletions);
        drop(previous);
    }

    /// Sends the changes to the groups, then announces the metadata index.
    pub(super) fn notify_groups(&mut self, index: u64) {
        let Some(cluster) = &self.cluster else { return };
        // Policies change queues after the index of their entry was announced.
        if index == cluster.metadata_index() && self.group_updates.is_empty() {
            return;
        }
        let is_converted = std::mem::take(&mut self.is_converted);
        let mut by_group = std::mem::take(&mut self.group_updates);
        for (number, group) in (1..).zip(&cluster.groups) {
            // Groups without changes may still wait for the index.
            let (changed, deleted) = by_group.remove(&number).unwrap_or_default();
            group.push(GroupInput::Topology { changed, deleted, index, is_converted });
        }
        cluster.set_metadata_index(index);
        cluster.queue_server.push(QueueServerInput::MetadataApplied);
    }

    /// A new limit applies before its request is answered, and a new vhost does not inherit the charges of a deleted one.
    fn update_quotas(&self, outcome: &Outcome) {
        let accounts = &self.shared.resources.storage;
        for queue in outcome.deleted_queues.iter().filter(|it| it.role == QueueRole::AtLeastOnce) {
            accounts.of(&queue.vhost).clear_waiting();
        }
        if outcome.affects_vhost_settings {
            accounts.set_limits(&self.shared.topology());
        }
    }

    fn close_connections(&self, outcome: &Outcome) {
        let registry = &self.shared.connections.registry;
        outcome.deleted_vhost.iter().for_each(|vhost| registry.close_vhost_connections(vhost));
        outcome.deleted_user.iter().for_each(|user| registry.close_user_connections(user));
        for connection in &outcome.fenced_connections {
            if let Some(link) = self.shared.connections.links.get(connection) {
                link.mailbox.push(ClientInput::ClaimChanged);
            }
        }
    }

    fn create_queue(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.announcements.push((queue.shard, ShardInput::Create(Arc::clone(queue))));
        } else {
            self.add_to_group(queue);
        }
    }

    fn change_queues(&mut self, outcome: &Outcome) {
        outcome.new_queues.iter().for_each(|queue| self.create_queue(queue));
        outcome.changed_queues.iter().for_each(|queue| self.reconfigure(queue));
        outcome.deleted_queues.iter().for_each(|queue| self.delete_queue(queue));
    }

    fn reconfigure(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.announcements.push((queue.shard, ShardInput::Reconfigure(vec![Arc::clone(queue)])));
        } else {
            self.add_to_group(queue);
        }
    }

    fn delete_queue(&mut self, queue: &QueueEntry) {
        sometimes!("a deleted queue still has its messages");
        if self.is_local(queue.home) {
            let request = QueueRequest::Delete(DeleteCondition::default());
            self.deletions.push((queue.shard, ShardInput::Request(queue.id, request, ReplyTo::None)));
        } else if let Home::Group(group) = queue.home {
            self.group_updates.entry(group).or_default().1.push(queue.id);
        }
    }

    fn add_to_group(&mut self, queue: &Arc<QueueEntry>) {
        if let Home::Group(group) = queue.home {
            self.group_updates.entry(group).or_default().0.push(Arc::clone(queue));
        }
    }

    fn is_local(&self, home: Home) -> bool {
        home == Home::Node(self.shared.queues.layout().node)
    }

    /// Publishes the topology of a snapshot with this Raft index, and applies its differences to the current one.
    pub(super) fn replace_topology(&mut self, mut after: Topology, metadata_index: u64) {
        let before = self.shared.topology();
        after.supersede(&before);
        for queue in before.all_queues() {
            match after.queue_by_id(queue.id) {
                None => self.delete_queue(&queue),
                // Only a conversion changes the home of a queue, which has left its shard by then. Otherwise this node
                // has diverged, and given the same ID to another queue.
                Some(now) if now.home != queue.home => {
                    self.delete_queue(&queue);
                    self.create_queue(now);
                }
                Some(now) if now != &queue => self.reconfigure(now),
                Some(_) => {}
            }
        }
        for queue in after.all_queues() {
            if before.queue_by_id(queue.id).is_none() {
                self.create_queue(&queue);
            }
        }
        self.publish(after.clone(), Some(metadata_index));
        let vhosts: BTreeSet<_> = after.vhosts().into_iter().collect();
        for vhost in before.vhosts().iter().filter(|vhost| !vhosts.contains(*vhost)) {
            self.shared.connections.registry.close_vhost_connections(vhost);
        }
        for user in before.users().iter().filter(|user| after.user(&user.name).is_none()) {
            self.shared.connections.registry.close_user_connections(&user.name);
        }
        self.shared.connections.notify_all(|| ClientInput::ClaimChanged);
    }
}

fn send(queues: &QueueMailboxes, inputs: &mut Vec<(u16, ShardInput)>) {
    // Not `drain`, which would keep the memory of the longest list.
    std::mem::take(inputs)
        .into_iter()
        .for_each(|(shard, input)| queues.all()[usize::from(shard)].push(input));
}
