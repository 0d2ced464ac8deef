//! The requests of operators to other nodes. The cluster's manager carries them as JSON.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_core::broker::ids::{ConnectionId, NodeId};
use warren_core::broker::shovel::ShovelId;

use super::collector::StatsRequest;
use super::control::statistics::close_own_connection;
use super::messages::backup::images;
use super::messages::backup::requests::{BackupId, BackupRequest};
use super::messages::requests::MessagesRequest;
use super::{Admin, collector, messages, storage};
use crate::cluster::manager::admin_requests::{AdminRequest, AdminResponse, Opaque};

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum NodeRequest {
    /// Searches messages or controls jobs on the node that holds the queue. The response is a `MessagesResponse`.
    MessageJob(Box<MessagesRequest>),
    /// The response is a `StatsResponse`.
    Statistics(StatsRequest),
    /// The response says whether the node had this connection.
    CloseConnection { id: ConnectionId, reason: String },
    /// The response is a `StorageReport`.
    Storage,
    /// The response is a `BackupResult`.
    Backup(BackupId, Box<BackupRequest>),
    /// The response says whether the node runs this federation link.
    RestartLink(ShovelId),
}

impl NodeRequest {
    /// Addresses the request to one node, or with `None` to each node that receives it.
    pub(super) fn to(&self, to: Option<NodeId>) -> AdminRequest {
        AdminRequest::Operator { to, request: Opaque::of(self) }
    }
}

/// Returns `None` if the node has refused the request, or runs another version.
pub(super) fn read_response<T: serde::de::DeserializeOwned>(response: &AdminResponse) -> Option<T> {
    if let AdminResponse::Operator(response) = response { response.decode() } else { None }
}

/// Answers a request with the queues and clients of this node.
pub(crate) async fn answer(admin: Arc<Admin>, request: Opaque) -> AdminResponse {
    AdminResponse::Operator(match request.decode() {
        Some(NodeRequest::MessageJob(request)) => {
            Opaque::of(&messages::handle_request(&admin, *request).await)
        }
        Some(NodeRequest::Statistics(request)) => {
            let respond = async { Opaque::of(&collector::respond(&admin, request).await) };
            admin.shared.current_topology.run_aside(respond).await
        }
        Some(NodeRequest::CloseConnection { id, reason }) => {
            Opaque::of(&close_own_connection(&admin.shared.connections, id, &reason))
        }
        Some(NodeRequest::Storage) => Opaque::of(&storage::own_report(&admin)),
        Some(NodeRequest::Backup(id, request)) => Opaque::of(&images::respond(&admin, id, *request).await),
        Some(NodeRequest::RestartLink(id)) => Opaque::of(&admin.shovels.restart(&id)),
        None => return AdminResponse::reject("unknown request; the node runs another version"),
    })
}
