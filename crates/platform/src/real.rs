//! The machine on which the process runs.

/// See [`crate::sometimes`].
#[inline]
pub fn mark(_name: &'static str) {}

/// Whether the process was started with this environment variable.
pub fn has_variable(name: &str) -> bool {
    std::env::var_os(name).is_some()
}

/// Checks invariants that span several nodes. Only the simulation sees all of them, so here nothing is remembered.
pub mod witness {
    /// Panics if any node has reported another value for this key. `report` returns the key and the value.
    #[inline]
    pub fn agree(_report: impl FnOnce() -> (String, String)) {}

    /// Reports a number, and returns the highest one that any node has reported for this name and key.
    #[inline]
    pub fn highest(_name: &'static str, _key: u64, number: u64) -> u64 {
        number
    }
}

/// Files: `std::fs`, and the calls that it lacks.
pub mod fs {
    pub use std::fs::*;
    use std::io;
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;

    pub use crate::private::{Existing, create_private_dir, create_private_dirs, open_private, restrict_dir};

    /// Whether there is a file or directory. False if that cannot be found out.
    pub fn is_present(path: impl AsRef<Path>) -> bool {
        path.as_ref().exists()
    }

    /// Returns the number of names that a file has.
    pub fn link_count(file: &Metadata) -> u64 {
        file.nlink()
    }

    /// Allocates disk space for the first `bytes` of a file, and extends it if it is shorter.
    pub fn allocate(file: &File, bytes: u64) -> rustix::io::Result<()> {
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)
    }

    /// Returns the free bytes and the size of the file system that contains `dir`.
    pub fn space(dir: &Path) -> io::Result<(u64, u64)> {
        let disk = rustix::fs::statvfs(dir)?;
        Ok((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
    }

    #[cfg(target_os = "linux")]
    pub use linux::{forget_cached, read_ahead, set_direct};
    #[cfg(not(target_os = "linux"))]
    pub use other::{forget_cached, read_ahead, set_direct};

    #[cfg(target_os = "linux")]
    mod linux {
        use rustix::fs::{Advice, OFlags, fadvise, fcntl_getfl, fcntl_setfl};

        use super::File;

        /// Turns direct I/O on or off. Returns false if the file system does not support it.
        pub fn set_direct(file: &File, on: bool) -> bool {
            let change = |mut flags: OFlags| {
                flags.set(OFlags::DIRECT, on);
                fcntl_setfl(file, flags)
            };
            fcntl_getfl(file).and_then(change).is_ok()
        }

        /// Asks the system to read a file in the background. It may ignore that.
        pub fn read_ahead(file: &File) {
            let _ = fadvise(file, 0, None, Advice::WillNeed);
        }

        /// Asks the system to drop a part of a file from the page cache. It may ignore that.
        pub fn forget_cached(file: &File, offset: u64, bytes: u64) {
            let _ = fadvise(file, offset, std::num::NonZero::new(bytes), Advice::DontNeed);
        }
    }

    #[cfg(not(target_os = "linux"))]
    mod other {
        use super::File;

        pub fn set_direct(_: &File, _: bool) -> bool {
            false
        }

        pub fn read_ahead(_: &File) {}

        pub fn forget_cached(_: &File, _: u64, _: u64) {}
    }
}

/// TCP sockets.
pub mod net {
    use std::io;

    use rustix::buffer::spare_capacity;
    use rustix::net::{RecvFlags, recv};
    use tokio::io::Interest;
    pub use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};

    /// Asks the system whether bytes have arrived, which the runtime may not have noticed yet.
    pub fn has_unread_bytes(socket: &TcpStream) -> bool {
        rustix::io::ioctl_fionread(socket).is_ok_and(|count| count > 0)
    }

    /// Asks the system whether a read would find the end of the connection, which the runtime may not have noticed yet.
    pub fn is_at_end(socket: &TcpStream) -> bool {
        match recv(socket, &mut [0], RecvFlags::PEEK) {
            Ok((_, count)) => count == 0,
            Err(error) => error == rustix::io::Errno::CONNRESET,
        }
    }

    /// Reads into the spare capacity of `into`, without waiting and without waking the task later.
    ///
    /// A short read shows that the socket is empty. The runtime's own `try_read` would need a second system call for that.
    #[inline]
    pub fn try_read(socket: &mut TcpStream, into: &mut Vec<u8>) -> io::Result<usize> {
        let mut count = 0;
        let result = socket.try_io(Interest::READABLE, || {
            (count, _) = recv(&*socket, spare_capacity(into), RecvFlags::empty())?;
            let is_short = count > 0 && into.len() < into.capacity();
            if is_short { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(count) }
        });
        if count > 0 { Ok(count) } else { result }
    }

    /// Ends the connection if sent bytes are not acknowledged in time. Only Linux can do that.
    pub fn set_user_timeout(socket: &TcpStream, timeout_ms: u32) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_user_timeout(socket, timeout_ms)?;
        #[cfg(not(target_os = "linux"))]
        let _ = (socket, timeout_ms);
        Ok(())
    }
}

