//! The log of the process.
//!
//! - `output`: writes lines without blocking
//! - `recent`: keeps the newest lines
//! - `fields`: formats and escapes values
//! - `client_lines`: limits lines that clients can cause

mod client_lines;
mod fields;
mod output;
mod recent;

use std::fmt;
use std::sync::Mutex;

use tracing::Level;

use super::events::log_lines::LogLines;
use crate::node::lock;
pub use client_lines::ClientLineLimit;
pub use fields::TextFields;
pub use output::{LogOutput, OutputLine};
pub use recent::RecentLine;

type SetFilter = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// A log filter that can be changed at runtime.
pub struct LogFilter {
    text: Mutex<String>,
    set: SetFilter,
}

impl LogFilter {
    /// Creates a filter with its current text and a function that applies a new one.
    pub fn new(text: &str, set: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static) -> Self {
        Self { text: Mutex::new(text.to_owned()), set: Box::new(set) }
    }

    /// Returns the current filter in the syntax of `tracing`.
    #[must_use]
    pub fn text(&self) -> String {
        lock(&self.text).clone()
    }

    /// Applies a new filter.
    ///
    /// # Errors
    /// If the filter is invalid. The current one stays active.
    pub fn set(&self, text: &str) -> Result<(), String> {
        let mut current = lock(&self.text);
        (self.set)(text)?;
        text.clone_into(&mut current);
        Ok(())
    }
}

impl fmt::Debug for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LogFilter").field(&self.text()).finish()
    }
}

/// The log of a process that runs a node.
#[derive(Debug)]
pub struct Logging {
    /// Filter for the log output.
    pub filter: LogFilter,
    /// Filter for lines that are published to the log exchange.
    pub exchange: LogFilter,
    /// Lines that wait to be published.
    pub lines: LogLines,
    /// Lines that wait to be written.
    pub output: LogOutput,
}

/// Returns RabbitMQ's name for a level.
pub(super) fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "info",
        _ => "debug",
    }
}
