//! Delays: messages with different expirations wait in a queue and are dead-lettered when they expire.

use clap::Args;
use hdrhistogram::Histogram;

use crate::Result;
use crate::clock::{now_ns, seconds};
use crate::ledger::{DeliveryErrors, find_errors};
use crate::load::consumer::{Consumer, ConsumerOptions};
use crate::load::options::body_size;
use crate::load::run::SharedRun;
use crate::meter::{Usage, cpu_us_each, rss_each};
use crate::outcome::{Outcome, byte_size, duration, histogram, merged};
use crate::publish::{MessageFormat, Route, STAMP, Stamp, encode};
use crate::publisher::Publisher;
use crate::scenario::Target;
use crate::temporary_objects::TemporaryObjects;
use crate::wire::{Encoder, Value};

/// Stamps contain a time this much before the due time, because the histogram cannot record negative
/// lateness.
const STAMP_MARGIN_NS: u64 = 20_000_000;
/// Expirations are whole milliseconds, and the broker's clock may be up to one millisecond behind the write.
const EARLY_TOLERANCE_NS: u64 = 1_000_000;
const WINDOW: u64 = 2000;
const PER_WRITE: u64 = 100;

/// Publishes N persistent messages with random expirations, and reports how late each one arrives
#[derive(Args, Clone, Debug)]
pub(crate) struct DelaysOptions {
    /// Number of messages
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    messages: u32,
    /// Shortest delay in milliseconds; publishing should not take longer
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    min: u64,
    /// Longest delay in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 10_000)]
    max: u64,
    /// Size of a message body in bytes, at least 16
    #[arg(short, long, value_name = "BYTES", default_value = "256", value_parser = body_size)]
    size: usize,
}

/// Measurements while the messages were delayed.
struct Measurements {
    before: Option<Usage>,
    published: Option<Usage>,
    after: Option<Usage>,
    publish_ns: u64,
    rejected: u64,
}

