//! Tests of the planner with a model of a cluster.

mod placement;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

const OPTIONS: PlanOptions = PlanOptions { rebuild_after_ms: None, transfers_per_second: 2, changes_max: 4 };
const REPLICAS: u16 = 3;
const ROUND_MS: u64 = 500;

/// A cluster that executes steps at once and whose new members are in sync after a few rounds.
struct Model {
    planner: Planner,
    now_ms: u64,
    nodes: BTreeMap<NodeId, NodeView>,
    next_node: NodeId,
    groups: Vec<Group>,
    transfers: Vec<(u64, GroupId)>,
    topics: Vec<Vec<GroupId>>,
}

#[derive(Clone)]
struct Group {
    leader: NodeId,
    members: GroupMembers,
    /// Remaining rounds until a learner is in sync.
    behind: BTreeMap<NodeId, u32>,
    requested_replicas: usize,
}

impl Model {
    /// Creates a cluster with one node and this number of groups besides the metadata group.
    fn new(groups: usize) -> Self {
        let first_node = GroupMembers { voters: BTreeSet::from([1]), learners: BTreeSet::new() };
        let group = Group { leader: 1, members: first_node, behind: BTreeMap::new(), requested_replicas: 0 };
        let mut model = Self {
            planner: Planner::new(OPTIONS),
            now_ms: 0,
            nodes: BTreeMap::new(),
            next_node: 1,
            groups: vec![group; groups + 1],
            transfers: Vec::new(),
            topics: Vec::new(),
        };
        model.join(1);
        model
    }

    fn of(nodes: NodeId, groups: usize) -> Self {
        let mut model = Self::new(groups);
        (2..=nodes).for_each(|node| model.join(node));
        model.settle();
        model
    }

    fn join(&mut self, node: NodeId) {
        let placement = Placement { zone: None, replicas: REPLICAS };
        self.nodes.insert(
            node,
            NodeView {
                name: format!("node{node}"),
                is_up: true,
                intent: NodeIntent::Active,
                placement,
                syncs_in_time: true,
                is_behind: false,
                is_less_connected: false,
            },
        );
        self.next_node = self.next_node.max(node + 1);
    }

    fn set_intent(&mut self, node: NodeId, intent: NodeIntent) {
        self.nodes.get_mut(&node).unwrap().intent = intent;
    }

    fn set_up(&mut self, node: NodeId, is_up: bool) {
        self.nodes.get_mut(&node).unwrap().is_up = is_up;
    }

    fn view(&self) -> ClusterView {
        let groups = (0..).zip(&self.groups).map(|(number, group)| self.status(number, group));
        let next_node = self.next_node;
        ClusterView {
            nodes: self.nodes.clone(),
            next_node,
            groups: groups.collect(),
            topics: self.topics.clone(),
        }
    }

