//! The time until a single persistent message is confirmed, compared with the time that the disk needs for
//! the same amount of data.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use hdrhistogram::Histogram;

use crate::Result;
use crate::clock::{now_ns, seconds, seconds_ns};
use crate::control::Control;
use crate::load::options::body_size;
use crate::meter::cpu_us_each;
use crate::outcome::{Outcome, duration, histogram};
use crate::publish::{Block, MessageFormat, Route};
use crate::publisher::Publisher;
use crate::scenario::Target;
use crate::scenario::throughput::positive;
use crate::temporary_objects::TemporaryObjects;

/// Broker and disk are measured alternately for this time, so that both are exposed to the same disturbances.
const TURN_NS: u64 = 250_000_000;

/// Publishes single persistent messages to a durable queue and measures the time until each confirm
#[derive(Args, Clone, Debug)]
pub(crate) struct ConfirmLatencyOptions {
    /// Size of a message body in bytes, at least 16
    #[arg(short, long, value_name = "BYTES", default_value = "1024", value_parser = body_size)]
    size: usize,
    /// Seconds to publish
    #[arg(short, long, value_name = "S", default_value_t = 5.0, value_parser = positive)]
    duration: f64,
    /// For comparison, append the same amount of data to a file in DIR with fdatasync; ideally on the
    /// broker's disk
    #[arg(long, value_name = "DIR")]
    pub(crate) disk: Option<PathBuf>,
}

impl ConfirmLatencyOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let mut objects = TemporaryObjects::new(&target.uri)?;
        let queue = objects.name("confirmed");
        objects.declare_queue(&queue, true, &[])?;
        objects.wait_for_replies()?;
        let mut publisher = Publisher::open(&target.uri, 1, false)?;
        let format = MessageFormat {
            is_distinct: false,
            size: self.size,
            persistent: true,
            frame_max: publisher.connection.frame_max,
        };
        let mut block = Block::new(&[Route { exchange: String::new(), key: queue.clone() }], &format, 0);
        let mut times = histogram();
        let mut disk = self.disk.as_deref().map(Disk::create).transpose()?;
        let control = Control::new(target.timeout_ns);

        let before = target.meter.read();
        let mut published_ns = 0;
        while published_ns < seconds_ns(self.duration) {
            control.check()?;
            let start_ns = now_ns();
            let mut now = now_ns();
            while now < start_ns + TURN_NS && !control.is_over() {
                let (bytes, count) = block.take(1, |_| now);
                publisher.send(bytes, count, &control)?;
                publisher.settle(0, &control)?;
                let confirmed = now_ns();
                times.saturating_record(confirmed - now);
                now = confirmed;
            }
            published_ns += now_ns() - start_ns;
            if let Some(disk) = &mut disk {
                disk.append_until(now_ns() + TURN_NS, self.size)?;
            }
        }
        let count = times.len();
        let cpu_us = cpu_us_each(before, target.meter.read(), count);
        publisher.connection.finish()?;

        let mut outcome = Outcome { cpu_us, ..Outcome::default() };
        outcome.checked = true;
        outcome.delivery_errors.rejected = publisher.confirms.rejected;
        outcome.delivery_errors.lost =
            count.saturating_sub(objects.ready(&queue)? + publisher.confirms.rejected);
        let rate = count as f64 / seconds(published_ns);
        (outcome.rate, outcome.score) = (Some(rate), Some(rate));
        outcome.add_figure("confirmed", rate, "/s");
        outcome.add_figure_if("broker CPU per message", cpu_us, "us");
        describe(&mut outcome, &times, disk.as_ref());
        objects.delete_all()?;
        Ok(outcome)
    }
}

fn describe(outcome: &mut Outcome, times: &Histogram<u64>, disk: Option<&Disk>) {
    let (p50, p99) = outcome.percentiles("confirm", times);
    outcome.remark = format!("p50 {}, p99 {}", duration(p50), duration(p99));
    match disk {
        Some(disk) => {
            let (disk_p50, _) = outcome.percentiles("append and fdatasync", &disk.times);
            outcome.remark += &format!("; fdatasync p50 {}", duration(disk_p50));
        }
        None => outcome.notes.push("not compared with the disk, use --disk DIR".to_owned()),
    }
}

/// A temporary file for appends.
struct Disk {
    file: File,
    path: PathBuf,
    times: Histogram<u64>,
}

impl Disk {
    fn create(folder: &Path) -> Result<Self> {
        let path = folder.join(format!("warren-perf-{}.tmp", std::process::id()));
        let file = OpenOptions::new().create(true).append(true).open(&path);
        let file = file.map_err(|error| format!("--disk: {}: {error}", path.display()))?;
        Ok(Self { file, path, times: histogram() })
    }

    fn append_until(&mut self, until_ns: u64, size: usize) -> Result<()> {
        let bytes = vec![b'w'; size];
        let mut now = now_ns();
        while now < until_ns {
            let written = self.file.write_all(&bytes).and_then(|()| self.file.sync_data());
            written.map_err(|error| format!("--disk: {}: {error}", self.path.display()))?;
            let synced = now_ns();
            self.times.saturating_record(synced - now);
            now = synced;
        }
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
