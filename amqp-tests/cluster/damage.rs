//! Damaged files of one node, which the others repair without an operator.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::declarations::{self, TIMEOUT};
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::program;
use crate::durability::damaged_files::newest_table;
use crate::support::bad_sector::BadSectors;

const BACKLOG: &str = "backlog";
const TRAFFIC: &str = "traffic";
/// The only classic queue.
const INVOICES: &str = "invoices";
const STARTED: &str = "the web UI is at";
const REPAIRED: &str = "the damaged replica is repaired";

/// Returns a body that begins with its mark and cannot be compressed.
fn body(number: usize, length: usize) -> Vec<u8> {
    let mut state = number as u64 + 1;
    let noise = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    });
    mark(number).into_bytes().into_iter().chain(noise).take(length).collect()
}

fn mark(number: usize) -> String {
    format!("<message {number:04}>")
}

/// Returns more than the log holds, with one message that becomes a file of its own.
fn backlog() -> Vec<Vec<u8>> {
    (0..150).map(|number| body(number, if number == 1 { 5 << 20 } else { 40_000 })).collect()
}

fn publish(nodes: &Nodes, index: usize, queue: &str, bodies: &[Vec<u8>]) {
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = declarations::open(&nodes.addresses()[index]).await;
        if queue == INVOICES {
            let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
            channel.queue_declare(queue.into(), options, FieldTable::default()).await.expect("a queue");
        } else {
            declarations::declare(&channel, queue).await;
        }
        // A node rejects messages until it knows all declarations, but none after its first confirm.
        let mut attempts = 0..10;
        for body in bodies {
            while !is_confirmed(&channel, queue, body).await {
                assert!(attempts.next().is_some(), "a message for {queue} is rejected");
            }
            attempts = 0..0;
        }
    });
}

async fn is_confirmed(channel: &Channel, queue: &str, body: &[u8]) -> bool {
    let (options, properties) =
        (BasicPublishOptions::default(), BasicProperties::default().with_delivery_mode(2));
    let confirm = channel.basic_publish("".into(), queue.into(), options, body, properties).await;
    let confirm = timeout(TIMEOUT, confirm.expect("it can be published")).await;
    confirm.expect("a confirm in time").expect("a confirm").is_ack()
}

/// Publishes through the second node until the sender is dropped. The thread returns the confirmed bodies.
fn start_traffic(nodes: &Nodes) -> (Sender<()>, JoinHandle<Vec<Vec<u8>>>) {
    let ((stop, stopped), address) = (channel(), nodes.addresses().remove(1));
    let publisher = async move {
        let (_connection, channel) = declarations::open(&address).await;
        let mut confirmed = Vec::new();
        while stopped.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
            let body = body(1000 + confirmed.len(), 200);
            if is_confirmed(&channel, TRAFFIC, &body).await {
                confirmed.push(body);
            }
        }
        confirmed
    };
    (stop, std::thread::spawn(move || Runtime::new().expect("a runtime").block_on(publisher)))
}

/// Returns the first messages of a queue, and leaves them there.
fn read(nodes: &Nodes, index: usize, queue: &str, count: usize) -> Vec<Vec<u8>> {
    Runtime::new().expect("a runtime").block_on(async {
        let (connection, channel) = declarations::open(&nodes.addresses()[index]).await;
        let options = BasicConsumeOptions::default();
        let consumer = channel.basic_consume(queue.into(), "".into(), options, FieldTable::default()).await;
        let (mut consumer, mut bodies) = (consumer.expect("a consumer"), Vec::new());
        while bodies.len() < count {
            let next = timeout(TIMEOUT, consumer.next()).await;
            let next = next
                .unwrap_or_else(|_| panic!("only {} of {count} messages of {queue} arrive", bodies.len()));
            let data = next.expect("a delivery").expect("a delivery").data;
            // A change of the leader may repeat messages.
            if !bodies.contains(&data) {
                bodies.push(data);
            }
        }
        connection.close(200, "bye".into()).await.expect("the connection closes");
        bodies
    })
}

/// Makes a node the leader of the backlog, as far as the planner lets it stay.
fn lead(nodes: &Nodes, index: usize) {
    let (api, name) = (HttpApi::at(&nodes.management()[index]), format!("node{}", index + 1));
    eventually("the transfer", || {
        let (_, status) = api.get("/cluster?queues=true");
        let find = |list: &str, key: &str, value: &serde_json::Value| {
            status[list].as_array()?.iter().find(|item| item[key] == *value).cloned()
        };
        let group = find("queues", "name", &BACKLOG.into())?["group"].clone();
        if find("groups", "group", &group)?["leader"] == find("nodes", "name", &name.as_str().into())?["node"]
        {
            return Some(());
        }
        let _ = nodes.command(index, &["transfer", &group.to_string(), &name]);
        None
    });
}

