//! Stops the threads of a run: normally, after an error, at the time limit, or after Ctrl-C.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use crate::Result;
use crate::clock::{now_ns, sleep_ns};

const POLL_INTERVAL_NS: u64 = 10_000_000;

static INTERRUPTED: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Stops a run in order after SIGINT or SIGTERM; a second signal ends the process immediately.
pub(crate) fn watch_signals() {
    INTERRUPTED.get_or_init(|| {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
            let _ = signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(&flag));
            let _ = signal_hook::flag::register(signal, Arc::clone(&flag));
        }
        flag
    });
}

/// Returns whether a signal was received.
pub(crate) fn interrupted() -> bool {
    INTERRUPTED.get().is_some_and(|flag| flag.load(Relaxed))
}

/// Stop flags shared by the threads of a run.
#[derive(Default)]
pub(crate) struct Control {
    enough_sent: AtomicBool,
    enough_received: AtomicBool,
    failed: AtomicBool,
    deadline_ns: u64,
    timeout_ns: u64,
}

impl Control {
    pub(crate) fn new(timeout_ns: u64) -> Self {
        Self { deadline_ns: now_ns().saturating_add(timeout_ns), timeout_ns, ..Self::default() }
    }

    pub(crate) fn stop_producers(&self) {
        self.enough_sent.store(true, Relaxed);
    }

    pub(crate) fn stop_consumers(&self) {
        self.enough_received.store(true, Relaxed);
    }

    /// Stops all threads because one has failed.
    pub(crate) fn fail(&self) {
        self.failed.store(true, Relaxed);
    }

    pub(crate) fn producers_stop(&self) -> bool {
        self.enough_sent.load(Relaxed) || self.failed.load(Relaxed)
    }

    pub(crate) fn consumers_stop(&self) -> bool {
        self.enough_received.load(Relaxed) || self.is_over()
    }

    /// Returns whether the run was aborted by an error, a signal or the time limit.
    pub(crate) fn is_over(&self) -> bool {
        self.failed.load(Relaxed) || interrupted() || now_ns() > self.deadline_ns
    }

    /// Waits until `done` returns true or until `until_ns`. Fails if the run is aborted first.
    pub(crate) fn wait(&self, until_ns: u64, mut done: impl FnMut() -> bool) -> Result<()> {
        while !done() {
            self.check()?;
            let now = now_ns();
            if now >= until_ns || self.failed.load(Relaxed) {
                break;
            }
            sleep_ns(POLL_INTERVAL_NS.min(until_ns - now));
        }
        self.check()
    }

    /// Fails after a signal or the time limit.
    pub(crate) fn check(&self) -> Result<()> {
        if interrupted() {
            return Err("interrupted".to_owned());
        }
        if now_ns() > self.deadline_ns {
            let seconds = self.timeout_ns / 1_000_000_000;
            return Err(format!("the run took longer than --timeout {seconds}"));
        }
        Ok(())
    }
}