    fn status(&self, number: GroupId, group: &Group) -> GroupOverview {
        if group.leader == 0 {
            return GroupOverview { group: number, ..GroupOverview::default() };
        }
        let member = |node: &NodeId, is_voter: bool| GroupMember {
            node: *node,
            is_voter,
            is_in_sync: self.is_up(*node) && !group.behind.contains_key(node),
            ..GroupMember::default()
        };
        let voters = group.members.voters.iter().map(|node| member(node, true));
        let members = voters.chain(group.members.learners.iter().map(|node| member(node, false))).collect();
        GroupOverview {
            group: number,
            leader: group.leader,
            members,
            members_version: 1,
            requested_replicas: group.requested_replicas,
            ..GroupOverview::default()
        }
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_up)
    }

    /// Plans once and executes the steps, except those for which `is_lost` returns true.
    fn round(&mut self, mut is_lost: impl FnMut() -> bool) -> usize {
        self.now_ms += ROUND_MS;
        self.elect();
        let view = self.view();
        let steps = self.planner.plan(self.now_ms, &view);
        for step in &steps {
            self.check(step, &view);
            if !is_lost() {
                self.execute(step);
            }
        }
        for group in &mut self.groups {
            group.behind.retain(|_, rounds| {
                *rounds -= 1;
                *rounds > 0
            });
        }
        steps.len()
    }

    fn elect(&mut self) {
        let nodes = self.nodes.clone();
        let is_up = |node: &NodeId| nodes.get(node).is_some_and(|node| node.is_up);
        for group in &mut self.groups {
            let mut up = group.members.voters.iter().copied().filter(is_up);
            if up.clone().count() <= group.members.voters.len() / 2 {
                group.leader = 0;
            } else if group.leader == 0
                || !is_up(&group.leader)
                || !group.members.voters.contains(&group.leader)
            {
                group.leader = up.next().unwrap();
            }
        }
    }

    /// Checks that a step can be executed at once without losing data.
    fn check(&self, step: &PlanStep, view: &ClusterView) {
        match step {
            PlanStep::SetMembers {
                group,
                leader,
                change: MembersChange { voters, learners, leaving, .. },
            } => {
                let status = &view.groups[usize::from(*group)];
                assert_eq!(*leader, status.leader);
                assert!(voters.contains(leader), "{step:?}");
                assert!(learners.iter().all(|node| !voters.contains(node)), "{step:?}");
                let was = &self.groups[usize::from(*group)];
                for node in voters.iter().filter(|node| !was.members.voters.contains(node)) {
                    assert!(was.members.learners.contains(node), "{node} was not a learner: {step:?}");
                    assert!(!was.behind.contains_key(node), "{node} is behind: {step:?}");
                }
                let named = |node: &&NodeId| voters.contains(node) || leaving.contains(node);
                assert!(
                    was.members.voters.iter().all(|node| named(&node)),
                    "{step:?} removes an unnamed voter"
                );
                let remaining = voters.iter().filter(|node| was.members.voters.contains(node)).count();
                assert!(remaining > 0, "{step:?}");
                if *voters != was.members.voters.iter().copied().collect::<Vec<_>>() {
                    let able =
                        voters.iter().filter(|n| self.is_up(**n) && !was.behind.contains_key(n)).count();
                    assert!(able > voters.len() / 2, "{step:?} has no majority in sync");
                }
            }
            PlanStep::TransferLeadership { group, from, to } => {
                let was = &self.groups[usize::from(*group)];
                assert_eq!(was.leader, *from);
                assert!(was.members.voters.contains(to) && self.is_up(*to), "{step:?}");
                assert_ne!(self.nodes[to].intent, NodeIntent::Leave);
            }
            PlanStep::RemoveNode(node) => {
                assert_eq!(self.nodes[node].intent, NodeIntent::Leave);
                assert!(self.groups.iter().all(|group| !group.members.voters.contains(node)));
            }
        }
    }

    fn execute(&mut self, step: &PlanStep) {
        match step {
            PlanStep::SetMembers { group, change: MembersChange { voters, learners, .. }, .. } => {
                let group = &mut self.groups[usize::from(*group)];
                let fresh = learners.iter().filter(|node| !group.members.learners.contains(node));
                group.behind.extend(fresh.map(|node| (*node, 3)));
                group.members.voters = voters.iter().copied().collect();
                group.members.learners = learners.iter().copied().collect();
            }
            PlanStep::TransferLeadership { group, to, .. } => {
                self.transfers.push((self.now_ms, *group));
                self.groups[usize::from(*group)].leader = *to;
            }
            PlanStep::RemoveNode(node) => {
                self.nodes.remove(node);
            }
        }
    }

    /// Runs until the planner returns no more steps.
    fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..4000 {
            quiet = if self.round(|| false) == 0 { quiet + 1 } else { 0 };
            if quiet > 40 {
                return;
            }
        }
        panic!("the planner does not become stable");
    }

    fn voters(&self, group: GroupId) -> Vec<NodeId> {
        self.groups[usize::from(group)].members.voters.iter().copied().collect()
    }

    fn replicas(&self, node: NodeId) -> usize {
        self.groups[1..].iter().filter(|group| group.members.voters.contains(&node)).count()
    }

    fn leaders(&self, node: NodeId) -> usize {
        self.groups.iter().filter(|group| group.leader == node).count()
    }

    fn assert_at_rest(&self) {
        let staying = self.nodes.len();
        for group in &self.groups[1..] {
            assert_eq!(group.members.voters.len(), staying.min(REPLICAS.into()));
            assert!(group.members.learners.is_empty());
            assert!(group.members.voters.iter().all(|node| self.nodes.contains_key(node)));
        }
        let metadata = &self.groups[0].members;
        assert_eq!(metadata.voters.len(), staying.min(METADATA_VOTERS_MAX));
        assert_eq!(metadata.voters.len() + metadata.learners.len(), staying);
        let replicas: Vec<_> = self.nodes.keys().map(|node| self.replicas(*node)).collect();
        assert!(replicas.iter().max().unwrap() - replicas.iter().min().unwrap() <= 1, "{replicas:?}");
        for group in &self.groups {
            for node in &group.members.voters {
                assert!(self.leaders(group.leader) <= self.leaders(*node) + 1);
            }
        }
    }
}

