//! Chooses the nodes that a group should have as members. `members` plans the steps towards them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use warren_broker::ids::{GroupId, NodeId};
use warren_node::base::cluster::placement::Capacity;

use super::{ClusterView, GroupMembers, GroupOverview, METADATA_VOTERS_MAX, is_metadata_group};

/// Number of groups that each node has a replica of.
pub(super) type ReplicaCounts = BTreeMap<NodeId, usize>;

/// The claim of a node to vote in a group, from the strongest to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The node has the data, or was added in order to receive it.
    Member,
    /// The node follows the metadata group without a vote.
    Standby,
    /// The node is up, and would need all data.
    Outsider,
    /// The node went down before it became a voter.
    DownLearner,
}

/// Chooses members in one state of the cluster.
pub(super) struct Selection<'a> {
    view: &'a ClusterView,
    capacity: Capacity<'a>,
    /// Nodes that have been down for so long that their replicas are rebuilt elsewhere.
    absent: BTreeSet<NodeId>,
}

impl<'a> Selection<'a> {
    pub(super) fn new(view: &'a ClusterView, absent: BTreeSet<NodeId>) -> Self {
        let staying = view.nodes.iter().filter(|(node, _)| view.may_host_replicas(**node));
        Self { view, capacity: Capacity::of(staying.map(|(_, node)| &node.placement)), absent }
    }

    pub(super) fn is_absent(&self, node: NodeId) -> bool {
        self.absent.contains(&node)
    }

    /// Returns the members that a group should have. Only the metadata group keeps learners: all nodes replicate it,
    /// but only some vote.
    pub(super) fn target(
        &self,
        overview: &GroupOverview,
        now: &GroupMembers,
        load: &ReplicaCounts,
    ) -> GroupMembers {
        let group = overview.group;
        if !is_metadata_group(group) {
            let voters =
                self.choose_voters(group, now, load, self.capacity.replicas(overview.requested_replicas));
            return GroupMembers { voters, learners: BTreeSet::new() };
        }
        let size = self.capacity.zones().group_size(METADATA_VOTERS_MAX);
        let voters = self.choose_voters(group, now, &ReplicaCounts::new(), size);
        // A node leaves the metadata group last. Without new metadata, its replicas and its clients would stand still.
        let needed = now.all().into_iter().filter(|node| self.view.may_have_queues(*node));
        let learners = self.staying().chain(needed).filter(|node| !voters.contains(node)).collect();
        GroupMembers { voters, learners }
    }

    /// Chooses one voter after the other, each time the best of the remaining nodes.
    ///
    /// The limit for a zone comes before everything else. If all nodes of one of three zones stay away, their
    /// replicas are therefore not rebuilt: a second replica in another zone would give that zone a majority, and
    /// messages would be confirmed that no other zone has.
    fn choose_voters(
        &self,
        group: GroupId,
        now: &GroupMembers,
        load: &ReplicaCounts,
        size: usize,
    ) -> BTreeSet<NodeId> {
        let zone_limit = self.capacity.zones().voters_per_zone_max(size);
        let claims: Vec<_> =
            self.staying().filter_map(|node| Some((node, self.claim(group, now, node)?))).collect();
        let mut chosen = BTreeSet::new();
        for _ in 0..size {
            let rank = |(node, claim): &&(NodeId, Claim)| {
                let in_zone = chosen.iter().filter(|other| self.view.share_zone(*node, **other)).count();
                let load = load.get(node).copied().unwrap_or(0);
                // When loads are equal, prefer a new member over the voter that it replaces.
                let balance = (load, now.voters.contains(node), tie_breaker(group, *node));
                (
                    in_zone >= zone_limit,
                    self.is_absent(*node),
                    in_zone,
                    *claim,
                    !self.view.is_up(*node),
                    balance,
                )
            };
            let best = claims.iter().filter(|(node, _)| !chosen.contains(node)).min_by_key(rank);
            chosen.extend(best.map(|(node, _)| *node));
        }
        chosen
    }

    /// Returns `None` for a node that cannot become a voter now.
    fn claim(&self, group: GroupId, now: &GroupMembers, node: NodeId) -> Option<Claim> {
        if now.voters.contains(&node) {
            return Some(Claim::Member);
        }
        match (now.learners.contains(&node), self.view.is_up(node)) {
            (true, true) if is_metadata_group(group) => Some(Claim::Standby),
            (true, true) => Some(Claim::Member),
            (false, true) => Some(Claim::Outsider),
            (true, false) if !self.is_absent(node) => Some(Claim::DownLearner),
            (_, false) => None,
        }
    }

    fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.view.nodes.keys().copied().filter(|node| self.view.may_host_replicas(*node))
    }
}

/// Varies the order of nodes between groups, so that nodes with equal load get different groups.
fn tie_breaker(group: GroupId, node: NodeId) -> Reverse<u32> {
    Reverse(
        (u32::from(group).wrapping_mul(31) ^ u32::from(node).wrapping_mul(0x9e37)).wrapping_mul(0x9e37_79b1),
    )
}
