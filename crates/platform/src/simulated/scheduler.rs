//! Runs the tasks of all processes, in an order that the seed chooses.
//!
//! tokio's own order would not do. It is the same in every run, so it hides races, except where a `watch` channel
//! wakes several tasks: there it depends on random numbers that the seed does not control.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Process, World, locked, thread};

/// A millisecond passes after this number of steps. Otherwise tasks that keep each other busy would stop the clock.
const STEPS_PER_MS: u64 = 200;
/// No work of a simulation needs this number of steps without ever waiting for a timer, besides those for its progress.
const BUSY_STEPS_MAX: u64 = 100_000;
/// Without latency, a backlog that leaves one message at a time never waits for a timer. Each takes about 40 steps.
const STEPS_PER_PROGRESS: u64 = 100;

pub(super) type TaskId = u64;
type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

#[derive(Default)]
pub(super) struct Scheduler(Mutex<State>);

#[derive(Default)]
struct State {
    /// All tasks except the one that is running.
    tasks: BTreeMap<TaskId, Task>,
    last_id: TaskId,
    ready: BTreeSet<TaskId>,
    cancelled: BTreeSet<TaskId>,
    /// Tasks that are ready, but whose process is paused.
    paused: Vec<TaskId>,
    dead: Vec<Arc<Process>>,
    /// The task that is running will be held up for this time.
    hold_up: Option<Duration>,
    /// Units of progress since all tasks last waited for a timer.
    progress: u64,
    waker: Option<Waker>,
}

struct Task {
    process: Arc<Process>,
    future: BoxedFuture,
    waker: Waker,
    /// The task is held up, as if its core had other work.
    not_before: Option<Instant>,
}

impl Task {
    #[expect(clippy::disallowed_methods, reason = "the timer that wakes the task")]
    fn hold_up(&mut self, duration: Duration) {
        let (until, waker) = (Instant::now() + duration, self.waker.clone());
        self.not_before = Some(until);
        tokio::spawn(async move {
            tokio::time::sleep_until(until).await;
            waker.wake();
        });
    }
}

struct TaskWaker(Weak<Scheduler>, TaskId);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if let Some(scheduler) = self.0.upgrade() {
            scheduler.change(|state| _ = state.ready.insert(self.1));
        }
    }
}

impl Scheduler {
    /// Adds a task, whose future must not panic.
    pub(super) fn add(self: &Arc<Self>, process: Arc<Process>, future: BoxedFuture) -> (TaskId, Waker) {
        self.change(|state| {
            state.last_id += 1;
            let id = state.last_id;
            let waker = Waker::from(Arc::new(TaskWaker(Arc::downgrade(self), id)));
            state.tasks.insert(id, Task { process, future, waker: waker.clone(), not_before: None });
            state.ready.insert(id);
            (id, waker)
        })
    }

    pub(super) fn cancel(&self, id: TaskId) {
        self.change(|state| {
            state.cancelled.insert(id);
            state.ready.insert(id);
        });
    }

    pub(super) fn remove_later(&self, process: Arc<Process>) {
        self.change(|state| state.dead.push(process));
    }

    pub(super) fn hold_up_running_task(&self, duration: Duration) {
        locked(&self.0).hold_up = Some(duration);
    }

    pub(super) fn note_progress(&self) {
        locked(&self.0).progress += 1;
    }

    /// Must be called after a pause has ended.
    pub(super) fn resume(&self) {
        self.change(|state| state.ready.extend(std::mem::take(&mut state.paused)));
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = locked(&self.0);
        let result = change(&mut state);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        result
    }

    pub(super) async fn run(world: Arc<World>) {
        let scheduler = &world.scheduler;
        let (mut now, mut steps) = (Instant::now(), 0);
        loop {
            // tokio gives each poll a budget, which the next task must not share.
            let mut has_stepped = false;
            poll_fn(|context| {
                let mut state = locked(&scheduler.0);
                if has_stepped {
                    return Poll::Ready(());
                }
                if state.ready.is_empty() && state.dead.is_empty() {
                    state.waker = Some(context.waker().clone());
                    return Poll::Pending;
                }
                drop(state);
                scheduler.remove_dead();
                scheduler.step(&world);
                has_stepped = true;
                context.waker().wake_by_ref();
                Poll::Pending
            })
            .await;
            steps += 1;
            if std::mem::replace(&mut now, Instant::now()) != now {
                (steps, locked(&scheduler.0).progress) = (0, 0);
            }
            if steps > BUSY_STEPS_MAX && steps - BUSY_STEPS_MAX > scheduler.steps_for_progress() {
                locked(&world.record).panics.push("tasks are busy without end".to_owned());
                scheduler.processes().iter().for_each(|process| process.crash(super::Crash::Kill));
            }
            if steps % STEPS_PER_MS == STEPS_PER_MS - 1 {
                sleep(Duration::from_millis(1)).await;
                now = Instant::now();
            }
        }
    }

    fn steps_for_progress(&self) -> u64 {
        locked(&self.0).progress * STEPS_PER_PROGRESS
    }

    fn step(&self, world: &World) {
        let mut state = locked(&self.0);
        let chosen = world.below(state.ready.len() as u64) as usize;
        let Some(id) = state.ready.iter().nth(chosen).copied() else { return };
        state.ready.remove(&id);
        let is_cancelled = state.cancelled.remove(&id);
        let Some(mut task) = state.tasks.remove(&id) else { return };
        let process = Arc::clone(&task.process);
        if is_cancelled || process.is_dead() {
            drop(state);
            return process.enter(|| drop(task));
        }
        let hold_up_one_in = world.conditions.hold_up_one_in;
        if process.is_paused.load(Ordering::Relaxed) {
            state.paused.push(id);
        } else if task.not_before.is_none() && hold_up_one_in > 0 && world.below(hold_up_one_in) == 0 {
            task.hold_up(Duration::from_millis(1 + world.below(8)));
        } else if task.not_before.is_none_or(|until| until <= Instant::now()) {
            task.not_before = None;
            drop(state);
            locked(&process.work).steps += 1;
            let Task { future, waker, .. } = &mut task;
            let poll = process.enter(|| future.as_mut().poll(&mut Context::from_waker(waker)));
            let hold_up = locked(&self.0).hold_up.take();
            if poll.is_ready() {
                return process.enter(|| drop(task));
            }
            hold_up.into_iter().for_each(|duration| task.hold_up(duration));
            state = locked(&self.0);
        }
        state.tasks.insert(id, task);
    }

    /// Ends the threads and drops the tasks of processes that have crashed. The threads come first, because they may
    /// hold locks that the destructor of a task needs.
    pub(super) fn remove_dead(&self) {
        loop {
            let Some(process) = locked(&self.0).dead.pop() else { return };
            thread::end_all(&process);
            let mut state = locked(&self.0);
            let is_removed = |(_, task): &(TaskId, Task)| Arc::ptr_eq(&task.process, &process);
            let (removed, kept): (BTreeMap<_, _>, _) =
                std::mem::take(&mut state.tasks).into_iter().partition(is_removed);
            state.tasks = kept;
            drop(state);
            process.enter(|| drop(removed));
        }
    }

    /// Returns the processes that have tasks, some of them several times.
    pub(super) fn processes(&self) -> Vec<Arc<Process>> {
        locked(&self.0).tasks.values().map(|task| Arc::clone(&task.process)).collect()
    }
}
