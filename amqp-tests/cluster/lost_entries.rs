//! Committed entries that a majority has lost or an operator has given up, and the promises that hold all the same.

use std::collections::BTreeSet;

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::support::program::run;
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

/// Restores all backup files in a folder of a node through the second node, and deletes them. Returns whether there were any.
fn restore_files(nodes: &Nodes, index: usize, folder: &str) -> bool {
    let files = std::fs::read_dir(nodes.data_dir(index).join(folder)).into_iter().flatten().flatten();
    let paths = files.map(|file| file.path().display().to_string());
    let backups: Vec<_> = paths.filter(|path| path.ends_with(".backup")).collect();
    for path in &backups {
        run(&[("WARREN_NODE", &nodes.management()[1])], &["restore", "--append", path], "").expect_success();
        std::fs::remove_file(path).expect("a file");
    }
    !backups.is_empty()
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
fn messages_that_the_majority_has_lost_can_be_restored() {
    let mut nodes = Nodes::healthy(3);
    let conn = connect(&nodes, 0);
    let ch = conn.channel(1);
    delayed_exchange(ch, "later").ok();
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    ch.queue_declare("s").durable().arg("x-queue-type", "stream").ok();
    ch.queue_bind("q", "later", "").ok();
    let fill = |conn: &Conn, side: &str| {
        let ch = confirming(conn, 2);
        for _ in 0..2 {
            store(conn, "q", side);
            store(conn, "s", side);
            acked(ch, delay(ch, side, HOUR_MS, side));
        }
    };
    reset_volume(&mut nodes, |conn| fill(conn, "lost"), |conn| fill(conn, "new"));
    let is_alarmed = |node: &String| HttpApi::at(node).get("/health/checks/storage").0 == 503;
    nodes.await_log(0, "rescued messages that the other nodes may lack");
    nodes.await_healthy();
    eventually("the alarm", || nodes.management().iter().any(is_alarmed).then_some(()));
    let api = HttpApi::at(&nodes.management()[1]);
    eventually("the delayed messages", || {
        restore_files(&nodes, 0, "rescued");
        let count = |path, field| api.get(path).1[field].as_u64();
        let counts = [
            ("/exchanges/%2F/later", "messages_delayed"),
            ("/queues/%2F/q", "messages"),
            ("/queues/%2F/s", "messages"),
        ];
        counts.into_iter().all(|(path, field)| count(path, field) == Some(4)).then_some(())
    });
    assert_eq!(connect(&nodes, 1).channel(1).pull_all("q"), ["new", "new", "lost", "lost"]);
}

#[test]
fn a_node_whose_queues_the_majority_has_lost_saves_all_its_messages_and_stays_out() {
    let mut nodes = Nodes::healthy(3);
    // There is one queue for each group. Both sides would give them the same IDs.
    let queues = |side: &'static str| (0..4).map(move |number| format!("{side} {number}"));
    let fill = |conn: &Conn, side| {
        let ch = conn.channel(2);
        for queue in queues(side) {
            ch.queue_declare(&queue).durable().arg("x-queue-type", "quorum").ok();
            store(conn, &queue, &queue);
        }
    };
    // The first node may be killed before it records that a lost message is committed. The group's leader can then replace
    // that message, which is saved in a file of its own. With an older message, each replica still has something to rescue.
    fill(&connect(&nodes, 0), "old");
    reset_volume(&mut nodes, |conn| fill(conn, "lost"), |conn| fill(conn, "new"));
    for group in 1..=4 {
        nodes.await_log(0, &format!("group-{group}-term"));
        // The leader learns of the divergence with the next heartbeat.
        let transfer = || nodes.command(1, &["transfer", &group.to_string(), "node1"]).err();
        eventually("a refused transfer", || transfer().filter(|it| it.contains("is not in sync")));
    }
    let replaced_files = || std::fs::read_dir(nodes.data_dir(0).join("replaced")).map_or(0, Iterator::count);
    eventually("the move of replaced messages to `rescued`", || (replaced_files() == 0).then_some(()));
    let conn = connect(&nodes, 1);
    queues("new").for_each(|queue| store(&conn, &queue, &queue));
    (1..3).for_each(|index| nodes.kill(index));
    eventually("the refusal", || {
        nodes.command(0, &["continue-alone"]).err().filter(|it| it.contains("has diverged"))
    });
    nodes.kill(0);
    (1..3).for_each(|index| nodes.start_node(index));
    store(&connect(&nodes, 1), "new 0", "new 0");
    assert!(restore_files(&nodes, 0, "rescued"));
    let conn = connect(&nodes, 1);
    let ch = conn.channel(1);
    // A message can be both in the replaced entries of a group and in its rescued replica.
    for queue in ["old", "lost", "new"].into_iter().flat_map(queues) {
        assert_eq!(BTreeSet::from_iter(ch.pull_all(&queue)), BTreeSet::from([queue]));
    }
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
    nodes.await_log(leader, "saved messages that the new leader lacks");
    nodes.await_healthy();
    assert_eq!(HttpApi::at(&nodes.management()[leader]).get("/health/checks/storage").0, 200);
    let conn = connect(&nodes, leader);
    let ch = conn.channel(1);
    let bodies: BTreeSet<_> = std::iter::from_fn(|| ch.pull("q").map(|got| got.text())).collect();
    assert_eq!(Vec::from_iter(bodies), ["first", "new"]);
    assert!(restore_files(&nodes, leader, "replaced"));
    assert_eq!(eventually("the message", || ch.pull("q")).text(), "the last message");
}
