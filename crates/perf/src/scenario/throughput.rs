//! Throughput at full speed, or latency at a fixed rate.

use std::sync::atomic::Ordering::Relaxed;

use clap::Args;

use crate::Result;
use crate::clock::{now_ns, request_precise_sleep, seconds, seconds_ns};
use crate::load::options::LoadOptions;
use crate::load::plan::Plan;
use crate::load::run::{RunResults, SharedRun};
use crate::load::{Load, delivery_errors};
use crate::meter::{Meter, Usage, cpu_us_each};
use crate::outcome::{Outcome, byte_size, duration, merged};
use crate::scenario::Target;
use crate::temporary_objects::TemporaryObjects;

/// Time to wait for duplicates after the last expected message.
const DUPLICATE_WAIT_NS: u64 = 30_000_000;
const MEMORY_INTERVAL_NS: u64 = 100_000_000;

/// Publishes and consumes identical messages in bulk, as fast as possible
#[derive(Args, Clone, Debug)]
pub(crate) struct ThroughputOptions {
    #[command(flatten)]
    load: LoadOptions,
    #[command(flatten)]
    times: Times,
    /// Publish N messages in total and measure until the last one is received, instead of --duration
    #[arg(short = 'n', long, value_name = "N")]
    messages: Option<u64>,
    /// Publish N messages per second in total, instead of as many as possible
    #[arg(long, value_name = "N", value_parser = positive)]
    rate: Option<f64>,
}

/// Publishes at a fixed rate and reports latencies, measured from each message's scheduled send time
#[derive(Args, Clone, Debug)]
pub(crate) struct LatencyOptions {
    #[command(flatten)]
    load: LoadOptions,
    #[command(flatten)]
    times: Times,
    /// Messages per second in total
    #[arg(long, value_name = "N", default_value_t = 5000.0, value_parser = positive)]
    rate: f64,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Times {
    /// Seconds to measure
    #[arg(short, long, value_name = "S", default_value_t = 5.0, value_parser = positive)]
    pub(crate) duration: f64,
    /// Seconds of warm-up before the measurement
    #[arg(long, value_name = "S", default_value_t = 0.5, value_parser = not_negative)]
    pub(crate) warmup: f64,
}

impl ThroughputOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let size = self.load.size.unwrap_or(16);
        run(&Load { target, options: &self.load, size, messages: self.messages, rate: self.rate }, self.times)
    }
}

impl LatencyOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let size = self.load.size.unwrap_or(1024);
        run(&Load { target, options: &self.load, size, messages: None, rate: Some(self.rate) }, self.times)
    }
}

/// Measurements while producers and consumers were running.
struct Window {
    published_per_s: f64,
    delivered_per_s: f64,
    /// Usage before the first publish and after the last delivery.
    before: Option<Usage>,
    after: Option<Usage>,
    published: u64,
    delivered: u64,
    rss_peak: u64,
}

pub(crate) fn run(load: &Load<'_>, times: Times) -> Result<Outcome> {
    let mut objects = TemporaryObjects::new(&load.target.uri)?;
    let plan = Plan::declare(load.options, &mut objects)?;
    if load.rate.is_some() {
        request_precise_sleep();
    }
    let consumers = load.consumers(&plan)?;
    let start_ns = now_ns() + 50_000_000;
    let producers = load.producers(&plan, start_ns)?;
    let shared = SharedRun::new(load.target.timeout_ns, producers.len(), consumers.len());
    let results = shared
        .run(consumers, producers, |shared| measure(load, times, shared, plan.deliveries_per_message()))?;
    let outcome = outcome(load, &plan, results);
    objects.delete_all()?;
    Ok(outcome)
}

