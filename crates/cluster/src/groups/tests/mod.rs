//! A group on three nodes: changes of leader, restarts, snapshots and membership changes.

mod cluster;
mod consumer_recovery;
mod dead_letters;
mod deliveries;
mod disconnected_nodes;
mod long_rounds;
mod message_jobs;
mod snapshot_transfer;

use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::QueueId;
use warren_broker::queue::{BASIC_GET_CONSUMER, GetReply};
use warren_node::base::requests::{DeleteCondition, QueueRequest, QueueResponse};
use warren_replication::MembersChange;
use warren_storage::ColdBatch;

use crate::groups::row::{GroupRow, STATE_ROW};
use crate::inputs::{GroupControl, GroupInput};
use crate::queue_requests::Response;
use cluster::{GROUP, Session, TestCluster, consume, delivered, publish, settle};

/// Number of the first message without a priority in a quorum queue. The highest byte selects the lane of priority 4.
const FIRST_SEQ: u64 = (255 - 4) << 56;

/// Returns the number of messages in a queue, after all members have caught up.
fn message_count(cluster: &mut TestCluster, queue: QueueId) -> u64 {
    cluster.advance(300);
    cluster.digests().get(&queue).map_or(0, |digest| digest.alive)
}

/// Returns the numbers of the requests that are complete according to a node's session.
fn completed_requests(cluster: &TestCluster, node: u16) -> Vec<u64> {
    let answers = cluster.answers.get(&node).into_iter().flatten();
    let mut numbers: Vec<_> = answers
        .filter_map(|answer| match answer {
            Response::Done(first, last) | Response::PublishesDone(first, last) => Some(*first..=*last),
            _ => None,
        })
        .flatten()
        .collect();
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

#[test]
fn published_messages_are_replicated_and_delivered_through_other_nodes() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    cluster.advance(300);
    let (mut publisher, mut consumer) = (Session::new(1), Session::new(3));
    consumer.request(&cluster, leader, queue, consume(3, false));
    publisher.request(&cluster, leader, queue, publish(&["a", "b"]));
    publisher.request(&cluster, leader, queue, publish(&["c"]));
    cluster.advance(50);
    assert_eq!(completed_requests(&cluster, 1), [1, 2]);
    let deliveries = delivered(&cluster.answers[&3]);
    assert_eq!(deliveries.iter().map(|(_, body, _)| body.as_str()).collect::<Vec<_>>(), ["a", "b", "c"]);
    assert!(deliveries.iter().all(|(.., redelivered)| !redelivered));
    assert_eq!(message_count(&mut cluster, queue), 3);
    consumer.request(&cluster, leader, queue, settle(3, Settlement::Ack, &[(deliveries[0].0, 2)]));
    cluster.advance(50);
    assert_eq!((completed_requests(&cluster, 3), message_count(&mut cluster, queue)), (vec![1, 2], 1));
    for node in cluster::NODES {
        assert_eq!(cluster.known_leaders[&node].0, Some(leader), "all nodes know the leader");
    }
}

#[test]
fn a_minority_neither_confirms_nor_delivers() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    cluster.advance(300);
    let others: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != leader).collect();
    cluster.cut_links.extend(others.iter().map(|other| (leader, *other)));
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, consume(9, false));
    session.request(&cluster, leader, queue, publish(&["lost"]));
    cluster.advance(100);
    assert!(delivered(cluster.answers.get(&leader).map_or(&[], Vec::as_slice)).is_empty());
    assert!(!completed_requests(&cluster, leader).contains(&2));

    // The other nodes elect a leader.
    let next = cluster.leader_except(&[leader]);
    let mut other = Session::new(next);
    other.request(&cluster, next, queue, publish(&["kept"]));
    cluster.advance(1500);
    assert_eq!(completed_requests(&cluster, next), [1]);
    // The old leader has stepped down and redirects the session.
    assert!(cluster.answers[&leader].iter().any(|answer| matches!(answer, Response::NotLeader)));
    cluster.cut_links.clear();
    cluster.advance(2000);
    session.process_answers(&cluster);
    let next = cluster.leader();
    session.resend(&cluster, next);
    cluster.advance(200);
    assert!(completed_requests(&cluster, leader).contains(&2));
    assert_eq!(message_count(&mut cluster, queue), 2, "no message is lost or duplicated");
}

