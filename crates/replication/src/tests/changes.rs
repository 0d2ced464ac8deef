//! Tests of membership changes.

use warren_broker::ids::NodeId;

use super::cluster::{Cluster, Faults};
use super::member::Bug;
use crate::{Group, GroupError, MembersChange};

const QUIET: Faults = Faults { checkpoint: 0, ..Faults::NONE };

fn run_steps(cluster: &mut Cluster, steps: usize) {
    (0..steps).for_each(|_| cluster.step(&QUIET));
    assert_eq!(cluster.checker.problem, None);
}

/// Returns a cluster with three voters on four nodes, and its leader.
fn three_voters() -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(11, 4, &[1, 2, 3], Bug::None);
    cluster.quiet = true;
    run_steps(&mut cluster, 400);
    let leader = (1..=4).find(|node| group(&mut cluster, *node).is_some_and(|group| group.is_leader()));
    (cluster, leader.unwrap())
}

fn group(cluster: &mut Cluster, node: NodeId) -> Option<&mut Group> {
    cluster.members[usize::from(node) - 1].group.as_mut()
}

fn voters(cluster: &mut Cluster, node: NodeId) -> Vec<NodeId> {
    group(cluster, node).unwrap().members().voters
}

fn set_members(cluster: &mut Cluster, leader: NodeId, change: &MembersChange) -> Result<bool, GroupError> {
    group(cluster, leader).unwrap().set_members(change)
}

#[test]
fn a_voter_missing_from_a_plan_is_not_removed() {
    let (mut cluster, leader) = three_voters();
    let from = group(&mut cluster, leader).unwrap().members().version;
    // Such a plan results from the report of a leader that considers itself the only member.
    for learners in [vec![], (1..=4).filter(|node| *node != leader).collect()] {
        let change = MembersChange { from, voters: vec![leader], learners, leaving: Vec::new() };
        assert_eq!(set_members(&mut cluster, leader, &change), Err(GroupError::Invalid));
    }
    run_steps(&mut cluster, 100);
    assert_eq!(voters(&mut cluster, leader), [1, 2, 3]);
}

#[test]
fn a_change_planned_for_other_members_is_rejected() {
    let (mut cluster, leader) = three_voters();
    let stale = group(&mut cluster, leader).unwrap().members();
    let grown = stale.change_to(&[1, 2, 3, 4], &[]);
    assert_eq!(set_members(&mut cluster, leader, &grown), Ok(false));
    assert_eq!(
        set_members(&mut cluster, leader, &grown),
        Err(GroupError::Outdated),
        "a change is in progress"
    );
    run_steps(&mut cluster, 400);
    assert_eq!(voters(&mut cluster, leader), [1, 2, 3, 4]);
    let other = if leader == 1 { 2 } else { 1 };
    let shrunk = stale.change_to(&[leader, other], &[]);
    assert_eq!(set_members(&mut cluster, leader, &shrunk), Err(GroupError::Outdated));
    run_steps(&mut cluster, 100);
    assert_eq!(voters(&mut cluster, leader), [1, 2, 3, 4]);
}

#[test]
fn a_voter_is_removed_only_after_a_majority_of_the_others_has_caught_up() {
    let (mut cluster, leader) = three_voters();
    let others: Vec<_> = (1..=3).filter(|node| *node != leader).collect();
    let (down, leaving) = (others[0], others[1]);
    cluster.crash_dead(usize::from(down) - 1);
    run_steps(&mut cluster, 100);
    let mut staying = vec![leader, down];
    staying.sort_unstable();
    let change = group(&mut cluster, leader).unwrap().members().change_to(&staying, &[]);
    assert_eq!(change.leaving, [leaving]);
    assert_eq!(set_members(&mut cluster, leader, &change), Ok(false));
    run_steps(&mut cluster, 400);
    assert_eq!(voters(&mut cluster, leader), [1, 2, 3], "the other remaining member is down");
    cluster.start(usize::from(down) - 1);
    run_steps(&mut cluster, 400);
    assert_eq!(voters(&mut cluster, leader), staying);
}

#[test]
fn learners_that_are_not_mentioned_stay() {
    let (mut cluster, leader) = three_voters();
    let change = group(&mut cluster, leader).unwrap().members().change_to(&[1, 2, 3], &[4]);
    assert!(set_members(&mut cluster, leader, &change).is_ok());
    run_steps(&mut cluster, 200);
    let from = group(&mut cluster, leader).unwrap().members().version;
    let change = MembersChange { from, voters: vec![1, 2, 3], ..MembersChange::default() };
    assert_eq!(set_members(&mut cluster, leader, &change), Ok(true));
    run_steps(&mut cluster, 100);
    assert_eq!(group(&mut cluster, leader).unwrap().members().learners, [4]);
}

#[test]
fn a_sole_survivor_continues_with_its_entries() {
    let (mut cluster, leader) = three_voters();
    let survivor = leader % 3 + 1;
    // A change that is not committed has no effect later.
    let change = group(&mut cluster, leader).unwrap().members().change_to(&[1, 2, 3], &[4]);
    assert_eq!(set_members(&mut cluster, leader, &change), Ok(false));
    for lost in (1..=4).filter(|node| *node != survivor) {
        cluster.crash_dead(usize::from(lost) - 1);
    }
    run_steps(&mut cluster, 400);
    assert!(!group(&mut cluster, survivor).unwrap().is_leader());
    let before = group(&mut cluster, survivor).unwrap().last_index();
    assert_eq!(group(&mut cluster, survivor).unwrap().continue_alone(), Ok(()));
    for _ in 0..2 {
        run_steps(&mut cluster, 400);
        let members = group(&mut cluster, survivor).unwrap().members();
        assert_eq!((members.voters, members.learners), (vec![survivor], vec![]));
        assert!(group(&mut cluster, survivor).unwrap().is_leader());
        assert!(group(&mut cluster, survivor).unwrap().commit() > before);
        cluster.crash_dead(usize::from(survivor) - 1);
        cluster.start(usize::from(survivor) - 1);
    }
}
