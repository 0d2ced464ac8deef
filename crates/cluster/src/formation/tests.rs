//! Tests of creating, joining and returning to a cluster.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use super::*;
use crate::manager::admin_requests::NodeIdentity;

/// Seeds that return these responses in turn, and refuse connections afterwards.
#[derive(Default)]
struct ScriptedSeeds {
    responses: Mutex<VecDeque<AdminResponse>>,
    /// Number of requests that get no response before the first response.
    unanswered: AtomicU32,
    requests: Mutex<Vec<(String, AdminRequest)>>,
}

impl ScriptedSeeds {
    fn of(responses: impl IntoIterator<Item = AdminResponse>) -> Self {
        Self { responses: Mutex::new(responses.into_iter().collect()), ..Self::default() }
    }

    fn queried_seeds(&self) -> Vec<String> {
        self.requests.lock().unwrap().iter().map(|(address, _)| address.clone()).collect()
    }
}

impl SeedTransport for ScriptedSeeds {
    async fn request(&self, address: &str, request: Bytes) -> Result<Bytes, String> {
        self.requests.lock().unwrap().push((address.to_owned(), decode(&request).unwrap()));
        let unanswered = self.unanswered.load(Ordering::Relaxed);
        if unanswered > 0 {
            self.unanswered.store(unanswered - 1, Ordering::Relaxed);
            return std::future::pending().await;
        }
        let response = self.responses.lock().unwrap().pop_front();
        response.map(|response| encode(&response).into()).ok_or_else(|| "connection refused".to_owned())
    }
}

fn config(seeds: &[&str]) -> Config {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    let text = format!("[cluster]\nname = \"node1\"\nbind = \"127.0.0.1:1001\"\nseeds = {seeds:?}\n");
    std::io::Write::write_all(&mut file, text.as_bytes()).unwrap();
    Config::load(Some(file.path())).unwrap()
}

fn addresses() -> NodeAddresses {
    NodeAddresses { peers: "127.0.0.1:1001".to_owned(), clients: "127.0.0.1:5672".to_owned() }
}

fn identity(cluster: &str) -> NodeIdentity {
    NodeIdentity { cluster: cluster.to_owned(), node: 2, name: "node2".to_owned(), now_ms: 77 }
}

/// The answer of a seed that expects the node under test to create the cluster.
fn no_cluster() -> AdminResponse {
    AdminResponse::NoCluster { creator: "127.0.0.1:1001".to_owned() }
}

fn joined() -> AdminResponse {
    let member = KnownMember { node: 1, name: "node0".to_owned(), address: "127.0.0.1:1000".to_owned() };
    AdminResponse::Joined(JoinedCluster {
        cluster: "00000000000000aa".to_owned(),
        node: 4,
        groups: 8,
        members: vec![member],
    })
}

async fn form_in(dir: &Path, seeds: &[&str], script: &ScriptedSeeds) -> Result<Membership, String> {
    form("node1", &config(seeds).cluster.unwrap(), dir, &addresses(), script, false).await
}

#[test]
fn without_a_cluster_section_a_node_is_single() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(check_not_member(dir.path()), Ok(()));
    assert!(!dir.path().join("cluster.toml").exists());
}

#[tokio::test]
async fn a_node_without_seeds_creates_a_cluster_and_returns_to_it() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("log")).unwrap();
    let first = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
    assert_eq!((first.node, first.run, first.groups, first.is_founder), (1, 1, 16, true));
    let second = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
    assert_eq!(second, Membership { run: 2, ..first });
}

#[tokio::test(start_paused = true)]
async fn the_first_seed_creates_the_cluster_after_all_seeds_have_confirmed_that_none_exists() {
    let three = ["127.0.0.1:1001", "127.0.0.1:1002", "127.0.0.1:1003"];
    // The silent seed may be the only survivor of a cluster.
    let rejected = || AdminResponse::reject("incompatible version");
    let script = ScriptedSeeds::of([no_cluster(), rejected(), no_cluster(), no_cluster()]);
    let dir = tempfile::tempdir().unwrap();
    let formed = form_in(dir.path(), &three, &script).await;
    std::assert_matches!(formed, Ok(Membership { is_founder: true, .. }));
    assert_eq!(
        script.queried_seeds(),
        ["127.0.0.1:1002", "127.0.0.1:1003", "127.0.0.1:1002", "127.0.0.1:1003"]
    );
    // With two seeds, both must report that they have no cluster.
    let dir = tempfile::tempdir().unwrap();
    let script = ScriptedSeeds { unanswered: AtomicU32::new(3), ..ScriptedSeeds::of([no_cluster()]) };
    let formed = form_in(dir.path(), &three[..2], &script).await;
    std::assert_matches!(formed, Ok(Membership { is_founder: true, .. }));
    assert_eq!(script.queried_seeds().len(), 4);
    // A single seed has no other seed to ask.
    let dir = tempfile::tempdir().unwrap();
    let formed = form_in(dir.path(), &three[..1], &ScriptedSeeds::default()).await;
    std::assert_matches!(formed, Ok(Membership { is_founder: true, .. }));
}

