//! Tests of members with unreadable data, and of members that have more than the leader.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::cluster::{Cluster, Faults};
use super::member::Bug;
use crate::{Damage, Group};

const QUIET: Faults = Faults { checkpoint: 0, ..Faults::NONE };
const VOTERS: [u16; 3] = [1, 2, 3];

fn run(cluster: &mut Cluster) {
    (0..600).for_each(|_| cluster.step(&QUIET));
}

fn group(cluster: &mut Cluster, at: usize) -> &mut Group {
    cluster.members[at].group.as_mut().unwrap()
}

fn leader(cluster: &Cluster) -> Option<usize> {
    cluster.members.iter().position(|member| member.group.as_ref().is_some_and(Group::is_leader))
}

/// Returns a cluster, and the positions of its leader and its followers.
fn three_members(seed: u64) -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::new(seed, 3, &VOTERS, Bug::None);
    cluster.quiet = true;
    run(&mut cluster);
    let first = leader(&cluster).unwrap();
    (cluster, [first, (first + 1) % 3, (first + 2) % 3])
}

/// Commits entries one after another.
fn commit(cluster: &mut Cluster, count: u8) {
    let (at, before) = (leader(cluster).unwrap(), cluster.checker.confirms());
    for number in 0..count {
        let data = Bytes::from(vec![before as u8, number]);
        assert!(cluster.members[at].propose(data, &mut cluster.checker));
        (0..20).for_each(|_| cluster.step(&QUIET));
    }
    assert_eq!(cluster.checker.confirms(), before + usize::from(count));
}

fn assert_repaired(cluster: &mut Cluster) {
    cluster.heal();
    run(cluster);
    assert!(
        cluster.has_settled(&VOTERS),
        "{:?}",
        cluster.members.iter().map(|member| &member.group).collect::<Vec<_>>()
    );
    cluster.check_end(&VOTERS);
    assert_eq!(cluster.checker.problem, None);
}

#[test]
fn a_member_without_its_newest_entry_does_not_elect_one_that_lacks_it() {
    let (mut cluster, [first, damaged, behind]) = three_members(1);
    cluster.crash(behind);
    commit(&mut cluster, 1);
    cluster.crash(first);
    cluster.crash(damaged);
    cluster.members[damaged].disk.damage(1, 0);
    cluster.start(behind);
    // The second start finds no damage, and must remember it.
    for _ in 0..2 {
        cluster.crash(damaged);
        cluster.start(damaged);
        run(&mut cluster);
        assert_eq!(leader(&cluster), None);
    }
    assert_repaired(&mut cluster);
}

#[test]
fn two_members_with_damage_in_the_middle_of_their_logs_elect_the_third() {
    let (mut cluster, [first, second, intact]) = three_members(2);
    commit(&mut cluster, 5);
    (0..3).for_each(|at| cluster.crash(at));
    for at in [first, second] {
        cluster.members[at].disk.damage(3, 2);
    }
    assert_repaired(&mut cluster);
    assert_eq!(leader(&cluster), Some(intact));
}

#[test]
fn a_member_with_unreadable_messages_passes_the_longest_log_to_an_intact_one() {
    let (mut cluster, [first, damaged, behind]) = three_members(3);
    cluster.crash(behind);
    commit(&mut cluster, 3);
    group(&mut cluster, damaged).report_damage(Damage::Messages);
    cluster.crash(first);
    cluster.start(behind);
    run(&mut cluster);
    assert_eq!(leader(&cluster), Some(behind));
    assert!(group(&mut cluster, damaged).is_intact());
    assert_repaired(&mut cluster);
}

#[test]
fn a_group_whose_members_all_have_unreadable_messages_continues_and_replaces_nothing() {
    let (mut cluster, all) = three_members(4);
    for at in all {
        group(&mut cluster, at).report_damage(Damage::Messages);
    }
    run(&mut cluster);
    all.into_iter().for_each(|at| cluster.crash(at));
    cluster.heal();
    run(&mut cluster);
    commit(&mut cluster, 3);
    assert_eq!(all.map(|at| group(&mut cluster, at).damage()), [Damage::Messages; 3]);
    let first = leader(&cluster).unwrap();
    group(&mut cluster, first).clear_unreadable_messages();
    assert_repaired(&mut cluster);
}

#[test]
fn a_sole_survivor_continues_with_the_readable_entries() {
    let (mut cluster, [survivor, ..]) = three_members(5);
    commit(&mut cluster, 5);
    (0..3).for_each(|at| cluster.crash(at));
    cluster.members[survivor].disk.damage(3, 2);
    cluster.start(survivor);
    assert_eq!(group(&mut cluster, survivor).damage(), Damage::State);
    assert_eq!(group(&mut cluster, survivor).continue_alone(), Ok(()));
    run(&mut cluster);
    let content = cluster.members[survivor].live.content.values();
    assert_eq!(content.filter_map(|(_, data)| data.get(1).copied()).collect::<Vec<_>>(), [0, 1, 3, 4]);
    for is_unhandled in [true, false] {
        cluster.crash(survivor);
        cluster.start(survivor);
        assert_eq!(group(&mut cluster, survivor).has_unhandled_loss(), is_unhandled);
        group(&mut cluster, survivor).set_unhandled_loss(false);
        run(&mut cluster);
    }
}

