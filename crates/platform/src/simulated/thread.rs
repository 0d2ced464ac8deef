//! Threads. They are real ones, so that the code of the log's writer and of the cold store runs unchanged. But each
//! runs only during a step of the scheduler, which waits meanwhile, and ends its turn wherever it would block.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
pub use std::thread::current;
use std::time::Duration;

use super::sync::Signal;
use super::{Process, locked};

/// A task that waits for threads gives up after this number of their turns.
const TURNS_MAX: usize = 10_000;

thread_local! {
    static THIS: OnceCell<Arc<Thread>> = const { OnceCell::new() };
}

#[derive(Default)]
pub(super) struct Thread {
    real: OnceLock<std::thread::Thread>,
    /// The thread that waits for the end of the turn.
    scheduler: Mutex<Option<std::thread::Thread>>,
    waker: OnceLock<Waker>,
    has_turn: AtomicBool,
    is_finished: AtomicBool,
    finished: Signal,
}

impl Thread {
    /// Lets the thread run until it blocks or ends.
    fn give_turn(&self) {
        let Some(real) = self.real.get().filter(|_| !self.is_finished()) else { return };
        *locked(&self.scheduler) = Some(current());
        self.has_turn.store(true, Ordering::Release);
        real.unpark();
        while self.has_turn.load(Ordering::Acquire) {
            std::thread::park();
        }
    }

    fn end_turn(&self) {
        let scheduler = locked(&self.scheduler).take();
        self.has_turn.store(false, Ordering::Release);
        scheduler.iter().for_each(std::thread::Thread::unpark);
    }

    fn wait_for_turn(&self) {
        while !self.has_turn.load(Ordering::Acquire) {
            std::thread::park();
        }
    }

    fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Acquire)
    }
}

pub fn cores() -> usize {
    2
}

#[derive(Debug, Default)]
pub struct Builder(());

pub struct JoinHandle<T> {
    thread: Arc<Thread>,
    real: std::thread::Thread,
    result: Arc<Mutex<Option<std::thread::Result<T>>>>,
}

impl Builder {
    pub fn new() -> Self {
        Self(())
    }

    #[must_use]
    pub fn name(self, _: String) -> Self {
        self
    }

    pub fn spawn<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        let process = super::current();
        if process.is_dead() {
            return Err(io::Error::other("the process has crashed"));
        }
        let (thread, result) = (Arc::<Thread>::default(), Arc::new(Mutex::new(None)));
        let run = {
            let (thread, result, process) = (Arc::clone(&thread), Arc::clone(&result), Arc::clone(&process));
            let runtime = tokio::runtime::Handle::current();
            move || {
                thread.wait_for_turn();
                let entered = runtime.enter();
                THIS.with(|this| _ = this.set(Arc::clone(&thread)));
                process.enter(|| {
                    *locked(&result) = Some(catch_unwind(AssertUnwindSafe(work)));
                    // Without a handle the result is dropped here, and its destructor may need the process.
                    drop(result);
                });
                drop(entered);
                thread.is_finished.store(true, Ordering::Release);
                thread.finished.notify();
                thread.end_turn();
            }
        };
        let real = std::thread::Builder::new().spawn(run)?.thread().clone();
        let turns = Arc::clone(&thread);
        let take_turns = poll_fn(move |_| {
            turns.give_turn();
            if turns.is_finished() { Poll::Ready(()) } else { Poll::Pending }
        });
        let (_, waker) = process.host.world.scheduler.add(Arc::clone(&process), Box::pin(take_turns));
        let _ = (thread.real.set(real.clone()), thread.waker.set(waker));
        let mut threads = locked(&process.threads);
        threads.retain(|thread| !thread.is_finished());
        threads.push(Arc::clone(&thread));
        Ok(JoinHandle { thread, real, result })
    }
}

impl<T> JoinHandle<T> {
    pub fn join(self) -> std::thread::Result<T> {
        self.thread.finished.wait_for(None, || self.is_finished().then_some(()));
        locked(&self.result).take().expect("a finished thread has a result")
    }

    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub fn thread(&self) -> &std::thread::Thread {
        &self.real
    }
}

/// Blocks until `future` is ready. A thread ends its turn meanwhile, and unwinds if its process crashes. A task lets
/// the threads of its process run.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let (mut future, process) = (pin!(future), super::current());
    let Some(thread) = THIS.with(|this| this.get().cloned()) else {
        for _ in 0..TURNS_MAX {
            if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return value;
            }
            give_turns(&process);
        }
        panic!("deadlock: a task waits for threads that wait too");
    };
    let mut context = Context::from_waker(thread.waker.get().expect("set before the first turn"));
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
            return value;
        }
        if process.is_dead() && !std::thread::panicking() {
            resume_unwind(Box::new("the process has crashed"));
        }
        thread.end_turn();
        thread.wait_for_turn();
    }
}

/// Lets a thread wait for its disk or for a lock. A task does not wait, because it cannot be interrupted here.
pub(super) fn delay(duration: Duration) {
    let process = super::current();
    if duration.is_zero() || !is_thread() {
        return;
    }
    let mut timer = pin!(tokio::time::sleep(duration));
    block_on(poll_fn(|context| match process.is_hurried.load(Ordering::Relaxed) {
        true => Poll::Ready(()),
        false => timer.as_mut().poll(context),
    }));
}

pub(super) fn is_thread() -> bool {
    THIS.with(|this| this.get().is_some())
}

/// Lets all threads of a crashed process unwind.
pub(super) fn end_all(process: &Process) {
    for _ in 0..TURNS_MAX {
        if locked(&process.threads).iter().all(|thread| thread.is_finished()) {
            return;
        }
        give_turns(process);
    }
    panic!("deadlock: the threads of a crashed process do not end");
}

fn give_turns(process: &Process) {
    let threads = locked(&process.threads).clone();
    process.is_hurried.store(true, Ordering::Relaxed);
    threads.iter().for_each(|thread| thread.give_turn());
    process.is_hurried.store(false, Ordering::Relaxed);
}
