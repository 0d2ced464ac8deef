//! Tests of limits and of single rules.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};
use warren_broker::ids::NodeId;
use warren_storage::log::ReadableLog;

use super::checker::TestRng;
use super::cluster::{Cluster, Faults};
use super::disk::Disk;
use super::member::{Bug, Member};
use crate::lease::{HeartbeatContext, Lease, VotePromise};
use crate::record::Membership;
use crate::{Group, GroupError, GroupOptions, InvalidMessage, LinkState, PersistentState, Role, Work, wire};

/// Returns three members with the first one as leader.
fn three_members() -> Cluster {
    let mut cluster = Cluster::new(11, 3, &[1, 2, 3], Bug::None);
    make_first_node_leader(&mut cluster);
    cluster
}

fn make_first_node_leader(cluster: &mut Cluster) {
    for _ in 0..2000 {
        cluster.quiet = true;
        cluster.step(&Faults::NONE);
        let first = cluster.members[0].group.as_mut().unwrap();
        if first.is_leader() && first.lease_until_ms(0) != 0 {
            return;
        }
        if first.leader().is_some_and(|leader| leader > 1) {
            let _ = cluster
                .members
                .iter_mut()
                .filter_map(|member| member.group.as_mut())
                .any(|group| group.transfer_leadership(1).is_ok());
        }
    }
    panic!("node 1 does not become leader: {cluster:?}");
}

#[test]
fn memory_is_limited_without_a_majority() {
    let mut cluster = three_members();
    cluster.crash(1);
    cluster.crash(2);
    let first = cluster.members[0].group.as_mut().unwrap();
    let taken = (0..100_000).take_while(|_| first.propose(Bytes::from(vec![7; 100])).is_ok()).count();
    assert_eq!(first.can_propose(), Err(GroupError::Full));
    assert!((20..40).contains(&taken), "{taken} proposals of 100 bytes fit 3000 bytes");
}

#[test]
fn the_log_is_released_without_a_majority() {
    const QUIET: Faults = Faults { checkpoint: 0, ..Faults::NONE };
    let mut cluster = three_members();
    cluster.crash(1);
    cluster.crash(2);
    let first = cluster.members[0].group.as_mut().unwrap();
    while first.propose(Bytes::from(vec![7; 100])).is_ok() {}
    let last = first.last_index();
    (0..100).for_each(|_| cluster.step(&QUIET));
    let written = cluster.members[0].disk.last();
    for _ in 0..2 {
        cluster.members[0].checkpoint();
        (0..20).for_each(|_| cluster.step(&QUIET));
    }
    let first = cluster.members[0].group.as_ref().unwrap();
    assert!(first.commit() < last && first.last_index() == last);
    assert!(
        first.first_needed_log_index() > written,
        "{} of {written} is needed",
        first.first_needed_log_index()
    );
    // No entry is lost. Of the two remaining members only one has them all, and becomes leader.
    cluster.crash(0);
    cluster.start(0);
    cluster.start(1);
    (0..600).for_each(|_| cluster.step(&QUIET));
    assert_eq!(cluster.checker.problem, None);
    let commits = cluster.members.iter().take(2).map(|member| member.group.as_ref().unwrap().commit());
    assert!(commits.min().unwrap() > last);
}

#[test]
fn a_leader_without_a_majority_loses_its_lease_and_leadership() {
    let mut cluster = three_members();
    cluster.crash(1);
    cluster.crash(2);
    for _ in 0..100 {
        let now = cluster.now + 10.0;
        cluster.now = now;
        let clock = cluster.members[0].clock(now);
        let mut rng = TestRng(1);
        cluster.members[0].round(now, &mut rng, 1, &mut cluster.checker);
        let first = cluster.members[0].group.as_ref().unwrap();
        if first.lease_until_ms(clock) == 0 && first.role() == Role::Follower {
            return;
        }
    }
    panic!("it is still leader after a second");
}

