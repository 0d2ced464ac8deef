//! Nodes whose disks are slow.

use super::*;

fn leaders(cluster: &TestCluster) -> [usize; 3] {
    [1, 2, 3].map(|node| cluster.led_groups(node))
}

#[tokio::test(start_paused = true)]
async fn a_node_leads_no_group_while_its_disk_is_slow() {
    for slow in 1..=3 {
        let cluster = TestCluster::with_nodes(3).await;
        cluster.state().sync_ms.insert(slow, 300);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.led_groups(slow), 0);
        cluster.settle().await;
        let status = cluster.managers[0].status(false).await;
        assert!(status.nodes.iter().all(|node| node.has_slow_disk == (node.node == slow)));
        assert!(!status.is_complete() && cluster.led_groups(slow) == 0);
        cluster.state().sync_ms.clear();
        cluster.settle().await;
        assert!(cluster.managers[0].status(false).await.is_complete());
        assert_eq!(leaders(&cluster), [3, 3, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn equally_slow_disks_move_no_leader_even_if_only_one_is_busy() {
    let cluster = TestCluster::with_nodes(3).await;
    let before = cluster.state().groups.clone();
    cluster.state().sync_ms.extend([(1, 2000), (2, 1500), (3, 1000)]);
    cluster.state().idle.extend([2, 3]);
    cluster.settle().await;
    let state = cluster.state();
    assert_eq!((&state.groups, state.marked_slow.len()), (&before, 0));
}

#[tokio::test(start_paused = true)]
async fn leaders_do_not_return_to_a_disk_that_is_too_slow_for_an_election() {
    let cluster = TestCluster::with_nodes(3).await;
    cluster.state().sync_ms.insert(3, 2000);
    cluster.settle().await;
    let before = leaders(&cluster);
    cluster.state().sync_ms.extend([(1, 2000), (2, 2000)]);
    cluster.settle().await;
    assert!(!cluster.state().members[&3].has_slow_disk);
    assert_eq!((leaders(&cluster), before[2]), (before, 0));
}
