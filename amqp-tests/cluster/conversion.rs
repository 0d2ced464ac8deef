//! A cluster converts the data of the first release, for which it needs all its members.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::upgrades::{check_golden_data, has_version};
use super::{fixtures, program};
use crate::support::kill_at_sync::KillAtSync;
use crate::support::program::run;
use crate::support::wire::is_long;

fn stopped_cluster() -> Nodes {
    let nodes = Nodes::not_started(3);
    fixtures::unpack(&fixtures::archive_of(1, "cluster"), nodes.dir());
    nodes
}

fn admits_clients(nodes: &Nodes, index: usize) -> bool {
    TcpStream::connect(&nodes.addresses()[index]).is_ok()
}

/// Waits until the first two nodes have named the third one, and checks that they do nothing without it.
fn assert_waiting_for_the_last_node(nodes: &Nodes) {
    let reason = "these members are down or run an earlier release: node3.";
    for index in 0..2 {
        nodes.await_log(index, reason);
        let status = nodes.command(index, &["status"]).expect("the status");
        assert!(status.contains(reason), "{status}");
        assert!(!admits_clients(nodes, index));
        assert_eq!(fixtures::version_of(&nodes.data_dir(index)), 1);
    }
}

fn assert_converted(nodes: &Nodes) {
    eventually("the first node to admit clients", || admits_clients(nodes, 0).then_some(()));
    eventually("the new version", || has_version(nodes, fixtures::newest_version()).then_some(()));
    assert_eq!(fixtures::version_of(&nodes.data_dir(0)), fixtures::newest_version());
    check_golden_data(nodes);
}

// behaviour 515
#[test]
fn a_cluster_waits_for_a_missing_member_and_names_it() {
    let mut nodes = stopped_cluster();
    (0..2).for_each(|index| nodes.start_node(index));
    assert_waiting_for_the_last_node(&nodes);
    let api = HttpApi::at(&nodes.management()[0]);
    for (method, path) in [("PUT", "/queues/%2F/new"), ("POST", "/cluster/finalize-upgrade")] {
        assert_eq!(api.request(method, path, &serde_json::json!({})).0, 503, "{path}");
    }
    assert!(nodes.command(0, &["status", "--wait", "0"]).is_err());
    nodes.signal(1, "TERM");
    assert!(nodes.await_end(1).success());
    nodes.await_log(1, "stopping before the data is converted");
    (1..3).for_each(|index| nodes.start_node(index));
    nodes.await_healthy();
    assert_converted(&nodes);
}

// behaviour 515
#[test]
fn a_cluster_converts_its_data_when_the_missing_member_is_forgotten() {
    let mut nodes = stopped_cluster();
    (0..2).for_each(|index| nodes.start_node(index));
    assert_waiting_for_the_last_node(&nodes);
    let refusal = || nodes.command(0, &["forget", "node2"]).expect_err("node2 is up");
    eventually("a leader to refuse it", || {
        refusal().contains("wait for the end of the conversion").then_some(())
    });
    nodes.forget(2);
    assert_converted(&nodes);
}

// behaviour 515
#[test]
fn a_member_without_its_disk_joins_again_during_the_conversion() {
    let mut nodes = stopped_cluster();
    nodes.wipe(2);
    (0..3).for_each(|index| nodes.start_node(index));
    nodes.await_healthy();
    nodes.kill(1);
    assert_converted(&nodes);
}

// behaviour 515
#[test]
fn a_sole_survivor_converts_its_data() {
    let mut nodes = stopped_cluster();
    nodes.start_node(0);
    nodes.await_log(0, "down or run an earlier release: node2, node3.");
    nodes.command(0, &["continue-alone"]).expect("the other nodes are down");
    assert_converted(&nodes);
}

// behaviour 514
#[test]
fn no_member_converts_its_data_while_one_lacks_disk_space() {
    let mut nodes = stopped_cluster();
    (0..2).for_each(|index| nodes.start_node(index));
    nodes.start_program(2, &program(), &[("WARREN_DISK__FREE_BYTES_MIN", "1125899906842624")]);
    assert!(!nodes.await_end(2).success());
    nodes.await_log(2, "not enough disk space to convert");
    assert_waiting_for_the_last_node(&nodes);
    nodes.start_node(2);
    nodes.await_healthy();
    assert_converted(&nodes);
}

#[test]
fn the_status_says_when_the_earlier_release_refuses_a_member() {
    let mut nodes = stopped_cluster();
    // As after a crash at the moment at which the conversion has begun.
    for file in ["FORMAT", "FORMAT.copy"].map(|name| nodes.data_dir(1).join(name)) {
        let text = std::fs::read_to_string(&file).expect("the file exists");
        std::fs::write(file, text.replace("version 1", "version 2")).expect("the file can be written");
    }
    for (index, text) in [(0, "until the data is converted"), (1, "only copies lead back")] {
        nodes.start_node(index);
        eventually(text, || nodes.command(0, &["status"]).ok().filter(|status| status.contains(text)));
    }
    nodes.start_node(2);
    nodes.await_healthy();
    assert_converted(&nodes);
}

/// The nodes are killed in turn, each time one sync later than before, until the cluster gets through.
// behaviour 513
#[test]
fn kills_during_the_conversion_lose_nothing() {
    let (mut nodes, killer) = (stopped_cluster(), KillAtSync::compile());
    let mut has_hit_conversion = false;
    for (round, sync) in (1..).step_by(if is_long() { 1 } else { 4 }).enumerate() {
        let (victim, variables) = (round % 3, killer.at(sync));
        let variables = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
        for index in 0..3 {
            nodes.start_program(index, &program(), if index == victim { &variables } else { &[] });
        }
        let is_killed = eventually("a kill or the end of the conversion", || {
            let is_converted = (0..3).any(|index| admits_clients(&nodes, index));
            (is_converted || nodes.has_ended(victim)).then_some(!is_converted)
        });
        if is_killed {
            assert_eq!(nodes.await_end(victim).signal(), Some(9), "sync {sync}");
        }
        (0..3).for_each(|index| nodes.kill(index));
        if !is_killed {
            break;
        }
        has_hit_conversion |= fixtures::version_of(&nodes.data_dir(victim)) > 1;
    }
    assert!(has_hit_conversion, "a kill must hit the conversion itself");
    (0..3).for_each(|index| nodes.start_node(index));
    nodes.await_healthy();
    assert_converted(&nodes);
}

#[test]
fn a_wait_succeeds_although_the_node_then_reopens_its_api() {
    let status = Nodes::healthy(3).command(0, &["status", "--wait", "60", "-o", "json"]).expect("a status");
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = server.local_addr().expect("an address").to_string();
    let answers_once = std::thread::spawn(move || {
        let (mut client, _) = server.accept().expect("a client");
        drop(server);
        assert!(client.read(&mut [0; 4096]).expect("a request") > 0);
        let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}", status.len());
        write!(client, "{head}\r\n\r\n{status}").expect("a response");
        let _ = client.read_to_end(&mut Vec::new());
    });
    let output = run(&[("WARREN_NODE", &address)], &["cluster", "status", "--wait", "5"], "");
    assert!(output.code == 0 && output.out.contains("3 of 3 nodes up"), "{}", output.err);
    answers_once.join().expect("an answer");
}