/// Waits for the warm-up and the measured time, then until all messages have arrived.
fn measure(load: &Load<'_>, times: Times, shared: &SharedRun, deliveries_per_message: u64) -> Result<Window> {
    let before = load.target.meter.read();
    let mut rss_peak = 0;
    let start_ns = now_ns();
    let from_ns = start_ns + if load.messages.is_some() { 0 } else { seconds_ns(times.warmup) };
    let until_ns = match load.messages {
        Some(_) => u64::MAX,
        None => from_ns + seconds_ns(times.duration),
    };
    shared.measured_from_ns.store(from_ns, Relaxed);
    shared.measured_until_ns.store(until_ns, Relaxed);
    watch_memory(&load.target.meter, shared, from_ns, &mut rss_peak)?;
    let (window_start_ns, sent, received) = (now_ns(), shared.sent(), shared.received());
    watch_memory(&load.target.meter, shared, until_ns, &mut rss_peak)?;
    let mut ended_ns = now_ns();
    let (mut sent, mut received) = (shared.sent() - sent, shared.received() - received);
    shared.control.stop_producers();
    shared.wait_for_producers()?;
    let published = shared.sent();
    if !shared.received.is_empty() {
        let last_ns =
            shared.wait_for_deliveries(published * deliveries_per_message, load.target.idle_timeout_ns)?;
        if load.messages.is_some() {
            (ended_ns, sent, received) = (last_ns, published, shared.received());
        }
        shared.control.wait(now_ns() + DUPLICATE_WAIT_NS, || false)?;
    }
    let after = load.target.meter.read();
    shared.control.stop_consumers();
    let duration_s = seconds(ended_ns.saturating_sub(window_start_ns)).max(1e-9);
    Ok(Window {
        published_per_s: sent as f64 / duration_s,
        delivered_per_s: received as f64 / duration_s,
        before,
        after,
        published,
        delivered: shared.received(),
        rss_peak,
    })
}

/// Records the peak memory until a time or until all producers have finished.
fn watch_memory(meter: &Meter, shared: &SharedRun, until_ns: u64, rss_peak: &mut u64) -> Result<()> {
    let mut next_ns = 0;
    shared.control.wait(until_ns, || {
        if now_ns() >= next_ns {
            next_ns = now_ns() + MEMORY_INTERVAL_NS;
            *rss_peak = (*rss_peak).max(meter.read().map_or(0, |usage| usage.rss));
        }
        shared.are_producers_done()
    })
}

fn outcome(load: &Load<'_>, plan: &Plan, results: RunResults<Window>) -> Outcome {
    let mut outcome = Outcome::default();
    let window = &results.measured;
    let consumed = !plan.consumers.is_empty();
    let (rate, count) = if consumed {
        (window.delivered_per_s, window.delivered)
    } else {
        (window.published_per_s, window.published)
    };
    outcome.add_figure("messages published", window.published as f64, "");
    outcome.add_figure("published", window.published_per_s, "/s");
    if consumed {
        outcome.add_figure("delivered", window.delivered_per_s, "/s");
    } else {
        outcome.notes.push("deliveries were not checked, because there were no consumers".to_owned());
    }
    let bytes_per_s = rate * load.size as f64;
    outcome.add_figure("bodies", bytes_per_s / f64::from(1 << 20), "MiB/s");
    outcome.rate = Some(rate);
    outcome.score = Some(rate);
    outcome.cpu_us = cpu_us_each(window.before, window.after, count);
    outcome.add_figure_if("broker CPU per message", outcome.cpu_us, "us");
    if window.rss_peak > 0 {
        outcome.add_figure("broker RSS peak", window.rss_peak as f64 / f64::from(1 << 20), "MiB");
    }
    outcome.remark = format!("{}/s of bodies", byte_size(bytes_per_s));
    if load.rate.is_some() {
        add_latencies(&mut outcome, &results);
    }
    let confirm_times = merged(results.sent.iter().map(|producer| &producer.confirm_times));
    if !confirm_times.is_empty() {
        let (p50, p99) = outcome.percentiles("confirm", &confirm_times);
        outcome.remark = format!("confirm p50 {}, p99 {}", duration(p50), duration(p99));
    }
    if consumed {
        outcome.checked = true;
        outcome.delivery_errors = delivery_errors(plan, &results.sent, results.received);
    }
    outcome
}

fn add_latencies(outcome: &mut Outcome, results: &RunResults<Window>) {
    let latencies = merged(results.received.iter().map(|consumer| &consumer.latencies));
    if latencies.is_empty() {
        return outcome
            .notes
            .push("no latencies, because no message was due and received in the measured time".to_owned());
    }
    let lateness = merged(results.sent.iter().map(|producer| &producer.lateness));
    let (p50, p99) = outcome.percentiles("latency", &latencies);
    outcome.percentiles("send delay", &lateness);
    outcome.score = (p99 > 0.0).then(|| 1e6 / p99);
    let max = duration(latencies.max() as f64 / 1e3);
    outcome.remark = format!("p50 {}, p99 {}, max {max}", duration(p50), duration(p99));
}

pub(crate) fn positive(text: &str) -> Result<f64> {
    not_negative(text)
        .and_then(|value| if value > 0.0 { Ok(value) } else { Err("must be greater than 0".to_owned()) })
}

fn not_negative(text: &str) -> Result<f64> {
    match text.parse::<f64>() {
        Ok(value) if (0.0..=1e9).contains(&value) => Ok(value),
        _ => Err("expected a number from 0 to 1e9".to_owned()),
    }
}
