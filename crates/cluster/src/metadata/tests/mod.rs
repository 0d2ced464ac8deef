//! Metadata in a cluster: nodes that join late, restart or are disconnected end up with the same state.

mod cluster;
mod disk;
mod long_entries;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{Home, METADATA_GROUP};
use warren_broker::topology::Command;
use warren_node::base::inputs::MetadataInput;
use warren_node::base::requests::DeleteCondition;

use crate::inputs::MetadataGroupInput;
use crate::metadata_command::MetadataCommand;
use crate::peer::{LinkState, PeerMessage, SnapshotPiece};
use cluster::{MetadataCluster, STEPS_PER_TICK, queue};

#[test]
fn a_new_cluster_accepts_declarations_immediately() {
    let mut cluster = MetadataCluster::with_nodes(1);
    let id = cluster.declare(1, queue("q", true, true));
    assert!(cluster.nodes[&1].group_queues.contains(&id));
    cluster.kill(1);
    cluster.start(1);
    cluster.advance(200);
    assert!(cluster.nodes[&1].has("q"));
    assert!(cluster.declare(1, queue("r", true, false)) > id);
    cluster.check_equal();
}

#[test]
fn declarations_on_any_node_reach_all_nodes() {
    let mut cluster = MetadataCluster::with_nodes(3);
    for (node, name) in [(1, "one"), (2, "two"), (3, "three")] {
        cluster.declare(node, queue(name, true, false));
        let home = |on: u16| cluster.nodes[&on].shared.topology().queue("/", name).map(|queue| queue.home);
        for on in 1..=3 {
            assert_eq!(home(on), Some(Home::Node(node)), "{name} on node {on}");
        }
    }
    let again = cluster.apply(3, queue("one", true, false));
    cluster.advance(200);
    let again = again.ok().outcome;
    assert!(!again.created && again.queue.unwrap().home == Home::Node(1));
    let other = cluster.apply(2, queue("one", false, false));
    cluster.advance(200);
    assert!(other.error_text().contains("inequivalent arg 'durable'"));
    cluster.check_equal();
}

#[test]
fn many_declarations_share_few_log_entries() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let follower = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    let before = cluster.nodes[&1].cluster.metadata_index();
    let pending: Vec<_> =
        (0..2_000).map(|n| cluster.apply(follower, queue(&format!("q{n}"), true, true))).collect();
    cluster.advance(1_000);
    for pending in pending {
        assert!(pending.ok().outcome.created);
    }
    let entries = cluster.nodes[&1].cluster.metadata_index() - before;
    assert!(entries < 20, "{entries} entries");
    cluster.check_equal();
}

#[test]
fn requests_to_a_dead_leader_are_applied_exactly_once() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    let requester = (1..=3).find(|node| *node != leader).unwrap();
    let pending: Vec<_> =
        (0..50).map(|n| cluster.apply(requester, queue(&format!("q{n}"), true, false))).collect();
    cluster.advance(10);
    cluster.kill(leader);
    cluster.advance(5_000);
    for pending in pending {
        assert!(pending.ok().outcome.created, "each queue is new and reported as such");
    }
    cluster.start(leader);
    cluster.advance(3_000);
    cluster.check_equal();
    assert_eq!(cluster.nodes[&requester].shared.topology().queues("/").len(), 50);
}

#[test]
fn a_declaration_is_answered_after_all_nodes_know_the_queue() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let late = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    for requester in (1..=3).filter(|node| *node != late) {
        let name = format!("of-{requester}");
        cluster.delayed_node = Some(late);
        let mut pending = cluster.apply(requester, queue(&name, true, true));
        cluster.advance(500);
        assert!(pending.try_take().is_none() && !cluster.nodes[&late].has(&name));
        cluster.delayed_node = None;
        cluster.advance(100);
        assert!(pending.ok().outcome.created && cluster.nodes[&late].has(&name));
        // For an existing queue, there is nothing to wait for.
        cluster.delayed_node = Some(late);
        let pending = cluster.apply(requester, queue(&name, true, true));
        cluster.advance(100);
        assert!(!pending.ok().outcome.created);
        cluster.delayed_node = None;
        cluster.advance(100);
    }
}

