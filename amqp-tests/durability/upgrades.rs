//! A single node with the data directory of an earlier or later release.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::durability::startup::startup_error;
use crate::support::fixtures::{self, FIFTY_YEARS_MS};
use crate::support::kill_at_sync::KillAtSync;
use crate::support::program::warren;
use crate::support::wire::*;

/// Returns the version that only the tests have.
fn next_version() -> u16 {
    fixtures::newest_version() + 1
}

/// The same objects exist in the cold store and in the log.
const PLACES: [&str; 2] = ["cold", "log"];

/// Writes each kind of log record and row.
fn fill(broker: &Broker, place: &str) {
    let conn = broker.connect();
    let (ch, tx) = (conn.channel(1), conn.channel(2));
    let [plain, quorum, unique, retry, later] = names(place);
    ch.queue_declare(&plain).durable().arg("x-max-priority", 5).ok();
    ch.queue_declare(&quorum).durable().arg("x-queue-type", "quorum").ok();
    ch.queue_declare(&unique).durable().arg("x-message-deduplication", true).ok();
    ch.queue_declare(&retry)
        .durable()
        .arg("x-delayed-retry-type", "all")
        .arg("x-delayed-retry-min", 1000)
        .ok();
    ch.exchange_declare(&later, "x-delayed-message").durable().arg("x-delayed-type", "fanout").ok();
    ch.queue_bind(&plain, &later, "").ok();
    ch.confirm_select().ok();
    for queue in [&plain, &quorum] {
        for (body, priority) in [("settled", 5), ("low", 0), ("high", 5)] {
            let props = Props { priority: Some(priority), ..Props::default() };
            ch.publish("", queue, body).props(props).persistent().send();
        }
    }
    ch.publish("", &unique, "first").header("x-deduplication-header", "id").persistent().send();
    ch.publish("", &retry, "again").persistent().send();
    let props = Props { message_id: Some(place.into()), ..Props::default() };
    ch.publish(&later, "", "delayed")
        .props(props)
        .header("x-delay", Value::I64(FIFTY_YEARS_MS))
        .persistent()
        .send();
    assert_eq!(ch.confirms(1, 9), [true; 9]);
    ch.pull_soon(&quorum);
    for queue in [&quorum, &retry] {
        ch.reject(ch.get_soon(queue).tag).requeue().send();
    }
    tx.tx_select().ok();
    tx.ack(tx.get_soon(&plain).tag).send();
    tx.publish("", &plain, "committed").persistent().send();
    tx.tx_commit().ok();
    fixtures::fill_features(&broker.connect(), &HttpApi::of(broker), place);
}

fn check(broker: &Broker, place: &str) {
    let conn = broker.connect();
    let ch = conn.channel(1);
    let [plain, quorum, unique, retry, later] = names(place);
    ch.publish(&later, "", "routed").send();
    assert_eq!(ch.pull_all(&plain), ["high", "low", "committed", "routed"]);
    let requeued = ch.pull_soon(&quorum);
    assert_eq!(requeued.props.header("x-delivery-count").int(), 1);
    assert_eq!([requeued.text(), ch.pull_soon(&quorum).text()], ["high", "low"]);
    ch.publish("", &unique, "second").header("x-deduplication-header", "id").send();
    assert_eq!(ch.pull_all(&unique), ["first"]);
    assert_eq!(ch.pull_soon(&retry).text(), "again");
    let (_, found) =
        HttpApi::of(broker).post("/messages/search", &json!({"vhost": "/", "message_id": place}));
    assert_eq!(found["messages"][0]["delayed_exchange"], later.as_str());
    fixtures::check_features(&broker.connect(), &HttpApi::of(broker), place);
}

fn names(place: &str) -> [String; 5] {
    ["plain", "quorum", "unique", "retry", "later"].map(|name| format!("{place}.{name}"))
}

/// Starts a broker with the golden data directory.
fn broker_with_golden_data() -> Option<Broker> {
    let mut broker = Broker::with_small_log()?;
    let (archive, dir) = (fixtures::archive("node"), broker.data_dir().with_file_name(""));
    fixtures::write_if_requested(&archive, || {
        fill(&broker, PLACES[0]);
        broker.connect().channel(1).fill_log();
        std::thread::sleep(std::time::Duration::from_secs(3));
        fill(&broker, PLACES[1]);
        broker.terminate();
        assert!(broker.await_end());
        fixtures::pack(&dir, &archive);
    });
    broker.kill();
    fixtures::unpack(&archive, &dir);
    broker.restart();
    Some(broker)
}

/// Returns a stopped broker with the golden data directory of a cluster version.
fn stopped_broker_with_data_of(version: u16) -> Option<Broker> {
    let mut broker = Broker::with_small_log()?;
    broker.kill();
    fixtures::unpack(&fixtures::archive_of(version, "node"), &broker.data_dir().with_file_name(""));
    Some(broker)
}

fn status(broker: &Broker) -> String {
    warren(broker, &["cluster", "status"]).expect_success().out
}

// behaviour 513
#[test]
fn data_of_every_earlier_version_is_read_by_every_later_release() {
    for version in 1..fixtures::newest_version() {
        for release in [&[][..], &[fixtures::NEXT_RELEASE]] {
            let Some(mut broker) = stopped_broker_with_data_of(version) else { return };
            broker.restart_with(release);
            assert!(fixtures::version_of(&broker.data_dir()) > 1, "the first release must refuse the data");
            check(&broker, PLACES[1]);
            broker.kill();
            broker.restart_with(release);
            check(&broker, PLACES[0]);
        }
    }
}

