//! Randomised tests with many seeds, and deliberate bugs that they must find.

use super::cluster::{Cluster, Faults};
use super::member::Bug;

const STEPS: usize = 300;
const SETTLE_STEPS: usize = 4000;

/// Runs a cluster with faults, then lets it recover. Returns it with the result of the checker.
fn run(seed: u64, faults: &Faults, bug: Bug) -> Cluster {
    let voters = [1, 2, 3];
    let mut cluster = Cluster::new(seed, 5, &voters, bug);
    for _ in 0..STEPS {
        cluster.step(faults);
        if cluster.checker.problem.is_some() {
            return cluster;
        }
    }
    cluster.heal();
    let mut is_done = false;
    for step in 0..SETTLE_STEPS {
        // Stop proposing data near the end.
        cluster.quiet = step > 100;
        cluster.step(&Faults::NONE);
        let are_members = cluster.set_members(&voters, &[]) && cluster.has_settled(&voters);
        is_done = are_members && cluster.non_members_are_empty(&voters);
        if cluster.checker.problem.is_some() || (is_done && cluster.quiet) {
            break;
        }
    }
    if !is_done {
        let groups = cluster.members.iter().filter_map(|member| member.group.as_ref());
        let states =
            groups.map(|group| format!("{group:?} {:?} {:?}", group.members(), group.member_progress()));
        let states: Vec<_> = states.collect();
        cluster.checker.fail(format!("the members do not recover: {states:#?}"));
    }
    cluster.check_end(&voters);
    cluster
}

fn check_seeds(count: u64, faults: &Faults) {
    let mut confirms = 0;
    for seed in 0..count {
        let cluster = run(seed, faults, Bug::None);
        assert_eq!(cluster.checker.problem, None, "seed {seed}");
        confirms += cluster.checker.confirms();
    }
    assert!(confirms as u64 > count * 10, "too few confirms: {confirms}");
}

/// Returns the first seed with which the checker finds the bug.
fn first_failing_seed(bug: Bug, faults: &Faults) -> Option<u64> {
    (0..3000).find(|seed| run(*seed, faults, bug).checker.problem.is_some())
}

#[test]
fn no_data_is_lost_under_all_faults() {
    check_seeds(1000, &Faults::ALL);
}

#[test]
fn no_data_is_lost_on_a_slow_network() {
    check_seeds(100, &Faults { delay_ms: 300, sync_ms: 300, ..Faults::NONE });
}

#[test]
fn no_data_is_lost_during_frequent_membership_changes() {
    check_seeds(200, &Faults { members: 100, crash: 20, checkpoint: 60, ..Faults::ALL });
}

const DAMAGE: Faults = Faults { damage: 60, members: 0, ..Faults::ALL };

#[test]
fn no_data_is_lost_when_one_member_after_another_is_damaged() {
    check_seeds(600, &DAMAGE);
}

#[test]
fn voting_with_a_damaged_log_is_detected() {
    assert!(first_failing_seed(Bug::VotesAfterLoss, &DAMAGE).is_some());
}

#[test]
fn a_run_is_reproducible_from_its_seed() {
    let final_state = |seed| format!("{:?}", run(seed, &Faults::ALL, Bug::None).members);
    assert_eq!(final_state(7), final_state(7));
}

#[test]
fn syncs_reported_too_early_are_detected() {
    assert!(first_failing_seed(Bug::ReportsSyncTooEarly, &Faults { crash: 40, ..Faults::ALL }).is_some());
}

#[test]
fn a_lost_vote_is_detected() {
    let faults = Faults { crash: 60, delay_ms: 700, members: 0, ..Faults::ALL };
    assert!(first_failing_seed(Bug::ForgetsVote, &faults).is_some());
}

#[test]
fn delivering_without_a_lease_is_detected() {
    assert!(first_failing_seed(Bug::DeliversWithoutLease, &Faults::ALL).is_some());
}

#[test]
fn using_an_incomplete_snapshot_is_detected() {
    assert!(
        first_failing_seed(Bug::ForgetsRestoring, &Faults { crash: 40, checkpoint: 80, ..Faults::ALL })
            .is_some()
    );
}

#[test]
fn confirming_uncommitted_data_is_detected() {
    assert!(first_failing_seed(Bug::ConfirmsProposals, &Faults::ALL).is_some());
}
