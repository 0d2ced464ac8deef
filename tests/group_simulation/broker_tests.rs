//! Whole nodes with clients: no confirmed message is lost, whatever fails.

use std::collections::BTreeMap;

use super::broker_node::{BrokerNode, InjectedBug, NodeEvent, QueueKind, Setup, declare_queues};
use super::clients::ClientContext;
use super::cluster::{SimulatedCluster, Step};
use super::history::Observation;
use super::membership::Membership;
use super::random::Random;
use super::run::{Outcome, Workload, run};
use crate::broker::ids::{GroupId, MailboxLayout, NodeId, QueueId};
use crate::broker::queue::Digest;
use crate::node::cluster::inputs::GroupControl;

/// Seeds per test run.
const SEEDS: u64 = 100;
/// Seeds per test run with changing members.
const MEMBERSHIP_SEEDS: u64 = 40;
/// Seeds with changing members that once blocked a group: a member never received its snapshot, or a removed
/// member was still needed for a majority.
const REGRESSION_SEEDS: [u64; 5] = [488, 662, 1441, 2063, 2199];
/// With this seed, a former leader sends dead letters after the next one has repeated them.
const LATE_DEAD_LETTERS_SEED: u64 = 478;
/// With this seed, a paused node is paused again while deliveries wait for it.
const SECOND_PAUSE_SEED: u64 = 900_707;
/// Chance per round of a checkpoint or a leadership transfer.
const COMMANDS_PER_MILLE: u64 = 4;
/// Chance per round that replicas are compared.
const COMPARISONS_PER_MILLE: u64 = 20;

