//! Backups through a node that does not lead the queue, and restores between a cluster and a single node.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::http_api::{HttpApi, eventually};
use super::message_jobs::leader_index;
use super::nodes::Nodes;
use crate::support::backup::{BackupFile, HeldBackup};
use crate::support::waiting::{acked, all_acked, confirming};
use crate::support::wire::{Broker, Conn, Dial};

/// Ten pages of a backup.
const MESSAGES: usize = 5000;

fn connect(nodes: &Nodes, index: usize) -> Conn {
    eventually("a connection", || Dial::to(&nodes.addresses()[index]).try_open())
}

fn leader_of(nodes: &Nodes, queue: &str) -> usize {
    eventually("a leader", || leader_index(&HttpApi::at(&nodes.management()[0]), queue))
}

#[test]
fn a_backup_under_load_has_each_confirmed_message_once_although_the_leader_is_killed() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    connect(&nodes, 0).channel(1).queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    let leader = leader_of(&nodes, "q");
    let (survivor, publisher, consumer) =
        ((leader + 1) % 3, connect(&nodes, (leader + 1) % 3), connect(&nodes, (leader + 2) % 3));
    all_acked(&publisher, 0..MESSAGES, |ch, number| {
        ch.publish("", "q", format!("{number:<4000}")).persistent()
    });
    let (is_over, confirmed) = (&AtomicBool::new(false), &AtomicUsize::new(MESSAGES));
    let (file, confirmed_before, consumed) = std::thread::scope(|scope| {
        scope.spawn(move || {
            let ch = confirming(&publisher, 1);
            while !is_over.load(Ordering::Relaxed) && confirmed.load(Ordering::Relaxed) < 10 * MESSAGES {
                acked(ch, ch.publish("", "q", confirmed.load(Ordering::Relaxed).to_string()).persistent());
                confirmed.fetch_add(1, Ordering::Relaxed);
            }
        });
        let consuming = scope.spawn(move || {
            let (ch, mut consumed) = (consumer.channel(1), BTreeSet::new());
            ch.qos(0, 10, false).ok();
            ch.consume("q", "").ok();
            while !is_over.load(Ordering::Relaxed) && consumed.len() < MESSAGES / 5 {
                let delivery = ch.delivery();
                consumed.insert(delivery.text().trim().to_owned());
                ch.ack(delivery.tag).send();
            }
            consumed
        });
        eventually("the load", || (confirmed.load(Ordering::Relaxed) > MESSAGES + 10).then_some(()));
        let confirmed_before = confirmed.load(Ordering::Relaxed);
        let held = HeldBackup::start(&nodes.management()[survivor], &[]);
        nodes.kill(leader);
        let file = held.finish();
        is_over.store(true, Ordering::Relaxed);
        (file.expect("a backup"), confirmed_before, consuming.join().expect("the consumer ends"))
    });
    let saved: Vec<usize> =
        file.words("/ Queue q").iter().map(|word| word.parse().expect("a number")).collect();
    assert!(saved.is_sorted_by(|one, next| one < next), "messages are repeated or out of order");
    let is_missing =
        |number: &usize| saved.binary_search(number).is_err() && !consumed.contains(&number.to_string());
    assert_eq!((0..confirmed_before).find(is_missing), None);

    // Without a majority the queue cannot be read, and the command says so.
    let held = HeldBackup::start(&nodes.management()[survivor], &["--timeout", "1"]);
    nodes.kill((leader + 2) % 3);
    let api = HttpApi::at(&nodes.management()[survivor]);
    eventually("the loss of the majority", || (api.get("/backup").0 == 503).then_some(()));
    let error = held.finish().err().expect("a failure");
    assert!(error.contains("cannot read queue 'q'"), "{error}");

    let Some(single) = Broker::own() else { return };
    file.run("restore", single.management(), &[]).expect_success();
    assert!(
        file.messages() == BackupFile::of(single.management()).messages(),
        "the single node has other messages"
    );
}

#[test]
fn a_backup_of_a_single_node_is_restored_to_a_cluster_and_replicated() {
    let Some(single) = Broker::own() else { return };
    let conn = single.connect();
    let (ch, tx) = (confirming(&conn, 1), conn.channel(2));
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    // It travels between the nodes in two parts.
    for body in [b"small".to_vec(), (0..251).collect::<Vec<u8>>().repeat(40_000), b"last".to_vec()] {
        acked(ch, ch.publish("", "q", body));
    }
    // Duplicates in transactions leave gaps in the offsets.
    ch.queue_declare("s")
        .durable()
        .arg("x-queue-type", "stream")
        .arg("x-producer-sequences", "deduplicate")
        .ok();
    tx.tx_select().ok();
    for number in [1, 1, 2, 2, 2, 3] {
        tx.publish("", "s", "event")
            .header("x-producer-name", "p")
            .header("x-sequence-number", number)
            .send();
        tx.tx_commit().ok();
    }
    let file = BackupFile::of(single.management());
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    file.run("restore", &nodes.management()[1], &[]).expect_success();
    let leader = leader_of(&nodes, "s");
    nodes.kill(leader);
    let saved: Vec<_> = file.messages().into_values().flatten().collect();
    // One of the two others does not lead the queue.
    for node in [(leader + 1) % 3, (leader + 2) % 3] {
        let again: Vec<_> =
            BackupFile::of(&nodes.management()[node]).messages().into_values().flatten().collect();
        assert_eq!((saved.len(), again.len()), (6, 6));
        assert_eq!(saved.iter().zip(&again).position(|(one, other)| !one.resembles(other)), None);
    }
}
