//! Measures CPU time and memory of a broker from /proc.

use std::fs;

/// A kernel tick for user space; all current Linux systems use 100 per second.
const TICK_NS: u64 = 10_000_000;
const PAGE: u64 = 4096;

/// The processes of a broker, one for each node.
#[derive(Clone)]
pub(crate) struct Meter {
    pids: Vec<u32>,
}

/// A measurement: total CPU time and current memory.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) cpu_ns: u64,
    pub(crate) rss: u64,
}

impl Meter {
    pub(crate) fn of(pids: &[u32]) -> Self {
        Self { pids: pids.to_vec() }
    }

    /// Returns the sum over all processes, or `None` if there is no process or one cannot be read.
    pub(crate) fn read(&self) -> Option<Usage> {
        let (first, others) = self.pids.split_first()?;
        others.iter().try_fold(process(*first)?, |sum, pid| {
            process(*pid).map(|one| Usage { cpu_ns: sum.cpu_ns + one.cpu_ns, rss: sum.rss + one.rss })
        })
    }
}

fn process(pid: u32) -> Option<Usage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name in parentheses may contain any character, so fields are counted after it.
    let fields: Vec<u64> =
        stat.rsplit_once(')')?.1.split_whitespace().map(|field| field.parse().unwrap_or(0)).collect();
    let ticks = fields.get(11)? + fields.get(12)?;
    Some(Usage { cpu_ns: ticks * TICK_NS, rss: fields.get(21)? * PAGE })
}

/// Returns the CPU time in microseconds per object since `before`.
pub(crate) fn cpu_us_each(before: Option<Usage>, after: Option<Usage>, count: u64) -> Option<f64> {
    let cpu_ns = after?.cpu_ns.saturating_sub(before?.cpu_ns);
    (count > 0).then(|| cpu_ns as f64 / 1e3 / count as f64)
}

/// Returns the additional memory in bytes per object since `before`; negative if memory was released.
pub(crate) fn rss_each(before: Option<Usage>, after: Option<Usage>, count: u64) -> Option<f64> {
    let growth = after?.rss as f64 - before?.rss as f64;
    (count > 0).then(|| growth / count as f64)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_existing_processes_have_measurements() {
        assert!(process(std::process::id()).unwrap().rss > 100_000);
        assert!(process(u32::MAX).is_none());
    }
}
