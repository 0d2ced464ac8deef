//! Members that sleep through ticks.

use raft::StateRole;

use super::cluster::{Cluster, Faults};
use super::member::Bug;
use crate::{Group, LinkState, Work};

/// Returns the members of a group that has had nothing to do for a while.
fn quiet_members(seed: u64) -> impl Iterator<Item = Group> {
    let mut cluster = Cluster::new(seed, 3, &[1, 2, 3], Bug::None);
    cluster.quiet = true;
    (0..400).for_each(|_| cluster.step(&Faults::NONE));
    cluster.members.into_iter().filter_map(|member| member.group)
}

#[test]
fn leaders_send_their_heartbeats_at_the_same_times_and_sleep_in_between() {
    for seed in 0..20 {
        let mut leader = quiet_members(seed).find(Group::is_leader).unwrap();
        let at_ms = leader.next_tick_ms().unwrap();
        leader.tick(at_ms - 1);
        assert!(leader.raw.raft.msgs.is_empty(), "seed {seed}");
        leader.tick(at_ms);
        assert_eq!((at_ms % 100, leader.raw.raft.msgs.len()), (0, 2), "seed {seed}");
        assert_eq!(leader.next_tick_ms(), Some(at_ms + 100));
    }
}

#[test]
fn heartbeats_do_not_wait_for_the_sync_of_a_checkpoint() {
    let mut leader = quiet_members(1).find(Group::is_leader).unwrap();
    let (at_ms, mut work) = (leader.next_tick_ms().unwrap(), Work::default());
    leader.log_writer.request_checkpoint(false);
    leader.tick(at_ms);
    leader.collect_work(at_ms, &mut work);
    assert_eq!((work.appends.len(), work.messages.len()), (1, 2));
}

#[test]
fn idle_heartbeats_keep_a_busy_leader_and_a_leader_of_busy_followers_in_office() {
    for is_leader_busy in [true, false] {
        let (busy, mut others): (Vec<_>, Vec<_>) =
            quiet_members(1).partition(|it| it.is_leader() == is_leader_busy);
        let heartbeats =
            Vec::from_iter(busy.iter().map(|member| (member.options.node, member.idle_heartbeats())));
        for member in &mut others {
            let (state, own) = (member.raw.raft.state, member.options.node);
            for _ in 0..100 {
                for (from, messages) in &heartbeats {
                    for (_, message) in messages.iter().filter(|(to, _)| *to == own) {
                        member.step(*from, message, member.now_ms).unwrap();
                    }
                }
                member.tick(member.now_ms + 50);
                assert_eq!(member.raw.raft.state, state);
            }
            assert!(member.lease_until_ms(member.now_ms) <= member.now_ms);
        }
    }
}

#[test]
fn a_follower_that_sleeps_notices_a_silent_leader_at_the_same_time() {
    let campaign_ms = |seed, next_ms: fn(&Group) -> u64| {
        let mut follower = quiet_members(seed).find(|member| !member.is_leader()).unwrap();
        while follower.raw.raft.state == StateRole::Follower {
            follower.tick(next_ms(&follower));
        }
        follower.now_ms
    };
    for seed in 0..20 {
        let awake_ms = campaign_ms(seed, |follower| follower.now_ms + 1);
        assert_eq!(campaign_ms(seed, |follower| follower.next_tick_ms().unwrap()), awake_ms, "seed {seed}");
    }
}

#[test]
fn the_survivors_of_a_leader_do_not_campaign_in_step() {
    for noticed_ticks in [[0, 0], [0, 1], [1, 0], [0, 2], [2, 0]] {
        let mut followers = quiet_members(1).filter(|member| !member.is_leader());
        let mut pair = [(); 2].map(|()| followers.next().unwrap());
        let is_elected = (0..8).any(|tick| {
            for (member, noticed_tick) in pair.iter_mut().zip(noticed_ticks) {
                member.tick((member.now_ms + 1).next_multiple_of(50));
                if let Some(leader) = member.leader().filter(|_| tick == noticed_tick) {
                    member.on_link_change(leader, LinkState::Dead, member.now_ms);
                }
            }
            // Pre-votes, votes and their responses cross each other.
            for _ in 0..4 {
                for message in
                    pair.each_mut().map(|member| std::mem::take(&mut member.raw.raft.msgs)).concat()
                {
                    if let Some(receiver) = pair.iter_mut().find(|member| member.own_id() == message.to) {
                        receiver.raw.step(message).unwrap();
                        receiver.align_timeout();
                    }
                }
            }
            pair.iter().any(|member| member.raw.raft.state == StateRole::Leader)
        });
        assert!(is_elected, "{noticed_ticks:?}");
    }
}
