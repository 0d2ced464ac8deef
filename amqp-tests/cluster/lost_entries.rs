//! Committed entries that a majority has lost or an operator has given up, and the promises that hold all the same.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::support::waiting::*;
use crate::support::wire::*;

fn connect(nodes: &Nodes, index: usize) -> Conn {
    eventually("a connection", || Dial::to(&nodes.addresses()[index]).try_open())
}

/// Publishes until the message is confirmed. A node rejects messages until it knows all declarations.
fn store(conn: &Conn, queue: &str, body: &str) {
    let ch = confirming(conn, 9);
    eventually("a confirm", || {
        ch.publish("", queue, body).persistent().send();
        ch.confirm().acked.then_some(())
    });
    ch.close().ok();
}

#[test]
fn a_stream_uses_no_offset_twice_after_a_node_continues_alone() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let conn = connect(&nodes, 0);
    conn.channel(1).queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    store(&conn, "s", "kept");
    nodes.await_healthy();
    nodes.stop(2);
    store(&conn, "s", "lost");
    (0..2).for_each(|index| nodes.kill(index));
    nodes.start_node(2);
    eventually("the command", || nodes.command(2, &["continue-alone"]).ok());
    store(&connect(&nodes, 2), "s", "new");
    nodes.stop(2);
    nodes.start_node(2);
    let conn = connect(&nodes, 2);
    store(&conn, "s", "next");
    let ch = conn.channel(1);
    ch.qos(0, 10, false).ok();
    ch.consume("s", "").arg("x-stream-offset", "first").ok();
    let offsets: Vec<_> = (0..3).map(|_| ch.delivery().offset()).collect();
    assert!(offsets[0] == 0 && offsets[1] > 1_000_000_000_000 && offsets[2] == offsets[1] + 1, "{offsets:?}");
}

/// Returns the rescued files of all nodes with this extension. Which side gives way depends on the commits that the nodes know.
fn rescued(nodes: &Nodes, extension: &str) -> Vec<PathBuf> {
    let folders =
        (0..nodes.count()).filter_map(|index| std::fs::read_dir(nodes.data_dir(index).join("rescued")).ok());
    let paths = folders.flatten().flatten().map(|file| file.path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Runs `lost` while the second node is down, and resets the third. Runs `after` before the first one returns.
fn reset_volume(nodes: &mut Nodes, lost: impl FnOnce(&Conn), after: impl FnOnce(&Conn)) {
    nodes.await_healthy();
    nodes.copy_data(2);
    nodes.kill(1);
    lost(&connect(nodes, 0));
    nodes.kill(2);
    nodes.kill(0);
    nodes.reset_volume(2);
    (1..3).for_each(|index| nodes.start_node(index));
    after(&connect(nodes, 1));
    nodes.start_node(0);
}

#[test]
fn rescued_messages_pass_a_length_limit_in_turns() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let conn = connect(&nodes, 0);
    conn.channel(1).queue_declare("q").durable().arg("x-queue-type", "quorum").arg("x-max-length", 3).ok();
    let fill =
        |conn: &Conn, side: &str| (0..3).for_each(|number| store(conn, "q", &format!("{side} {number}")));
    reset_volume(&mut nodes, |conn| fill(conn, "lost"), |conn| fill(conn, "new"));
    eventually("a refusal", || rescued(&nodes, "refused").pop());
    nodes.await_healthy();
    let (conn, mut found) = (connect(&nodes, 1), BTreeSet::new());
    let ch = conn.channel(1);
    // There is room for only one more message at each attempt.
    eventually("all messages", || {
        if rescued(&nodes, "waiting").is_empty() {
            found.extend(ch.pull("q").map(|got| got.text()));
            for path in rescued(&nodes, "refused") {
                std::fs::rename(&path, path.with_extension("waiting")).expect("a file");
            }
        }
        (found.len() == 6).then_some(())
    });
    eventually("the note", || rescued(&nodes, "txt").pop());
    let is_alarmed = |node: &String| HttpApi::at(node).get("/health/checks/storage").0 == 503;
    eventually("the alarm", || nodes.management().iter().any(is_alarmed).then_some(()));
}

#[test]
fn rescued_delayed_messages_with_an_id_wait_for_an_operator() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let conn = connect(&nodes, 0);
    let ch = conn.channel(1);
    delayed_exchange(ch, "later").ok();
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    ch.queue_bind("q", "later", "").ok();
    let fill = |conn: &Conn, id: &str| {
        store(conn, "q", "the node is ready");
        let ch = confirming(conn, 2);
        (0..3).for_each(|_| acked(ch, delay(ch, id, HOUR_MS, id)));
    };
    reset_volume(&mut nodes, |conn| fill(conn, "lost"), |conn| fill(conn, "new"));
    let held = eventually("a held file", || rescued(&nodes, "held").pop());
    nodes.await_healthy();
    let api = HttpApi::at(&nodes.management()[1]);
    let await_delayed = |count: u64| {
        eventually("the count", || {
            (api.get("/exchanges/%2F/later").1["messages_delayed"] == count).then_some(())
        });
    };
    assert!(rescued(&nodes, "waiting").is_empty(), "a cluster is healthy only after the rescue");
    await_delayed(3);
    std::fs::rename(&held, held.with_extension("waiting")).expect("a file");
    await_delayed(6);
}

/// For the node, a message without a confirm looks like one whose confirm it had no time to record.
#[test]
fn messages_that_a_new_leader_replaces_are_kept_without_an_alarm() {
    let mut nodes = Nodes::healthy(3);
    let conn = connect(&nodes, 0);
    conn.channel(1).queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    store(&conn, "q", "first");
    // All followers are paused, so that only the leader stores the next message.
    let api = HttpApi::at(&nodes.management()[0]);
    let leader = eventually("a leader", || {
        let name = api.get("/queues/%2F/q").1["leader"].as_str()?.to_owned();
        (0..3).find(|index| name.ends_with(&format!("node{}", index + 1)))
    });
    let (conn, followers) = (connect(&nodes, leader), [(leader + 1) % 3, (leader + 2) % 3]);
    let ch = confirming(&conn, 1);
    followers.into_iter().for_each(|index| nodes.signal(index, "STOP"));
    ch.publish("", "q", "the last message").persistent().send();
    eventually("the entry", || {
        let mut files = std::fs::read_dir(nodes.data_dir(leader).join("log")).ok()?.flatten();
        files.find_map(|file| memchr::memmem::find(&std::fs::read(file.path()).ok()?, b"the last message"))
    });
    (0..3).for_each(|index| nodes.kill(index));
    followers.into_iter().for_each(|index| nodes.start_node(index));
    store(&connect(&nodes, followers[0]), "q", "new");
    nodes.start_node(leader);
    nodes.await_log(leader, "kept messages that the new leader lacks");
    nodes.await_healthy();
    assert_eq!(HttpApi::at(&nodes.management()[leader]).get("/health/checks/storage").0, 200);
    let (conn, folder) = (connect(&nodes, leader), nodes.data_dir(leader));
    let ch = conn.channel(1);
    let bodies: BTreeSet<_> = std::iter::from_fn(|| ch.pull("q").map(|got| got.text())).collect();
    assert_eq!(Vec::from_iter(bodies), ["first", "new"]);
    std::fs::rename(folder.join("replaced"), folder.join("rescued")).expect("a folder");
    assert_eq!(eventually("the message", || ch.pull("q")).text(), "the last message");
}
