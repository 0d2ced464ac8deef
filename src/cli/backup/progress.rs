//! A progress bar on standard error, if that is a terminal. Logs and pipes get nothing of it.

use std::time::{Duration, Instant};

use crate::cli::output::print_warning;
use crate::cli::terminal::{redraw_line, stderr_width};

const DRAW_INTERVAL: Duration = Duration::from_millis(100);
const BAR_WIDTH: u64 = 20;

pub(super) struct ProgressBar {
    /// `None` without a terminal.
    width: Option<usize>,
    action: &'static str,
    /// In any unit; `None` if it is not known.
    total: Option<u64>,
    started: Instant,
    drawn: Option<Instant>,
}

impl ProgressBar {
    /// Calls `total` only if the bar is shown.
    pub(super) fn new(action: &'static str, total: impl FnOnce() -> Option<u64>) -> Self {
        let width = stderr_width();
        Self { width, action, total: width.and_then(|_| total()), started: Instant::now(), drawn: None }
    }

    /// `done` has the unit of the total. `name` is that of the present queue.
    pub(super) fn show(&mut self, done: u64, bytes: u64, name: &str) {
        let is_due = self.drawn.is_none_or(|drawn| drawn.elapsed() >= DRAW_INTERVAL);
        let Some(width) = self.width.filter(|_| is_due) else { return };
        self.drawn = Some(Instant::now());
        let elapsed_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX).max(1);
        let mut line = self.action.to_owned();
        // The total of a backup is an estimate.
        let total = self.total.map(|total| total.max(done).max(1));
        if let Some(total) = total {
            let bar: String =
                (0..BAR_WIDTH).map(|cell| if cell < done * BAR_WIDTH / total { '#' } else { '-' }).collect();
            line += &format!(" [{bar}] {:3}%", done * 100 / total);
        }
        line += &format!("  {} MB  {} MB/s", bytes / 1_000_000, bytes / elapsed_ms / 1000);
        if let Some(left_ms) =
            total.and_then(|total| elapsed_ms.saturating_mul(total - done).checked_div(done))
        {
            line += &format!("  {}:{:02} left", left_ms / 60_000, left_ms / 1000 % 60);
        }
        redraw_line(&format!("{line}  {name}"), width);
    }

    /// Writes a warning where the bar is. The bar returns below it.
    pub(super) fn warn(&mut self, line: &str) {
        self.clear();
        print_warning(line);
    }

    fn clear(&mut self) {
        if self.drawn.take().is_some() {
            redraw_line("", 0);
        }
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        self.clear();
    }
}