#[test]
fn killing_the_leader_neither_loses_nor_duplicates_messages() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let mut session = Session::new(2);
    let mut last = 0;
    for round in 0..5 {
        let leader = cluster.leader();
        if round > 0 {
            session.resend(&cluster, leader);
        }
        for at in 0..20 {
            let body = format!("{round}-{at}");
            last = session.request(&cluster, leader, queue, publish(&[&body]));
        }
        // Some requests are complete, some are in flight, some have only reached the leader that dies.
        cluster.now_ms += 1;
        for _ in 0..round + 1 {
            cluster.advance(10);
        }
        session.process_answers(&cluster);
        let victim = if leader == 2 { 1 } else { leader };
        if leader != 2 {
            cluster.kill(victim);
            let next = cluster.leader_except(&[victim]);
            session.resend(&cluster, next);
            cluster.advance(200);
            session.process_answers(&cluster);
            cluster.start(victim);
        } else {
            cluster.send_input(2, GroupInput::Control(GroupControl::TransferLeadership(3)));
        }
        cluster.advance(1000);
        session.process_answers(&cluster);
    }
    let leader = cluster.leader();
    session.resend(&cluster, leader);
    cluster.advance(1000);
    session.process_answers(&cluster);
    assert!(session.sent.is_empty(), "{:?}", session.sent.len());
    assert_eq!(completed_requests(&cluster, 2).last(), Some(&last));
    assert_eq!(message_count(&mut cluster, queue), 100);
}

#[test]
fn acknowledgements_survive_a_change_of_leader_and_other_messages_are_redelivered() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let node = *cluster::NODES.iter().find(|node| **node != leader).unwrap();
    let mut session = Session::new(node);
    session.request(&cluster, leader, queue, consume(5, false));
    session.request(&cluster, leader, queue, publish(&["a", "b", "c"]));
    cluster.advance(300);
    let deliveries = delivered(&cluster.answers[&node]);
    assert_eq!(deliveries.len(), 3);
    session.process_answers(&cluster);
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]);
    session.attempt += 1;
    session.request(&cluster, next, queue, settle(5, Settlement::Ack, &[(deliveries[0].0, 1)]));
    cluster.answers.clear();
    session.request(&cluster, next, queue, consume(5, true));
    // Deliveries wait for the end of the old lease: one election timeout and one tick.
    cluster.advance(450);
    let again = delivered(&cluster.answers[&node]);
    assert_eq!(again.iter().map(|(_, body, _)| body.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    assert!(again.iter().all(|(.., redelivered)| *redelivered));
    assert_eq!(message_count(&mut cluster, queue), 2);
}

#[test]
fn unacknowledged_messages_of_a_dead_node_are_requeued() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let others: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != leader).collect();
    let mut dead = Session::new(others[0]);
    dead.request(&cluster, leader, queue, consume(5, false));
    dead.request(&cluster, leader, queue, publish(&["a", "b"]));
    cluster.advance(300);
    assert_eq!(delivered(&cluster.answers[&others[0]]).len(), 2);
    cluster.kill(others[0]);
    cluster.advance(50);
    let mut other = Session::new(others[1]);
    other.request(&cluster, leader, queue, QueueRequest::Get { no_ack: false });
    cluster.advance(300);
    let reply = cluster.answers[&others[1]].iter().find_map(|answer| match answer {
        Response::Reply(1, QueueResponse::Get(Some(reply))) => Some(reply),
        _ => None,
    });
    let Some(&GetReply::Message { consumer, redelivered: true, requeues: 0, .. }) = reply else {
        panic!("{reply:?}")
    };
    other.request(&cluster, leader, queue, settle(consumer, Settlement::Ack, &[(FIRST_SEQ, 1)]));
    cluster.advance(100);
    assert_eq!(message_count(&mut cluster, queue), 1);
}

