//! Lost and full disks.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use lapin::options::{
    BasicGetOptions, BasicPublishOptions, QueueBindOptions, QueueDeclareOptions, QueuePurgeOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::declarations::{self, TIMEOUT};
use super::http_api::{HttpApi, eventually};
use super::load::Load;
use super::nodes::Nodes;
use super::program;
use super::small_disk::SmallDisk;

/// Restarts a node with an empty disk; it receives its data from the other nodes.
fn wipe_disk_of(wiped: usize) {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    load.fault("wiped disk");
    nodes.kill(wiped);
    nodes.wipe(wiped);
    load.await_progress();
    nodes.start_node(wiped);
    load.await_healthy(&mut nodes);
    // The data must survive when the other nodes fail one after another.
    for index in (0..nodes.count()).filter(|index| *index != wiped) {
        load.kill_and_restart(&mut nodes, index);
    }
    load.finish();
}

#[test]
fn a_node_with_a_wiped_disk_receives_its_data_again() {
    wipe_disk_of(2);
}

#[test]
fn the_first_seed_with_a_wiped_disk_receives_its_data_again() {
    wipe_disk_of(0);
}

#[test]
fn a_first_seed_with_an_empty_disk_rejoins_its_cluster() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    load.fault("power loss and wiped disk");
    (0..nodes.count()).for_each(|index| nodes.kill(index));
    nodes.wipe(0);
    nodes.start_node(0);
    // Long enough to create another cluster by mistake and confirm messages there.
    std::thread::sleep(Duration::from_secs(5));
    nodes.start_node(1);
    nodes.start_node(2);
    load.await_healthy(&mut nodes);
    load.finish();
}

#[test]
fn a_removed_node_cannot_rejoin_with_its_old_data() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    load.fault("removed node");
    nodes.kill(2);
    load.await_progress();
    nodes.forget(2);
    nodes.start_node(2);
    assert!(!nodes.await_end(2).success(), "the node must end with an error");
    load.await_progress();
    nodes.wipe(2);
    nodes.start_node(2);
    load.await_healthy(&mut nodes);
    load.finish();
}

/// The node with the latest messages is down when an older copy of another node's disk returns.
#[test]
fn an_older_copy_of_a_disk_cannot_outvote_the_node_with_the_messages() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    nodes.copy_data(2);
    load.fault("older copy of a disk");
    nodes.kill(1);
    load.await_progress();
    nodes.kill(2);
    nodes.kill(0);
    nodes.restore_copy(2);
    nodes.start_node(1);
    nodes.start_node(2);
    assert!(!nodes.await_end(2).success(), "the node must end with an error");
    assert!(nodes.log_of(2).contains("that was taken while the node was running"));
    nodes.start_node(0);
    load.await_progress();
    nodes.wipe(2);
    nodes.start_node(2);
    load.await_healthy(&mut nodes);
    load.finish();
}

#[test]
fn a_volume_that_was_reset_to_a_snapshot_is_rejected() {
    let mut nodes = Nodes::on_loopback(3);
    let mut load = Load::on(&mut nodes);
    nodes.copy_data(2);
    // The node was paused for the copy. Leaders must see it store newer entries, or the copy is not outdated.
    for _ in 0..2 {
        load.await_progress();
        load.await_healthy(&mut nodes);
    }
    load.fault("volume reset to a snapshot");
    nodes.kill(2);
    nodes.reset_volume(2);
    nodes.start_node(2);
    assert!(!nodes.await_end(2).success(), "the node must end with an error");
    assert!(nodes.log_of(2).contains("is an outdated copy of the data of node"));
    nodes.wipe(2);
    nodes.start_node(2);
    load.await_healthy(&mut nodes);
    load.finish();
}

#[test]
fn confirmed_messages_survive_a_full_disk() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(3, 1, disk.path(), 0);
    let mut load = Load::on(&mut nodes);
    load.fault("full disk");
    disk.fill();
    // A node that cannot write ends itself. Service managers only restart processes that end with an error.
    assert!(!nodes.await_end(1).success());
    load.await_progress();
    nodes.start_node(1);
    assert!(!nodes.await_end(1).success(), "there is still no space");
    disk.make_room();
    nodes.start_node(1);
    load.await_healthy(&mut nodes);
    // The restarted node has all data again, so it can form a majority.
    load.kill_and_restart(&mut nodes, 0);
    load.finish();
}

