//! Runs a set of scenarios and prints one table, optionally compared with another broker.

use std::io::Write;

use clap::{Args, FromArgMatches, Subcommand};

use crate::meter::Meter;
use crate::outcome::{Outcome, number};
use crate::scenario::Target;
use crate::uri::Uri;
use crate::{Common, OutputFormat, Result, Scenario, write_line};

/// Runs a set of scenarios and prints one table
///
/// CPU us: CPU time of the broker per message. x other: result relative to the broker of --against; above 1
/// is better than the other broker (compares rates; for latencies and delays the 99th percentiles, for idle
/// the memory). Memory figures need a broker that was just started.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct SuiteOptions {
    /// Run only these scenarios; comma-separated names from --list, or the groups "applications" and "bulk"
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Short runs that only check that everything works
    #[arg(long)]
    quick: bool,
    /// Use quorum queues in the group "applications"
    #[arg(long)]
    quorum: bool,
    /// Print the names and options of the scenarios without running them
    #[arg(long)]
    list: bool,
    /// Run each scenario against this broker as well
    #[arg(long, value_name = "URI")]
    against: Option<Uri>,
    /// Process ID of the other broker
    #[arg(long, value_name = "PID", requires = "against")]
    against_pid: Option<u32>,
    /// For confirm-latency: compare with appends to a file in DIR, ideally on the broker's disk
    #[arg(long, value_name = "DIR")]
    disk: Option<std::path::PathBuf>,
}

/// A scenario with its command line for `warren perf`.
struct Case {
    name: &'static str,
    options: &'static str,
    full: &'static str,
    quick: &'static str,
}

const fn case(name: &'static str, options: &'static str, full: &'static str, quick: &'static str) -> Case {
    Case { name, options, full, quick }
}

const fn load(name: &'static str, options: &'static str) -> Case {
    case(name, options, "--duration 5", "--duration 1 --warmup 0.3")
}

/// Applications come first. Among the others, those that measure memory do.
const CASES: [Case; 27] = [
    load("events", "application --prefetch 20"),
    load("durable", "application -P 4 -C 4 -Q 4 --persistent --confirm 100"),
    load("workers", "application -C 10 --prefetch 1 --persistent --confirm 100 --in-flight 200"),
    load("await-1", "application --persistent --confirm 1"),
    load("await-50", "application -P 50 -C 5 --persistent --confirm 1"),
    load("fleet", "application -P 300 -C 100 -Q 50 --rate 2000 --prefetch 10"),
    load("quiet", "application -P 10 -C 10 -Q 5 --rate 500 --persistent --confirm 1"),
    load("rpc", "rpc"),
    load("rpc-50", "rpc -P 50 -C 5"),
    case("idle", "idle", "-n 5000 --hold 5", "-n 100 --hold 1"),
    case("declare", "declare", "-n 100000", "-n 1000"),
    case("delays", "delays", "-n 100000 --min 3000 --max 10000", "-n 10000 --min 1000 --max 2000"),
    case("backlog-100k", BACKLOG, "-n 100000", "-n 10000"),
    case("backlog", BACKLOG, "-n 2000000", "-n 50000"),
    load("transient", "throughput --size 16"),
    load("transient-1k", "throughput --size 1024"),
    load("manual-ack", "throughput --size 16 --manual-ack --prefetch 1000 --multi-ack 100"),
    load("eight", "throughput --size 16 -P 8 -C 8 -Q 8"),
    load("shared-queue", "throughput --size 16 -P 8 -C 8 -Q 1 --manual-ack"),
    load("many-queues", "throughput --size 16 -P 8 -C 8 -Q 10000"),
    load("fanout", "throughput --size 16 --exchange topic -C 2 -Q 10 --fanout 10"),
    load("topic", "throughput --size 16 --exchange topic -Q 10 --keys 10 --bindings 1000"),
    load("small-writes", "throughput --size 16 --small-writes"),
    load("persistent", "throughput --size 1024 --durable --persistent --confirm 1000 --manual-ack"),
    load(
        "persistent-many",
        "throughput --size 1024 --durable --persistent --confirm 10 --manual-ack -P 100 -C 100 -Q 100",
    ),
    case("confirm-latency", "confirm-latency --size 1024", "--duration 5", "--duration 1"),
    case("latency", "latency --size 1024 --rate 10000", "--duration 10", "--duration 1"),
];

const BACKLOG: &str = "backlog --size 1024 --durable --persistent --confirm 1000";

/// The results of one scenario for the tested broker and the other broker.
struct CaseResult {
    own: Result<Outcome>,
    other: Option<Result<Outcome>>,
}