#[test]
fn a_restarted_member_catches_up_from_the_log_or_a_snapshot() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let others: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != leader).collect();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(300);
    cluster.kill(others[0]);
    session.request(&cluster, leader, queue, publish(&["b", "c"]));
    cluster.advance(300);
    cluster.start(others[0]);
    cluster.advance(500);
    let count = message_count(&mut cluster, queue);
    assert_eq!((count, cluster.snapshot_pieces), (3, 0), "the log is sufficient");

    // Release the log records that the member needs.
    cluster.kill(others[0]);
    let large = "x".repeat(100_000);
    for _ in 0..20 {
        session.request(&cluster, leader, queue, publish(&[&large]));
        cluster.advance(20);
    }
    session.request(&cluster, leader, queue, settle(BASIC_GET_CONSUMER, Settlement::Ack, &[(FIRST_SEQ, 2)]));
    cluster.advance(2000);
    cluster.checkpoint(leader);
    cluster.checkpoint(others[1]);
    cluster.wipe(others[0]);
    let new = session.request(&cluster, leader, queue, publish(&["behind"]));
    cluster.advance(100);
    assert!(completed_requests(&cluster, leader).contains(&new));
    cluster.start(others[0]);
    cluster.advance(3000);
    assert!(cluster.snapshot_pieces > 3);
    assert_eq!(message_count(&mut cluster, queue), 22);
    let status = cluster.status(leader);
    assert!(
        status.members.iter().all(|member| member.is_in_sync && !member.is_receiving_snapshot),
        "{status:?}"
    );
    // The member can lead again.
    cluster.send_input(leader, GroupInput::Control(GroupControl::TransferLeadership(others[0])));
    cluster.advance(500);
    assert_eq!(cluster.leader(), others[0]);
    assert_eq!(message_count(&mut cluster, queue), 22);
}

#[test]
fn membership_changes_alone_do_not_retain_the_log() {
    let mut cluster = TestCluster::new();
    let leader = cluster.leader();
    let other = if leader == 3 { 2 } else { 3 };
    let voters: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != other).collect();
    for (voters, learners) in [(voters, vec![other]), (cluster::NODES.to_vec(), Vec::new())] {
        let (reply, mut started) = tokio::sync::oneshot::channel();
        let change = MembersChange {
            from: cluster.status(leader).members_version,
            leaving: learners.clone(),
            voters,
            learners,
        };
        let control = GroupControl::SetMembers(change, reply);
        cluster.send_input(leader, GroupInput::Control(control));
        cluster.advance(500);
        assert!(started.try_recv().unwrap());
    }
    assert!(cluster.log_records(leader) > 4, "the membership changes are logged");
    cluster.checkpoint(leader);
    assert_eq!(cluster.leader(), leader);
    // The Raft state, and the record that triggered it.
    assert!(cluster.log_records(leader) <= 2, "{} records are left", cluster.log_records(leader));
}

#[test]
fn a_group_that_waits_for_metadata_does_not_retain_the_log() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let other = if leader == 3 { 2 } else { 3 };
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(300);
    cluster.checkpoint(other);
    cluster.kill(other);
    // The node restarts without the metadata.
    let metadata_index = std::mem::take(&mut cluster.metadata_index);
    cluster.start(other);
    cluster.metadata_index = metadata_index;
    session.request(&cluster, leader, queue, publish(&["b", "c"]));
    cluster.advance(500);
    cluster.checkpoint(other);
    let (_, last) = cluster.log_bounds(other);
    cluster.checkpoint(other);
    let (first, _) = cluster.log_bounds(other);
    assert!(first > last, "the log begins at {first}, after {last}");
    cluster.kill(other);
    cluster.start(other);
    cluster.advance(1000);
    assert_eq!(message_count(&mut cluster, queue), 3);
}