#[test]
fn a_leader_has_no_lease_after_starting_a_transfer() {
    let mut cluster = three_members();
    let clock = cluster.members[0].clock(cluster.now);
    let first = cluster.members[0].group.as_mut().unwrap();
    assert!(first.lease_until_ms(clock) > clock);
    first.transfer_leadership(2).unwrap();
    assert_eq!(first.lease_until_ms(clock), 0);
    assert_eq!(first.can_propose(), Err(GroupError::Transferring));
    for _ in 0..100 {
        cluster.step(&Faults::NONE);
    }
    assert!(cluster.members[1].group.as_ref().unwrap().is_leader());
}

#[test]
fn a_dead_leader_is_replaced_immediately() {
    let mut cluster = three_members();
    cluster.crash_dead(0);
    let start = cluster.now;
    while !cluster.members.iter().skip(1).any(|member| member.group.as_ref().unwrap().is_leader()) {
        cluster.step(&Faults { crash: 0, ..Faults::NONE });
        assert!(cluster.now < start + 250.0, "an election by timeout takes 400 ms at least");
    }
    assert_eq!(cluster.checker.problem, None);
}

#[test]
fn bytes_in_flight_to_a_slow_member_are_limited() {
    let mut cluster = three_members();
    cluster.crash(2);
    cluster.quiet = false;
    for _ in 0..200 {
        cluster.step(&Faults { checkpoint: 0, ..Faults::NONE });
    }
    let first = cluster.members[0].group.as_ref().unwrap();
    let progress = first.raw.raft.prs().get(3).unwrap();
    let bytes = first.raw.store().entries.bytes_between(progress.matched, progress.next_idx - 1);
    assert!(bytes <= 900 + 300 + 450, "{bytes} bytes are in flight to a stopped node");
    assert!(first.memory_bytes() <= 700 + 3500, "{} bytes in memory", first.memory_bytes());
}

#[test]
fn memory_is_limited_when_a_member_receives_faster_than_it_applies() {
    let mut cluster = three_members();
    let mut most = 0;
    for _ in 0..300 {
        cluster.members[1].group.as_mut().unwrap().hold_committed(true);
        let _ = cluster.members[0].group.as_mut().unwrap().propose(Bytes::from(vec![7; 100]));
        cluster.step(&Faults::NONE);
        most = most.max(cluster.members[1].group.as_ref().unwrap().memory_bytes());
    }
    let group = cluster.members[1].group.as_mut().unwrap();
    let behind = group.raw.store().entries.bytes_between(group.emitted(), group.commit());
    assert!(behind > 5000, "{behind} bytes are pending");
    assert!(most <= 4 * 700 + 3500, "{most} bytes in memory");
    group.hold_committed(false);
    for _ in 0..200 {
        cluster.step(&Faults::NONE);
    }
    let group = cluster.members[1].group.as_ref().unwrap();
    assert!(group.raw.store().entries.bytes_between(group.emitted(), group.commit()) < 2000);
    assert_eq!(cluster.checker.problem, None);
}

#[test]
fn entries_written_during_a_snapshot_transfer_are_kept_up_to_a_limit() {
    let mut cluster = three_members();
    let commit = cluster.members[0].group.as_ref().unwrap().commit();
    let group = cluster.members[0].group.as_mut().unwrap();
    assert!(group.snapshots.begin(3, u64::MAX));
    group.snapshot_started(3, commit);
    let mut kept = Vec::new();
    for _ in 0..60 {
        let group = cluster.members[0].group.as_mut().unwrap();
        let _ = group.propose(Bytes::from(vec![7; 100]));
        // Simulates that the member fell behind during the snapshot.
        group.raw.raft.mut_prs().get_mut(3).unwrap().matched = commit;
        group.checkpointed(group.commit());
        let entries = &group.raw.store().entries;
        kept.push(entries.bytes_between(entries.base().0, group.commit()));
        cluster.step(&Faults { checkpoint: 0, ..Faults::NONE });
    }
    let most = kept.iter().copied().max().unwrap();
    assert!((1500..=4500).contains(&most), "{most} bytes are kept");
}

