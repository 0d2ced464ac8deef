//! Raft groups without queues under all kinds of faults: agreement, durability, a single leader, membership
//! changes.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{SimulatedCluster, Step};
use super::faults::{Faults, heal};
use super::raft_node::{GroupEvent, InjectedBug, RaftNode, Setup};
use super::random::Random;
use crate::broker::ids::{GroupId, NodeId};

/// Seeds per test run.
const SEEDS: u64 = 5;

const INJECT_FAULT: u64 = 0;
const CHECK_PROGRESS: u64 = 1;
const SEND_COMMAND: u64 = 2;
const PROPOSE: u64 = 3;

const RECOVERY_MAX_US: u64 = 60_000_000;
const NODES_MAX: u16 = 9;

struct RaftSimulation {
    cluster: SimulatedCluster<RaftNode>,
    faults: Faults,
    random: Random,
    faults_until_us: u64,
    groups: GroupId,
    /// Expected members of the groups.
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
    next_number: u64,
    proposal_interval_us: u64,
    command_interval_us: u64,
    changes_members: bool,
    /// Set near the end of the run, so that all nodes can catch up.
    has_stopped_proposing: bool,
    checker: GroupChecker,
}

/// Checks the events of all nodes.
#[derive(Default)]
pub(super) struct GroupChecker {
    pub(super) problems: Vec<String>,
    entries: BTreeMap<(GroupId, u64), (u64, bytes::Bytes)>,
    confirmed: BTreeSet<(GroupId, u64)>,
    leaders: BTreeMap<(GroupId, u64), NodeId>,
    lease_holders: BTreeMap<GroupId, (u64, NodeId)>,
    hash: u64,
}

/// Outcome of a seed.
#[derive(Debug)]
struct Outcome {
    problems: Vec<String>,
    confirmed: usize,
    terms: usize,
    #[cfg_attr(
        not(feature = "small-limits"),
        expect(dead_code, reason = "only this feature makes runs repeatable")
    )]
    hash: u64,
}

impl RaftSimulation {
    fn new(seed: u64, dir: &std::path::Path, bug: InjectedBug) -> Self {
        let mut random = Random::new(seed ^ 0x1ead);
        let nodes = random.pick(&[1, 2, 3, 3, 3, 4, 5, 5]).unwrap_or(3);
        let groups = random.between(1, 3) as GroupId;
        let voters: Vec<_> = (1..=nodes).collect();
        let setup = Setup {
            groups,
            voters: voters.clone(),
            lag_bytes_max: random.skewed(500, 1 << 20),
            memory_bytes_max: random.skewed(1_000, 200_000) as usize,
            bug,
        };
        let mut cluster = SimulatedCluster::new(setup, random.next(), dir, nodes);
        cluster.schedule(1_000_000, INJECT_FAULT);
        cluster.schedule(1_000_000, CHECK_PROGRESS);
        cluster.schedule(1_500_000, SEND_COMMAND);
        cluster.schedule(500_000, PROPOSE);
        Self {
            faults: Faults::new(random.fork()),
            faults_until_us: random.between(2_000_000, 20_000_000),
            proposal_interval_us: random.skewed(500, 200_000),
            command_interval_us: random.skewed(50_000, 3_000_000),
            changes_members: random.per_mille(400),
            cluster,
            random,
            groups,
            voters,
            learners: Vec::new(),
            next_number: 0,
            has_stopped_proposing: false,
            checker: GroupChecker::default(),
        }
    }

