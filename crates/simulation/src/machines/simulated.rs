//! Nodes on simulated machines: what `warren server` does, and all that can happen to its host.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use arc_swap::ArcSwap;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tracing_subscriber::filter::{EnvFilter, LevelFilter};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use warren_config::{Config, EffectiveConfig, Overlay};
use warren_management::{self as management, definitions};
pub(crate) use warren_platform::control::Report;
use warren_platform::control::{self, Conditions, Crash, Host};
use warren_server::{FileLimits, HttpListeners, Node};

use super::{Port, Release, name};
use crate::scenario::{Fault, NodeId, Setup, TrapEffect};

/// The factor for the time in which a healthy broker must have done something.
pub(crate) const SLOWNESS: u64 = 1;
const DATA_DIR: &str = "/data";
const MEMORY_LIMIT_BYTES: u64 = 1 << 30;

/// Warnings and errors that the nodes of the current run have logged.
static LOGGED: Mutex<Vec<(NodeId, String)>> = Mutex::new(Vec::new());

pub(crate) struct Machines {
    setup: Setup,
    nodes: Vec<SimulatedNode>,
    sprung_trap: Arc<Mutex<Option<(NodeId, TrapEffect)>>>,
}

struct SimulatedNode {
    host: Host,
    config: (Config, EffectiveConfig),
    starts: u32,
    stop: Arc<Stop>,
    /// Why the process has ended by itself.
    failure: Arc<Mutex<Option<String>>>,
}

#[derive(Default)]
struct Stop {
    signal: Notify,
    has_begun: AtomicBool,
}

/// Runs a test in a world of its own.
pub(crate) fn run<T>(setup: &Setup, test: impl Future<Output = T>) -> Report<T> {
    static LOGGING: Once = Once::new();
    LOGGING.call_once(start_logging);
    let hardware = setup.hardware;
    let conditions = Conditions {
        latency_ms_max: hardware.latency_ms_max,
        sync_ms_max: hardware.sync_ms_max,
        socket_buffer_bytes: hardware.socket_buffer_bytes,
        hold_up_one_in: hardware.hold_up_one_in,
        has_direct_io: hardware.has_direct_io,
    };
    control::simulate(setup.seed, conditions, test)
}

fn host_address(node: NodeId) -> IpAddr {
    IpAddr::from([10, 0, 0, node as u8 + 1])
}

pub(crate) fn note_first_delivery() {
    control::note_progress();
}

pub(crate) fn address(node: NodeId, port: Port) -> SocketAddr {
    SocketAddr::new(host_address(node), [5672, 15672, 25682][port as usize])
}

impl Machines {
    pub(crate) fn new(setup: &Setup) -> Self {
        LOGGED.lock().unwrap().clear();
        let new = |node| {
            let host = Host::new(&name(node), host_address(node));
            // The documents ask for clocks that differ by less than a second.
            host.set_clock_ahead((setup.seed >> (8 * node) & 0xff) as i64);
            set_memory_alarm(&host, false);
            let (starts, stop, failure) = Default::default();
            SimulatedNode { host, config: config(setup, node), starts, stop, failure }
        };
        Self { setup: setup.clone(), nodes: (0..setup.nodes).map(new).collect(), sprung_trap: Arc::default() }
    }

    /// Starts the process unless it is running.
    pub(crate) fn start(&mut self, number: NodeId) {
        let node = &mut self.nodes[number];
        if node.host.is_running() {
            return;
        }
        (node.stop, node.starts) = (Arc::default(), node.starts + 1);
        let (config, stop, failure) =
            (node.config.clone(), Arc::clone(&node.stop), Arc::clone(&node.failure));
        let file = super::definitions(&self.setup, number, node.starts);
        node.host.start(async move {
            let result = Box::pin(serve(config, &stop, file)).await;
            // After a crash, the rest of the step runs with a disk that refuses everything.
            if control::current_host().is_some() {
                *failure.lock().unwrap() = result.err();
            }
        });
    }