#[test]
fn a_group_grows_from_one_to_three_members_and_its_leader_can_be_removed() {
    let mut cluster = Cluster::new(5, 3, &[1], Bug::None);
    let mut reached = 0;
    for _ in 0..3000 {
        cluster.step(&Faults::NONE);
        let wanted: &[u16] = if reached == 0 { &[1, 2, 3] } else { &[2, 3] };
        reached += usize::from(cluster.set_members(wanted, &[]));
        if reached == 2 {
            break;
        }
    }
    for _ in 0..50 {
        cluster.step(&Faults::NONE);
    }
    assert_eq!((reached, &cluster.checker.problem), (2, &None));
    assert_eq!(cluster.members[1].group.as_ref().unwrap().members().voters, [2, 3]);
}

#[test]
fn malformed_messages_are_rejected() {
    let disk = Arc::new(Disk::default());
    let mut group =
        Group::new(GroupOptions::new(1, 1, 0), PersistentState::bootstrap(&[1, 2, 3]), disk, 0).unwrap();
    let mut rng = TestRng(3);
    for length in 0..200 {
        let bytes: Vec<_> = (0..length).map(|_| rng.next() as u8).collect();
        assert_eq!(group.step(2, &Bytes::from(bytes), 1), Err(InvalidMessage));
    }
}

/// Otherwise a new leader could offer a snapshot from before the beginning of the member's log.
#[test]
fn a_leader_learns_the_commit_index_from_members() {
    let mut cluster = three_members();
    cluster.crash(1);
    cluster.crash(2);
    let index = cluster.members[0].group.as_mut().unwrap().propose(Bytes::from(vec![7; 10])).unwrap();
    (0..20).for_each(|_| cluster.step(&Faults::NONE));
    let clock = cluster.members[0].clock(cluster.now);
    let first = cluster.members[0].group.as_mut().unwrap();
    first.become_follower(first.term());
    first.raw.raft.become_candidate();
    first.raw.raft.become_leader();
    assert!(first.commit() < index);
    let mut answer = Message::default();
    answer.set_msg_type(MessageType::MsgHeartbeatResponse);
    (answer.from, answer.to, answer.term, answer.commit) = (2, 1, first.term(), index);
    let bytes = wire::encode(answer, &first.raw.store().entries, true, None).unwrap().unwrap();
    first.step(2, &bytes, clock).unwrap();
    assert_eq!(first.commit(), index);
}

#[test]
fn damaged_messages_never_cause_a_panic() {
    let disk = Arc::new(Disk::default());
    let mut leader =
        Group::new(GroupOptions::new(1, 1, 0), PersistentState::bootstrap(&[1]), disk.clone(), 0).unwrap();
    let mut work = Work::default();
    let mut messages = Vec::new();
    for now_ms in (0..3000).step_by(50) {
        work.clear();
        leader.tick(now_ms);
        let _ = leader.set_members(&leader.members().change_to(&[1], &[2]));
        let _ = leader.propose(vec![1; 50]);
        leader.collect_work(now_ms, &mut work);
        disk.append(std::mem::take(&mut work.appends));
        disk.sync_to(disk.last());
        leader.synced(disk.last());
        messages.append(&mut work.messages);
    }
    assert!(messages.len() > 10);
    let mut rng = TestRng(4);
    for (_, message) in &messages {
        for _ in 0..50 {
            let mut damaged = message.to_vec();
            let at = rng.below(damaged.len() as u64) as usize;
            damaged[at] ^= 1 << rng.below(8);
            let disk = Arc::new(Disk::default());
            let mut group =
                Group::new(GroupOptions::new(1, 2, 0), PersistentState::default(), disk, 0).unwrap();
            let _ = group.step(1, &Bytes::from(damaged), 1);
            group.collect_work(1, &mut Work::default());
        }
    }
}

