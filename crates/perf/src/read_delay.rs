//! Delays after small reads. They prevent that a broker and the load generator exchange single messages,
//! which would waste CPU time.

use crate::clock::sleep_ns;

const SMALL_READ_BYTES: usize = 16 * 1024;
const LARGE_READ_BYTES: usize = 48 * 1024;
const STEP_NS: u64 = 50_000;
const WAIT_MAX_NS: u64 = 500_000;

/// Increases the delay while reads are small and reduces it when they are large.
#[derive(Clone, Copy)]
pub(crate) struct ReadDelay {
    wait_ns: u64,
    wait_max_ns: u64,
}

impl ReadDelay {
    /// For a reader whose broker waits for a reply after `window` messages. The delay must be shorter than a
    /// fast broker needs for the window. 0 disables delays; `u64::MAX` is for a broker that never waits.
    pub(crate) fn within(window: u64) -> Self {
        let longest_ns = window.saturating_mul(50).min(WAIT_MAX_NS);
        Self { wait_ns: 0, wait_max_ns: if longest_ns < STEP_NS { 0 } else { longest_ns } }
    }

    /// Records the size of a read, and waits if that is useful.
    pub(crate) fn wait_after(&mut self, read: usize) {
        if read < SMALL_READ_BYTES {
            self.wait_ns = (self.wait_ns + STEP_NS).min(self.wait_max_ns);
        } else if read > LARGE_READ_BYTES {
            self.wait_ns /= 2;
        }
        if self.wait_ns > 0 {
            sleep_ns(self.wait_ns);
        }
    }
}
