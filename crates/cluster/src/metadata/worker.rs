//! Does the work of the metadata task whose size clients choose, on another thread.
//!
//! Deleting a queue with 600,000 bindings takes seconds, on all nodes at the same time. If the metadata task did that
//! itself, it would send no heartbeats and renew no leases meanwhile. No node would be up to date then, and the
//! publishes of all vhosts would be refused. So the task only starts jobs, on copies of its state, and takes their results.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};

use warren_platform::sync::lock;

use crate::handle::Cluster;
use crate::inputs::MetadataGroupInput;

/// Runs a function on another thread. Unit tests run it when they choose to.
pub(crate) type Spawn = Box<dyn Fn(Box<dyn FnOnce() + Send>) + Send + Sync>;

pub(super) struct Worker {
    spawn: Spawn,
    cluster: Arc<Cluster>,
}

/// Work that was started. Dropping this discards the result.
pub(super) struct Job<T>(Arc<Mutex<Option<std::thread::Result<T>>>>);

impl Worker {
    pub(super) fn new(spawn: Spawn, cluster: Arc<Cluster>) -> Self {
        Self { spawn, cluster }
    }

    /// Starts `work`. The metadata task gets an input when the result is there.
    pub(super) fn start<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Job<T> {
        let slot = Arc::new(Mutex::new(None));
        let (job, cluster) = (Job(Arc::clone(&slot)), Arc::clone(&self.cluster));
        (self.spawn)(Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            *lock(&slot) = Some(result);
            cluster.metadata.push(MetadataGroupInput::JobDone);
        }));
        job
    }

    /// Starts work that nothing waits for.
    pub(super) fn run(&self, work: impl FnOnce() + Send + 'static) {
        (self.spawn)(Box::new(work));
    }
}

impl<T> Job<T> {
    /// Returns the result once, if the work has ended. A panic of the work continues here.
    pub(super) fn take(&self) -> Option<T> {
        let result = lock(&self.0).take()?;
        Some(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}
