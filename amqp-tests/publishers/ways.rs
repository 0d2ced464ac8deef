//! The ways into a queue. Each cell of the table in `docs/reference/ways-into-a-queue.md` is a test, which
//! takes the expected result from that page.

use serde_json::json;

use crate::support::backup::BackupFile;
use crate::support::wire::*;

const GUIDE: &str = include_str!("../../docs/reference/ways-into-a-queue.md");

/// The columns of the table.
#[derive(Clone, Copy, PartialEq)]
enum Check {
    DropHead,
    RejectPublish,
    Deduplication,
    Sequences,
    Tenants,
}

impl Check {
    fn arguments(self) -> Table {
        let rejecting =
            |length: i32| table([("x-max-length", length.into()), ("x-overflow", "reject-publish".into())]);
        match self {
            Self::DropHead => table([("x-max-length", 1.into())]),
            Self::RejectPublish => rejecting(1),
            Self::Deduplication => {
                table([("x-message-deduplication", true.into()), ("x-cache-size", 9.into())])
            }
            Self::Sequences => table([("x-producer-sequences", "deduplicate".into())]),
            Self::Tenants => [rejecting(6), table([("x-tenant-header", "tenant".into())])].concat(),
        }
    }
}

/// All messages of a tenant have the same ID and the same sequence number.
fn headers(tenant: &str) -> Table {
    let names =
        ["tenant", "x-deduplication-header", "x-producer-name"].map(|name| (name, Value::from(tenant)));
    [table(names), table([("x-sequence-number", 1.into())])].concat()
}

fn send(ch: Channel<'_>, exchange: &str, key: &str, body: &str, more: Table) {
    let props = Props { headers: Some([headers("a"), more].concat()), ..Props::default() };
    ch.publish(exchange, key, body).props(props).persistent().send();
}

fn start_shovel(api: &HttpApi, source: &str, mut value: serde_json::Value) {
    (value["src-uri"], value["dest-uri"], value["src-queue"]) =
        (json!("amqp://"), json!("amqp://"), json!(source));
    assert!(api.put("/parameters/shovel/%2F/s", &json!({"value": value})).0 < 300);
}

/// Sends the message `new` to the queue `q`. Returns true if its sender was refused and still has it.
fn enter(way: &str, ch: Channel<'_>, api: &HttpApi, is_refusal_expected: bool) -> bool {
    ch.queue_declare("source").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    ch.queue_declare("witness").durable().ok();
    ch.exchange_declare("waiting", "x-delayed-message")
        .durable()
        .arg("x-delayed-type", "fanout")
        .arg("x-transaction-check-queue", "source")
        .ok();
    for queue in ["q", "witness"] {
        ch.queue_bind(queue, "amq.fanout", "").ok();
        ch.queue_bind(queue, "waiting", "").ok();
    }
    match way {
        "publish" => return ch.offer("q", [("new".to_owned(), headers("a"))]) == [false],
        "transaction" => {
            let tx = ch.conn.channel(2);
            tx.tx_select().ok();
            send(tx, "", "q", "new", Table::new());
            if is_refusal_expected {
                tx.tx_commit().expect_close(406, (90, 20), "...rejects publishes");
            } else {
                tx.tx_commit().ok();
            }
            return is_refusal_expected;
        }
        "delay" => send(ch, "waiting", "", "new", table([("x-delay", 1.into())])),
        "commit" => {
            for action in ["prepare", "commit"] {
                send(
                    ch,
                    "waiting",
                    "",
                    "new",
                    table([("x-transaction-id", "t".into()), ("x-transaction-action", action.into())]),
                );
            }
        }
        _ => send(ch, "", "source", "new", Table::new()),
    }
    match way {
        "dead-lettering" => ch.reject(ch.get_soon("source").tag).send(),
        "job" => {
            ch.await_ready("source", 1);
            let job =
                api.job("/queues/%2F/source/messages/move", &json!({"filter": {}, "destination_queue": "q"}));
            return job["failed"] == 1 && ch.pull_soon("source").text() == "new";
        }
        "job, several targets" => {
            ch.await_ready("source", 1);
            let body = json!({"filter": {}, "destination_exchange": "amq.fanout"});
            assert_eq!(api.job("/queues/%2F/source/messages/move", &body)["done"], 1);
        }
        "shovel" => start_shovel(api, "source", json!({"dest-exchange": "amq.fanout"})),
        _ => {}
    }
    // The broker has one shard, which gets the message for both queues together.
    ch.pull_soon("witness");
    if way != "shovel" {
        return false;
    }
    api.delete("/parameters/shovel/%2F/s");
    if is_refusal_expected {
        return ch.pull_soon("source").text() == "new";
    }
    false
}

/// Restores the message `new` to the queue `q`. Returns true if it was refused.
fn restore(broker: &Broker) -> bool {
    let other = Broker::own().expect("a second broker");
    let conn = other.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.offer("q", [("new".to_owned(), headers("a"))]);
    BackupFile::of(other.management()).run("restore", broker.management(), &["--append"]).code == 6
}

