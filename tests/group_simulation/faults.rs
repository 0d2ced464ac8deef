//! Random faults: each seed selects some kinds and the intervals between them.

use super::cluster::{NodeProcess, SimulatedCluster};
use super::network::NetworkConditions;
use super::random::Random;
use crate::broker::ids::NodeId;
use crate::node::cluster::peer::LinkState;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// One process is killed, or one node loses power.
    Kill,
    PowerCut,
    /// All nodes lose power.
    PowerCutAll,
    /// A process is stopped for some time.
    Pause,
    /// Connections are cut: of one node, between two halves, in one direction, of some pairs, of one pair
    /// repeatedly.
    Isolate,
    Partition,
    OneWay,
    SomePairs,
    FlappingLink,
    /// Messages from and to a node are delayed.
    SlowNetwork,
    /// A connection breaks.
    BrokenLink,
    /// A firewall refuses all connections of a node, so that its process seems to have ended.
    Refuse,
    /// Datagrams are lost, duplicated and delayed.
    UnreliableDatagrams,
    /// A disk stalls shortly, or long enough that the node must give up leadership, or reports an error.
    DiskStall,
    LongDiskStall,
    DiskError,
}

const ALL: [Fault; 15] = [
    Fault::Kill,
    Fault::PowerCut,
    Fault::PowerCutAll,
    Fault::Pause,
    Fault::Isolate,
    Fault::Partition,
    Fault::OneWay,
    Fault::SomePairs,
    Fault::FlappingLink,
    Fault::SlowNetwork,
    Fault::BrokenLink,
    Fault::UnreliableDatagrams,
    Fault::DiskStall,
    Fault::LongDiskStall,
    Fault::DiskError,
];

/// Injects the faults of a seed.
#[derive(Debug)]
pub(super) struct Faults {
    kinds: Vec<Fault>,
    /// Minimum and maximum interval between two faults.
    interval_ms: (u64, u64),
    /// Chance that all faults end instead of a new one being injected.
    heal_per_mille: u64,
    flapping: Option<(NodeId, NodeId, u32)>,
    random: Random,
    pub(super) count: u64,
}

impl Faults {
    pub(super) fn new(random: Random) -> Self {
        Self::of_kinds(ALL.to_vec(), random)
    }

    /// Also refuses connections.
    pub(super) fn with_refusals(random: Random) -> Self {
        Self::of_kinds([&ALL[..], &[Fault::Refuse; 4]].concat(), random)
    }

    fn of_kinds(mut kinds: Vec<Fault>, mut random: Random) -> Self {
        random.shuffle(&mut kinds);
        // A few kinds in quick succession find other bugs than many kinds.
        let number = 1 + random.index(kinds.len());
        kinds.truncate(number);
        let least = random.between(20, 1_500);
        let most = least + random.between(50, 4_000);
        Self {
            kinds,
            interval_ms: (least, most),
            heal_per_mille: random.between(100, 600),
            flapping: None,
            random,
            count: 0,
        }
    }

    /// Injects a fault or ends all faults; returns the delay in microseconds until the next call.
    pub(super) fn inject<P: NodeProcess>(&mut self, cluster: &mut SimulatedCluster<P>) -> u64 {
        if let Some((one, other, left)) = self.flapping {
            return self.flap(cluster, one, other, left);
        }
        if self.random.per_mille(self.heal_per_mille) {
            heal(cluster);
        } else if let Some(fault) = self.random.pick(&self.kinds) {
            cluster.trace(|| format!("fault: {fault:?}"));
            self.count += 1;
            self.apply(cluster, fault);
        }
        self.random.between(self.interval_ms.0, self.interval_ms.1) * 1000
    }

    fn apply<P: NodeProcess>(&mut self, cluster: &mut SimulatedCluster<P>, fault: Fault) {
        let mut nodes: Vec<_> =
            cluster.nodes.iter().filter(|(_, node)| !node.is_lost).map(|(id, _)| *id).collect();
        self.random.shuffle(&mut nodes);
        let Some((node, others)) = nodes.split_first() else { return };
        let node = *node;
        match fault {
            Fault::Kill => cluster.crash(node, false),
            Fault::PowerCut => cluster.crash(node, true),
            Fault::PowerCutAll => nodes.iter().for_each(|node| cluster.crash(*node, true)),
            Fault::Pause => cluster.pause(node, self.random.skewed(10_000, 8_000_000)),
            Fault::Isolate => others.iter().for_each(|other| cluster.cut_both(node, *other)),
            Fault::Partition => {
                let (some, rest) = nodes.split_at(self.random.index(nodes.len()));
                for one in some {
                    rest.iter().for_each(|other| cluster.cut_both(*one, *other));
                }
            }
            Fault::OneWay => {
                let outward = self.random.per_mille(500);
                for other in others {
                    let (from, to) = if outward { (node, *other) } else { (*other, node) };
                    cluster.cut(from, to);
                }
            }
            Fault::SomePairs => {
                for (at, one) in nodes.iter().enumerate() {
                    for other in &nodes[at + 1..] {
                        if self.random.per_mille(400) {
                            cluster.cut_both(*one, *other);
                        }
                    }
                }
            }
            Fault::FlappingLink => {
                self.flapping = others.first().map(|other| (node, *other, 2 + self.random.index(12) as u32));
            }
            Fault::SlowNetwork => {
                let us = self.random.between(20_000, 800_000);
                for other in others {
                    cluster.network.slow(node, *other, us);
                    cluster.network.slow(*other, node, us);
                }
            }
            Fault::BrokenLink => {
                if let Some(other) = others.first() {
                    cluster.break_link(node, *other, LinkState::Down);
                }
            }
            Fault::Refuse => {
                for other in others {
                    cluster.cut_both(node, *other);
                    cluster.break_link(node, *other, LinkState::Dead);
                }
            }
            Fault::UnreliableDatagrams => {
                cluster.network.conditions = NetworkConditions {
                    loss: self.random.below(400),
                    duplicates: self.random.below(300),
                    delay_us: (50, self.random.between(1_000, 600_000)),
                };
            }
            Fault::DiskStall => cluster.stall(node, self.random.between(20_000, 2_500_000)),
            Fault::LongDiskStall => cluster.stall(node, self.random.between(3_000_000, 9_000_000)),
            Fault::DiskError => {
                if let Some(found) = cluster.nodes.get(&node) {
                    match self.random.below(3) {
                        0 => found.host.disk.fail_sync(),
                        1 => found.host.disk.fail_write_after(self.random.index(3000)),
                        _ => found.host.cold_files.set_failing(true),
                    }
                }
            }
        }
    }

    fn flap<P: NodeProcess>(
        &mut self,
        cluster: &mut SimulatedCluster<P>,
        one: NodeId,
        other: NodeId,
        left: u32,
    ) -> u64 {
        if left.is_multiple_of(2) {
            cluster.network.heal();
        } else {
            cluster.cut_both(one, other);
        }
        self.flapping = left.checked_sub(1).map(|left| (one, other, left));
        self.random.between(20_000, 900_000)
    }
}

/// Ends all faults. Nodes that are down restart anyway.
pub(super) fn heal<P: NodeProcess>(cluster: &mut SimulatedCluster<P>) {
    cluster.trace(|| "all faults end".to_owned());
    cluster.network.heal();
    cluster.network.conditions = NetworkConditions::normal();
    for node in cluster.nodes.values_mut() {
        node.stalled_until_us = 0;
    }
}
