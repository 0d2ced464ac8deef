//! Decides how many replicas the groups of a cluster have, and refuses declarations that ask for more than the nodes
//! can provide. A group has `cluster.replicas`, or as many as one of its queues asks for if that is more.
//!
//! Each node publishes its zone and its `cluster.replicas` in the replicated list of members. The planner, the status
//! and the check of declarations all derive the number from that list, so they agree even if the configuration files
//! of the nodes do not. The planner chooses the nodes.

use std::collections::BTreeMap;

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_broker::arguments::{describe_object, text};
use warren_broker::ids::NodeId;
use warren_broker::topology::{Command, ReplicaRequest, Topology};
use warren_config::ClusterConfig;
use warren_protocol::error::{AmqpError, precondition_failed};

use super::members::{ClusterMembers, MemberNode};

/// With fewer zones, one of them always holds half of a group or more.
const ZONES_MIN: usize = 3;

/// The part of a node's configuration that decides where replicas are placed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// `cluster.zone`. A node without one counts as a zone of its own.
    pub zone: Option<String>,
    /// `cluster.replicas`; 0 leaves the number to the size of the cluster.
    pub replicas: u16,
}

impl Placement {
    pub fn of(config: &ClusterConfig) -> Self {
        Self { zone: config.zone.clone(), replicas: config.replicas }
    }
}

/// The number of nodes in each zone.
#[derive(Debug, Default)]
pub struct Zones<'a> {
    named: BTreeMap<&'a str, usize>,
    nodes_without_zone: usize,
}

impl<'a> Zones<'a> {
    /// Counts nodes, given the zone of each.
    pub fn of(zones: impl IntoIterator<Item = Option<&'a str>>) -> Self {
        let mut counted = Self::default();
        for zone in zones {
            match zone {
                Some(name) => *counted.named.entry(name).or_default() += 1,
                None => counted.nodes_without_zone += 1,
            }
        }
        counted
    }

    fn nodes(&self) -> usize {
        self.nodes_without_zone + self.named.values().sum::<usize>()
    }

    /// Returns the number of nodes in the largest named zone.
    pub fn largest(&self) -> usize {
        self.named.values().copied().max().unwrap_or(0)
    }

    /// Returns how many voters of a group may be in one zone, so that the others are a majority. There is no limit
    /// in a cluster with too few zones to survive the loss of one.
    pub fn voters_per_zone_max(&self, voters: usize) -> usize {
        if self.named.len() < ZONES_MIN { voters } else { (voters.saturating_sub(1) / 2).max(1) }
    }

    /// Returns the largest number of voters, up to `wanted`, that these nodes can provide.
    ///
    /// Zones may lower it. With three nodes in one zone and one in each of two others, five voters would lose their
    /// majority with the first zone, and four would too. Three voters, one in each zone, survive the loss of any zone.
    pub fn group_size(&self, wanted: usize) -> usize {
        let fits = |voters: &usize| {
            let limit = self.voters_per_zone_max(*voters);
            let in_zones: usize = self.named.values().map(|nodes| limit.min(*nodes)).sum();
            self.nodes_without_zone + in_zones >= *voters
        };
        (1..=wanted).rev().find(fits).unwrap_or(0)
    }
}

/// The room for replicas on the nodes that stay in the cluster.
#[derive(Debug)]
pub struct Capacity<'a> {
    zones: Zones<'a>,
    /// The largest `cluster.replicas` of these nodes. With the smallest, one node with another configuration
    /// would take replicas away from all queues.
    configured_replicas: usize,
}

impl<'a> Capacity<'a> {
    pub fn of(nodes: impl Iterator<Item = &'a Placement> + Clone) -> Self {
        // Four replicas survive only one failure, like three.
        let default = if nodes.clone().count() >= 5 { 5 } else { 3 };
        let configured = nodes.clone().map(|node| if node.replicas == 0 { default } else { node.replicas });
        let configured = configured.max().unwrap_or(default);
        let zones = Zones::of(nodes.map(|node| node.zone.as_deref()));
        Self { zones, configured_replicas: usize::from(configured) }
    }

    pub fn zones(&self) -> &Zones<'a> {
        &self.zones
    }

    /// Returns the number of replicas of a group whose queues ask for at most `requested`.
    pub fn replicas(&self, requested: usize) -> usize {
        self.zones.group_size(self.configured_replicas.max(requested))
    }

    /// Returns whether groups have fewer replicas than configured only because the zones differ too much in size.
    pub fn is_limited_by_zones(&self) -> bool {
        self.replicas(0) < self.configured_replicas.min(self.zones.nodes())
    }
}