#[tokio::test(start_paused = true)]
async fn the_same_node_creates_the_cluster_whatever_the_order_of_the_seeds() {
    let orders = [[1001, 1002, 1003], [1002, 1001, 1003], [1003, 1002, 1001]];
    for order in orders.map(|order| order.map(|port| format!("127.0.0.1:{port}"))) {
        let seeds = order.each_ref().map(String::as_str);
        // Nodes that expect another one to create the cluster do not count.
        let other = || AdminResponse::NoCluster { creator: "127.0.0.1:1000".to_owned() };
        let script = ScriptedSeeds::of([other(), no_cluster(), no_cluster(), no_cluster()]);
        let dir = tempfile::tempdir().unwrap();
        let formed = form_in(dir.path(), &seeds, &script).await;
        std::assert_matches!(formed, Ok(Membership { is_founder: true, .. }));
        assert_eq!(script.queried_seeds().len(), 4);
    }
    // Nodes that list only the others agree, too.
    let own = |port| NodeAddresses { peers: format!("127.0.0.1:{port}"), clients: String::new() };
    for (port, seeds) in
        [(1001, ["127.0.0.1:1002", "127.0.0.1:1003"]), (1003, ["127.0.0.1:1002", "127.0.0.1:1001"])]
    {
        let cluster = ClusterConfig {
            bind: format!("127.0.0.1:{port}").parse().unwrap(),
            ..config(&seeds).cluster.unwrap()
        };
        assert_eq!(designated_creator(&cluster, &own(port)), "127.0.0.1:1001");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_seed_joins_an_existing_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let identity = identity("00000000000000aa");
    let script = ScriptedSeeds::of([AdminResponse::Identity(identity), joined()]);
    let formed = form_in(dir.path(), &["127.0.0.1:1001", "127.0.0.1:1002"], &script).await;
    let member = formed.unwrap();
    assert_eq!((member.node, member.groups, member.is_founder), (4, 8, false));
    assert_eq!(Membership::read(dir.path()).unwrap(), Some(member));
}

#[tokio::test(start_paused = true)]
async fn a_node_queries_its_seeds_until_one_accepts_it() {
    let dir = tempfile::tempdir().unwrap();
    let script = ScriptedSeeds::of([
        AdminResponse::retry_later("no leader is known"),
        no_cluster(),
        AdminResponse::retry_later("no leader is known"),
        joined(),
    ]);
    let formed = form_in(dir.path(), &["127.0.0.1:1000", "127.0.0.1:1002"], &script).await;
    std::assert_matches!(formed, Ok(Membership { node: 4, run: 1, .. }));
    assert_eq!(
        script.queried_seeds(),
        ["127.0.0.1:1000", "127.0.0.1:1002", "127.0.0.1:1000", "127.0.0.1:1002"]
    );
    let tokens =
        script.requests.lock().unwrap().iter().map(|(_, request)| request.clone()).collect::<Vec<_>>();
    assert!(tokens.windows(2).all(|pair| pair[0] == pair[1]), "the request must stay the same");
}

#[tokio::test]
async fn a_rejected_node_reports_the_seed_and_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let script =
        ScriptedSeeds::of([AdminResponse::reject("the name \"node1\" is taken by node 2 (127.0.0.1:1002)")]);
    let problem = form_in(dir.path(), &["127.0.0.1:1000"], &script).await.unwrap_err();
    assert_eq!(
        problem,
        "127.0.0.1:1000 rejected this node (node1): the name \"node1\" is taken by node 2 (127.0.0.1:1002)"
    );
    assert_eq!(Membership::read(dir.path()), Ok(None));
}

