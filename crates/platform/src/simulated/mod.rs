//! Machines in memory. All of them share one tokio runtime with a paused clock, which jumps to the next timer when
//! nothing can run. Only one task or thread runs at a time, and the seed chooses which.
//!
//! ```text
//! World: scheduler, network, random numbers
//!   Host: address, disk, system clock       survives crashes
//!     Process: tasks, threads, sockets      ends with a kill
//! ```
//!
//! The code of a node does not name its machine. The scheduler sets the current process before it runs a task, and
//! calls such as `fs::rename` act on the host of that process.
//!
//! - `control`: creates hosts and breaks them, for tests
//! - `scheduler`, `task`, `thread`, `sync`: what runs when
//! - `disk`, `fs`: files, and what a power failure leaves of them
//! - `network`, `net`: connections with delays and partitions
//! - `random`, `time`: numbers from the seed, and clocks
//! - `witness`: compares what several nodes report

#![expect(clippy::cast_possible_truncation, reason = "simulated files and buffers are small")]

pub mod control;
mod disk;
pub mod fs;
pub mod net;
mod network;
pub mod random;
mod scheduler;
pub mod sync;
pub mod task;
pub mod thread;
pub mod time;
pub mod witness;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use control::{Conditions, Crash};
use tokio::time::Instant;

use crate::Random;

struct World {
    started: Instant,
    conditions: Conditions,
    scheduler: Arc<scheduler::Scheduler>,
    network: network::Network,
    random: Mutex<Random>,
    record: Mutex<Record>,
    trap: Mutex<Option<Trap>>,
}

/// Something that happens to the host that reaches a mark.
struct Trap {
    mark: String,
    /// Number of times that the mark is passed first.
    passes: u64,
    spring: Box<dyn FnOnce(&control::Host) + Send>,
}

/// The observations of a run.
#[derive(Default)]
struct Record {
    /// Hash of all bytes that were written to sockets and disks, and of their times.
    fingerprint: u64,
    panics: Vec<String>,
    marks: BTreeSet<&'static str>,
    /// The first host that has reported a key, and its value.
    agreed: BTreeMap<String, (String, String)>,
    highest: BTreeMap<(&'static str, u64), u64>,
}

struct Host {
    world: Arc<World>,
    name: String,
    address: IpAddr,
    disk: disk::Disk,
    /// Time by which the system clock is wrong.
    clock_ahead_ms: AtomicI64,
    /// The crash that is due after this number of further changes of the disk.
    crash_at_change: Mutex<Option<(u64, Crash)>>,
    /// Environment variables of its processes.
    variables: Mutex<BTreeSet<&'static str>>,
}

struct Process {
    host: Arc<Host>,
    /// A dead process may still run to the end of its step, but can no longer change a disk or send anything.
    is_dead: AtomicBool,
    is_paused: AtomicBool,
    /// A task blocks until a thread has done something. Time cannot pass then, so the disk takes none.
    is_hurried: AtomicBool,
    threads: Mutex<Vec<Arc<thread::Thread>>>,
    work: Mutex<control::Work>,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// See [`crate::sometimes`].
pub fn mark(name: &'static str) {
    let process = current();
    if process.is_dead() {
        return;
    }
    locked(&process.host.world.record).marks.insert(name);
    let is_due = |trap: &mut Trap| {
        trap.mark == name && trap.passes.checked_sub(1).inspect(|left| trap.passes = *left).is_none()
    };
    let trap = locked(&process.host.world.trap).take_if(is_due);
    if let Some(trap) = trap {
        (trap.spring)(&control::Host { process });
    }
}

/// Whether the process was started with this environment variable.
pub fn has_variable(name: &str) -> bool {
    locked(&current().host.variables).contains(name)
}

fn current() -> Arc<Process> {
    CURRENT
        .with_borrow(Clone::clone)
        .expect("a build for the simulation runs only inside `control::simulate`")
}

/// Locks a mutex of the simulation itself. None of them is held while something else runs.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    fn below(&self, end: u64) -> u64 {
        locked(&self.random).below(end)
    }

    fn add_to_fingerprint(&self, bytes: &[u8]) {
        let mut record = locked(&self.record);
        let step = u64::from(crc32c::crc32c(bytes)) << 32 | self.started.elapsed().as_millis() as u64;
        record.fingerprint = Random::new(record.fingerprint ^ step).number();
    }
}

impl Process {
    fn new(host: Arc<Host>) -> Arc<Self> {
        let (is_dead, is_paused, is_hurried) = Default::default();
        Arc::new(Self {
            host,
            is_dead,
            is_paused,
            is_hurried,
            threads: Mutex::default(),
            work: Mutex::default(),
        })
    }

    fn is_dead(&self) -> bool {
        self.is_dead.load(Ordering::Relaxed)
    }

    /// Runs `work` as code of this process.
    fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(Some(Arc::clone(self)));
        let result = work();
        CURRENT.set(before);
        result
    }

    /// Crashes if that is due before this change of the disk.
    fn before_disk_change(self: &Arc<Self>) {
        locked(&self.work).disk_changes += 1;
        let mut trap = locked(&self.host.crash_at_change);
        let Some((left, crash)) = trap.as_mut() else { return };
        if *left > 0 {
            *left -= 1;
            return;
        }
        let crash = *crash;
        *trap = None;
        drop(trap);
        self.crash(crash);
    }

    /// Ends the process at this moment, as far as others can tell. The scheduler removes its remains later.
    fn crash(self: &Arc<Self>, crash: Crash) {
        let world = &self.host.world;
        if !self.is_dead.swap(true, Ordering::Relaxed) {
            world.network.close_all(self, crash);
            world.scheduler.remove_later(Arc::clone(self));
        }
        if crash == Crash::PowerFailure {
            self.host.disk.lose_unsynced(&mut locked(&world.random));
        }
    }
}