/// Random numbers of the system, good enough for secrets.
pub mod random {
    pub use getrandom::{Error, fill, u32, u64};
}

/// Tasks.
pub mod task {
    use tokio::runtime::{Handle, RuntimeFlavor};
    pub use tokio::task::{spawn, spawn_blocking};

    /// Hands the other tasks of this thread to a new one while `work` runs, unless the runtime has only one thread.
    pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
        let has_threads =
            Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
        if has_threads { tokio::task::block_in_place(work) } else { work() }
    }

    /// Prepares a future for a `JoinSet` or a runtime's handle, which start tasks without [`spawn`].
    pub fn adopt<F: Future>(future: F) -> F {
        future
    }
}

/// Threads.
pub mod thread {
    pub use std::thread::{Builder, JoinHandle, current};

    /// Returns the number of threads that can run at the same time.
    pub fn cores() -> usize {
        std::thread::available_parallelism().map_or(1, usize::from)
    }
}

/// Ways for threads to wait for each other. A lock is granted also after a thread has panicked while holding it.
pub mod sync {
    pub use std::sync::mpsc;
    use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
    use std::time::Duration;

    #[inline]
    pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
        lock.read().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
        lock.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// A condition variable.
    #[derive(Debug, Default)]
    pub struct Condvar(std::sync::Condvar);

    impl Condvar {
        /// Unlocks `mutex`, waits for a notification or the timeout, and locks it again. May return early.
        pub fn wait<'m, T>(
            &self,
            _mutex: &'m Mutex<T>,
            guard: MutexGuard<'m, T>,
            timeout: Option<Duration>,
        ) -> MutexGuard<'m, T> {
            match timeout {
                None => self.0.wait(guard).unwrap_or_else(PoisonError::into_inner),
                Some(timeout) => {
                    self.0.wait_timeout(guard, timeout).unwrap_or_else(PoisonError::into_inner).0
                }
            }
        }

        pub fn notify_all(&self) {
            self.0.notify_all();
        }
    }
}

/// Clocks.
#[expect(clippy::disallowed_methods, reason = "this is where clocks are read")]
pub mod time {
    pub use std::time::Instant;
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use rustix::time::{ClockId, clock_gettime};
    pub use tokio::time::Instant as TimerInstant;

    /// Returns the time of the system clock since 1970.
    pub fn unix_time() -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// Returns a time in microseconds that increases evenly, on Linux also while the machine is suspended.
    #[inline]
    pub fn uptime_us() -> u64 {
        #[cfg(target_os = "linux")]
        let time = clock_gettime(ClockId::Boottime);
        #[cfg(not(target_os = "linux"))]
        let time = clock_gettime(ClockId::Monotonic);
        time.tv_sec.cast_unsigned() * 1_000_000 + time.tv_nsec.cast_unsigned() / 1000
    }

    /// Returns the processor time that the current thread has used.
    pub fn thread_cpu_time() -> Duration {
        read(ClockId::ThreadCPUTime)
    }

    /// Converts an instant for the timers of tasks.
    #[inline]
    pub fn for_timers(instant: Instant) -> TimerInstant {
        instant.into()
    }

    #[inline]
    fn read(clock: ClockId) -> Duration {
        let time = clock_gettime(clock);
        Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
    }
}
