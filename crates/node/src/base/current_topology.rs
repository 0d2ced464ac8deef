//! Hands out the topology so that no work on it delays other tasks.
//!
//! ```text
//! readers        --> snapshot() --> version 7        may keep it as long as they need
//! metadata task  --> draft()    --> changes it --> publish() --> version 8
//! ```
//!
//! Clients choose how many objects a vhost has, and so how long it takes to search, list or delete them. If that
//! happened under a lock, the next declaration would wait for the lock, and all publishers of all vhosts behind it. So
//! the lock here protects only a pointer, and no guard leaves this file.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

use warren_broker::topology::Topology;
use warren_platform::sync::{read, write};
use warren_platform::task;

use crate::base::signal::Signal;

#[derive(Debug)]
pub struct CurrentTopology {
    latest: RwLock<Arc<Topology>>,
    /// Copies of [`Topology::version`] and [`Topology::has_been_large`], which can be read without the lock.
    version: AtomicU64,
    has_been_large: AtomicBool,
    changed: Signal,
}

impl CurrentTopology {
    pub fn new(topology: Topology) -> Self {
        Self {
            version: AtomicU64::new(topology.version()),
            has_been_large: AtomicBool::new(topology.has_been_large()),
            changed: Signal::default(),
            latest: RwLock::new(Arc::new(topology)),
        }
    }

    pub fn snapshot(&self) -> Arc<Topology> {
        Arc::clone(&read(&self.latest))
    }

    /// Waits for a topology that fulfils a condition.
    pub async fn until(&self, condition: impl Fn(&Topology) -> bool) {
        self.changed.until(|| condition(&self.snapshot())).await;
    }

    /// Returns a future for the first change after this call, also for one that leaves the version as it is.
    pub fn next_change(&self) -> impl Future<Output = ()> {
        let seen = Arc::downgrade(&self.snapshot());
        self.until(move |topology| !std::ptr::eq(topology, seen.as_ptr()))
    }

    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub fn has_been_large(&self) -> bool {
        self.has_been_large.load(Ordering::Relaxed)
    }

    /// Returns a copy to change. No reader sees the changes unless it is published.
    pub fn draft(&self) -> Topology {
        Topology::clone(&self.snapshot())
    }

    /// Replaces the topology. Only the metadata task may call this.
    ///
    /// `announce` tells shards and groups about new queues, and must do nothing but push to their mailboxes. It runs
    /// while no snapshot can be taken, because either order would be wrong. A client that saw a new queue first could send
    /// a message to a shard that does not know the queue, and the message would be lost. A shard that learned of the queue
    /// first could look it up in vain, and conclude that it was deleted.
    pub fn publish(&self, topology: Arc<Topology>, announce: impl FnOnce()) {
        self.has_been_large.store(topology.has_been_large(), Ordering::Relaxed);
        let mut latest = write(&self.latest);
        announce();
        self.version.store(topology.version(), Ordering::Release);
        let previous = std::mem::replace(&mut *latest, topology);
        drop(latest);
        self.changed.raise();
        // Freeing the objects of a deleted vhost can take seconds.
        drop(previous);
    }

    /// Runs a task that works on many objects without an `await`. Once a vhost is large, the task first hands the other
    /// tasks of its thread to a new one. They would wait for it otherwise, and so might all sockets.
    pub async fn run_aside<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| match self.has_been_large() {
            true => task::block_in_place(|| work.as_mut().poll(cx)),
            false => work.as_mut().poll(cx),
        })
        .await
    }
}