/// Returns the files of a folder whose names contain `part`, the newest last.
fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("a file").path());
    let mut paths: Vec<_> = paths
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().contains(part)))
        .collect();
    paths.sort();
    paths
}

/// Returns all places of a text in some files.
fn places(paths: &[PathBuf], text: &str) -> Vec<(PathBuf, u64)> {
    let of_file = |path: &PathBuf| {
        let bytes = std::fs::read(path).unwrap_or_default();
        let found = memchr::memmem::find_iter(&bytes, text);
        found.map(|at| (path.clone(), at as u64)).collect::<Vec<_>>()
    };
    paths.iter().flat_map(of_file).collect()
}

fn flip(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).expect("an existing file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("a byte");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("a writable file");
}

/// Damages a message of the backlog in the cold store of a node, as soon as it is there.
fn damage_stored_message(nodes: &Nodes, index: usize, number: usize) {
    let cold = nodes.data_dir(index).join("cold");
    let paths = || [files(&cold, ".blob"), files(&cold.join("large"), ".chunk")].concat();
    let found = eventually("a checkpoint", || {
        Some(places(&paths(), &mark(number))).filter(|found| !found.is_empty())
    });
    for (path, offset) in &found {
        flip(path, offset + 100);
    }
}

fn await_repairs(nodes: &Nodes, index: usize, count: usize) {
    eventually("the repair", || (nodes.log_of(index).matches(REPAIRED).count() >= count).then_some(()));
}

/// Gives the other nodes empty disks, one after the other, so that only the data of the first node remains.
fn replace_other_disks(nodes: &mut Nodes) {
    for index in 1..nodes.count() {
        nodes.kill(index);
        nodes.wipe(index);
        let joins = nodes.log_of(index).matches("joined a cluster").count();
        nodes.start_node(index);
        eventually("the node to join", || {
            (nodes.log_of(index).matches("joined a cluster").count() > joins).then_some(())
        });
        nodes.await_healthy();
    }
}

#[test]
fn damage_in_each_kind_of_file_is_repaired_under_load() {
    let (mut nodes, sectors, bodies) = (Nodes::on_loopback(3), BadSectors::compile(), backlog());
    nodes.await_healthy();
    publish(&nodes, 0, BACKLOG, &bodies);
    publish(&nodes, 0, TRAFFIC, &[]);
    let (stop, traffic) = start_traffic(&nodes);
    // Messages, in a file of their own and in one of RocksDB. The restart takes them out of memory.
    for (number, leader) in [(1, 0), (20, 1)] {
        lead(&nodes, leader);
        let repairs = nodes.log_of(0).matches(REPAIRED).count();
        // Until a checkpoint has ended, a start takes the messages from the log and never reads the damaged file.
        let blobs = || files(&nodes.data_dir(0).join("cold"), ".blob");
        eventually("a checkpoint", || places(&blobs(), &mark(20)).pop());
        nodes.stop(0);
        damage_stored_message(&nodes, 0, number);
        nodes.start_node(0);
        eventually("the repair", || {
            lead(&nodes, 0);
            assert!(read(&nodes, 1, BACKLOG, bodies.len()) == bodies);
            (nodes.log_of(0).matches(REPAIRED).count() > repairs).then_some(())
        });
        nodes.await_healthy();
    }
    // At the start: folder, part of the name, and whether a sector is unreadable instead of one bit wrong.
    let kinds = [
        ("log", ".log", false),
        ("log", ".log", true),
        ("log", "STATE", false),
        ("cold", ".sst", false),
        ("cold", "MANIFEST", true),
        ("cold", "CURRENT", false),
        ("cold", "STATE", false),
        ("", "cluster.toml", true),
        ("", "CLOCK", false),
        ("", "FORMAT", false),
    ];
    for (round, (folder, part, is_unreadable)) in kinds.into_iter().enumerate() {
        lead(&nodes, round % 2);
        nodes.kill(0);
        let mut paths = files(&nodes.data_dir(0).join(folder), part);
        paths.retain(|path| path.extension().is_none_or(|extension| extension != "copy"));
        // Each start reads the declarations. Damage in a table of messages could stay unnoticed until a later round
        // damages the list of files, and a node rightly refuses to start with both.
        let path = match part {
            ".sst" => newest_table(&nodes.data_dir(0), "meta"),
            _ => paths.pop().expect("a file"),
        };
        let offset = if part == ".log" { 600 } else { 8 };
        let variables = if is_unreadable { sectors.at(&path, offset) } else { Vec::new() };
        if !is_unreadable {
            flip(&path, offset);
        }
        let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let starts = nodes.log_of(0).matches(STARTED).count();
        nodes.start_program(0, &program(), &variables);
        eventually("the start", || (nodes.log_of(0).matches(STARTED).count() > starts).then_some(()));
        nodes.await_healthy();
    }
    drop(stop);
    let confirmed = traffic.join().expect("the publisher");
    assert!(confirmed.len() > kinds.len());
    replace_other_disks(&mut nodes);
    for index in 0..nodes.count() {
        lead(&nodes, index);
        assert!(
            read(&nodes, index, BACKLOG, bodies.len()) == bodies,
            "the replica of node {} differs",
            index + 1
        );
    }
    assert!(read(&nodes, 0, TRAFFIC, confirmed.len()) == confirmed);
}

