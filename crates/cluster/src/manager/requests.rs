//! Handles requests of other nodes and of operators.

use std::sync::Arc;

use warren_broker::ids::{GroupId, NodeId};
use warren_node::base::node_requests::Rejection;

use super::{Environment, Manager, describe_node};
use crate::manager::admin_requests::{AdminRequest, AdminResponse, MembershipStatus};
use crate::upgrade;

/// Source of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestSource {
    /// Another node, which has already determined the responsible node. The request is not forwarded again.
    Node,
    /// A node without a link, such as one that wants to join.
    External,
    /// This node, usually for an operator.
    Local,
}

impl<E: Environment> Manager<E> {
    /// Executes a request, or forwards it to the responsible node.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        source: RequestSource,
        request: AdminRequest,
    ) -> AdminResponse {
        if source == RequestSource::External && request.needs_link() {
            return AdminResponse::reject("only members of the cluster may send this request");
        }
        match request {
            AdminRequest::Identify => AdminResponse::Identity(self.local.identity()),
            AdminRequest::Introduce(peer) => {
                self.note_peer(&peer);
                AdminResponse::Identity(self.local.identity())
            }
            AdminRequest::CheckMembership { cluster, node, run, log_ends }
                if cluster == self.local.own.cluster =>
            {
                let mut status = self.local.membership_status_of(node, run);
                if status == MembershipStatus::Member && self.local.has_lost_entries(node, &log_ends).await {
                    status = MembershipStatus::Outdated;
                }
                AdminResponse::Membership(status)
            }
            AdminRequest::CheckMembership { .. } => {
                AdminResponse::reject("this node belongs to another cluster")
            }
            AdminRequest::Report => AdminResponse::Report(self.report().await),
            AdminRequest::Status { queues } => AdminResponse::Status(self.status(queues).await),
            AdminRequest::FinalizeUpgrade => {
                let raise = |version| self.local.environment.raise_version(version);
                let result = upgrade::finalize(&self.status(false).await, raise).await;
                result.map_or_else(AdminResponse::reject, AdminResponse::Done)
            }
            AdminRequest::ContinueAlone => {
                let answer = self.local.continue_alone().await;
                if matches!(answer, AdminResponse::Done(_)) {
                    self.wake();
                }
                answer
            }
            AdminRequest::TransferLeadership { group, node } => self.transfer(group, &node).await,
            AdminRequest::Drain { node, on } => self.drain_node(source, node, on).await,
            command @ (AdminRequest::SetMembers { .. } | AdminRequest::HandOverLeadership { .. }) => {
                self.execute_on(self.local.own.node, command).await
            }
            AdminRequest::Removed => {
                self.local.finish_leaving().await;
                AdminResponse::Done(String::new())
            }
            request @ (AdminRequest::Join(_)
            | AdminRequest::Leave { .. }
            | AdminRequest::Forget { .. }
            | AdminRequest::AddressesChanged { .. }
            | AdminRequest::Rebalance) => self.answer_on_leader(source, request).await,
        }
    }

    /// Executes a request on the leader of the metadata group.
    async fn answer_on_leader(
        self: &Arc<Self>,
        source: RequestSource,
        request: AdminRequest,
    ) -> AdminResponse {
        match self.local.metadata_leader().await {
            Some(leader) if leader == self.local.own.node => self.answer_as_leader(request).await,
            Some(leader) if source != RequestSource::Node => self.forward(leader, &request).await,
            Some(_) => AdminResponse::retry_later("the cluster is electing a new leader; try again"),
            None => {
                AdminResponse::retry_later("the cluster has no leader: a majority of its nodes must be up")
            }
        }
    }

    async fn answer_as_leader(self: &Arc<Self>, request: AdminRequest) -> AdminResponse {
        let answer = match request {
            AdminRequest::Join(joining_node) => self.members.join(joining_node, self.status(false)).await,
            AdminRequest::Leave { node } => self.members.start_leave(&node).await,
            AdminRequest::Forget { node } => self.members.forget(&node, self.status(false)).await,
            AdminRequest::AddressesChanged { node, name, peer_address, client_address } => {
                self.members.update_address(node, &name, peer_address, client_address).await
            }
            AdminRequest::Rebalance => {
                self.planner().rebalance();
                Ok(AdminResponse::Done("leaders are being rebalanced".to_owned()))
            }
            _ => Err(Rejection::permanent("unexpected request")),
        };
        self.wake();
        answer.unwrap_or_else(AdminResponse::Rejected)
    }

    pub(super) async fn forward(&self, to: NodeId, request: &AdminRequest) -> AdminResponse {
        self.local.environment.ask(to, request).await.unwrap_or_else(|problem| {
            AdminResponse::retry_later(format!(
                "{} must handle this request but does not respond: {problem}",
                self.local.describe(to)
            ))
        })
    }

    /// Transfers leadership of a group to another member.
    async fn transfer(self: &Arc<Self>, group: GroupId, name_or_id: &str) -> AdminResponse {
        let (to, known) = match self.local.find_node(name_or_id) {
            Ok(found) => found,
            Err(rejection) => return AdminResponse::Rejected(rejection),
        };
        let groups = self.status(false).await.groups;
        let Some(status) = groups.iter().find(|status| status.group == group) else {
            return AdminResponse::reject(format!(
                "group {group} does not exist; valid groups are 0 to {}",
                self.local.own.groups
            ));
        };
        if !status.has_leader() {
            return AdminResponse::retry_later(format!(
                "group {group} has no leader: a majority of its replicas must be up and intact"
            ));
        }
        let name = describe_node(&known);
        if status.leader == to {
            return AdminResponse::Done(format!("{name} already leads group {group}"));
        }
        // A damaged member is not in sync. If all are damaged, another one may have the messages that the leader lacks.
        let are_all_damaged = status.members.iter().all(|member| !member.is_in_sync);
        match status.members.iter().find(|member| member.node == to) {
            None => return AdminResponse::reject(format!("{name} is not a member of group {group}")),
            Some(member)
                if !member.is_voter || !(member.is_in_sync || are_all_damaged && member.lag_entries == 0) =>
            {
                return AdminResponse::retry_later(format!("{name} is not in sync with group {group}"));
            }
            Some(_) => {}
        }
        match self.execute_on(status.leader, AdminRequest::HandOverLeadership { group, to }).await {
            AdminResponse::Done(_) => {
                AdminResponse::Done(format!("leadership of group {group} is being transferred to {name}"))
            }
            other => other,
        }
    }

    async fn drain_node(
        self: &Arc<Self>,
        source: RequestSource,
        name_or_id: Option<String>,
        on: bool,
    ) -> AdminResponse {
        let Some(name_or_id) = name_or_id else { return self.drain_self(on).await };
        match self.local.find_node(&name_or_id) {
            Ok((node, _)) if node == self.local.own.node => self.drain_self(on).await,
            Ok((node, _)) if source == RequestSource::Local => {
                self.forward(node, &AdminRequest::Drain { node: None, on }).await
            }
            Ok(_) => AdminResponse::reject("the request is for another node"),
            Err(rejection) => AdminResponse::Rejected(rejection),
        }
    }

    async fn drain_self(self: &Arc<Self>, on: bool) -> AdminResponse {
        let name = &self.local.own.name;
        self.local.environment.drain_clients(on).await;
        if !on {
            self.handover.end_drain();
            return AdminResponse::Done(format!("{name} accepts clients and can lead groups again"));
        }
        match self.drain().await {
            0 => AdminResponse::Done(format!(
                "{name} is drained: it leads no group and accepts no clients until it restarts or `warren cluster drain --end`. \
                 Its connections are closed within 10 s"
            )),
            remaining => AdminResponse::Done(format!(
                "{name} still leads {remaining} groups, because no other member is in sync, not drained, \
                 and connected to all running nodes; it transfers leadership as soon as a member qualifies"
            )),
        }
    }
}