#[test]
fn deleting_a_queue_deletes_its_messages_on_all_members() {
    let mut cluster = TestCluster::new();
    let (deleted, kept) = (cluster.declare("deleted"), cluster.declare("kept"));
    let leader = cluster.leader();
    let mut session = Session::new(1);
    session.request(&cluster, leader, deleted, publish(&["a"]));
    session.request(&cluster, leader, kept, publish(&["b"]));
    cluster.advance(300);
    session.request(&cluster, leader, deleted, QueueRequest::Delete(DeleteCondition::default()));
    cluster.advance(100);
    assert!(
        cluster.answers[&1]
            .iter()
            .any(|answer| matches!(answer, Response::Reply(3, QueueResponse::Delete(Ok(1)))))
    );
    assert_eq!(message_count(&mut cluster, deleted), 1, "the queue still exists");
    cluster.delete(deleted);
    // The queue is gone, also for entries in flight.
    session.request(&cluster, leader, deleted, publish(&["nowhere"]));
    cluster.advance(300);
    assert_eq!((message_count(&mut cluster, deleted), message_count(&mut cluster, kept)), (0, 1));
    for node in cluster::NODES {
        cluster.checkpoint(node);
    }
    for node in cluster::NODES {
        cluster.kill(node);
        cluster.start(node);
    }
    cluster.leader();
    cluster.advance(1000);
    assert_eq!((message_count(&mut cluster, deleted), message_count(&mut cluster, kept)), (0, 1));
}

#[test]
fn a_stopping_leader_first_transfers_leadership() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    cluster.advance(500);
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    let (reply, mut stopped) = tokio::sync::oneshot::channel();
    cluster.send_input(leader, GroupInput::Stop(reply));
    cluster.advance(500);
    stopped.try_recv().unwrap();
    let next = cluster.leader();
    assert_ne!(next, leader);
    session.process_answers(&cluster);
    session.resend(&cluster, next);
    cluster.advance(200);
    assert_eq!(message_count(&mut cluster, queue), 1);
    assert_eq!(completed_requests(&cluster, leader), [1]);
}

#[test]
fn a_leader_with_a_stalled_disk_steps_down() {
    let mut cluster = TestCluster::new();
    cluster.declare("q");
    let leader = cluster.leader();
    cluster.advance(500);
    cluster.send_input(leader, GroupInput::Control(GroupControl::DiskStalled(true)));
    cluster.advance(1500);
    assert_ne!(cluster.leader_except(&[leader]), leader);
    assert_eq!(cluster.status(leader).group, GROUP);
}

#[test]
fn a_backlog_larger_than_memory_survives_changes_of_leader() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let mut session = Session::new(2);
    let body = "y".repeat(20_000);
    let mut leader = cluster.leader();
    for round in 0..3 {
        for _ in 0..60 {
            session.request(&cluster, leader, queue, publish(&[&body]));
            cluster.advance(10);
        }
        session.process_answers(&cluster);
        if round == 1 {
            cluster.checkpoint(leader);
        }
        let other = *cluster::NODES.iter().find(|node| **node != leader).unwrap();
        cluster.send_input(leader, GroupInput::Control(GroupControl::TransferLeadership(other)));
        cluster.advance(1000);
        leader = cluster.leader();
        session.resend(&cluster, leader);
        cluster.advance(500);
        session.process_answers(&cluster);
        assert!(session.sent.is_empty());
    }
    assert_eq!(message_count(&mut cluster, queue), 180);
    let consumer = 7;
    session.request(&cluster, leader, queue, consume(consumer, false));
    cluster.advance(1000);
    assert_eq!(delivered(&cluster.answers[&2]).len(), 180);
}

#[test]
fn a_checkpoint_requires_the_metadata_declared_while_it_was_made() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(300);
    for node in cluster::NODES {
        let (reply, _done) = tokio::sync::oneshot::channel();
        cluster.send_input(node, GroupInput::Checkpoint(reply));
        cluster.declare("late");
        cluster.advance(100);
        let row = cluster.store(node).get_group(GROUP, STATE_ROW).unwrap().unwrap();
        let row = GroupRow::decode(&row).unwrap();
        assert_eq!(row.metadata_index, cluster.metadata_index, "node {node}, leader {leader}");
    }
}

