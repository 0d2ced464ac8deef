//! Nodes as processes of the program. They cover what the simulation replaces: RocksDB, the file system, the system's
//! sockets, and tasks that run at the same moment. A run takes real time, and cannot be repeated exactly.
//!
//! Each node has an ext4 file system of its own in a file. A power failure shuts it down without a flush, so that all
//! unsynced writes are lost. Faults of the network and of the disk's hardware are left out.
//!
//! With `WARREN_SIMULATION_RABBITMQ=AMQP_ADDRESS,HTTP_ADDRESS` the only node is a running RabbitMQ instead, which tests
//! the model. It needs the administrator `tester` with the password `tester`. **Its vhost `/` is deleted.**

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::Read;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::net::TcpSocket;

use super::{Port, Release};
use crate::scenario::{Fault, NodeId, Setup, TrapEffect};

/// The factor for the time in which a healthy broker must have done something. Other tests may share the machine.
pub(crate) const SLOWNESS: u64 = 4;
const DISK_BYTES: u64 = 1 << 30;
/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`. Rust would need `unsafe` for it.
const SHUT_DOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

thread_local! {
    /// For each node of this thread's run, the address of each [`Port`].
    static ADDRESSES: RefCell<Vec<[SocketAddr; 3]>> = const { RefCell::new(Vec::new()) };
}

/// Has the fields of the simulation's report that mean something here.
pub(crate) struct Report<T> {
    pub(crate) result: T,
    /// Stays empty: a panic is an error in a node's log.
    pub(crate) panics: Vec<String>,
}

pub(crate) struct Machines {
    setup: Setup,
    /// Empty for RabbitMQ.
    nodes: Vec<RealNode>,
    /// While these are bound, the system does not give the ports of a restarting node to others.
    _ports: Vec<TcpSocket>,
}

struct RealNode {
    dir: TempDir,
    is_mounted: bool,
    process: RefCell<Option<Child>>,
    log: File,
    starts: u32,
    release: Option<Release>,
    is_stopping: bool,
}

pub(crate) fn run<T>(_: &Setup, test: impl Future<Output = T>) -> Report<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    Report { result: runtime.block_on(test), panics: Vec::new() }
}

/// Does nothing, because the steps of real processes are not counted.
pub(crate) fn note_first_delivery() {}

pub(crate) fn address(node: NodeId, port: Port) -> SocketAddr {
    ADDRESSES.with_borrow(|addresses| addresses[node][port as usize])
}

impl Machines {
    pub(crate) fn new(setup: &Setup) -> Self {
        let (mut ports, setup) = (Vec::new(), setup.clone());
        if let Some((amqp, http)) = crate::variable("RABBITMQ").as_ref().and_then(|both| both.split_once(','))
        {
            ADDRESSES.set(vec![[amqp, http, http].map(|address| address.parse().unwrap())]);
            return Self { setup, nodes: Vec::new(), _ports: ports };
        }
        let mut reserve = |()| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).and_then(|()| socket.bind(([127, 0, 0, 1], 0).into())).unwrap();
            let address = socket.local_addr().unwrap();
            // Only Linux lets the node bind the port as well.
            ports.extend(cfg!(target_os = "linux").then_some(socket));
            address
        };
        ADDRESSES.set((0..setup.nodes).map(|_| [(); 3].map(&mut reserve)).collect());
        Self { nodes: (0..setup.nodes).map(|_| RealNode::new()).collect(), setup, _ports: ports }
    }

    /// Starts the process unless it is running.
    pub(crate) fn start(&mut self, number: NodeId) {
        if self.is_running(number) {
            return;
        }
        let (node, limits) = (&mut self.nodes[number], self.setup.limits);
        (node.starts, node.is_stopping) = (node.starts + 1, false);
        let file = node.dir.path().join("definitions.json");
        fs::write(&file, super::definitions(&self.setup, number, node.starts).to_string()).unwrap();
        // The smallest values that a configuration allows.
        let own = [
            ("node.data_dir", node.disk().join("data").display().to_string()),
            ("management.load_definitions", file.display().to_string()),
            ("storage.segment_bytes", (1 << 20).to_string()),
            ("storage.log_bytes_max", (limits.log_segments_max << 20).to_string()),
            ("memory.messages_bytes", (1 << 20).to_string()),
            ("limits.mailbox_bytes", limits.mailbox_bytes.max(64 << 10).to_string()),
        ];
        let variable =
            |(key, value): (&str, _)| (format!("WARREN_{}", key.replace('.', "__").to_uppercase()), value);
        let log = File::options().append(true).open(node.dir.path().join("log")).unwrap();
        let mut command = Command::new(warren_test_support::program());
        command.args(["server", "--log", "warn"]).stdout(log.try_clone().unwrap()).stderr(log);
        command.envs(super::settings(&self.setup, number).into_iter().chain(own).map(variable));
        command.envs(node.release.map(|release| (release.variable(), "1")));
        node.process = RefCell::new(Some(command.spawn().unwrap()));
    }

    /// Installs a release on a node that is not running, unless it has a later one.
    pub(crate) fn upgrade(&mut self, node: NodeId, release: Release) {
        self.nodes[node].release = self.nodes[node].release.max(Some(release));
    }

    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        let is_running = |node: &RealNode| {
            node.process.borrow_mut().as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
        };
        self.nodes.get(node).is_none_or(is_running)
    }

    /// Whether the process has ended, or is waiting for its clients in order to end.
    pub(crate) fn is_ending(&self, node: NodeId) -> bool {
        !self.is_running(node) || self.nodes.get(node).is_some_and(|node| node.is_stopping)
    }

    /// Returns the exchange in the definitions file of the running process.
    pub(crate) fn exchange_from_file(&self, node: NodeId) -> String {
        super::exchange_from_file(node, self.nodes[node].starts)
    }

    /// Returns why a process has ended by itself.
    pub(crate) fn take_failure(&mut self, node: NodeId) -> Option<String> {
        let node = self.nodes.get_mut(node)?;
        let status = node.process.get_mut().as_mut()?.try_wait().unwrap()?;
        node.process.take();
        // A node that has only just started has no handler for the signal yet.
        (!node.is_stopping)
            .then(|| format!("{status}: {}", fs::read_to_string(node.dir.path().join("log")).unwrap()))
    }

    /// Returns the new warnings and errors of all nodes. Each begins with its level.
    pub(crate) fn take_logged(&mut self) -> Vec<(NodeId, String)> {
        let mut logged = Vec::new();
        for (number, node) in self.nodes.iter_mut().enumerate() {
            let mut text = String::new();
            _ = node.log.read_to_string(&mut text);
            let lines =
                text.lines().filter_map(|line| line.get(line.find("ERROR").or_else(|| line.find("WARN"))?..));
            logged.extend(lines.map(|line| (number, line.to_owned())));
        }
        logged
    }

    pub(crate) fn has_panicked(&self) -> bool {
        false
    }

    /// The program has no marks.
    pub(crate) fn set_trap(&self, _: &str, _: u64, _: TrapEffect) {}

    pub(crate) fn take_sprung_trap(&self) -> Option<(NodeId, TrapEffect)> {
        None
    }

    pub(crate) fn is_trap_set(&self) -> bool {
        false
    }

    pub(crate) fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Stop { node } => {
                self.nodes[node].is_stopping = true;
                self.nodes[node].signal(Signal::TERM);
            }
            Fault::Crash { node, loses_power } | Fault::CrashAtChange { node, loses_power, .. } => {
                self.nodes[node].crash(loses_power);
            }
            Fault::Outage { loses_power, .. } => {
                self.nodes.iter().for_each(|node| node.signal(Signal::STOP));
                self.nodes.iter().for_each(|node| node.crash(loses_power));
            }
            Fault::Pause { node, is_paused } => {
                self.nodes[node].signal(if is_paused { Signal::STOP } else { Signal::CONT });
            }
            Fault::ReplaceDisk => {
                let node = self.nodes.last().unwrap();
                node.crash(false);
                // It may be gone already.
                let _ = fs::remove_dir_all(node.disk().join("data"));
            }
            _ => {}
        }
    }

    /// Ends all faults. Starts no process.
    pub(crate) fn repair(&self) {
        self.nodes.iter().for_each(|node| node.signal(Signal::CONT));
    }
}

impl RealNode {
    fn new() -> Self {
        let dir = TempDir::with_prefix("warren-platform-").unwrap();
        let (log, image) = (dir.path().join("log"), dir.path().join("image"));
        fs::write(&log, "").and_then(|()| File::create(&image)?.set_len(DISK_BYTES)).unwrap();
        let (log, (process, starts, release, is_stopping)) = (File::open(log).unwrap(), Default::default());
        let mut node = Self { dir, is_mounted: false, process, log, starts, release, is_stopping };
        fs::create_dir(node.disk()).unwrap();
        node.is_mounted = succeeds(Command::new("mkfs.ext4").arg("-q").arg(image)) && node.mount();
        if !node.is_mounted {
            warren_test_support::skip::skip("power failures need mkfs.ext4 and permission to mount a file");
        }
        node
    }

    fn disk(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    fn mount(&self) -> bool {
        succeeds(
            Command::new("mount").args(["-o", "loop"]).arg(self.dir.path().join("image")).arg(self.disk()),
        )
    }

    fn signal(&self, signal: Signal) {
        // A child that was not waited for keeps its ID, so no other process can get the signal.
        if let Some(child) = self.process.borrow_mut().as_mut()
            && child.try_wait().unwrap().is_none()
        {
            kill_process(Pid::from_child(child), signal).unwrap();
        }
    }

    fn crash(&self, loses_power: bool) {
        self.signal(Signal::KILL);
        self.process.take().into_iter().for_each(|mut child| _ = child.wait().unwrap());
        if loses_power && self.is_mounted {
            assert!(
                succeeds(Command::new("python3").args(["-c", SHUT_DOWN]).arg(self.disk())),
                "no shutdown"
            );
            assert!(succeeds(Command::new("umount").arg(self.disk())) && self.mount(), "no new mount");
        }
    }
}

impl Drop for RealNode {
    fn drop(&mut self) {
        self.crash(false);
        if self.is_mounted {
            succeeds(Command::new("umount").arg(self.disk()));
        }
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}
