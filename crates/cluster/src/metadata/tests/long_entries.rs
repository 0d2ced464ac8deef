//! Entries whose execution takes long: nodes stay up to date, and answers wait.

use super::*;

/// Lets time pass with a tenth of the usual rounds, which is enough for heartbeats and leases.
fn wait(cluster: &mut MetadataCluster, ms: u64) {
    for _ in 0..ms / 50 {
        cluster.now_ms += 50;
        (0..3).for_each(|_| cluster.step());
    }
}

/// Lets time pass, and checks that all nodes may confirm messages throughout.
fn advance_up_to_date(cluster: &mut MetadataCluster, ms: u64) {
    for _ in 0..ms / 50 {
        wait(cluster, 50);
        assert!(cluster.nodes.values().all(|node| node.cluster.state.is_up_to_date(cluster.now_ms)));
    }
}

#[test]
fn nodes_stay_up_to_date_during_a_long_entry_and_its_answer_waits_for_the_slowest() {
    for (nodes, slowest) in [(1, 1), (3, 1), (3, 2), (3, 3)] {
        let mut cluster = MetadataCluster::with_nodes(nodes);
        cluster.busy_nodes = (1..=nodes).collect();
        let mut long = cluster.apply(nodes, queue("long", true, true));
        advance_up_to_date(&mut cluster, 500);
        let mut behind = cluster.apply(1, queue("behind", true, true));
        advance_up_to_date(&mut cluster, 11_000);
        cluster.busy_nodes = [slowest].into();
        advance_up_to_date(&mut cluster, 11_000);
        assert!(long.try_take().is_none() && behind.try_take().is_none());
        cluster.busy_nodes.clear();
        advance_up_to_date(&mut cluster, 500);
        assert!(long.ok().outcome.created && behind.ok().outcome.created);
        cluster.check_equal();
    }
}

#[test]
fn an_entry_that_never_ends_on_one_node_is_answered_when_that_node_is_no_longer_up_to_date() {
    for stuck in 1..=3 {
        let mut cluster = MetadataCluster::with_nodes(3);
        cluster.busy_nodes = [stuck].into();
        let (started_ms, mut pending) =
            (cluster.now_ms, cluster.apply(stuck % 3 + 1, queue("q", true, true)));
        let answer = loop {
            wait(&mut cluster, 50);
            assert!(cluster.now_ms < started_ms + 43_000);
            if let Some(answer) = pending.try_take() {
                break answer;
            }
        };
        assert!(answer.is_ok() && !cluster.nodes[&stuck].cluster.state.is_up_to_date(cluster.now_ms));
        let on_stuck = cluster.apply(stuck, queue("other", true, false));
        wait(&mut cluster, 10_100);
        assert!(on_stuck.error_text().contains("timed out"));
    }
}

#[test]
fn nodes_stay_up_to_date_if_the_leader_fails_during_a_long_entry() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    cluster.busy_nodes = (1..=3).collect();
    let long = cluster.apply(leader % 3 + 1, queue("long", true, true));
    cluster.advance(1_000);
    cluster.kill(leader);
    advance_up_to_date(&mut cluster, 5_000);
    cluster.busy_nodes.clear();
    advance_up_to_date(&mut cluster, 500);
    assert!(long.ok().outcome.created);
}

#[test]
fn a_leader_becomes_up_to_date_although_it_is_always_behind_the_committed_entries() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let leader = cluster.leader();
    cluster.busy_nodes = [leader].into();
    let _first = cluster.apply(leader % 3 + 1, queue("first", true, true));
    wait(&mut cluster, 42_000);
    assert!(!cluster.nodes[&leader].cluster.state.is_up_to_date(cluster.now_ms));
    for number in 0..20 {
        let _next = cluster.apply(leader % 3 + 1, queue(&format!("q{number}"), true, true));
        cluster.advance(100);
        cluster.nodes[&leader].run_jobs();
    }
    assert!(cluster.nodes[&leader].cluster.state.is_up_to_date(cluster.now_ms));
}

#[test]
fn a_disconnected_node_does_not_confirm_a_declaration_that_busy_nodes_lack() {
    let mut cluster = MetadataCluster::with_nodes(3);
    let requester = (1..=3).find(|node| *node != cluster.leader()).unwrap();
    cluster.busy_nodes = (1..=3).filter(|node| *node != requester).collect();
    let pending = cluster.apply(requester, queue("q", true, true));
    cluster.advance(100);
    assert!(cluster.nodes[&requester].has("q"));
    cluster.cut(requester, LinkState::Down);
    wait(&mut cluster, 12_000);
    assert!(pending.error_text().contains("no majority"));
}

#[test]
fn a_sole_voter_is_not_up_to_date_before_it_has_applied_its_log() {
    let mut cluster = MetadataCluster::with_nodes(1);
    cluster.busy_nodes = [1].into();
    let _lost = cluster.apply(1, queue("q", true, true));
    cluster.advance(100);
    cluster.kill(1);
    cluster.start(1);
    cluster.advance(1_000);
    assert!(!cluster.nodes[&1].cluster.state.is_up_to_date(cluster.now_ms));
    cluster.busy_nodes.clear();
    cluster.advance(10);
    assert!(cluster.nodes[&1].cluster.state.is_up_to_date(cluster.now_ms) && cluster.nodes[&1].has("q"));
}