#[test]
fn a_lease_requires_promises_of_both_majorities() {
    let mut lease = Lease::default();
    lease.begin(4);
    let mut members = Membership::of_voters(&[1, 2, 3]).state;
    let mark = |sent_ms| HeartbeatContext { term: 4, sent_ms, promised_ms: 100 };
    let own = (1, Some(u64::MAX));
    assert_eq!(lease.valid_until_ms(own, &members), None);
    lease.on_heartbeat_response(2, mark(500));
    lease.on_heartbeat_response(3, HeartbeatContext { term: 3, ..mark(800) });
    assert_eq!(lease.valid_until_ms(own, &members), Some(590));
    lease.on_heartbeat_response(3, mark(700));
    lease.on_heartbeat_response(3, mark(600));
    assert_eq!(lease.valid_until_ms(own, &members), Some(790));
    members.voters_outgoing = vec![1, 4];
    assert_eq!(lease.valid_until_ms(own, &members), None);
    lease.on_heartbeat_response(4, HeartbeatContext { promised_ms: 1000, ..mark(100) });
    assert_eq!(lease.valid_until_ms(own, &members), Some(790));
    lease.on_heartbeat_response(4, HeartbeatContext { promised_ms: u64::MAX, ..mark(u64::MAX) });
    assert_eq!(HeartbeatContext::decode(&mark(77).encode()), Some(mark(77)));
}

#[test]
fn an_unchanged_heartbeat_context_extends_no_lease() {
    let mut cluster = three_members();
    let now_ms = cluster.members[0].clock(cluster.now) + 100;
    let member = &mut cluster.members[0];
    let first = member.group.as_mut().unwrap();
    member.disk.sync_to(member.disk.last());
    first.synced(member.disk.last());
    first.lease.begin(first.term());
    first.tick(now_ms);
    let mut work = Work::default();
    first.collect_work(now_ms, &mut work);
    let mut answers = 0;
    for (to, bytes) in &work.messages {
        let mut message = wire::decode(bytes).unwrap().message;
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.set_msg_type(MessageType::MsgHeartbeatResponse);
            (message.from, message.to) = (message.to, message.from);
            let answer = wire::encode(message, &first.raw.store().entries, false, None).unwrap().unwrap();
            first.step(*to, &answer, now_ms).unwrap();
            answers += 1;
        }
    }
    assert_eq!((answers, first.is_leader(), first.lease_until_ms(now_ms)), (2, true, 0));
}

#[test]
fn a_leader_elected_after_refused_connections_has_no_lease_before_the_old_one_expires() {
    let mut early_elections = 0;
    for steps in 0..20 {
        let mut cluster = three_members();
        (0..20 + steps).for_each(|_| cluster.step(&Faults::NONE));
        // A firewall refuses everything, but the leader is alive.
        cluster.cut.extend([(1, 2), (1, 3), (2, 1), (3, 1)]);
        cluster.refuse_connections(0);
        let start = cluster.now;
        while !cluster.members.iter().skip(1).any(|member| member.group.as_ref().unwrap().is_leader()) {
            cluster.step(&Faults::NONE);
        }
        early_elections += u32::from(cluster.now < start + 250.0);
        (0..100).for_each(|_| cluster.step(&Faults::NONE));
        assert_eq!(cluster.checker.problem, None);
        let has_lease = |member: &Member| {
            let clock = member.clock(cluster.now);
            member.group.as_ref().unwrap().lease_until_ms(clock) > clock
        };
        assert!(cluster.members.iter().skip(1).any(has_lease));
    }
    assert!(early_elections > 10, "{early_elections} elections did not wait for a timeout");
}

