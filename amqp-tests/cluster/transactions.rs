//! Transactions whose queues are in replicated groups or on other nodes.

use super::nodes::Nodes;
use crate::support::wire::{Channel, Conn, Dial};

const COMMIT: (u16, u16) = (90, 20);

/// The cluster has four groups, which get queues in turn. So of five queues, two are in the same group.
const QUEUES: [&str; 5] = ["a", "b", "c", "d", "e"];

fn start() -> Nodes {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    nodes
}

fn connect(nodes: &Nodes, index: usize) -> Conn {
    Dial::to(&nodes.addresses()[index]).open()
}

fn put_confirmed(ch: Channel<'_>, queue: &str, body: &str) {
    ch.publish("", queue, body).persistent().send();
    assert!(ch.confirm().acked);
}

/// Opens a transactional channel, and acknowledges the next message of each of these queues.
fn acknowledging<'c>(conn: &'c Conn, queues: &[&str]) -> Channel<'c> {
    let worker = conn.channel(1);
    worker.tx_select().ok();
    for queue in queues {
        worker.ack(worker.get_soon(queue).tag).send();
    }
    worker
}

#[test]
fn a_refused_commit_keeps_its_job_and_stores_no_result() {
    let nodes = start();
    let conn = connect(&nodes, 0);
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for kind in ["classic", "quorum"] {
        let [jobs, roomy] = ["jobs", "roomy"].map(|name| format!("{kind}.{name}"));
        let declare = |name: &str| ch.queue_declare(name).durable().arg("x-queue-type", kind);
        declare(&jobs).ok();
        declare(&roomy).ok();
        put_confirmed(ch, &jobs, "job");
        for full in QUEUES.map(|name| format!("{kind}.{name}")) {
            declare(&full).arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
            put_confirmed(ch, &full, "earlier");
            for index in 0..3 {
                let conn = connect(&nodes, index);
                let worker = acknowledging(&conn, &[&jobs]);
                worker.publish("", &roomy, "result").persistent().send();
                worker.publish("", &full, "result").persistent().send();
                let reason = format!("queue '{full}' in vhost '/' is full and rejects publishes");
                let text = format!("PRECONDITION_FAILED - cannot commit: {reason}");
                worker.tx_commit().expect_close(406, COMMIT, &text);
                ch.await_ready(&jobs, 1);
                assert_eq!((ch.counts(&roomy).0, ch.counts(&full).0), (0, 1), "{full} through {index}");
            }
        }
    }
}

#[test]
fn a_commit_over_several_groups_and_nodes_settles_and_stores_everything() {
    let nodes = start();
    let mut queues = vec!["on-0", "on-1", "on-2"];
    for (index, queue) in queues.iter().enumerate() {
        connect(&nodes, index).channel(1).queue_declare(queue).durable().ok();
    }
    let conn = connect(&nodes, 0);
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for queue in QUEUES {
        ch.queue_declare(queue).durable().arg("x-queue-type", "quorum").ok();
    }
    queues.extend(QUEUES);
    queues.iter().for_each(|queue| put_confirmed(ch, queue, "job"));
    for index in 0..3 {
        let conn = connect(&nodes, index);
        let worker = acknowledging(&conn, &queues);
        queues.iter().for_each(|queue| worker.publish("", queue, format!("of {index}")).persistent().send());
        worker.tx_commit().ok();
        worker.close().ok();
        queues.iter().for_each(|queue| assert_eq!(ch.counts(queue).0, 1, "{queue} through {index}"));
    }
    queues.iter().for_each(|queue| assert_eq!(ch.pull_all(queue), ["of 2"]));
}

#[test]
fn a_commit_can_replace_messages_with_known_ids_in_only_one_place() {
    let nodes = start();
    for (index, queue) in ["plain", "one", "other"].into_iter().enumerate() {
        let conn = connect(&nodes, index);
        let ch = conn.channel(1);
        ch.queue_declare(queue).durable().arg("x-message-deduplication", index > 0).ok();
        ch.confirm_select().ok();
        ch.publish("", queue, "original").persistent().header("x-deduplication-header", "id").send();
        assert!(ch.confirm().acked);
    }
    let conn = connect(&nodes, 0);
    let (ch, replace) = (conn.channel(2), |queues: &[&str]| {
        let worker = acknowledging(&conn, queues);
        for queue in queues {
            worker.publish("", queue, "copy").persistent().header("x-deduplication-header", "id").send();
        }
        worker.tx_commit()
    });
    let text = "PRECONDITION_FAILED - cannot commit: the transaction settles and publishes in several queues that drop \
                duplicates, and these are not stored together; use one transaction for each of them";
    replace(&["one", "other"]).expect_close(406, COMMIT, text);
    replace(&["plain", "other"]).ok();
    ch.await_ready("one", 1);
    let bodies = ["plain", "one", "other"].map(|queue| ch.pull_all(queue));
    assert_eq!(bodies, [["copy"], ["original"], ["copy"]]);
}
