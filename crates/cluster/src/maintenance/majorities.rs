//! Finds the groups without a majority, so that new queues avoid them.
//!
//! The members of a group are not part of the metadata, and all nodes must place a queue in the same way. So the node that
//! receives a declaration adds these groups to it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use warren_broker::ids::{GroupId, METADATA_GROUP, NodeId};
use warren_platform::sync::lock;

use crate::handle::Cluster;
use crate::manager::admin_requests::{AdminRequest, AdminResponse};
use crate::manager::cluster_status::GroupOverview;

/// A group has three replicas or more, so it survives the loss of one node.
const ABSENT_NODES_MIN: usize = 2;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut changes = cluster.state.changes();
    let is_absent = |node: NodeId| node != cluster.own_node() && !cluster.peers.is_up(node);
    loop {
        changes.mark_unchanged();
        if cluster.state.members().nodes.keys().filter(|node| is_absent(**node)).count() < ABSENT_NODES_MIN {
            lock(&cluster.groups_without_majority).clear();
            if changes.changed().await.is_err() {
                return;
            }
        } else {
            // A busy manager may refuse the request. The last result then stays until the next check.
            if let Some(AdminResponse::Status(status)) =
                cluster.ask_manager(&AdminRequest::Status { queues: false }).await
            {
                *lock(&cluster.groups_without_majority) = without_majority(&status.groups, is_absent);
            }
            // Elections on other nodes are not among the changes.
            let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
        }
    }
}

/// Only a leader reports the members, so a group without one counts too.
fn without_majority(groups: &[GroupOverview], is_absent: impl Fn(NodeId) -> bool) -> Vec<GroupId> {
    let lacks_majority = |group: &&GroupOverview| {
        let voters = group.members.iter().filter(|member| member.is_voter);
        2 * voters.clone().filter(|voter| is_absent(voter.node)).count() >= voters.count()
    };
    groups.iter().filter(lacks_majority).map(|it| it.group).filter(|group| *group != METADATA_GROUP).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::cluster_status::GroupMember;

    #[test]
    fn a_leader_that_has_not_noticed_the_loss_of_its_majority_does_not_count() {
        let voter = |node: &NodeId| GroupMember { node: *node, is_voter: true, ..GroupMember::default() };
        let group = |(group, voters): (GroupId, &[NodeId])| GroupOverview {
            group,
            members: voters.iter().map(voter).collect(),
            ..GroupOverview::default()
        };
        let voters: [&[NodeId]; 5] = [&[], &[1, 2, 4], &[1, 4, 5], &[], &[1, 2, 3, 4, 5]];
        let groups: Vec<_> = (0..).zip(voters).map(group).collect();
        assert_eq!(without_majority(&groups, |node| node >= 4), [2, 3]);
    }
}
