//! Snapshots that must arrive.

use bytes::Bytes;

use super::cluster::{GROUP, NODES, Session, TestCluster, publish};
use super::{completed_requests, message_count};
use crate::groups::row::RESTORING_ROW;
use crate::inputs::GroupInput;
use crate::peer::SnapshotPiece;

#[test]
fn a_leader_blocked_by_a_missing_snapshot_sends_it() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let others: Vec<_> = NODES.into_iter().filter(|node| *node != leader).collect();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(300);
    cluster.checkpoint(leader);
    session.request(&cluster, leader, queue, publish(&["after the checkpoint"]));
    cluster.advance(300);

    // Of three members, one is down and one has lost its disk.
    cluster.kill(others[0]);
    cluster.wipe(others[0]);
    cluster.kill(others[1]);
    let last = session.request(&cluster, leader, queue, publish(&["not committed"]));
    cluster.advance(20);
    cluster.start(others[0]);
    cluster.advance(3000);
    // The leader has stepped down and been elected again, so sessions must resend.
    session.process_answers(&cluster);
    session.resend(&cluster, leader);
    cluster.advance(300);
    assert!(completed_requests(&cluster, leader).contains(&last));
    assert_eq!(message_count(&mut cluster, queue), 3);
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn a_delayed_snapshot_of_a_former_leader_does_not_abort_the_current_one() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let others: Vec<_> = NODES.into_iter().filter(|node| *node != leader).collect();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(300);
    cluster.checkpoint(leader);
    cluster.kill(others[0]);
    cluster.wipe(others[0]);
    cluster.start(others[0]);
    for _ in 0..10_000 {
        if cluster.store(others[0]).get_group(GROUP, RESTORING_ROW).unwrap().is_some() {
            break;
        }
        cluster.step();
        cluster.now_ms += 1;
    }
    let delayed = SnapshotPiece::Begin { group: GROUP, id: 1, index: 2, term: 1, context: Bytes::new() };
    cluster.send_input(others[0], GroupInput::Snapshot(others[1], delayed));
    cluster.advance(3000);
    assert_eq!(message_count(&mut cluster, queue), 1);
    assert!(cluster.status(leader).members.iter().all(|member| member.is_in_sync));
}
