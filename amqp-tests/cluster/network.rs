//! A virtual network: a namespace for each node, and a router between them.
//!
//! A cut drops packets silently, as an unplugged cable does, with blackhole rules in the router. The test
//! process has its own connection to the router, so clients can reach nodes that are cut off from each other.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Rate of a slow connection, a fraction of what the load needs, and the longest delay before packets are
/// dropped.
const SLOW_RATE: &str = "2mbit";
const SLOW_LATENCY: &str = "300ms";

/// The namespaces of the nodes and the router.
pub(super) struct Network {
    /// Used in all addresses and names, to keep concurrent tests apart.
    number: u32,
    nodes: usize,
}

impl Network {
    /// Creates a network for this number of nodes.
    ///
    /// # Errors
    /// If the system does not allow it.
    pub(super) fn new(nodes: usize) -> Result<Self, String> {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        let number = (std::process::id() + NETWORKS.fetch_add(1, Ordering::Relaxed)) % 200 + 30;
        // Dropping it after an error removes what was created.
        let network = Self { number, nodes };
        network.build().map(|()| network)
    }

    fn build(&self) -> Result<(), String> {
        let (router, interface) = (self.router(), self.interface());
        ip(&format!("netns add {router}"))?;
        ip(&format!("netns exec {router} sysctl -qw net.ipv4.ip_forward=1"))?;
        ip(&format!("link add {interface} type veth peer name r0 netns {router}"))?;
        ip(&format!("addr add {} dev {interface}", self.address(0, 2)))?;
        ip(&format!("link set {interface} up"))?;
        self.connect_router(0)?;
        ip(&format!("route add 10.{}.0.0/16 via 10.{}.0.1", self.number, self.number))?;
        for node in 1..=self.nodes {
            let namespace = self.namespace(node - 1);
            ip(&format!("netns add {namespace}"))?;
            ip(&format!("link add eth0 netns {namespace} type veth peer name r{node} netns {router}"))?;
            ip(&format!("-n {namespace} addr add {} dev eth0", self.address(node, 2)))?;
            ip(&format!("-n {namespace} link set lo up"))?;
            ip(&format!("-n {namespace} link set eth0 up"))?;
            self.connect_router(node)?;
            ip(&format!("-n {namespace} route add default via 10.{}.{node}.1", self.number))?;
        }
        // Some kernels do not support these rules.
        self.cut_one_way(0, 1)?;
        self.heal()
    }

    fn connect_router(&self, subnet: usize) -> Result<(), String> {
        let router = self.router();
        ip(&format!("-n {router} addr add {} dev r{subnet}", self.address(subnet, 1)))?;
        ip(&format!("-n {router} link set r{subnet} up"))
    }

    fn router(&self) -> String {
        format!("warren-{}-router", self.number)
    }

    fn namespace(&self, index: usize) -> String {
        format!("warren-{}-{}", self.number, index + 1)
    }

    fn interface(&self) -> String {
        format!("warren-{}", self.number)
    }

    fn address(&self, subnet: usize, end: usize) -> String {
        format!("10.{}.{subnet}.{end}/24", self.number)
    }

    /// Returns the nodes' addresses.
    pub(super) fn hosts(&self) -> Vec<String> {
        (1..=self.nodes).map(|node| format!("10.{}.{node}.2", self.number)).collect()
    }

    /// Returns a command that runs a program in the namespace of a node.
    pub(super) fn command(&self, index: usize, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(index)]).arg(program);
        command
    }

    /// Drops all packets from one node to another.
    ///
    /// # Errors
    /// If the system rejects the rule.
    pub(super) fn cut_one_way(&self, from: usize, to: usize) -> Result<(), String> {
        let host = |index| format!("10.{}.{}.2", self.number, index + 1);
        ip(&format!("-n {} rule add from {} to {} blackhole", self.router(), host(from), host(to)))
    }

    /// Drops all packets between two sets of nodes.
    pub(super) fn cut(&self, some: &[usize], others: &[usize]) {
        for (one, other) in some.iter().flat_map(|one| others.iter().map(move |other| (*one, *other))) {
            self.cut_one_way(one, other).and_then(|()| self.cut_one_way(other, one)).expect("a cut");
        }
    }

    /// Drops all packets from and to a node, including those of clients.
    pub(super) fn unplug(&self, index: usize) {
        let (router, host) = (self.router(), format!("10.{}.{}.2", self.number, index + 1));
        for direction in ["from", "to"] {
            ip(&format!("-n {router} rule add {direction} {host} blackhole")).expect("a cut");
        }
    }

    /// Limits the rate of a node's connection; packets beyond it are delayed, then dropped.
    pub(super) fn slow(&self, index: usize) {
        for (namespace, device) in self.interfaces(index) {
            let shape = format!("dev {device} root tbf rate {SLOW_RATE} burst 32kb latency {SLOW_LATENCY}");
            run("tc", &format!("-n {namespace} qdisc add {shape}")).expect("a slow connection");
        }
    }

    /// Returns namespace and device of both ends of a node's connection.
    fn interfaces(&self, index: usize) -> [(String, String); 2] {
        [(self.router(), format!("r{}", index + 1)), (self.namespace(index), "eth0".to_owned())]
    }

    /// Removes all cuts and limits.
    ///
    /// # Errors
    /// If the system does not remove the rules.
    pub(super) fn heal(&self) -> Result<(), String> {
        for (namespace, device) in (0..self.nodes).flat_map(|index| self.interfaces(index)) {
            // Fails if the connection is not slow.
            let _ = run("tc", &format!("-n {namespace} qdisc del dev {device} root"));
        }
        // Rules can only be removed one by one.
        while ip(&format!("-n {} rule del blackhole", self.router())).is_ok() {}
        let rules = Command::new("ip").args(["-n", &self.router(), "rule"]).output();
        let rules = rules.map_err(|error| error.to_string())?.stdout;
        let left = String::from_utf8_lossy(&rules).contains("blackhole");
        if left { Err("rules of the router cannot be removed".to_owned()) } else { Ok(()) }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = ip(&format!("link del {}", self.interface()));
        for index in 0..self.nodes {
            let _ = ip(&format!("netns del {}", self.namespace(index)));
        }
        let _ = ip(&format!("netns del {}", self.router()));
    }
}

fn ip(arguments: &str) -> Result<(), String> {
    run("ip", arguments)
}

fn run(program: &str, arguments: &str) -> Result<(), String> {
    let done = Command::new(program).args(arguments.split(' ')).output();
    let done = done.map_err(|error| format!("{program} {arguments}: {error}"))?;
    if done.status.success() {
        return Ok(());
    }
    Err(format!("{program} {arguments}: {}", String::from_utf8_lossy(&done.stderr).trim()))
}
