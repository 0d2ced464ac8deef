//! Tasks. Each is run by the scheduler, and represented by a task of tokio that only waits for its result. So handles,
//! `JoinSet`, aborts and panics work as usual.

use std::future::{pending, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::scheduler::{Scheduler, TaskId};
use super::{current, thread};

struct CancelOnDrop(Arc<Scheduler>, TaskId);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel(self.1);
    }
}

#[expect(clippy::disallowed_methods, reason = "this is where tasks are started")]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(adopt(future))
}

/// Starts `future` in the current process. Dropping the result cancels it.
pub fn adopt<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> + Send + 'static {
    let (process, (sender, result)) = (current(), oneshot::channel());
    let scheduler = Arc::clone(&process.host.world.scheduler);
    let guarded = async move {
        let mut future = pin!(future);
        let outcome =
            poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
                Ok(poll) => poll.map(Ok),
                Err(panic) => Poll::Ready(Err(panic)),
            });
        let _ = sender.send(outcome.await);
    };
    let (id, _) = scheduler.add(process, Box::pin(guarded));
    let cancel = CancelOnDrop(scheduler, id);
    async move {
        let _cancel = cancel;
        wait_for(result).await
    }
}

#[expect(clippy::disallowed_methods, reason = "this is where tasks are started")]
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let (sender, result) = oneshot::channel();
    // Fails only in a dead process, where nothing waits for the result.
    let _ = thread::Builder::new().spawn(move || _ = sender.send(catch_unwind(AssertUnwindSafe(work))));
    tokio::spawn(wait_for(result))
}

pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    work()
}

async fn wait_for<T>(result: oneshot::Receiver<std::thread::Result<T>>) -> T {
    match result.await {
        Ok(Ok(value)) => value,
        Ok(Err(panic)) => resume_unwind(panic),
        // The process was killed.
        Err(_) => pending().await,
    }
}