#[test]
fn a_single_node_needs_no_steps() {
    let mut model = Model::new(16);
    assert_eq!(model.round(|| false), 0);
}

#[test]
fn growing_to_three_nodes_adds_replicas_and_balances_leaders() {
    let model = Model::of(3, 16);
    model.assert_at_rest();
    assert!((1..=16).all(|group| model.voters(group) == [1, 2, 3]));
}

#[test]
fn new_members_start_as_learners() {
    let mut model = Model::new(1);
    model.join(2);
    model.round(|| false);
    assert_eq!(model.voters(1), [1]);
    assert_eq!(model.groups[1].members.learners, BTreeSet::from([2]));
    model.settle();
    assert_eq!(model.voters(1), [1, 2]);
}

#[test]
fn the_number_of_concurrent_changes_is_limited() {
    let mut model = Model::new(16);
    model.join(2);
    for _ in 0..20 {
        model.round(|| false);
        let changing = model.groups[1..].iter().filter(|group| !group.members.learners.is_empty()).count();
        assert!(changing <= OPTIONS.changes_max, "{changing}");
    }
}

#[test]
fn an_unavailable_node_keeps_its_replicas() {
    let mut model = Model::of(4, 16);
    let before: Vec<_> = (1..=16).map(|group| model.voters(group)).collect();
    model.set_up(4, false);
    model.settle();
    assert_eq!(before, (1..=16).map(|group| model.voters(group)).collect::<Vec<_>>());
    assert_eq!(model.leaders(4), 0);
    model.set_up(4, true);
    model.settle();
    model.assert_at_rest();
    assert!(model.leaders(4) > 0, "the node must lead its share again");
}

#[test]
fn replicas_of_a_removed_node_are_recreated_elsewhere() {
    let mut model = Model::of(4, 16);
    model.nodes.remove(&2);
    model.settle();
    model.assert_at_rest();
    assert!((1..=16).all(|group| model.voters(group) == [1, 3, 4]));
}

#[test]
fn groups_shrink_to_two_members_without_a_replacement_node() {
    let mut model = Model::of(3, 16);
    model.nodes.remove(&1);
    model.settle();
    assert!((0..=16).all(|group| model.voters(group) == [2, 3]));
}

#[test]
fn a_node_with_an_empty_disk_replaces_its_previous_identity() {
    let mut model = Model::of(3, 16);
    model.set_up(3, false);
    model.settle();
    model.nodes.remove(&3);
    model.join(4);
    model.settle();
    model.assert_at_rest();
    assert!((0..=16).all(|group| model.voters(group) == [1, 2, 4]));
}

#[test]
fn a_leaving_node_is_removed_when_it_has_no_replicas() {
    let mut model = Model::of(4, 16);
    model.set_intent(1, NodeIntent::Leave);
    for _ in 0..100 {
        model.round(|| false);
        assert!(model.groups[0].members.all().contains(&1) || model.replicas(1) == 0, "it needs metadata");
    }
    model.settle();
    assert!(!model.nodes.contains_key(&1));
    model.assert_at_rest();
    assert!((0..=16).all(|group| model.voters(group) == [2, 3, 4]));
}

#[test]
fn a_node_stays_while_the_other_members_have_no_majority() {
    let mut model = Model::of(3, 4);
    model.set_up(2, false);
    model.set_intent(3, NodeIntent::Leave);
    model.settle();
    assert!(model.nodes.contains_key(&3));
    assert!((1..=4).all(|group| model.voters(group) == [1, 2, 3]));
}

