//! A backlog: queues are filled without consumers, then drained.

use clap::Args;

use crate::Result;
use crate::clock::{now_ns, seconds};
use crate::control::Control;
use crate::load::options::LoadOptions;
use crate::load::plan::Plan;
use crate::load::producer::Sent;
use crate::load::run::SharedRun;
use crate::load::{Load, delivery_errors};
use crate::meter::{Usage, cpu_us_each, rss_each};
use crate::outcome::{Outcome, byte_size, number};
use crate::scenario::Target;
use crate::temporary_objects::TemporaryObjects;

/// Time for the broker to finish background work before its memory is measured.
const SETTLE_TIME_NS: u64 = 500_000_000;

/// Fills queues with N messages, reports the cost, then drains them
#[derive(Args, Clone, Debug)]
pub(crate) struct BacklogOptions {
    #[command(flatten)]
    load: LoadOptions,
    /// Total number of messages
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1_000_000)]
    messages: u64,
}

/// Measurements of filling or draining.
struct Phase {
    rate: f64,
    before: Option<Usage>,
    after: Option<Usage>,
}

impl BacklogOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        if self.load.consumers == 0 {
            return Err("a backlog needs consumers to drain it, --consumers must not be 0".to_owned());
        }
        let mut objects = TemporaryObjects::new(&target.uri)?;
        let plan = Plan::declare(&self.load, &mut objects)?;
        let size = self.load.size.unwrap_or(1024);
        let load = Load { target, options: &self.load, size, messages: Some(self.messages), rate: None };
        let (fill, sent) = self.fill(&load, &plan)?;
        let expected = self.messages * plan.deliveries_per_message();
        wait_until_stored(target, &mut objects, &plan, expected)?;
        let full = target.meter.read();

        let shared = SharedRun::new(target.timeout_ns, 0, plan.consumers.len());
        let before = target.meter.read();
        let start_ns = now_ns();
        let consumers = load.consumers(&plan)?;
        let results = shared.run(consumers, Vec::new(), |shared| {
            let last_ns = shared.wait_for_deliveries(expected, target.idle_timeout_ns)?;
            shared.control.stop_consumers();
            Ok(last_ns)
        })?;
        let rate = shared.received() as f64 / seconds(results.measured.saturating_sub(start_ns).max(1));
        let drain = Phase { rate, before, after: target.meter.read() };

        let mut outcome = self.outcome(&fill, &drain, full);
        outcome.checked = true;
        outcome.delivery_errors = delivery_errors(&plan, &sent, results.received);
        objects.delete_all()?;
        Ok(outcome)
    }

    fn fill(&self, load: &Load<'_>, plan: &Plan) -> Result<(Phase, Vec<Sent>)> {
        let target = load.target;
        let shared = SharedRun::new(target.timeout_ns, plan.producers.len(), 0);
        let producers = load.producers(plan, 0)?;
        let before = target.meter.read();
        let start_ns = now_ns();
        // Producers finish after the broker has confirmed that their channels are closed, so it has processed
        // all messages.
        let results = shared.run(Vec::new(), producers, |shared| {
            shared.wait_for_producers()?;
            Ok(now_ns())
        })?;
        let rate = self.messages as f64 / seconds(results.measured - start_ns);
        Ok((Phase { rate, before, after: target.meter.read() }, results.sent))
    }

    fn outcome(&self, fill: &Phase, drain: &Phase, full: Option<Usage>) -> Outcome {
        let count = self.messages;
        let mut outcome = Outcome::default();
        outcome.add_figure("filled", fill.rate, "/s");
        let fill_us = cpu_us_each(fill.before, fill.after, count);
        outcome.add_figure_if("broker CPU per message, filling", fill_us, "us");
        outcome.add_figure("drained", drain.rate, "/s");
        let drain_us = cpu_us_each(drain.before, drain.after, count);
        outcome.add_figure_if("broker CPU per message, draining", drain_us, "us");
        let rss = rss_each(fill.before, full, count);
        outcome.add_figure_if("broker RSS per waiting message", rss, "B");
        let full_mib = full.map(|usage| usage.rss as f64 / f64::from(1 << 20));
        outcome.add_figure_if("broker RSS when full", full_mib, "MiB");
        (outcome.rate, outcome.score) = (Some(fill.rate), Some(fill.rate));
        outcome.cpu_us = fill_us.zip(drain_us).map(|(fill, drain)| fill + drain);
        outcome.remark = format!("publish rate; drained {}/s", number(drain.rate));
        if let Some(rss) = rss {
            outcome.remark += &format!("; RSS {} each", byte_size(rss));
        }
        outcome
    }
}

/// Waits until the queues report all messages, plus some time for background work.
fn wait_until_stored(
    target: &Target,
    objects: &mut TemporaryObjects,
    plan: &Plan,
    expected: u64,
) -> Result<()> {
    let control = Control::new(target.timeout_ns);
    let (mut last, mut last_ns) = (0, now_ns());
    loop {
        let mut stored = 0;
        for queue in &plan.queues {
            stored += objects.ready(queue)?;
        }
        if stored > last {
            (last, last_ns) = (stored, now_ns());
        }
        if stored >= expected || now_ns() - last_ns > target.idle_timeout_ns {
            return control.wait(now_ns() + SETTLE_TIME_NS, || false);
        }
        control.wait(now_ns() + SETTLE_TIME_NS / 10, || false)?;
    }
}