#[test]
fn a_stuck_node_delays_answers_only_while_it_considers_itself_up_to_date() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let late = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    let requester = (1..=3).find(|node| *node != late).unwrap();
    let is_up_to_date =
        |cluster: &MetadataCluster| cluster.nodes[&late].cluster.state.is_up_to_date(cluster.now_ms);
    assert!(is_up_to_date(&cluster));
    cluster.delayed_node = Some(late);
    let mut pending = cluster.apply(requester, queue("q", true, true));
    let mut answered = None;
    while answered.is_none() {
        cluster.advance(10);
        answered = pending.try_take();
        assert!(answered.is_none() || !is_up_to_date(&cluster));
    }
    assert!(answered.unwrap().is_ok() && !cluster.nodes[&late].has("q"));
    cluster.delayed_node = None;
    cluster.advance(1_000);
    assert!(is_up_to_date(&cluster) && cluster.nodes[&late].has("q"));
}

#[test]
fn a_paused_sole_voter_does_not_stay_up_to_date_when_another_voter_joins() {
    let joining_cluster = || {
        let mut cluster = MetadataCluster::with_nodes(1);
        cluster.start_join(2);
        cluster
    };
    let mut reference = joining_cluster();
    let started_ms = reference.now_ms;
    while reference.nodes[&1].is_sole_voter() {
        reference.advance(10);
    }
    let sole_voter_ms = reference.now_ms - started_ms;
    let mut up_to_date_count = 0;
    for turns in 0..3 * STEPS_PER_TICK {
        let mut cluster = joining_cluster();
        cluster.advance(sole_voter_ms.saturating_sub(20));
        for turn in 0..turns {
            cluster.now_ms += if turn.is_multiple_of(STEPS_PER_TICK) { 10 } else { 0 };
            cluster.step();
        }
        cluster.cut(2, LinkState::Down);
        // The lease has expired when the node continues.
        cluster.now_ms += 5_000;
        cluster.advance(2_000);
        let is_up_to_date = cluster.nodes[&1].cluster.state.is_up_to_date(cluster.now_ms);
        assert_eq!(is_up_to_date, cluster.nodes[&1].is_sole_voter(), "disconnected after {turns} steps");
        up_to_date_count += u32::from(is_up_to_date);
    }
    assert!((1..3 * STEPS_PER_TICK).contains(&up_to_date_count), "both cases must occur: {up_to_date_count}");
}

#[test]
fn a_disconnected_node_delays_answers_only_while_it_considers_itself_up_to_date() {
    for state in [LinkState::Down, LinkState::Dead] {
        let mut cluster = MetadataCluster::with_nodes(3);
        let cut = (1..=3).find(|node| *node != cluster.leader()).unwrap();
        let requester = (1..=3).find(|node| *node != cut).unwrap();
        cluster.cut(cut, state);
        let started_ms = cluster.now_ms;
        let mut pending = cluster.apply(requester, queue("q", true, true));
        while pending.try_take().is_none() {
            cluster.advance(10);
        }
        // A node that refuses connections may still accept messages.
        assert!(!cluster.nodes[&cut].cluster.state.is_up_to_date(cluster.now_ms));
        let took_ms = cluster.now_ms - started_ms;
        assert!(took_ms <= 1_700, "{took_ms} ms");
        let pending = cluster.apply(requester, queue("next", true, true));
        cluster.advance(50);
        assert!(pending.ok().outcome.created, "the node is not waited for again");
    }
}

#[test]
fn declarations_wait_for_a_node_that_only_the_leader_reaches() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    let mut others = (1..=3).filter(|node| *node != leader);
    let (requester, late) = (others.next().unwrap(), others.next().unwrap());
    cluster.link(requester, late, LinkState::Down);
    cluster.advance(3_000);
    cluster.delayed_node = Some(late);
    let mut pending = cluster.apply(requester, queue("q", true, true));
    cluster.advance(500);
    assert!(pending.try_take().is_none() && cluster.nodes[&late].cluster.state.is_up_to_date(cluster.now_ms));
    cluster.delayed_node = None;
    cluster.advance(50);
    assert!(pending.ok().outcome.created && cluster.nodes[&late].has("q"));
}

#[test]
fn nodes_stay_up_to_date_while_the_leader_changes() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    cluster.kill(leader);
    for _ in 0..300 {
        cluster.advance(10);
        assert!(cluster.nodes.values().all(|node| node.cluster.state.is_up_to_date(cluster.now_ms)));
    }
}

#[test]
fn a_long_gone_node_causes_no_busy_loop_while_another_one_is_waited_for() {
    let mut cluster = MetadataCluster::with_nodes(5);
    let leader = cluster.leader();
    let mut others = (1..=5).filter(|node| *node != leader);
    let (gone, late) = (others.next().unwrap(), others.next().unwrap());
    cluster.cut(gone, LinkState::Down);
    cluster.advance(2_000);
    cluster.delayed_node = Some(late);
    let mut pending = cluster.apply(leader, queue("q", true, true));
    cluster.advance(100);
    assert!(pending.try_take().is_none());
    let due_ms = cluster.next_due_ms(leader).unwrap();
    assert!(due_ms > cluster.now_ms, "due at {due_ms}, now {}", cluster.now_ms);
}

