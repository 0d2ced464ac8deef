//! Passes a running job to the next leader of its queue.
//!
//! Only the leader can claim messages, and leaders move whenever a node restarts. So the job moves too: the former
//! leader sends its status and its position, and forgets it when the new one has taken it over.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_core::broker::ids::{Home, NodeId};
use warren_core::broker::topology::QueueEntry;

use super::registry::MessageJob;
use crate::admin::Admin;
use crate::admin::control::{ControlError, ask_manager};
use crate::admin::messages::queue_access::{AccessError, find_leader};
use crate::admin::messages::requests::{JobPosition, MessagesRequest, MessagesResponse};
use crate::admin::node_requests::{NodeRequest, read_response};

/// The job fails if its queue has no reachable leader for this time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for the next leader and passes the job to it. Returns that node, which may be this one again, or `None` if the
/// job was cancelled.
pub(super) async fn follow_leader(
    admin: &Admin,
    queue: &QueueEntry,
    job: &MessageJob,
    position: &JobPosition,
) -> Result<Option<NodeId>, String> {
    let shared = &admin.shared;
    let until = Instant::now() + LEADER_TIMEOUT;
    while matches!(queue.home, Home::Group(_)) && Instant::now() < until && !shared.shutdown.has_begun() {
        sleep(RETRY_INTERVAL).await;
        if job.is_cancelled() {
            return Ok(None);
        }
        if shared.topology().queue_by_id(queue.id).is_none() {
            return Err(AccessError::Deleted.into());
        }
        let Ok(leader) = find_leader(admin, queue).await else { continue };
        if leader == shared.queues.own_node() {
            return Ok(Some(leader));
        }
        let mut status = super::status(admin, job);
        status.handovers += 1;
        let id = status.id.clone();
        let request = MessagesRequest::Continue(Box::new(status), position.clone());
        if let Ok(MessagesResponse::Job(_)) = ask_node(admin, leader, request).await {
            admin.message_jobs.remove(job);
            if job.is_cancelled() {
                // The cancellation arrived during the handover. If this fails, the operator sees the job running.
                let _ = ask_node(admin, leader, MessagesRequest::Cancel(id)).await;
            }
            return Ok(Some(leader));
        }
    }
    Err("the queue cannot be reached any more; start the job again".to_owned())
}

/// Sends a request to another node.
pub(in crate::admin::messages) async fn ask_node(
    admin: &Admin,
    node: NodeId,
    request: MessagesRequest,
) -> Result<MessagesResponse, ControlError> {
    let response = ask_manager(admin, &NodeRequest::MessageJob(Box::new(request)).to(Some(node))).await?;
    read_response(&response).ok_or(ControlError::Stopping)
}
