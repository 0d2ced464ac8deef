//! A follower's disk is reset to a snapshot while the other follower is behind, and then the leader fails. The two
//! followers must not continue without the committed entries. A follower with its current disk must be accepted.

use std::fs;
use std::path::{Path, PathBuf};

use super::cluster::{SimulatedCluster, Step};
use super::faults::heal;
use super::raft_node::{InjectedBug, RaftNode, Setup};
use super::raft_tests::GroupChecker;
use super::random::Random;
use crate::broker::ids::NodeId;
use crate::node::cluster::manager::admin_requests::LogEnd;
use crate::node::cluster::raft_driver::group_status;

/// Seeds per test run.
const SEEDS: u64 = 40;
const NODES: [NodeId; 3] = [1, 2, 3];

struct DiskSimulation {
    cluster: SimulatedCluster<RaftNode>,
    checker: GroupChecker,
    random: Random,
}

impl DiskSimulation {
    /// Proposes entries for a time between these limits.
    fn run_for(&mut self, min_ms: u64, max_ms: u64) {
        let until_us = self.cluster.now_us + self.random.between(min_ms * 1000, max_ms * 1000);
        while self.cluster.now_us < until_us && self.checker.problems.is_empty() {
            match self.cluster.step().unwrap() {
                Step::Round(node) => {
                    let events =
                        self.cluster.process(node).map(|process| std::mem::take(&mut process.events));
                    events.into_iter().flatten().for_each(|event| self.checker.record(node, event));
                }
                Step::External(number) => {
                    for node in NODES {
                        if self.cluster.process(node).is_some_and(|process| process.propose(0, number)) {
                            self.cluster.wake(node);
                        }
                    }
                    self.cluster.schedule(self.random.between(1000, 200_000), number + 1);
                }
                Step::Other => {}
            }
        }
    }

    fn is_leader(&mut self, node: NodeId) -> bool {
        self.cluster.process(node).unwrap().members[0].group.is_leader()
    }

    /// Makes the check that a starting node asks the leader for.
    fn is_outdated(&mut self, node: NodeId, leader: NodeId) -> bool {
        let own = &self.cluster.process(node).unwrap().members[0].group;
        let end = LogEnd { group: 0, term: own.term(), last_index: own.last_index() };
        let group = &self.cluster.process(leader).unwrap().members[0].group;
        group_status(group, 0, leader, Some(leader)).has_lost_entries(node, &[end])
    }
}

/// Returns the problems, and whether the follower was refused.
fn simulate(seed: u64, compares_logs: bool) -> (Vec<String>, bool) {
    let (dir, mut random) = (super::temp_dir(), Random::new(seed ^ 0x01d));
    let setup = Setup {
        groups: 1,
        voters: NODES.to_vec(),
        lag_bytes_max: 1 << 30,
        memory_bytes_max: 1 << 20,
        bug: InjectedBug::None,
    };
    let cluster = SimulatedCluster::new(setup, random.next(), dir.path(), 3);
    let mut run = DiskSimulation { cluster, checker: GroupChecker::default(), random: random.fork() };
    run.cluster.schedule(0, 1);
    let mut nodes = NODES;
    while !run.is_leader(nodes[0]) {
        run.run_for(500, 1000);
        random.shuffle(&mut nodes);
    }
    let [leader, restarted, behind] = nodes;
    let log_dir = run.cluster.nodes[&restarted].host.dir.join("log");
    let snapshot = random.per_mille(700).then(|| read_files(&log_dir));
    run.run_for(0, 200);
    run.cluster.cut_both(behind, leader);
    run.cluster.cut_both(behind, restarted);
    run.run_for(0, 1000);
    run.cluster.crash(restarted, random.per_mille(500));
    if let Some(files) = &snapshot {
        fs::remove_dir_all(&log_dir).and_then(|()| fs::create_dir(&log_dir)).unwrap();
        files.iter().for_each(|(path, content)| fs::write(path, content).unwrap());
    }
    run.cluster.start_process(restarted);
    let is_refused = compares_logs && run.is_outdated(restarted, leader);
    if is_refused {
        run.checker.problems.extend(snapshot.is_none().then(|| "a current disk was refused".to_owned()));
        run.cluster.crash(restarted, false);
        run.cluster.nodes.get_mut(&restarted).unwrap().is_lost = true;
    }
    heal(&mut run.cluster);
    run.cluster.crash(leader, false);
    run.cluster.start_process(leader);
    run.cluster.pause(leader, random.between(0, 4_000_000));
    run.run_for(6000, 7000);
    run.checker.problems.extend(run.cluster.failure.take());
    (run.checker.problems, is_refused)
}

fn read_files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[test]
fn an_old_disk_cannot_replace_committed_entries() {
    let mut refusals = 0;
    for seed in super::seeds(SEEDS) {
        let (problems, is_refused) = simulate(seed, true);
        assert!(problems.is_empty(), "seed {seed}: {problems:?}");
        refusals += u64::from(is_refused);
    }
    println!("{refusals} disks refused");
}

#[test]
fn the_loss_without_a_comparison_of_logs_is_detected() {
    let detected = (1..=SEEDS).find_map(|seed| Some((seed, simulate(seed, false).0.pop()?)));
    println!("{detected:?}");
    assert!(detected.is_some());
}
