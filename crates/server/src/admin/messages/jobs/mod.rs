//! Jobs that move, copy, retry or delete messages. Each runs in its own task, on the node that leads its queue.
//!
//! - `registry`: the running and finished jobs of this node
//! - `job`: runs a job; `handover`: passes it to the next leader of its queue
//! - `transfers`: prepares messages for their destination
//! - `retry`: sends undeliverable messages the way that has failed

mod handover;
pub(super) mod job;
pub(crate) mod registry;
mod retry;
mod transfers;

use std::sync::Arc;

use warren_platform::task;

use super::prepare_filter;
use super::queue_access::{self, QueueAccess};
use super::requests::{JobPosition, JobSpec, JobState, JobStatus};
use crate::admin::Admin;
use crate::admin::control::ControlError;
use registry::MessageJob;

/// Returns the status of a job with times of the system clock.
pub(super) fn status(admin: &Admin, job: &MessageJob) -> JobStatus {
    let shared = &admin.shared;
    let mut status = job.status().clone();
    status.node = shared.node_name(shared.queues.own_node());
    status.started_ms = shared.clock.to_unix_ms(status.started_ms);
    status.ended_ms = status.ended_ms.map(|ended_ms| shared.clock.to_unix_ms(ended_ms));
    status
}

pub(super) fn start_job(
    admin: &Arc<Admin>,
    queue: QueueAccess,
    mut spec: JobSpec,
) -> Result<JobStatus, ControlError> {
    let shared = &admin.shared;
    prepare_filter(&mut spec.filter, &queue)?;
    transfers::check_destination(&shared.topology(), &spec)?;
    let job = admin.message_jobs.begin(shared.queues.own_node(), spec, shared.clock.now_ms());
    let job = job.map_err(ControlError::Invalid)?;
    let position = JobPosition::start_of(queue.entry.id);
    Ok(spawn_job(admin, queue, job, position))
}

/// Records a job for undeliverable messages in a vhost that has never had any, and so has no queue for them.
pub(super) fn finish_empty_job(admin: &Admin, mut spec: JobSpec) -> Result<JobStatus, ControlError> {
    let shared = &admin.shared;
    spec.filter.prepare().map_err(ControlError::Invalid)?;
    transfers::check_destination(&shared.topology(), &spec)?;
    let now_ms = shared.clock.now_ms();
    let job =
        admin.message_jobs.begin(shared.queues.own_node(), spec, now_ms).map_err(ControlError::Invalid)?;
    job.end(JobState::Finished, now_ms);
    Ok(status(admin, &job))
}

pub(super) fn continue_job(
    admin: &Arc<Admin>,
    queue: QueueAccess,
    mut status: JobStatus,
    position: JobPosition,
) -> Result<JobStatus, ControlError> {
    if position.queue != queue.entry.id {
        return Err(ControlError::NotFound(queue_access::AccessError::Deleted.into()));
    }
    prepare_filter(&mut status.spec.filter, &queue)?;
    let started_ms = admin.shared.clock.node_ms_of(status.started_ms);
    Ok(match admin.message_jobs.take_over(JobStatus { started_ms, ..status.clone() }) {
        Some(job) => spawn_job(admin, queue, job, position),
        None => status,
    })
}

#[expect(clippy::disallowed_methods, reason = "each job runs in its own task")]
fn spawn_job(
    admin: &Arc<Admin>,
    queue: QueueAccess,
    job: Arc<MessageJob>,
    position: JobPosition,
) -> JobStatus {
    let (status, admin) = (status(admin, &job), Arc::clone(admin));
    task::spawn(async move {
        job::run(&admin, queue, &job, position).await;
        admin.message_jobs.task_ended();
    });
    status
}
