//! Backups through a node that does not lead the queue, and restores between a cluster and a single node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lapin::options::{BasicAckOptions, BasicGetOptions};

use super::http_api::{HttpApi, eventually};
use super::message_jobs::leader_index;
use super::nodes::Nodes;
use crate::support::backup::BackupFile;
use crate::support::lapin_client;
use crate::support::program::warren;
use crate::support::waiting::{acked, all_acked, confirming};
use crate::support::wire::Broker;

const ACCOUNTS: usize = 6;
const COINS: usize = 600;

fn leader_of(nodes: &Nodes, queue: &str) -> usize {
    eventually("a leader", || leader_index(&HttpApi::at(&nodes.management()[0]), queue))
}

fn account(index: usize) -> String {
    format!("account-{}", index % ACCOUNTS)
}

/// Passes coins to the next account, until its node fails.
async fn pass_coins(address: &str, index: usize, moves: &AtomicUsize) -> lapin::Result<()> {
    let connection = lapin_client::connect(&format!("amqp://{address}")).await?;
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    loop {
        let Some(coin) = channel.basic_get(account(index).into(), BasicGetOptions::default()).await? else {
            continue;
        };
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), account(index + 1).into(), options, &coin.data, properties).await?;
        coin.ack(BasicAckOptions::default()).await?;
        channel.tx_commit().await?;
        moves.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "long"]
fn twenty_backups_of_a_ring_of_accounts_have_each_coin_once_although_nodes_are_killed() {
    let (mut nodes, Some(single)) = (Nodes::healthy(3), Broker::own()) else { return };
    let (conn, restored) = (nodes.connect(0), single.connect());
    let (ch, restored) = (conn.channel(1), restored.channel(1));
    (0..ACCOUNTS).for_each(|index| {
        drop(ch.queue_declare(account(index)).durable().arg("x-queue-type", "quorum").ok());
    });
    all_acked(&conn, 0..COINS, |ch, coin| ch.publish("", &account(coin.parse().expect("a number")), coin));
    let (runtime, moves) =
        (tokio::runtime::Runtime::new().expect("a runtime"), Arc::new(AtomicUsize::new(0)));
    for index in 0..2 * ACCOUNTS {
        let (address, moves) = (nodes.addresses().remove(index / 4), Arc::clone(&moves));
        runtime.spawn(async move {
            loop {
                let _ = pass_coins(&address, index, &moves).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    for round in 0..20 {
        moves.store(0, Ordering::Relaxed);
        eventually("the load", || (moves.load(Ordering::Relaxed) > 50).then_some(()));
        let (node, victim) = (nodes.management().remove(round % 3), (round + 1) % 3);
        let backup = std::thread::spawn(move || BackupFile::of(&node));
        // The kills hit the different steps of a backup.
        std::thread::sleep(Duration::from_millis(15 * round as u64));
        nodes.kill(victim);
        let file = backup.join().expect("a backup");
        nodes.start_node(victim);
        file.run("restore", single.management(), &[]).expect_success();
        let coins = (0..ACCOUNTS).flat_map(|index| restored.pull_all(&account(index)));
        let mut coins: Vec<usize> = coins.map(|coin| coin.parse().expect("a number")).collect();
        coins.sort_unstable();
        assert_eq!(coins, Vec::from_iter(0..COINS), "backup {round}");
        nodes.await_healthy();
    }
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
    warren(&single, &["declare", "partitions", "jobs", "--count", "4", "--type", "quorum"]).expect_success();
    let file = BackupFile::of(single.management());
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    file.run("restore", &nodes.management()[1], &[]).expect_success();
    let status = HttpApi::at(&nodes.management()[1]).get("/cluster?queues=true").1;
    let partitions = status["queues"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|it| it["name"].to_string().contains("jobs"));
    assert_eq!(partitions.map(|it| it["group"].as_u64()).collect::<BTreeSet<_>>().len(), 4, "{status}");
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