#[test]
fn a_draining_node_hands_over_all_groups_at_once() {
    let mut model = Model::of(3, 16);
    model.set_intent(2, NodeIntent::Drain);
    model.round(|| false);
    assert_eq!(model.leaders(2), 0);
    model.settle();
    assert_eq!(model.leaders(2), 0);
    model.set_intent(2, NodeIntent::Active);
    model.settle();
    model.assert_at_rest();
}

#[test]
fn a_node_that_lacks_declarations_or_links_gets_no_leaders() {
    for is_behind in [true, false] {
        let mut model = Model::of(3, 16);
        model.set_intent(3, NodeIntent::Drain);
        model.settle();
        model.set_intent(3, NodeIntent::Active);
        let node = model.nodes.get_mut(&3).unwrap();
        (node.is_behind, node.is_less_connected) = (is_behind, !is_behind);
        model.settle();
        assert_eq!(model.leaders(3), 0);
    }
}

#[test]
fn leaders_are_balanced_at_a_limited_rate() {
    let mut model = Model::of(3, 16);
    model.set_intent(3, NodeIntent::Drain);
    model.settle();
    model.set_intent(3, NodeIntent::Active);
    let began_ms = model.now_ms;
    model.settle();
    let transfers: Vec<u64> = model.transfers.iter().map(|(at, _)| *at).filter(|at| *at > began_ms).collect();
    assert!((5..=6).contains(&transfers.len()), "{transfers:?}");
    for start in &transfers {
        let in_second = transfers.iter().filter(|at| (*start..start + 1000).contains(at)).count();
        assert!(in_second <= 2 + 1, "{transfers:?}");
    }
}

#[test]
fn the_partitions_of_a_topic_get_different_leaders() {
    let mut model = Model::of(3, 17);
    let led_by =
        |node| (1..=17).filter(|group| model.groups[usize::from(*group)].leader == node).take(5).collect();
    model.topics = vec![led_by(1), led_by(2)];
    model.settle();
    model.assert_at_rest();
    for (topic, node) in model.topics.iter().flat_map(|topic| (1..=3).map(move |node| (topic, node))) {
        let led = topic.iter().filter(|group| model.groups[usize::from(**group)].leader == node);
        assert!((1..=2).contains(&led.count()), "{topic:?} on node {node}");
    }
}

#[test]
fn a_rebalance_transfers_all_leaders_at_once() {
    let mut model = Model::of(3, 16);
    model.set_intent(3, NodeIntent::Drain);
    model.settle();
    model.set_intent(3, NodeIntent::Active);
    model.planner.rebalance();
    model.round(|| false);
    model.assert_at_rest();
}

#[test]
fn only_members_in_sync_become_leaders() {
    let mut model = Model::of(3, 16);
    for group in &mut model.groups {
        group.leader = 1;
        group.behind.insert(2, 1000);
        group.behind.insert(3, 1000);
    }
    for _ in 0..100 {
        assert_eq!(model.round(|| false), 0);
    }
}

#[test]
fn a_fourth_node_receives_replicas_one_group_at_a_time() {
    let mut model = Model::of(3, 16);
    model.join(4);
    for _ in 0..2000 {
        model.round(|| false);
        let changing = model.groups[1..].iter().filter(|group| !group.members.learners.is_empty()).count();
        assert!(changing <= 1);
    }
    model.assert_at_rest();
    assert_eq!(model.replicas(4), 12);
}

/// An event in the cluster.
#[derive(Clone, Debug)]
enum Event {
    Join,
    Down(usize),
    Up(usize),
    Forget(usize),
    Leave(usize),
    Drain(usize),
    Rounds(u8),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => Just(Event::Join),
        3 => any::<usize>().prop_map(Event::Down),
        3 => any::<usize>().prop_map(Event::Up),
        1 => any::<usize>().prop_map(Event::Forget),
        1 => any::<usize>().prop_map(Event::Leave),
        1 => any::<usize>().prop_map(Event::Drain),
        8 => (1u8..20).prop_map(Event::Rounds),
    ]
}

