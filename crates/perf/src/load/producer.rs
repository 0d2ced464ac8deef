//! A producer thread.

use std::sync::atomic::Ordering::Relaxed;

use hdrhistogram::Histogram;

use crate::Result;
use crate::clock::{now_ns, seconds_ns, sleep_ns};
use crate::load::Load;
use crate::load::options::Style;
use crate::load::plan::Plan;
use crate::load::run::SharedRun;
use crate::outcome::histogram;
use crate::publish::{Block, MessageFormat};
use crate::publisher::Publisher;

/// How often a producer looks whether the consumers have caught up.
const IN_FLIGHT_POLL_NS: u64 = 100_000;

/// A schedule: message n is due at `start_ns` + n * `interval_ns`.
#[derive(Clone, Copy)]
struct Schedule {
    start_ns: u64,
    interval_ns: f64,
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "all are positive and fit")]
impl Schedule {
    /// Distributes the schedules of the producers evenly, so that they do not all write at the same time.
    fn new(rate: f64, start_ns: u64, number: usize, count: usize) -> Self {
        let interval_ns = 1e9 * count as f64 / rate;
        let offset_ns = seconds_ns(interval_ns / 1e9 * number as f64 / count as f64);
        Self { start_ns: start_ns + offset_ns, interval_ns }
    }

    fn due_ns(self, number: u64) -> u64 {
        self.start_ns + (number as f64 * self.interval_ns) as u64
    }

    /// Returns the number of messages that are due at `now_ns`.
    fn due_by(self, now_ns: u64) -> u64 {
        now_ns.checked_sub(self.start_ns).map_or(0, |since| (since as f64 / self.interval_ns) as u64 + 1)
    }
}

pub(crate) struct Producer {
    number: usize,
    publisher: Publisher,
    block: Block,
    /// Maximum number of unconfirmed messages.
    window: u64,
    /// Maximum number of messages per write.
    per_write: u64,
    /// When to send; `None` means at full speed.
    schedule: Option<Schedule>,
    /// Number of messages after which the producer stops.
    quota: u64,
    /// Maximum number of messages of all producers that no consumer has received.
    in_flight_max: Option<u64>,
    sent: u64,
    lateness: Histogram<u64>,
    confirm_times: Histogram<u64>,
}

/// The results of a producer.
pub(crate) struct Sent {
    /// Number of messages per stream.
    pub(crate) streams: Vec<u32>,
    pub(crate) rejected: u64,
    /// Time between due time and write, if there is a schedule.
    pub(crate) lateness: Histogram<u64>,
    /// Time between write and confirm, if each confirm was awaited.
    pub(crate) confirm_times: Histogram<u64>,
}

impl Producer {
    pub(super) fn open(load: &Load<'_>, plan: &Plan, number: usize, start_ns: u64) -> Result<Self> {
        let (options, count) = (load.options, plan.producers.len());
        let publisher = Publisher::open(load.target.node(number), options.confirm, load.delays_reads())?;
        let frame_max = publisher.connection.frame_max;
        let is_distinct = options.style != Style::Bulk;
        let format =
            MessageFormat { size: load.size, persistent: options.persistent, frame_max, is_distinct };
        let share = |total: u64| total / count as u64 + u64::from((number as u64) < total % count as u64);
        Ok(Self {
            number,
            publisher,
            block: Block::new(&plan.producers[number], &format, plan.first_stream(number)),
            window: options.confirm,
            per_write: if options.small_writes { 1 } else { u64::MAX },
            schedule: load.rate.map(|rate| Schedule::new(rate, start_ns, number, count)),
            quota: load.messages.map_or(u64::MAX, share),
            in_flight_max: match options.style {
                Style::Application { in_flight } if load.rate.is_none() && options.consumers > 0 => {
                    Some(in_flight)
                }
                Style::Application { .. } | Style::Bulk => None,
            },
            sent: 0,
            lateness: histogram(),
            confirm_times: histogram(),
        })
    }

    /// Publishes until the run stops producers, waits for all confirms and closes the connection.
    pub(crate) fn run(mut self, shared: &SharedRun) -> Result<Sent> {
        while self.sent < self.quota && !shared.control.producers_stop() {
            let now = now_ns();
            let due = self.due(now);
            if due == 0 {
                self.wait_until_due(now);
            } else if self
                .in_flight_max
                .is_some_and(|max| shared.sent() >= shared.received().saturating_add(max))
            {
                sleep_ns(IN_FLIGHT_POLL_NS);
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
            confirm_times: self.confirm_times,
        })
    }

    /// Returns how many messages may be sent now according to schedule and quota.
    fn due(&self, now: u64) -> u64 {
        let remaining = self.quota - self.sent;
        self.schedule
            .map_or(remaining, |schedule| schedule.due_by(now).saturating_sub(self.sent).min(remaining))
    }

    fn wait_until_due(&self, now: u64) {
        const LONGEST_NS: u64 = 50_000_000;
        let due = self.schedule.map_or(now, |schedule| schedule.due_ns(self.sent));
        sleep_ns(due.saturating_sub(now).min(LONGEST_NS));
    }

    fn publish(&mut self, shared: &SharedRun, now: u64, due: u64) -> Result<()> {
        let limit = due.min(self.per_write).min(self.publisher.confirms.window_left()).max(1);
        let (schedule, sent) = (self.schedule, self.sent);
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
            self.publisher.settle(self.window - self.window.div_ceil(4), &shared.control)?;
        }
        if self.window == 1 && now >= shared.measured_from_ns.load(Relaxed) {
            self.confirm_times.saturating_record(now_ns() - now);
        }
        Ok(())
    }
}