impl DelaysOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        if self.min > self.max {
            return Err("--min must not be greater than --max".to_owned());
        }
        let mut objects = TemporaryObjects::new(&target.uri)?;
        let (waiting, due) = declare(&mut objects)?;
        let options = ConsumerOptions {
            writes_each_ack: false,
            size: self.size,
            manual_ack: false,
            prefetch: 0,
            multi_ack: 1,
            latencies: true,
            read_delay: false,
        };
        let consumer = Consumer::open(&target.uri, 0, &[(0, &due)], options)?;
        let shared = SharedRun::new(target.timeout_ns, 0, 1);
        shared.measured_from_ns.store(0, std::sync::atomic::Ordering::Relaxed);
        let results =
            shared.run(vec![consumer], Vec::new(), |shared| self.measure(target, shared, &waiting))?;

        let times = merged(results.received.iter().map(|consumer| &consumer.latencies));
        let ledgers = results.received.into_iter().flat_map(|consumer| consumer.ledgers).collect();
        let mut outcome = self.outcome(&times, &results.measured);
        outcome.checked = true;
        // The delays are random, so the order is too.
        outcome.delivery_errors = DeliveryErrors {
            out_of_order: 0,
            rejected: results.measured.rejected,
            early: outcome.delivery_errors.early,
            ..find_errors(ledgers, &[self.messages], |_| vec![0])
        };
        objects.delete_all()?;
        Ok(outcome)
    }

    /// Publishes all messages and waits until they arrive.
    fn measure(&self, target: &Target, shared: &SharedRun, queue: &str) -> Result<Measurements> {
        let before = target.meter.read();
        let start_ns = now_ns();
        let rejected = self.publish(target, shared, queue)?;
        let publish_ns = now_ns() - start_ns;
        let published = target.meter.read();
        let idle_timeout_ns = self.max * 1_000_000 + target.idle_timeout_ns;
        shared.wait_for_deliveries(u64::from(self.messages), idle_timeout_ns)?;
        let after = target.meter.read();
        shared.control.stop_consumers();
        Ok(Measurements { before, published, after, publish_ns, rejected })
    }

    fn publish(&self, target: &Target, shared: &SharedRun, queue: &str) -> Result<u64> {
        let mut publisher = Publisher::open(&target.uri, WINDOW, false)?;
        let format = MessageFormat {
            is_distinct: false,
            size: self.size,
            persistent: true,
            frame_max: publisher.connection.frame_max,
        };
        let route = Route { exchange: String::new(), key: queue.to_owned() };
        let mut random = Random(0x9e37_79b9_7f4a_7c15);
        let mut out = Encoder::default();
        let mut sequence = 0;
        while sequence < self.messages {
            let now = now_ns();
            out.bytes.clear();
            let count = u32::try_from(PER_WRITE.min(publisher.confirms.window_left())).unwrap_or(1);
            let end = self.messages.min(sequence + count);
            for number in sequence..end {
                let delay_ms = self.min + random.below(self.max - self.min + 1);
                let at = encode(&mut out, &route, &format, Some(&delay_ms.to_string()));
                let time_ns = (now + delay_ms * 1_000_000).saturating_sub(STAMP_MARGIN_NS);
                let stamp = Stamp { stream: 0, sequence: number, time_ns };
                out.bytes[at..at + STAMP].copy_from_slice(&stamp.to_bytes());
            }
            publisher.send(&out.bytes, u64::from(end - sequence), &shared.control)?;
            sequence = end;
            if publisher.confirms.window_left() < PER_WRITE {
                publisher.settle(WINDOW - WINDOW / 4, &shared.control)?;
            }
        }
        publisher.settle(0, &shared.control)?;
        publisher.connection.finish()?;
        Ok(publisher.confirms.rejected)
    }

    fn outcome(&self, times: &Histogram<u64>, measurements: &Measurements) -> Outcome {
        let count = u64::from(self.messages);
        let mut outcome = Outcome::default();
        let rate = count as f64 / seconds(measurements.publish_ns);
        let (lateness, early) = to_lateness(times);
        outcome.rate = Some(rate);
        outcome.add_figure("published", rate, "/s");
        let (p50, p99) = outcome.percentiles("lateness", &lateness);
        outcome.delivery_errors.early = early;
        outcome.cpu_us = cpu_us_each(measurements.before, measurements.after, count);
        outcome.add_figure_if("broker CPU per message", outcome.cpu_us, "us");
        outcome.score = (p99 > 0.0).then(|| 1e6 / p99);
        outcome.remark = format!("late p50 {}, p99 {}", duration(p50), duration(p99));
        if measurements.publish_ns > self.min * 1_000_000 {
            outcome.notes.push("publishing took longer than --min, so memory was not measured".to_owned());
        } else if let Some(rss) = rss_each(measurements.before, measurements.published, count) {
            outcome.add_figure("broker RSS per waiting message", rss, "B");
            outcome.remark += &format!("; RSS {} each", byte_size(rss));
        }
        outcome
    }
}

/// Converts the recorded times to lateness, and counts the messages that arrived early.
fn to_lateness(times: &Histogram<u64>) -> (Histogram<u64>, u64) {
    let (mut lateness, mut early) = (histogram(), 0);
    for bucket in times.iter_recorded() {
        let (value, count) = (bucket.value_iterated_to(), bucket.count_at_value());
        lateness.saturating_record_n(value.saturating_sub(STAMP_MARGIN_NS), count);
        if value + EARLY_TOLERANCE_NS < STAMP_MARGIN_NS {
            early += count;
        }
    }
    (lateness, early)
}

/// Declares the queue for delayed messages and the queue where they arrive.
fn declare(objects: &mut TemporaryObjects) -> Result<(String, String)> {
    let (waiting, due) = (objects.name("waiting"), objects.name("due"));
    let arguments = vec![
        ("x-dead-letter-exchange".to_owned(), Value::Text(String::new())),
        ("x-dead-letter-routing-key".to_owned(), Value::Text(due.clone())),
    ];
    objects.declare_queue(&due, true, &[])?;
    objects.declare_queue(&waiting, true, &arguments)?;
    objects.wait_for_replies()?;
    Ok((waiting, due))
}

/// A random number generator (xorshift64) with the same sequence in each run, so that runs are comparable.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}