#[test]
fn a_lost_declaration_and_a_lost_entry_come_from_the_others() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let bodies: Vec<_> = (0..20).map(|number| body(number, 100)).collect();
    publish(&nodes, 0, BACKLOG, &bodies[..10]);
    publish(&nodes, 0, INVOICES, &bodies[10..]);
    nodes.await_healthy();
    nodes.stop(0);
    let log = files(&nodes.data_dir(0).join("log"), ".log");
    // The messages contain the queue's name too, shortly before their bodies.
    let (_, first_message) = places(&log, &mark(10)).remove(0);
    let mut declarations = places(&log, INVOICES);
    declarations.retain(|(_, offset)| offset + 60 < first_message);
    for found in [declarations, places(&log, &mark(5))] {
        assert!(!found.is_empty(), "the text is not in the log");
        for (path, offset) in &found {
            flip(path, *offset);
        }
    }
    nodes.start_node(0);
    await_repairs(&nodes, 0, 2);
    nodes.await_healthy();
    lead(&nodes, 0);
    assert!([read(&nodes, 0, BACKLOG, 10), read(&nodes, 0, INVOICES, 10)].concat() == bodies);
}

#[test]
fn a_damaged_message_without_a_replica_needs_an_operator() {
    let mut nodes = Nodes::healthy(1);
    publish(&nodes, 0, INVOICES, &[body(0, 100)]);
    nodes.stop(0);
    let (path, offset) = places(&files(&nodes.data_dir(0).join("log"), ".log"), &mark(0)).remove(0);
    flip(&path, offset);
    // The first attempt must not make the second one succeed.
    for attempts in 1..=2 {
        nodes.start_node(0);
        assert!(!nodes.await_end(0).success());
        assert_eq!(nodes.log_of(0).matches("start with --salvage").count(), attempts);
    }
}

#[test]
fn a_start_that_is_refused_after_a_rebuild_of_the_store_is_refused_again() {
    let mut nodes = Nodes::healthy(1);
    publish(&nodes, 0, INVOICES, &backlog());
    nodes.stop(0);
    let cold = nodes.data_dir(0).join("cold");
    flip(&cold.join("CURRENT"), 9);
    files(&cold, ".sst").iter().for_each(|table| flip(table, 20));
    for attempts in 1..=2 {
        nodes.start_node(0);
        assert!(!nodes.await_end(0).success());
        assert_eq!(nodes.log_of(0).matches("no other node has a copy of").count(), attempts);
    }
}

#[test]
fn each_replica_can_lead_if_all_are_damaged() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    publish(&nodes, 0, BACKLOG, &backlog());
    nodes.await_healthy();
    for index in 0..3 {
        let blobs = || files(&nodes.data_dir(index).join("cold"), ".blob");
        eventually("a checkpoint", || places(&blobs(), &mark(30)).pop());
    }
    (0..3).for_each(|index| nodes.stop(index));
    let scrubs =
        [("WARREN_STORAGE__SCRUB_INTERVAL_S", "1"), ("WARREN_STORAGE__SCRUB_BYTES_PER_S", "100000000")];
    (0..3).for_each(|index| damage_stored_message(&nodes, index, 10 + 10 * index));
    (0..3).for_each(|index| nodes.start_program(index, &program(), &scrubs));
    (0..3).for_each(|index| nodes.await_log(index, "the replica is damaged"));
    (0..3).for_each(|index| lead(&nodes, index));
}
