//! The manager's own node, and its view of the other members.

use std::collections::BTreeSet;

use warren_broker::ids::{METADATA_GROUP, NodeId};
use warren_node::base::cluster::members::MemberNode;
use warren_node::base::node_requests::Rejection;

use super::admin_requests::{AdminRequest, AdminResponse, NodeIdentity};
use super::cluster_status::NodeReport;
use super::{Environment, describe_node};
use crate::formation::membership::{KnownMember, Membership};
use crate::inputs::GroupStatus;
use crate::transport::handshake::is_refusal_of_version;

/// Shared by the parts of the manager.
#[derive(Debug)]
pub(super) struct LocalNode<E> {
    pub(super) environment: E,
    pub(super) own: Membership,
}

impl<E: Environment> LocalNode<E> {
    pub(super) fn identity(&self) -> NodeIdentity {
        NodeIdentity {
            cluster: self.own.cluster.clone(),
            node: self.own.node,
            name: self.own.name.clone(),
            now_ms: self.environment.now_ms(),
        }
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        node == self.own.node || self.environment.is_linked(node)
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.environment.members().get(&self.own.node).is_some_and(|known| known.is_leaving)
    }

    pub(super) fn leads(&self, group: &GroupStatus) -> bool {
        group.leader == Some(self.own.node)
    }

    /// Returns all members that this node can reach, including itself.
    pub(super) fn reachable_nodes(&self) -> BTreeSet<NodeId> {
        let members = self.environment.members().into_keys();
        members.filter(|node| *node == self.own.node || self.environment.is_responsive(*node)).collect()
    }

    /// Returns whether a node has reported that it reaches all nodes that this one reaches.
    ///
    /// Only such a node gets a leadership in a planned change. A new leader takes a node without a link for a failed one,
    /// and delivers the messages again that the clients of that node are still processing.
    pub(super) fn may_hand_over_to(&self, successor: Option<&NodeReport>) -> bool {
        successor.is_some_and(|report| self.reachable_nodes().is_subset(&report.reachable_nodes))
    }

    pub(super) fn reaches_all(&self) -> bool {
        self.reachable_nodes().len() == self.environment.members().len()
    }

    pub(super) fn known_members(&self) -> Vec<KnownMember> {
        let members = self.environment.members().into_iter();
        members
            .map(|(node, known)| KnownMember { node, name: known.name, address: known.peer_address })
            .collect()
    }

    /// Returns the leader of the metadata group, if known.
    pub(super) async fn metadata_leader(&self) -> Option<NodeId> {
        let groups = self.environment.groups().await;
        groups.iter().find(|group| group.group == METADATA_GROUP)?.leader
    }

    /// Returns the ID of the node at an address, if it belongs to this cluster.
    pub(super) async fn member_at(&self, address: &str) -> Option<NodeId> {
        match self.environment.ask_address(address, &AdminRequest::Identify).await {
            Ok(AdminResponse::Identity(identity)) if identity.cluster == self.own.cluster => {
                Some(identity.node)
            }
            _ => None,
        }
    }

    /// Refuses to remove a member that has no link only because it still runs the release whose data is being converted.
    pub(super) async fn check_not_on_earlier_release(&self, known: &MemberNode) -> Result<(), Rejection> {
        if self.environment.versions().conversion.is_some()
            && let Err(refusal) =
                self.environment.ask_address(&known.peer_address, &AdminRequest::Identify).await
            && is_refusal_of_version(&refusal)
        {
            return Err(Rejection::permanent(format!(
                "{} is up and runs an earlier release: stop it, and start it with this release",
                describe_node(known)
            )));
        }
        Ok(())
    }

    /// Describes a node in messages to operators. Only the ID of a former member is known.
    pub(super) fn describe(&self, node: NodeId) -> String {
        self.environment.members().get(&node).map_or_else(|| format!("node {node}"), describe_node)
    }

    /// Returns a node by its name, or by the ID that scripts find in the JSON form of the status.
    pub(super) fn find_node(&self, name_or_id: &str) -> Result<(NodeId, MemberNode), Rejection> {
        let members = self.environment.members();
        let by_name = members.iter().find(|(_, known)| known.name == name_or_id);
        let found = by_name.or_else(|| members.get_key_value(&name_or_id.parse().ok()?));
        found.map(|(node, known)| (*node, known.clone())).ok_or_else(|| {
            let names: Vec<_> = members.values().map(|known| known.name.as_str()).collect();
            let names = names.join(", ");
            Rejection::permanent(format!("no node is named {name_or_id:?}; the members are {names}"))
        })
    }
}
