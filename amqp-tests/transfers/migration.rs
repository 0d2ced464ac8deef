//! `warren migrate`, with a second Warren as the old broker. `rabbitmq/` has the tests with RabbitMQ.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::program::{CommandOutput, run};
use crate::support::wire::{Broker, HttpApi, eventually};
use crate::transfers::shovels::{fill, numbers, uri};

struct Brokers {
    old: Broker,
    new: Broker,
    config_dir: TempDir,
}

impl Brokers {
    fn start() -> Option<Self> {
        Some(Self {
            old: Broker::own()?,
            new: Broker::own()?,
            config_dir: TempDir::new().expect("a directory"),
        })
    }

    fn migrate(&self, options: &[&str]) -> CommandOutput {
        let dir = self.config_dir.path().to_string_lossy();
        run(
            &[("WARREN_NODE", self.new.management()), ("XDG_CONFIG_HOME", &dir)],
            &[&["migrate"], options].concat(),
            "",
        )
    }

    fn migrate_with_addresses(&self, options: &[&str]) -> CommandOutput {
        let (amqp, http) = (uri(&self.old), format!("http://{}", self.old.management()));
        self.migrate(&[&[amqp.as_str(), "--http", &http], options].concat()).expect_success()
    }

    fn await_first_queue(&self, state: &str) -> Value {
        let status = || self.migrate(&["--status", "-o", "json"]).json();
        eventually(state, || Some(status()).filter(|status| status["queues"][0]["state"] == state))
    }
}

#[test]
fn federation_between_vhosts_begins_at_once_and_without_the_old_queue() {
    let Some(brokers) = Brokers::start() else { return };
    let definitions = json!({
        "vhosts": [{"name": "paris"}],
        "parameters": [{"component": "federation-upstream", "vhost": "paris", "name": "u", "value": {"uri": "amqp:///%2F"}}],
        "policies": [{"vhost": "paris", "name": "p", "pattern": "^amq.topic$", "definition": {"federation-upstream": "u"}}],
    });
    let [old, new] = [&brokers.old, &brokers.new].map(HttpApi::of);
    let await_link = |api: &HttpApi| {
        eventually("the link", || (api.get("/federation-links").1[0]["status"] == "running").then_some(()));
    };
    old.post("/definitions", &definitions);
    await_link(&old);
    brokers.migrate_with_addresses(&["--no-wait"]);
    await_link(&new);
    let name = new.get("/cluster-name").1["name"].as_str().expect("a name").to_owned();
    assert_eq!(
        new.get("/queues?columns=name").1,
        json!([{"name": format!("federation: amq.topic -> {name}:paris:amq.topic")}])
    );
    assert_eq!(new.get("/shovels").1, json!([]));
}

#[test]
fn a_dry_run_lists_queues_and_clients_and_changes_nothing() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "orders", 0..3);
    let client = brokers.old.connect();
    client.channel(1).queue_declare("replies").exclusive().ok();
    let report = brokers.migrate_with_addresses(&["--dry-run", "-o", "tsv"]).out;
    for line in ["ok\tqueue\t/\torders\t3 messages", "differs\tqueue\t/\treplies", "ok\tclient\t/\t127.0.0.1"]
    {
        assert!(report.contains(line), "{report}");
    }
    assert_eq!(HttpApi::of(&brokers.new).get("/queues").1, json!([]));
    assert!(brokers.migrate(&["--status"]).err.contains("no migration"));
}

#[test]
fn messages_follow_the_consumers_in_both_directions() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "orders", 0..300);
    let old_client = brokers.old.connect();
    brokers.migrate_with_addresses(&["--no-wait"]);
    let status = brokers.await_first_queue("waiting");
    assert_eq!([&status["queues"][0]["messages"], &status["clients"][0]["connections"]], [300, 1]);
    let new_client = brokers.new.connect();
    let (old, new) = (old_client.channel(1), new_client.channel(1));
    new.consume("orders", "c").no_ack().ok();
    assert_eq!(new.texts(300), numbers(0..300));
    brokers.await_first_queue("empty");

    new.cancel("c").ok();
    fill(&brokers.new, "orders", 300..310);
    brokers.migrate(&["--reverse", "--no-wait"]).expect_success();
    assert_eq!(brokers.await_first_queue("waiting")["reversed"], true);
    old.consume("orders", "c").no_ack().ok();
    assert_eq!(old.texts(10), numbers(300..310));
}

#[test]
fn queues_without_consumers_move_last_and_the_links_are_removed() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "parked", 0..20);
    let output = brokers.migrate_with_addresses(&["--quiet-time", "0"]).out;
    assert!(output.contains("finished"), "{output}");
    assert_eq!(brokers.new.connect().channel(1).pull_all("parked"), numbers(0..20));
    assert_eq!(HttpApi::of(&brokers.new).get("/shovels").1, json!([]));
    assert!(brokers.migrate(&["--status"]).err.contains("no migration"), "the password is deleted");
}

