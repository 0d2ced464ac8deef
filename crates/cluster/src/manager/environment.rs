//! Interface between the manager and its node. Tests replace it by a simulated cluster.

use std::collections::BTreeMap;
use std::future::Future;

use warren_broker::ids::{GroupId, NodeId};
use warren_broker::versions::ClusterVersion;
use warren_node::base::cluster::members::MemberNode;
use warren_replication::MembersChange;

use crate::formation::membership::{KnownMember, Membership};
use crate::inputs::GroupStatus;
use crate::manager::admin_requests::{AdminRequest, AdminResponse};
use crate::manager::cluster_status::QueueOverview;
use crate::metadata_command::{MetadataCommand, MetadataReply};
use crate::upgrade::NodeVersions;

pub(crate) type KnownNodes = BTreeMap<NodeId, MemberNode>;

/// The manager's access to the node. Errors are texts for operators.
pub(crate) trait Environment: Send + Sync + 'static {
    /// Returns the members, as far as this node knows.
    fn members(&self) -> KnownNodes;
    /// Returns the ID of the next node to join, or 0 if unknown. Lower IDs that are not in the member list
    /// belong to removed nodes, because IDs are never reused.
    fn next_node(&self) -> NodeId;
    /// Returns the cluster versions of this node.
    fn versions(&self) -> NodeVersions;
    /// Raises the cluster version.
    fn raise_version(&self, version: ClusterVersion) -> impl Future<Output = Result<(), String>> + Send;
    /// Returns the node's time.
    fn now_ms(&self) -> u64;
    /// Returns the pause of work that is repeated at this interval, see [`warren_node::base::clock::Clock::until_next`].
    fn until_next(&self, interval: std::time::Duration) -> std::time::Duration {
        interval
    }
    /// Returns a future for the first change after this call of the members, a link, or the role of this node in a group.
    /// It may also end without one.
    fn next_change(&self) -> impl Future<Output = ()> + Send;
    /// Returns how long the node's disk has recently delayed writes and syncs; 0 if it is fast or idle.
    fn disk_delay_ms(&self) -> u64;
    /// Returns whether this node knows all confirmed declarations.
    fn is_up_to_date(&self) -> bool;
    /// Returns whether this node has just created or joined its cluster, and is not ready for clients yet.
    fn is_forming(&self) -> bool;
    /// Records that all groups have their replicas, so that this node is ready.
    fn finish_forming(&self);
    /// Returns whether there is a link to the node.
    fn is_linked(&self, node: NodeId) -> bool;
    /// Returns whether the node has recently sent something over its link.
    fn is_responsive(&self, node: NodeId) -> bool;
    /// Establishes links to these nodes, and removes all others.
    fn set_linked_nodes(&self, nodes: &KnownNodes);
    /// Stores the members for the next start.
    fn save_members(&self, members: Vec<KnownMember>);
    /// Returns the durable queues that exist only on that node until a conversion ends, each as in
    /// `queue 'orders' in vhost '/'`.
    fn unreplicated_queues(&self, node: NodeId) -> Vec<String>;
    /// Saves all messages of this node in backup files.
    fn rescue_node(&self);
    /// Returns the most replicas that a queue of the group asks for; 0 if none does.
    fn requested_replicas(&self, group: GroupId) -> usize;
    /// Returns for each topic the groups of its partitions.
    fn groups_of_partitions(&self) -> Vec<Vec<GroupId>>;
    /// Returns all replicated queues.
    fn replicated_queues(&self) -> Vec<QueueOverview>;
    /// Returns the state of all groups, as seen by this node, sorted by group ID.
    fn groups(&self) -> impl Future<Output = Vec<GroupStatus>> + Send;
    /// Changes the members of a group that this node leads. Returns whether the change has started.
    fn set_members(&self, group: GroupId, change: MembersChange) -> impl Future<Output = bool> + Send;
    /// Makes this node the only member of a group. Returns whether it has the group's data; `None` if the
    /// group does not respond.
    fn continue_alone(&self, group: GroupId) -> impl Future<Output = Option<bool>> + Send;
    /// Stops or resumes serving clients.
    fn drain_clients(&self, is_on: bool) -> impl Future<Output = ()> + Send;
    /// Transfers leadership of a group that this node leads.
    fn transfer(&self, group: GroupId, to: NodeId);
    /// Sends a request to another node over its link.
    fn ask(
        &self,
        node: NodeId,
        request: &AdminRequest,
    ) -> impl Future<Output = Result<AdminResponse, String>> + Send;
    /// Sends a request to an address, without a link.
    fn ask_address(
        &self,
        address: &str,
        request: &AdminRequest,
    ) -> impl Future<Output = Result<AdminResponse, String>> + Send;
    /// Changes the members of the cluster.
    fn propose(&self, command: MetadataCommand)
    -> impl Future<Output = Result<MetadataReply, String>> + Send;
    /// Records that this node has left the cluster, and stops it.
    fn left_cluster(&self) -> impl Future<Output = ()> + Send;
    /// Records that this node was removed from the cluster while it was down, and stops it with an error.
    fn removed_from_cluster(&self, own: &Membership) -> impl Future<Output = ()> + Send;
    /// Stops the node with an error because its data directory is outdated.
    fn found_outdated_data(&self, own: &Membership) -> impl Future<Output = ()> + Send;
}
