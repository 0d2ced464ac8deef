//! The [requests](warren_node::base::node_requests) to the node that leads a queue, or that runs a job.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker::queue::{Operation, OperationResult};
use warren_node::base::node_requests::{AskError, Request};
use warren_node::base::retry_deadline::OUTDATED;

use super::filter::MessageFilter;
use super::queue_access::{QueueAccess, find_leader};
use super::requests::{JobPosition, JobSpec, JobStatus, MessageSearch, QueueName, SearchResult};
use super::undeliverable::{self, UndeliverableGroup};
use super::{jobs, operations, search_messages};
use crate::admin::Admin;
use crate::admin::control::ControlError;

/// Searches the messages of a queue.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Search {
    pub(super) name: QueueName,
    pub(super) search: MessageSearch,
}

impl Request for Search {
    const NAME: &'static str = "messages.search";
    type Response = Result<SearchResult, ControlError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let queue = own_queue(admin, &self.name).await?;
        search_messages(&admin.shared.clock, &admin.shared.current_topology, queue, self.search).await
    }
}

/// Runs an operation on the features of a queue.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Operate {
    pub(super) name: QueueName,
    pub(super) operation: Operation,
}

impl Request for Operate {
    const NAME: &'static str = "messages.operate";
    type Response = Result<OperationResult, ControlError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let queue = own_queue(admin, &self.name).await?;
        operations::run(&admin.shared.clock, &admin.shared.current_topology, queue, self.operation).await
    }
}

/// Counts undeliverable messages for a short time, from the message ID `from` on. The response also has the
/// ID at which to continue, or `None` at the end of the queue.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CountUndeliverable {
    pub(super) name: QueueName,
    pub(super) filter: MessageFilter,
    pub(super) from: u64,
}

impl Request for CountUndeliverable {
    const NAME: &'static str = "messages.count_undeliverable";
    type Response = Result<(Vec<UndeliverableGroup>, Option<u64>), ControlError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let queue = own_queue(admin, &self.name).await?;
        Ok(undeliverable::count(
            &admin.shared.clock,
            &admin.shared.current_topology,
            queue,
            &self.filter,
            self.from,
        )
        .await?)
    }
}

/// Starts a job on the messages of a queue.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct StartJob(pub(super) JobSpec);

impl Request for StartJob {
    const NAME: &'static str = "jobs.start";
    type Response = Result<JobStatus, ControlError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let queue = own_queue(admin, &self.0.name).await?;
        jobs::start_job(admin, queue, self.0)
    }
}

/// Takes over a job from the previous leader of its queue.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ContinueJob {
    pub(super) status: JobStatus,
    pub(super) position: JobPosition,
}

impl Request for ContinueJob {
    const NAME: &'static str = "jobs.continue";
    type Response = Result<JobStatus, ControlError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let queue = own_queue(admin, &self.status.spec.name).await?;
        jobs::continue_job(admin, queue, self.status, self.position)
    }
}

/// Asks for the running and the recent jobs of a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ListJobs;

impl Request for ListJobs {
    const NAME: &'static str = "jobs.list";
    type Response = Vec<JobStatus>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        admin.message_jobs.list().iter().map(|job| jobs::status(admin, job)).collect()
    }
}

/// Cancels a job that runs on the node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CancelJob {
    pub(super) id: String,
}

impl Request for CancelJob {
    const NAME: &'static str = "jobs.cancel";
    type Response = Result<JobStatus, ControlError>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let job = admin.message_jobs.get(&self.id).ok_or_else(|| no_job(&self.id))?;
        job.cancel();
        Ok(jobs::status(admin, &job))
    }
}

/// Returns access to a queue that this node leads.
async fn own_queue(admin: &Arc<Admin>, name: &QueueName) -> Result<QueueAccess, ControlError> {
    let shared = &admin.shared;
    let was_up_to_date = shared.is_up_to_date(shared.clock.now_ms());
    let entry = name.find(&shared.topology()).map_err(|text| {
        if was_up_to_date {
            ControlError::NotFound(text)
        } else {
            ControlError::Unavailable(OUTDATED.to_owned())
        }
    })?;
    let leader = find_leader(admin, &entry).await.map_err(ControlError::Unavailable)?;
    if leader != shared.queues.own_node() {
        let node = shared.node_name(leader);
        let text = format!("queue '{}' is led by node '{node}' now: try again", name.queue);
        return Err(ControlError::Unavailable(text));
    }
    Ok(QueueAccess::new(&shared.queues, entry))
}

pub(super) fn no_job(id: &str) -> ControlError {
    ControlError::NotFound(format!("no job '{id}'"))
}

/// Describes a failed request to `node` for an operator.
pub(super) fn ask_failure(node: &str, error: AskError) -> ControlError {
    match error {
        AskError::NoResponse(problem) => ControlError::Unavailable(format!(
            "node '{node}' must handle this request, but does not respond: {problem}"
        )),
        AskError::Rejected(rejection) => rejection.into(),
        AskError::Stopping => ControlError::Stopping,
    }
}
