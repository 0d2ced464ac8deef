//! Passes a running job to the next leader of its queue.
//!
//! Only the leader can claim messages, and leaders move whenever a node restarts. So the job moves too: the former
//! leader sends its status and its position, and forgets it when the new one has taken it over.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_broker::ids::{Home, NodeId};
use warren_broker::topology::QueueEntry;

use super::registry::MessageJob;
use crate::admin::Admin;
use crate::admin::messages::node_requests::{CancelJob, ContinueJob};
use crate::admin::messages::queue_access::{AccessError, find_leader};
use crate::admin::messages::requests::JobPosition;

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
        let request = ContinueJob { status, position: position.clone() };
        if let Ok(Ok(_)) = shared.ask(leader, &request).await {
            admin.message_jobs.remove(job);
            if job.is_cancelled() {
                // The cancellation arrived during the handover. If this fails, the operator sees the job running.
                let _ = shared.ask(leader, &CancelJob { id }).await;
            }
            return Ok(Some(leader));
        }
    }
    Err("the queue cannot be reached any more; start the job again".to_owned())
}
