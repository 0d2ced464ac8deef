//! Log lines as messages of the exchange `amq.rabbitmq.log`, with the level as routing key.

use std::time::Duration;

use crate::support::program::warren;
use crate::support::wire::*;

const EXCHANGE_CONFIG: &str = "[logging]\nexchange = ";

fn bind_queue(ch: Channel<'_>, queue: &str, level: &str) {
    ch.queue_declare(queue).ok();
    ch.queue_bind(queue, "amq.rabbitmq.log", level).ok();
}

/// Waits for the next line that contains `part`.
fn next_line(ch: Channel<'_>, queue: &str, part: &str) -> Delivery {
    eventually("a line", || ch.pull(queue).filter(|line| line.text().contains(part)))
}

/// Makes the broker log a warning.
fn fail_to_log_in(broker: &Broker) {
    let dial = Dial { password: "wrong".to_owned(), ..Dial::to(broker.address()) };
    dial.send_start_ok().next(0).method();
}

/// Makes the broker log a line of level `info`.
fn declare_missing_queue(conn: &Conn) {
    conn.channel(9).queue_declare("not-there").passive().expect_close(
        404,
        (50, 10),
        "...no queue 'not-there'",
    );
}

#[test]
fn log_lines_are_published_with_their_level_as_routing_key() {
    let Some(broker) = Broker::own_with(&format!("{EXCHANGE_CONFIG}\"info\"\n")) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queue(ch, "warnings", "warning");
    bind_queue(ch, "all", "#");
    fail_to_log_in(&broker);
    let line = next_line(ch, "warnings", "login refused");
    assert_eq!((line.exchange.as_str(), line.routing_key.as_str()), ("amq.rabbitmq.log", "warning"));
    assert_eq!(line.props.content_type.as_deref(), Some("text/plain"));
    assert_eq!(line.props.header("node").text(), "warren");
    assert!(line.props.timestamp.is_some_and(|at_s| at_s > 1_500_000_000) && !line.text().ends_with('\n'));
    declare_missing_queue(&conn);
    assert_eq!(next_line(ch, "all", "not-there").routing_key, "info");
    assert_eq!(ch.counts("warnings").0, 0);
    assert!(!broker.log().contains("not-there"), "the log file has its own level");
}

#[test]
fn json_log_lines_have_the_content_type_json() {
    let config = format!("{EXCHANGE_CONFIG}\"warn\"\nformat = \"json\"\n");
    let Some(broker) = Broker::own_with(&config) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queue(ch, "all", "#");
    fail_to_log_in(&broker);
    let line = next_line(ch, "all", "login refused");
    assert_eq!(line.props.content_type.as_deref(), Some("application/json"));
    let parsed: serde_json::Value = serde_json::from_str(&line.text()).expect("JSON");
    assert_eq!(parsed["fields"]["message"], "login refused");
}

#[test]
fn log_lines_are_published_only_while_enabled() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queue(ch, "all", "#");
    fail_to_log_in(&broker);
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(ch.counts("all").0, 0);
    broker.rewrite_config(&format!("{EXCHANGE_CONFIG}\"warn\"\n"));
    broker.signal("HUP");
    eventually("a line", || {
        fail_to_log_in(&broker);
        ch.pull("all").filter(|line| line.text().contains("login refused"))
    });
}

#[test]
fn consuming_log_lines_creates_no_further_log_lines() {
    let Some(broker) = Broker::own_with(&format!("{EXCHANGE_CONFIG}\"trace\"\n")) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queue(ch, "all", "#");
    ch.consume("all", "tag").no_ack().ok();
    fail_to_log_in(&broker);
    eventually("a line", || ch.delivery().text().contains("login refused").then_some(()));
    std::thread::sleep(Duration::from_millis(300));
    ch.cancel("tag").ok();
    std::thread::sleep(Duration::from_millis(300));
    let ready = ch.counts("all").0;
    assert!(ready < 20, "an idle broker published {ready} log lines");
}

#[test]
fn the_log_level_can_be_changed_at_runtime() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let run = |arguments: &[&str]| warren(&broker, arguments);
    let shown = run(&["log-level", "--output", "json"]).json();
    assert_eq!((&shown["filter"], &shown["exchange"]), (&"warn".into(), &"off".into()));
    declare_missing_queue(&conn);
    assert!(!broker.log().contains("not-there"));
    assert!(
        run(&["log-level", "info,warren::storage=debug"])
            .expect_success()
            .out
            .contains("info,warren::storage=debug")
    );
    declare_missing_queue(&conn);
    broker.log_with(&["not-there"]);
    let ch = conn.channel(1);
    bind_queue(ch, "all", "#");
    run(&["log-level", "--exchange", "error"]).expect_success();
    let shown = run(&["log-level", "--output", "json"]).json();
    assert_eq!(shown["filter"], "info,warren::storage=debug");
    assert_eq!(shown["exchange"], "error");
    let wrong = run(&["log-level", "verbose"]);
    assert!(wrong.code == 2 && wrong.err.contains("'verbose' is not a level"), "{}", wrong.err);
    let half_wrong = serde_json::json!({"filter": "debug", "exchange": "verbose"});
    assert_eq!(HttpApi::of(&broker).put("/log-level", &half_wrong).0, 400);
    assert_eq!(run(&["log-level", "--output", "json"]).json()["filter"], "info,warren::storage=debug");
}
