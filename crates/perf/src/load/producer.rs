//! A producer thread.

use std::sync::atomic::Ordering::Relaxed;

use hdrhistogram::Histogram;

use crate::Result;
use crate::clock::{now_ns, sleep_ns};
use crate::load::run::SharedRun;
use crate::outcome::histogram;
use crate::publish::{Block, MessageFormat, Route};
use crate::publisher::Publisher;
use crate::uri::Uri;

/// Options of a producer.
#[derive(Clone)]
pub(crate) struct ProducerOptions {
    pub(crate) size: usize,
    pub(crate) persistent: bool,
    pub(crate) confirm: u64,
    /// Maximum number of messages per write.
    pub(crate) per_write: u64,
    /// When to send; `None` means at full speed.
    pub(crate) schedule: Option<Schedule>,
    /// Number of messages after which the producer stops.
    pub(crate) quota: u64,
    pub(crate) read_delay: bool,
}

/// A schedule: message n is due at `start_ns` + n * `interval_ns`.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) start_ns: u64,
    pub(crate) interval_ns: f64,
}

impl Schedule {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "times are positive and fit")]
    fn due_ns(self, number: u64) -> u64 {
        self.start_ns + (number as f64 * self.interval_ns) as u64
    }

    /// Returns the number of messages that are due at `now_ns`.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "counts are positive and fit"
    )]
    fn due_by(self, now_ns: u64) -> u64 {
        now_ns.checked_sub(self.start_ns).map_or(0, |since| (since as f64 / self.interval_ns) as u64 + 1)
    }
}

/// A connected producer.
pub(crate) struct Producer {
    number: usize,
    publisher: Publisher,
    block: Block,
    options: ProducerOptions,
    sent: u64,
    lateness: Histogram<u64>,
}

/// The results of a producer.
pub(crate) struct Sent {
    /// Number of messages per stream.
    pub(crate) streams: Vec<u32>,
    pub(crate) rejected: u64,
    /// Time between due time and write, if there is a schedule.
    pub(crate) lateness: Histogram<u64>,
}

impl Producer {
    pub(crate) fn open(
        uri: &Uri,
        number: usize,
        routes: &[Route],
        first_stream: u32,
        options: ProducerOptions,
    ) -> Result<Self> {
        let publisher = Publisher::open(uri, options.confirm, options.read_delay)?;
        let format = MessageFormat {
            size: options.size,
            persistent: options.persistent,
            frame_max: publisher.connection.frame_max,
        };
        let block = Block::new(routes, &format, first_stream);
        Ok(Self { number, publisher, block, options, sent: 0, lateness: histogram() })
    }

    /// Publishes until the run stops producers, waits for all confirms and closes the connection.
    pub(crate) fn run(mut self, shared: &SharedRun) -> Result<Sent> {
        while self.sent < self.options.quota && !shared.control.producers_stop() {
            let now = now_ns();
            let due = self.due(now);
            if due == 0 {
                self.wait_until_due(now);
            } else {
                self.publish(shared, now, due)?;
            }
        }
        self.publisher.settle(0, &shared.control)?;
        if !shared.control.is_over() {
            self.publisher.connection.finish()?;
        }
        shared.producers_done.fetch_add(1, Relaxed);
        Ok(Sent {
            streams: self.block.sent(),
            rejected: self.publisher.confirms.rejected,
            lateness: self.lateness,
        })
    }

    /// Returns how many messages may be sent now according to schedule and quota.
    fn due(&self, now: u64) -> u64 {
        let remaining = self.options.quota - self.sent;
        self.options
            .schedule
            .map_or(remaining, |schedule| schedule.due_by(now).saturating_sub(self.sent).min(remaining))
    }

    fn wait_until_due(&self, now: u64) {
        const LONGEST_NS: u64 = 50_000_000;
        let due = self.options.schedule.map_or(now, |schedule| schedule.due_ns(self.sent));
        sleep_ns(due.saturating_sub(now).min(LONGEST_NS));
    }

    fn publish(&mut self, shared: &SharedRun, now: u64, due: u64) -> Result<()> {
        let limit = due.min(self.options.per_write).min(self.publisher.confirms.window_left()).max(1);
        let (schedule, sent) = (self.options.schedule, self.sent);
        let due_ns = |index| schedule.map_or(now, |schedule| schedule.due_ns(sent + index));
        let (bytes, count) = self.block.take(limit, due_ns);
        self.publisher.send(bytes, count, &shared.control)?;
        if schedule.is_some() {
            let _ = self.lateness.record(now.saturating_sub(due_ns(0)));
        }
        self.sent += count;
        shared.sent[self.number].store(self.sent, Relaxed);
        if self.publisher.confirms.window_left() == 0 {
            // Continue before the window is empty again, so that broker and producer do not alternate in
            // steps of one message.
            self.publisher
                .settle(self.options.confirm - self.options.confirm.div_ceil(4), &shared.control)?;
        }
        Ok(())
    }
}