/// Returns member 5 of five, which has promised its vote at 1000 ms to node 1, the leader of term 2.
fn member_with_a_promise() -> (Group, Arc<Disk>) {
    let disk = Arc::new(Disk::default());
    let state = PersistentState::bootstrap(&[1, 2, 3, 4, 5]);
    let mut group = Group::new(GroupOptions::new(1, 5, 0), state, disk.clone(), 0).unwrap();
    assert!(supports_lease(&mut group, &disk, 1, 2, 1000));
    (group, disk)
}

/// Passes a leader's heartbeat to member 5. Returns whether the response contains a promise.
fn supports_lease(group: &mut Group, disk: &Disk, leader: NodeId, term: u64, now_ms: u64) -> bool {
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    (heartbeat.from, heartbeat.to, heartbeat.term) = (leader.into(), 5, term);
    heartbeat.context = HeartbeatContext { term, sent_ms: now_ms, promised_ms: 0 }.encode();
    let bytes = wire::encode(heartbeat, &group.raw.store().entries, false, None).unwrap().unwrap();
    group.step(leader, &bytes, now_ms).unwrap();
    let mut work = Work::default();
    group.collect_work(now_ms, &mut work);
    disk.append(std::mem::take(&mut work.appends));
    disk.sync_to(disk.last());
    group.synced(disk.last());
    group.collect_work(now_ms, &mut work);
    let mut messages = work.messages.iter().map(|(_, bytes)| wire::decode(bytes).unwrap().message);
    let response = messages.find(|message| message.get_msg_type() == MessageType::MsgHeartbeatResponse);
    HeartbeatContext::decode(&response.unwrap().context).unwrap().promised_ms > 0
}

#[test]
fn a_member_that_missed_an_election_supports_no_lease_before_its_promise_expires() {
    let (mut group, disk) = member_with_a_promise();
    let supported = [1100, 1399, 1400].map(|now_ms| supports_lease(&mut group, &disk, 3, 3, now_ms));
    assert_eq!(supported, [false, false, true]);
}

#[test]
fn only_a_transfer_by_the_promised_leader_lets_a_member_support_the_next_lease_at_once() {
    // Term 4 follows an order of the leader of term 3, which the member has missed.
    for (term, is_supported) in [(3, true), (4, false)] {
        let (mut group, disk) = member_with_a_promise();
        let mut request = Message::default();
        request.set_msg_type(MessageType::MsgRequestVote);
        (request.from, request.to, request.term) = (3, 5, term);
        request.context = CAMPAIGN_TRANSFER.to_vec();
        let bytes = wire::encode(request, &group.raw.store().entries, false, None).unwrap().unwrap();
        group.step(3, &bytes, 1050).unwrap();
        assert_eq!(supports_lease(&mut group, &disk, 3, term, 1100), is_supported, "term {term}");
    }
}

#[test]
fn a_leader_with_a_longer_election_timeout_has_no_lease_after_its_successor_is_elected() {
    let mut cluster = three_members();
    cluster.members[0].election_ticks = 200;
    cluster.crash(0);
    cluster.start(0);
    make_first_node_leader(&mut cluster);
    // It receives no messages and may believe to be the leader.
    cluster.cut.extend([(1, 2), (1, 3), (2, 1), (3, 1)]);
    let start = cluster.now;
    while !cluster.members.iter().skip(1).any(|member| member.group.as_ref().unwrap().is_leader()) {
        cluster.step(&Faults::NONE);
        assert!(cluster.now < start + 5000.0, "the others use their own election timeout");
    }
    for _ in 0..50 {
        cluster.step(&Faults::NONE);
    }
    assert_eq!(cluster.checker.problem, None);
}

