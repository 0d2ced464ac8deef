//! Clusters whose members run different releases.

use proptest::prelude::*;

use super::*;

#[tokio::test(start_paused = true)]
async fn an_upgrade_is_finalized_only_when_all_nodes_are_up_and_upgraded() {
    let cluster = TestCluster::with_nodes(3).await;
    let finalize = || cluster.command(2, AdminRequest::FinalizeUpgrade);
    assert_eq!(finalize().await.unwrap(), "nothing to finalize: cluster version 2 is the newest");
    cluster.state().upgrades = [(2, 1), (3, 1)].into();
    cluster.state().down.insert(3);
    let error = finalize().await.unwrap_err();
    assert_eq!(error, "version 3 cannot be used yet: node1 runs the previous release, node3 is down");
    cluster.state().upgrades.insert(1, 1);
    cluster.state().down.clear();
    assert_eq!(finalize().await.unwrap(), "upgrade finalized: cluster version 3 is in use");
    let error = cluster.join("node4", 4).await.unwrap_err();
    assert!(error.starts_with("the cluster uses version 3, which the node's release does not"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_still_runs_the_earlier_release_is_not_removed_as_lost() {
    let cluster = TestCluster::with_nodes(3).await;
    cluster.state().down.insert(3);
    cluster.state().on_earlier_release = Some(3);
    for request in [AdminRequest::Forget { node: "node3".to_owned() }, AdminRequest::ContinueAlone] {
        let error = cluster.command(1, request).await.unwrap_err();
        assert!(error.starts_with("node 'node3' is up and runs an earlier release"), "{error}");
    }
}

/// Upgrades, downgrades, stops and disconnects nodes, and tries to finalize after each step.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn simulate(steps: Vec<(u8, NodeId, NodeId)>) {
    let cluster = TestCluster::with_nodes(3).await;
    for (step, node, asked) in steps {
        let before = cluster.state().finalized_upgrades;
        match step {
            0 => drop(cluster.state().upgrades.insert(node, before)),
            1 => cluster.state().down = [node].into(),
            2 => cluster.state().cut_links = [(node.min(asked), node.max(asked))].into(),
            3 | 4 => cluster.state().down.clear(),
            5 | 6 => cluster.state().cut_links.clear(),
            _ => drop(cluster.state().upgrades.insert(node, before + 1)),
        }
        let _ = cluster.command(asked, AdminRequest::FinalizeUpgrade).await;
        let state = cluster.state();
        let oldest = (1..=3).map(|node| state.upgrades.get(&node).copied().unwrap_or(0)).min().unwrap();
        let is_healthy = state.down.is_empty() && state.cut_links.is_empty();
        let at_least = if is_healthy { oldest } else { before };
        assert!((at_least..=oldest).contains(&state.finalized_upgrades));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn the_cluster_version_is_one_that_all_members_support(
        steps in prop::collection::vec((0..12u8, 1..=3u16, 1..=3u16), 0..60),
    ) {
        simulate(steps);
    }
}
