//! Status of the cluster for operators and the HTTP API.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_broker::ids::{GroupId, METADATA_GROUP, NodeId};
use warren_node::base::cluster::placement::Zones;

use crate::inputs::GroupStatus;
use crate::manager::planner::METADATA_VOTERS_MAX;
use crate::upgrade::NodeVersions;

/// Status of the cluster as collected by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ClusterStatus {
    /// Cluster ID in hexadecimal; empty for a node without a cluster.
    pub cluster: String,
    /// The node that collected the status.
    pub reporting_node: NodeId,
    /// Expected number of replicas per group, given the nodes and their zones. Queues may ask for more.
    pub replicas: u16,
    /// Replicas have yet to move, for instance to a new node.
    #[serde(default)]
    pub is_moving_replicas: bool,
    pub nodes: Vec<NodeStatus>,
    /// Group 0 is the metadata group; the others hold replicated queues.
    pub groups: Vec<GroupOverview>,
    /// Replicated queues, if requested.
    pub queues: Vec<QueueOverview>,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct NodeStatus {
    pub node: NodeId,
    pub name: String,
    /// Address for other nodes.
    pub address: String,
    /// Address for clients.
    pub client_address: String,
    /// Whether the node responded.
    pub is_up: bool,
    /// Version of Warren; empty if the node is down.
    pub version: String,
    /// Only valid if the node is up.
    #[serde(default)]
    pub cluster_versions: NodeVersions,
    /// Number of groups that the node leads.
    pub leaders: u64,
    /// Number of groups that the node has a replica of.
    pub replicas: u64,
    /// The node is handing over its groups and takes no others.
    pub is_draining: bool,
    /// The node is giving up its replicas and will then be removed.
    pub is_leaving: bool,
    /// The zone, if the node has one.
    #[serde(default)]
    pub zone: Option<String>,
    /// The node's disk is much slower than those of the others, so it leads no group.
    #[serde(default)]
    pub has_slow_disk: bool,
    /// Recent delay of the node's writes and syncs in milliseconds; 0 if its disk is fast or idle.
    #[serde(default)]
    pub disk_delay_ms: u64,
    /// The name of a node that should be a member according to this node, or the reverse, but belongs to another cluster.
    #[serde(default)]
    pub foreign_peer: Option<String>,
}

/// A Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct GroupOverview {
    pub group: GroupId,
    /// The node that leads the group; 0 if unknown.
    pub leader: NodeId,
    pub term: u64,
    /// Index of the last committed entry.
    pub commit_index: u64,
    /// Number of queues in the group.
    pub queues: u64,
    pub members: Vec<GroupMember>,
    /// Log index of the entry that set these members; 0 during a change.
    #[serde(default)]
    pub members_version: u64,
    /// The most replicas that one of its queues asks for; 0 if none does.
    #[serde(default)]
    pub requested_replicas: usize,
}

/// A member of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct GroupMember {
    pub node: NodeId,
    /// Whether the node votes. New members become voters when they have caught up.
    pub is_voter: bool,
    /// Whether the node has all entries except those being sent.
    pub is_in_sync: bool,
    /// Number of missing entries.
    pub lag_entries: u64,
    /// Size of the missing entries.
    pub lag_bytes: u64,
    /// The node is too far behind for the log and receives a snapshot.
    pub is_receiving_snapshot: bool,
}

/// A replicated queue. Leader, members and lag are those of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct QueueOverview {
    pub vhost: String,
    pub name: String,
    /// The group that holds the queue.
    pub group: GroupId,
}

/// Status that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct NodeReport {
    pub node: NodeId,
    pub version: String,
    pub cluster_versions: NodeVersions,
    pub is_draining: bool,
    pub groups: Vec<GroupOverview>,
    /// Whether the node knows that it is leaving.
    #[serde(default)]
    pub(crate) is_leaving: bool,
    /// Members that the node has a link to, including itself.
    #[serde(default)]
    pub(crate) reachable_nodes: BTreeSet<NodeId>,
    /// The node leads no group because other nodes have better connectivity.
    #[serde(default)]
    pub(crate) yields_leadership: bool,
    /// Recent delay of the node's writes and syncs in milliseconds.
    #[serde(default)]
    pub disk_delay_ms: u64,
    /// See [`NodeStatus::foreign_peer`].
    #[serde(default)]
    pub foreign_peer: Option<String>,
    /// The node may lack declarations, for instance because it has just restarted.
    #[serde(default)]
    pub(crate) is_behind: bool,
}

impl ClusterStatus {
    /// Returns whether every group has a leader, and as many voters as the nodes allow.
    pub(crate) fn has_replicas(&self) -> bool {
        self.groups.iter().all(|group| {
            let voters = group.members.iter().filter(|member| member.is_voter).count();
            group.has_leader() && group.has_stable_members() && voters >= self.voters_min(group)
        })
    }

    fn voters_min(&self, group: &GroupOverview) -> usize {
        let replicas = usize::from(self.replicas);
        if group.group == METADATA_GROUP { replicas.min(METADATA_VOTERS_MAX) } else { replicas }
    }