#[test]
fn a_snapshot_removes_the_remains_of_an_interrupted_one() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let other = if leader == 3 { 2 } else { 3 };
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a", "b"]));
    cluster.advance(300);
    cluster.kill(other);
    session.request(&cluster, leader, queue, publish(&["c"]));
    cluster.advance(300);
    cluster.checkpoint(leader);
    cluster.wipe(other);
    // Queues left by an interrupted snapshot whose declarations never reach this node.
    let store = cluster.store(other);
    let mut batch = ColdBatch::new();
    batch.put_queue(70, b"row");
    batch.put_chunk(71, 5, b"descriptor", b"data");
    store.write(batch).unwrap();
    store.flush().unwrap();
    assert_eq!(store.queue_from(2).unwrap(), Some(70));
    assert_eq!(store.queue_from(71).unwrap(), Some(71));
    cluster.start(other);
    cluster.advance(3000);
    assert!(cluster.snapshot_pieces > 0);
    assert_eq!(message_count(&mut cluster, queue), 3);
    assert_eq!(cluster.store(other).queue_from(queue.0 + 1).unwrap(), None);
}

fn set_members(cluster: &mut TestCluster, leader: u16, voters: &[u16], leaving: &[u16]) {
    let (reply, mut started) = tokio::sync::oneshot::channel();
    let from = cluster.status(leader).members_version;
    let (voters, leaving) = (voters.to_vec(), leaving.to_vec());
    let change = MembersChange { from, voters, learners: Vec::new(), leaving };
    cluster.send_input(leader, GroupInput::Control(GroupControl::SetMembers(change, reply)));
    cluster.advance(3000);
    assert!(started.try_recv().unwrap());
}

#[test]
fn a_member_removed_while_down_deletes_its_replica_after_a_restart() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let other = if leader == 3 { 2 } else { 3 };
    let remaining: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != other).collect();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a", "b"]));
    cluster.advance(300);
    cluster.checkpoint(other);
    assert_eq!(cluster.store(other).queue_from(0).unwrap(), Some(queue.0));
    cluster.kill(other);
    set_members(&mut cluster, leader, &remaining, &[other]);
    for crashes in 0..4 {
        cluster.start(other);
        // Crash at different stages of the removal.
        cluster.advance(crashes * 10);
        cluster.kill(other);
        cluster.advance(100);
    }
    cluster.start(other);
    cluster.advance(1000);
    let status = cluster.status(other);
    assert!(status.members.is_empty() && status.commit_index == 0, "{status:?}");
    assert_eq!(cluster.store(other).queue_from(0).unwrap(), None);
    cluster.checkpoint(other);
    assert!(cluster.log_records(other) <= 1, "{} records are left", cluster.log_records(other));
    assert_eq!(cluster.leader(), leader, "no election has taken place");
    // The node can become a member again.
    set_members(&mut cluster, leader, &cluster::NODES, &[]);
    assert_eq!(message_count(&mut cluster, queue), 2);
    cluster.send_input(leader, GroupInput::Control(GroupControl::TransferLeadership(other)));
    cluster.advance(500);
    assert_eq!(cluster.leader(), other);
    assert_eq!(message_count(&mut cluster, queue), 2);
}

#[test]
fn a_removed_member_deletes_its_replica() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let other = if leader == 3 { 2 } else { 3 };
    let remaining: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != other).collect();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(300);
    set_members(&mut cluster, leader, &remaining, &[other]);
    let status = cluster.status(other);
    assert!(status.members.is_empty() && status.commit_index == 0, "{status:?}");
    // Removing the leader first transfers leadership.
    let left = remaining.iter().copied().find(|node| *node != leader).unwrap();
    set_members(&mut cluster, leader, &[left], &[leader]);
    let leader_now = cluster.leader();
    assert_eq!(leader_now, left);
    set_members(&mut cluster, left, &[left], &[leader]);
    let status = cluster.status(leader);
    assert!(status.members.is_empty() && status.commit_index == 0, "{status:?}");
}
