//! Effects of metadata changes on the queues and connections of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, RwLockWriteGuard};

use warren_core::broker::ids::{GroupId, Home, QueueId};
use warren_core::broker::topology::{HistoryReplay, Outcome, QueueEntry, Topology};
use warren_machine::sometimes;

use crate::base::inputs::{ClientInput, ShardInput};
use crate::base::requests::{DeleteCondition, PendingResponse, QueueRequest, ReplyTo};
use crate::base::shared::Shared;
use crate::cluster::handle::Cluster;
use crate::cluster::handle::QueueServerInput;
use crate::cluster::inputs::GroupInput;

/// Limits the delay of a declaration if the store cannot be read.
pub(super) const HISTORY_REPLAY_TIMEOUT_MS: u64 = 5_000;

/// Notifies the shards, groups and clients of this node.
pub(super) struct Effects {
    shared: Arc<Shared>,
    cluster: Option<Arc<Cluster>>,
    /// Unsent changes for each group: created or reconfigured queues, and deleted ones.
    group_updates: BTreeMap<GroupId, (Vec<Arc<QueueEntry>>, Vec<QueueId>)>,
}

impl Effects {
    pub(super) fn new(shared: Arc<Shared>, cluster: Option<Arc<Cluster>>) -> Self {
        Self { shared, cluster, group_updates: BTreeMap::new() }
    }

    /// Runs the effects of commands that were applied to `topology`, and unlocks it. In a cluster, `metadata_index` is
    /// the Raft index of their entry. `by_policies` are the queues that policies have changed; they are added to
    /// the outcomes.
    ///
    /// Returns one response for each outcome with a history replay, in their order. The reply to the command must wait
    /// for it, up to [`HISTORY_REPLAY_TIMEOUT_MS`].
    pub(super) fn run(
        &mut self,
        topology: RwLockWriteGuard<'_, Topology>,
        outcomes: &mut [&mut Outcome],
        by_policies: &[Arc<QueueEntry>],
        metadata_index: Option<u64>,
    ) -> Vec<PendingResponse> {
        // Before the unlock: messages for a queue that its shard does not know would be lost.
        for outcome in outcomes.iter() {
            self.change_queues(outcome);
        }
        // Also before the unlock: publishes contain the metadata index that the group's leader must have applied.
        if let Some(index) = metadata_index {
            self.notify_groups(index);
        }
        let replays = outcomes.iter().filter_map(|outcome| self.replay_history(outcome)).collect();
        self.shared.set_topology_version(topology.version());
        drop(topology);

        outcomes.iter().for_each(|outcome| self.close_connections(outcome));
        if outcomes.iter().any(|outcome| outcome.affects_policies) {
            by_policies.iter().for_each(|queue| self.reconfigure(queue));
            for outcome in outcomes.iter_mut().filter(|outcome| outcome.affects_policies) {
                outcome.changed_queues.extend_from_slice(by_policies);
            }
            if let Some(index) = metadata_index {
                self.notify_groups(index);
            }
            self.check_migrations();
        }
        replays
    }

    /// Sends the changes to the groups, then announces the metadata index.
    pub(super) fn notify_groups(&mut self, index: u64) {
        let Some(cluster) = &self.cluster else { return };
        // Policies change queues after the index of their entry was announced.
        if index == cluster.metadata_index() && self.group_updates.is_empty() {
            return;
        }
        let mut by_group = std::mem::take(&mut self.group_updates);
        for (number, group) in (1..).zip(&cluster.groups) {
            // Groups without changes may still wait for the index.
            let (changed, deleted) = by_group.remove(&number).unwrap_or_default();
            group.push(GroupInput::Topology { changed, deleted });
        }
        cluster.set_metadata_index(index);
        cluster.queue_server.push(QueueServerInput::MetadataApplied);
    }

    /// Sends the history of an exchange up to this point to a new binding.
    fn replay_history(&self, outcome: &Outcome) -> Option<PendingResponse> {
        let HistoryReplay { internal_queue, target } = outcome.history_replay.clone()?;
        Some(self.shared.request(internal_queue, QueueRequest::ReplayHistory { target, is_repeated: false }))
    }

    fn close_connections(&self, outcome: &Outcome) {
        let registry = &self.shared.connections.registry;
        outcome.deleted_vhost.iter().for_each(|vhost| registry.close_vhost_connections(vhost));
        outcome.deleted_user.iter().for_each(|user| registry.close_user_connections(user));
    }

    /// Starts a search for queues of this node that a policy wants to be replicated.
    fn check_migrations(&self) {
        self.cluster.iter().for_each(|cluster| cluster.policies_changed.notify_one());
    }

    fn create_queue(&mut self, queue: &Arc<QueueEntry>) {
        if self.is_local(queue.home) {
            self.shared.shard(queue.target()).push(ShardInput::Create(Arc::clone(queue)));
        } else {
            self.add_to_group(queue);
        }
    }

    fn change_queues(&mut self, outcome: &Outcome) {
        outcome.new_queues.iter().for_each(|queue| self.create_queue(queue));
        outcome.changed_queues.iter().for_each(|queue| self.reconfigure(queue));
        for (predecessor, _) in outcome.new_queues.iter().filter_map(|queue| queue.migration?.predecessor) {
            self.notify_consumers(predecessor);
        }
        outcome.deleted_queues.iter().for_each(|queue| self.delete_queue(queue.home, queue.id));
    }

    /// Moves this node's consumers to the successor of a migrated queue.
    fn notify_consumers(&self, queue: QueueId) {
        for client in &self.shared.connections.links {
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

    fn delete_queue(&mut self, home: Home, id: QueueId) {
        sometimes!("a deleted queue still has its messages");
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
            self.group_updates.entry(group).or_default().1.push(id);
        }
    }

    fn add_to_group(&mut self, queue: &Arc<QueueEntry>) {
        if let Home::Group(group) = queue.home {
            self.group_updates.entry(group).or_default().0.push(Arc::clone(queue));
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
                // Queues never change their home, but a diverged node may have given the same ID to another one.
                Some(now) if now.home != queue.home => {
                    self.delete_queue(queue.home, queue.id);
                    self.create_queue(now);
                }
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
            self.shared.connections.registry.close_vhost_connections(vhost);
        }
        for user in before.users().iter().filter(|user| after.user(&user.name).is_none()) {
            self.shared.connections.registry.close_user_connections(&user.name);
        }
        // Policies may have changed.
        self.check_migrations();
    }
}
