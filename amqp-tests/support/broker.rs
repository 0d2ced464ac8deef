//! The broker under test: starts it in a temporary directory, stops, kills and restarts it, and ends it with
//! the test.
//!
//! With `WARREN_TEST_ADDR` the tests use a running broker, for instance RabbitMQ, and skip tests that restart
//! it. `WARREN_TEST_BIN` selects another program to start. For `WARREN_TEST_CLUSTER`, see [`through_cluster`].

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::TcpSocket;
pub(crate) use warren_test_support::program;

use super::conn::{Conn, Dial};
use super::http_api::HttpApi;
use super::through_cluster;
use super::wait::eventually;

const STARTUP: Duration = Duration::from_secs(60);
pub(super) const ANY_PORT: &str = "127.0.0.1:0";

/// Sends a signal by its name, such as `HUP`. After `STOP` it waits until the process has stopped, where `/proc` shows that.
///
/// The kernel wakes one thread for `STOP`, and the others run until that one gets a core. On a busy machine they would
/// still answer the request that the test sends next, or write to the files that it copies.
pub(crate) fn send_signal(process: &Child, name: &str) {
    let done = Command::new("sh").args(["-c", &format!("kill -{name} {}", process.id())]).status();
    assert!(done.expect("sh runs").success(), "the broker did not run, SIG{name} not sent");
    if name == "STOP" {
        eventually("all threads to stop", || {
            let threads =
                std::fs::read_dir(format!("/proc/{}/task", process.id())).into_iter().flatten().flatten();
            let mut states =
                threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
            states.all(|status| status.contains("\nState:\tT")).then_some(())
        });
    }
}

const SMALL_LOG: &str = "[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 2097152\n";

/// A broker process and its data directory.
pub(crate) struct Broker {
    child: Child,
    watchdog: Child,
    addresses: Addresses,
    dir: TempDir,
    /// See [`reserve_port`].
    _ports: Vec<TcpSocket>,
    /// The other nodes, if the broker is a cluster.
    peers: Vec<Self>,
}

/// The addresses on which a broker listens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Addresses {
    amqp: String,
    management: String,
    metrics: String,
    additional: Vec<String>,
    tls: String,
    https: String,
    /// Those of other protocols, by the words in which the broker announces them.
    others: BTreeMap<String, String>,
}

