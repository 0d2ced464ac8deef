//! Producers and consumers that behave like applications: one message at a time, each different from the last.

use clap::Args;

use crate::Result;
use crate::load::Load;
use crate::load::options::{Exchange, LoadOptions, Style, body_size};
use crate::outcome::Outcome;
use crate::scenario::throughput::{Times, positive};
use crate::scenario::{Target, throughput};

/// Simulates typical applications: each message has an ID and a trace header, and is written and acknowledged
/// individually
#[derive(Args, Clone, Debug)]
pub(crate) struct ApplicationOptions {
    /// Number of publishing connections
    #[arg(short = 'P', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    producers: u16,
    /// Number of consuming connections; 0: publish only
    #[arg(short = 'C', long, value_name = "N", default_value_t = 1)]
    consumers: u16,
    /// Number of durable queues; producers and consumers are distributed over them
    #[arg(short = 'Q', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=20_000))]
    queues: u16,
    /// Size of a message body in bytes, at least 16
    #[arg(short, long, value_name = "BYTES", default_value = "1024", value_parser = body_size)]
    size: usize,
    /// Publish persistent messages
    #[arg(long)]
    persistent: bool,
    /// Declare quorum queues, which a cluster replicates
    #[arg(long)]
    quorum: bool,
    /// At most N unconfirmed messages per producer; 1 also reports the confirm latency; 0: no confirms
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    confirm: u64,
    /// Prefetch per consumer and queue; 0: no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    prefetch: u16,
    /// Publish N messages per second in total, instead of as many as possible
    #[arg(long, value_name = "N", value_parser = positive)]
    rate: Option<f64>,
    /// Without --rate: maximum number of messages that are published but not yet consumed
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    in_flight: u64,
    #[command(flatten)]
    times: Times,
}

impl ApplicationOptions {
    pub(crate) fn run(&self, target: &Target) -> Result<Outcome> {
        let quorum = ("x-queue-type".to_owned(), "quorum".to_owned());
        let options = LoadOptions {
            producers: self.producers,
            consumers: self.consumers,
            queues: self.queues,
            size: Some(self.size),
            durable: true,
            persistent: self.persistent,
            confirm: self.confirm,
            manual_ack: true,
            prefetch: self.prefetch,
            multi_ack: 1,
            exchange: Exchange::Default,
            fanout: 1,
            keys: 1,
            bindings: 0,
            small_writes: true,
            no_read_delay: true,
            queue_argument: self.quorum.then_some(quorum).into_iter().collect(),
            style: Style::Application { in_flight: self.in_flight },
        };
        let load = Load { target, options: &options, size: self.size, messages: None, rate: self.rate };
        throughput::run(&load, self.times)
    }
}
