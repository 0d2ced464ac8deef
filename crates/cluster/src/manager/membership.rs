//! Changes of the cluster's members: join, leave and forget. Runs on the leader of the metadata group.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::ids::{NODES_MAX, NodeId};
use warren_broker::versions;
use warren_node::base::cluster::members::MemberNode;
use warren_node::base::node_requests::Rejection;
use warren_platform::sync::lock;

use super::cluster_status::ClusterStatus;
use super::local_node::LocalNode;
use super::{Environment, describe_node};
use crate::manager::admin_requests::{AdminRequest, AdminResponse, JoinedCluster, JoiningNode};
use crate::metadata_command::{MetadataCommand, MetadataReply};
use crate::upgrade::NodeVersions;

/// Maximum number of remembered join tokens.
const JOINED_TOKENS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct MemberChanges<E> {
    local: Arc<LocalNode<E>>,
    /// Recently joined nodes by join token, so that a repeated request does not add a second node.
    joined_tokens: Mutex<BTreeMap<u64, NodeId>>,
}

impl<E: Environment> MemberChanges<E> {
    pub(super) fn new(local: Arc<LocalNode<E>>) -> Self {
        Self { local, joined_tokens: Mutex::default() }
    }

    /// Adds a node. It replaces a member with the same name if that member is down and no data is lost.
    /// `status` is only collected in that case.
    pub(super) async fn join(
        &self,
        joining_node: JoiningNode,
        status: impl Future<Output = ClusterStatus>,
    ) -> Result<AdminResponse, Rejection> {
        // During a conversion, a new node gets no data before the cluster has reached the version that it converts to.
        let NodeVersions { in_use, newest, .. } = self.local.environment.versions();
        let version = in_use.max(versions::oldest(newest));
        if !versions::supports(joining_node.newest_version, version) {
            return Err(Rejection::permanent(format!(
                "the cluster uses version {version}, which the node's release does not support; install Warren {}",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let members = self.local.environment.members();
        let joined = lock(&self.joined_tokens).get(&joining_node.token).copied();
        if let Some(node) = joined.filter(|node| members.contains_key(node)) {
            return Ok(self.join_answer(node));
        }
        let same_name = members.iter().find(|(_, known)| known.name == joining_node.name);
        if let Some((node, known)) = same_name
            && self.local.is_up(*node)
        {
            if known.peer_address == joining_node.peer_address {
                // Probably the same node after a restart, before the end of its old process was noticed.
                return Err(Rejection::temporary(format!(
                    "node '{}' still appears to be up at this address",
                    known.name
                )));
            }
            return Err(Rejection::permanent(format!(
                "the name {:?} is in use by the node at {}; choose another cluster.name",
                joining_node.name, known.peer_address
            )));
        }
        if let Some((node, known)) = same_name {
            let queues = self.local.environment.unreplicated_queues(*node).len();
            if queues > 0 {
                return Err(Rejection::permanent(format!(
                    "{} is down and has {queues} durable queues that the conversion has not replicated yet. If its data \
                     directory is not mounted, mount it and start the node again. If its data is lost for \
                     good, delete these queues with: {}",
                    describe_node(known),
                    AdvisedCommand::ForgetNode { node: &known.name }.line().unwrap_or_default()
                )));
            }
        }
        let replaced = same_name.map(|(node, _)| *node);
        let same_address = members.iter().find(|(node, known)| {
            known.peer_address == joining_node.peer_address && Some(**node) != replaced
        });
        if let Some((_, known)) = same_address {
            return Err(Rejection::permanent(format!(
                "the address {} is in use by {}; change cluster.bind or cluster.advertise, or forget that \
                 node",
                joining_node.peer_address,
                describe_node(known)
            )));
        }
        if self.local.environment.next_node() >= NODES_MAX {
            return Err(Rejection::permanent(format!(
                "the cluster cannot add more nodes: all {} node IDs are used up (every join takes a new ID, \
                 even after a disk replacement). Create a new cluster and copy the definitions (warren \
                 export, warren import)",
                NODES_MAX - 1
            )));
        }
        if let Some((node, known)) = same_name {
            check_majorities_without(*node, known, &status.await)?;
        }
        let command = MetadataCommand::AddMember {
            name: joining_node.name.clone(),
            peer_address: joining_node.peer_address.clone(),
            client_address: joining_node.client_address.clone(),
            placement: joining_node.placement.clone(),
            replaces: replaced,
        };
        let node = self.propose(command).await?.node;
        let node = node.ok_or_else(|| Rejection::temporary("the cluster assigned no node ID"))?;
        self.remember_token(joining_node.token, node);
        tracing::info!(
            node = joining_node.name,
            address = joining_node.peer_address,
            "node joined the cluster"
        );
        if replaced.is_some() {
            tracing::info!(
                node = joining_node.name,
                "the new node replaces a member that has the same name and is down"
            );
        }
        Ok(self.join_answer(node))
    }

    async fn propose(&self, command: MetadataCommand) -> Result<MetadataReply, Rejection> {
        self.local.environment.propose(command).await.map_err(Rejection::temporary)
    }

    fn remember_token(&self, token: u64, node: NodeId) {
        let mut tokens = lock(&self.joined_tokens);
        if tokens.len() >= JOINED_TOKENS_MAX {
            tokens.clear();
        }
        tokens.insert(token, node);
    }

    fn join_answer(&self, node: NodeId) -> AdminResponse {
        AdminResponse::Joined(JoinedCluster {
            cluster: self.local.own.cluster.clone(),
            node,
            groups: self.local.own.groups,
            members: self.local.known_members(),
        })
    }

    /// Starts to remove a node. The planner first moves its replicas to other nodes.
    pub(super) async fn start_leave(&self, name_or_id: &str) -> Result<AdminResponse, Rejection> {
        let (node, known) = self.local.find_node(name_or_id)?;
        let name = describe_node(&known);
        let members = self.local.environment.members();
        if members.iter().all(|(other, known)| *other == node || known.is_leaving) {
            return Err(Rejection::permanent(format!(
                "{name} is the last node of the cluster: no other node can take over its queues"
            )));
        }
        if !self.local.is_up(node) {
            return Err(Rejection::permanent(format!(
                "{name} is down and cannot hand over its data; if it is lost permanently, use: warren \
                 cluster forget {}",
                known.name
            )));
        }
        self.propose(MetadataCommand::SetLeaving { node, is_leaving: true }).await?;
        tracing::info!(node = known.name, "node is leaving the cluster: moving its replicas to other nodes");
        Ok(AdminResponse::Done(format!(
            "{name} will leave the cluster when its data has been moved to other nodes"
        )))
    }

    /// Removes a node that is permanently down. The planner replaces its replicas.
    pub(super) async fn forget(
        &self,
        name_or_id: &str,
        status: impl Future<Output = ClusterStatus>,
    ) -> Result<AdminResponse, Rejection> {
        let (node, known) = self.local.find_node(name_or_id)?;
        let name = describe_node(&known);
        if self.local.is_up(node) {
            let is_converting = self.local.environment.versions().conversion.is_some();
            return Err(Rejection::permanent(format!(
                "{name} is up; to remove it, {}use: {}",
                if is_converting { "wait for the end of the conversion, and " } else { "" },
                AdvisedCommand::RemoveNode { node: &known.name }.line().unwrap_or_default()
            )));
        }
        self.local.check_not_on_earlier_release(&known).await?;
        check_majorities_without(node, &known, &status.await)?;
        let queues = self.local.environment.unreplicated_queues(node);
        self.propose(MetadataCommand::RemoveMember { node }).await?;
        tracing::info!(
            node = known.name,
            "node removed from the cluster: recreating its replicas on other nodes"
        );
        let deleted = report_deleted(&queues);
        Ok(AdminResponse::Done(format!(
            "{name} was removed; its replicas are being recreated on other nodes.{deleted}"
        )))
    }

    /// Updates the addresses of a node.
    pub(super) async fn update_address(
        &self,
        node: NodeId,
        name: &str,
        peer_address: String,
        client_address: String,
    ) -> Result<AdminResponse, Rejection> {
        let members = self.local.environment.members();
        if members.get(&node).is_none_or(|known| known.name != name) {
            return Err(Rejection::permanent(format!("node '{name}' is not a member of the cluster")));
        }
        self.propose(MetadataCommand::SetAddresses { node, peer_address, client_address }).await?;
        Ok(AdminResponse::Done(String::new()))
    }

    /// Removes a leaving node that has no data left, and notifies it. The planner calls this repeatedly until
    /// it succeeds.
    pub(super) async fn finish_leave(&self, node: NodeId) {
        let name = self.local.environment.members().get(&node).map(|known| known.name.clone());
        match self.local.environment.propose(MetadataCommand::RemoveMember { node }).await {
            Ok(_) => {
                tracing::info!(node = name, "node left the cluster");
                if let Err(problem) = self.local.environment.ask(node, &AdminRequest::Removed).await {
                    tracing::debug!(node, error = %problem, "the removed node will find out by asking, or has stopped already");
                }
            }
            Err(problem) => {
                tracing::warn!(node = name, error = %problem, "cannot remove a leaving node yet; trying again");
            }
        }
    }
}

/// Checks that every group keeps a majority if a node is removed. A removed node cannot return, and a group
/// without a majority cannot replace it. Only a leader reports the voters, so a group without one fails too.
fn check_majorities_without(
    node: NodeId,
    known: &MemberNode,
    status: &ClusterStatus,
) -> Result<(), Rejection> {
    let remains = |voter: NodeId| {
        voter != node && status.nodes.iter().any(|member| member.node == voter && member.is_up)
    };
    for group in &status.groups {
        let voters = group.members.iter().filter(|member| member.is_voter);
        if voters.clone().filter(|voter| remains(voter.node)).count() <= voters.count() / 2 {
            // Temporary, because the group may only be electing a leader.
            return Err(Rejection::temporary(format!(
                "{} cannot be removed or replaced now: group {} has no leader or needs this node for a \
                 majority. Start the nodes that are down with their data, and try again. If they are lost \
                 for good, follow the steps for a lost majority in docs/guides/disasters.md",
                describe_node(known),
                group.group
            )));
        }
    }
    Ok(())
}

/// Logs the queues that were deleted with their node during a conversion, and returns a sentence for the operator, who must declare
/// or restore them.
pub(super) fn report_deleted(queues: &[String]) -> String {
    for queue in queues {
        tracing::warn!("{queue} is deleted, because its only node was removed from the cluster");
    }
    name_queues("These unreplicated queues were deleted", queues)
}

/// Returns a sentence that names the first queues after `introduction`, or nothing if there are none. The caller logs all.
pub(super) fn name_queues(introduction: &str, queues: &[String]) -> String {
    const NAMED_MAX: usize = 10;
    let named = queues[..queues.len().min(NAMED_MAX)].join(", ");
    match queues.len() {
        0 => String::new(),
        1..=NAMED_MAX => format!(" {introduction}: {named}."),
        count => format!(" {introduction}: {named}, and {} more that the log names.", count - NAMED_MAX),
    }
}
