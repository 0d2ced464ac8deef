//! Many queues: the rate of declaring, binding and deleting them, and the memory per queue.

use clap::Args;

use crate::Result;
use crate::clock::{now_ns, seconds};
use crate::control::Control;
use crate::meter::{cpu_us_each, rss_each};
use crate::outcome::{Outcome, byte_size, number};
use crate::scenario::Target;
use crate::temporary_objects::TemporaryObjects;

/// Declares N durable queues, binds each to a topic exchange, and deletes them
#[derive(Args, Clone, Debug)]
pub(crate) struct DeclareOptions {
    /// Number of queues
    #[arg(short = 'n', long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    queues: u32,
    /// Number of requests that are sent without waiting for replies
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pipeline: u16,
    /// Declare transient queues
    #[arg(long)]
    transient: bool,
}

impl DeclareOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let control = Control::new(target.timeout_ns);
        let mut objects = TemporaryObjects::new(&target.uri)?;
        objects.pipeline = usize::from(self.pipeline);
        let exchange = objects.name("topic");
        objects.declare_exchange(&exchange, "topic", !self.transient)?;
        objects.wait_for_replies()?;
        let count = u64::from(self.queues);

        let before = target.meter.read();
        let start_ns = now_ns();
        for number in 0..self.queues {
            if number % 1000 == 0 {
                control.check()?;
            }
            let queue = objects.name(&format!("declared-{number}"));
            objects.declare_queue(&queue, !self.transient, &[])?;
            objects.bind(&queue, &exchange, &format!("*.queue.n{number}.#"))?;
        }
        objects.wait_for_replies()?;
        let rate = count as f64 / seconds(now_ns() - start_ns);
        let declared = target.meter.read();

        let start_ns = now_ns();
        objects.delete_all()?;
        let deleted = count as f64 / seconds(now_ns() - start_ns);

        let mut outcome = Outcome { rate: Some(rate), score: Some(rate), ..Outcome::default() };
        outcome.add_figure("queues declared and bound", rate, "/s");
        outcome.add_figure("queues deleted", deleted, "/s");
        outcome.cpu_us = cpu_us_each(before, declared, count);
        outcome.add_figure_if("broker CPU per queue declared and bound", outcome.cpu_us, "us");
        let rss = rss_each(before, declared, count);
        outcome.add_figure_if("broker RSS per queue", rss, "B");
        outcome.remark = format!("queues with binding; deleted {}/s", number(deleted));
        if let Some(rss) = rss {
            outcome.remark += &format!("; RSS {} each", byte_size(rss));
        }
        Ok(outcome)
    }
}
