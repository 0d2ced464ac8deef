//! Runs a simulation, and breaks its hosts.
//!
//! ```text
//! let report = simulate(seed, conditions, async {
//!     let mut host = Host::new("n1", "10.0.0.1".parse()?);
//!     host.start(async { Node::start(..).await });
//!     TcpStream::connect("10.0.0.1:5672").await?;      // the test itself runs on a host that never fails
//!     host.crash(Crash::PowerFailure);
//! });
//! ```

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use tokio::time::Instant;

use super::disk::{Disk, SECTOR_BYTES};
use super::scheduler::Scheduler;
use super::{CURRENT, Process, Trap, World, current, fs, locked, task};
use crate::Random;

/// The address of the test's own host.
pub const TEST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 1));

/// Properties of the hardware, the same for all hosts of a run.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub latency_ms_max: u64,
    pub sync_ms_max: u64,
    pub socket_buffer_bytes: usize,
    /// One of this number of steps comes some milliseconds late; 0 for none.
    pub hold_up_one_in: u64,
    pub has_direct_io: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process ends. Everything that it has written stays, but is still not synced.
    Kill,
    /// Unsynced changes may be lost, and the host is silent until it is started again.
    PowerFailure,
}

#[derive(Debug)]
pub struct Report<T> {
    pub result: T,
    /// Differs if any byte on a socket or disk, or its time, differs.
    pub fingerprint: u64,
    /// Includes panics that the node has caught.
    pub panics: Vec<String>,
    pub marks: BTreeSet<&'static str>,
}

/// Runs `test` in a new world, and ends all processes afterwards.
#[expect(clippy::disallowed_methods, reason = "the scheduler is a task")]
pub fn simulate<T>(seed: u64, conditions: Conditions, test: impl Future<Output = T>) -> Report<T> {
    // The broker has a few static variables, through which two worlds would influence each other.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = locked(&ONE_AT_A_TIME);
    record_panics();
    let _core = OneCore::pin();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without sockets needs no resources");
    let _entered = runtime.enter();
    let world = Arc::new(World {
        started: Instant::now(),
        conditions,
        scheduler: Arc::default(),
        network: Default::default(),
        random: Mutex::new(Random::new(seed)),
        record: Mutex::default(),
        trap: Mutex::default(),
    });
    let process = Process::new(new_host(Arc::clone(&world), "test", TEST_ADDRESS));
    let result = process.enter(|| {
        tokio::spawn(Scheduler::run(Arc::clone(&world)));
        runtime.block_on(test)
    });
    world.scheduler.processes().iter().for_each(|process| process.crash(Crash::Kill));
    world.scheduler.remove_dead();
    let record = std::mem::take(&mut *locked(&world.record));
    // Results of tasks that are dropped with the runtime may contain files and sockets.
    drop(_entered);
    process.enter(|| drop(runtime));
    Report { result, fingerprint: record.fingerprint, panics: record.panics, marks: record.marks }
}

/// Returns the name of the host whose code is running, unless its process has crashed.
pub fn current_host() -> Option<String> {
    CURRENT
        .with_borrow(|process| Some(process.as_ref().filter(|process| !process.is_dead())?.host.name.clone()))
}

/// The work of a process since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    /// Turns of its tasks and threads.
    pub steps: u64,
    /// Writes, syncs, creations, renames and removals.
    pub disk_changes: u64,
    /// From files, without the zeros at the end of each read.
    pub bytes_read: u64,
}

/// Returns the work of the process whose code is running.
pub fn work() -> Work {
    *locked(&current().work)
}

pub fn has_panicked() -> bool {
    !locked(&current().host.world.record).panics.is_empty()
}

/// Stops everything that `from` sends to `to`, until [`heal`].
pub fn cut(from: IpAddr, to: IpAddr) {
    locked(&current().host.world.network.state).cuts.insert((from, to));
}

/// Resets the connections between two hosts, and refuses new ones until [`heal`]. Each then looks to the other as if
/// its process had ended.
pub fn refuse(first: IpAddr, second: IpAddr) {
    locked(&current().host.world.network.state).refusals.extend([(first, second), (second, first)]);
    reset_connections(first, second);
}

