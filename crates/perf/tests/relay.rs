//! Complete runs against the built-in relay: correct delivery passes, injected errors are detected.

use clap::Parser;
use warren_perf::{Arguments, Faults, Relay, run};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    arguments: Arguments,
}

/// Runs a command line against a relay and returns the output or the error.
fn perf(faults: Faults, line: &str) -> Result<String, String> {
    let relay = Relay::start(0, faults).map_err(|error| error.to_string())?;
    let uri = format!("amqp://guest:guest@127.0.0.1:{}", relay.port());
    let arguments = ["perf"].into_iter().chain(line.split(' ')).chain([
        "--idle-timeout",
        "1",
        "--timeout",
        "30",
        "--uri",
        &uri,
    ]);
    let cli = Cli::try_parse_from(arguments).map_err(|error| error.to_string())?;
    let mut out = Vec::new();
    run(&cli.arguments, &mut out)?;
    String::from_utf8(out).map_err(|error| error.to_string())
}

#[track_caller]
fn passes(line: &str) {
    let text = perf(Faults::default(), line).unwrap_or_else(|error| panic!("{line}: {error}"));
    assert!(
        text.contains("all messages delivered once and in order") || text.contains("\"lost\":0"),
        "{line}: {text}"
    );
}

#[track_caller]
fn is_detected(faults: Faults, line: &str, expected: &str) {
    let error = perf(faults, line).expect_err("it passed");
    assert!(error.contains(expected), "{line}: {error}");
}

#[test]
fn messages_of_all_sizes_arrive() {
    passes("throughput -n 50000");
    passes("throughput -n 20000 --size 1024 --small-writes");
    passes("throughput -n 100 --size 300000");
}

#[test]
fn any_number_of_producers_consumers_and_queues_works() {
    passes("throughput -n 20000 -P 3 -C 2 -Q 5");
    passes("throughput -n 20000 -P 2 -C 4 -Q 1");
    passes("throughput -n 20000 -P 1 -C 1 -Q 300");
}

#[test]
fn applications_are_measured_and_checked() {
    passes("application -d 0.2 --warmup 0 -P 3 -C 2 -Q 2 --persistent --confirm 1");
    passes("application -d 0.2 --warmup 0 --prefetch 1 --in-flight 5");
}

#[test]
fn a_wrong_process_is_an_error() {
    is_detected(Faults::default(), "application --pid 1 --pid 1", "--pid 1 is given twice");
    if cfg!(target_os = "linux") {
        is_detected(Faults::default(), "application --pid 4294967295", "no such process");
    }
}

#[test]
fn all_exchanges_route() {
    passes("throughput -n 20000 --exchange direct -Q 4 --fanout 2 --keys 3 --bindings 10");
    passes("throughput -n 20000 --exchange topic -Q 4 --fanout 2 --keys 50 --bindings 100 -P 2 -C 3");
    passes("throughput -n 5000 --exchange fanout -Q 10 -C 2");
}

#[test]
fn confirms_and_acknowledgements_work() {
    passes(
        "throughput -n 20000 --durable --persistent --confirm 100 --manual-ack --prefetch 10 --multi-ack 100",
    );
}

#[test]
fn a_fixed_rate_is_kept() {
    passes("latency --duration 0.5 --warmup 0.1 --rate 2000");
    passes("throughput --duration 0.3 --warmup 0.1 --rate 1000 --output json");
}

#[test]
fn a_lost_message_is_detected() {
    is_detected(Faults { drop_every: 1000, ..Faults::default() }, "throughput -n 5000", "5 lost");
}

#[test]
fn confirmed_but_not_stored_messages_are_detected() {
    is_detected(Faults::default(), "confirm-latency --duration 0.2", "lost");
}

#[test]
fn a_duplicated_message_is_detected() {
    is_detected(Faults { duplicate_every: 1000, ..Faults::default() }, "throughput -n 5000", "5 duplicated");
}

#[test]
fn a_message_out_of_order_is_detected() {
    is_detected(Faults { swap_every: 1000, ..Faults::default() }, "throughput -n 5500", "5 out of order");
}

#[test]
fn contradictory_options_are_rejected() {
    is_detected(Faults::default(), "throughput --fanout 2", "--queues must be a multiple of --fanout");
    is_detected(Faults::default(), "throughput --keys 2", "need --exchange");
    is_detected(Faults::default(), "suite --only nonsense", "unknown scenario 'nonsense'");
}

#[test]
fn a_failed_connection_is_reported_in_one_line() {
    let cli = Cli::try_parse_from(["perf", "throughput", "--uri", "amqp://guest:guest@127.0.0.1:1"]);
    let error = run(&cli.unwrap_or_else(|error| panic!("{error}")).arguments, &mut Vec::new());
    let text = error.expect_err("nothing listens there");
    assert!(text.starts_with("127.0.0.1:1: cannot connect: ") && !text.contains('\n'), "{text}");
}
