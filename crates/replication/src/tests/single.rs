//! Tests of a group with one voter.

use std::sync::Arc;

use warren_broker::ids::NodeId;
use warren_storage::log::ReadableLog;

use super::disk::Disk;
use crate::{Group, GroupError, GroupOptions, PersistentState, Role, Work};

/// Carries out and syncs all work until none is left. Returns the data of the committed entries.
fn run_until_idle(group: &mut Group, disk: &Disk, now_ms: u64) -> Vec<String> {
    let (mut work, mut committed) = (Work::default(), Vec::new());
    loop {
        work.clear();
        group.collect_work(now_ms, &mut work);
        if work.is_empty() {
            return committed;
        }
        assert!(work.failure.is_none(), "{:?}", work.failure);
        disk.append(std::mem::take(&mut work.appends));
        disk.sync_to(disk.last());
        group.synced(disk.last());
        let data = work.committed.iter().filter(|entry| !entry.data.is_empty());
        committed.extend(data.map(|entry| String::from_utf8_lossy(&entry.data).into_owned()));
    }
}

fn single_member(disk: &Arc<Disk>, stored: PersistentState) -> Group {
    Group::new(GroupOptions::new(3, 1, 7), stored, disk.clone(), 1000).unwrap()
}

#[test]
fn a_sole_voter_becomes_leader_immediately_and_commits_synced_entries() {
    let disk = Arc::new(Disk::default());
    let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
    let mut work = Work::default();
    group.collect_work(1000, &mut work);
    assert_eq!(group.propose("early"), Err(GroupError::NotLeader));
    disk.append(std::mem::take(&mut work.appends));
    assert_eq!(run_until_idle(&mut group, &disk, 1000), Vec::<String>::new());
    assert!(matches!(group.role(), Role::Follower), "its first entry is not synced");
    disk.sync_to(disk.last());
    group.synced(disk.last());
    run_until_idle(&mut group, &disk, 1000);
    assert!(group.is_leader());
    assert_eq!(group.lease_until_ms(1000), u64::MAX);

    let index = group.propose("one").unwrap();
    work.clear();
    group.collect_work(1001, &mut work);
    assert!(work.committed.is_empty(), "unsynced entries are not committed");
    disk.append(std::mem::take(&mut work.appends));
    disk.sync_to(disk.last());
    group.synced(disk.last());
    assert_eq!(run_until_idle(&mut group, &disk, 1001), ["one"]);
    assert_eq!(group.commit(), index);
}

#[test]
fn a_sole_voter_is_leader_again_after_syncing_all_entries() {
    let disk = Arc::new(Disk::default());
    let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
    run_until_idle(&mut group, &disk, 1000);
    let (mut work, term) = (Work::default(), group.term());
    group.propose("one").unwrap();
    group.collect_work(1001, &mut work);
    disk.append(std::mem::take(&mut work.appends));
    group.step_down_and_campaign();
    disk.sync_to(disk.last());
    group.synced(disk.last());
    let mut committed = Vec::new();
    for now_ms in (1010..3000).step_by(10) {
        group.tick(now_ms);
        committed.extend(run_until_idle(&mut group, &disk, now_ms));
    }
    assert!(group.is_leader() && group.term() > term);
    assert_eq!(committed, ["one"]);
}

/// Adds learners to a group with one voter. When this returns, the change is committed, and the last records
/// are not synced.
fn add_learners(group: &mut Group, disk: &Disk, learners: &[NodeId]) {
    let change = group.members().change_to(&[1], learners);
    assert_eq!(group.set_members(&change), Ok(false));
    let (mut work, mut rounds) = (Work::default(), 0);
    while group.members().learners.is_empty() {
        rounds += 1;
        assert!(rounds < 10, "the change is not committed");
        disk.sync_to(disk.last());
        group.synced(disk.last());
        work.clear();
        group.collect_work(1000, &mut work);
        disk.append(std::mem::take(&mut work.appends));
    }
}

/// Adding two learners at once uses joint consensus, with the only voter in both sets.
#[test]
fn a_sole_voter_is_leader_again_after_adding_two_learners() {
    let disk = Arc::new(Disk::default());
    let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
    run_until_idle(&mut group, &disk, 1000);
    add_learners(&mut group, &disk, &[2, 3]);
    let term = group.term();
    assert!(group.last_index() > group.commit(), "the entry that ends joint consensus is not synced");
    group.step_down_and_campaign();
    disk.sync_to(disk.last());
    group.synced(disk.last());
    for now_ms in (1010..3000).step_by(10) {
        group.tick(now_ms);
        run_until_idle(&mut group, &disk, now_ms);
    }
    assert!(group.is_leader() && group.term() > term);
    assert_eq!((group.members().learners, group.members().is_changing), (vec![2, 3], false));
}