#[test]
fn a_vote_promise_expires_and_does_not_exclude_the_leader() {
    let mut promise = VotePromise::new(Some(2), 1000);
    assert!(promise.allows(2, 10) && !promise.allows(3, 999) && promise.allows(3, 1000));
    promise.release_from(3);
    assert!(!promise.allows(3, 10));
    promise.release_from(2);
    assert!(promise.allows(3, 10));
    assert!(
        !VotePromise::new(None, 1000).allows(0, 10),
        "after a restart it is unknown to which leader it was given"
    );
}

/// Ticks that were due before the heartbeat are made up for after it.
#[test]
fn a_member_with_late_ticks_keeps_its_vote_promise() {
    let disk = Arc::new(Disk::default());
    let mut group =
        Group::new(GroupOptions::new(1, 2, 0), PersistentState::bootstrap(&[1, 2, 3]), disk, 0).unwrap();
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    (heartbeat.from, heartbeat.to, heartbeat.term) = (1, 2, 2);
    let bytes = wire::encode(heartbeat, &group.raw.store().entries, false, None).unwrap().unwrap();
    let heartbeat_ms = 149;
    group.step(1, &bytes, heartbeat_ms).unwrap();
    // The shortest possible timeout.
    group.election_timeouts.timeout = group.options.election_ticks;
    group.align_timeout();
    let campaign_ms = (heartbeat_ms..2000).find(|now_ms| {
        group.tick(*now_ms);
        group.raw.raft.state != StateRole::Follower
    });
    assert_eq!(campaign_ms, Some(550), "with the first tick 400 ms after the heartbeat");
}

#[test]
fn a_member_that_rejoins_an_idle_group_is_in_sync_again() {
    let mut cluster = three_members();
    for _ in 0..200 {
        cluster.step(&Faults::NONE);
    }
    cluster.crash(1);
    cluster.start(1);
    for _ in 0..300 {
        cluster.step(&Faults::NONE);
    }
    let first = cluster.members[0].group.as_ref().unwrap();
    let progress = first.member_progress();
    assert!(progress.iter().all(|member| member.lag_entries == 0), "{progress:?}");
    assert!(progress.iter().all(|member| member.is_in_sync), "{progress:?}");
}

#[test]
fn a_probe_is_sent_again_only_if_it_was_lost() {
    // The second copy of a small entry also has the leader's next entry; a large one fills the message.
    [100, 1000].into_iter().for_each(lose_a_probe_twice);
}

fn lose_a_probe_twice(entry_bytes: usize) {
    const QUIET: Faults = Faults { checkpoint: 0, ..Faults::NONE };
    let mut cluster = three_members();
    (0..20).for_each(|_| cluster.step(&QUIET));
    let clock = cluster.members[0].clock(cluster.now);
    let first = cluster.members[0].group.as_mut().unwrap();
    first.on_link_change(3, LinkState::Down, clock);
    first.on_link_change(3, LinkState::Up, clock);
    cluster.members[0].propose(Bytes::from(vec![7; entry_bytes]), &mut cluster.checker);
    cluster.withheld_appends = Some((3, Vec::new()));
    (0..100).for_each(|_| cluster.step(&QUIET));
    let copies = |appends: &[Bytes]| {
        appends.iter().filter(|bytes| !wire::decode(bytes).unwrap().message.entries.is_empty()).count()
    };
    let (_, appends) = cluster.withheld_appends.replace((3, Vec::new())).unwrap();
    assert!(appends.len() > 5);
    assert_eq!(copies(&appends), 1);

    // The probe is lost, and its repetitions arrive late, with heartbeats between them.
    for repetition in &appends[1..] {
        let clock = cluster.members[2].clock(cluster.now);
        cluster.members[2].group.as_mut().unwrap().step(1, repetition, clock).unwrap();
        (0..10).for_each(|_| cluster.step(&QUIET));
    }
    assert_eq!(copies(&cluster.withheld_appends.take().unwrap().1), 1);

    // The second copy is lost together with its repetitions.
    (0..50).for_each(|_| cluster.step(&QUIET));
    assert!(cluster.has_settled(&[1, 2, 3]));
}
