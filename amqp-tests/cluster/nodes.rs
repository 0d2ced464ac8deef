//! The processes of a cluster.

use std::fmt::Write as _;
use std::fs::File;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::network::Network;
use super::program;
use crate::support::broker::send_signal;
use crate::support::wire::{Conn, Dial};

// Each node has an address of its own, so all use the same ports. A broker with the default settings listens on all
// addresses, and the README leaves one running during the tests. With its ports, the nodes could not start, and the
// tests would declare their queues in that broker.
pub(super) const CLIENT_PORT: u16 = 24672;
pub(super) const PEER_PORT: u16 = 25682;
const MANAGEMENT_PORT: u16 = 24673;
const METRICS_PORT: u16 = 24674;

/// Time limit for starting and stopping a node.
const STARTUP: Duration = Duration::from_secs(60);

/// The nodes of a cluster, identified by an index from 0.
pub(super) struct Nodes {
    nodes: Vec<Node>,
    network: Option<Network>,
    dir: TempDir,
    /// Free disk space below which publishers are blocked.
    free_bytes_min: u64,
}

struct Node {
    host: String,
    /// The program of its last start.
    program: PathBuf,
    /// The process, and a watchdog that kills it if the test process ends without cleaning up.
    process: Option<(Child, Child)>,
}

impl Nodes {
    /// Starts nodes on unused loopback addresses.
    pub(super) fn on_loopback(count: usize) -> Self {
        Self::not_started(count).start_all()
    }

    /// Like [`Self::on_loopback`], and waits until the cluster is healthy.
    pub(super) fn healthy(count: usize) -> Self {
        let mut nodes = Self::on_loopback(count);
        nodes.await_healthy();
        nodes
    }

    /// Like [`Self::on_loopback`], with the data of one node in this directory. A disk alarm starts below
    /// `free_bytes_min`.
    pub(super) fn on_disk(count: usize, index: usize, data_dir: &Path, free_bytes_min: u64) -> Self {
        Self::configure(loopback_hosts(count), None, Some((index, data_dir)), free_bytes_min).start_all()
    }

    /// Starts each node in its own network namespace.
    pub(super) fn on_network(network: Network) -> Self {
        Self::configure(network.hosts(), Some(network), None, 0).start_all()
    }

    /// Creates the configuration of nodes on unused loopback addresses, without starting them.
    pub(super) fn not_started(count: usize) -> Self {
        Self::configure(loopback_hosts(count), None, None, 0)
    }

    fn configure(
        hosts: Vec<String>,
        network: Option<Network>,
        separate_disk: Option<(usize, &Path)>,
        free_bytes_min: u64,
    ) -> Self {
        let dir = TempDir::with_prefix("warren-cluster-").expect("a temporary directory");
        let nodes = hosts.into_iter().map(|host| Node { host, program: program(), process: None }).collect();
        let cluster = Self { nodes, network, dir, free_bytes_min };
        for index in 0..cluster.nodes.len() {
            if let Some((_, disk)) = separate_disk.filter(|(own, _)| *own == index) {
                std::os::unix::fs::symlink(disk, cluster.file(index, "data")).expect("a link");
            }
        }
        cluster.write_configuration();
        cluster
    }

    fn write_configuration(&self) {
        let mut seeds: Vec<_> =
            self.nodes.iter().map(|node| format!("\"{}:{PEER_PORT}\"", node.host)).collect();
        for index in 0..self.count() {
            let text = self.config(index, &seeds.join(", "));
            std::fs::write(self.file(index, "toml"), text).expect("a configuration file");
            // Each node has another order.
            seeds.rotate_left(1);
        }
    }

    /// Gives all nodes new addresses, which apply after a restart.
    pub(super) fn change_addresses(&mut self) {
        let hosts = loopback_hosts(self.count());
        for (node, host) in self.nodes.iter_mut().zip(hosts) {
            node.host = host;
        }
        self.write_configuration();
    }

    fn start_all(mut self) -> Self {
        (0..self.count()).for_each(|index| self.start_node(index));
        self
    }

    fn config(&self, index: usize, seeds: &str) -> String {
        let (host, data) = (&self.nodes[index].host, self.file(index, "data"));
        let mut text = String::new();
        let _ = writeln!(text, "[node]\ndata_dir = {:?}", data.display().to_string());
        let _ = writeln!(text, "[listener]\nbind = \"{host}:{CLIENT_PORT}\"");
        let _ = writeln!(text, "[management]\nbind = \"{host}:{MANAGEMENT_PORT}\"");
        let _ = writeln!(text, "[metrics]\nbind = \"{host}:{METRICS_PORT}\"");
        if self.network.is_none() {
            // A small log causes frequent checkpoints, and restarted nodes need snapshots.
            let _ = writeln!(text, "[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 8388608");
        }
        let _ = writeln!(text, "[limits]\ndead_letter_copies_max = 20");
        let _ = writeln!(text, "[disk]\nfree_bytes_min = {}", self.free_bytes_min);
        // Addresses in a virtual network are not loopback addresses.
        let _ = writeln!(text, "[security]\nloopback_users = []");
        let _ = writeln!(text, "[cluster]\nname = \"node{}\"\nbind = \"{host}:{PEER_PORT}\"", index + 1);
        let _ = writeln!(text, "seeds = [{seeds}]\nsecret = \"known to this test alone\"\ngroups = 4");
        text
    }

