//! Runs message jobs, on the node that leads the queue.

use warren_broker::ids::NodeId;
use warren_broker::maps::Set;
use warren_broker::queue::{BacklogLimits, Forecast, Operation, OperationResult};
use warren_broker::topology::QueueEntry;
use warren_node::base::node_requests::Request;
use warren_node::clients::auth::Requester;

use super::{ControlError, Messages};
use crate::admin::control::mask_quotes;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::node_requests::{CancelJob, ListJobs, Operate, StartJob, ask_failure, no_job};
use crate::admin::messages::queue_access;
use crate::admin::messages::requests::{
    JobAction, JobSpec, JobStatus, MessageSource, QueueName, TransferDestination,
};
use crate::admin::{Admin, messages};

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
                return messages::jobs::finish_empty_job(&self.admin, spec);
            }
            entry => entry?,
        };
        if !matches!(spec.action, JobAction::Copy(_)) {
            entry.check_not_stream(spec.action.name())?;
        }
        self.ask_leader(&entry, StartJob(spec)).await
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
        self.ask_leader(&entry, Operate { name, operation }).await
    }

    /// Counts the messages of a queue that these limits would remove. The caller checks the permission.
    pub(in crate::admin) async fn forecast(
        &self,
        queue: &QueueEntry,
        limits: BacklogLimits,
    ) -> Result<Forecast, ControlError> {
        let entry = self.queue_for_messages(&queue.vhost, &queue.name)?;
        let name = QueueName {
            vhost: queue.vhost.to_string(),
            queue: queue.name.to_string(),
            source: MessageSource::Queue,
        };
        match self.ask_leader(&entry, Operate { name, operation: Operation::Forecast(limits) }).await? {
            OperationResult::Forecast(forecast) => Ok(forecast),
            _ => Err(ControlError::Unavailable("the queue has stopped".to_owned())),
        }
    }

    /// Returns recent jobs of all reachable nodes, newest first.
    pub async fn jobs(&self) -> Vec<JobStatus> {
        let mut jobs = Vec::new();
        for node in self.nodes() {
            if let Ok(node_jobs) = self.ask_node(node, ListJobs).await {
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
        let (node, _) = self.find_job(id).await?;
        let job = self.ask_node(node, CancelJob { id: id.to_owned() }).await??;
        Ok(self.redact(job))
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
    pub(super) async fn ask_leader<T>(
        &self,
        entry: &QueueEntry,
        request: impl Request<Responder = Admin, Response = Result<T, ControlError>>,
    ) -> Result<T, ControlError> {
        let node = queue_access::find_leader(&self.admin, entry).await.map_err(ControlError::Unavailable)?;
        self.ask_node(node, request).await?
    }

    async fn ask_node<R: Request<Responder = Admin>>(
        &self,
        node: NodeId,
        request: R,
    ) -> Result<R::Response, ControlError> {
        self.admin
            .ask(node, request)
            .await
            .map_err(|error| ask_failure(&self.admin.shared.node_name(node), error))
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
            match self.ask_node(node, ListJobs).await {
                Ok(jobs) => {
                    if let Some(job) = jobs.into_iter().find(|job| job.id == id) {
                        return Ok((node, job));
                    }
                }
                Err(other) => error = other,
            }
        }
        Err(error)
    }
}
