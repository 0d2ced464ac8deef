//! Publishes the state of this node in the list of members: its placement, and whether its disk is slow.
//!
//! A leader confirms nothing before its own disk has it, so a slow disk delays the clients of all nodes. The planner
//! therefore moves all leaders away from a node that is marked as slow. A disk is only slow in comparison: if all
//! are equally slow, moving leaders would gain nothing, and each move would interrupt a group.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use warren_node::base::cluster::placement::{Capacity, staying};

use super::{Environment, Manager};
use crate::metadata_command::MetadataCommand;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A disk is faster than another one if its delay is shorter by this factor.
const FASTER_FACTOR: u64 = 4;
/// Number of syncs that a disk needs for a new value of [`Environment::disk_delay_ms`].
const MEASURED_SYNCS: usize = 2;

impl<E: Environment> Manager<E> {
    /// Runs until dropped. Failed proposals are repeated in the next round.
    pub(super) async fn publish_own_state(self: &Arc<Self>) {
        let (environment, node) = (&self.local.environment, self.local.own.node);
        let mut was_limited_by_zones = false;
        loop {
            let has_metadata = environment.next_node() != 0;
            let members = environment.members();
            if let Some(own) = members.get(&node).filter(|_| has_metadata) {
                // The earlier release, to which the operator can still return, would take 0 replicas literally.
                if own.placement != self.options.placement && environment.versions().conversion.is_none() {
                    let placement = self.options.placement.clone();
                    let _ = environment.propose(MetadataCommand::SetPlacement { node, placement }).await;
                }
                self.check_disk(own.has_slow_disk).await;
            }
            let capacity = Capacity::of(staying(&members));
            if capacity.is_limited_by_zones() && !was_limited_by_zones {
                tracing::warn!(
                    replicas = capacity.replicas(0),
                    "queues have fewer replicas than cluster.replicas, because with more replicas, losing \
                     the largest zone would cost them their majority; add nodes to the other zones"
                );
            }
            was_limited_by_zones = capacity.is_limited_by_zones();
            sleep(environment.until_next(CHECK_INTERVAL)).await;
        }
    }

    /// Marks this node's disk as slow, or removes the mark.
    ///
    /// An idle disk has no delay, however slow it is. So a busy node would look slower than its idle peers, and a
    /// slow node would look repaired once it has lost its leaders. A node that seems slow therefore first repeats its
    /// present mark, which every node has to write and sync, and then compares again.
    async fn check_disk(self: &Arc<Self>, is_marked: bool) {
        let mut is_slow = self.seems_slow(is_marked).await;
        if is_slow {
            for _ in 0..MEASURED_SYNCS {
                if !self.mark_disk(is_marked).await {
                    return;
                }
            }
            is_slow = self.seems_slow(is_marked).await;
        }
        if is_slow == is_marked || !self.mark_disk(is_slow).await {
            return;
        }
        if is_slow {
            tracing::warn!(
                delay_ms = self.local.environment.disk_delay_ms(),
                "the disk of this node is much slower than those of the other nodes: transferring \
                 leadership to them. Check for other processes that use the disk, or replace it"
            );
        } else {
            tracing::info!(
                "the disk of this node is no longer slower than those of the other nodes: the node can lead \
                 Raft groups again"
            );
        }
        self.wake();
    }

    /// Compares this node's disk with the others. It takes a majority of faster nodes to set the mark, because only
    /// they can confirm without this one. One is enough to keep it, so that the restart of another node does not
    /// bring the leaders back.
    async fn seems_slow(self: &Arc<Self>, is_marked: bool) -> bool {
        let delay_ms = self.local.environment.disk_delay_ms();
        if delay_ms < self.options.slow_disk_ms {
            return false;
        }
        let reports = self.reports().await;
        let others = reports.values().filter(|report| report.node != self.local.own.node);
        let faster = others.filter(|report| report.disk_delay_ms <= delay_ms / FASTER_FACTOR).count();
        faster > if is_marked { 0 } else { self.local.environment.members().len() / 2 }
    }

    /// Returns whether the cluster has stored the mark.
    async fn mark_disk(&self, is_slow: bool) -> bool {
        let command = MetadataCommand::SetSlowDisk { node: self.local.own.node, is_slow };
        self.local.environment.propose(command).await.is_ok()
    }
}
