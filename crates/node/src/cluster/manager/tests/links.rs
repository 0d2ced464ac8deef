//! Reaction of managers to changes of links.

use super::*;

#[tokio::test(start_paused = true)]
async fn new_run_numbers_are_passed_to_the_links() {
    let cluster = TestCluster::with_nodes(2).await;
    cluster.state().members.get_mut(&2).unwrap().run = 2;
    cluster.settle().await;
    assert_eq!(cluster.state().linked[&2].run, 2);
}

#[tokio::test(start_paused = true)]
async fn a_fully_connected_node_leads_while_the_link_between_two_others_is_broken() {
    for others in [(1, 2), (2, 3), (1, 3)] {
        let cluster = TestCluster::with_nodes(3).await;
        let all = 6 - others.0 - others.1;
        cluster.state().cut_links.insert(others);
        cluster.managers.iter().for_each(|manager| manager.wake());
        tokio::time::sleep(Duration::from_millis(1000)).await;
        assert_eq!((cluster.led_groups(all), cluster.led_groups(others.0)), (9, 0));
        cluster.settle().await;
        assert_eq!(cluster.led_groups(all), 9);
        cluster.state().cut_links.clear();
        cluster.settle().await;
        assert_eq!([1, 2, 3].map(|node| cluster.led_groups(node)), [3, 3, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn detecting_a_dead_node_at_different_times_causes_no_transfers() {
    let cluster = TestCluster::with_nodes(4).await;
    let before = cluster.state().groups.clone();
    cluster.state().cut_links.extend([(1, 4), (2, 4)]);
    cluster.managers.iter().for_each(|manager| manager.wake());
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.state().cut_links.insert((3, 4));
    tokio::time::sleep(Duration::from_millis(1000)).await;
    let leaders = |groups: &[(NodeId, BTreeSet<NodeId>, BTreeSet<NodeId>)]| -> Vec<_> {
        groups.iter().map(|group| group.0).collect()
    };
    assert_eq!(leaders(&cluster.state().groups), leaders(&before));
}
