//! The log of the process.
//!
//! - `output`: writes lines without blocking
//! - `recent`: keeps the newest lines
//! - `fields`: formats and escapes values
//! - `log_lines`, `log_exchange`: publish lines as messages (RabbitMQ: Logging to Exchange)
//! - `client_lines`: limits lines that clients can cause

mod client_lines;
mod fields;
pub(crate) mod log_exchange;
pub(crate) mod log_lines;
mod output;
mod recent;

use std::fmt;
use std::sync::Mutex;

use tracing::Level;

pub use client_lines::ClientLineLimit;
pub use fields::TextFields;
use log_lines::LogLines;
pub use output::{LogOutput, OutputLine};
pub use recent::RecentLine;
use warren_platform::sync::lock;

type CheckFilter = fn(&str) -> Result<(), String>;
type SetFilter = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// A log filter that can be changed at runtime.
pub struct LogFilter {
    text: Mutex<String>,
    check: CheckFilter,
    set: SetFilter,
}

impl LogFilter {
    /// Creates a filter with its current text and functions that check and apply a new one.
    pub fn new(
        text: &str,
        check: CheckFilter,
        set: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { text: Mutex::new(text.to_owned()), check, set: Box::new(set) }
    }

    /// Returns the current filter in the syntax of `tracing`.
    #[must_use]
    pub fn text(&self) -> String {
        lock(&self.text).clone()
    }

    fn set(&self, text: &str) -> Result<(), String> {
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

impl Logging {
    /// Changes the given filters.
    ///
    /// # Errors
    /// If one of them is invalid. Then neither changes.
    pub fn set_filters(&self, filter: Option<&str>, exchange: Option<&str>) -> Result<(), String> {
        filter.map_or(Ok(()), self.filter.check)?;
        exchange.map_or(Ok(()), self.exchange.check)?;
        filter.map_or(Ok(()), |text| self.filter.set(text))?;
        exchange.map_or(Ok(()), |text| self.exchange.set(text))
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_filter_is_applied_if_one_is_invalid() {
        let check: CheckFilter = |text| if text == "debug" { Ok(()) } else { Err(text.to_owned()) };
        let filter = || LogFilter::new("warn", check, |text| panic!("'{text}' was applied"));
        let output = LogOutput::start(std::io::sink(), false).unwrap();
        let logging = Logging { filter: filter(), exchange: filter(), lines: LogLines::new(false), output };
        assert_eq!(logging.set_filters(Some("debug"), Some("verbose")), Err("verbose".to_owned()));
        assert_eq!(logging.set_filters(Some("verbose"), Some("debug")), Err("verbose".to_owned()));
    }
}
