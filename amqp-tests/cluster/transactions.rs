//! Transactions whose queues are in replicated groups or on other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lapin::BasicProperties;
use lapin::options::{BasicAckOptions, BasicGetOptions, BasicPublishOptions};

use super::http_api::eventually;
use super::message_jobs::leader_index;
use super::minority::PartialOutage;
use super::nodes::Nodes;
use super::{metrics, rounds, slow_disks};
use crate::support::lapin_client;
use crate::support::wire::{Channel, Conn, HttpApi, table};

const COMMIT: (u16, u16) = (90, 20);

/// The cluster has four groups, which get queues in turn. So of five queues, two are in the same group.
const QUEUES: [&str; 5] = ["a", "b", "c", "d", "e"];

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
    let nodes = Nodes::healthy(3);
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for kind in ["classic", "quorum"] {
        let [jobs, roomy] = ["jobs", "roomy"].map(|name| format!("{kind}.{name}"));
        // The classic queues are transient, so they are on the first node only.
        let declare = |name: &str| {
            let declare = ch.queue_declare(name).arg("x-queue-type", kind);
            if kind == "quorum" { declare.durable() } else { declare }
        };
        // A single failed delivery would remove a job.
        declare(&jobs).arg("x-delivery-limit", 0).ok();
        declare(&roomy).ok();
        put_confirmed(ch, &jobs, "job");
        put_confirmed(ch, &jobs, "prefetched");
        for full in QUEUES.map(|name| format!("{kind}.{name}")) {
            declare(&full).arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
            put_confirmed(ch, &full, "earlier");
            for index in 0..3 {
                let conn = nodes.connect(index);
                let worker = acknowledging(&conn, &[&jobs]);
                worker.get_soon(&jobs);
                worker.publish("", &roomy, "result").persistent().send();
                worker.publish("", &full, "result").persistent().send();
                let reason = format!("queue '{full}' in vhost '/' is full and rejects publishes");
                let text = format!("PRECONDITION_FAILED - cannot commit: {reason}");
                worker.tx_commit().expect_close(406, COMMIT, &text);
                ch.await_ready(&jobs, 2);
                assert_eq!((ch.counts(&roomy).0, ch.counts(&full).0), (0, 1), "{full} through {index}");
            }
        }
    }
}

// behaviours 390, 414
#[test]
fn a_queue_without_a_majority_lets_no_commit_take_effect_and_fails_no_delivery_of_another_queue() {
    // A single failed delivery would remove a job.
    let mut outage = PartialOutage::prepare(&table([("x-delivery-limit", 0.into())]));
    outage.begin();
    let (away, jobs) = (outage.lost, outage.kept);
    let [conn, reading, committing] = [(); 3].map(|()| outage.nodes.connect(outage.survivor));
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    ["read", "done", "prefetched"].iter().for_each(|job| put_confirmed(ch, jobs, job));
    let reader = reading.channel(1);
    reader.get_soon(jobs);
    let worker = acknowledging(&committing, &[jobs]);
    worker.get_soon(jobs);
    for queue in [jobs, away] {
        worker.publish("", queue, "result").persistent().send();
    }
    worker.tx_commit().send();
    let text = format!("INTERNAL_ERROR - queue '{away}' in vhost '/' has no leader...");
    reader.basic_get(away).expect_conn_close(541, (60, 70), &text);
    committing.expect_close(541, COMMIT, &text);
    ch.await_ready(jobs, 3);
    outage.end();
    let api = HttpApi::at(&outage.nodes.management()[outage.survivor]);
    api.await_queue(away, serde_json::json!({"state": "running", "messages": 0}));
    assert_eq!(ch.pull_all(jobs), ["read", "done", "prefetched"]);
}