#[test]
fn a_minority_rejects_declarations_with_a_reason() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    cluster.cut(leader, LinkState::Down);
    let mut pending = cluster.apply(leader, queue("minority", true, true));
    cluster.advance(9_000);
    assert!(pending.try_take().is_none());
    cluster.advance(1_500);
    let text = pending.error_text();
    assert!(text.starts_with(
        "541 INTERNAL_ERROR - Could not declare quorum queue 'minority' in vhost '/' on node '"
    ));
    assert!(text.ends_with("' because the metadata store operation timed out"), "{text}");
    let other = cluster.leader_except(leader);
    cluster.declare(other, queue("majority", true, true));
    (1..=3).filter(|node| *node != leader).for_each(|node| cluster.link(leader, node, LinkState::Up));
    cluster.advance(5_000);
    cluster.check_equal();
    assert!(cluster.nodes[&leader].has("majority") && !cluster.nodes[&leader].has("minority"));
}

#[test]
fn a_late_node_receives_a_snapshot_and_continues() {
    let mut cluster = MetadataCluster::with_nodes(2);
    for n in 0..30 {
        cluster.declare(1, queue(&format!("q{n}"), true, n % 2 == 0));
    }
    cluster.declare(2, queue("transient", false, false));
    cluster.join(3);
    assert!(cluster.snapshot_pieces > 0);
    cluster.check_equal();
    cluster.declare(3, queue("on-three", true, false));
    cluster.check_equal();
    cluster.kill(3);
    cluster.advance(500);
    cluster.start(3);
    cluster.advance(3_000);
    cluster.check_equal();
}

#[test]
fn a_majority_forms_with_a_node_that_needs_a_snapshot() {
    let mut cluster = MetadataCluster::with_nodes(3);
    cluster.kill(3);
    cluster.advance(5_000);
    (0..30).for_each(|n| _ = cluster.declare(1, queue(&format!("q{n}"), true, false)));
    (0..2).for_each(|_| cluster.checkpoint(1));
    [1, 2].into_iter().for_each(|node| cluster.kill(node));
    let before = cluster.snapshot_pieces;
    [1, 3].into_iter().for_each(|node| cluster.start(node));
    cluster.advance(5_000);
    assert!(cluster.snapshot_pieces > before && cluster.nodes[&3].has("q29"));
}

#[test]
fn a_node_that_was_down_for_long_replaces_its_metadata_by_a_snapshot() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let away = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    let remaining = (1..=3).find(|node| *node != away).unwrap();
    cluster.declare(away, queue("kept", true, false));
    cluster.declare(remaining, queue("gone", true, true));
    cluster.kill(away);
    let deleted = cluster.delete(remaining, "gone", DeleteCondition::default());
    cluster.advance(5_000);
    deleted.ok();
    for n in 0..30 {
        cluster.declare(remaining, queue(&format!("q{n}"), true, false));
    }
    for node in cluster.nodes.keys().copied().collect::<Vec<_>>() {
        cluster.checkpoint(node);
        cluster.checkpoint(node);
    }
    let before = cluster.snapshot_pieces;
    cluster.start(away);
    cluster.advance(5_000);
    assert!(cluster.snapshot_pieces > before, "a snapshot is necessary");
    cluster.check_equal();
    let away = &cluster.nodes[&away];
    assert!(away.has("kept") && !away.has("gone") && away.has("q29"));
}

#[test]
fn a_delayed_snapshot_of_a_former_leader_does_not_abort_the_current_one() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    let to = (1..=3).find(|node| *node != leader).unwrap();
    let earlier = 6 - leader - to;
    let before = cluster.snapshot_pieces;
    let (group, context) = (METADATA_GROUP, Bytes::new());
    let begin = |id| SnapshotPiece::Begin { group, id, index: 1, term: 1, context: context.clone() };
    let rows = SnapshotPiece::Rows { group, id: 2, rows: Bytes::from_static(b"rows") };
    for (from, piece) in [(leader, begin(2)), (earlier, begin(1)), (leader, rows)] {
        cluster.nodes[&to]
            .cluster
            .metadata
            .push(MetadataGroupInput::Peer(from, PeerMessage::Snapshot(piece)));
    }
    cluster.step();
    assert_eq!(
        cluster.snapshot_pieces - before,
        2,
        "the former leader is rejected, the current one's piece accepted"
    );
}