#[test]
fn links_share_a_connection_and_shovels_are_imported_last() {
    let Some(brokers) = Brokers::start() else { return };
    let (old, new) = (HttpApi::of(&brokers.old), HttpApi::of(&brokers.new));
    numbers(0..8).iter().for_each(|queue| fill(&brokers.old, queue, 0..30));
    let value = json!({"src-uri": "amqp://", "src-queue": "in", "dest-uri": "amqp://", "dest-queue": "out"});
    old.put("/parameters/shovel/%2F/own", &json!({"value": value}));
    old.put("/vhost-limits/%2F/max-connections", &json!({"value": 5}));
    brokers.migrate_with_addresses(&["--no-wait"]);
    assert_eq!(new.get("/parameters/shovel/%2F/own").0, 404);
    brokers.migrate(&["--quiet-time", "0"]).expect_success();
    let conn = brokers.new.connect();
    let ch = conn.channel(1);
    numbers(0..8).iter().for_each(|queue| assert_eq!(ch.pull_all(queue), numbers(0..30)));
    assert_eq!(new.get("/parameters/shovel/%2F/own").0, 200);
}

#[test]
fn messages_that_were_published_before_their_consumer_has_moved_are_stranded() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "second", 0..0);
    let client = brokers.old.connect();
    client.channel(1).consume("second", "c").ok();
    brokers.migrate_with_addresses(&["--no-wait"]);
    fill(&brokers.new, "second", 0..2);
    assert_eq!(brokers.await_first_queue("stranded")["queues"][0]["at_destination"], 2);
}

#[test]
fn a_migration_does_not_finish_while_messages_are_missing() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "parked", 0..20);
    brokers.migrate_with_addresses(&["--no-wait"]);
    let limit = |definition: Value| {
        HttpApi::of(&brokers.new)
            .put("/policies/%2F/own", &json!({"pattern": "parked", "definition": definition}))
    };
    limit(json!({"max-length": 15}));
    let output = brokers.migrate(&["--quiet-time", "0", "-o", "tsv"]);
    assert!(
        output.err.contains("have not arrived") && output.out.contains("differs\tpolicy\t/\town"),
        "{}",
        output.out
    );
    assert_eq!(brokers.await_first_queue("full")["queues"][0]["messages"], 20);

    limit(json!({"message-ttl": 0}));
    let output = brokers.migrate(&["--quiet-time", "0"]);
    assert!(output.err.contains("have not arrived") && !output.out.contains("finished"), "{}", output.out);
    assert_eq!(brokers.await_first_queue("missing")["queues"][0]["missing"], 20);
    brokers.migrate(&["--quiet-time", "0", "--accept-missing"]).expect_success();
}

#[test]
fn messages_that_vanish_at_the_source_are_missing_while_it_still_has_clients() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "orders", 0..20);
    let client = brokers.old.connect();
    brokers.migrate_with_addresses(&["--no-wait"]);
    client.channel(1).queue_purge("orders").ok();
    assert_eq!(brokers.await_first_queue("missing")["queues"][0]["missing"], 20);
}

#[test]
fn a_repeated_command_does_not_restart_a_stuck_link() {
    let Some(brokers) = Brokers::start() else { return };
    fill(&brokers.old, "orders", 0..5);
    brokers.migrate_with_addresses(&["--no-wait"]);
    let policy = json!({"pattern": "orders", "definition": {"max-length": 1, "overflow": "reject-publish"}});
    HttpApi::of(&brokers.new).put("/policies/%2F/short", &policy);
    assert!(brokers.migrate(&["--quiet-time", "0"]).err.contains("have not arrived"));
    let link = || HttpApi::of(&brokers.new).get("/parameters/shovel/%2F/migrate:orders").1;
    let before = link();
    brokers.migrate(&["--no-wait"]).expect_success();
    assert_eq!((link(), &before["value"]["dest-on-demand"]), (before.clone(), &json!(false)));
}

#[test]
fn a_shovel_from_an_exchange_gets_the_messages_of_publishers_that_have_moved() {
    let Some(brokers) = Brokers::start() else { return };
    let value = json!({"src-uri": "amqp://", "src-exchange": "amq.fanout", "dest-uri": "amqp://", "dest-queue": "audit"});
    HttpApi::of(&brokers.old).put("/parameters/shovel/%2F/tap", &json!({"value": value}));
    brokers.migrate_with_addresses(&["--no-wait"]);
    let is_running = || HttpApi::of(&brokers.new).get("/shovels/vhost/%2F/tap").1["state"] == "running";
    eventually("the shovel", || is_running().then_some(()));
    let conn = brokers.new.connect();
    conn.channel(1).publish("amq.fanout", "", "moved").send();
    assert_eq!(conn.channel(2).pull_soon("audit").text(), "moved");
}
