//! The environment of a manager in the simulated cluster.

use super::*;
use crate::metadata_command::{MetadataCommand, MetadataReply};

impl Environment for FakeEnvironment {
    fn members(&self) -> KnownNodes {
        self.state().members.clone()
    }

    fn next_node(&self) -> NodeId {
        self.state().next + 1
    }

    fn versions(&self) -> NodeVersions {
        let state = self.state();
        let newest = NEWEST + state.upgrades.get(&self.node).copied().unwrap_or(0);
        let conversion =
            state.on_earlier_release.map(|_| warren_node::base::conversion::ConversionStage::Waiting);
        NodeVersions { in_use: NEWEST + state.finalized_upgrades, newest, finalize_in_s: None, conversion }
    }

    async fn raise_version(&self, version: u16) -> Result<(), String> {
        self.state().finalized_upgrades = version - NEWEST;
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        0
    }

    /// Tests change the state directly, and report nothing.
    async fn next_change(&self) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    fn disk_delay_ms(&self) -> u64 {
        let state = self.state();
        state.sync_ms.get(&self.node).copied().filter(|_| !state.idle.contains(&self.node)).unwrap_or(0)
    }

    fn is_up_to_date(&self) -> bool {
        true
    }

    fn is_forming(&self) -> bool {
        !self.state().formed.contains(&self.node)
    }

    fn finish_forming(&self) {
        self.state().formed.insert(self.node);
    }

    fn is_linked(&self, node: NodeId) -> bool {
        let state = self.state();
        let link = (self.node.min(node), self.node.max(node));
        let is_up = state.members.contains_key(&node) && !state.down.contains(&node);
        is_up && !state.unlinked.contains(&node) && !state.cut_links.contains(&link)
    }

    fn is_responsive(&self, node: NodeId) -> bool {
        self.is_linked(node)
    }

    fn set_linked_nodes(&self, nodes: &KnownNodes) {
        self.state().linked = nodes.clone();
    }

    fn save_members(&self, _: Vec<KnownMember>) {}

    fn unreplicated_queues(&self, _: NodeId) -> Vec<String> {
        (0..self.state().unreplicated_queues).map(|number| format!("q{number}")).collect()
    }

    fn rescue_node(&self) {}

    fn groups_of_partitions(&self) -> Vec<Vec<GroupId>> {
        Vec::new()
    }

    fn requested_replicas(&self, _: GroupId) -> usize {
        0
    }

    fn replicated_queues(&self) -> Vec<QueueOverview> {
        vec![QueueOverview { vhost: "/".to_owned(), name: "q".to_owned(), group: 1 }]
    }

    async fn groups(&self) -> Vec<GroupStatus> {
        let state = self.state();
        let status = |(group, (leader, voters, learners)): (GroupId, &(NodeId, BTreeSet<_>, BTreeSet<_>))| {
            let member = |node: &NodeId, is_voter| GroupMember {
                node: *node,
                is_voter,
                is_in_sync: !state.down.contains(node),
                ..GroupMember::default()
            };
            let all = voters.iter().map(|node| member(node, true));
            let all = all.chain(learners.iter().map(|node| member(node, false)));
            let seen = all.filter(|member| *leader == self.node || member.node == self.node);
            GroupStatus {
                group,
                leader: Some(*leader).filter(|leader| *leader != 0),
                term: 5,
                last_index: 100,
                members: seen.collect(),
                members_version: 1,
                ..GroupStatus::default()
            }
        };
        (0..).zip(&state.groups).map(status).collect()
    }

    async fn set_members(&self, group: GroupId, change: MembersChange) -> bool {
        let mut state = self.state();
        let group = &mut state.groups[usize::from(group)];
        if group.0 != self.node {
            return false;
        }
        assert!(group.1.iter().all(|node| change.voters.contains(node) || change.leaving.contains(node)));
        (group.1, group.2) = (change.voters.into_iter().collect(), change.learners.into_iter().collect());
        true
    }

    async fn continue_alone(&self, group: GroupId) -> Option<bool> {
        let mut state = self.state();
        let state = state.groups.get_mut(usize::from(group))?;
        let has_data = state.1.contains(&self.node);
        *state = (self.node, BTreeSet::from([self.node]), BTreeSet::new());
        Some(has_data)
    }

