//! Zones, and nodes that stay away.

use super::*;

const REBUILD_AFTER_MS: u64 = 60_000;

impl Model {
    /// Creates a settled cluster whose nodes are in the zones named by the characters of `zones`; `-` means none.
    fn in_zones(zones: &str, replicas: u16) -> Self {
        let mut model = Self::new(16);
        model.planner = Planner::new(PlanOptions { rebuild_after_ms: Some(REBUILD_AFTER_MS), ..OPTIONS });
        model.set_zones(zones, replicas);
        model
    }

    /// Adds the nodes that are missing, assigns the zones, and settles.
    fn set_zones(&mut self, zones: &str, replicas: u16) {
        for (node, zone) in (1..).zip(zones.chars()) {
            self.join(node);
            let zone = (zone != '-').then(|| zone.into());
            self.nodes.get_mut(&node).unwrap().placement = Placement { zone, replicas };
        }
        self.settle();
    }

    fn stay_away(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.set_up(*node, false));
        for _ in 0..=REBUILD_AFTER_MS / ROUND_MS {
            self.round(|| false);
        }
        self.settle();
    }

    fn all_voters(&self) -> Vec<Vec<NodeId>> {
        (0..=16).map(|group| self.voters(group)).collect()
    }

    fn assert_survives_each_zone(&self) {
        for voters in self.all_voters() {
            for node in &voters {
                let zone_of = |node: &NodeId| &self.nodes[node].placement.zone;
                let others = voters.iter().filter(|other| zone_of(other) != zone_of(node)).count();
                assert!(others > voters.len() / 2, "{voters:?} in {:?}", self.nodes);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The zones are assigned to a cluster that has already placed its replicas by other ones.
    #[test]
    fn every_group_survives_the_loss_of_any_zone(
        before in "[ab-]{3}",
        zones in "[abcd]{0,5}",
        replicas in prop::sample::select(vec![3u16, 5]),
    ) {
        let mut model = Model::in_zones(&before, replicas);
        model.set_zones(&format!("{zones}abc"), replicas);
        model.assert_survives_each_zone();
        prop_assert_eq!(model.groups[0].members.all().len(), model.nodes.len());
        let view = model.view();
        for (one, other) in model.nodes.keys().flat_map(|one| model.nodes.keys().map(move |other| (*one, *other))) {
            prop_assert!(!view.share_zone(one, other) || model.replicas(one) <= model.replicas(other) + 1);
        }
    }
}

#[test]
fn a_group_has_as_many_replicas_as_its_queues_ask_for() {
    let mut model = Model::in_zones("aabbcc", 3);
    for (requested, expected) in [(5, 5), (1, 3)] {
        model.groups[7].requested_replicas = requested;
        model.settle();
        assert!((1..=16).all(|group| model.voters(group).len() == if group == 7 { expected } else { 3 }));
        model.assert_survives_each_zone();
    }
}

#[test]
fn five_replicas_need_zones_of_similar_size() {
    let mut model = Model::in_zones("aaabc", 5);
    assert!(model.all_voters().iter().all(|voters| voters.len() == 3));
    model.set_zones("aaabcb", 5);
    assert!(model.all_voters().iter().all(|voters| voters.len() == 5));
}

#[test]
fn the_replicas_of_a_node_that_stays_away_are_rebuilt_and_return_with_it() {
    let mut model = Model::in_zones("------", 3);
    let before = model.all_voters();
    // Two short absences do not add up.
    for is_up in [false, true, false] {
        model.set_up(2, is_up);
        for _ in 0..REBUILD_AFTER_MS / ROUND_MS - 1 {
            model.round(|| false);
        }
    }
    assert_eq!(model.all_voters(), before);
    model.stay_away(&[2]);
    assert_eq!(model.voters(0), [1, 3, 4, 5, 6]);
    assert!(model.all_voters()[1..].iter().all(|voters| voters.len() == 3 && !voters.contains(&2)));
    model.set_up(2, true);
    model.settle();
    model.assert_at_rest();
}

#[test]
fn a_node_that_stays_away_keeps_its_replicas_without_a_suitable_spare() {
    for (zones, away) in [("---", 3), ("aabbc", 5)] {
        let mut model = Model::in_zones(zones, 3);
        let before = model.all_voters();
        model.stay_away(&[away]);
        assert_eq!(model.all_voters(), before, "{zones}");
    }
}

#[test]
fn replicas_are_rebuilt_within_their_zone() {
    let mut model = Model::in_zones("aabbc", 3);
    model.stay_away(&[1]);
    assert_eq!((model.replicas(1), model.replicas(2)), (0, 16));
    model.assert_survives_each_zone();
}

#[test]
fn one_spare_replaces_one_of_two_absent_nodes() {
    let mut model = Model::in_zones("-----", 5);
    model.stay_away(&[4, 5]);
    model.join(6);
    model.settle();
    assert!(model.all_voters().iter().all(|voters| voters.len() == 5 && voters.contains(&6)));
}
