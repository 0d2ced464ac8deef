//! Changes the members of the groups: nodes join with an empty disk, leave, and lose their disks forever.

use std::collections::BTreeSet;

use super::broker_node::{BrokerNode, NODES_MAX};
use super::cluster::SimulatedCluster;
use super::random::Random;
use crate::broker::ids::{GroupId, NodeId};
use crate::node::cluster::inputs::GroupControl;
use crate::replication::Members;

/// The expected members of all groups, and the schedule of changes.
pub(super) struct Membership {
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
    groups: GroupId,
    interval_us: u64,
    next_us: u64,
    faults_until_us: u64,
    /// Chances per step of a membership change and of a lost disk.
    changes_per_mille: u64,
    losses_per_mille: u64,
    random: Random,
    pub(super) change_count: u64,
    pub(super) lost_disk_count: u64,
}

impl Membership {
    pub(super) fn new(
        voters: Vec<NodeId>,
        groups: GroupId,
        faults_until_us: u64,
        mut random: Random,
    ) -> Self {
        Self {
            voters,
            learners: Vec::new(),
            groups,
            interval_us: random.skewed(50_000, 1_000_000),
            next_us: 1_000_000,
            faults_until_us,
            changes_per_mille: random.between(50, 400),
            losses_per_mille: random.between(0, 500),
            random,
            change_count: 0,
            lost_disk_count: 0,
        }
    }

    /// Changes members or loses a disk, and asks the leaders for outstanding membership changes.
    pub(super) fn step(&mut self, cluster: &mut SimulatedCluster<BrokerNode>) {
        if cluster.now_us < self.next_us {
            return;
        }
        self.next_us = cluster.now_us + self.random.skewed(self.interval_us / 2, self.interval_us * 2);
        if cluster.now_us < self.faults_until_us {
            if self.random.per_mille(self.changes_per_mille) {
                self.change_members(cluster);
            }
            if self.random.per_mille(self.losses_per_mille) {
                self.lose_disk(cluster);
            }
        }
        self.request_changes(cluster);
    }

    /// Asks the leaders for the expected members, as the planner does.
    fn request_changes(&self, cluster: &mut SimulatedCluster<BrokerNode>) {
        for node in cluster.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(process) = cluster.process(node) else { continue };
            for group in 1..=self.groups {
                let members = process.members(group);
                if process.is_leader(group) && !self.matches(&members) {
                    let change = members.change_to(&self.voters, &self.learners);
                    let (reply, _) = tokio::sync::oneshot::channel();
                    process.control(group, GroupControl::SetMembers(change, reply));
                }
            }
            cluster.wake(node);
        }
    }

    fn matches(&self, members: &Members) -> bool {
        members.voters == self.voters && members.learners == self.learners && !members.is_changing
    }

    /// Picks new members from the existing nodes, or adds a node.
    fn change_members(&mut self, cluster: &mut SimulatedCluster<BrokerNode>) {
        self.change_count += 1;
        if self.random.per_mille(400)
            && let Some(new) = add_node(cluster)
        {
            if self.random.per_mille(700) { self.voters.push(new) } else { self.learners.push(new) }
        } else {
            let mut nodes = remaining_nodes(cluster);
            self.random.shuffle(&mut nodes);
            let voters = 1 + self.random.index(nodes.len());
            self.learners = nodes.split_off(voters);
            self.learners.truncate(self.random.index(3));
            self.voters = nodes;
        }
        self.trace_members(cluster);
    }

    /// Removes a node with its disk, if the groups can tolerate that, and adds a new one if possible.
    fn lose_disk(&mut self, cluster: &mut SimulatedCluster<BrokerNode>) {
        let nodes = remaining_nodes(cluster);
        let Some(lost) = self.random.pick(&nodes).filter(|lost| self.may_lose(cluster, &nodes, *lost)) else {
            return;
        };
        cluster.trace(|| format!("{lost} loses its disk"));
        cluster.crash(lost, true);
        if let Some(node) = cluster.nodes.get_mut(&lost) {
            node.is_lost = true;
        }
        self.lost_disk_count += 1;
        self.voters.retain(|node| *node != lost);
        self.learners.retain(|node| *node != lost);
        if let Some(new) = add_node(cluster) {
            self.voters.push(new);
        } else if self.voters.is_empty() {
            self.voters = remaining_nodes(cluster);
            self.learners.clear();
        }
        self.trace_members(cluster);
    }

    /// Returns whether the groups survive the loss of a node: no members are changing, none are lost, and a
    /// majority remains. Otherwise nothing is guaranteed: once a change from three to two members is
    /// proposed, both remaining ones are needed.
    fn may_lose(&self, cluster: &mut SimulatedCluster<BrokerNode>, nodes: &[NodeId], lost: NodeId) -> bool {
        (1..=self.groups).all(|group| {
            let mut known = Vec::new();
            for node in nodes {
                match cluster.process(*node) {
                    Some(process) if !process.is_changing(group) => known.push(process.members(group)),
                    Some(_) | None => return false,
                }
            }
            let Some(latest) = known.iter().max_by_key(|members| members.version) else { return false };
            let are_present = latest.voters.iter().all(|voter| nodes.contains(voter));
            are_present && (!latest.voters.contains(&lost) || latest.voters.len() >= 3)
        })
    }

    fn trace_members(&mut self, cluster: &SimulatedCluster<BrokerNode>) {
        self.voters.sort_unstable();
        self.learners.sort_unstable();
        let (voters, learners) = (&self.voters, &self.learners);
        cluster.trace(|| format!("expected: voters {voters:?}, learners {learners:?}"));
    }

    /// Returns the groups whose members are not as expected at the end of the run.
    pub(super) fn problems(&self, cluster: &mut SimulatedCluster<BrokerNode>) -> Vec<String> {
        let mut problems = Vec::new();
        for group in 1..=self.groups {
            let mut known = Vec::new();
            for node in remaining_nodes(cluster) {
                known.extend(cluster.process(node).map(|process| (node, process.members(group))));
            }
            let expected: BTreeSet<_> = self.voters.iter().chain(&self.learners).collect();
            if known.iter().any(|(node, members)| expected.contains(node) && !self.matches(members)) {
                let (voters, learners) = (&self.voters, &self.learners);
                problems.push(format!(
                    "group {group}: expected voters {voters:?} and learners {learners:?}, found {known:?}"
                ));
            }
        }
        problems
    }
}

fn remaining_nodes(cluster: &SimulatedCluster<BrokerNode>) -> Vec<NodeId> {
    cluster.nodes.iter().filter(|(_, node)| !node.is_lost).map(|(number, _)| *number).collect()
}

/// Adds a node with an empty disk. Returns `None` if there are no node IDs left.
fn add_node(cluster: &mut SimulatedCluster<BrokerNode>) -> Option<NodeId> {
    let next = cluster.nodes.keys().max()? + 1;
    (next < NODES_MAX).then(|| cluster.add_node(next))?;
    Some(next)
}
