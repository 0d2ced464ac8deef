//! Limits how often a repeated problem is reported.

const REPORT_INTERVAL_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub struct ReportTimer {
    next_at_ms: u64,
}

impl ReportTimer {
    /// Returns true at most once per minute.
    pub fn is_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_at_ms;
        if is_due {
            self.next_at_ms = now_ms + REPORT_INTERVAL_MS;
        }
        is_due
    }
}