#[test]
fn a_disk_alarm_blocks_the_publishers_of_all_nodes() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(3, 1, disk.path(), 256 << 20);
    nodes.await_healthy();
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = declarations::open(&nodes.addresses()[0]).await;
        declarations::declare(&channel, "q").await;
        #[expect(clippy::async_yields_async, reason = "the caller waits for the confirm")]
        let publish = async || {
            let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
            let confirm = channel.basic_publish("".into(), "q".into(), options, b"kept", properties).await;
            confirm.expect("it can be published")
        };
        timeout(TIMEOUT, publish().await).await.expect("a confirm in time").expect("a confirm");
        disk.fill_half();
        let start_time = Instant::now();
        let waiting = loop {
            let mut confirm = Box::pin(publish().await);
            if timeout(Duration::from_secs(1), &mut confirm).await.is_err() {
                break confirm;
            }
            assert!(start_time.elapsed() < TIMEOUT, "publishers of another node are not blocked");
        };
        disk.make_room();
        timeout(TIMEOUT, waiting).await.expect("a confirm after the alarm").expect("a confirm");
    });
}

/// Returns a persistent message's confirm, or the error that has closed its channel.
async fn publish_to_all(channel: &Channel, body: &[u8]) -> Result<bool, String> {
    let (options, properties) =
        (BasicPublishOptions::default(), BasicProperties::default().with_delivery_mode(2));
    let publish = async {
        channel.basic_publish("amq.fanout".into(), "".into(), options, body, properties).await?.await
    };
    let confirm = timeout(TIMEOUT, publish).await.expect("an answer in time");
    confirm.map(|confirm| confirm.is_ack()).map_err(|error| error.to_string())
}

/// Returns bytes that cannot be compressed.
fn noise(length: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(1), next).map(|state| state.to_be_bytes()[0]).take(length).collect()
}

#[test]
fn a_message_whose_copies_do_not_fit_waits() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(3, 1, disk.path(), 40 << 20);
    nodes.await_healthy();
    Runtime::new().expect("a runtime").block_on(async {
        // The small disk is that of another node.
        let (_connection, channel) = declarations::open(&nodes.addresses()[0]).await;
        for number in 0..48 {
            let name = format!("q{number}");
            declarations::declare(&channel, &name).await;
            let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
            let bound = channel.queue_bind(name.into(), "amq.fanout".into(), "".into(), options, arguments);
            bound.await.expect("a binding");
        }
        // Each node reports its disk once per second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        // 480 MiB do not fit.
        let waiting = tokio::spawn(async move { publish_to_all(&channel, &noise(10 << 20)).await });
        nodes.await_log(0, "for 48 queues needs");

        let (_connection, channel) = declarations::open(&nodes.addresses()[1]).await;
        assert_eq!(publish_to_all(&channel, &noise(100_000)).await, Ok(true));
        assert_eq!(declarations::declare(&channel, "q47").await, 1);
        for number in 1..48 {
            channel.queue_delete(format!("q{number}").into(), Default::default()).await.expect("a deletion");
        }
        assert_eq!(waiting.await.expect("a task"), Ok(true));
        assert_eq!(declarations::declare(&channel, "q0").await, 2);
    });
    nodes.await_healthy();
}