fn check_cell(way: &str, check: Check) {
    let row = GUIDE.lines().find_map(|line| line.strip_prefix(&format!("| {way} |"))).expect("a row");
    let expected = row.split('|').nth(check as usize).expect("a cell").trim();
    let Some(broker) = Broker::own_with("[node]\nshards = 1\n") else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().args(check.arguments()).ok();
    // The tenant `a` has more than half of the limit, although the queue is not full.
    let tenants: &[&str] = if check == Check::Tenants { &["a", "a", "a", "a", "b"] } else { &["a"] };
    assert!(
        !ch.offer("q", tenants.iter().map(|tenant| ("old".to_owned(), headers(tenant)))).contains(&false)
    );
    let is_refused =
        if way == "restore" { restore(&broker) } else { enter(way, ch, &api, expected == "refused") };
    // Count first: the first pull makes room, and the broker then retries an undeliverable message by itself.
    let bodies: Vec<_> = (0..ch.counts("q").0).map(|_| ch.pull_soon("q").text()).collect();
    let count = |body: &str| bodies.iter().filter(|other| *other == body).count();
    let has_limit = !matches!(check, Check::Deduplication | Check::Sequences);
    let outcome = match (count("old") == tenants.len(), count("new"), is_refused) {
        (true, 0, true) => "refused",
        (true, 0, false) if has_limit => "undeliverable",
        (true, 0, false) => "duplicate",
        (true, 1, false) => "stored",
        (false, 1, false) => "pushes out",
        _ => panic!("the queue has {bodies:?}"),
    };
    assert_eq!(outcome, expected);
    if outcome == "undeliverable" {
        broker.log_with(&["undeliverable messages are kept", "target_full"]);
    }
}

macro_rules! cells {
    ($($module:ident: $way:literal),*) => {$(
        mod $module {
            cells!($way => drop_head DropHead, reject_publish RejectPublish, deduplication Deduplication, sequences Sequences, tenants Tenants);
        }
    )*};
    ($way:literal => $($test:ident $check:ident),*) => {$(
        #[test]
        fn $test() {
            super::check_cell($way, super::Check::$check);
        }
    )*};
}

cells!(publish: "publish", transaction: "transaction", shovel: "shovel", job: "job", job_with_several_targets: "job, several targets", restore: "restore", delay: "delay", dead_lettering: "dead-lettering", commit: "commit");

#[test]
fn a_dead_letter_or_moved_message_that_returns_is_no_duplicate() {
    let checks = [Check::Deduplication, Check::Sequences];
    for (check, is_moved) in checks.into_iter().flat_map(|check| [(check, false), (check, true)]) {
        let Some(broker) = Broker::own() else { return };
        let (conn, api) = (broker.connect(), HttpApi::of(&broker));
        let ch = conn.channel(1);
        ch.queue_declare("dead").durable().ok();
        let declare = ch.queue_declare("q").durable().args(check.arguments());
        declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead").ok();
        ch.exchange_declare("in", "fanout").ok();
        ch.queue_bind("q", "in", "").ok();
        send(ch, "in", "", "job", Table::new());
        if is_moved {
            ch.await_ready("q", 1);
            api.job("/queues/%2F/q/messages/move", &json!({"filter": {}, "destination_queue": "dead"}));
        } else {
            ch.reject(ch.get_soon("q").tag).send();
        }
        start_shovel(&api, "dead", json!({"dest-exchange": "in"}));
        assert_eq!(ch.pull_soon("q").text(), "job");
    }
}

#[test]
fn a_persistent_message_is_no_duplicate_of_a_transient_one() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-message-deduplication", true).ok();
    for body in ["transient", "transient", "persistent", "persistent", "transient"] {
        let publish = ch.publish("", "q", body).header("x-deduplication-header", 1);
        if body == "persistent" { publish.persistent() } else { publish }.send();
    }
    ch.put("q", "end");
    assert_eq!([(); 3].map(|()| ch.pull_soon("q").text()), ["transient", "persistent", "end"]);
}

#[test]
fn a_transaction_can_replace_a_message_by_one_with_its_id() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-message-deduplication", true).ok();
    ch.offer("q", ["a", "b"].map(|id| (id.to_owned(), headers(id))));
    ch.tx_select().ok();
    ch.ack(ch.get_soon("q").tag).send();
    for id in ["a", "b"] {
        ch.publish("", "q", "again").header("x-deduplication-header", id).persistent().send();
    }
    ch.tx_commit().ok();
    assert_eq!(ch.pull_all("q"), ["b", "again"]);
}

#[test]
fn a_redrive_to_the_exchange_finds_the_queue_of_a_cc_or_bcc_key() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("dead").ok();
    for queue in ["first", "second"] {
        ch.queue_declare(queue)
            .arg("x-dead-letter-exchange", "")
            .arg("x-dead-letter-routing-key", "dead")
            .ok();
        ch.queue_bind(queue, "amq.direct", queue).ok();
    }
    for (exchange, list) in [("amq.direct", "CC"), ("amq.direct", "BCC"), ("", "CC"), ("", "BCC")] {
        ch.publish(exchange, "first", list).header(list, Value::Array(vec!["second".into()])).send();
        ch.reject(ch.get_soon("second").tag).send();
        ch.await_ready("dead", 1);
        api.job("/queues/%2F/dead/messages/redrive", &json!({"filter": {}, "to": "exchange"}));
        assert_eq!([ch.pull_all("first"), ch.pull_all("second")], [[list], [list]]);
    }
}
