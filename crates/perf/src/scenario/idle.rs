//! Idle connections: memory per connection, and total CPU time.

use clap::Args;

use crate::Result;
use crate::clock::{now_ns, seconds, seconds_ns};
use crate::connection::Connection;
use crate::control::Control;
use crate::meter::{cpu_us_each, rss_each};
use crate::method::{BASIC_CONSUME, BASIC_CONSUME_OK};
use crate::outcome::{Outcome, byte_size, number};
use crate::scenario::Target;
use crate::scenario::throughput::positive;
use crate::temporary_objects::TemporaryObjects;

/// Opens N idle connections with one channel and one consumer each
#[derive(Args, Clone, Debug)]
pub(crate) struct IdleOptions {
    /// Number of connections; the open file limit (ulimit -n) applies to both this command and the broker
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Use a separate queue for each connection
    #[arg(long)]
    own_queues: bool,
    /// Seconds to keep the connections open
    #[arg(long, value_name = "S", default_value_t = 5.0, value_parser = positive)]
    hold: f64,
}

impl IdleOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let control = Control::new(target.timeout_ns);
        let mut objects = TemporaryObjects::new(&target.uri)?;
        let queues = self.declare(&mut objects)?;
        let count = u64::from(self.connections);

        let before = target.meter.read();
        let start_ns = now_ns();
        let mut connections = Vec::new();
        for number in 0..self.connections as usize {
            control.check()?;
            let failed = |error| format!("{error} (connection {} of {})", number + 1, self.connections);
            connections.push(open(target, &queues[number % queues.len()]).map_err(failed)?);
        }
        let rate = count as f64 / seconds(now_ns() - start_ns);
        let opened = target.meter.read();

        let hold_ns = seconds_ns(self.hold);
        control.wait(now_ns() + hold_ns, || false)?;
        let after = target.meter.read();
        for connection in connections {
            connection.close()?;
        }
        objects.delete_all()?;

        let mut outcome = Outcome { rate: Some(rate), ..Outcome::default() };
        outcome.add_figure("connections opened", rate, "/s");
        outcome.cpu_us = cpu_us_each(before, opened, count);
        outcome.add_figure_if("broker CPU per connection opened", outcome.cpu_us, "us");
        let rss = rss_each(before, after, count);
        outcome.add_figure_if("broker RSS per connection", rss, "B");
        let idle_cpu = cpu_us_each(opened, after, 1).map(|us| us * 1e5 / hold_ns as f64);
        outcome.add_figure_if("broker CPU while idle", idle_cpu, "% of a core");
        outcome.score = rss.filter(|rss| *rss > 0.0).map(|rss| 1.0 / rss);
        outcome.remark = format!("rate of opening {count} connections");
        if let (Some(rss), Some(idle_cpu)) = (rss, idle_cpu) {
            outcome.remark =
                format!("{count} connections: RSS {} each, idle CPU {} %", byte_size(rss), number(idle_cpu));
        }
        Ok(outcome)
    }

    fn declare(&self, objects: &mut TemporaryObjects) -> Result<Vec<String>> {
        let count = if self.own_queues { self.connections } else { 1 };
        let queues: Vec<_> = (0..count).map(|n| objects.name(&format!("idle-{n}"))).collect();
        for queue in &queues {
            objects.declare_queue(queue, false, &[])?;
        }
        objects.wait_for_replies()?;
        Ok(queues)
    }
}

fn open(target: &Target, queue: &str) -> Result<Connection> {
    let mut connection = Connection::with_channel(&target.uri)?;
    connection.call(BASIC_CONSUME_OK, "basic.consume", |to| {
        to.method(1, BASIC_CONSUME, |to| to.u16(0).short(queue).short("").u8(0).table(&[]));
    })?;
    Ok(connection)
}
