//! The costs of an ordinary broker, and `warren perf`, which measures them.

use std::process::Command;

use serde_json::Value;

use crate::support::broker::{Broker, program};

fn perf(broker: &Broker, line: &str) -> Value {
    let uri = format!("amqp://{}", broker.address());
    let mut command = Command::new(program());
    command.arg("perf").args(line.split(' ')).args(["-o", "json", "--uri", &uri, "--uri", &uri]);
    let output = command.args(["--pid", &broker.pid().to_string()]).output().expect("it starts");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn the_load_generator_behaves_like_applications() {
    let Some(broker) = Broker::own() else { return };
    for (line, figure) in [
        ("application -d 1 -P 3 -C 2 -Q 2 --persistent --confirm 1", "confirm_p50_us"),
        ("application -d 1 --quorum --prefetch 1 --confirm 100", "delivered_per_s"),
        ("rpc -d 1 -P 3 -C 2 --quorum", "round_trip_p50_us"),
    ] {
        let result = perf(&broker, line);
        assert!(
            result[figure].as_f64() > Some(0.0) && result["broker_CPU_per_message_us"].is_number(),
            "{result}"
        );
    }
}

#[test]
fn an_empty_data_directory_is_small() {
    let Some(mut broker) = Broker::own() else { return };
    for _ in 0..2 {
        let output = Command::new("du").arg("-sk").arg(broker.data_dir()).output().expect("du starts").stdout;
        let kib = String::from_utf8_lossy(&output)
            .split_whitespace()
            .next()
            .and_then(|kib| kib.parse::<u64>().ok());
        assert!(kib.is_some_and(|kib| kib < 5 * 1024), "{kib:?} KiB");
        broker.kill();
        broker.restart();
    }
}