#[tokio::test]
async fn a_node_with_data_does_not_join() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("cold")).unwrap();
    let script = ScriptedSeeds::of([joined()]);
    let problem = form_in(dir.path(), &["127.0.0.1:1000"], &script).await.unwrap_err();
    assert!(problem.contains("already contains data"), "{problem}");
    assert!(script.queried_seeds().is_empty());
}

#[tokio::test]
async fn a_data_directory_of_another_node_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let member = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
    let problem = check_not_member(dir.path()).unwrap_err();
    assert!(problem.contains("the configuration has no [cluster]"), "{problem}");
    Membership { name: "other".to_owned(), ..member.clone() }.write(dir.path()).unwrap();
    let problem = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap_err();
    assert!(
        problem.contains("belongs to the node \"other\"") && problem.contains("is \"node1\""),
        "{problem}"
    );
    Membership { has_left: true, ..member }.write(dir.path()).unwrap();
    let problem = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap_err();
    assert!(problem.contains("was removed from the cluster"), "{problem}");
}

#[tokio::test]
async fn a_node_that_joined_before_its_first_start_is_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&["127.0.0.1:1000"]);
    config.node.data_dir = dir.path().to_owned();
    let cluster = config.cluster.clone().unwrap();
    join_before_start(&config, &cluster, &addresses(), &ScriptedSeeds::of([joined()])).await.unwrap();
    let again =
        join_before_start(&config, &cluster, &addresses(), &ScriptedSeeds::of([joined()])).await.unwrap_err();
    assert!(again.contains("already"), "{again}");
    let formed = form("node1", &cluster, dir.path(), &addresses(), &ScriptedSeeds::default(), false).await;
    std::assert_matches!(formed, Ok(Membership { node: 4, run: 1, .. }));
}

#[tokio::test(start_paused = true)]
async fn the_first_seed_creates_no_cluster_while_other_seeds_do_not_respond() {
    let seeds = ["127.0.0.1:1001", "127.0.0.1:1002", "127.0.0.1:1003"];
    // Its disk was lost, and the other seeds do not respond for a minute.
    let dir = tempfile::tempdir().unwrap();
    let identity = identity("00000000000000aa");
    let script = ScriptedSeeds {
        unanswered: AtomicU32::new(60),
        ..ScriptedSeeds::of([AdminResponse::Identity(identity), joined()])
    };
    let formed = form_in(dir.path(), &seeds, &script).await;
    std::assert_matches!(formed, Ok(Membership { is_founder: false, .. }));
    // No cluster exists: the other seeds look for one as well.
    let dir = tempfile::tempdir().unwrap();
    let script =
        ScriptedSeeds { unanswered: AtomicU32::new(60), ..ScriptedSeeds::of([no_cluster(), no_cluster()]) };
    let formed = form_in(dir.path(), &seeds, &script).await;
    std::assert_matches!(formed, Ok(Membership { is_founder: true, .. }));
    assert!(script.queried_seeds().len() > 60);
}

#[test]
fn a_node_without_a_cluster_reports_this_and_accepts_no_joins() {
    let response = |request: &AdminRequest| {
        decode::<AdminResponse>(&answer_without_cluster("127.0.0.1:1001", &encode(request)))
    };
    assert_eq!(response(&AdminRequest::Identify), Some(no_cluster()));
    assert!(
        matches!(response(&AdminRequest::Report), Some(AdminResponse::Rejected(rejected)) if rejected.is_temporary)
    );
    assert!(decode::<AdminResponse>(&answer_without_cluster("", b"?")).is_some());
}

