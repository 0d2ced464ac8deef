//! State shared by the threads of a run; starts the threads and collects their results.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;

use crate::Result;
use crate::clock::now_ns;
use crate::control::Control;
use crate::load::consumer::{Consumer, Received};
use crate::load::producer::{Producer, Sent};

const READY_TIMEOUT_NS: u64 = 30_000_000_000;

/// State shared by the threads of a run. Counters are updated once per read or write.
pub(crate) struct SharedRun {
    pub(crate) control: Control,
    /// Sent messages per producer.
    pub(crate) sent: Vec<AtomicU64>,
    /// Received messages per consumer.
    pub(crate) received: Vec<AtomicU64>,
    /// Number of consumers that the broker has confirmed.
    pub(crate) ready: AtomicU64,
    pub(crate) producers_done: AtomicU64,
    /// Latencies are recorded for messages that are due in this period.
    pub(crate) measured_from_ns: AtomicU64,
    pub(crate) measured_until_ns: AtomicU64,
}

/// The results of all threads.
pub(crate) struct RunResults<T> {
    pub(crate) sent: Vec<Sent>,
    pub(crate) received: Vec<Received>,
    /// The result of the measuring closure.
    pub(crate) measured: T,
}

impl SharedRun {
    pub(crate) fn new(timeout_ns: u64, producers: usize, consumers: usize) -> Self {
        let counters = |count| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self {
            control: Control::new(timeout_ns),
            sent: counters(producers),
            received: counters(consumers),
            ready: AtomicU64::new(0),
            producers_done: AtomicU64::new(0),
            measured_from_ns: AtomicU64::new(u64::MAX),
            measured_until_ns: AtomicU64::new(u64::MAX),
        }
    }

    pub(crate) fn sent(&self) -> u64 {
        self.sent.iter().map(|count| count.load(Relaxed)).sum()
    }

    pub(crate) fn received(&self) -> u64 {
        self.received.iter().map(|count| count.load(Relaxed)).sum()
    }

    pub(crate) fn are_producers_done(&self) -> bool {
        self.producers_done.load(Relaxed) == self.sent.len() as u64
    }

    pub(crate) fn wait_for_producers(&self) -> Result<()> {
        self.control.wait(u64::MAX, || self.are_producers_done())
    }

    /// Waits until `expected` messages were received, or none for `idle_timeout_ns`. Returns the time of the
    /// last one.
    pub(crate) fn wait_for_deliveries(&self, expected: u64, idle_timeout_ns: u64) -> Result<u64> {
        let (mut last, mut last_ns) = (0, now_ns());
        self.control.wait(u64::MAX, || {
            let received = self.received();
            if received != last {
                (last, last_ns) = (received, now_ns());
            }
            received >= expected || now_ns() - last_ns > idle_timeout_ns
        })?;
        Ok(last_ns)
    }

    /// Runs consumers, then producers, and the closure that measures them and stops them.
    pub(crate) fn run<T>(
        &self,
        consumers: Vec<Consumer>,
        producers: Vec<Producer>,
        measure: impl FnOnce(&Self) -> Result<T>,
    ) -> Result<RunResults<T>> {
        let channel_count: u64 = consumers.iter().map(Consumer::channel_count).sum();
        thread::scope(|scope| {
            let consumers: Vec<_> = consumers
                .into_iter()
                .map(|consumer| scope.spawn(move || self.guard(consumer.run(self))))
                .collect();
            let ready = self.wait_until_ready(channel_count);
            let producers: Vec<_> = producers
                .into_iter()
                .take(if ready.is_ok() { usize::MAX } else { 0 })
                .map(|producer| scope.spawn(move || self.guard(producer.run(self))))
                .collect();
            let measured = self.guard(ready.and_then(|()| measure(self)));
            let sent = join_all(producers);
            let received = join_all(consumers);
            // The error of a thread is more precise than that of the measuring closure, which only noticed
            // missing messages.
            Ok(RunResults { sent: sent?, received: received?, measured: measured? })
        })
    }

    fn wait_until_ready(&self, channel_count: u64) -> Result<()> {
        let is_ready = || self.ready.load(Relaxed) == channel_count;
        self.control.wait(now_ns() + READY_TIMEOUT_NS, is_ready)?;
        if is_ready() { Ok(()) } else { Err("not all consumers were confirmed by the broker".to_owned()) }
    }

    /// Stops the whole run after an error.
    fn guard<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|_| self.control.fail())
    }
}

pub(crate) fn join_all<T>(threads: Vec<thread::ScopedJoinHandle<'_, Result<T>>>) -> Result<Vec<T>> {
    let panicked = |_| Err("a thread of the load generator panicked".to_owned());
    threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).collect()
}