#[test]
fn a_node_starts_on_a_disk_that_another_program_has_filled() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(1, 0, disk.path(), 40 << 20);
    // The messages stay in the log and do not fit into memory, so the replay writes them to the cold store.
    let settings = [("WARREN_STORAGE__LOG_BYTES_MAX", "512MiB"), ("WARREN_MEMORY__MESSAGES_BYTES", "4MiB")];
    nodes.stop(0);
    nodes.start_program(0, &program(), &settings);
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let (_connection, channel) = declarations::open(&nodes.addresses()[0]).await;
        declarations::declare(&channel, "q").await;
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        let bound = channel.queue_bind("q".into(), "amq.fanout".into(), "".into(), options, arguments);
        bound.await.expect("a binding");
        let body = noise(500_000);
        for _ in 0..120 {
            assert_eq!(publish_to_all(&channel, &body).await, Ok(true));
        }
    });
    nodes.kill(0);
    disk.fill();
    nodes.start_program(0, &program(), &settings);
    runtime.block_on(async {
        let (_connection, channel) = declarations::open(&nodes.addresses()[0]).await;
        let message = channel.basic_get("q".into(), BasicGetOptions { no_ack: true }).await;
        assert_eq!(message.expect("an answer").expect("a message").data.len(), 500_000);
        assert_eq!(
            channel.queue_purge("q".into(), QueuePurgeOptions::default()).await.expect("a purge"),
            119
        );
        assert_eq!(publish_to_all(&channel, b"after the alarm").await, Ok(true));
    });
    assert!(nodes.log_of(0).contains("deleted the file RESERVE so that the node can start"));
}

/// Declares a durable queue, and fills it with messages that cannot be compressed.
fn fill_queue(nodes: &Nodes, arguments: &serde_json::Value, count: usize, bytes: usize) {
    let api = HttpApi::at(&nodes.management()[0]);
    assert_eq!(
        api.request("PUT", "/queues/%2f/long", &json!({"durable": true, "arguments": arguments})).0,
        201
    );
    assert_eq!(api.request("POST", "/bindings/%2f/e/amq.fanout/q/long", &json!({})).0, 201);
    Runtime::new().expect("a runtime").block_on(async {
        let (_connection, channel) = declarations::open(&nodes.addresses()[0]).await;
        // Compression looks back less far than this.
        let bodies = noise(bytes.max(1 << 20));
        for body in bodies.chunks_exact(bytes).cycle().take(count) {
            assert_eq!(publish_to_all(&channel, body).await, Ok(true));
        }
    });
}

fn await_messages(nodes: &Nodes, queue: &str, count: u32) {
    let runtime = Runtime::new().expect("a runtime");
    let (_connection, channel) = runtime.block_on(declarations::open(&nodes.addresses()[0]));
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    eventually("all messages", || {
        let declared = runtime.block_on(channel.queue_declare(queue.into(), options, FieldTable::default()));
        // A change of the leader may repeat messages.
        (declared.expect("a queue").message_count() >= count).then_some(())
    });
}

/// Applies a policy to the long queue, which then sends more to the second node than its disk can take.
fn overfill_second_disk(nodes: &mut Nodes, disk: &SmallDisk, definition: &serde_json::Value) {
    disk.fill_half();
    let policy = json!({"pattern": "^long$", "definition": definition});
    // Each node reports its disk once per second.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(HttpApi::at(&nodes.management()[0]).request("PUT", "/policies/%2f/p", &policy).0, 201);
    eventually("the alarm", || nodes.log_of(1).contains("disk alarm: publishers").then_some(()));
    // The rest of the space would be gone long before this.
    std::thread::sleep(Duration::from_secs(3));
    nodes.check_running();
    disk.make_room();
}

#[test]
fn small_dead_letters_for_many_queues_wait_for_room() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(3, 1, disk.path(), 60 << 20);
    nodes.await_healthy();
    let (api, quorum) = (HttpApi::at(&nodes.management()[0]), json!({"x-queue-type": "quorum"}));
    for number in 0..48 {
        let queue = json!({"durable": true, "arguments": quorum});
        assert_eq!(api.request("PUT", &format!("/queues/%2f/q{number}"), &queue).0, 201);
        let binding = format!("/bindings/%2f/e/amq.topic/q/q{number}");
        assert_eq!(api.request("POST", &binding, &json!({"routing_key": "#"})).0, 201);
    }
    fill_queue(&nodes, &quorum, 550, 8000);
    overfill_second_disk(&mut nodes, &disk, &json!({"message-ttl": 0, "dead-letter-exchange": "amq.topic"}));
    await_messages(&nodes, "q47", 550);
}