/// Content of the replicas, for comparison.
#[derive(Default)]
struct Digests {
    /// By group and applied index: the first node that reached it, and the content of its queues there.
    known: BTreeMap<(GroupId, u64), (NodeId, BTreeMap<QueueId, Digest>)>,
    /// The highest index that any node has applied or committed.
    last: BTreeMap<GroupId, u64>,
    /// By node and group: run number and index. A replica restored from disk may be ahead of its applied
    /// index until it has replayed up to this one, so it is not compared before.
    floors: BTreeMap<(NodeId, GroupId), (u64, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Plain,
    ChangingMembers,
    /// The queues have message groups, tenants and producer sequences.
    Keyed,
    /// Only the first queue has consumers. The messages of the others expire and move there.
    Expiring,
}

fn simulate(seed: u64, bug: InjectedBug) -> Outcome {
    simulate_with(seed, bug, Variant::Plain).0
}

/// Also returns the number of membership changes and of lost disks.
fn simulate_with(seed: u64, bug: InjectedBug, variant: Variant) -> (Outcome, u64, u64) {
    let changes_members = variant == Variant::ChangingMembers;
    let dir = super::temp_dir();
    let mut random = Random::new(seed ^ 0x57ac);
    let nodes: u16 = random.pick(&[1, 3, 3, 3, 3, 5]).unwrap_or(3);
    let mut setup = Setup {
        groups: random.between(1, 3) as GroupId,
        voters: (1..=nodes).collect(),
        changes_members,
        // A new leader recognises repeated dead letters by their due times.
        has_synchronized_clocks: variant == Variant::Expiring,
        queues: random_queue_kinds(&mut random),
        memory_bytes: random.skewed(16 << 10, 1 << 20),
        lag_bytes_max: random.skewed(2_000, 1 << 20),
        bug,
    };
    let mut workload = Workload::new(&mut random);
    if variant == Variant::Expiring {
        let ttl_ms = Some(random.between(20, 300) as u32);
        setup.queues = vec![QueueKind::default()];
        setup.queues.resize(4, QueueKind { ttl_ms, ..QueueKind::default() });
        (setup.groups, workload.consumed_queues, workload.get_clients) = (3, 1, 0);
    }
    let groups = setup.groups;
    if variant == Variant::Keyed {
        setup.queues.fill(QueueKind { is_keyed: true, ..QueueKind::default() });
        // Purges would hide violations of the order.
        (workload.is_keyed, workload.get_clients) = (true, 0);
    }
    let layout = MailboxLayout { node: 1, shards: 1, groups };
    let queues: Vec<_> = declare_queues(layout, &setup.queues).1.iter().map(|entry| entry.id).collect();
    let with_ttl = setup.queues.iter().zip(&queues).filter(|(kind, _)| kind.ttl_ms.is_some());
    let dead_letter_targets = with_ttl.map(|(_, queue)| (*queue, queues[0])).collect();
    let cluster = SimulatedCluster::<BrokerNode>::new(setup, random.next(), dir.path(), nodes);
    let mut digests = Digests::default();
    let mut membership = changes_members.then(|| {
        let random = Random::new(seed ^ 0x3e3b);
        Membership::new((1..=nodes).collect(), groups, workload.faults_until_us, random)
    });
    let mut on_step = |cluster: &mut SimulatedCluster<BrokerNode>, context: &mut ClientContext, step| {
        // Must come first: a node that loses its disk in this step reports nothing afterwards.
        if let Step::Round(node) = step {
            record_events(cluster, context, node);
        }
        if let Some(membership) = &mut membership {
            membership.step(cluster);
        }
        if let Step::Round(node) = step {
            send_commands(cluster, &mut random, node, groups, context.is_draining);
            digests.update(cluster, node, groups);
            if random.per_mille(COMPARISONS_PER_MILLE) {
                digests.compare(cluster, node, groups);
            }
        }
    };
    let (mut cluster, mut outcome) = run(cluster, &workload, queues, dead_letter_targets, &mut on_step);
    let Some(membership) = membership else { return (outcome, 0, 0) };
    outcome.problems.extend(membership.problems(&mut cluster));
    (outcome, membership.change_count, membership.lost_disk_count)
}

/// Returns one to four queues.
fn random_queue_kinds(random: &mut Random) -> Vec<QueueKind> {
    let number = random.between(1, 4);
    let mut kinds = vec![QueueKind::default(); number as usize];
    for (at, kind) in kinds.iter_mut().enumerate() {
        kind.max_priority = random.per_mille(250).then(|| random.between(1, 9) as u8);
        let ttl_ms = random.skewed(50, 8_000) as u32;
        kind.ttl_ms = (at > 0 && random.per_mille(250)).then_some(ttl_ms);
    }
    kinds
}

fn record_events(cluster: &mut SimulatedCluster<BrokerNode>, context: &mut ClientContext, node: NodeId) {
    let now_us = cluster.now_us;
    let Some(process) = cluster.process(node) else { return };
    for event in std::mem::take(&mut process.events) {
        let observation = match event {
            NodeEvent::BecameLeader(group, term) => Observation::BecameLeader { group, term, node },
            NodeEvent::AutoAcked(message) => Observation::AutoAcked(message),
            NodeEvent::Emitted(group, term, consumer, seq) => {
                context.emitted.entry((consumer, seq)).or_default().push_back(now_us);
                Observation::Emitted { group, term, node }
            }
            NodeEvent::Trace(text) => {
                cluster.trace(|| text);
                continue;
            }
        };
        context.history.record(now_us, observation);
    }
}

/// Starts a checkpoint or transfers leadership.
fn send_commands(
    cluster: &mut SimulatedCluster<BrokerNode>,
    random: &mut Random,
    node: NodeId,
    groups: GroupId,
    is_draining: bool,
) {
    if !random.per_mille(COMMANDS_PER_MILLE) {
        return;
    }
    let (group, others) =
        (random.between(1, groups.into()) as GroupId, cluster.nodes.keys().copied().collect::<Vec<_>>());
    let to = random.pick(&others).unwrap_or(node);
    let transfers = random.per_mille(300) && !is_draining;
    let Some(process) = cluster.process(node) else { return };
    if transfers {
        process.control(group, GroupControl::TransferLeadership(to));
    } else {
        process.begin_checkpoint();
    }
    cluster.wake(node);
}

impl Digests {
    fn update(&mut self, cluster: &mut SimulatedCluster<BrokerNode>, node: NodeId, groups: GroupId) {
        let run = cluster.nodes.get(&node).map_or(0, |found| found.host.run);
        for group in 1..=groups {
            let Some((applied, commit, is_replica)) =
                cluster.process(node).map(|process| process.progress(group))
            else {
                continue;
            };
            let last = self.last.entry(group).or_default();
            *last = (*last).max(applied).max(commit);
            let floor = self.floors.entry((node, group)).or_insert((run, 0));
            if !is_replica || floor.0 != run {
                *floor = (run, *last);
            }
        }
    }