/// After a restart, a member that does not know of a removal might need the removed member again.
#[test]
fn a_membership_change_is_pending_until_it_is_synced() {
    let disk = Arc::new(Disk::default());
    let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
    run_until_idle(&mut group, &disk, 1000);
    add_learners(&mut group, &disk, &[2]);
    assert!(group.members().is_changing, "it is only written");
    disk.sync_to(disk.last());
    group.synced(disk.last());
    assert!(!group.members().is_changing);
    drop(group);
    assert_eq!(single_member(&disk, disk.recover(3, 1, false).unwrap()).members().learners, [2]);
}

#[test]
fn a_restart_emits_entries_missing_in_the_store() {
    let disk = Arc::new(Disk::default());
    let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
    run_until_idle(&mut group, &disk, 1000);
    for number in 0..10 {
        group.propose(format!("number {number}")).unwrap();
        assert_eq!(run_until_idle(&mut group, &disk, 1000).len(), 1);
    }
    let applied = group.emitted() - 3;
    drop(group);
    let stored = disk.recover(3, applied, false).unwrap();
    let mut group = single_member(&disk, stored);
    assert_eq!(run_until_idle(&mut group, &disk, 5000), ["number 7", "number 8", "number 9"]);
    assert!(group.is_leader());
}

/// Other shards have written after these entries, and the node's log is released from its beginning.
#[test]
fn rewritten_entries_release_the_log_and_survive_a_crash() {
    let kept = ["number 7", "number 8", "number 9"];
    // Number of records written before the crash, out of three entries and the state record that makes them
    // valid.
    for written in 0..=4 {
        let disk = Arc::new(Disk::default());
        let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
        run_until_idle(&mut group, &disk, 1000);
        for number in 0..10 {
            group.propose(format!("number {number}")).unwrap();
            run_until_idle(&mut group, &disk, 1000);
        }
        let applied = group.emitted() - 3;
        group.checkpointed(applied);
        run_until_idle(&mut group, &disk, 1000);
        let (needed_from, last) = (group.first_needed_log_index(), disk.last());
        disk.release(needed_from);
        group.checkpointed(applied);
        let mut work = Work::default();
        group.collect_work(1000, &mut work);
        assert_eq!(work.appends.len(), 4);
        disk.append(std::mem::take(&mut work.appends));
        assert_eq!(group.first_needed_log_index(), needed_from, "the rewritten entries are not synced");
        drop(group);
        disk.crash(written);

        let mut group = single_member(&disk, disk.recover(3, applied, false).unwrap());
        assert_eq!(run_until_idle(&mut group, &disk, 5000), kept, "{written} records were written");
        group.checkpointed(applied);
        run_until_idle(&mut group, &disk, 5000);
        assert!(
            group.first_needed_log_index() > last,
            "the first records of the entries are not needed any more"
        );
        disk.release(group.first_needed_log_index());
        drop(group);
        let mut group = single_member(&disk, disk.recover(3, applied, false).unwrap());
        assert_eq!(run_until_idle(&mut group, &disk, 9000), kept, "{written} records were written");
    }
}

#[test]
fn a_checkpoint_releases_the_log() {
    let disk = Arc::new(Disk::default());
    let mut group = single_member(&disk, PersistentState::bootstrap(&[1]));
    run_until_idle(&mut group, &disk, 1000);
    for number in 0..10 {
        group.propose(format!("number {number}")).unwrap();
        run_until_idle(&mut group, &disk, 1000);
    }
    let applied = group.emitted() - 2;
    group.checkpointed(applied);
    assert!(group.first_needed_log_index() < 5, "the new base is not synced yet");
    run_until_idle(&mut group, &disk, 1000);
    disk.release(group.first_needed_log_index());
    drop(group);
    let stored = disk.recover(3, applied, false).unwrap();
    let mut group = single_member(&disk, stored);
    assert_eq!(run_until_idle(&mut group, &disk, 1000), ["number 8", "number 9"]);
    assert_eq!(group.first_index(), applied + 1);
}
