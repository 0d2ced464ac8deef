//! Writes log lines on a separate thread. A reader that has stopped, such as a paused terminal, must not
//! block the broker: if too many lines wait, further ones are dropped.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use tracing_subscriber::fmt::MakeWriter;
use warren_broker::printable::escape_json;
use warren_platform::sync::lock;

use super::level_name;
use super::recent::{RecentLine, RecentLines};

/// Maximum size of lines that wait to be written.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// The log output of this process. Clones write to the same output.
#[derive(Clone, Debug)]
pub struct LogOutput(Arc<OutputQueue>);

#[derive(Debug, Default)]
struct OutputQueue {
    is_json: bool,
    state: Mutex<OutputState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct OutputState {
    lines: Vec<u8>,
    dropped_lines: u64,
    recent: RecentLines,
    /// Modules whose lines are skipped because there were too many of them.
    skipped_modules: Vec<String>,
    is_writing: bool,
}

impl LogOutput {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    pub fn start(to: impl Write + Send + 'static, is_json: bool) -> io::Result<Self> {
        let output = Self(Arc::new(OutputQueue { is_json, ..OutputQueue::default() }));
        let queue = Arc::clone(&output.0);
        thread::Builder::new().name("log".to_owned()).spawn(move || queue.run(to))?;
        Ok(output)
    }

    /// Waits until all lines are written. Returns false if the timeout expires first.
    #[must_use]
    pub fn flush(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut OutputState| state.is_writing || !state.lines.is_empty();
        let waited = self.0.changed.wait_timeout_while(self.0.lock(), timeout, is_busy);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Returns the newest lines whose ID is above this one, the oldest first.
    #[must_use]
    pub fn lines_after(&self, id: u64) -> Vec<RecentLine> {
        self.0.lock().recent.after(id)
    }

    /// Reports that further lines of this module are skipped.
    pub(super) fn report_skipped(&self, module: String) {
        self.0.lock().skipped_modules.push(module);
        self.0.changed.notify_all();
    }
}

impl OutputQueue {
    fn run(&self, mut to: impl Write) {
        loop {
            let is_idle =
                |state: &mut OutputState| state.lines.is_empty() && state.skipped_modules.is_empty();
            let state = self.changed.wait_while(self.lock(), is_idle);
            let mut state = state.unwrap_or_else(PoisonError::into_inner);
            let lines = std::mem::take(&mut state.lines);
            state.is_writing = true;
            drop(state);
            // There is no place to report an error of the log itself.
            let _ = to.write_all(&lines).and_then(|()| to.flush());
            let mut state = self.lock();
            state.is_writing = false;
            let dropped_lines = std::mem::take(&mut state.dropped_lines);
            let skipped_modules = std::mem::take(&mut state.skipped_modules);
            drop(state);
            self.changed.notify_all();
            if dropped_lines > 0 {
                tracing::warn!(
                    dropped_lines,
                    "log lines were dropped, because the log output was not read fast enough"
                );
            }
            for module in skipped_modules {
                tracing::warn!(
                    module,
                    "too many log lines about clients: further lines of the same kind are suppressed for \
                     up to a minute (logging.client_lines_per_minute)"
                );
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, OutputState> {
        lock(&self.state)
    }
}

/// Writer for one log line. Expects the whole line in a single write.
#[derive(Debug)]
pub struct OutputLine<'a> {
    queue: &'a OutputQueue,
    level: &'static str,
}

impl Write for OutputLine<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let text = if self.queue.is_json { escape_json(&text) } else { text };
        let mut state = self.queue.lock();
        state.recent.push(self.level, &text);
        if state.lines.len() + text.len() > WAITING_BYTES_MAX {
            state.dropped_lines += 1;
        } else {
            state.lines.extend_from_slice(text.as_bytes());
            self.queue.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogOutput {
    type Writer = OutputLine<'a>;

    fn make_writer(&'a self) -> OutputLine<'a> {
        OutputLine { queue: &self.0, level: "info" }
    }

    fn make_writer_for(&'a self, metadata: &tracing::Metadata<'_>) -> OutputLine<'a> {
        OutputLine { queue: &self.0, level: level_name(*metadata.level()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// Blocks each write until the test allows it.
    struct BlockedOutput(Receiver<()>, Sender<Vec<u8>>);

    impl Write for BlockedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.recv().map_err(io::Error::other)?;
            self.1.send(bytes.to_vec()).map_err(io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_blocked_output_drops_lines_without_blocking() {
        let ((allow, allowed), (sender, written)) = (channel(), channel());
        let output = LogOutput::start(BlockedOutput(allowed, sender), false).unwrap();
        let write = |line: &[u8]| output.make_writer().write_all(line).unwrap();
        write(b"first\n");
        assert!(!output.flush(Duration::from_millis(1)));
        while !output.0.lock().lines.is_empty() {
            thread::yield_now();
        }
        let line = [b'x'; 1000];
        (0..2000).for_each(|_| write(&line));
        assert_eq!(output.0.lock().dropped_lines, 2000 - (WAITING_BYTES_MAX / line.len()) as u64);
        (0..2).for_each(|_| allow.send(()).unwrap());
        assert!(output.flush(Duration::from_secs(20)));
        assert_eq!(written.recv().unwrap(), b"first\n");
        assert_eq!(written.recv().unwrap().len(), WAITING_BYTES_MAX / line.len() * line.len());
    }
}