impl Broker {
    /// Returns the address of the broker that most tests share, and starts it at the first call.
    pub(crate) fn shared() -> &'static str {
        static ADDRESS: OnceLock<String> = OnceLock::new();
        static BROKER: OnceLock<Broker> = OnceLock::new();
        ADDRESS.get_or_init(|| {
            external().unwrap_or_else(|| BROKER.get_or_init(|| Self::start("")).address().to_owned())
        })
    }

    /// Starts a broker for one test. Returns `None` and prints a note if an external broker is being tested.
    pub(crate) fn own() -> Option<Self> {
        Self::own_with("")
    }

    /// Like [`Self::own`], with this text in the configuration file.
    pub(crate) fn own_with(config: &str) -> Option<Self> {
        Self::own_at("127.0.0.1:0", config)
    }

    /// Starts a broker whose time the test can advance, with `--temporary`. It cannot be restarted.
    pub(crate) fn temporary() -> Option<Self> {
        Self::temporary_with("")
    }

    /// Like [`Self::temporary`], with this text in the configuration file.
    pub(crate) fn temporary_with(config: &str) -> Option<Self> {
        // A cluster has no test clock.
        (!through_cluster::is_enabled() && Self::may_start()).then(|| {
            let dir = TempDir::with_prefix("warren-test-").expect("a temporary directory");
            let (file, log) = (dir.path().join("warren.toml"), dir.path().join("log"));
            std::fs::write(&file, config).expect("a configuration file");
            let mut command = Command::new(program());
            command.args(["server", "--temporary", "--log", "warn", "--config"]).arg(file);
            command.env("TMPDIR", dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child =
                command.stderr(File::create(&log).expect("a log file")).spawn().expect("it starts");
            let mut line = String::new();
            BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
            let urls: serde_json::Value = serde_json::from_str(&line)
                .unwrap_or_else(|_| panic!("no addresses: {line:?}, {:?}", std::fs::read_to_string(log)));
            let address = |key: &str| {
                let mut parts = urls[key].as_str().expect("a URL").split(['@', '/']);
                parts.find(|part| part.starts_with("127.0.0.1:")).expect("a local address").to_owned()
            };
            let addresses = Addresses {
                amqp: address("amqp_url"),
                management: address("http_url"),
                others: [
                    ("STOMP".to_owned(), address("stomp_url")),
                    ("MQTT".to_owned(), address("mqtt_url")),
                ]
                .into(),
                ..Addresses::default()
            };
            Self {
                watchdog: watch(child.id(), &dir),
                child,
                addresses,
                dir,
                _ports: Vec::new(),
                peers: Vec::new(),
            }
        })
    }

    /// Skips time on a temporary broker. Everything that became due has then reached its queue.
    pub(crate) fn advance(&self, by_ms: u64) {
        let (status, body) = HttpApi::of(self).post("/test/clock", &serde_json::json!({"advance_ms": by_ms}));
        assert_eq!(status, 200, "{body}");
    }

    /// Starts a broker that checkpoints its log into the cold store after 2 MiB.
    pub(crate) fn with_small_log() -> Option<Self> {
        Self::own_with(SMALL_LOG)
    }

    /// Starts a broker with a resource limit of `ulimit`, such as `-n 256`.
    pub(crate) fn with_ulimit(limit: &str) -> Option<Self> {
        Self::may_start().then(|| {
            let mut command = Command::new("sh");
            command.args(["-c", "ulimit $0 && exec \"$@\"", limit]).arg(program());
            Self::start_command(command, ANY_PORT, SMALL_LOG)
        })
    }

    fn may_start() -> bool {
        if external().is_some() {
            super::skip::skip("it restarts its broker, which it cannot do with WARREN_TEST_ADDR");
            return false;
        }
        true
    }

    /// Like [`Self::own_with`], listening on `bind`.
    pub(crate) fn own_at(bind: &str, config: &str) -> Option<Self> {
        Self::may_start().then(|| Self::start_at(bind, config))
    }

    pub(crate) fn address(&self) -> &str {
        &self.addresses.amqp
    }

    /// Returns the address of the HTTP API.
    pub(crate) fn management(&self) -> &str {
        &self.addresses.management
    }

    /// Returns the address of the metrics.
    pub(crate) fn metrics(&self) -> &str {
        &self.addresses.metrics
    }

    /// Returns the addresses of additional AMQP listeners.
    pub(crate) fn additional_addresses(&self) -> &[String] {
        &self.addresses.additional
    }

    /// Returns the value of a metric. If it has labels and `name` has none, that is its first sample. For a cluster it is
    /// the sum over the nodes.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let values = self.nodes().filter_map(|node| node.own_metric(name));
        values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("no metric {name}"))
    }

    fn own_metric(&self, name: &str) -> Option<u64> {
        let mut answer = ureq::get(format!("http://{}/metrics", self.metrics())).call().expect("metrics");
        let text = answer.body_mut().read_to_string().expect("a text");
        let sample = |line: &str| {
            let (sample, value) = line.rsplit_once(' ')?;
            (sample == name || sample.split('{').next() == Some(name))
                .then(|| value.parse().expect("a whole number"))
        };
        text.lines().find_map(sample)
    }

    /// Returns the address for AMQP over TLS.
    pub(crate) fn tls(&self) -> &str {
        &self.addresses.tls
    }

    /// Returns the address of a port such as `STOMP` or `STOMP, WebSocket`.
    pub(crate) fn port(&self, name: &str) -> &str {
        &self.addresses.others[name]
    }

    /// Returns the address of the HTTP API over TLS.
    pub(crate) fn https(&self) -> &str {
        &self.addresses.https
    }

    /// Waits until the log contains all these texts, and returns it. The broker writes its log in the background.
    pub(crate) fn log_with(&self, texts: &[&str]) -> String {
        eventually(&format!("{texts:?} in the log"), || {
            Some(self.log()).filter(|log| texts.iter().all(|text| log.contains(text)))
        })
    }

    /// Returns the logs of all nodes as far as they are written.
    pub(crate) fn log(&self) -> String {
        self.nodes()
            .map(|node| std::fs::read_to_string(node.dir.path().join("log")).expect("a log file"))
            .collect()
    }

    /// Logs all events from now on, not only warnings.
    pub(crate) fn log_info(&self) {
        let (status, body) = HttpApi::of(self).put("/log-level", &serde_json::json!({ "filter": "info" }));
        assert!((200..300).contains(&status), "{status}: {body}");
        self.peers.iter().for_each(Self::log_info);
    }

    /// Replaces the configuration file; takes effect after a restart or SIGHUP.
    pub(crate) fn rewrite_config(&self, config: &str) {
        std::fs::write(self.dir.path().join("warren.toml"), config).expect("a configuration file");
    }

    /// Connects as guest.
    pub(crate) fn connect(&self) -> Conn {
        Dial::to(self.address()).open()
    }

    /// Returns the data directory.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.assert_single_node();
        self.dir.path().join("data")
    }

    /// Returns the process ID.
    pub(crate) fn pid(&self) -> u32 {
        self.assert_single_node();
        self.child.id()
    }

    /// Returns the resident memory of the process.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Returns the highest resident memory since the start of the process.
    pub(crate) fn peak_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the broker runs");
        let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("a size");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") * 1024
    }

    /// Returns the processor time that the process has used, in hundredths of a second.
    pub(crate) fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid())).expect("the broker runs");
        let (_, fields) = stat.rsplit_once(')').expect("the name of the program");
        // The time in user mode and in the kernel.
        fields.split_whitespace().skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum()
    }

    /// Returns how many bytes the process has read from files, including cached ones.
    pub(crate) fn read_bytes(&self) -> u64 {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", self.pid())).expect("the broker runs");
        let line = counters.lines().find_map(|line| line.strip_prefix("rchar: ")).expect("a size");
        line.parse().expect("a number")
    }

    /// Kills the process as `kill -9` does.
    pub(crate) fn kill(&mut self) {
        self.assert_single_node();
        self.child.kill().expect("the broker can be killed");
        self.child.wait().expect("the broker ends");
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        self.signal("TERM");
    }

    /// Sends a signal by its name, such as `HUP`.
    pub(crate) fn signal(&self, name: &str) {
        self.assert_single_node();
        send_signal(&self.child, name);
    }

    /// Waits until the process has ended; returns whether it was successful.
    pub(crate) fn await_end(&mut self) -> bool {
        eventually("the broker to end", || self.child.try_wait().expect("a child of ours")).success()
    }

    /// Restarts the process with the same directory and ports, after [`Self::kill`] or [`Self::await_end`].
    pub(crate) fn restart(&mut self) {
        self.restart_command(Command::new(program()));
    }

    /// Like [`Self::restart`], with a program that acts as the next release.
    pub(crate) fn restart_as_next_release(&mut self) {
        self.restart_with(&[super::fixtures::NEXT_RELEASE]);
    }

    /// Like [`Self::restart`], with these environment variables.
    pub(crate) fn restart_with(&mut self, variables: &[(&str, &str)]) {
        let mut command = Command::new(program());
        command.envs(variables.iter().copied());
        self.restart_command(command);
    }

    /// Like [`Self::restart`], with the flag `--salvage`.
    pub(crate) fn salvage(&mut self) {
        self.salvage_with(&[]);
    }

    /// Like [`Self::salvage`], with these environment variables.
    pub(crate) fn salvage_with(&mut self, variables: &[(&str, &str)]) {
        let mut command = Command::new("sh");
        command.envs(variables.iter().copied());
        command.args(["-c", "exec \"$@\" --salvage", "sh"]).arg(program());
        self.restart_command(command);
    }

    fn restart_command(&mut self, command: Command) {
        end(&mut self.watchdog);
        let (child, addresses) = spawn(command, &self.dir, &self.addresses);
        self.watchdog = watch(child.id(), &self.dir);
        assert_eq!(addresses.amqp, self.addresses.amqp, "the broker must use the same address again");
        self.child = child;
        self.addresses = addresses;
    }

    fn start(config: &str) -> Self {
        Self::start_at(ANY_PORT, config)
    }

    fn start_at(bind: &str, config: &str) -> Self {
        if !through_cluster::is_enabled() {
            return Self::start_command(Command::new(program()), bind, config);
        }
        let (mut broker, peers) = through_cluster::start(bind, config);
        broker.peers = peers;
        broker
    }

    /// Returns this node, and the others if the broker is a cluster.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.peers)
    }

    #[track_caller]
    fn assert_single_node(&self) {
        assert!(self.peers.is_empty(), "this test is about one process: start its broker in `single_node`");
    }

    pub(super) fn start_command(command: Command, bind: &str, config: &str) -> Self {
        let dir = TempDir::with_prefix("warren-test-").expect("a temporary directory");
        std::fs::write(dir.path().join("warren.toml"), config).expect("a configuration file");
        let mut ports = Vec::new();
        let [amqp, management, metrics] =
            [bind, ANY_PORT, ANY_PORT].map(|bind| reserve_port(bind, &mut ports));
        let (child, addresses) =
            spawn(command, &dir, &Addresses { amqp, management, metrics, ..Addresses::default() });
        let watchdog = watch(child.id(), &dir);
        Self { child, watchdog, addresses, dir, _ports: ports, peers: Vec::new() }
    }
}