    /// Installs a release on a node that is not running.
    pub(crate) fn upgrade(&self, node: NodeId, release: Release) {
        self.nodes[node].host.set_variable(release.variable());
    }

    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        self.nodes[node].host.is_running()
    }

    /// Whether the process has ended, or is waiting for its clients in order to end.
    pub(crate) fn is_ending(&self, node: NodeId) -> bool {
        !self.is_running(node) || self.nodes[node].stop.has_begun.load(Ordering::Relaxed)
    }

    /// Returns the exchange in the definitions file of the running process.
    pub(crate) fn exchange_from_file(&self, node: NodeId) -> String {
        super::exchange_from_file(node, self.nodes[node].starts)
    }

    /// Returns why a process has ended by itself.
    pub(crate) fn take_failure(&self, node: NodeId) -> Option<String> {
        self.nodes[node].failure.lock().unwrap().take()
    }

    /// Returns the new warnings and errors of all nodes. Each begins with its level.
    pub(crate) fn take_logged(&self) -> Vec<(NodeId, String)> {
        std::mem::take(&mut LOGGED.lock().unwrap())
    }

    pub(crate) fn has_panicked(&self) -> bool {
        control::has_panicked()
    }

    pub(crate) fn set_trap(&self, mark: &str, passes: u64, effect: TrapEffect) {
        let (nodes, crash) = (self.nodes.len(), self.crash_at_any_time());
        let sprung = Arc::clone(&self.sprung_trap);
        control::set_trap(mark, passes, move |host| {
            *sprung.lock().unwrap() =
                (0..nodes).find(|node| host_address(*node) == host.address()).zip(Some(effect));
            tracing::info!(target: "client", "the trap springs");
            match effect {
                TrapEffect::Crash { loses_power } => host.crash(crash(loses_power)),
                TrapEffect::StallDisk { ms } => host.stall_disk(Duration::from_millis(ms)),
                TrapEffect::HoldUp { ms } => control::hold_up(Duration::from_millis(ms)),
                TrapEffect::Pause => host.set_paused(true),
                TrapEffect::Isolate => {
                    separate(nodes, |node| host_address(node) == host.address(), control::cut);
                }
            }
        });
    }

    pub(crate) fn take_sprung_trap(&self) -> Option<(NodeId, TrapEffect)> {
        self.sprung_trap.lock().unwrap().take()
    }

    pub(crate) fn is_trap_set(&self) -> bool {
        control::is_trap_set()
    }

    /// With a relaxed sync, the model must know the moment of a power failure.
    fn crash_at_any_time(&self) -> impl Fn(bool) -> Crash + use<> {
        let is_sync_relaxed = self.setup.limits.is_sync_relaxed;
        move |loses_power| crash_of(loses_power && !is_sync_relaxed)
    }

    pub(crate) fn inject(&self, fault: Fault) {
        let (count, host) = (self.nodes.len(), |node: NodeId| &self.nodes[node].host);
        match fault {
            Fault::Stop { node } => self.nodes[node].stop.signal.notify_one(),
            Fault::Crash { node, loses_power } => host(node).crash(crash_of(loses_power)),
            Fault::CrashAtChange { node, loses_power, after } => {
                host(node).crash_at_change(after, self.crash_at_any_time()(loses_power));
            }
            Fault::Outage { loses_power, .. } => {
                (0..count).for_each(|node| host(node).crash(crash_of(loses_power)));
            }
            Fault::Pause { node, is_paused } => host(node).set_paused(is_paused),
            Fault::StallDisk { node, ms } => host(node).stall_disk(Duration::from_millis(ms)),
            Fault::DiskError { node, after } => host(node).fail_disk_after(after),
            Fault::FillDisk { node, free_bytes } => host(node).set_free_bytes(free_bytes),
            Fault::MemoryAlarm { node } => set_memory_alarm(host(node), true),
            Fault::Cut { from, to } => control::cut(host_address(from), host_address(to)),
            Fault::Isolate { node } => separate(count, |other| other == node, control::cut),
            Fault::Partition { side } => separate(count, |node| side >> node & 1 == 1, control::cut),
            Fault::Firewall { node } => separate(count, |other| other == node, control::refuse),
            Fault::ResetLink { from, to } => control::reset_connections(host_address(from), host_address(to)),
            Fault::MoveLeader { .. } => {}
            Fault::Damage { file, place, is_unreadable, is_temporary } => {
                let is_data = |path: &Path| {
                    path.starts_with("/data/cold/large") || path.extension().is_some_and(|end| end == "log")
                };
                let mut files = host(count - 1).files();
                files.retain(|(path, used)| is_data(path) && *used > 0);
                if let Some((path, used)) = files.get(file as usize % files.len().max(1)) {
                    tracing::info!(target: "client", "damage in {} at {}", path.display(), place % used);
                    let starts = if is_temporary { 1 } else { u32::MAX };
                    host(count - 1).damage(path, place % used, is_unreadable.then_some(starts));
                }
            }
            Fault::ReplaceDisk => {
                host(count - 1).crash(Crash::Kill);
                host(count - 1).remove(Path::new(DATA_DIR));
            }
        }
    }

    /// Ends all faults except damage. Starts no process.
    pub(crate) fn repair(&self) {
        control::heal();
        for SimulatedNode { host, .. } in &self.nodes {
            host.repair();
            host.set_paused(false);
            set_memory_alarm(host, false);
        }
    }
}

