//! Publishes log lines to the exchange `amq.rabbitmq.log` (RabbitMQ: Logging to Exchange), with the level as
//! routing key.
//!
//! Logging never blocks: lines are put into a mailbox, or dropped if it is full, and a task publishes them.
//! Lines logged while publishing are not published, because that could lead to an endless loop.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;
use warren_broker::topology::LOG_EXCHANGE;
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::events::Events;
use warren_node::base::events::emit::text;
use warren_node::base::mailbox::Mailbox;
use warren_protocol::properties::Properties;
use warren_protocol::table;

use crate::admin::logging::level_name;

/// Maximum size of lines that wait to be published.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// Estimated memory per line in addition to its text.
const LINE_OVERHEAD_BYTES: usize = 64;

thread_local! {
    static IS_PUBLISHING: Cell<bool> = const { Cell::new(false) };
}

/// Log lines that wait to be published, and the writer for a `tracing` layer. Clones share the lines.
#[derive(Clone, Debug)]
pub struct LogLines {
    queued: Arc<Mailbox<LogLine>>,
    dropped: Arc<AtomicU64>,
    content_type: &'static str,
}

#[derive(Debug)]
struct LogLine {
    routing_key: &'static str,
    text: Vec<u8>,
}

impl LogLines {
    /// Creates an empty queue. `is_json` selects the content type.
    #[must_use]
    pub fn new(is_json: bool) -> Self {
        Self {
            queued: Arc::new(Mailbox::new(QUEUED_BYTES_MAX)),
            dropped: Arc::default(),
            content_type: if is_json { "application/json" } else { "text/plain" },
        }
    }

    /// Waits until there are lines to publish.
    pub(crate) async fn filled(&self) {
        self.queued.wait_until_filled().await;
    }

    /// Publishes all waiting lines. Returns how many lines have been dropped since the last call.
    pub(crate) fn publish(&self, config: &Config, clock: &Clock, events: &Events) -> u64 {
        let mut lines = Vec::new();
        self.queued.take(&mut lines);
        let lost = without_republishing(|| {
            lines.iter().filter(|line| !self.publish_one(config, clock, events, line)).count()
        });
        self.dropped.swap(0, Ordering::Relaxed) + lost as u64
    }

    fn publish_one(&self, config: &Config, clock: &Clock, events: &Events, line: &LogLine) -> bool {
        let mut headers = Vec::new();
        table::put_field(&mut headers, b"node", &text(&config.node.name));
        let properties = Properties {
            content_type: Some(self.content_type.as_bytes()),
            headers: Some(&headers),
            timestamp: Some(clock.now_unix_ms() / 1000),
            ..Properties::default()
        };
        events.publish_internal(LOG_EXCHANGE, line.routing_key, &properties, &line.text)
    }

    fn push(&self, routing_key: &'static str, text: &[u8]) {
        if IS_PUBLISHING.get() {
            return;
        }
        if !self.queued.has_capacity() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let text = text.trim_ascii_end().to_vec();
        let bytes = text.len() + LINE_OVERHEAD_BYTES;
        self.queued.push_counted(LogLine { routing_key, text }, bytes);
    }
}

/// Runs `work`. Lines that it logs are not published.
pub(crate) fn without_republishing<T>(work: impl FnOnce() -> T) -> T {
    IS_PUBLISHING.set(true);
    let result = work();
    IS_PUBLISHING.set(false);
    result
}

impl<'a> MakeWriter<'a> for LogLines {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter { lines: self, key: "info" }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter<'a> {
        LineWriter { lines: self, key: level_name(*metadata.level()) }
    }
}

/// Writer for one log line. Expects the whole line in a single write.
#[derive(Debug)]
pub struct LineWriter<'a> {
    lines: &'a LogLines,
    key: &'static str,
}

impl io::Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.lines.push(self.key, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::FieldTable;
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::{Command, Destination, EVENT_VHOST, Topology};
    use warren_config::Config;
    use warren_node::base::clock::Clock;
    use warren_node::base::inputs::ShardInput;
    use warren_node::base::requests::QueueRequest;
    use warren_node::base::shared::Shared;

    use super::*;

    /// Returns a node with a queue that receives all log lines.
    fn node_with_log_queue() -> Shared {
        let vhost = || EVENT_VHOST.to_owned();
        let queue = Command::declare_queue(EVENT_VHOST, "q", false);
        let binding = Command::Bind {
            vhost: vhost(),
            source: LOG_EXCHANGE.to_owned(),
            destination: Destination::Queue("q".to_owned()),
            routing_key: "#".to_owned(),
            arguments: FieldTable::default(),
            owner: 1,
        };
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        for command in [Command::CreateVhost { name: vhost() }, queue, binding] {
            topology.apply(command).unwrap();
        }
        Shared::single_node(Config::load(None).unwrap(), Clock::start(), topology, 1)
    }

    #[test]
    fn a_full_queue_loses_lines_without_blocking() {
        let (shared, lines) = (node_with_log_queue(), LogLines::new(false));
        lines.push("info", b"one");
        assert_eq!(lines.publish(&shared.config, &shared.clock, &shared.events), 0);
        shared.queues.all()[0].set_paused(true);
        lines.push("info", b"two");
        lines.push("info", b"three");
        assert_eq!(lines.publish(&shared.config, &shared.clock, &shared.events), 2);
        let mut published = Vec::new();
        shared.queues.all()[0].take(&mut published);
        assert_eq!(published.len(), 1);
    }

    #[test]
    fn lines_are_not_counted_as_persistent() {
        let (shared, lines) = (node_with_log_queue(), LogLines::new(false));
        lines.push("info", b"one");
        assert_eq!(lines.publish(&shared.config, &shared.clock, &shared.events), 0);
        let mut published = Vec::new();
        shared.queues.all()[0].take(&mut published);
        let [ShardInput::Request(_, QueueRequest::Publish { batch, .. }, _)] = &published[..] else {
            panic!("{published:?}");
        };
        assert_eq!((batch.count, batch.persistent), (1, 0));
    }

    #[test]
    fn dropped_lines_are_counted_and_lines_logged_while_publishing_are_ignored() {
        let lines = LogLines::new(false);
        without_republishing(|| lines.push("error", b"never"));
        assert!(lines.queued.is_empty());
        let line = [b'x'; 1000];
        (0..2000).for_each(|_| lines.push("info", &line));
        let mut taken = Vec::new();
        lines.queued.take(&mut taken);
        assert!(taken.len() * line.len() <= QUEUED_BYTES_MAX && taken.len() > 900, "{}", taken.len());
        assert_eq!(lines.dropped.load(Ordering::Relaxed), 2000 - taken.len() as u64);
        lines.push("info", b"capacity again\n");
        lines.queued.take(&mut taken);
    }
}
