//! Runs message jobs, on the node that leads the queue.

use warren_core::broker::ids::NodeId;
use warren_core::broker::maps::Set;
use warren_core::broker::queue::{Operation, OperationResult};
use warren_core::broker::topology::QueueEntry;

use super::{ControlError, Messages};
use crate::admin::control::mask_quotes;
use crate::admin::messages;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::queue_access;
use crate::admin::messages::requests::{
    JobAction, JobSpec, JobStatus, MessagesRequest, MessagesResponse, QueueName, TransferDestination,
};
use crate::clients::auth::Requester;

impl Messages {
    /// Starts a job on the messages of a queue.
    ///
    /// # Errors
    /// Fails if the queue or the destination does not exist, the filter is invalid, or too many jobs are
    /// running.
    pub async fn start_job(&self, mut spec: JobSpec) -> Result<JobStatus, ControlError> {
        self.check(|permissions| permissions.check_job(&spec))?;
        spec.filter.requester = Some(Requester::of(&self.identity));
        let entry = match self.source_of_messages(&spec.name) {
            Err(_) if spec.name.source.is_undeliverable() => {
                return messages::jobs::finish_empty_job(&self.admin, spec).map_err(job_error);
            }
            entry => entry?,
        };
        if !matches!(spec.action, JobAction::Copy(_)) {
            entry.check_not_stream(spec.action.name())?;
        }
        match self.send_to_leader(&entry, MessagesRequest::Begin(spec)).await? {
            MessagesResponse::Job(job) => Ok(*job),
            other => Err(job_error(other)),
        }
    }

    /// Executes an operation on the features of a queue or exchange, if the user has the permission for it.
    ///
    /// # Errors
    /// Fails if the queue does not exist or has no leader.
    pub async fn operate(
        &self,
        name: QueueName,
        operation: Operation,
    ) -> Result<OperationResult, ControlError> {
        self.check(|permissions| permissions.check_operation(&name, &operation))?;
        let entry = name.find(&self.shared.topology()).map_err(ControlError::NotFound)?;
        match self.send_to_leader(&entry, MessagesRequest::Operate(name, operation)).await? {
            MessagesResponse::Operated(result) => Ok(result),
            other => Err(job_error(other)),
        }
    }

    /// Returns recent jobs of all reachable nodes, newest first.
    pub async fn jobs(&self) -> Vec<JobStatus> {
        let mut jobs = Vec::new();
        for node in self.nodes() {
            if let Ok(MessagesResponse::Jobs(node_jobs)) =
                self.send_to_node(node, MessagesRequest::Jobs).await
            {
                jobs.extend(node_jobs);
            }
        }
        jobs.sort_by(|one, other| (other.started_ms, &other.id).cmp(&(one.started_ms, &one.id)));
        // During a handover, two nodes have the job.
        let mut ids = Set::default();
        jobs.retain(|job| ids.insert(job.id.clone()));
        jobs.into_iter().map(|job| self.redact(job)).collect()
    }

    /// Returns a job by its ID.
    ///
    /// # Errors
    /// Fails if the job does not exist, or its node does not respond.
    pub async fn job(&self, id: &str) -> Result<JobStatus, ControlError> {
        Ok(self.redact(self.find_job(id).await?.1))
    }

    /// Cancels a job. Messages it has already processed stay that way.
    ///
    /// # Errors
    /// Fails if the job does not exist, or its node does not respond.
    pub async fn cancel_job(&self, id: &str) -> Result<JobStatus, ControlError> {
        match self.send_to_node(self.find_job(id).await?.0, MessagesRequest::Cancel(id.to_owned())).await? {
            MessagesResponse::Job(job) => Ok(self.redact(*job)),
            other => Err(job_error(other)),
        }
    }

    /// Filters, routing keys and errors are about the content of messages, so other users must be allowed to read those.
    fn redact(&self, mut job: JobStatus) -> JobStatus {
        let spec = &mut job.spec;
        let is_own = spec.filter.requester.as_ref().is_some_and(|requester| requester.is(&self.identity));
        if is_own || self.control.may_read(&spec.name.vhost, spec.name.place()) {
            return job;
        }
        spec.filter = MessageFilter::default();
        if let JobAction::Move(to) | JobAction::Copy(to) = &mut spec.action
            && let TransferDestination::Exchange(_, key) = to
        {
            *key = None;
        }
        job.reason.iter_mut().for_each(mask_quotes);
        JobStatus { is_redacted: true, ..job }
    }

    /// Sends a request to the node that leads the queue.
    pub(super) async fn send_to_leader(
        &self,
        entry: &QueueEntry,
        request: MessagesRequest,
    ) -> Result<MessagesResponse, ControlError> {
        let node = queue_access::find_leader(&self.admin, entry).await.map_err(ControlError::Unavailable)?;
        self.send_to_node(node, request).await
    }

    async fn send_to_node(
        &self,
        node: NodeId,
        request: MessagesRequest,
    ) -> Result<MessagesResponse, ControlError> {
        if node == self.shared.queues.own_node() {
            return Ok(messages::handle_request(&self.admin, request).await);
        }
        messages::jobs::handover::ask_node(&self.admin, node, request).await
    }

    fn nodes(&self) -> Vec<NodeId> {
        let own = self.shared.queues.own_node();
        let members = self.shared.cluster.as_ref().map(|cluster| cluster.members());
        let mut nodes: Vec<_> = members.iter().flat_map(|members| members.nodes.keys().copied()).collect();
        if !nodes.contains(&own) {
            nodes.push(own);
        }
        nodes
    }

    /// Returns a job and its node. That is usually the node whose ID begins that of the job.
    async fn find_job(&self, id: &str) -> Result<(NodeId, JobStatus), ControlError> {
        let first = id.split('-').next().and_then(|node| node.parse::<NodeId>().ok());
        let (mut nodes, mut error) = (self.nodes(), no_job(id));
        nodes.sort_by_key(|node| Some(*node) != first);
        // Twice, because a job may be handed over to a node that has just been asked.
        for node in nodes.iter().chain(&nodes).copied() {
            match self.send_to_node(node, MessagesRequest::Jobs).await {
                Ok(MessagesResponse::Jobs(jobs)) => {
                    if let Some(job) = jobs.into_iter().find(|job| job.id == id) {
                        return Ok((node, job));
                    }
                }
                Ok(other) => error = job_error(other),
                Err(other) => error = other,
            }
        }
        Err(error)
    }
}

fn no_job(id: &str) -> ControlError {
    ControlError::NotFound(format!("no job '{id}'"))
}

pub(super) fn job_error(answer: MessagesResponse) -> ControlError {
    match answer {
        MessagesResponse::NotFound(text) => ControlError::NotFound(text),
        MessagesResponse::Rejected(text) => ControlError::Invalid(text),
        MessagesResponse::Unavailable(text) => ControlError::Unavailable(text),
        _ => ControlError::Invalid("a node sent an unexpected response".to_owned()),
    }
}
