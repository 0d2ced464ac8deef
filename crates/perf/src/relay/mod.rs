//! A relay that speaks AMQP but stores nothing. It shows the upper limit that network, kernel and load
//! generator allow.
//!
//! `topology` contains queues and bindings, `session` handles one connection in its own thread, `forward`
//! converts publishes to deliveries. There is no memory limit, prefetch or acknowledgement: messages without
//! a consumer are dropped, and a slow consumer blocks its publishers. Use it only with trusted clients such
//! as this package.

mod forward;
mod session;
mod topology;

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use clap::Args;

use crate::uri::Uri;
use topology::Topology;

/// Injected errors, used to test the message checks. 0 disables an error.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Drop every N-th message
    #[arg(long, value_name = "N", default_value_t = 0, hide = true)]
    pub drop_every: u64,
    /// Deliver every N-th message twice
    #[arg(long, value_name = "N", default_value_t = 0, hide = true)]
    pub duplicate_every: u64,
    /// Deliver every N-th message after the next one
    #[arg(long, value_name = "N", default_value_t = 0, hide = true)]
    pub swap_every: u64,
}

/// A running relay. It stops when the last clone is dropped.
#[derive(Clone)]
pub struct Relay(Arc<Handle>);

struct Handle {
    shared: Arc<Shared>,
    address: SocketAddr,
}

/// State shared by all threads.
#[derive(Default)]
struct Shared {
    faults: Faults,
    is_stopping: AtomicBool,
    topology: Topology,
    sockets: Mutex<Vec<TcpStream>>,
    threads: Mutex<Vec<ThreadTime>>,
}

/// CPU time of a thread: the file to read while it runs, and the final value.
struct ThreadTime {
    path: String,
    ended_ns: Option<u64>,
}

impl Relay {
    /// Starts a relay on a local port; 0 selects a free one.
    ///
    /// # Errors
    /// If the port is in use or no thread can be started.
    pub fn start(port: u16, faults: Faults) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared { faults, ..Shared::default() });
        let thread_shared = Arc::clone(&shared);
        thread::Builder::new().name("relay".to_owned()).spawn(move || accept(&listener, &thread_shared))?;
        Ok(Self(Arc::new(Handle { shared, address })))
    }

    /// Returns the port of the listener.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.0.address.port()
    }

    pub(crate) fn uri(&self) -> Uri {
        Uri::local(self.port())
    }

    /// Returns the CPU time of all threads in nanoseconds; 0 without /proc.
    pub(crate) fn cpu_ns(&self) -> u64 {
        let threads = lock(&self.0.shared.threads);
        threads.iter().map(|thread| thread.ended_ns.unwrap_or_else(|| read_ns(&thread.path))).sum()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Relaxed);
        for socket in lock(&self.shared.sockets).drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        // Wakes up the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    for socket in listener.incoming() {
        if shared.is_stopping.load(Relaxed) {
            return;
        }
        let Ok(socket) = socket else { continue };
        if let Ok(copy) = socket.try_clone() {
            lock(&shared.sockets).push(copy);
        }
        let shared = Arc::clone(shared);
        let _ = thread::Builder::new().stack_size(256 * 1024).spawn(move || serve_timed(&shared, socket));
    }
}

/// Serves a connection and records the CPU time of its thread.
fn serve_timed(shared: &Shared, socket: TcpStream) {
    let thread = std::fs::read_link("/proc/thread-self").unwrap_or_default();
    let path = format!("/proc/{}/schedstat", thread.display());
    let index = {
        let mut threads = lock(&shared.threads);
        threads.push(ThreadTime { path: path.clone(), ended_ns: None });
        threads.len() - 1
    };
    let peer = socket.peer_addr();
    // Errors of a connection are ignored: clients may disconnect at any time.
    let _ = session::serve(shared, socket);
    lock(&shared.sockets).retain(|socket| socket.peer_addr().ok() != peer.as_ref().ok().copied());
    if let Some(thread) = lock(&shared.threads).get_mut(index) {
        thread.ended_ns = Some(read_ns(&path));
    }
}

fn read_ns(path: &str) -> u64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().next().and_then(|ns| ns.parse().ok()).unwrap_or(0)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
