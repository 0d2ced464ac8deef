//! Running and finished message jobs.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use super::job_request::{JobSpec, JobState, JobStatus};
use crate::node::lock;

/// Maximum number of concurrent jobs, in total and of one user.
const RUNNING_MAX: usize = 8;
const RUNNING_PER_USER_MAX: usize = 4;
/// Number of jobs that are kept, including finished ones.
const FINISHED_JOBS_MAX: usize = 200;

#[derive(Debug, Default)]
pub(crate) struct MessageJobs {
    last_number: AtomicU64,
    all: Mutex<VecDeque<Arc<MessageJob>>>,
}

#[derive(Debug)]
pub(crate) struct MessageJob {
    id: String,
    pub(crate) spec: JobSpec,
    started_ms: u64,
    is_cancelled: AtomicBool,
    cancelled: Notify,
    progress: Mutex<JobProgress>,
}

/// Progress of a job.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobProgress {
    pub(crate) scanned: u64,
    pub(crate) matched: u64,
    pub(crate) done: u64,
    pub(crate) failed: u64,
    pub(crate) total: u64,
    pub(crate) reason: Option<String>,
    end: Option<(JobState, u64)>,
}

impl MessageJobs {
    /// Adds a job.
    ///
    /// # Errors
    /// If too many jobs are running.
    pub(crate) fn begin(&self, node: u16, spec: JobSpec, now_ms: u64) -> Result<Arc<MessageJob>, String> {
        let mut all = lock(&self.all);
        let running = || all.iter().filter(|job| job.is_running());
        let of_user = running().filter(|job| job.spec.user == spec.user).count();
        if of_user >= RUNNING_PER_USER_MAX {
            let user = &spec.user;
            return Err(format!(
                "{of_user} jobs of user '{user}' are running: wait until one ends, or cancel it"
            ));
        }
        let running = running().count();
        if running >= RUNNING_MAX {
            return Err(format!("{running} jobs are already running: wait until one ends, or cancel it"));
        }
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let job = Arc::new(MessageJob {
            id: format!("{node}-{now_ms}-{number}"),
            spec,
            started_ms: now_ms,
            is_cancelled: AtomicBool::new(false),
            cancelled: Notify::new(),
            progress: Mutex::default(),
        });
        all.push_back(Arc::clone(&job));
        while all.len() > FINISHED_JOBS_MAX
            && let Some(oldest) = all.iter().position(|job| !job.is_running())
        {
            all.remove(oldest);
        }
        Ok(job)
    }

    /// Returns all jobs, newest first.
    pub(crate) fn list(&self) -> Vec<Arc<MessageJob>> {
        lock(&self.all).iter().rev().cloned().collect()
    }

    pub(crate) fn get(&self, id: &str) -> Option<Arc<MessageJob>> {
        lock(&self.all).iter().find(|job| job.id == id).cloned()
    }

    /// Returns whether a job is running.
    pub(crate) fn are_running(&self) -> bool {
        lock(&self.all).iter().any(|job| job.is_running())
    }
}

impl MessageJob {
    /// Returns the status of the job. `node` is the name of this node.
    pub(crate) fn status(&self, node: &str) -> JobStatus {
        let progress = self.progress().clone();
        JobStatus {
            id: self.id.clone(),
            node: node.to_owned(),
            spec: self.spec.clone(),
            state: progress.end.map_or(JobState::Running, |(state, _)| state),
            scanned: progress.scanned,
            matched: progress.matched,
            done: progress.done,
            failed: progress.failed,
            total: progress.total,
            started_ms: self.started_ms,
            ended_ms: progress.end.map(|(_, at_ms)| at_ms),
            reason: progress.reason,
        }
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Locks the progress. Hold the lock only for a short time.
    pub(crate) fn progress(&self) -> MutexGuard<'_, JobProgress> {
        lock(&self.progress)
    }

    /// Marks the job as ended.
    pub(crate) fn end(&self, state: JobState, now_ms: u64) {
        self.progress().end = Some((state, now_ms));
    }

    /// Asks the job to stop as soon as possible.
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
        self.cancelled.notify_waiters();
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::SeqCst)
    }

    /// Waits until the job is cancelled.
    pub(crate) async fn cancelled(&self) {
        let mut notified = std::pin::pin!(self.cancelled.notified());
        notified.as_mut().enable();
        if !self.is_cancelled() {
            notified.await;
        }
    }

    fn is_running(&self) -> bool {
        self.progress().end.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::super::filter::MessageFilter;
    use super::super::job_request::{JobAction, QueueName};
    use super::*;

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
        let found = jobs.get(running[0].id()).unwrap();
        found.cancel();
        found.end(JobState::Cancelled, 7);
        assert_eq!(found.status("n").ended_ms, Some(7));
        assert!(jobs.begin(1, of_user("eve"), 0).is_ok());
    }
}
