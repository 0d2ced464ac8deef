//! Planted bugs in a cluster: no node ends, the nodes stay equal, and no confirmed message is lost.

use serde_json::json;

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::program;
use crate::support::wire::{Conn, Dial};

/// A planted bug panics for every name or message that contains this text.
const POISON: &str = "planted-panic";

fn start_with_bug_in(places: [&str; 3]) -> Nodes {
    let mut nodes = Nodes::not_started(3);
    for (index, place) in places.into_iter().enumerate() {
        nodes.start_program(index, &program(), &[("WARREN_TEST_PANIC", place)]);
    }
    nodes.await_healthy();
    nodes
}

fn restart_all(nodes: &mut Nodes, variables: &[(&str, &str)]) {
    (0..3).for_each(|index| nodes.kill(index));
    (0..3).for_each(|index| nodes.start_program(index, &program(), variables));
}

fn connect(nodes: &Nodes, index: usize) -> Conn {
    let api = HttpApi::at(&nodes.management()[index]);
    eventually("the node to serve clients", || (api.get("/overview").0 == 200).then_some(()));
    Dial::to(&nodes.addresses()[index]).open()
}

/// Declares a quorum queue, publishes to it, and returns which messages are confirmed.
fn publish(nodes: &Nodes, index: usize, queue: &str, bodies: &[&str]) -> Vec<bool> {
    let conn = connect(nodes, index);
    let ch = conn.channel(1);
    ch.queue_declare(queue).durable().arg("x-queue-type", "quorum").ok();
    ch.confirm_select().ok();
    let publish = |body: &&str| {
        ch.publish("", queue, body).persistent().send();
        ch.confirm().acked
    };
    bodies.iter().map(publish).collect()
}

/// Waits until the health check names this text, and returns its reason.
fn await_stopped(nodes: &Nodes, index: usize, text: &str) -> String {
    let api = HttpApi::at(&nodes.management()[index]);
    eventually(text, || {
        let (_, response) = api.get("/health/checks/stopped-parts");
        response["reason"].as_str().filter(|reason| reason.contains(text)).map(str::to_owned)
    })
}

/// Reads the messages of a queue as an export does, which also works while it is stopped.
fn bodies(nodes: &Nodes, queue: &str) -> Vec<String> {
    let api = HttpApi::at(&nodes.management()[0]);
    eventually("the messages", || {
        let (_, response) = api.get(&format!("/queues/%2F/{queue}/messages?count=10"));
        response["messages"].as_array()?.iter().map(|it| it["payload"].as_str().map(str::to_owned)).collect()
    })
}

#[test]
fn a_declaration_that_panics_is_refused_by_all_nodes_also_by_one_that_was_down() {
    let mut nodes = start_with_bug_in(["declaration"; 3]);
    assert_eq!(publish(&nodes, 0, "before", &["1"]), [true]);
    nodes.stop(2);
    let conn = connect(&nodes, 0);
    conn.channel(1).queue_declare(POISON).durable().expect_close(406, (50, 10), "...internal error...");
    assert_eq!(publish(&nodes, 1, "after", &["1"]), [true]);
    nodes.start_program(2, &program(), &[("WARREN_TEST_PANIC", "declaration")]);
    nodes.await_healthy();
    for index in 0..3 {
        let api = HttpApi::at(&nodes.management()[index]);
        eventually("the later queue", || (api.get("/queues/%2F/after").0 == 200).then_some(()));
        assert_eq!(api.get(&format!("/queues/%2F/{POISON}")).0, 404);
        assert_eq!(api.get("/health/checks/stopped-parts").0, 200);
    }
    assert_eq!(publish(&nodes, 2, "after", &["2"]), [true]);
    assert_eq!(bodies(&nodes, "before"), ["1"]);
    assert_eq!(bodies(&nodes, "after"), ["1", "2"]);
}