#[test]
fn a_commit_over_several_groups_and_nodes_settles_and_stores_everything() {
    let nodes = Nodes::healthy(3);
    let mut queues = vec!["on-0", "on-1", "on-2"];
    for (index, queue) in queues.iter().enumerate() {
        nodes.connect(index).channel(1).queue_declare(queue).ok();
    }
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for queue in QUEUES {
        ch.queue_declare(queue).durable().arg("x-queue-type", "quorum").ok();
    }
    queues.extend(QUEUES);
    queues.iter().for_each(|queue| put_confirmed(ch, queue, "job"));
    for index in 0..3 {
        let conn = nodes.connect(index);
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
    let nodes = Nodes::healthy(3);
    for (index, queue) in ["plain", "one", "other"].into_iter().enumerate() {
        let conn = nodes.connect(index);
        let ch = conn.channel(1);
        ch.queue_declare(queue).durable().arg("x-message-deduplication", index > 0).ok();
        ch.confirm_select().ok();
        ch.publish("", queue, "original").persistent().header("x-deduplication-header", "id").send();
        assert!(ch.confirm().acked);
    }
    let conn = nodes.connect(0);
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

#[test]
fn a_commit_with_a_job_of_an_unavailable_queue_returns_its_other_jobs() {
    let mut nodes = Nodes::healthy(3);
    // The queue in the middle is paired with both others, so that it would decide one of the commits.
    for (node, queue) in [(1, "before"), (2, "away"), (1, "after")] {
        let conn = nodes.connect(node);
        let ch = conn.channel(1);
        ch.confirm_select().ok();
        ch.queue_declare(queue).ok();
        (0..2).for_each(|_| put_confirmed(ch, queue, "job"));
    }
    let connections = ["before", "after"].map(|queue| (queue, nodes.connect(0)));
    let workers = connections.each_ref().map(|(queue, conn)| (*queue, acknowledging(conn, &[queue, "away"])));
    nodes.kill(2);
    workers.iter().for_each(|(_, worker)| worker.tx_commit().send());
    for (queue, _) in workers {
        nodes.connect(1).channel(1).await_ready(queue, 2);
    }
}

/// The disk of the leader of the results stalls. That node passes the check, which writes nothing, but cannot store them.
#[test]
fn a_pending_commit_is_counted_and_holds_no_other_jobs() {
    // With these settings, the node neither ends nor loses its groups.
    let patience =
        ["WARREN_STORAGE__STALL_TIMEOUT_MS", "WARREN_CLUSTER__SLOW_DISK_MS"].map(|key| (key, "3600000"));
    let nodes = slow_disks::start_with_library(&patience);
    super::waiting_messages::await_balanced_leaders(&nodes);
    let (setup, api) = (nodes.connect(0), super::http_api::HttpApi::at(&nodes.management()[0]));
    let declaring = setup.channel(1);
    let leaders = QUEUES.map(|queue| {
        declaring.queue_declare(queue).durable().ok();
        (queue, eventually("a leader", || leader_index(&api, queue)))
    });
    let (results, stalled) = leaders[0];
    let (jobs, healthy) = *leaders.iter().find(|(_, leader)| *leader != stalled).expect("another leader");
    let (conn, client) = (nodes.connect(healthy), nodes.connect(healthy));
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    ["first", "second"].iter().for_each(|job| put_confirmed(ch, jobs, job));
    let worker = acknowledging(&client, &[jobs]);
    assert_eq!(worker.get_soon(jobs).text(), "second");
    worker.publish("", results, "result").persistent().send();
    worker.sync();
    let stall = slow_disks::stall_flag(&nodes, stalled);
    std::fs::write(&stall, "").expect("a file");
    worker.tx_commit().send();
    let overview = || HttpApi::at(&nodes.management()[healthy]).get("/overview").1;
    eventually("a pending commit", || (overview()["queue_totals"]["commits_pending"] == 1).then_some(()));
    client.abort();
    ch.await_ready(jobs, 1);
    let text =
        format!("PRECONDITION_FAILED - queue '{jobs}' in vhost '/' in use: it holds committed messages...");
    conn.channel(2).queue_delete(jobs).expect_close(406, (50, 40), &text);
    std::fs::remove_file(stall).expect("the file was there");
    eventually("no pending commit", || (overview()["queue_totals"]["commits_pending"] == 0).then_some(()));
    assert_eq!(ch.pull_all(results), ["result"]);
    assert_eq!(ch.pull_all(jobs), ["second"]);
}

const ACCOUNTS: usize = 10;
const COINS: usize = 1000;

fn account(number: usize) -> String {
    format!("account-{}", number % ACCOUNTS)
}

/// Takes messages with coins from one account and divides the coins among two others, until the connection fails.
async fn transfer(address: &str, turns: &AtomicUsize, commits: &AtomicUsize) -> lapin::Result<()> {
    let connection = lapin_client::connect(&format!("amqp://{address}")).await?;
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    loop {
        let (turn, mut coins) = (turns.fetch_add(1, Ordering::Relaxed), Vec::new());
        for _ in 0..2 {
            if let Some(message) = channel.basic_get(account(turn).into(), BasicGetOptions::default()).await?
            {
                coins.extend(String::from_utf8_lossy(&message.data).split(' ').map(str::to_owned));
                message.ack(BasicAckOptions::default()).await?;
            }
        }
        for (part, distance) in coins.chunks(coins.len().div_ceil(2).max(1)).zip([1, 2 + turn % 7]) {
            let (to, options) = (account(turn + distance).into(), BasicPublishOptions::default());
            channel
                .basic_publish("".into(), to, options, part.join(" ").as_bytes(), BasicProperties::default())
                .await?;
        }
        channel.tx_commit().await?;
        commits.fetch_add(usize::from(!coins.is_empty()), Ordering::Relaxed);
    }
}

/// Each coin has a number, so that a loss cannot hide behind a duplicate.
#[test]
fn transfers_between_accounts_keep_their_sum_while_nodes_are_killed() {
    let mut nodes = Nodes::healthy(3);
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for number in 0..ACCOUNTS {
        ch.queue_declare(account(number))
            .durable()
            .arg("x-queue-type", "quorum")
            .arg("x-delivery-limit", -1)
            .ok();
    }
    let coins: Vec<_> = (0..COINS).map(|coin| coin.to_string()).collect();
    for (number, purse) in coins.chunks(20).enumerate() {
        put_confirmed(ch, &account(number), &purse.join(" "));
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let counters = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    for address in nodes.addresses().into_iter().cycle().take(6) {
        let counters = Arc::clone(&counters);
        runtime.spawn(async move {
            while transfer(&address, &counters[0], &counters[1]).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }
    for kill in 0..rounds() * 10 {
        let before = counters[1].load(Ordering::Relaxed);
        eventually("more commits", || (counters[1].load(Ordering::Relaxed) > before + 50).then_some(()));
        nodes.kill(kill % 3);
        nodes.start_node(kill % 3);
        nodes.await_healthy();
    }
    // This ends the workers in the middle of their commits, and leaves no connection that could hold a coin.
    runtime.shutdown_background();
    (0..3).for_each(|index| nodes.kill(index));
    (0..3).for_each(|index| nodes.start_node(index));
    nodes.await_healthy();
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    let mut found = Vec::new();
    let mut collect = || {
        let purses = (0..ACCOUNTS).flat_map(|number| ch.pull_all(&account(number)));
        purses.for_each(|purse| {
            found.extend(purse.split(' ').map(|coin| coin.parse::<usize>().expect("a coin")));
        });
        found.len()
    };
    eventually("all coins", || (collect() >= COINS).then_some(()));
    eventually("no pending commit", || (metrics::sum(&nodes, "warren_commits_pending") == 0.0).then_some(()));
    collect();
    found.sort_unstable();
    assert_eq!(found, Vec::from_iter(0..COINS), "after {} commits", counters[1].load(Ordering::Relaxed));
}