    fn run(mut self) -> Outcome {
        while let Some(step) = self.cluster.step() {
            match step {
                Step::Round(node) => self.collect_events(node),
                Step::External(INJECT_FAULT) if self.injects_faults() => {
                    let after_us = self.faults.inject(&mut self.cluster);
                    self.cluster.schedule(after_us, INJECT_FAULT);
                }
                Step::External(INJECT_FAULT) => heal(&mut self.cluster),
                Step::External(SEND_COMMAND) => {
                    self.send_command();
                    let after_us =
                        self.random.skewed(self.command_interval_us / 2, self.command_interval_us * 2);
                    self.cluster.schedule(after_us, SEND_COMMAND);
                }
                Step::External(PROPOSE) => {
                    self.propose();
                    let after_us =
                        self.random.skewed(self.proposal_interval_us / 2, self.proposal_interval_us * 2);
                    self.cluster.schedule(after_us, PROPOSE);
                }
                Step::External(_) => {
                    if self.is_finished() {
                        break;
                    }
                    self.cluster.schedule(1_000_000, CHECK_PROGRESS);
                }
                Step::Other => {}
            }
            if self.cluster.failure.is_some() || self.checker.problems.len() > 5 {
                break;
            }
        }
        self.checker.problems.extend(self.cluster.failure.take());
        self.outcome()
    }

    fn injects_faults(&self) -> bool {
        self.cluster.now_us < self.faults_until_us
    }

    fn collect_events(&mut self, node: NodeId) {
        let Some(process) = self.cluster.process(node) else { return };
        for event in std::mem::take(&mut process.events) {
            self.checker.record(node, event);
        }
    }

    fn node(&mut self) -> Option<NodeId> {
        let up: Vec<_> =
            self.cluster.nodes.keys().copied().filter(|node| self.cluster.is_up(*node)).collect();
        self.random.pick(&up)
    }

    fn propose(&mut self) {
        if self.has_stopped_proposing {
            return;
        }
        let group = self.random.index(usize::from(self.groups));
        // Only a leader accepts a proposal.
        let Some(node) = self.node() else { return };
        self.next_number += 1;
        let number = self.next_number;
        if self.cluster.process(node).is_some_and(|process| process.propose(group, number)) {
            self.cluster.wake(node);
        }
    }