    /// Checks that replicas with the same applied index have the same content.
    fn compare(&mut self, cluster: &mut SimulatedCluster<BrokerNode>, node: NodeId, groups: GroupId) {
        for group in 1..=groups {
            let floor = self.floors.get(&(node, group)).map_or(0, |(_, floor)| *floor);
            let found = cluster.process(node).and_then(|process| process.digests(group));
            let Some((applied, digests)) = found.filter(|(applied, _)| *applied > floor) else { continue };
            let (first, before) =
                self.known.entry((group, applied)).or_insert_with(|| (node, digests.clone()));
            if *before != digests {
                let text = format!(
                    "group {group}: at entry {applied} nodes {first} and {node} differ: {before:?} and {digests:?}"
                );
                cluster.failure.get_or_insert(text);
            }
        }
    }
}

#[test]
fn confirmed_messages_survive_all_faults() {
    let (mut sent, mut delivered, mut faults) = (0, 0, 0);
    for seed in super::seeds(SEEDS).into_iter().chain([SECOND_PAUSE_SEED]) {
        let outcome = simulate(seed, InjectedBug::None);
        let problems = outcome.problems.join("\n");
        assert!(problems.is_empty(), "seed {seed} (WARREN_SIMULATION_SEED={seed}):\n{problems}");
        sent += outcome.sent;
        delivered += outcome.delivered;
        faults += outcome.faults;
    }
    println!("{sent} messages sent, {delivered} deliveries, {faults} faults");
    assert!(sent > 0 && delivered > 0);
}

#[test]
fn message_groups_keep_their_order_and_repeated_messages_are_stored_once() {
    for seed in super::seeds(SEEDS) {
        let problems = simulate_with(seed, InjectedBug::None, Variant::Keyed).0.problems.join("\n");
        assert!(problems.is_empty(), "seed {seed} (WARREN_SIMULATION_SEED={seed}):\n{problems}");
    }
}

#[test]
fn repeated_and_late_dead_letters_are_marked() {
    for seed in super::seeds(SEEDS).into_iter().chain([LATE_DEAD_LETTERS_SEED]) {
        let problems = simulate_with(seed, InjectedBug::None, Variant::Expiring).0.problems.join("\n");
        assert!(problems.is_empty(), "seed {seed} (WARREN_SIMULATION_SEED={seed}):\n{problems}");
    }
}

#[test]
fn groups_recover_with_seeds_that_once_blocked_them() {
    for seed in REGRESSION_SEEDS {
        let (outcome, ..) = simulate_with(seed, InjectedBug::None, Variant::ChangingMembers);
        assert!(outcome.problems.is_empty(), "seed {seed}:\n{}", outcome.problems.join("\n"));
    }
}

#[test]
fn confirmed_messages_survive_membership_changes_and_lost_disks() {
    let (mut sent, mut change_count, mut lost_disk_count) = (0, 0, 0);
    for seed in super::seeds(MEMBERSHIP_SEEDS) {
        let (outcome, changes, lost_disks) = simulate_with(seed, InjectedBug::None, Variant::ChangingMembers);
        let problems = outcome.problems.join("\n");
        assert!(problems.is_empty(), "seed {seed} (WARREN_SIMULATION_SEED={seed}):\n{problems}");
        sent += outcome.sent;
        change_count += changes;
        lost_disk_count += lost_disks;
    }
    println!("{sent} messages sent, {change_count} membership changes, {lost_disk_count} disks lost");
    assert!(sent > 0 && change_count > 0);
}

#[test]
#[cfg(feature = "small-limits")]
fn a_seed_reproduces_the_same_run() {
    // The last two exceed the memory limit: the choice of messages to evict must not depend on the order of a
    // hash map.
    for seed in [1, 2, 33, 35] {
        for variant in [Variant::Plain, Variant::ChangingMembers, Variant::Keyed] {
            let fingerprint = || simulate_with(seed, InjectedBug::None, variant).0.fingerprint;
            assert_eq!(fingerprint(), fingerprint(), "seed {seed}");
        }
    }
}

/// Checks that the simulation detects a bug.
#[track_caller]
fn assert_detected(bug: InjectedBug, seeds: u64) {
    let fails = |seed: u64, bug| !simulate(seed, bug).problems.is_empty();
    let detected = (1..=seeds).find(|seed| fails(*seed, bug) && !fails(*seed, InjectedBug::None));
    println!("{bug:?}: seed {detected:?}");
    assert!(detected.is_some(), "{bug:?} was not detected in {seeds} seeds");
}

#[test]
fn skipped_syncs_are_detected() {
    assert_detected(InjectedBug::SkippedSync, 300);
}

#[test]
fn forgotten_sessions_are_detected() {
    assert_detected(InjectedBug::ForgottenSessions, 100);
}

#[test]
fn responses_before_the_commit_are_detected() {
    assert_detected(InjectedBug::UncommittedResponses, 300);
}
