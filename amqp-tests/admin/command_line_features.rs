//! The commands for streams, producers, delayed messages and transactional messages.

use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::program::{CommandOutput, warren};
use crate::support::wait::eventually;

/// A broker whose commands all run in a vhost other than the default one.
struct Shell(Broker);

impl Shell {
    fn start(declarations: &[&str]) -> Option<Self> {
        let shell = Self(Broker::own()?);
        for object in ["vhost v/1", "permissions guest"].iter().chain(declarations) {
            shell.ok(&format!("declare {object}"));
        }
        Some(shell)
    }

    fn run(&self, line: &str) -> CommandOutput {
        warren(&self.0, &line.split(' ').chain(["--vhost", "v/1"]).collect::<Vec<_>>())
    }

    fn ok(&self, line: &str) -> String {
        self.run(line).expect_success().out
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, text: &str) {
        let output = self.run(line);
        assert!(output.code == code && output.err.contains(text), "{line}: {} {}", output.code, output.err);
    }

    /// The body is also the `message_id`.
    fn publish(&self, exchange: &str, key: &str, body: &str, headers: &Value) {
        self.ok(&format!(
            "publish {exchange} {key} {body} --property message_id={body} --property headers={headers}"
        ));
    }

    /// Waits until a column of the command's table has these cells.
    fn expect(&self, line: &str, column: &str, cells: &[&str]) {
        eventually(&format!("{column} of `{line}` to be {cells:?}"), || {
            let table = self.ok(&format!("{line} -o tsv"));
            let mut rows = table.lines().map(|row| row.split('\t'));
            let at = rows.next()?.position(|name| name == column)?;
            rows.filter_map(|mut row| row.nth(at)).eq(cells.iter().copied()).then_some(())
        });
    }
}

fn with_stream() -> Option<Shell> {
    let shell = Shell::start(&["queue s --type stream -a x-max-age=7D", "queue q"])?;
    for body in ["a", "b", "c", "d"] {
        shell.publish("", "s", body, &json!({}));
    }
    shell.expect("peek s", "id", &["0", "1", "2", "3"]);
    Some(shell)
}

#[test]
fn offsets_are_set_listed_and_deleted() {
    let Some(shell) = with_stream() else { return };
    shell.expect("list queues", "type", &["classic", "stream"]);
    for (start, offset, lag) in
        [("first", "0", "4"), ("-1", "3", "1"), ("1h", "0", "4"), ("2", "2", "2"), ("next", "4", "0")]
    {
        shell.ok(&format!("offsets set s a/b {start}"));
        shell.expect("offsets list s", "offset", &[offset]);
        shell.expect("offsets list s", "lag", &[lag]);
    }
    shell.fails("offsets set s a/b soon", 2, "first, last, next");
    shell.ok("offsets delete s a/b");
    shell.expect("offsets list s", "name", &[]);
    shell.fails("offsets delete s a/b", 4, "no offset 'a/b' of stream 's' in vhost 'v/1'");
    shell.fails("offsets list q", 4, "not a stream");
    shell.fails("offsets set q name first", 4, "no stream 'q'");
}

#[test]
fn a_range_of_a_stream_is_copied() {
    let Some(shell) = with_stream() else { return };
    for (range, matched) in
        [("--since 1h", 4), ("--before 1h", 0), ("--since 9000000000", 0), ("--before 9000000000", 4)]
    {
        assert_eq!(
            shell.run(&format!("copy s q {range} --dry-run -o json")).json()["matched"],
            matched,
            "{range}"
        );
    }
    shell.ok("copy s q --from-offset 1 --before-offset 3");
    shell.expect("peek q", "payload", &["b", "c"]);
    shell.fails("copy s q --since yesterday", 1, "an age such as");
    shell.fails("move s q", 2, "only be searched and copied");
    shell.fails("purge s", 2, "not supported by stream");
    shell.fails("get s", 2, "not supported by stream");
    shell.expect("peek s", "payload", &["a", "b", "c", "d"]);
}