#[test]
fn a_node_that_crashes_before_storing_a_snapshot_receives_another_one() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let away = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    let remaining = (1..=3).find(|node| *node != away).unwrap();
    cluster.kill(away);
    cluster.advance(5_000);
    for n in 0..30 {
        cluster.declare(remaining, queue(&format!("q{n}"), true, false));
    }
    for node in cluster.nodes.keys().copied().collect::<Vec<_>>() {
        cluster.checkpoint(node);
        cluster.checkpoint(node);
    }
    cluster.start(away);
    cluster.node_with_slow_store = Some(away);
    for _ in 0..500 {
        if cluster.nodes[&away].has("q29") {
            break;
        }
        cluster.advance(10);
    }
    assert!(cluster.nodes[&away].has("q29"), "the snapshot is in effect");
    let (reply, _) = oneshot::channel();
    cluster.nodes[&away].shared.metadata.push(MetadataInput::Checkpoint(reply));
    cluster.advance(100);
    cluster.kill(away);
    cluster.node_with_slow_store = None;
    cluster.start(away);
    cluster.advance(5_000);
    cluster.check_equal();
}

#[test]
fn a_checkpoint_releases_the_log_and_a_restart_recovers_everything() {
    let mut cluster = MetadataCluster::with_nodes(1);
    for n in 0..200 {
        cluster.declare(1, queue(&format!("q{n}"), true, false));
    }
    let before = cluster.disks[&1].log.len();
    cluster.checkpoint(1);
    let after = cluster.disks[&1].log.len();
    assert!(after < 10 && before > 200, "{before} records, then {after}");
    let rows = cluster.nodes[&1].shared.topology().rows();
    cluster.kill(1);
    cluster.start(1);
    cluster.advance(300);
    // The first row is the counter of queue IDs, which each start advances.
    assert_eq!(cluster.nodes[&1].shared.topology().rows()[1..], rows[1..]);
    cluster.declare(1, queue("more", true, false));
    cluster.check_equal();
}

#[test]
fn a_queue_is_deleted_by_id_if_its_shard_agrees() {
    let mut cluster = MetadataCluster::with_nodes(2);
    let id = cluster.declare(2, queue("q", true, false));
    cluster.in_use.insert(id);
    let refused = cluster.delete(1, "q", DeleteCondition { if_unused: true, ..DeleteCondition::default() });
    cluster.advance(300);
    assert_eq!(refused.error_text(), "406 PRECONDITION_FAILED - queue 'q' in vhost '/' in use");
    assert!(cluster.nodes[&2].queues.contains(&id));
    let deleted = cluster.delete(1, "q", DeleteCondition::default());
    cluster.advance(300);
    assert_eq!(deleted.ok().0, 7, "number of deleted messages");
    assert!(!cluster.nodes[&1].has("q") && !cluster.nodes[&2].queues.contains(&id));
    let again = cluster.declare(2, queue("q", true, false));
    cluster.apply(1, Command::DeleteQueueById { id });
    cluster.advance(300);
    assert!(again > id && cluster.nodes[&2].has("q"), "another queue with the same name is kept");
    let missing = cluster.delete(1, "nothing", DeleteCondition::default());
    cluster.advance(300);
    assert_eq!(missing.ok().0, 0);
    cluster.check_equal();
}

#[test]
fn an_unused_queue_is_deleted_when_its_shard_finally_answers() {
    let mut cluster = MetadataCluster::with_nodes(2);
    let (id, used) =
        (cluster.declare(1, queue("q", true, true)), cluster.declare(1, queue("used", true, true)));
    cluster.unresponsive_queues.extend([id, used]);
    for id in [id, used] {
        cluster.nodes[&1].shared.metadata.push(MetadataInput::DropQueue(id, None));
    }
    cluster.advance(3_000);
    assert!(cluster.nodes[&1].has("q"));
    cluster.in_use.insert(used);
    cluster.unresponsive_queues.clear();
    cluster.advance(2_000);
    assert!(!cluster.nodes[&1].has("q") && !cluster.nodes[&2].has("q"));
    assert!(cluster.nodes[&1].has("used"), "the queue is in use again");
    cluster.check_equal();
}

