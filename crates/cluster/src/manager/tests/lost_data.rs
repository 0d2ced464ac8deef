//! Tests of nodes that return without their data or after their removal, and of the last node.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_node_with_an_empty_disk_does_not_replace_a_member_with_unreplicated_queues() {
    let cluster = TestCluster::with_nodes(3).await;
    cluster.stop(3);
    cluster.state().unreplicated_queues = 2;
    let problem = cluster.join("node3", 33).await.unwrap_err();
    assert!(
        problem.contains("2 durable queues") && problem.ends_with("warren cluster forget -- node3"),
        "{problem}"
    );
    assert!(cluster.state().members.contains_key(&3));
    let text = cluster.command(1, AdminRequest::Forget { node: "node3".to_owned() }).await.unwrap();
    assert!(text.ends_with("These unreplicated queues were deleted: q0, q1."), "{text}");
    assert_eq!(cluster.join("node3", 33).await.unwrap().node, 4);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_a_group_needs_for_its_majority_is_neither_forgotten_nor_replaced() {
    let cluster = TestCluster::with_nodes(5).await;
    let forget = async |node: &str| cluster.command(1, AdminRequest::Forget { node: node.to_owned() }).await;
    let assert_refused = |problem: String| {
        assert!(problem.contains("group 1 ") && problem.ends_with("docs/guides/disasters.md"), "{problem}");
    };
    cluster.state().groups.fill((1, BTreeSet::from([1, 2, 3]), BTreeSet::new()));
    cluster.state().groups[1].1 = BTreeSet::from([1, 4, 5]);
    cluster.stop(4);
    cluster.stop(5);
    assert_refused(forget("node4").await.unwrap_err());
    assert_refused(cluster.join("node5", 55).await.unwrap_err());
    // A leader that has not noticed its missing majority yet reports the voters.
    cluster.state().groups[1].0 = 1;
    assert_refused(forget("node4").await.unwrap_err());
    assert_refused(forget("node5").await.unwrap_err());
    cluster.stop(2);
    cluster.stop(3);
    cluster.command(1, AdminRequest::ContinueAlone).await.unwrap();
    assert_eq!(cluster.state().members.keys().copied().collect::<Vec<_>>(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_node_detects_its_removal_when_it_returns() {
    let cluster = TestCluster::with_nodes(3).await;
    let old = KnownNodes::clone(&cluster.state().members);
    cluster.stop(3);
    cluster.command(1, AdminRequest::Forget { node: "node3".to_owned() }).await.unwrap();
    // The node restarts with the metadata from before its removal.
    let back = Arc::new(Mutex::new(ClusterState {
        members: old,
        down: BTreeSet::from([1, 2]),
        managers: cluster.state().managers.clone(),
        next: 3,
        ..ClusterState::default()
    }));
    let own = cluster.managers[2].local.own.clone();
    let options = cluster.managers[2].options.clone();
    let manager = Arc::new(Manager::new(FakeEnvironment { node: 3, state: Arc::clone(&back) }, own, options));
    assert_eq!(
        manager.local.own_membership_status().await,
        MembershipStatus::Member,
        "no other node is reachable"
    );
    back.lock().unwrap().down = BTreeSet::from([1]);
    // A node with a link is a member.
    assert_eq!(manager.local.own_membership_status().await, MembershipStatus::Member);
    back.lock().unwrap().unlinked = BTreeSet::from([2]);
    manager.local.monitor_membership(&manager.options).await;
    assert!(back.lock().unwrap().removed.remove(&3));
    back.lock().unwrap().members.get_mut(&3).unwrap().is_leaving = true;
    manager.local.monitor_membership(&manager.options).await;
    assert!(back.lock().unwrap().removed.is_empty(), "a requested departure is no failure");
    // A node with an ID that was never assigned cannot have been removed.
    let check = async |cluster_name: &str, node, run| {
        let cluster_name = cluster_name.to_owned();
        let request =
            AdminRequest::CheckMembership { cluster: cluster_name, node, run, log_ends: Vec::new() };
        cluster.ask(1, request).await
    };
    assert_eq!(check("aa", 3, 1).await, AdminResponse::Membership(MembershipStatus::Removed));
    assert_eq!(check("aa", 4, 1).await, AdminResponse::Membership(MembershipStatus::Member));
    assert_eq!(check("aa", 2, 1).await, AdminResponse::Membership(MembershipStatus::Member));
    assert_eq!(check("aa", 2, 0).await, AdminResponse::Membership(MembershipStatus::Outdated));
    assert!(matches!(check("bb", 3, 1).await, AdminResponse::Rejected(_)));
}

#[tokio::test(start_paused = true)]
async fn a_leader_notices_that_a_starting_node_has_lost_acknowledged_entries() {
    let cluster = TestCluster::with_nodes(3).await;
    let leader = cluster.state().groups[1].0;
    let other = leader % 3 + 1;
    let check = async |term, last_index| {
        // The other groups are complete.
        let log_ends = (0..=GROUPS).map(|group| match group {
            1 => LogEnd { group, term, last_index },
            _ => LogEnd { group, term: 5, last_index: 100 },
        });
        let (cluster_name, log_ends) = ("aa".to_owned(), log_ends.collect());
        let request = AdminRequest::CheckMembership { cluster: cluster_name, node: other, run: 1, log_ends };
        cluster.ask(leader, request).await
    };
    // Entries of an earlier term may have been replaced by those of a later leader.
    for (term, last_index, status) in [
        (5, 100, MembershipStatus::Member),
        (5, 99, MembershipStatus::Outdated),
        (4, 200, MembershipStatus::Outdated),
        (6, 50, MembershipStatus::Member),
    ] {
        assert_eq!(check(term, last_index).await, AdminResponse::Membership(status), "{term} {last_index}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_continues_alone_if_all_others_are_lost() {
    let cluster = TestCluster::with_nodes(5).await;
    let continue_alone = async || cluster.command(1, AdminRequest::ContinueAlone).await;
    cluster.state().down.extend([4, 5]);
    let problem = continue_alone().await.unwrap_err();
    assert!(problem.starts_with("a majority of the nodes is up"), "{problem}");
    cluster.state().down.insert(3);
    let problem = continue_alone().await.unwrap_err();
    assert!(problem.contains("other nodes are also up: node 'node2'"), "{problem}");
    cluster.state().down.insert(2);
    cluster.state().groups[1] = (2, BTreeSet::from([2, 3, 4]), BTreeSet::new());
    let text = continue_alone().await.unwrap();
    assert!(text.contains("are now empty: queue 'q' in vhost '/'."), "{text}");
    assert!(
        text.starts_with("node1 continues alone") && text.contains("(node2, node3, node4, node5)"),
        "{text}"
    );
    assert_eq!(cluster.state().members.keys().copied().collect::<Vec<_>>(), [1]);
    cluster.settle().await;
    assert_eq!((cluster.led_groups(1), cluster.replicas(1)), (9, 9));
}