#[test]
fn delayed_messages_are_listed_deleted_released_and_moved() {
    let objects =
        ["exchange x x-delayed-message -a x-delayed-type=fanout", "queue q", "queue other", "binding x q"];
    let Some(shell) = Shell::start(&objects) else { return };
    for (name, hours) in [("a", 4), ("b", 3), ("c", 2), ("d", 1)] {
        shell.publish(
            "x",
            name,
            name,
            &json!({"x-delay": hours * 3_600_000, "x-delay-id": format!("id-{name}")}),
        );
    }
    assert!(shell.ok("delayed delete x --dry-run").contains("4 messages match"));
    shell.expect("delayed list x", "delay_id", &["id-d", "id-c", "id-b", "id-a"]);
    shell.expect("delayed list x --offset 1 --count 2", "payload", &["c", "b"]);
    shell.ok("delayed delete x --delay-id id-a");
    shell.ok("delayed release x --message-id b");
    shell.ok("delayed move x other --routing-key c");
    shell.expect("delayed list x", "payload", &["d"]);
    shell.expect("peek q", "payload", &["b"]);
    shell.expect("peek other", "payload", &["c"]);
    shell.fails("delayed list amq.topic", 4, "amq.topic");
}

#[test]
fn transactions_are_listed_checked_and_resolved() {
    let exchange = "exchange x fanout -a x-transaction-check-queue=checks -a x-transaction-timeout=3600000";
    let Some(shell) = Shell::start(&[exchange, "queue q", "queue checks", "binding x q"]) else { return };
    for id in ["t/1", "t/2"] {
        shell.publish("x", "k", id, &json!({"x-transaction-id": id, "x-transaction-action": "prepare"}));
    }
    shell.expect("transactions list x --state pending", "transaction_id", &["t/1", "t/2"]);
    shell.expect("transactions list x --state in_doubt", "transaction_id", &[]);
    shell.ok("transactions check x t/2");
    shell.expect("peek checks", "payload", &["t/2"]);
    shell.ok("transactions rollback x t/2");
    assert_eq!(shell.ok("transactions commit x t/1"), "committed transaction 't/1' of exchange 'x'\n");
    shell.expect("peek q", "payload", &["t/1"]);
    shell.expect("transactions list x", "transaction_id", &[]);
    shell.fails("transactions commit x t/2", 2, "ALREADY_ROLLED_BACK");
    shell.fails("transactions commit x t/3", 4, "no transaction 't/3' of exchange 'x'");
}

#[test]
fn producers_are_listed_and_forgotten() {
    let Some(shell) = Shell::start(&["queue q -a x-producer-sequences=detect-gaps"]) else { return };
    for (name, number) in [("a", 7), ("b", 1), ("b", 1), ("b", 5)] {
        shell.publish("", "q", "body", &json!({"x-producer-name": name, "x-sequence-number": number}));
    }
    shell.expect("producers q", "highest", &["5", "7"]);
    shell.expect("producers q --count 1", "duplicates", &["1"]);
    shell.expect("producers q b", "missing", &["[[2,4]]"]);
    shell.ok("producers q b --forget");
    shell.expect("producers q", "name", &["a"]);
    shell.fails("producers q b", 4, "no producer 'b' of queue 'q'");
    shell.fails("producers q --forget", 1, "<NAME>");
}

#[test]
fn an_export_for_rabbitmq_warns_about_own_features() {
    let objects = [
        "queue s --type stream",
        "queue q -a x-tenant-header=t",
        "exchange x fanout -a x-transaction-check-queue=q",
        r#"policy p ^q {"trace":true}"#,
    ];
    let Some(shell) = Shell::start(&objects) else { return };
    let warnings = shell.run("export --for rabbitmq").expect_success().err;
    let names: Vec<_> = warnings.lines().filter_map(|line| line.rsplit(": ").next()).collect();
    assert_eq!(names, ["'q'", "'x'", "'p'"], "{warnings}");
}