#[test]
fn a_queue_used_again_before_a_leader_is_elected_is_kept() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    let owner = (1..=3).find(|node| *node != leader).unwrap();
    let (id, unused) = (
        cluster.declare(owner, queue("q", true, false)),
        cluster.declare(owner, queue("unused", true, false)),
    );
    cluster.cut(leader, LinkState::Down);
    cluster.cut(owner, LinkState::Down);
    for id in [id, unused] {
        cluster.nodes[&owner].shared.metadata.push(MetadataInput::DropQueue(id, None));
    }
    cluster.advance(2_000);
    cluster.in_use.insert(id);
    cluster.advance(12_000);
    assert!(cluster.nodes[&owner].has("q") && cluster.nodes[&owner].has("unused"));
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        cluster.link(one, other, LinkState::Up);
    }
    cluster.advance(5_000);
    assert!(cluster.nodes[&owner].has("q"), "the queue is in use");
    assert!(!cluster.nodes[&owner].has("unused"), "deleted as soon as possible");
    cluster.check_equal();
}

#[test]
fn a_queue_whose_node_does_not_respond_is_not_declared_a_second_time() {
    let mut cluster = MetadataCluster::with_nodes(3);
    cluster.declare(3, queue("q", false, false));
    cluster.kill(3);
    let early = cluster.apply(1, queue("q", false, false));
    cluster.advance(300);
    assert!(early.error_text().starts_with("541 "), "the node may still return");
}

#[test]
fn transient_queues_are_deleted_when_their_node_is_down() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let gone = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    let remaining = (1..=3).find(|node| *node != gone).unwrap();
    cluster.declare(gone, queue("transient", false, false));
    cluster.declare(gone, queue("durable", true, false));
    cluster.cut(gone, LinkState::Down);
    cluster.advance(9_000);
    assert!(cluster.nodes[&remaining].has("transient"), "the node may return");
    cluster.advance(3_000);
    assert!(!cluster.nodes[&remaining].has("transient") && cluster.nodes[&remaining].has("durable"));
    assert!(!cluster.nodes[&remaining].cluster.state.members().is_up(gone));
    (1..=3).filter(|node| *node != gone).for_each(|node| cluster.link(gone, node, LinkState::Up));
    cluster.advance(3_000);
    assert!(cluster.nodes[&remaining].cluster.state.members().is_up(gone), "the node declares itself up");
    assert!(!cluster.nodes[&gone].has("transient"));
    cluster.check_equal();
}

#[test]
fn transient_queues_are_deleted_when_their_node_restarts() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let again = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    cluster.declare(again, queue("transient", false, false));
    cluster.kill(again);
    cluster.start(again);
    cluster.advance(3_000);
    assert!(!cluster.nodes[&again].has("transient"));
    cluster.check_equal();
}

#[test]
fn removing_a_node_deletes_its_local_queues() {
    let mut cluster = MetadataCluster::with_nodes(3);
    cluster.declare(3, queue("on-three", true, false));
    cluster.declare(3, queue("replicated", true, true));
    cluster.kill(3);
    let removed = cluster.propose(1, MetadataCommand::RemoveMember { node: 3 });
    cluster.advance(3_000);
    removed.ok();
    assert!(!cluster.nodes[&1].has("on-three") && cluster.nodes[&1].has("replicated"));
    assert!(cluster.nodes[&2].cluster.state.members().name(3).is_none());
    cluster.check_equal();
}

#[test]
fn closing_a_connection_without_queues_changes_no_metadata() {
    let mut cluster = MetadataCluster::with_nodes(2);
    let before = cluster.nodes[&1].cluster.metadata_index();
    let ended = cluster.apply(2, Command::DeleteExclusiveQueues { owner: 77 });
    cluster.advance(300);
    ended.ok();
    assert_eq!(cluster.nodes[&1].cluster.metadata_index(), before);
}

#[test]
fn groups_are_notified_of_a_queue_before_its_declaration_is_answered() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use crate::handle::Cluster;

    /// Waker that checks, at the time of the answer, whether the groups were notified.
    struct NotificationCheck {
        cluster: Arc<Cluster>,
        before: u64,
        were_notified: AtomicBool,
    }

    impl std::task::Wake for NotificationCheck {
        fn wake(self: Arc<Self>) {
            self.were_notified.store(self.cluster.metadata_index() > self.before, Ordering::SeqCst);
        }
    }

    let mut cluster = MetadataCluster::with_nodes(1);
    let handle = Arc::clone(&cluster.nodes[&1].cluster);
    let before = handle.metadata_index();
    let checker =
        Arc::new(NotificationCheck { cluster: handle, before, were_notified: AtomicBool::new(false) });
    let mut pending = cluster.apply(1, queue("q", true, true));
    pending.poll_with(&Arc::clone(&checker).into());
    cluster.advance(200);
    pending.ok();
    assert!(checker.were_notified.load(Ordering::SeqCst));
}
