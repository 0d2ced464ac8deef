//! Running and finished message jobs.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::SetOnce;
use warren_node::base::signal::Signal;
use warren_platform::sync::lock;

use crate::admin::messages::requests::{JobSpec, JobState, JobStatus};

/// Maximum number of concurrent jobs, in total and of one user. The first job of a vhost may exceed the total, so that
/// slow jobs of one tenant cannot keep all others from working.
const RUNNING_MAX: usize = 8;
const RUNNING_PER_USER_MAX: usize = 4;
/// Number of jobs that are kept, including finished ones.
const FINISHED_JOBS_MAX: usize = 200;

#[derive(Debug, Default)]
pub(crate) struct MessageJobs {
    last_number: AtomicU64,
    all: Mutex<VecDeque<Arc<MessageJob>>>,
    ended: Signal,
}

#[derive(Debug)]
pub(crate) struct MessageJob {
    status: Mutex<JobStatus>,
    cancelled: SetOnce<()>,
}

impl MessageJobs {
    /// Adds a job.
    ///
    /// # Errors
    /// If too many jobs are running.
    pub(crate) fn begin(&self, node: u16, spec: JobSpec, now_ms: u64) -> Result<Arc<MessageJob>, String> {
        let mut all = lock(&self.all);
        let running = || all.iter().filter(|job| job.is_running());
        let of_user = running().filter(|job| job.status().spec.user == spec.user).count();
        if of_user >= RUNNING_PER_USER_MAX {
            let user = &spec.user;
            return Err(format!(
                "{of_user} jobs of user '{user}' are running: wait until one ends, or cancel it"
            ));
        }
        let is_first = !running().any(|job| job.status().spec.name.vhost == spec.name.vhost);
        let running = running().count();
        if running >= RUNNING_MAX && !is_first {
            return Err(format!("{running} jobs are already running: wait until one ends, or cancel it"));
        }
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let job = Arc::new(MessageJob::new(format!("{node}-{now_ms}-{number}"), spec, now_ms));
        Ok(insert(&mut all, job))
    }

    /// Adds a job that another node hands over. Returns `None` if this node has taken it over before. The limits do not
    /// apply, because the job was accepted when it began.
    pub(crate) fn take_over(&self, status: JobStatus) -> Option<Arc<MessageJob>> {
        let mut all = lock(&self.all);
        let is_same = |job: &Arc<MessageJob>| job.status().id == status.id;
        if all.iter().any(|job| is_same(job) && job.status().handovers >= status.handovers) {
            return None;
        }
        all.retain(|job| !is_same(job));
        let job = Arc::new(MessageJob { status: Mutex::new(status), cancelled: SetOnce::new() });
        Some(insert(&mut all, job))
    }

    /// Forgets a job that another node has taken over.
    pub(crate) fn remove(&self, job: &MessageJob) {
        lock(&self.all).retain(|other| !std::ptr::eq(&**other, job));
    }

    /// Returns all jobs, newest first.
    pub(crate) fn list(&self) -> Vec<Arc<MessageJob>> {
        lock(&self.all).iter().rev().cloned().collect()
    }

    pub(crate) fn get(&self, id: &str) -> Option<Arc<MessageJob>> {
        lock(&self.all).iter().find(|job| job.status().id == id).cloned()
    }

    /// The task of a job calls this when the job has ended or has been handed over.
    pub(super) fn task_ended(&self) {
        self.ended.raise();
    }

    /// Waits until no job is running.
    pub(crate) async fn all_ended(&self) {
        self.ended.until(|| !self.are_running()).await;
    }

    /// Returns whether a job is running.
    pub(crate) fn are_running(&self) -> bool {
        lock(&self.all).iter().any(|job| job.is_running())
    }
}

/// Adds a job, and forgets the oldest finished ones above the limit.
fn insert(all: &mut VecDeque<Arc<MessageJob>>, job: Arc<MessageJob>) -> Arc<MessageJob> {
    all.push_back(Arc::clone(&job));
    while all.len() > FINISHED_JOBS_MAX
        && let Some(oldest) = all.iter().position(|job| !job.is_running())
    {
        all.remove(oldest);
    }
    job
}

impl MessageJob {
    /// Creates a running job that is in no list.
    pub(super) fn new(id: String, spec: JobSpec, now_ms: u64) -> Self {
        let status = JobStatus {
            id,
            node: String::new(),
            handovers: 0,
            spec,
            state: JobState::Running,
            scanned: 0,
            matched: 0,
            in_delivery: 0,
            done: 0,
            failed: 0,
            total: 0,
            started_ms: now_ms,
            ended_ms: None,
            reason: None,
            has_missed_targets: false,
            is_redacted: false,
        };
        Self { status: Mutex::new(status), cancelled: SetOnce::new() }
    }

    /// Locks the status, which has times of the node's clock and no name of the node. Hold the lock only for a
    /// short time.
    pub(crate) fn status(&self) -> MutexGuard<'_, JobStatus> {
        lock(&self.status)
    }

    /// Marks the job as ended, unless it has ended before.
    pub(crate) fn end(&self, state: JobState, now_ms: u64) {
        let mut status = self.status();
        if status.state == JobState::Running {
            (status.state, status.ended_ms) = (state, Some(now_ms));
        }
    }

    /// Asks the job to stop as soon as possible.
    pub(crate) fn cancel(&self) {
        // Fails if it was cancelled before.
        let _ = self.cancelled.set(());
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.initialized()
    }

    /// Waits until the job is cancelled.
    pub(crate) async fn cancelled(&self) {
        self.cancelled.wait().await;
    }

    fn is_running(&self) -> bool {
        self.status().state == JobState::Running
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::messages::filter::MessageFilter;
    use crate::admin::messages::requests::{JobAction, QueueName};

    fn spec() -> JobSpec {
        JobSpec {
            name: QueueName { vhost: "/".to_owned(), queue: "q".to_owned(), source: Default::default() },
            action: JobAction::Delete,
            filter: MessageFilter::default(),
            limit: None,
            rate: None,
            dry_run: true,
            user: "guest".to_owned(),
        }
    }

    #[test]
    fn old_jobs_are_removed_and_concurrent_jobs_are_limited() {
        let jobs = MessageJobs::default();
        for at_ms in 0..300 {
            jobs.begin(1, spec(), at_ms).unwrap().end(JobState::Finished, at_ms);
        }
        assert_eq!(jobs.list().len(), FINISHED_JOBS_MAX);
        let of_user = |user: &str| JobSpec { user: user.to_owned(), ..spec() };
        let begin =
            |user| (0..RUNNING_PER_USER_MAX).map(|_| jobs.begin(1, of_user(user), 0).unwrap()).collect();
        let running: Vec<_> = begin("ann");
        assert!(jobs.begin(1, of_user("ann"), 0).is_err());
        let _others: Vec<_> = begin("bob");
        assert!(jobs.begin(1, of_user("eve"), 0).is_err());
        let id = running[0].status().id.clone();
        let found = jobs.get(&id).unwrap();
        found.cancel();
        found.end(JobState::Cancelled, 7);
        assert_eq!(found.status().ended_ms, Some(7));
        assert!(jobs.begin(1, of_user("eve"), 0).is_ok());
        let mut elsewhere = of_user("eve");
        elsewhere.name.vhost = "other".to_owned();
        assert!(jobs.begin(1, elsewhere.clone(), 0).is_ok() && jobs.begin(1, elsewhere, 0).is_err());
    }
}