    async fn drain_clients(&self, _: bool) {}

    fn transfer(&self, group: GroupId, to: NodeId) {
        let mut state = self.state();
        let group = &mut state.groups[usize::from(group)];
        if group.0 == self.node && group.1.contains(&to) {
            group.0 = to;
        }
    }

    #[expect(refining_impl_trait, reason = "recursive calls between managers need a named type")]
    fn ask(&self, node: NodeId, request: &AdminRequest) -> AnswerFuture {
        let (is_linked, manager) = {
            let mut state = self.state();
            if *request == AdminRequest::Removed {
                state.notified_of_removal.insert(node);
            }
            let link = (self.node.min(node), self.node.max(node));
            let is_linked = !state.down.contains(&node) && !state.cut_links.contains(&link);
            (is_linked, state.managers.get(&node).and_then(Weak::upgrade))
        };
        let request = request.clone();
        Box::pin(async move {
            match manager.filter(|_| is_linked) {
                Some(manager) => Ok(manager.answer(RequestSource::Node, request).await),
                None => Err("no link".to_owned()),
            }
        })
    }

    #[expect(refining_impl_trait, reason = "recursive calls between managers need a named type")]
    fn ask_address(&self, address: &str, request: &AdminRequest) -> AnswerFuture {
        let node: Option<NodeId> =
            address.strip_prefix("node").and_then(|rest| rest.split(':').next()?.parse().ok());
        let manager = {
            let state = self.state();
            let is_up = |node: &NodeId| !state.down.contains(node);
            node.filter(is_up).and_then(|node| state.managers.get(&node).and_then(Weak::upgrade))
        };
        let (request, address) = (request.clone(), address.to_owned());
        let is_incompatible = node.is_some() && node == self.state().on_earlier_release;
        Box::pin(async move {
            match manager {
                Some(manager) => Ok(manager.answer(RequestSource::External, request).await),
                // The text of release 0.1.0.
                None if is_incompatible => {
                    Err("rejected by the other node: incompatible protocol versions: 1 to 1 here".to_owned())
                }
                None => Err(format!("{address} is not there")),
            }
        })
    }

    async fn propose(&self, command: MetadataCommand) -> Result<MetadataReply, String> {
        let mut state = self.state();
        state.idle.clear();
        match command {
            MetadataCommand::AddMember { name, peer_address, client_address, placement, replaces } => {
                if let Some(replaced) = replaces {
                    state.members.remove(&replaced);
                }
                state.next += 1;
                let node = state.next;
                let member = MemberNode {
                    name,
                    peer_address,
                    client_address,
                    placement,
                    run: 1,
                    is_up: true,
                    ..MemberNode::default()
                };
                state.members.insert(node, member);
                return Ok(MetadataReply { node: Some(node), ..MetadataReply::default() });
            }
            MetadataCommand::SetAddresses { node, peer_address, client_address } => {
                let known = state.members.get_mut(&node).ok_or("no such node")?;
                (known.peer_address, known.client_address) = (peer_address, client_address);
            }
            MetadataCommand::SetLeaving { node, is_leaving } => {
                state.members.get_mut(&node).ok_or("no such node")?.is_leaving = is_leaving;
            }
            MetadataCommand::SetPlacement { node, placement } => {
                state.members.get_mut(&node).ok_or("no such node")?.placement = placement;
            }
            MetadataCommand::SetSlowDisk { node, is_slow } => {
                state.members.get_mut(&node).ok_or("no such node")?.has_slow_disk = is_slow;
                state.marked_slow.extend(is_slow.then_some(node));
            }
            MetadataCommand::RemoveMember { node } => drop(state.members.remove(&node)),
            other => panic!("{other:?}"),
        }
        Ok(MetadataReply::default())
    }

    async fn removed_from_cluster(&self, _: &Membership) {
        self.state().removed.insert(self.node);
    }

    async fn found_outdated_data(&self, _: &Membership) {
        panic!("no test uses outdated data");
    }

    async fn left_cluster(&self) {}
}
