//! The nodes: what `warren server` does, on simulated hosts.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use warren::config::{Config, EffectiveConfig, Overlay};
use warren::management::{self, definitions};
use warren::node::{FileLimits, HttpListeners, Node, rabbitmq_hash};
use warren_machine::control::Host;

use crate::scenario::{NodeId, Setup};

pub(crate) const AMQP_PORT: u16 = 5672;
pub(crate) const HTTP_PORT: u16 = 15672;
const PEER_PORT: u16 = 25682;
pub(crate) const DATA_DIR: &str = "/data";
/// Name and password of the only user.
pub(crate) const USER: &str = "tester";
const MEMORY_LIMIT_BYTES: u64 = 1 << 30;

pub(crate) struct SimulatedNode {
    pub(crate) host: Host,
    config: (Config, EffectiveConfig),
    stop: Arc<Stop>,
    /// Why the process has ended by itself.
    failure: Arc<Mutex<Option<String>>>,
    /// The first start of the first node creates the user.
    is_user_missing: bool,
}

#[derive(Default)]
struct Stop {
    signal: Notify,
    has_begun: AtomicBool,
}

pub(crate) fn address(node: NodeId) -> IpAddr {
    IpAddr::from([10, 0, 0, node as u8 + 1])
}

pub(crate) fn name(node: NodeId) -> String {
    format!("n{node}")
}

impl SimulatedNode {
    pub(crate) fn new(node: NodeId, setup: &Setup) -> Self {
        let host = Host::new(&name(node), address(node));
        // The documents ask for clocks that differ by less than a second.
        host.set_clock_ahead((setup.seed >> (8 * node) & 0xff) as i64);
        let (stop, failure) = Default::default();
        let node = Self { host, config: config(node, setup), stop, failure, is_user_missing: node == 0 };
        node.set_memory_alarm(false);
        node
    }

    /// Starts the process unless it is running.
    pub(crate) fn start(&mut self) {
        if self.host.is_running() {
            return;
        }
        self.stop = Arc::default();
        let (config, stop, failure) =
            (self.config.clone(), Arc::clone(&self.stop), Arc::clone(&self.failure));
        let creates_user = std::mem::take(&mut self.is_user_missing);
        self.host.start(async move {
            let result = Box::pin(serve(config, &stop, creates_user)).await;
            // After a crash, the rest of the step runs with a disk that refuses everything.
            if warren_machine::control::current_host().is_some() {
                *failure.lock().unwrap() = result.err();
            }
        });
    }

    /// Like `SIGTERM`.
    pub(crate) fn stop(&self) {
        self.stop.signal.notify_one();
    }

    /// Whether the process has ended, or is waiting for its clients in order to end.
    pub(crate) fn is_ending(&self) -> bool {
        !self.host.is_running() || self.stop.has_begun.load(Ordering::Relaxed)
    }

    pub(crate) fn take_failure(&self) -> Option<String> {
        self.failure.lock().unwrap().take()
    }

    pub(crate) fn set_memory_alarm(&self, is_on: bool) {
        let pages = if is_on { MEMORY_LIMIT_BYTES / 1024 } else { 0 };
        self.host.put_file(Path::new("/proc/self/statm"), format!("0 {pages} 0").as_bytes());
    }
}

async fn serve(
    (config, effective): (Config, EffectiveConfig),
    stop: &Stop,
    creates_user: bool,
) -> Result<(), String> {
    let limits = FileLimits::acquire();
    let mut node =
        Node::start(config.clone(), false, None, limits, true).await.map_err(|error| error.to_string())?;
    if creates_user {
        // The usual hash of a new password would take longer than the rest of the run.
        let file = json!({
            "users": [{"name": USER, "password_hash": rabbitmq_hash(USER).unwrap(), "tags": ["administrator"]}],
            "permissions": [{"user": USER, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
        });
        definitions::import(&node.control(), &file, None, definitions::Mode::Import).await?;
    }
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

fn config(node: NodeId, setup: &Setup) -> (Config, EffectiveConfig) {
    let (limits, at) = (setup.limits, |node, port| SocketAddr::new(address(node), port).to_string());
    let mut settings = vec![
        ("node.name", name(node)),
        ("node.data_dir", DATA_DIR.to_owned()),
        ("node.shards", limits.shards.to_string()),
        ("listener.bind", at(node, AMQP_PORT)),
        ("management.bind", at(node, HTTP_PORT)),
        ("metrics.enabled", "false".to_owned()),
        ("storage.sync", if limits.is_sync_relaxed { "interval" } else { "always" }.to_owned()),
        ("storage.scrub_interval_s", "5".to_owned()),
        ("memory.limit_bytes", MEMORY_LIMIT_BYTES.to_string()),
        ("disk.free_bytes_min", (4 << 20).to_string()),
        // Outages of days must not end the time for which undeliverable messages are kept.
        ("undeliverable.age_max_s", "315360000".to_owned()),
    ];
    if setup.nodes > 1 {
        let seeds: Vec<_> = (0..setup.nodes).map(|seed| at(seed, PEER_PORT)).collect();
        settings.extend([
            ("cluster.bind", at(node, PEER_PORT)),
            ("cluster.seeds", json!(seeds).to_string()),
            ("cluster.groups", limits.groups.to_string()),
            ("cluster.secret", "a simulated secret".to_owned()),
            ("cluster.minority", if limits.nacks_in_minority { "nack" } else { "block" }.to_owned()),
        ]);
    }
    let overlay =
        |(key, value): (&str, String)| Overlay { setting: key.to_owned(), key: key.to_owned(), value };
    let overlays: Vec<_> = settings.into_iter().map(overlay).collect();
    let (mut config, effective) = Config::load_with_overlays(None, &overlays).unwrap();
    config.storage.segment_bytes = limits.segment_bytes;
    config.storage.log_bytes_max = limits.segment_bytes * limits.log_segments_max;
    config.memory.messages_bytes = limits.messages_bytes.try_into().unwrap();
    config.limits.mailbox_bytes = limits.mailbox_bytes;
    (config, effective)
}