/// Repairs the network, and removes the trap.
pub fn heal() {
    let world = &current().host.world;
    *locked(&world.trap) = None;
    let mut state = locked(&world.network.state);
    state.cuts.clear();
    state.refusals.clear();
    world.network.changed.notify_waiters();
}

/// Calls `spring` with the host that reaches a [`crate::sometimes`], after the mark was passed this number of times.
/// Replaces the previous trap.
pub fn set_trap(mark: &str, passes: u64, spring: impl FnOnce(&Host) + Send + 'static) {
    *locked(&current().host.world.trap) =
        Some(Trap { mark: mark.to_owned(), passes, spring: Box::new(spring) });
}

/// For a trap: the task or thread that has reached the mark finishes its step, and then does not run for this time.
pub fn hold_up(duration: Duration) {
    current().host.world.scheduler.hold_up_running_task(duration);
}

/// Reports a piece of useful work, whose steps then do not count as a busy loop.
pub fn note_progress() {
    current().host.world.scheduler.note_progress();
}

/// Whether a trap still waits for its mark.
pub fn is_trap_set() -> bool {
    locked(&current().host.world.trap).is_some()
}

/// Resets all connections between two hosts, as a firewall might.
pub fn reset_connections(first: IpAddr, second: IpAddr) {
    for (near, far) in [(first, second), (second, first)] {
        let ends = current().host.world.network.ends_at(near);
        ends.iter().filter(|end| end.peer_address.ip() == far).for_each(|end| end.reset());
    }
}

/// A machine with an empty disk, on which one process can run at a time.
pub struct Host {
    pub(super) process: Arc<Process>,
}

impl Host {
    pub fn new(name: &str, address: IpAddr) -> Self {
        let process = Process::new(new_host(Arc::clone(&current().host.world), name, address));
        process.is_dead.store(true, Ordering::Relaxed);
        Self { process }
    }

    /// Starts a process, which exits when `main` returns. The previous one must have ended.
    #[expect(clippy::disallowed_methods, reason = "the first task of a process")]
    pub fn start(&mut self, main: impl Future<Output = ()> + Send + 'static) {
        assert!(!self.is_running(), "the host already has a process");
        let host = Arc::clone(&self.process.host);
        host.world.scheduler.remove_dead();
        locked(&host.world.network.state).silent.remove(&host.address);
        host.world.network.changed.notify_waiters();
        host.disk.count_start();
        self.process = Process::new(host);
        self.process.enter(|| {
            task::spawn(async move {
                main.await;
                current().crash(Crash::Kill);
            })
        });
    }

    pub fn is_running(&self) -> bool {
        !self.process.is_dead()
    }

    /// A power failure also affects a host whose process has ended.
    pub fn crash(&self, crash: Crash) {
        self.process.crash(crash);
    }

    /// Lets the process crash before a write, sync, creation, rename or removal, after `count` others.
    pub fn crash_at_change(&self, count: u64, crash: Crash) {
        *locked(&self.process.host.crash_at_change) = Some((count, crash));
    }

    pub fn address(&self) -> IpAddr {
        self.process.host.address
    }

    /// Sets an environment variable. No process may be running.
    pub fn set_variable(&self, name: &'static str) {
        assert!(!self.is_running(), "a process keeps its environment");
        locked(&self.process.host.variables).insert(name);
    }

    /// Stops or continues all tasks and threads, like `SIGSTOP` and `SIGCONT`.
    pub fn set_paused(&self, is_paused: bool) {
        self.process.is_paused.store(is_paused, Ordering::Relaxed);
        self.process.host.world.scheduler.resume();
    }

    pub fn set_clock_ahead(&self, ahead_ms: i64) {
        self.process.host.clock_ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }

    pub fn stall_disk(&self, duration: Duration) {
        locked(&self.disk().faults).stalled_until = Some(Instant::now() + duration);
    }

    /// Lets one change of the disk fail with `EIO`, after `count` others.
    pub fn fail_disk_after(&self, count: u64) {
        locked(&self.disk().faults).changes_until_error = Some(count);
    }