/// Checks that a new queue or policy gets at least the replicas that it asks for. An existing one may always be
/// declared again, so that applications still start after the cluster has become smaller.
///
/// # Errors
/// 406 with the reason and the remedy.
pub fn check_requested_replicas(
    command: &Command,
    topology: &Topology,
    members: &ClusterMembers,
) -> Result<(), AmqpError> {
    let (object, request) = match command {
        Command::DeclareQueue { vhost, name, arguments, passive: false, .. }
            if topology.queue(vhost, name).is_none() =>
        {
            (("queue", name, vhost), ReplicaRequest::in_arguments(arguments))
        }
        Command::AlterQueue { vhost, name, expected, arguments, .. }
            if ReplicaRequest::in_arguments(expected) != ReplicaRequest::in_arguments(arguments) =>
        {
            (("queue", name, vhost), ReplicaRequest::in_arguments(arguments))
        }
        Command::SetPolicy { vhost, scope, name, spec }
            if topology
                .policy(vhost, *scope, name)
                .is_none_or(|policy| policy.definition != spec.definition) =>
        {
            (("policy", name, vhost), ReplicaRequest::in_policy(&spec.definition))
        }
        _ => return Ok(()),
    };
    let Some(ReplicaRequest { replicas, key }) = request else { return Ok(()) };
    let capacity = Capacity::of(staying(&members.nodes));
    if capacity.replicas(replicas) >= replicas {
        return Ok(());
    }
    let obstacle = match capacity.zones.nodes() {
        nodes if nodes < replicas => format!("the number of nodes is {nodes}. Add nodes"),
        _ => "losing the largest zone would cost their majority. Add nodes to the other zones".to_owned(),
    };
    let (kind, name, vhost) = object;
    // The object comes last, because a long name would push the remedy out of the 255 bytes of a reply text.
    let error = precondition_failed(format!(
        "'{key}' asks for {replicas} replicas, but {obstacle}, or ask for fewer in {}",
        describe_object(kind, name, vhost)
    ));
    Err(if matches!(command, Command::DeclareQueue { .. }) { error.about_queue(name) } else { error })
}

/// Says what `ha-mode` in the definition of a policy will really do, if that differs from RabbitMQ.
pub fn explain_replicas(definition: &FieldTable, members: &ClusterMembers) -> Option<String> {
    let usual = Capacity::of(staying(&members.nodes)).replicas(0);
    match &*text(definition, "ha-mode")? {
        "nodes" => Some(format!(
            "The nodes in ha-params have no effect: the queues get {usual} replicas, on nodes that the cluster chooses."
        )),
        "exactly" => match ReplicaRequest::in_policy(definition)?.replicas {
            asked if asked < usual => Some(format!(
                "The queues get {usual} replicas instead of {asked}, because a policy cannot lower the cluster's number."
            )),
            asked if asked > usual => Some(format!(
                "The queues get {asked} replicas instead of {usual}, and so do all other queues of their Raft groups."
            )),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the placements of the members that are not leaving.
pub fn staying(members: &BTreeMap<NodeId, MemberNode>) -> impl Iterator<Item = &Placement> + Clone {
    members.values().filter(|member| !member.is_leaving).map(|member| &member.placement)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the replicas for nodes whose zones are the characters of `zones`; `-` means no zone.
    fn replicas(zones: &str, configured: u16) -> usize {
        let node = |zone: char| Placement { zone: (zone != '-').then(|| zone.into()), replicas: configured };
        Capacity::of(zones.chars().map(node).collect::<Vec<_>>().iter()).replicas(0)
    }

    #[test]
    fn groups_are_as_large_as_nodes_and_zones_allow() {
        let cases =
            [("-", 1), ("----", 4), ("aaaaa", 5), ("aaabb", 5), ("aabbc", 5), ("aabc", 3), ("aaabc", 3)];
        for (zones, expected) in cases.into_iter().chain([("aaabc-", 5), ("abcd", 4), ("aaaabbc", 5)]) {
            assert_eq!(replicas(zones, 5), expected, "{zones}");
        }
        assert_eq!([1, 2, 3].map(|configured| replicas("aabc", configured)), [1, 2, 3]);
    }

    #[test]
    fn by_default_five_nodes_have_five_replicas() {
        let by_default = |nodes| replicas(&"-".repeat(nodes), 0);
        assert_eq!([1, 2, 3, 4, 5, 6, 9].map(by_default), [1, 2, 3, 3, 5, 5, 5]);
        assert_eq!(replicas("-----", 3), 3);
    }

    #[test]
    fn a_node_that_is_configured_with_fewer_replicas_takes_none_away() {
        let nodes = [5, 5, 3, 5, 5].map(|replicas| Placement { zone: None, replicas });
        assert_eq!(Capacity::of(nodes.iter()).replicas(0), 5);
    }
}