fn crash_of(loses_power: bool) -> Crash {
    if loses_power { Crash::PowerFailure } else { Crash::Kill }
}

/// Calls `part` for both directions between each node of one side and each of the other.
fn separate(nodes: usize, is_inside: impl Fn(NodeId) -> bool, part: fn(IpAddr, IpAddr)) {
    for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
        if is_inside(from) != is_inside(to) {
            part(host_address(from), host_address(to));
        }
    }
}

fn set_memory_alarm(host: &Host, is_on: bool) {
    let pages = if is_on { MEMORY_LIMIT_BYTES / 1024 } else { 0 };
    host.put_file(Path::new("/proc/self/statm"), format!("0 {pages} 0").as_bytes());
}

async fn serve(
    (config, effective): (Config, EffectiveConfig),
    stop: &Stop,
    file: Value,
) -> Result<(), String> {
    let limits = FileLimits::acquire();
    let mut node =
        Node::start(config.clone(), false, None, limits).await.map_err(|error| error.to_string())?;
    if node.needs_conversion() {
        let end = tokio::select! {
            biased;
            () = stop.signal.notified() => Some(Ok(())),
            () = node.stopped() => Some(Err("it has stopped by itself".to_owned())),
            converted = node.convert() => converted.err().map(|error| Err(error.to_string())),
        };
        if let Some(end) = end {
            stop.has_begun.store(true, Ordering::Relaxed);
            return node.stop().await.and(end);
        }
    }
    node.prepare(true).await.map_err(|error| error.to_string())?;
    let work = control::work();
    // A start is bounded by what it reads. In a cluster, it also takes steps while it waits for the other nodes.
    let steps = if config.cluster.is_some() { 0 } else { work.steps };
    assert!(steps + work.disk_changes < 1_000 + work.bytes_read / 100, "a start does too much: {work:?}");
    definitions::import_at_start(node.control(), vec![file], &config).await;
    node.accept_clients().map_err(|error| error.to_string())?;
    let listeners = HttpListeners::open(&config, None, limits).map_err(|error| error.to_string())?;
    let effective = Arc::new(ArcSwap::from_pointee(effective));
    let http =
        management::start(node.control(), &config, effective, listeners.management, &Handle::current());
    let is_asked = tokio::select! {
        biased;
        () = stop.signal.notified() => true,
        () = node.stopped() => false,
    };
    stop.has_begun.store(true, Ordering::Relaxed);
    http.stop().await;
    node.stop().await?;
    if is_asked { Ok(()) } else { Err("it has stopped by itself".to_owned()) }
}

fn config(setup: &Setup, node: NodeId) -> (Config, EffectiveConfig) {
    let own =
        [("node.data_dir", DATA_DIR.to_owned()), ("memory.limit_bytes", MEMORY_LIMIT_BYTES.to_string())];
    let overlay =
        |(key, value): (&str, String)| Overlay { setting: key.to_owned(), key: key.to_owned(), value };
    let overlays: Vec<_> = super::settings(setup, node).into_iter().chain(own).map(overlay).collect();
    let (mut config, effective) = Config::load_with_overlays(None, &overlays).unwrap();
    let limits = setup.limits;
    config.storage.segment_bytes = limits.segment_bytes;
    config.storage.log_bytes_max = limits.segment_bytes * limits.log_segments_max;
    config.memory.messages_bytes = limits.messages_bytes.try_into().unwrap();
    config.limits.mailbox_bytes = limits.mailbox_bytes;
    config.limits.alarm_budget_bytes = super::ALARM_BUDGET_BYTES as u64;
    (config, effective)
}

/// Collects warnings and errors for the model, and prints the lines that `WARREN_SIMULATION_TRACE` asks for.
fn start_logging() {
    let prefix: fn(&mut Writer<'_>) -> std::fmt::Result = |line| {
        let host = control::current_host().unwrap_or_else(|| "dead".to_owned());
        write!(
            line,
            "{:>9.3} {host:<4}",
            Duration::from_micros(warren_platform::time::uptime_us()).as_secs_f64()
        )
    };
    let printed = crate::variable("TRACE").map(|filter| {
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(prefix).with_test_writer();
        lines.with_filter(EnvFilter::new(filter))
    });
    tracing_subscriber::registry().with(Collector.with_filter(LevelFilter::WARN)).with(printed).init();
}

struct Collector;

impl<S: tracing::Subscriber> Layer<S> for Collector {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let Some(host) = control::current_host() else { return };
        let mut line = event.metadata().level().to_string();
        event.record(&mut |_: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            _ = write!(line, " {value:?}");
        });
        LOGGED.lock().unwrap().extend(host[1..].parse().ok().map(|node| (node, line)));
    }
}
