//! Complete runs of `warren perf`. The unit tests of its ledger cover lost, repeated and swapped messages.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::broker::{Broker, program};
use crate::support::http_api::HttpApi;

/// An address at which no broker listens.
const NOWHERE: &str = "127.0.0.1:1";

/// Runs a command line against the broker at `address`, and returns its output or its error.
fn perf(address: &str, line: &str) -> Result<String, String> {
    let mut command = Command::new(program());
    command.arg("perf").args(line.split(' ')).args(["--uri", &format!("amqp://{address}")]);
    let output = command.output().expect("it starts");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[track_caller]
fn assert_all_pass(lines: &[&str]) {
    let Some(broker) = Broker::temporary() else { return };
    for line in lines {
        let text = perf(broker.address(), line).unwrap_or_else(|error| panic!("{line}: {error}"));
        let is_checked =
            text.contains("all messages delivered once and in order") || text.contains("\"lost\":0");
        assert!(is_checked, "{line}: {text}");
    }
}

#[track_caller]
fn assert_fails(address: &str, line: &str, expected: &str) {
    let error = perf(address, line).expect_err("it passed");
    assert!(error.contains(expected), "{line}: {error}");
}

#[test]
fn messages_of_all_sizes_arrive() {
    assert_all_pass(&[
        "throughput -n 50000",
        "throughput -n 20000 --size 1024 --small-writes",
        "throughput -n 100 --size 300000",
    ]);
}

#[test]
fn any_number_of_producers_consumers_and_queues_works() {
    assert_all_pass(&[
        "throughput -n 20000 -P 3 -C 2 -Q 5",
        "throughput -n 20000 -P 2 -C 4 -Q 1",
        "throughput -n 20000 -P 1 -C 1 -Q 300",
    ]);
}

#[test]
fn applications_are_checked() {
    assert_all_pass(&[
        "application -d 0.2 --warmup 0 -P 3 -C 2 -Q 2 --persistent --confirm 1",
        "application -d 0.2 --warmup 0 --prefetch 1 --in-flight 5",
    ]);
}

#[test]
fn applications_are_measured() {
    let Some(broker) = Broker::own() else { return };
    // The second `--uri` stands for another node of a cluster.
    let options = format!("-o json --uri amqp://{} --pid {}", broker.address(), broker.pid());
    for (line, figure) in [
        ("application -d 1 -P 3 -C 2 -Q 2 --persistent --confirm 1", "confirm_p50_us"),
        ("application -d 1 --quorum --prefetch 1 --confirm 100", "delivered_per_s"),
        ("rpc -d 1 -P 3 -C 2 --quorum", "round_trip_p50_us"),
    ] {
        let output = perf(broker.address(), &format!("{line} {options}"));
        let output = output.unwrap_or_else(|error| panic!("{line}: {error}"));
        let result: Value = serde_json::from_str(&output).expect("JSON");
        assert!(
            result[figure].as_f64() > Some(0.0) && result["broker_CPU_per_message_us"].is_number(),
            "{result}"
        );
    }
}

#[test]
fn all_exchanges_route() {
    assert_all_pass(&[
        "throughput -n 20000 --exchange direct -Q 4 --fanout 2 --keys 3 --bindings 10",
        "throughput -n 20000 --exchange topic -Q 4 --fanout 2 --keys 50 --bindings 100 -P 2 -C 3",
        "throughput -n 5000 --exchange fanout -Q 10 -C 2",
    ]);
}

#[test]
fn confirms_and_acknowledgements_work() {
    assert_all_pass(&[
        "throughput -n 20000 --durable --persistent --confirm 100 --manual-ack --prefetch 10 --multi-ack 100",
    ]);
}

#[test]
fn a_fixed_rate_is_kept() {
    assert_all_pass(&[
        "latency --duration 0.5 --warmup 0.1 --rate 2000",
        "throughput --duration 0.3 --warmup 0.1 --rate 1000 --output json",
    ]);
}

#[test]
fn a_run_fails_if_the_broker_drops_messages() {
    let Some(broker) = Broker::temporary() else { return };
    // A message that exceeds the limit in bytes is confirmed, and dropped at once unless a consumer is waiting.
    let policy = json!({"pattern": "^warren-perf-", "definition": {"max-length-bytes": 1}});
    assert_eq!(HttpApi::of(&broker).put("/policies/%2F/drop", &policy).0, 201);
    assert_fails(broker.address(), "confirm-latency --duration 0.2", " lost");
    assert_fails(broker.address(), "throughput -n 5000 --manual-ack --prefetch 1 --idle-timeout 1", " lost");
}

#[test]
fn a_wrong_process_is_an_error() {
    assert_fails(NOWHERE, "application --pid 1 --pid 1", "--pid 1 is given twice");
    if cfg!(target_os = "linux") {
        assert_fails(NOWHERE, "application --pid 4294967295", "no such process");
    }
}

#[test]
fn contradictory_options_are_rejected() {
    let Some(broker) = Broker::temporary() else { return };
    assert_fails(broker.address(), "throughput --fanout 2", "--queues must be a multiple of --fanout");
    assert_fails(broker.address(), "throughput --keys 2", "need --exchange");
    assert_fails(broker.address(), "suite --only nonsense", "unknown scenario 'nonsense'");
}

#[test]
fn a_failed_connection_is_reported_in_one_line() {
    let error = perf(NOWHERE, "throughput").expect_err("nothing listens there");
    assert!(
        error.starts_with("warren: 127.0.0.1:1: cannot connect: ") && error.lines().count() == 1,
        "{error}"
    );
}