#[tokio::test]
async fn a_node_that_lost_its_log_does_not_return_under_its_id() {
    let dir = tempfile::tempdir().unwrap();
    let member = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
    Membership { has_log: true, ..member }.write(dir.path()).unwrap();
    for lost in [true, false] {
        let problem = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap_err();
        assert!(problem.contains("has lost the Raft log of node 'node1'"), "{problem}");
        if lost {
            // An empty log directory does not count.
            std::fs::create_dir(dir.path().join("log")).unwrap();
        }
    }
    std::fs::write(dir.path().join("log/0000000000000001.log"), "").unwrap();
    form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shorter_election_timeout_applies_after_the_previous_one_has_passed() {
    let dir = tempfile::tempdir().unwrap();
    let member = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
    Membership { election_ms: 2000, ..member }.write(dir.path()).unwrap();
    for waits_ms in [2000, 0] {
        let started = Instant::now();
        form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
        let waited_ms = started.elapsed().as_millis();
        assert!((waits_ms..waits_ms + 100).contains(&waited_ms), "{waited_ms} ms");
    }
}

#[tokio::test]
async fn a_removed_node_learns_of_its_removal_at_its_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let seeds = ["127.0.0.1:1000", "127.0.0.1:1002"];
    let script = ScriptedSeeds::of([joined()]);
    let member = form_in(dir.path(), &seeds, &script).await.unwrap();
    // The first member still knows the node, so it starts.
    let script = ScriptedSeeds::of(
        [MembershipStatus::Member, MembershipStatus::Removed].map(AdminResponse::Membership),
    );
    form_in(dir.path(), &seeds, &script).await.unwrap();
    let request = AdminRequest::CheckMembership {
        cluster: member.cluster.clone(),
        node: member.node,
        run: 1,
        log_ends: Vec::new(),
    };
    assert_eq!(*script.requests.lock().unwrap(), [("127.0.0.1:1000".to_owned(), request)]);
    // The first member cannot answer, so the next one is asked.
    let script = ScriptedSeeds::of([
        AdminResponse::retry_later("just starting"),
        AdminResponse::Membership(MembershipStatus::Removed),
    ]);
    let problem = form_in(dir.path(), &seeds, &script).await.unwrap_err();
    assert!(problem.contains("was removed from the cluster"), "{problem}");
    // The removal was saved, so no seed is needed.
    let problem = form_in(dir.path(), &seeds, &ScriptedSeeds::default()).await.unwrap_err();
    assert!(problem.contains("start it with an empty data directory"), "{problem}");
}

#[tokio::test]
async fn a_node_with_an_outdated_data_directory_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let seeds = ["127.0.0.1:1000"];
    form_in(dir.path(), &seeds, &ScriptedSeeds::of([joined()])).await.unwrap();
    let script = ScriptedSeeds::of([AdminResponse::Membership(MembershipStatus::Outdated)]);
    let problem = form_in(dir.path(), &seeds, &script).await.unwrap_err();
    assert!(problem.contains("is an outdated copy of the data of node 'node1'"), "{problem}");
    // Nothing is saved: the operator may still restore the newer data.
    form_in(dir.path(), &seeds, &ScriptedSeeds::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_starting_node_learns_the_time_of_a_running_node_of_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let seeds = ["127.0.0.1:1001", "127.0.0.1:1002", "127.0.0.1:1003"];
    let config = config(&seeds);
    let own = form_in(dir.path(), &[], &ScriptedSeeds::default()).await.unwrap();
    for (answers, expected) in [
        (vec![no_cluster(), AdminResponse::Identity(identity(&own.cluster))], Some(77)),
        (vec![AdminResponse::Identity(identity("another")), no_cluster()], None),
        (vec![], None),
    ] {
        let cluster = config.cluster.as_ref().unwrap();
        let script = ScriptedSeeds::of(answers);
        assert_eq!(cluster_time(&own, cluster, &addresses(), &script).await.map(|it| it.now_ms), expected);
    }
}

#[tokio::test]
async fn a_copy_of_a_used_data_directory_is_rejected() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [original, copy, later_copy] = dirs.each_ref().map(tempfile::TempDir::path);
    let copy_to = |target: &Path| {
        for file in ["FORMAT", "cluster.toml"] {
            std::fs::write(target.join(file), std::fs::read(original.join(file)).unwrap()).unwrap();
        }
    };
    std::fs::write(original.join("FORMAT"), "").unwrap();
    form_in(original, &[], &ScriptedSeeds::default()).await.unwrap();
    copy_to(copy);
    if Membership::directory_id(original).is_none() {
        return; // The file system does not record when files are created.
    }
    let problem = form_in(copy, &[], &ScriptedSeeds::default()).await.unwrap_err();
    assert!(problem.contains("is a copy of the data of node 'node1'"), "{problem}");
    form("node1", &config(&[]).cluster.unwrap(), copy, &addresses(), &ScriptedSeeds::default(), true)
        .await
        .unwrap();
    // After a kill the directory is still the same one; after a clean stop it may be copied.
    form_in(original, &[], &ScriptedSeeds::default()).await.unwrap();
    Membership::record_stop(original).unwrap();
    copy_to(later_copy);
    form_in(later_copy, &[], &ScriptedSeeds::default()).await.unwrap();
}