// behaviour 513
#[test]
fn a_kill_at_any_step_of_a_conversion_loses_nothing() {
    let (killer, mut marked) = (KillAtSync::compile(), Vec::new());
    for sync in (1..).step_by(if is_long() { 1 } else { 3 }) {
        let Some(mut broker) = stopped_broker_with_data_of(1) else { return };
        let mut command = Command::new(program());
        command.args([
            "server",
            "--bind",
            "127.0.0.1:0",
            "--management-bind",
            "off",
            "--metrics-bind",
            "off",
        ]);
        command.arg("--data-dir").arg(broker.data_dir()).envs(killer.at(sync));
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts");
        let has_started = BufReader::new(process.stdout.take().expect("a pipe")).lines().next().is_some();
        if has_started {
            process.kill().expect("the broker can be killed");
        }
        assert_eq!(process.wait().expect("the broker ends").signal(), Some(9), "sync {sync}");
        marked.push(fixtures::version_of(&broker.data_dir()) > 1);
        broker.restart();
        assert!(status(&broker).contains(&format!("cluster version {}\n", fixtures::newest_version())));
        PLACES.iter().for_each(|place| check(&broker, place));
        if has_started {
            break;
        }
    }
    assert!(
        matches!(marked[..], [false, .., true, true]),
        "kills must hit before and in the conversion: {marked:?}"
    );
}

// behaviour 514
#[test]
fn without_disk_space_for_the_conversion_the_data_is_unchanged() {
    let Some(mut broker) = stopped_broker_with_data_of(1) else { return };
    let (dir, config) = (broker.data_dir(), broker.data_dir().with_file_name("full.toml"));
    std::fs::write(&config, "[disk]\nfree_bytes_min = 1125899906842624\n").expect("a file");
    let before = fixtures::checksums(&dir);
    let error = startup_error(&dir, "127.0.0.1:0", &["--config", config.to_str().expect("text")]);
    assert!(
        error.contains("not enough disk space to convert") && error.contains(" more or lower"),
        "{error}"
    );
    assert_eq!(fixtures::checksums(&dir), before);
    broker.restart();
    PLACES.iter().for_each(|place| check(&broker, place));
}

#[test]
fn data_is_read_before_and_after_an_upgrade_and_after_a_return() {
    for finalizes in [false, true] {
        let Some(mut broker) = broker_with_golden_data() else { return };
        broker.kill();
        broker.restart_as_next_release();
        check(&broker, PLACES[0]);
        if finalizes {
            warren(&broker, &["cluster", "finalize-upgrade"]).expect_success();
            broker.kill();
            let error = startup_error(&broker.data_dir(), "127.0.0.1:0", &[]);
            assert!(error.contains("a finalized upgrade cannot be reversed"), "{error}");
            broker.restart_as_next_release();
        } else {
            broker.kill();
            broker.restart();
        }
        let version = if finalizes { next_version() } else { fixtures::newest_version() };
        assert!(status(&broker).contains(&format!("cluster version {version}\n")));
        check(&broker, PLACES[1]);
    }
}

#[test]
fn an_upgrade_is_finalized_after_the_configured_time() {
    let Some(mut broker) = Broker::with_small_log() else { return };
    broker.kill();
    broker.restart_as_next_release();
    let newest = format!("cluster version {}", next_version());
    let pending =
        format!("cluster version {} (all nodes support {}", fixtures::newest_version(), next_version());
    assert!(status(&broker).contains(&format!("{pending}, which takes effect within 60 min)")));
    for (after_s, expected) in [(0, format!("{pending}: run `warren cluster")), (2, format!("{newest}\n"))] {
        assert_eq!(fixtures::version_of(&broker.data_dir()), fixtures::newest_version());
        broker.rewrite_config(&format!("[node]\nfinalize_upgrade_after_s = {after_s}\n"));
        broker.kill();
        broker.restart_as_next_release();
        eventually(&expected, || status(&broker).contains(&expected).then_some(()));
    }
    assert_eq!(fixtures::version_of(&broker.data_dir()), next_version());
}

#[test]
fn data_of_a_later_release_is_refused_and_unchanged() {
    let format = format!(
        "warren formats {}, cluster version {} of release 9.1.0\n",
        fixtures::revision(),
        next_version()
    );
    check_refusal(&format, "install Warren 9.1.0");
}

#[test]
fn data_of_an_older_development_build_is_refused_and_unchanged() {
    for format in ["warren data format 2\n", "warren cluster version 2 of release 0.1.0\n"] {
        check_refusal(format, "start that build again and run `warren backup FILE`");
    }
}

fn check_refusal(format: &str, reason: &str) {
    let Some(mut broker) = Broker::with_small_log() else { return };
    broker.kill();
    let dir = broker.data_dir();
    std::fs::write(dir.join("FORMAT"), format).expect("a file");
    let before = fixtures::checksums(&dir);
    let error = startup_error(&dir, "127.0.0.1:0", &["--salvage"]);
    assert!(error.contains(reason), "{error}");
    assert_eq!(fixtures::checksums(&dir), before);
}