#[test]
fn a_node_that_panics_alone_waits_instead_of_differing_from_the_others() {
    let mut nodes = start_with_bug_in(["nothing", "nothing", "declaration"]);
    let api = HttpApi::at(&nodes.management()[0]);
    assert_eq!(api.request("PUT", &format!("/queues/%2F/{POISON}"), &json!({"durable": true})).0, 201);
    assert!(await_stopped(&nodes, 0, "group 0 on node3").contains("planted in the declaration"));
    nodes.kill(2);
    nodes.start_node(2);
    nodes.await_healthy();
    assert_eq!(publish(&nodes, 2, "later", &["1"]), [true]);
    assert_eq!(HttpApi::at(&nodes.management()[2]).get(&format!("/queues/%2F/{POISON}")).0, 200);
    assert_eq!(bodies(&nodes, "later"), ["1"]);
}

#[test]
fn a_replicated_queue_that_panics_stops_alone_and_keeps_its_messages() {
    let mut nodes = start_with_bug_in(["queue"; 3]);
    assert_eq!(publish(&nodes, 0, "q", &["1", "2", POISON]), [true, true, false]);
    assert!(await_stopped(&nodes, 1, "queue 'q' in vhost '/'").contains("planted in the queue"));
    // There are four groups, so one of these shares that of the stopped queue.
    for number in 0..4 {
        assert_eq!(publish(&nodes, 1, &format!("other{number}"), &["passes"]), [true]);
    }
    assert_eq!(bodies(&nodes, "q"), ["1", "2"]);
    restart_all(&mut nodes, &[]);
    nodes.await_healthy();
    assert_eq!(publish(&nodes, 2, "q", &["3"]), [true]);
    assert_eq!(bodies(&nodes, "q"), ["1", "2", "3"]);
}

#[test]
fn an_entry_whose_replay_panics_can_be_skipped() {
    let mut nodes = start_with_bug_in(["replay"; 3]);
    assert_eq!(publish(&nodes, 0, "q", &["1", POISON]), [true; 2]);
    let reason = await_stopped(&nodes, 0, "planted in the replay, at entry ");
    let entry = reason.split("at entry ").nth(1).and_then(|rest| rest.split(')').next()).expect("an entry");
    let skipped = format!("[\"{entry}\"]");
    restart_all(&mut nodes, &[("WARREN_TEST_PANIC", "replay"), ("WARREN_RECOVERY__SKIP_ENTRIES", &skipped)]);
    nodes.await_healthy();
    assert_eq!(publish(&nodes, 1, "q", &["3"]), [true]);
    assert_eq!(bodies(&nodes, "q"), ["1", "3"]);
    assert_eq!(HttpApi::at(&nodes.management()[0]).get("/health/checks/stopped-parts").0, 200);
}

#[test]
fn a_group_that_panics_stops_alone_and_a_node_can_start_without_it() {
    let mut nodes = start_with_bug_in(["group"; 3]);
    assert_eq!(publish(&nodes, 0, "q", &["1"]), [true]);
    let conn = connect(&nodes, 0);
    conn.channel(1).publish("", "q", POISON).persistent().send();
    let reason = await_stopped(&nodes, 1, "planted in the group");
    assert_eq!(publish(&nodes, 1, "other", &["passes"]), [true]);
    let group = format!("[\"{}\"]", reason.split(' ').nth(1).expect("a group"));
    (0..3).for_each(|index| nodes.kill(index));
    nodes.start_program(0, &program(), &[("WARREN_RECOVERY__WITHOUT_GROUPS", &group)]);
    (1..3).for_each(|index| nodes.start_node(index));
    await_stopped(&nodes, 1, "recovery.without_groups");
    let api = HttpApi::at(&nodes.management()[1]);
    eventually("a leader", || (api.get("/queues/%2F/q").1["state"] == "running").then_some(()));
    assert_eq!(publish(&nodes, 0, "q", &["2"]), [true]);
    let (code, page) = HttpApi::at(&nodes.management()[0]).get("/queues/%2F/q/messages");
    assert_eq!((code, page["messages"].as_array().map(Vec::len)), (200, Some(2)), "{page}");
    eventually("the check", || (api.get("/health/checks/node-is-quorum-critical").0 == 503).then_some(()));
    assert_eq!(connect(&nodes, 0).channel(1).pull_all("q"), ["1", "2"]);
}
