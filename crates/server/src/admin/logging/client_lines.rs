//! Limits log lines that clients can cause, so that strangers cannot fill the disk with refused logins. These
//! are all lines with one of [`CLIENT_FIELDS`].

use std::collections::HashMap;
use std::sync::Mutex;

use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};
use warren_node::base::clock::Clock;
use warren_platform::sync::lock;

use super::output::LogOutput;

const WINDOW_MS: u64 = 60_000;
/// Fields of lines that clients can cause: the client's address, the queue whose dead letter was dropped, or a
/// transaction in doubt.
const CLIENT_FIELDS: [&str; 3] = ["peer", "source_queue", "transaction"];

/// Filter that accepts a number of lines per minute from each place in the code. Other lines, and lines for
/// debugging, are not limited.
#[derive(Debug)]
pub struct ClientLineLimit {
    lines_max: u64,
    clock: Clock,
    /// Informed about skipped lines.
    output: Option<LogOutput>,
    windows: Mutex<HashMap<Identifier, LineWindow>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct LineWindow {
    ends_ms: u64,
    lines: u64,
}

impl LineWindow {
    /// Counts a line. Returns the number of lines in the current minute.
    fn count(&mut self, now_ms: u64) -> u64 {
        if self.ends_ms <= now_ms {
            *self = Self { ends_ms: now_ms + WINDOW_MS, lines: 0 };
        }
        self.lines += 1;
        self.lines
    }
}

impl ClientLineLimit {
    /// Creates a filter; `lines_max` of 0 means no limit.
    #[must_use]
    pub fn new(lines_max: u64, output: Option<LogOutput>) -> Self {
        Self { lines_max, clock: Clock::start(), output, windows: Mutex::default() }
    }

    fn accepts(&self, metadata: &Metadata<'_>, now_ms: u64) -> bool {
        let mut windows = lock(&self.windows);
        let lines = windows.entry(metadata.callsite()).or_default().count(now_ms);
        drop(windows);
        if lines == self.lines_max + 1
            && let Some(output) = &self.output
        {
            output.report_skipped(metadata.target().to_owned());
        }
        lines <= self.lines_max
    }

    fn is_limited(&self, metadata: &Metadata<'_>) -> bool {
        let is_caused_by_client = || CLIENT_FIELDS.iter().any(|name| metadata.fields().field(name).is_some());
        self.lines_max > 0 && *metadata.level() <= Level::INFO && is_caused_by_client()
    }
}

impl<S> Filter<S> for ClientLineLimit {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        !self.is_limited(metadata) || self.accepts(metadata, self.clock.now_ms())
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.is_limited(metadata) { Interest::sometimes() } else { Interest::always() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing::Event;
    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Records the number of fields and the level of each event.
    #[derive(Clone, Default)]
    struct Recorder(Arc<Mutex<Vec<(Level, usize)>>>);

    impl<S: tracing::Subscriber> Layer<S> for Recorder {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let metadata = event.metadata();
            self.0.lock().unwrap().push((*metadata.level(), metadata.fields().len()));
        }
    }

    #[test]
    fn lines_about_clients_are_limited_separately() {
        let recorder = Recorder::default();
        let limited = recorder.clone().with_filter(ClientLineLimit::new(3, None));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(limited), || {
            for number in 0..10 {
                tracing::warn!(peer = number, "login refused");
                tracing::info!(peer = number, "connection closed");
                tracing::debug!(peer = number, "details");
                tracing::info!("object changed");
            }
        });
        let events = recorder.0.lock().unwrap().clone();
        let count = |level, fields| events.iter().filter(|event| **event == (level, fields)).count();
        assert_eq!((count(Level::WARN, 2), count(Level::INFO, 2)), (3, 3));
        assert_eq!((count(Level::DEBUG, 2), count(Level::INFO, 1)), (10, 10));
    }

    #[test]
    fn counting_begins_again_after_a_minute() {
        let mut window = LineWindow::default();
        let times = [5, 6, 4 + WINDOW_MS, 5 + WINDOW_MS];
        assert_eq!(times.map(|now_ms| window.count(now_ms)), [1, 2, 3, 1]);
    }
}