    /// Fills the disk as another program would, so that this number of bytes is free.
    pub fn set_free_bytes(&self, bytes: u64) {
        locked(&self.disk().faults).capacity_bytes = self.disk().root.bytes() + bytes;
    }

    /// Undoes [`Self::crash_at_change`] and all faults of the disk except damage.
    pub fn repair(&self) {
        *locked(&self.process.host.crash_at_change) = None;
        *locked(&self.disk().faults) = Disk::new().faults.into_inner().expect("the lock is new");
    }

    /// Writes a file durably, without any fault. For files of the system, such as those in `/proc`.
    pub fn put_file(&self, path: &Path, bytes: &[u8]) {
        let host = &self.process.host;
        let (faults, trap) =
            (Disk::new().faults.into_inner().expect("the lock is new"), locked(&host.crash_at_change).take());
        let faults = std::mem::replace(&mut *locked(&host.disk.faults), faults);
        let put = || {
            fs::create_dir_all(path.parent().unwrap_or(path))?;
            fs::write(path, bytes)?;
            path.ancestors().try_for_each(|path| host.disk.find(path).map(|node| node.sync()))
        };
        Process::new(Arc::clone(host)).enter(put).expect("the disk has no faults");
        (*locked(&host.disk.faults), *locked(&host.crash_at_change)) = (faults, trap);
    }

    /// Removes a file or directory durably, if it exists.
    pub fn remove(&self, path: &Path) {
        if let Ok((parent, name)) = self.disk().find_parent(path) {
            locked(&parent).change(vec![(name, None)]);
            super::disk::Node::Directory(parent).sync();
        }
    }

    /// Returns each file with the offset after its last byte that is not zero.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let used =
            |bytes: &mut [u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
        self.disk()
            .files()
            .into_iter()
            .map(|(path, file)| (path, used(locked(&file).written_mut())))
            .collect()
    }

    /// Inverts a bit of a file, or makes the sector unreadable for this process and `unreadable_starts` later ones.
    /// The place must be one of [`Self::files`].
    pub fn damage(&self, path: &Path, offset: u64, unreadable_starts: Option<u32>) {
        let file = self.disk().find(path).and_then(|node| node.file()).expect("the file exists");
        let mut file = locked(&file);
        if let Some(starts) = unreadable_starts {
            file.unreadable_sectors.insert(offset / SECTOR_BYTES, starts);
        } else {
            file.written_mut()[offset as usize] ^= 0x10;
        }
    }

    fn disk(&self) -> &Disk {
        &self.process.host.disk
    }
}

fn new_host(world: Arc<World>, name: &str, address: IpAddr) -> Arc<super::Host> {
    let (clock_ahead_ms, crash_at_change, variables) = Default::default();
    let (name, disk) = (name.to_owned(), Disk::new());
    Arc::new(super::Host { world, name, address, disk, clock_ahead_ms, crash_at_change, variables })
}

/// Records the panics of nodes instead of printing them. Those of crashed processes mean nothing, because all their
/// calls fail.
fn record_panics() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            match CURRENT.with_borrow(Clone::clone).filter(|process| process.host.address != TEST_ADDRESS) {
                Some(process) if process.is_dead() => {}
                Some(process) => {
                    locked(&process.host.world.record).panics.push(format!("{} {panic}", process.host.name));
                }
                None => print(panic),
            }
        }));
    });
}

/// Keeps this thread and those that it starts on one core. They take turns, which is much slower between two cores.
struct OneCore(#[cfg(target_os = "linux")] Option<rustix::thread::CpuSet>);

#[cfg(target_os = "linux")]
impl OneCore {
    fn pin() -> Self {
        let (before, mut one) = (rustix::thread::sched_getaffinity(None).ok(), rustix::thread::CpuSet::new());
        one.set(rustix::thread::sched_getcpu());
        // It only costs time if this fails.
        let _ = rustix::thread::sched_setaffinity(None, &one);
        Self(before)
    }
}

#[cfg(target_os = "linux")]
impl Drop for OneCore {
    fn drop(&mut self) {
        let _ = self.0.map(|before| rustix::thread::sched_setaffinity(None, &before));
    }
}

#[cfg(not(target_os = "linux"))]
impl OneCore {
    fn pin() -> Self {
        Self()
    }
}
