//! Selects the shovels that run on this node. Every node decides for itself, from the same replicated metadata.
//!
//! A shovel runs where its source queue is, or else its destination queue. If neither is on an available node of
//! this cluster, a hash of its name selects the node.

use std::collections::BTreeSet;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use warren_broker::ids::{Home, NodeId};
use warren_broker::shovel::{DeleteAfter, Shovel};
use warren_broker::topology::{QueueEntry, Topology};
use warren_node::base::cluster::members::ClusterMembers;
use warren_node::base::shared::Shared;
use warren_node::base::statistics::queues::own_queue_stats;

use super::federation::LinkShovels;

/// Returns the shovels and links that this node should run now.
pub(super) async fn own_shovels(shared: &Shared, links: &LinkShovels) -> Vec<Arc<Shovel>> {
    let mut shovels: Vec<_> = shared.topology().shovels().chain(links.iter()).cloned().collect();
    let Some(cluster) = &shared.cluster else { return shovels };
    let members = cluster.members();
    let queue_of = |shovel: &Arc<Shovel>| followed_queue(shovel, &shared.topology(), &members);
    let is_replicated = |queue: &Arc<QueueEntry>| matches!(queue.home, Home::Group(_));
    let replicated: Vec<_> = shovels.iter().filter_map(queue_of).filter(is_replicated).collect();
    let led: BTreeSet<_> = own_queue_stats(&shared.queues, &shared.statistics, &replicated, false)
        .await
        .iter()
        .map(|queue| queue.id)
        .collect();
    shovels.retain(|shovel| match queue_of(shovel) {
        Some(queue) => queue.home == Home::Node(shared.queues.own_node()) || led.contains(&queue.id.0),
        None => hashed_node(shovel, &members) == Some(shared.queues.own_node()),
    });
    shovels
}

/// Returns the queue on whose node a shovel runs.
fn followed_queue(shovel: &Shovel, topology: &Topology, members: &ClusterMembers) -> Option<Arc<QueueEntry>> {
    let settings = shovel.settings();
    // Leaders change in normal operation, and a shovel that moves loses its exclusive queue and its count.
    let may_move = settings.source.queue.is_some() && settings.delete_after == DeleteAfter::Never;
    let names = [settings.source.local_queue(), settings.destination.local_queue()];
    let mut queues = names.into_iter().flatten().filter_map(|(vhost, name)| topology.queue(vhost, name));
    let found = queues.find(|queue| match queue.home {
        Home::Node(node) => members.is_up(node),
        Home::Group(_) => may_move,
    });
    found.cloned()
}

/// Rendezvous hashing: the failure of a node moves only the shovels of that node.
fn hashed_node(shovel: &Shovel, members: &ClusterMembers) -> Option<NodeId> {
    let score = |node: &NodeId| {
        let input = format!("{node} {} {}", shovel.vhost(), shovel.name());
        digest(&SHA256, input.as_bytes()).as_ref().first_chunk::<8>().copied()
    };
    members.nodes.keys().copied().filter(|node| members.is_up(*node)).max_by_key(score)
}