#[test]
fn a_member_notices_that_the_others_continued_without_its_committed_entries() {
    // The others elect their leader in a later term than that of the entries, or in the same one. That leader may
    // write as many entries as were lost, and be replaced before the member returns.
    let mut cases = BTreeSet::new();
    for (seed, is_replaced) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let (mut cluster, [first, second, third]) = three_members(seed);
        let behind = if seed % 2 == 0 { first } else { third };
        let copies = [first, second, third].map(|at| (at, cluster.members[at].disk.copy()));
        cluster.crash(behind);
        run(&mut cluster);
        if seed < 10 {
            commit(&mut cluster, 5);
        } else {
            // No proposal follows this one.
            commit(&mut cluster, 1);
            run(&mut cluster);
        }
        let complete = leader(&cluster).unwrap();
        let (term, last) = (group(&mut cluster, complete).term(), group(&mut cluster, complete).last_index());
        (0..3).for_each(|at| cluster.crash(at));
        for (at, copy) in copies.into_iter().filter(|(at, _)| *at != complete) {
            cluster.members[at].disk.reset_to(copy);
            cluster.start(at);
        }
        run(&mut cluster);
        let new = leader(&cluster).unwrap();
        cases.insert((group(&mut cluster, new).term() == term, is_replaced));
        if is_replaced {
            commit(&mut cluster, 6);
            let successor = group(&mut cluster, new).intact_successor().unwrap();
            group(&mut cluster, new).transfer_leadership(successor).unwrap();
            run(&mut cluster);
        }
        cluster.members.iter_mut().for_each(|member| member.may_diverge = true);
        cluster.start(complete);
        let is_diverged = |cluster: &mut Cluster| {
            cluster.step(&QUIET);
            group(cluster, complete).damage() == Damage::Diverged
        };
        assert!((0..600).any(|_| is_diverged(&mut cluster)), "seed {seed}");
        assert!(group(&mut cluster, complete).last_index() >= last, "seed {seed}");
        run(&mut cluster);
        assert!(cluster.has_settled(&VOTERS), "seed {seed}");
    }
    assert_eq!(cases.len(), 4);
}

#[test]
fn a_snapshot_of_another_history_does_not_replace_committed_entries() {
    // The other history may be shorter or longer.
    for (seed, later) in (0..6).flat_map(|seed| [(seed, 1), (seed, 20)]) {
        let (mut cluster, [complete, reset, behind]) = three_members(seed);
        let copy = cluster.members[reset].disk.copy();
        cluster.crash(behind);
        commit(&mut cluster, 10);
        (0..3).for_each(|at| cluster.crash(at));
        cluster.members[reset].disk.reset_to(copy);
        [reset, behind].into_iter().for_each(|at| cluster.start(at));
        run(&mut cluster);
        commit(&mut cluster, later);
        let sender = group(&mut cluster, reset);
        let snapshot = sender.snapshot_meta(sender.emitted()).unwrap();
        cluster.start(complete);
        for (at, damage) in [(behind, Damage::None), (complete, Damage::Diverged)] {
            group(&mut cluster, at).check_snapshot(&snapshot);
            assert_eq!(group(&mut cluster, at).damage(), damage, "seed {seed}");
        }
    }
}

#[test]
fn the_last_confirmed_entry_is_saved_before_entries_or_a_snapshot_replace_it() {
    for (seed, has_checkpoint) in (0..6).flat_map(|seed| [(seed, false), (seed, true)]) {
        let (mut cluster, [complete, reset, behind]) = three_members(seed);
        let copy = cluster.members[reset].disk.copy();
        cluster.crash(behind);
        commit(&mut cluster, 1);
        (0..3).for_each(|at| cluster.crash(at));
        cluster.members[reset].disk.reset_to(copy);
        [reset, behind].into_iter().for_each(|at| cluster.start(at));
        run(&mut cluster);
        commit(&mut cluster, 3);
        if has_checkpoint {
            (0..600).for_each(|_| cluster.step(&Faults { checkpoint: 100, ..QUIET }));
        }
        cluster.start(complete);
        run(&mut cluster);
        assert_eq!(cluster.members[complete].replaced, [Bytes::from_static(&[0, 0])], "seed {seed}");
        assert!(cluster.has_settled(&VOTERS), "seed {seed}");
    }
}

#[test]
fn a_returning_member_gives_way_to_the_majority() {
    for seed in 0..4 {
        let (mut cluster, [complete, reset, behind]) = three_members(seed);
        let copy = cluster.members[reset].disk.copy();
        cluster.crash(behind);
        commit(&mut cluster, 10);
        for _ in 0..4 {
            group(&mut cluster, complete).step_down_and_campaign();
            run(&mut cluster);
        }
        (0..3).for_each(|at| cluster.crash(at));
        // Otherwise a message in flight would tell the others the term.
        run(&mut cluster);
        cluster.members[reset].disk.reset_to(copy);
        [reset, behind].into_iter().for_each(|at| cluster.start(at));
        run(&mut cluster);
        commit(&mut cluster, 2);
        (cluster.members[complete].may_diverge, cluster.withholds_snapshots) = (true, true);
        cluster.crash(behind);
        cluster.start(complete);
        run(&mut cluster);
        assert_eq!(leader(&cluster), None, "neither history has a majority");
        cluster.start(behind);
        run(&mut cluster);
        assert_eq!(group(&mut cluster, complete).damage(), Damage::Diverged);

        let first = leader(&cluster).unwrap();
        cluster.crash(if first == reset { behind } else { reset });
        let committed = group(&mut cluster, first).commit();
        (0..20).for_each(|_| _ = group(&mut cluster, first).propose(Bytes::new()).unwrap());
        run(&mut cluster);
        assert_eq!(
            group(&mut cluster, first).commit(),
            committed,
            "the other history has a higher commit index"
        );

        cluster.crash(first);
        cluster.start(first);
        cluster.withholds_snapshots = false;
        run(&mut cluster);
        assert!(group(&mut cluster, complete).is_intact(), "it has voted for the sender of its snapshot");
    }
}