proptest! {

    /// No step may leave a group without a majority, and the cluster must become stable once all nodes are
    /// up.
    #[test]
    fn every_step_is_safe_and_the_cluster_becomes_stable(
        events in proptest::collection::vec(event(), 1..40),
        lost in proptest::collection::vec(any::<bool>(), 64),
    ) {
        let mut model = Model::new(7);
        let mut next = 2;
        let mut lost = lost.into_iter().cycle();
        for event in events {
            let nodes: Vec<NodeId> = model.nodes.keys().copied().collect();
            let pick = |place: usize| nodes[place % nodes.len()];
            match event {
                Event::Join if nodes.len() < 8 => {
                    model.join(next);
                    next += 1;
                }
                Event::Down(place) => model.set_up(pick(place), false),
                Event::Up(place) => model.set_up(pick(place), true),
                // Remove only nodes that are down and not needed for a majority.
                Event::Forget(place) if can_be_forgotten(&model, pick(place)) => {
                    model.nodes.remove(&pick(place));
                }
                Event::Leave(place) if nodes.iter().filter(|n| model.nodes[n].intent != NodeIntent::Leave).count() > 1 => {
                    model.set_intent(pick(place), NodeIntent::Leave);
                }
                Event::Drain(place) if model.nodes[&pick(place)].intent == NodeIntent::Active => {
                    model.set_intent(pick(place), NodeIntent::Drain);
                }
                Event::Rounds(rounds) => {
                    for _ in 0..rounds {
                        model.round(|| lost.next().unwrap());
                    }
                }
                _ => {}
            }
        }
        for node in model.nodes.values_mut() {
            node.is_up = true;
            if node.intent == NodeIntent::Drain {
                node.intent = NodeIntent::Active;
            }
        }
        model.settle();
        model.assert_at_rest();
    }
}

fn can_be_forgotten(model: &Model, node: NodeId) -> bool {
    let is_fine = |group: &Group| {
        let voters = &group.members.voters;
        let others = voters.iter().filter(|n| **n != node && model.nodes.contains_key(n)).count();
        others > voters.len() / 2
    };
    // If all other nodes leave, none could take over the data.
    let another_stays =
        model.nodes.iter().any(|(other, view)| *other != node && view.intent != NodeIntent::Leave);
    !model.nodes[&node].is_up && another_stays && model.groups.iter().all(is_fine)
}

#[test]
fn an_unknown_member_is_neither_removed_nor_demoted() {
    let mut model = Model::of(4, 8);
    let before: Vec<_> = (0..=8).map(|group| model.voters(group)).collect();
    // A leader of the metadata group that does not know the latest node yet.
    model.nodes.remove(&4);
    model.next_node = 4;
    model.settle();
    assert_eq!(before, (0..=8).map(|group| model.voters(group)).collect::<Vec<_>>());
    // The node was removed.
    model.next_node = 5;
    model.settle();
    assert!((0..=8).all(|group| !model.voters(group).contains(&4)));
}

#[test]
fn a_surplus_voter_stays_until_all_planned_members_are_in_sync() {
    for behind in 1..=4 {
        let mut model = Model::of(4, 1);
        model.groups[1].members.voters = BTreeSet::from([1, 2, 3, 4]);
        model.groups[1].behind.insert(behind, 20);
        for _ in 0..10 {
            model.round(|| false);
            let voters = model.voters(1);
            assert!(voters.len() == 4 || !voters.contains(&behind), "{behind} is behind: {voters:?}");
        }
        model.settle();
        assert_eq!(model.voters(1).len(), 3);
    }
}

#[test]
fn nothing_is_planned_during_a_change_of_members() {
    let mut model = Model::of(3, 2);
    model.join(4);
    model.join(5);
    let mut view = model.view();
    view.groups.iter_mut().for_each(|group| group.members_version = 0);
    let steps = model.planner.plan(1_000_000, &view);
    assert!(steps.iter().all(|step| !matches!(step, PlanStep::SetMembers { .. })), "{steps:?}");

    // A node without replicas must stay until the status of all groups is certain.
    model.set_intent(5, NodeIntent::Leave);
    let removes = |view: &ClusterView, planner: &mut Planner| {
        planner.plan(2_000_000, view).iter().any(|step| matches!(step, PlanStep::RemoveNode(5)))
    };
    let mut view = model.view();
    view.groups[1].members_version = 0;
    assert!(!removes(&view, &mut model.planner));
    view.groups[1].members_version = 1;
    assert!(removes(&view, &mut model.planner));
}
