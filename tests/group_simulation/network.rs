//! The simulated network: cuts, delays and losses.
//!
//! Datagrams (Raft messages) may be lost, duplicated, delayed and reordered. Everything else uses links,
//! which preserve the order and lose nothing until they break. Messages in flight are lost then, and each end
//! notices the break after a delay.

use std::collections::BTreeMap;

use super::random::Random;
use crate::broker::ids::NodeId;

/// Reliability and speed of the network.
#[derive(Clone, Debug)]
pub(super) struct NetworkConditions {
    /// Chances of losing and duplicating a datagram.
    pub(super) loss: u64,
    pub(super) duplicates: u64,
    /// Minimum and maximum delay.
    pub(super) delay_us: (u64, u64),
}

impl NetworkConditions {
    pub(super) fn normal() -> Self {
        Self { loss: 0, duplicates: 0, delay_us: (50, 2_000) }
    }
}

/// The sending end of a link between two nodes.
#[derive(Clone, Copy, Debug, Default)]
struct SendingEnd {
    /// Connection number; `None` while the link is down.
    connection: Option<u64>,
    /// Arrival time of the last message.
    last_arrival_us: u64,
}

#[derive(Debug)]
pub(super) struct Network {
    pub(super) conditions: NetworkConditions,
    /// Directions that are cut.
    cut: BTreeMap<(NodeId, NodeId), ()>,
    /// Additional delay in microseconds by direction.
    slow: BTreeMap<(NodeId, NodeId), u64>,
    ends: BTreeMap<(NodeId, NodeId), SendingEnd>,
    connections: u64,
    random: Random,
}

impl Network {
    pub(super) fn new(random: Random) -> Self {
        Self {
            conditions: NetworkConditions::normal(),
            cut: BTreeMap::new(),
            slow: BTreeMap::new(),
            ends: BTreeMap::new(),
            connections: 0,
            random,
        }
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to), ());
    }

    pub(super) fn slow(&mut self, from: NodeId, to: NodeId, us: u64) {
        self.slow.insert((from, to), us);
    }

    /// Ends all cuts and delays.
    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.slow.clear();
    }

    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains_key(&(from, to))
    }

    /// Returns when a datagram sent now arrives: never, once or twice.
    pub(super) fn datagram(&mut self, now_us: u64, from: NodeId, to: NodeId) -> Vec<u64> {
        if self.is_cut(from, to) || self.random.per_mille(self.conditions.loss) {
            return Vec::new();
        }
        let copies = if self.random.per_mille(self.conditions.duplicates) { 2 } else { 1 };
        (0..copies).map(|_| now_us + self.delay_us(from, to)).collect()
    }

    /// Returns when a message sent over a link now arrives, and the connection number. Returns `None` if the
    /// link is down. A message sent into a cut counts as sent.
    pub(super) fn link(&mut self, now_us: u64, from: NodeId, to: NodeId) -> Option<(u64, u64)> {
        let connection = self.ends.get(&(from, to))?.connection?;
        let at_us = now_us + self.delay_us(from, to);
        let end = self.ends.get_mut(&(from, to))?;
        end.last_arrival_us = end.last_arrival_us.max(at_us);
        Some((end.last_arrival_us, connection))
    }

    /// Connects both ends and returns the connection number.
    pub(super) fn connect(&mut self, one: NodeId, other: NodeId) -> u64 {
        self.connections += 1;
        for way in [(one, other), (other, one)] {
            let end = self.ends.entry(way).or_default();
            end.connection = Some(self.connections);
        }
        self.connections
    }

    /// Breaks a link, so that messages in flight are lost. Returns the connection number if the link was up.
    pub(super) fn disconnect(&mut self, one: NodeId, other: NodeId) -> Option<u64> {
        let mut connection = None;
        for way in [(one, other), (other, one)] {
            connection = self.ends.get_mut(&way).and_then(|end| end.connection.take()).or(connection);
        }
        connection
    }

    pub(super) fn connection(&self, from: NodeId, to: NodeId) -> Option<u64> {
        self.ends.get(&(from, to))?.connection
    }

    fn delay_us(&mut self, from: NodeId, to: NodeId) -> u64 {
        let (least, most) = self.conditions.delay_us;
        self.random.skewed(least, most) + self.slow.get(&(from, to)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_preserve_order_and_cuts_are_one_way() {
        let mut network = Network::new(Random::new(1));
        network.conditions = NetworkConditions { loss: 500, duplicates: 100, delay_us: (1, 100_000) };
        assert_eq!(network.link(0, 1, 2), None);
        let connection = network.connect(1, 2);
        let sent: Vec<_> = (0..100).filter_map(|now_us| network.link(now_us, 1, 2)).collect();
        assert!(sent.len() == 100 && sent.is_sorted() && sent.iter().all(|(_, over)| *over == connection));
        network.cut(1, 2);
        assert!((0..100).all(|now_us| network.datagram(now_us, 1, 2).is_empty()));
        let back: usize = (0..1000).map(|now_us| network.datagram(now_us, 2, 1).len()).sum();
        assert!((400..700).contains(&back), "{back} of 1000 arrived");
        assert_eq!((network.disconnect(2, 1), network.disconnect(2, 1)), (Some(connection), None));
        assert_eq!(network.link(0, 2, 1), None);
    }
}