    fn file(&self, index: usize, kind: &str) -> PathBuf {
        self.dir.path().join(format!("node{}.{kind}", index + 1))
    }

    pub(super) fn data_dir(&self, index: usize) -> PathBuf {
        self.file(index, "data")
    }

    /// Returns the folder with the files of all nodes.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn network(&self) -> &Network {
        self.network.as_ref().expect("a cluster on a virtual network")
    }

    /// Returns the addresses for AMQP clients.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("{}:{CLIENT_PORT}", node.host)).collect()
    }

    pub(super) fn connect(&self, index: usize) -> Conn {
        Dial::to(&self.addresses()[index]).open()
    }

    /// Returns the addresses of the HTTP API.
    pub(super) fn management(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("{}:{MANAGEMENT_PORT}", node.host)).collect()
    }

    /// Returns the log of a node.
    pub(super) fn log_of(&self, index: usize) -> String {
        std::fs::read_to_string(self.file(index, "log")).unwrap_or_default()
    }

    /// Returns the addresses of the metrics.
    pub(super) fn metrics(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("{}:{METRICS_PORT}", node.host)).collect()
    }

    /// Starts a node's process.
    pub(super) fn start_node(&mut self, index: usize) {
        self.start_program(index, &program(), &[]);
    }

    /// Starts a node with this program and these environment variables.
    pub(super) fn start_program(&mut self, index: usize, program: &Path, variables: &[(&str, &str)]) {
        assert!(self.nodes[index].process.is_none(), "node {} is already running", index + 1);
        let log =
            File::options().create(true).append(true).open(self.file(index, "log")).expect("a log file");
        let mut command = match &self.network {
            Some(network) => network.command(index, program),
            None => Command::new(program),
        };
        let child = command
            .args(["server", "--log", "info", "--config"])
            .arg(self.file(index, "toml"))
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("one log for both"))
            .stderr(log)
            .spawn()
            .expect("the node starts");
        let watchdog = watch(child.id(), self.dir.path());
        self.nodes[index].process = Some((child, watchdog));
        self.nodes[index].program = program.to_owned();
    }

    /// Kills a node as `kill -9` does.
    pub(super) fn kill(&mut self, index: usize) {
        let Some((mut child, mut watchdog)) = self.nodes[index].process.take() else { return };
        child.kill().expect("the node can be killed");
        child.wait().expect("the node ends");
        let _ = watchdog.kill();
        let _ = watchdog.wait();
    }

    /// Sends SIGTERM to a node and waits until it has ended.
    pub(super) fn stop(&mut self, index: usize) {
        self.signal(index, "TERM");
        self.await_end(index);
    }

    /// Waits until a node has ended.
    pub(super) fn await_end(&mut self, index: usize) -> ExitStatus {
        let (child, _) = self.nodes[index].process.as_mut().expect("a running node");
        let end = Instant::now() + STARTUP;
        let status = loop {
            if let Some(status) = child.try_wait().expect("a child process") {
                break status;
            }
            assert!(Instant::now() < end, "node {} does not end", index + 1);
            std::thread::sleep(Duration::from_millis(10));
        };
        self.kill(index);
        status
    }

    /// Runs `warren cluster` through the control socket of a node. Returns its output, or its error.
    pub(super) fn command(&self, index: usize, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(&self.nodes[index].program);
        command.arg("cluster").args(arguments).arg("--config").arg(self.file(index, "toml"));
        let output = command.output().expect("the command runs");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Removes a stopped node from the cluster, by a command on the first node.
    pub(super) fn forget(&self, index: usize) {
        let end = Instant::now() + STARTUP;
        while let Err(error) = self.command(0, &["forget", &format!("node{}", index + 1)]) {
            assert!(Instant::now() < end, "node {} cannot be removed: {error}", index + 1);
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until a node has logged this text.
    pub(super) fn await_log(&self, index: usize, text: &str) {
        let end = Instant::now() + STARTUP;
        while !self.log_of(index).contains(text) {
            assert!(Instant::now() < end, "node {} does not log {text:?}", index + 1);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends a signal by its name, such as `STOP`.
    pub(super) fn signal(&self, index: usize, name: &str) {
        let (child, _) = self.nodes[index].process.as_ref().expect("a running node");
        send_signal(child, name);
    }

    /// Deletes the data of a stopped node.
    pub(super) fn wipe(&self, index: usize) {
        std::fs::remove_dir_all(self.file(index, "data")).expect("the directory was there");
    }

    /// Copies the data of a running node as it is at one moment, as a snapshot of a volume does.
    pub(super) fn copy_data(&self, index: usize) {
        self.signal(index, "STOP");
        shell("cp -a \"$1\" \"$2\"", &[&self.file(index, "data"), &self.file(index, "copy")]);
        self.signal(index, "CONT");
    }

    /// Replaces the data of a stopped node by the copy.
    pub(super) fn restore_copy(&self, index: usize) {
        self.wipe(index);
        std::fs::rename(self.file(index, "copy"), self.file(index, "data")).expect("there is a copy");
    }

    /// Like [`Self::restore_copy`], but as a volume is reset to a snapshot, which keeps the identity of all
    /// files.
    pub(super) fn reset_volume(&self, index: usize) {
        let script = "find \"$1\" -mindepth 1 -maxdepth 1 ! -name FORMAT -exec rm -rf {} + \
            && rm \"$2/FORMAT\" && cp -a \"$2/.\" \"$1\"";
        shell(script, &[&self.file(index, "data"), &self.file(index, "copy")]);
    }

    /// Waits until all nodes are up and have all replicas, so that any single node may fail.
    pub(super) fn await_healthy(&mut self) {
        self.check_running();
        let status = self.command(0, &["status", "--wait", "90", "--nodes", &self.count().to_string()]);
        status.unwrap_or_else(|error| panic!("the cluster does not recover:\n{error}"));
        // A node serves clients a moment later. Until then its port may be open, and HTTP requests get 503.
        let end = Instant::now() + Duration::from_secs(10);
        for node in self.nodes.iter().filter(|node| node.process.is_some()) {
            let address = format!("{}:{CLIENT_PORT}", node.host).parse().expect("an IP address");
            let is_starting = || {
                let probe = ureq::get(format!("http://{}:{MANAGEMENT_PORT}/readyz", node.host));
                let answer = probe.config().timeout_global(Some(Duration::from_secs(1))).build().call();
                matches!(answer, Err(ureq::Error::StatusCode(503)))
            };
            while Instant::now() < end
                && (TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_err() || is_starting())
            {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    /// Fails if a node has ended unexpectedly.
    pub(super) fn check_running(&mut self) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if let Some((child, _)) = &mut node.process {
                let ended = child.try_wait().expect("a child process");
                assert!(ended.is_none(), "node {} ended unexpectedly: {ended:?}", index + 1);
            }
        }
    }

    /// Returns whether the process of a node has ended by itself.
    pub(super) fn has_ended(&mut self, index: usize) -> bool {
        let (child, _) = self.nodes[index].process.as_mut().expect("a started node");
        child.try_wait().expect("a child process").is_some()
    }

    /// Returns the process state reported by the system, for instance to notice that it was stopped from
    /// outside.
    fn state(&self, index: usize) -> String {
        let Some((child, _)) = &self.nodes[index].process else { return "not running".to_owned() };
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let state = status.lines().find_map(|line| line.strip_prefix("State:"));
        state.unwrap_or("gone").trim().to_owned()
    }

    fn show_logs(&self) {
        for index in 0..self.nodes.len() {
            let log = self.log_of(index);
            let lines: Vec<_> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(25)..].join("\n");
            eprintln!("the end of the log of node {}, which is {}:\n{last}\n", index + 1, self.state(index));
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
        for index in 0..self.nodes.len() {
            self.kill(index);
        }
    }
}

fn loopback_hosts(count: usize) -> Vec<String> {
    static CLUSTERS: AtomicU16 = AtomicU16::new(0);
    let (process, cluster) = (std::process::id() % 250 + 2, CLUSTERS.fetch_add(1, Ordering::Relaxed));
    (1..=count).map(|node| format!("127.{process}.{cluster}.{node}")).collect()
}

fn shell(script: &str, files: &[&Path]) {
    let status = Command::new("sh").args(["-c", script, "sh"]).args(files).status().expect("sh runs");
    assert!(status.success(), "failed: {script}");
}

/// Kills a node when this process ends without cleaning up, which closes the pipe.
fn watch(pid: u32, dir: &Path) -> Child {
    Command::new("sh")
        .args(["-c", "cat >/dev/null; kill -9 $1 2>/dev/null; rm -rf \"$2\"", "watchdog", &pid.to_string()])
        .arg(dir)
        .stdin(Stdio::piped())
        .spawn()
        .expect("sh runs")
}

#[test]
fn the_nodes_use_no_port_of_a_broker_with_the_default_settings() {
    let defaults = include_str!("../../config/warren.toml");
    let settings: String = defaults.lines().filter(|line| !line.starts_with('#')).collect();
    for port in [CLIENT_PORT, PEER_PORT, MANAGEMENT_PORT, METRICS_PORT] {
        assert!(!settings.contains(&format!(":{port}\"")), "{port}");
    }
}
