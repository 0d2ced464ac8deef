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

#[tokio::test(start_paused = true)]
async fn a_requested_transfer_is_refused_while_the_successor_lacks_a_link() {
    let cluster = TestCluster::with_nodes(3).await;
    cluster.state().groups[5].0 = 1;
    cluster.state().cut_links.insert((2, 3));
    let transfer = || AdminRequest::TransferLeadership { group: 5, node: "node2".to_owned() };
    let problem = cluster.command(1, transfer()).await.unwrap_err();
    assert!(
        problem
            .starts_with("node 'node1' remains the leader of group 5, because node 'node2' is not connected"),
        "{problem}"
    );
    assert_eq!(cluster.state().groups[5].0, 1);
    cluster.state().cut_links.clear();
    cluster.command(1, transfer()).await.unwrap();
    assert_eq!(cluster.state().groups[5].0, 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_until_the_successors_have_their_links() {
    let cluster = TestCluster::with_nodes(3).await;
    cluster.state().cut_links.insert((2, 3));
    let connect = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(cluster.led_groups(1), 3);
        cluster.state().cut_links.clear();
    };
    let (answer, ()) =
        tokio::join!(cluster.command(1, AdminRequest::Drain { node: None, on: true }), connect);
    assert!(answer.unwrap().starts_with("node1 is drained"));
}

#[tokio::test(start_paused = true)]
async fn a_drained_node_gets_no_groups_from_another_one_that_gives_them_up() {
    let cluster = TestCluster::with_nodes(3).await;
    let drain = || AdminRequest::Drain { node: None, on: true };
    cluster.command(1, drain()).await.unwrap();
    cluster.command(2, drain()).await.unwrap();
    assert_eq!(cluster.led_groups(3), 9);
    let before = Instant::now();
    let text = cluster.command(3, drain()).await.unwrap();
    assert!(text.starts_with("node3 still leads 9 groups"), "{text}");
    assert_eq!(before.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_drain_without_time_to_wait_still_requests_the_transfers() {
    let cluster = TestCluster::with_nodes(3).await;
    let first = &cluster.managers[0];
    let environment = FakeEnvironment { node: 1, state: Arc::clone(&first.local.environment.state) };
    let options = ManagerOptions { drain: Duration::ZERO, ..first.options.clone() };
    Arc::new(Manager::new(environment, first.local.own.clone(), options)).drain().await;
    assert_eq!(cluster.led_groups(1), 0);
}