    /// Runs a checkpoint, transfers leadership, starts an election or changes the members.
    fn send_command(&mut self) {
        let group = self.random.index(usize::from(self.groups));
        let (injects_faults, voters) = (self.injects_faults(), self.voters.clone());
        let Some(node) = self.node() else { return };
        let to = self.random.pick(&voters).unwrap_or(node);
        let command = self.random.below(10);
        if command == 9 && injects_faults && self.changes_members {
            self.change_members();
        }
        let (voters, learners) = (self.voters.clone(), self.learners.clone());
        let now_ms = self.cluster.nodes[&node].host.clock.at_ms(self.cluster.now_us);
        let Some(process) = self.cluster.process(node) else { return };
        match command {
            0..=3 => process.checkpoint(group),
            4 if injects_faults => drop(process.members[group].group.transfer_leadership(to)),
            5 if injects_faults => process.members[group].group.campaign(now_ms),
            _ => {}
        }
        for node in self.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(process) = self.cluster.process(node) else { continue };
            for member in &mut process.members {
                // Only the leader accepts the change.
                let change = member.group.members().change_to(&voters, &learners);
                let _ = member.group.set_members(&change);
            }
        }
        self.cluster.wake(node);
    }

    /// Picks new members from the existing nodes, or adds a node.
    fn change_members(&mut self) {
        let remaining: Vec<_> =
            self.cluster.nodes.iter().filter(|(_, node)| !node.is_lost).map(|(id, _)| *id).collect();
        let next = self.cluster.nodes.keys().max().map_or(1, |last| last + 1);
        if next <= NODES_MAX && self.random.per_mille(400) {
            self.cluster.add_node(next);
            if self.random.per_mille(500) {
                self.voters.push(next);
            } else {
                self.learners.push(next);
            }
        } else {
            let mut nodes = remaining;
            self.random.shuffle(&mut nodes);
            let voters = 1 + self.random.index(nodes.len());
            self.learners = nodes.split_off(voters);
            self.learners.truncate(self.random.index(3));
            self.voters = nodes;
        }
        self.voters.sort_unstable();
        let (voters, learners) = (&self.voters, &self.learners);
        self.cluster.trace(|| format!("expected: voters {voters:?}, learners {learners:?}"));
    }

    /// Returns whether all proposals are confirmed and all members have the same state.
    fn is_finished(&mut self) -> bool {
        let now_us = self.cluster.now_us;
        if now_us < self.faults_until_us {
            return false;
        }
        if now_us > self.faults_until_us + RECOVERY_MAX_US {
            let state = self.states();
            self.checker.problems.push(format!("no recovery in {} s: {state}", RECOVERY_MAX_US / 1_000_000));
            return true;
        }
        // Proposals must succeed for some time after the last fault.
        if now_us < self.faults_until_us + 15_000_000 {
            return false;
        }
        self.has_stopped_proposing = now_us > self.faults_until_us + 20_000_000;
        self.has_stopped_proposing && (0..usize::from(self.groups)).all(|group| self.is_consistent(group))
    }

    fn is_consistent(&mut self, group: usize) -> bool {
        let members: Vec<_> = self.voters.iter().chain(&self.learners).copied().collect();
        let mut states = Vec::new();
        let mut has_leader = false;
        for node in members {
            let Some(process) = self.cluster.process(node) else { return false };
            let member = &process.members[group];
            has_leader |= member.group.is_leader();
            states.push((member.state.clone(), member.group.commit(), member.group.members()));
        }
        let others: Vec<_> = self.cluster.nodes.keys().copied().collect();
        for node in
            others.into_iter().filter(|node| !self.voters.contains(node) && !self.learners.contains(node))
        {
            // Nodes that are no members must have no data of the group.
            let Some(process) = self.cluster.process(node) else { continue };
            let member = &process.members[group];
            if member.group.last_index() > 0 || member.group.is_restoring() {
                return false;
            }
        }
        let is_expected =
            |members: &crate::replication::Members| members.voters == self.voters && !members.is_changing;
        let has_recent_entries =
            states[0].0.numbers.last().is_some_and(|last| self.next_number - last < 10_000);
        has_leader
            && has_recent_entries
            && is_expected(&states[0].2)
            && states.windows(2).all(|pair| pair[0] == pair[1])
    }

    fn states(&mut self) -> String {
        let mut text = format!("expected {:?} {:?}", self.voters, self.learners);
        for node in self.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(process) = self.cluster.process(node) else {
                text += &format!("; node {node} down");
                continue;
            };
            for member in &process.members {
                text += &format!(
                    "; node {node} {:?} leader {:?} members {:?} restoring {} applied {} progress {:?}",
                    member.group,
                    member.group.leader(),
                    member.group.members(),
                    member.group.is_restoring(),
                    member.state.applied,
                    member.group.member_progress()
                );
            }
        }
        text
    }

    fn outcome(mut self) -> Outcome {
        for group in 0..self.groups {
            self.check_confirmed(group);
        }
        Outcome {
            confirmed: self.checker.confirmed.len(),
            terms: self.checker.leaders.len(),
            hash: self.checker.hash,
            problems: self.checker.problems,
        }
    }

    fn check_confirmed(&mut self, group: GroupId) {
        let confirmed: Vec<_> =
            self.checker.confirmed.iter().filter(|(of, _)| *of == group).map(|(_, number)| *number).collect();
        let mut longest: Option<(NodeId, Vec<u64>)> = None;
        for node in self.voters.clone() {
            let Some(process) = self.cluster.process(node) else { continue };
            let numbers = process.members[usize::from(group)].state.numbers.clone();
            if longest.as_ref().is_none_or(|(_, most)| most.len() < numbers.len()) {
                longest = Some((node, numbers));
            }
        }
        let Some((node, numbers)) = longest else { return };
        let present: BTreeSet<_> = numbers.iter().copied().collect();
        if present.len() != numbers.len() {
            self.checker.problems.push(format!("group {group}: node {node} has a number twice"));
        }
        let lost: Vec<_> = confirmed.iter().filter(|number| !present.contains(number)).take(5).collect();
        if !lost.is_empty() {
            self.checker.problems.push(format!("group {group}: confirmed but lost: {lost:?}"));
        }
    }
}