/// Runs the scenarios in order and continues after errors.
pub(crate) fn run(options: &SuiteOptions, common: &Common, out: &mut dyn Write) -> Result<()> {
    let cases = options.cases()?;
    if options.list {
        return cases
            .iter()
            .try_for_each(|case| write_line(out, &format!("{:16} {}", case.name, case.line(options))));
    }
    let target = common.target();
    let other = options.other(&target);
    if common.output == OutputFormat::Text {
        write_line(out, &header_line(other.is_some()))?;
    }
    let own_name = target.uri.to_string();
    let other_name = options.against.as_ref().map(Uri::to_string).unwrap_or_default();
    let mut problems = Vec::new();
    for case in cases {
        let row = CaseResult {
            own: case.measure(options, &target),
            other: other.as_ref().map(|other| case.measure(options, other)),
        };
        if common.output == OutputFormat::Text {
            write_line(out, &row.line(case))?;
        }
        for (result, broker) in [(Some(row.own), &own_name), (row.other, &other_name)] {
            let Some(result) = result else { continue };
            if let (Ok(outcome), OutputFormat::Json) = (&result, common.output) {
                write_line(out, &outcome.json(case.name, broker))?;
            }
            let problem = result.and_then(|outcome| outcome.check(broker)).err();
            problems.extend(problem.map(|problem| format!("{}: {problem}", case.name)));
        }
        if crate::control::interrupted() {
            break;
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}

impl SuiteOptions {
    fn cases(&self) -> Result<Vec<&'static Case>> {
        if let Some(unknown) = self.only.iter().find(|name| !CASES.iter().any(|case| case.is_named(name))) {
            let names: Vec<_> = CASES.iter().map(|case| case.name).collect();
            return Err(format!(
                "--only: unknown scenario '{unknown}', use applications, bulk, {}",
                names.join(", ")
            ));
        }
        let is_selected =
            |case: &&Case| self.only.is_empty() || self.only.iter().any(|name| case.is_named(name));
        Ok(CASES.iter().filter(is_selected).collect())
    }

    fn other(&self, target: &Target) -> Option<Target> {
        let uri = self.against.clone()?;
        let meter = Meter::of(self.against_pid.as_slice());
        Some(Target { uri, other_nodes: Vec::new(), meter, ..target.clone() })
    }
}

impl Case {
    /// Whether this is the name of the scenario or of its group.
    fn is_named(&self, name: &str) -> bool {
        let is_application = self.options.starts_with("application") || self.options.starts_with("rpc");
        name == self.name || name == if is_application { "applications" } else { "bulk" }
    }

    fn line(&self, suite: &SuiteOptions) -> String {
        let quorum = if suite.quorum && self.is_named("applications") { " --quorum" } else { "" };
        format!("{}{quorum} {}", self.options, if suite.quick { self.quick } else { self.full })
    }

    fn scenario(&self, options: &SuiteOptions) -> Result<Scenario> {
        let command = Scenario::augment_subcommands(clap::Command::new("perf").no_binary_name(true));
        let parsed = command.try_get_matches_from(self.line(options).split(' '));
        let mut scenario = parsed
            .and_then(|matches| Scenario::from_arg_matches(&matches))
            .map_err(|error| format!("{}: {error}", self.name))?;
        if let Scenario::ConfirmLatency(confirm) = &mut scenario {
            confirm.disk.clone_from(&options.disk);
        }
        Ok(scenario)
    }

    fn measure(&self, options: &SuiteOptions, target: &Target) -> Result<Outcome> {
        self.scenario(options)?.measure(target)
    }
}

impl CaseResult {
    fn line(&self, case: &Case) -> String {
        let own = self.own.as_ref().ok();
        let text = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), number);
        let mut line = format!(
            "{:16} {:>11} {:>8}",
            case.name,
            text(own.and_then(|own| own.rate)),
            text(own.and_then(|own| own.cpu_us)),
        );
        if let Some(other) = &self.other {
            let other = other.as_ref().ok();
            let scores = own.and_then(|own| own.score).zip(other.and_then(|other| other.score));
            let ratio = scores.map(|(own, other)| own / other);
            line += &format!(" {:>8} {:>12}", text(ratio), text(other.and_then(|other| other.cpu_us)));
        }
        let remark = match &self.own {
            Ok(outcome) => outcome
                .delivery_errors
                .summary()
                .map_or_else(|| outcome.remark.clone(), |errors| format!("FAILED: {errors}")),
            Err(error) => format!("FAILED: {error}"),
        };
        format!("{line}  {remark}")
    }
}

fn header_line(has_other: bool) -> String {
    let mut head = format!("{:16} {:>11} {:>8}", "scenario", "per second", "CPU us");
    if has_other {
        head += &format!(" {:>8} {:>12}", "x other", "other CPU us");
    }
    head + "  remark"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_case_can_be_parsed() {
        for quick in [false, true] {
            let options = SuiteOptions { quick, quorum: quick, ..SuiteOptions::default() };
            for case in &CASES {
                case.scenario(&options).unwrap();
            }
        }
    }
}