/// Replaces [`ANY_PORT`] by a free port, and adds a socket that keeps it.
///
/// While a broker is restarted, the system could give its ports to a broker or a client of another test. It does not
/// while any socket is bound to them. Only Linux lets the broker bind a port as well, as long as the socket does not listen.
pub(super) fn reserve_port(bind: &str, ports: &mut Vec<TcpSocket>) -> String {
    if bind != ANY_PORT || !cfg!(target_os = "linux") {
        return bind.to_owned();
    }
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option of sockets");
    socket.bind(bind.parse().expect("an address")).expect("a free port");
    let address = socket.local_addr().expect("a bound socket");
    ports.push(socket);
    address.to_string()
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        end(&mut self.watchdog);
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("the broker's log:\n{log}");
        }
    }
}

fn external() -> Option<String> {
    std::env::var("WARREN_TEST_ADDR").ok().filter(|address| !address.is_empty())
}

/// Starts the process and reads its addresses from the output. The AMQP address is printed last.
fn spawn(mut command: Command, dir: &TempDir, requested: &Addresses) -> (Child, Addresses) {
    let log = File::options().create(true).append(true).open(dir.path().join("log")).expect("a log file");
    let mut child = command
        .args(["server", "--bind", &requested.amqp, "--log", "warn"])
        .args([
            "--management-bind",
            &requested.management,
            "--metrics-bind",
            &requested.metrics,
            "--data-dir",
        ])
        .arg(dir.path().join("data"))
        .arg("--config")
        .arg(dir.path().join("warren.toml"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .expect("the broker starts");
    let lines = BufReader::new(child.stdout.take().expect("a piped stdout")).lines();
    let (sender, received_lines) = mpsc::channel();
    // Read everything, because a full pipe would block the broker.
    std::thread::spawn(move || lines.map_while(Result::ok).for_each(|line| drop(sender.send(line))));
    let mut addresses = Addresses::default();
    while addresses.amqp.is_empty()
        && let Ok(line) = received_lines.recv_timeout(STARTUP)
    {
        addresses.note(&line);
    }
    if addresses.amqp.is_empty() {
        let _ = child.kill();
        let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        panic!("the broker did not print its addresses; its log:\n{log}");
    }
    eventually("the broker to accept connections", || TcpStream::connect(&addresses.amqp).ok());
    (child, addresses)
}

impl Addresses {
    fn note(&mut self, line: &str) {
        let parts = line.strip_prefix("warren is listening on ").and_then(|rest| rest.split_once(" ("));
        let Some((address, protocol)) = parts else { return };
        let address = address.to_owned();
        match protocol.trim_end_matches(')') {
            "AMQP 0-9-1" => self.amqp = address,
            "HTTP, management" => self.management = address,
            "HTTP, metrics" => self.metrics = address,
            "AMQP 0-9-1, TLS" => self.tls = address,
            "HTTPS, management" => self.https = address,
            "AMQP 0-9-1, additional" => self.additional.push(address),
            other => _ = self.others.insert(other.to_owned(), address),
        }
    }
}

/// Kills the broker and deletes its directory when this process ends without cleaning up, which closes the
/// pipe.
fn watch(pid: u32, dir: &TempDir) -> Child {
    Command::new("sh")
        .args(["-c", "cat >/dev/null; kill -9 $1 2>/dev/null; rm -rf \"$2\"", "watchdog", &pid.to_string()])
        .arg(dir.path())
        .stdin(Stdio::piped())
        .spawn()
        .expect("sh runs")
}

/// Ends the watchdog before it acts.
fn end(watchdog: &mut Child) {
    let _ = watchdog.kill();
    let _ = watchdog.wait();
}