    /// Returns whether all nodes are up without a slow disk, and every group has a leader and
    /// all its replicas in sync and spread over the zones.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let staying = || self.nodes.iter().filter(|node| !node.is_leaving);
        let zones = Zones::of(staying().map(|node| node.zone.as_deref()));
        let is_complete = |group: &GroupOverview| {
            let voters: Vec<_> =
                group.members.iter().filter(|member| member.is_voter).map(|member| member.node).collect();
            let has_copies = if group.group == METADATA_GROUP {
                voters.len() >= self.voters_min(group)
            } else {
                let expected = zones.group_size(group.requested_replicas).max(self.voters_min(group));
                voters.len() >= expected && voters.len() == group.members.len()
            };
            let voting = staying().filter(|node| voters.contains(&node.node));
            let in_one_zone = Zones::of(voting.map(|node| node.zone.as_deref())).largest();
            group.has_leader()
                && has_copies
                && in_one_zone <= zones.voters_per_zone_max(voters.len())
                && group.members.iter().all(|member| member.is_in_sync)
        };
        let is_well = |node: &NodeStatus| node.is_up && !node.has_slow_disk;
        self.nodes.iter().all(is_well) && self.groups.iter().all(is_complete)
    }
}

impl GroupOverview {
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.leader != 0
    }

    /// Returns whether the members are known and no change is in progress.
    pub(crate) fn has_stable_members(&self) -> bool {
        self.members_version != 0
    }

    /// Returns the members that are in sync.
    pub fn in_sync(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().filter(|member| member.is_in_sync).map(|member| member.node)
    }

    /// Returns the largest lag of a member: entries and bytes.
    #[must_use]
    pub fn lag(&self) -> (u64, u64) {
        let lags = self.members.iter().map(|member| (member.lag_entries, member.lag_bytes));
        lags.max().unwrap_or_default()
    }
}

impl From<&GroupStatus> for GroupOverview {
    fn from(status: &GroupStatus) -> Self {
        Self {
            group: status.group,
            leader: status.leader.unwrap_or(0),
            term: status.term,
            commit_index: status.commit_index,
            queues: status.queues,
            members: status.members.clone(),
            members_version: status.members_version,
            requested_replicas: 0,
        }
    }
}

/// Merges the reports of all nodes and uses the leader's view of each group. A group whose leader did not
/// respond has only its number.
pub(crate) fn merge_groups<'a>(
    count: u16,
    reports: impl Iterator<Item = &'a NodeReport>,
) -> Vec<GroupOverview> {
    let unknown = |group| GroupOverview { group, ..GroupOverview::default() };
    let mut groups: BTreeMap<GroupId, GroupOverview> =
        (0..=count).map(|group| (group, unknown(group))).collect();
    for report in reports {
        // Two nodes may claim leadership; the higher term is right.
        for seen in report.groups.iter().filter(|seen| seen.leader == report.node) {
            let best = groups.entry(seen.group).or_insert_with(|| unknown(seen.group));
            if !best.has_leader() || best.term < seen.term {
                *best = seen.clone();
            }
        }
    }
    groups.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: NodeId, groups: &[(GroupId, NodeId, u64)]) -> NodeReport {
        let overview = |(group, leader, term): &(GroupId, NodeId, u64)| GroupOverview {
            group: *group,
            leader: *leader,
            term: *term,
            ..GroupOverview::default()
        };
        NodeReport { node, groups: groups.iter().map(overview).collect(), ..NodeReport::default() }
    }

    #[test]
    fn a_group_is_reported_by_its_newest_leader() {
        let reports =
            [report(1, &[(0, 1, 3), (1, 2, 5), (2, 1, 4)]), report(2, &[(0, 1, 3), (1, 2, 5), (2, 2, 6)])];
        let groups = merge_groups(3, reports.iter());
        let leaders: Vec<_> = groups.iter().map(|group| (group.group, group.leader, group.term)).collect();
        assert_eq!(leaders, [(0, 1, 3), (1, 2, 5), (2, 2, 6), (3, 0, 0)]);
    }

    #[test]
    fn a_cluster_is_complete_when_all_nodes_and_replicas_are_available() {
        let member = |node| GroupMember { node, is_voter: true, is_in_sync: true, ..GroupMember::default() };
        let group = |group| GroupOverview {
            group,
            leader: 1,
            members: (1..=3).map(member).collect(),
            ..GroupOverview::default()
        };
        let node = |node| NodeStatus { node, is_up: true, ..NodeStatus::default() };
        let whole = ClusterStatus {
            replicas: 3,
            nodes: (1..=3).map(node).collect(),
            groups: vec![group(0), group(1)],
            ..ClusterStatus::default()
        };
        assert!(whole.is_complete());
        let defects: [fn(&mut ClusterStatus); 7] = [
            |status| status.nodes[2].has_slow_disk = true,
            |status| {
                status.nodes.push(NodeStatus { node: 4, is_up: true, ..NodeStatus::default() });
                for (node, zone) in status.nodes.iter_mut().zip(["a", "a", "b", "c"]) {
                    node.zone = Some(zone.to_owned());
                }
            },
            |status| status.nodes[2].is_up = false,
            |status| status.groups[1].leader = 0,
            |status| status.groups[1].members[2].is_in_sync = false,
            |status| status.groups[1].members[2].is_voter = false,
            |status| {
                status.groups[0].members.pop();
            },
        ];
        for defect in defects {
            let mut status = whole.clone();
            defect(&mut status);
            assert!(!status.is_complete(), "{status:?}");
        }
    }

    #[test]
    fn the_lag_of_a_group_is_that_of_its_slowest_member() {
        let member =
            |lag_entries, lag_bytes| GroupMember { lag_entries, lag_bytes, ..GroupMember::default() };
        let group = GroupOverview {
            members: vec![member(0, 0), member(9, 100), member(3, 4)],
            ..GroupOverview::default()
        };
        assert_eq!(group.lag(), (9, 100));
    }
}
