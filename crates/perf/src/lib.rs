//! `warren perf`: a load generator for AMQP 0-9-1 brokers that verifies every message.
//!
//! It shares no code with the broker, so that it does not share its errors either. It uses little CPU time:
//! sockets are blocking, publishes are encoded once, and deliveries are parsed in place.
//!
//! From low to high level: `wire`, `method`, `input` (AMQP encoding), `connection`, `temporary_objects`
//! (queues and exchanges of a run), `publish`, `confirms`, `publisher`, `ledger` (received messages), `load`
//! (producers and consumers), `scenario` (measurements), `suite` (all scenarios in one table).

mod clock;
mod confirms;
mod connection;
mod control;
mod input;
mod ledger;
mod load;
mod meter;
mod method;
mod outcome;
mod publish;
mod publisher;
mod read_delay;
mod scenario;
mod suite;
mod temporary_objects;
mod uri;
mod wire;

use std::io::Write;

use clap::{Args, Subcommand, ValueEnum};

use clock::now_ns;
use control::watch_signals;
use meter::Meter;
use outcome::Outcome;
use scenario::Target;
use scenario::application::ApplicationOptions;
use scenario::backlog::BacklogOptions;
use scenario::confirm_latency::ConfirmLatencyOptions;
use scenario::declare::DeclareOptions;
use scenario::delays::DelaysOptions;
use scenario::idle::IdleOptions;
use scenario::rpc::RpcOptions;
use scenario::throughput::{LatencyOptions, ThroughputOptions};
use suite::SuiteOptions;
use uri::Uri;

/// An error is one line that names the broker.
type Result<T> = std::result::Result<T, String>;

const EXAMPLES: &str = "\
Examples:
  warren perf suite --only applications --pid $(pgrep -f 'warren server')
  warren perf application -P 50 -C 5 --persistent --confirm 1
  warren perf application --quorum --confirm 1 --uri amqp://node1 --uri amqp://node2 --uri amqp://node3
  warren perf throughput --pid $(pgrep -f 'warren server')
  warren perf throughput --size 1024 --durable --persistent --confirm 1000 --manual-ack
  warren perf throughput --exchange topic -P 2 -C 4 -Q 10 --fanout 2 --keys 100
  warren perf latency --rate 10000 --duration 20
  warren perf confirm-latency --disk /var/lib/warren
  warren perf suite --only transient,persistent --against amqp://guest:guest@127.0.0.1:5673";

/// Generates load on an AMQP 0-9-1 broker and checks that every message arrives once and in order.
///
/// The names of queues and exchanges start with warren-perf-; they are deleted at the end. The exit status is
/// not 0 after an error, or if messages were lost, duplicated, out of order or damaged.
///
/// CPU time per message (needs --pid) is more reliable than a rate, because other processes hardly influence
/// it.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    scenario: Scenario,
    #[command(flatten)]
    common: Common,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options of all scenarios")]
struct Common {
    /// AMQP address of the broker: amqp://USER:PASSWORD@HOST:PORT/VHOST. Repeat it for the nodes of a cluster;
    /// producers and consumers connect to them in turn
    #[arg(long, global = true, value_name = "URI", default_value = "amqp://guest:guest@127.0.0.1:5672/%2f")]
    uri: Vec<Uri>,
    /// Process ID of the broker, to report its CPU time and memory (Linux, same machine); repeat it to report
    /// the total of several nodes
    #[arg(long, global = true, value_name = "PID")]
    pid: Vec<u32>,
    /// Output format
    #[arg(long, short, global = true, value_enum, default_value = "text")]
    output: OutputFormat,
    /// Timeout for each run in seconds
    #[arg(long, global = true, value_name = "S", default_value_t = 300)]
    timeout: u64,
    /// Missing messages count as lost after this number of seconds without a delivery
    #[arg(long, global = true, value_name = "S", default_value_t = 5)]
    idle_timeout: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    /// Human-readable text
    Text,
    /// One JSON object per run and line
    Json,
}

#[derive(Subcommand, Clone, Debug)]
enum Scenario {
    Application(ApplicationOptions),
    Rpc(RpcOptions),
    Throughput(ThroughputOptions),
    Latency(LatencyOptions),
    ConfirmLatency(ConfirmLatencyOptions),
    Backlog(BacklogOptions),
    Idle(IdleOptions),
    Declare(DeclareOptions),
    Delays(DelaysOptions),
    Suite(SuiteOptions),
}

/// Runs a command and writes the results to `out`.
///
/// # Errors
/// If the run fails or messages were not delivered correctly. The results are written first.
pub fn run(arguments: &Arguments, out: &mut dyn Write) -> Result<()> {
    watch_signals();
    now_ns();
    for (at, pid) in arguments.common.pid.iter().enumerate() {
        if arguments.common.pid[..at].contains(pid) {
            return Err(format!("--pid {pid} is given twice"));
        }
        if cfg!(target_os = "linux") && Meter::of(&[*pid]).read().is_none() {
            return Err(format!("--pid {pid}: there is no such process on this machine"));
        }
    }
    match &arguments.scenario {
        Scenario::Suite(options) => suite::run(options, &arguments.common, out),
        scenario => {
            let target = arguments.common.target();
            let outcome = scenario.measure(&target)?;
            let broker = target.uri.to_string();
            match arguments.common.output {
                OutputFormat::Json => write_line(out, &outcome.json(scenario.name(), &broker))?,
                OutputFormat::Text => outcome.lines().iter().try_for_each(|line| write_line(out, line))?,
            }
            outcome.check(&broker)
        }
    }
}

impl Common {
    fn target(&self) -> Target {
        let (uri, other_nodes) =
            self.uri.split_first().unwrap_or_else(|| unreachable!("--uri has a default"));
        Target {
            uri: uri.clone(),
            other_nodes: other_nodes.to_vec(),
            meter: Meter::of(&self.pid),
            timeout_ns: self.timeout.saturating_mul(1_000_000_000),
            idle_timeout_ns: self.idle_timeout.saturating_mul(1_000_000_000),
        }
    }
}

impl Scenario {
    fn name(&self) -> &'static str {
        match self {
            Self::Application(_) => "application",
            Self::Rpc(_) => "rpc",
            Self::Throughput(_) => "throughput",
            Self::Latency(_) => "latency",
            Self::ConfirmLatency(_) => "confirm-latency",
            Self::Backlog(_) => "backlog",
            Self::Idle(_) => "idle",
            Self::Declare(_) => "declare",
            Self::Delays(_) => "delays",
            Self::Suite(_) => "suite",
        }
    }

    fn measure(&self, target: &Target) -> Result<Outcome> {
        match self {
            Self::Application(options) => options.run(target),
            Self::Rpc(options) => options.run(target),
            Self::Throughput(options) => options.run(target),
            Self::Latency(options) => options.run(target),
            Self::ConfirmLatency(options) => options.run(target),
            Self::Backlog(options) => options.run(target),
            Self::Idle(options) => options.run(target),
            Self::Declare(options) => options.run(target),
            Self::Delays(options) => options.run(target),
            Self::Suite(_) => Err(format!("{} is not a measurement", self.name())),
        }
    }
}

fn write_line(out: &mut dyn Write, line: &str) -> Result<()> {
    let written = writeln!(out, "{line}").and_then(|()| out.flush());
    written.map_err(|error| format!("cannot write the results: {error}"))
}
