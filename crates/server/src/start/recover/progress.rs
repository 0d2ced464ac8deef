//! Logs how far a long recovery has come, so that an operator can tell it from one that hangs.

/// A line is written after about a second of work: this many log records, bytes of the log, or queues.
const RECORDS_PER_LINE: u64 = 500_000;
const BYTES_PER_LINE: u64 = 128 << 20;
const QUEUES_PER_LINE: u64 = 50_000;

#[derive(Default)]
pub(super) struct Progress {
    records: u64,
    bytes: u64,
    queues: u64,
}

impl Progress {
    pub(super) fn record_read(&mut self, bytes: usize) {
        let lines_before = self.bytes / BYTES_PER_LINE;
        (self.records, self.bytes) = (self.records + 1, self.bytes + bytes as u64);
        if self.records.is_multiple_of(RECORDS_PER_LINE) || self.bytes / BYTES_PER_LINE > lines_before {
            tracing::info!(records = self.records, bytes = self.bytes, "recovery: replaying the log");
        }
    }

    pub(super) fn queue_loaded(&mut self) {
        self.queues += 1;
        if self.queues.is_multiple_of(QUEUES_PER_LINE) {
            tracing::info!(queues = self.queues, "recovery: loading queues");
        }
    }
}