impl GroupChecker {
    pub(super) fn record(&mut self, node: NodeId, event: GroupEvent) {
        self.hash = self.hash.rotate_left(5) ^ hash_of(&format!("{node} {event:?}"));
        match event {
            GroupEvent::Committed(group, entry) => {
                let this = (entry.term, entry.data);
                let expected = self.entries.entry((group, entry.index)).or_insert_with(|| this.clone());
                if *expected != this {
                    let (one, other) = (expected.0, this.0);
                    let index = entry.index;
                    self.problems.push(format!(
                        "group {group}: entry {index} was committed in term {one}; node {node} has a different one of term {other}"
                    ));
                }
            }
            GroupEvent::Confirmed(group, number) => drop(self.confirmed.insert((group, number))),
            GroupEvent::BecameLeader(group, term) => {
                let leader = *self.leaders.entry((group, term)).or_insert(node);
                if leader != node {
                    self.problems
                        .push(format!("group {group}: nodes {leader} and {node} both lead in term {term}"));
                }
            }
            GroupEvent::HoldsLease(group, term) => {
                let last = self.lease_holders.entry(group).or_insert((term, node));
                if last.0 > term {
                    let (newer, other) = *last;
                    self.problems.push(format!(
                        "group {group}: node {node} holds the lease of term {term} after node {other} held that of term {newer}"
                    ));
                } else {
                    *last = (term, node);
                }
            }
            GroupEvent::IndexGap(group, applied, index) => {
                self.problems
                    .push(format!("group {group}: node {node} applied {applied}, then received {index}"));
            }
        }
    }
}

fn hash_of(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

fn run(seed: u64, bug: InjectedBug) -> Outcome {
    let dir = super::temp_dir();
    RaftSimulation::new(seed, dir.path(), bug).run()
}

#[test]
fn groups_stay_consistent_under_all_faults() {
    let (mut confirmed, mut terms) = (0, 0);
    for seed in super::seeds(SEEDS) {
        let outcome = run(seed, InjectedBug::None);
        let problems = outcome.problems.join("\n");
        assert!(problems.is_empty(), "seed {seed} (WARREN_SIMULATION_SEED={seed}):\n{problems}");
        confirmed += outcome.confirmed;
        terms += outcome.terms;
    }
    println!("{confirmed} entries confirmed in {terms} terms");
    assert!(confirmed > 0 && terms > 0);
}

#[test]
#[cfg(feature = "small-limits")]
fn a_seed_reproduces_the_same_run() {
    for seed in 1..4 {
        assert_eq!(run(seed, InjectedBug::None).hash, run(seed, InjectedBug::None).hash, "seed {seed}");
    }
}

/// Checks that the simulation detects a bug.
#[track_caller]
fn assert_detected(bug: InjectedBug, seeds: u64) {
    let fails = |seed: u64, bug| !run(seed, bug).problems.is_empty();
    let detected = (1..=seeds).find(|seed| fails(*seed, bug) && !fails(*seed, InjectedBug::None));
    println!("{bug:?}: seed {detected:?}");
    assert!(detected.is_some(), "{bug:?} was not detected in {seeds} seeds");
}

#[test]
fn skipped_syncs_are_detected() {
    assert_detected(InjectedBug::SkippedSync, 200);
}

#[test]
fn sync_reports_before_the_sync_are_detected() {
    assert_detected(InjectedBug::EarlySyncReport, 200);
}

#[test]
fn lost_votes_are_detected() {
    assert_detected(InjectedBug::LostVote, 200);
}

#[test]
fn confirms_before_the_commit_are_detected() {
    assert_detected(InjectedBug::EarlyConfirm, 200);
}

#[test]
fn stale_leaders_are_detected() {
    assert_detected(InjectedBug::StaleLeader, 200);
}