#[test]
fn a_new_replica_that_does_not_fit_causes_no_alarm_and_is_sent_later() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(3, 2, disk.path(), 20 << 20);
    nodes.await_healthy();
    nodes.kill(2);
    nodes.forget(2);
    disk.clear();
    fill_queue(&nodes, &json!({"x-queue-type": "quorum"}), 500, 500_000);
    nodes.start_program(2, &program(), &[("WARREN_DISK__FREE_BYTES_MIN", "160000000")]);
    eventually("the refusal", || nodes.log_of(2).contains("space to receive a replica").then_some(()));
    assert!(!nodes.log_of(2).contains("disk alarm"));
    nodes.stop(2);
    nodes.start_node(2);
    nodes.await_healthy();
}

/// Fills the disk with the file `filler` until this number of bytes is left.
fn leave_free(disk: &SmallDisk, bytes: usize) {
    let space = rustix::fs::statvfs(disk.path()).expect("a file system");
    let filler = vec![0; usize::try_from(space.f_bavail * space.f_frsize).expect("a size") - bytes];
    std::fs::write(disk.path().join("filler"), filler).expect("a file");
}

#[test]
fn only_the_additions_of_an_import_wait_for_disk_space() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(1, 0, disk.path(), 60 << 20);
    nodes.await_healthy();
    nodes.stop(0);
    // Declarations must leave a quarter of `disk.free_bytes_min`.
    leave_free(&disk, 14 << 20);
    let folder = tempfile::tempdir().expect("a directory");
    let queues = json!({"queues": [{"name": "q", "vhost": "/", "durable": true}]});
    let users = json!({"users": [{"name": "former", "password": "secret", "tags": ""}]});
    for (name, file) in [("1.json", queues), ("2.json", users)] {
        std::fs::write(folder.path().join(name), file.to_string()).expect("a writable file");
    }
    let file = nodes.dir().join("node1.toml");
    let section = format!("[management]\nload_definitions = {:?}\n", folder.path().display().to_string());
    let config = std::fs::read_to_string(&file).expect("a configuration").replace("[management]\n", &section);
    std::fs::write(file, config).expect("a configuration");
    nodes.start_node(0);
    nodes.await_log(0, "the import of queue 'q' and of further new objects has to wait");
    let api = HttpApi::at(&nodes.management()[0]);
    eventually("the user", || (api.get("/users/former").0 == 200).then_some(()));
    assert_eq!(api.get("/queues/%2F/q").0, 404);
    assert_eq!(api.request("DELETE", "/users/former", &json!({})).0, 204);

    std::fs::remove_file(disk.path().join("filler")).expect("the filler");
    eventually("the queue", || (api.get("/queues/%2F/q").0 == 200).then_some(()));
    assert_eq!(api.get("/users/former").0, 404);
}

// behaviour 427
#[test]
fn declarations_cannot_fill_a_disk() {
    let Some(disk) = SmallDisk::new() else { return };
    let mut nodes = Nodes::on_disk(1, 0, disk.path(), 40 << 20);
    nodes.await_healthy();
    leave_free(&disk, 30 << 20);
    nodes.await_log(0, "disk alarm");
    let api = HttpApi::at(&nodes.management()[0]);
    // The cold store would compress a repetitive text, and each checkpoint would make room for more declarations.
    let declare = |number: u64| {
        let hash = |at| BuildHasherDefault::<DefaultHasher>::default().hash_one((number, at));
        let symbols =
            (0..7500).flat_map(|at: u64| hash(at).to_le_bytes()).map(|byte| char::from(b'0' + byte % 64));
        let body = json!({"durable": true, "arguments": {"note": symbols.collect::<String>()}});
        api.request("PUT", &format!("/queues/%2F/q{number}"), &body).0
    };
    let refusal = (0..1000).map(declare).find(|status| *status != 201);
    assert_eq!(refusal, Some(503));
    assert_eq!(declare(0), 204, "a queue that exists needs no room");
    nodes.check_running();
}
