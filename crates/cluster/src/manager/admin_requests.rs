//! The requests that the manager answers, because they concern the cluster itself. They are encoded as JSON
//! because they are rare and nodes of different versions must understand each other. All other requests are
//! [types of their own](warren_node::base::node_requests).

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use warren_broker::ids::{GroupId, NodeId, RunNumber};
use warren_broker::versions::ClusterVersion;
use warren_node::base::cluster::placement::Placement;
use warren_node::base::node_requests::Rejection;
use warren_replication::MembersChange;

use crate::formation::membership::KnownMember;
use crate::manager::cluster_status::{ClusterStatus, NodeReport};

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum AdminRequest {
    /// Asks for the cluster and the name of the node.
    Identify,
    /// Like `Identify`, from a node that expects the receiver to be a member of its cluster.
    Introduce(NodeIdentity),
    /// Asks to join the cluster.
    Join(JoiningNode),
    /// Asks for the status of the node.
    Report,
    /// Asks for the status of the cluster.
    Status { queues: bool },
    /// Moves all replicas away from a node, then removes it.
    Leave { node: String },
    /// Removes a node that is permanently lost.
    Forget { node: String },
    /// Lets the receiving node continue alone after the others were lost for good.
    ContinueAlone,
    /// Transfers the leadership of a group to a node.
    TransferLeadership { group: GroupId, node: String },
    /// Reports new addresses of the sending node.
    AddressesChanged { node: NodeId, name: String, peer_address: String, client_address: String },
    /// Balances the leaders at once.
    Rebalance,
    /// Raises the cluster version if all nodes support a newer one.
    FinalizeUpgrade,
    /// Starts (`true`) or ends draining a node.
    Drain { node: Option<String>, on: bool },
    /// Asks the leader of a group to change its members.
    SetMembers { group: GroupId, change: MembersChange },
    /// Asks the leader of a group to hand over to another member.
    HandOverLeadership { group: GroupId, to: NodeId },
    /// Notifies a node that it was removed.
    Removed,
    /// Asks whether a node is a member, and whether this was its latest run and its complete log.
    CheckMembership {
        cluster: String,
        node: NodeId,
        run: RunNumber,
        /// Empty if the node has not read its log yet, or is running.
        #[serde(default)]
        log_ends: Vec<LogEnd>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct JoiningNode {
    pub name: String,
    /// Address for other nodes.
    pub peer_address: String,
    /// Address for clients.
    pub client_address: String,
    pub placement: Placement,
    /// Stays the same when the request is repeated, so that the node gets only one ID if a response is lost.
    pub token: u64,
    /// The newest cluster version that the node supports.
    pub(crate) newest_version: ClusterVersion,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub enum AdminResponse {
    Identity(NodeIdentity),
    /// The node belongs to no cluster, and expects the one at this address to create it.
    NoCluster {
        creator: String,
    },
    Joined(JoinedCluster),
    Report(NodeReport),
    Status(ClusterStatus),
    Membership(MembershipStatus),

    /// The request was completed or started; a message for the operator.
    Done(String),
    Rejected(Rejection),
}

/// How far a node's log of a group reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct LogEnd {
    pub group: GroupId,
    /// The latest term that the node knows.
    pub term: u64,
    /// Index of the last entry.
    pub last_index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum MembershipStatus {
    /// The node is a member, or joined just now.
    Member,
    /// The node was removed.
    Removed,
    /// The node has run or acknowledged entries since, so its data directory is an old copy.
    Outdated,
}

/// Identity of a member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct NodeIdentity {
    pub cluster: String,
    pub node: NodeId,
    pub(crate) name: String,
    /// The node's time, which a starting node takes over.
    pub now_ms: u64,
}

/// Response to a successful join.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct JoinedCluster {
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    pub groups: u16,
    pub(crate) members: Vec<KnownMember>,
}

impl AdminRequest {
    /// Returns whether other nodes may send the request only over the link between two members.
    pub(crate) fn needs_link(&self) -> bool {
        !matches!(
            self,
            Self::Identify
                | Self::Introduce(_)
                | Self::Join(_)
                | Self::AddressesChanged { .. }
                | Self::CheckMembership { .. }
        )
    }
}

impl AdminResponse {
    /// Rejects a request permanently.
    pub(crate) fn reject(reason: impl Into<String>) -> Self {
        Self::Rejected(Rejection::permanent(reason))
    }

    pub(crate) fn retry_later(reason: impl Into<String>) -> Self {
        Self::Rejected(Rejection::temporary(reason))
    }

    /// Converts a rejection to an error.
    pub(crate) fn into_result(self) -> Result<Self, Rejection> {
        match self {
            Self::Rejected(rejection) => Err(rejection),
            answer => Ok(answer),
        }
    }
}

pub(crate) fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    serde_json::to_vec(message).unwrap_or_default()
}

/// Returns `None` for messages that this version does not know.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

#[cfg(test)]
mod tests {
    use warren_node::base::connections::takeover::TakeOver;
    use warren_node::base::node_requests::{AskError, decode_response};

    use super::*;

    #[test]
    fn encoded_messages_decode_to_the_same_value() {
        let joining_node = JoiningNode {
            name: "node2".to_owned(),
            peer_address: "127.0.0.1:25683".to_owned(),
            client_address: "127.0.0.1:5673".to_owned(),
            placement: Placement { zone: Some("a".to_owned()), replicas: 3 },
            token: u64::MAX,
            newest_version: 2,
        };
        for request in
            [AdminRequest::Identify, AdminRequest::Join(joining_node), AdminRequest::Status { queues: true }]
        {
            assert_eq!(decode(&encode(&request)), Some(request));
        }
        let answer = AdminResponse::retry_later("no leader is known");
        assert_eq!(decode::<AdminResponse>(&encode(&answer)), Some(answer));
    }

    #[test]
    fn the_sender_of_a_typed_request_understands_a_rejection_by_the_manager() {
        let rejection = Rejection::permanent("unknown request");
        let response = encode(&AdminResponse::Rejected(rejection.clone()));
        assert_eq!(decode_response::<TakeOver>(Ok(response.into())), Err(AskError::Rejected(rejection)));
    }

    #[test]
    fn unknown_requests_are_rejected() {
        for bytes in [&b""[..], b"{", b"\"Explode\"", b"{\"Join\":{\"name\":1}}", b"[[[[", b"\xff\xfe"] {
            assert_eq!(decode::<AdminRequest>(bytes), None);
        }
    }
}
