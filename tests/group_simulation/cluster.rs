//! The simulated cluster: nodes with clocks and disks, a network between them, and a single sequence of
//! events.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::clock::NodeClock;
use super::event_queue::EventQueue;
use super::network::Network;
use super::random::Random;
use crate::broker::ids::NodeId;
use crate::node::cluster::peer::LinkState;
use crate::storage::StorageError;
use crate::storage::cold::MemoryFiles;
use crate::storage::log::simulated::SimulatedDisk;

/// Minimum and maximum time until a node notices a broken link, and until a link is connected again.
const BREAK_DETECTION_US: (u64, u64) = (1_000, 1_500_000);
const RECONNECT_US: (u64, u64) = (1_000, 300_000);
/// Minimum and maximum time until a link without traffic is closed.
const LINK_TIMEOUT_US: (u64, u64) = (300_000, 4_000_000);
/// The disk counts as stalled when a sync takes longer.
const STALL_THRESHOLD_US: u64 = 3_000_000;
/// Interval at which a link retries to send through a cut.
const RESEND_INTERVAL_US: u64 = 50_000;
/// Minimum and maximum time to start a process.
const PROCESS_START_US: (u64, u64) = (20_000, 800_000);

/// The software that runs on a node.
pub(super) trait NodeProcess: Sized {
    type Message: Clone + Debug;
    type Setup;

    /// Starts from the data on disk.
    fn start(setup: &Self::Setup, host: &Host) -> Result<Self, StorageError>;
    fn has_synchronized_clocks(_: &Self::Setup) -> bool {
        false
    }
    /// Returns whether the network may lose or duplicate the message.
    fn is_datagram(message: &Self::Message) -> bool;
    fn deliver(&mut self, from: NodeId, message: Self::Message);
    fn on_link_change(&mut self, to: NodeId, state: LinkState);
    /// Runs all tasks once and collects the messages that they send.
    fn round(&mut self, now_ms: u64, out: &mut Vec<(NodeId, Self::Message)>);
    /// Returns when the tasks must run even without input.
    fn next_due_ms(&mut self, now_ms: u64) -> Option<u64>;
    /// Writes pending log records; returns whether there were any.
    fn write_log(&mut self) -> Result<bool, StorageError>;
    /// Syncs the log and notifies the tasks.
    fn sync_log(&mut self) -> Result<(), StorageError>;
    /// Runs one step of the cold store's threads; returns whether there was anything to do.
    fn run_cold_store(&mut self, random: &mut Random) -> Result<bool, StorageError>;
    /// Reports that the disk has stalled or recovered.
    fn set_disk_stalled(&mut self, is_stalled: bool);
}

/// The parts of a node that outlive its process.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) node: NodeId,
    pub(super) dir: PathBuf,
    pub(super) disk: SimulatedDisk,
    pub(super) cold_files: Arc<MemoryFiles>,
    pub(super) clock: NodeClock,
    /// Number of process starts.
    pub(super) run: u64,
    pub(super) seed: u64,
}

pub(super) struct Node<P> {
    pub(super) host: Host,
    pub(super) process: Option<P>,
    /// The process is stopped until then (SIGSTOP).
    paused_until_us: u64,
    next_round_us: Option<u64>,
    is_disk_busy: bool,
    is_cold_busy: bool,
    /// No sync completes before this time.
    pub(super) stalled_until_us: u64,
    is_reported_stalled: bool,
    /// Maximum duration of a sync on a healthy disk.
    pub(super) sync_us: u64,
    pub(super) is_lost: bool,
    /// Links that the process considers up, with their connection numbers.
    links: BTreeMap<NodeId, u64>,
}

#[derive(Debug)]
enum Event<M> {
    MessageArrival {
        from: NodeId,
        to: NodeId,
        run: u64,
        connection: Option<u64>,
        message: M,
    },
    /// Retries messages that a cut has held up.
    ResendHeld {
        from: NodeId,
        to: NodeId,
        run: u64,
        connection: u64,
    },
    Round {
        node: NodeId,
        run: u64,
    },
    WriteLog {
        node: NodeId,
        run: u64,
    },
    SyncLog {
        node: NodeId,
        run: u64,
    },
    RunColdStore {
        node: NodeId,
        run: u64,
    },
    LinkChange {
        at: NodeId,
        run: u64,
        to: NodeId,
        state: LinkState,
        connection: u64,
    },
    Connect {
        one: NodeId,
        other: NodeId,
    },
    /// Closes a link if it is still cut.
    LinkTimeout {
        one: NodeId,
        other: NodeId,
    },
    /// Checks whether the disk has stalled.
    CheckDiskStall {
        node: NodeId,
        run: u64,
    },
    StartProcess {
        node: NodeId,
        run: u64,
    },
    /// An event planned by the user of the cluster.
    External(u64),
}

/// Messages held up by a cut, by sender and receiver: connection number, and the messages in order.
type HeldMessages<M> = BTreeMap<(NodeId, NodeId), (u64, VecDeque<M>)>;

pub(super) struct SimulatedCluster<P: NodeProcess> {
    pub(super) setup: P::Setup,
    pub(super) now_us: u64,
    pub(super) random: Random,
    pub(super) network: Network,
    pub(super) nodes: BTreeMap<NodeId, Node<P>>,
    events: EventQueue<Event<P::Message>>,
    held_messages: HeldMessages<P::Message>,
    dir: PathBuf,
    out: Vec<(NodeId, P::Message)>,
    pub(super) is_traced: bool,
    /// Why the simulation cannot continue.
    pub(super) failure: Option<String>,
}

/// Result of one step of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The tasks of a node ran once.
    Round(NodeId),
    External(u64),
    Other,
}

impl<P: NodeProcess> SimulatedCluster<P> {
    pub(super) fn new(setup: P::Setup, seed: u64, dir: &Path, nodes: u16) -> Self {
        let mut random = Random::new(seed);
        let network = Network::new(random.fork());
        let mut cluster = Self {
            setup,
            now_us: 0,
            random,
            network,
            nodes: BTreeMap::new(),
            events: EventQueue::new(),
            held_messages: BTreeMap::new(),
            dir: dir.to_path_buf(),
            out: Vec::new(),
            is_traced: super::is_traced(),
            failure: None,
        };
        (1..=nodes).for_each(|node| cluster.add_node(node));
        cluster
    }

    /// Adds a node with an empty disk and starts it.
    pub(super) fn add_node(&mut self, node: NodeId) {
        let host = Host {
            node,
            dir: self.dir.join(format!("node{node}")),
            disk: SimulatedDisk::default(),
            cold_files: Arc::default(),
            clock: NodeClock::new(&mut self.random, P::has_synchronized_clocks(&self.setup)),
            run: 0,
            seed: self.random.next(),
        };
        let new = Node {
            host,
            process: None,
            paused_until_us: 0,
            next_round_us: None,
            is_disk_busy: false,
            is_cold_busy: false,
            stalled_until_us: 0,
            is_reported_stalled: false,
            sync_us: self.random.between(200, 8_000),
            is_lost: false,
            links: BTreeMap::new(),
        };
        self.nodes.insert(node, new);
        self.start_process(node);
    }

    pub(super) fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            super::print_trace(self.now_us, &text());
        }
    }

    pub(super) fn schedule(&mut self, after_us: u64, token: u64) {
        self.events.schedule(self.now_us + after_us, Event::External(token));
    }

    pub(super) fn process(&mut self, node: NodeId) -> Option<&mut P> {
        self.nodes.get_mut(&node)?.process.as_mut()
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.process.is_some())
    }

    pub(super) fn is_paused(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.paused_until_us > self.now_us)
    }

    /// Handles the next event. Returns `None` if there is none.
    pub(super) fn step(&mut self) -> Option<Step> {
        let (at_us, event) = self.events.next()?;
        self.now_us = self.now_us.max(at_us);
        let node = match &event {
            Event::MessageArrival { to: node, run, .. }
            | Event::ResendHeld { to: node, run, .. }
            | Event::Round { node, run }
            | Event::WriteLog { node, run }
            | Event::SyncLog { node, run }
            | Event::RunColdStore { node, run }
            | Event::CheckDiskStall { node, run }
            | Event::LinkChange { at: node, run, .. } => {
                let Some(found) = self.nodes.get(node) else { return Some(Step::Other) };
                if found.host.run != *run || found.process.is_none() {
                    return Some(Step::Other);
                }
                // A stopped process handles no events; they wait until it continues.
                if found.paused_until_us > self.now_us {
                    self.events.schedule(found.paused_until_us, event);
                    return Some(Step::Other);
                }
                *node
            }
            Event::Connect { .. }
            | Event::LinkTimeout { .. }
            | Event::StartProcess { .. }
            | Event::External(_) => 0,
        };
        Some(self.handle_event(node, event))
    }

    fn handle_event(&mut self, node: NodeId, event: Event<P::Message>) -> Step {
        match event {
            Event::MessageArrival { from, connection, message, .. } => {
                self.receive_message(from, node, connection, message);
            }
            Event::ResendHeld { from, connection, .. } => self.resend_held(from, node, connection),
            Event::Round { .. } => {
                self.round(node);
                return Step::Round(node);
            }
            Event::WriteLog { .. } => self.write(node),
            Event::SyncLog { .. } => self.sync(node),
            Event::RunColdStore { .. } => self.run_cold_store(node),
            Event::LinkChange { to, state, connection, .. } => {
                self.handle_link_change(node, to, state, connection);
            }
            Event::Connect { one, other } => self.connect(one, other),
            Event::LinkTimeout { one, other } => {
                if self.network.is_cut(one, other) || self.network.is_cut(other, one) {
                    self.break_link(one, other, LinkState::Down);
                }
            }
            Event::CheckDiskStall { .. } => self.check_disk_stall(node),
            Event::StartProcess { node, run } => {
                let waits = self
                    .nodes
                    .get(&node)
                    .is_some_and(|found| found.host.run == run && found.process.is_none() && !found.is_lost);
                if waits {
                    self.start_process(node);
                }
            }
            Event::External(token) => return Step::External(token),
        }
        Step::Other
    }

    fn receive_message(&mut self, from: NodeId, to: NodeId, connection: Option<u64>, message: P::Message) {
        if let Some(connection) = connection {
            if self.network.connection(from, to) != Some(connection) {
                return;
            }
            let waits = self.held_messages.get(&(from, to)).is_some_and(|(over, _)| *over == connection);
            if waits || self.network.is_cut(from, to) {
                return self.hold_message(from, to, connection, message);
            }
        }
        self.deliver_message(from, to, message);
    }

    fn deliver_message(&mut self, from: NodeId, to: NodeId, message: P::Message) {
        self.trace(|| format!("{from} -> {to}: {message:?}"));
        if let Some(process) = self.process(to) {
            process.deliver(from, message);
        }
        self.wake(to);
    }

    /// Holds a message that was sent into a cut, and all messages behind it, until the link works again or
    /// breaks.
    fn hold_message(&mut self, from: NodeId, to: NodeId, connection: u64, message: P::Message) {
        let held = self.held_messages.entry((from, to)).or_default();
        if held.0 != connection {
            *held = (connection, VecDeque::new());
        }
        held.1.push_back(message);
        if held.1.len() == 1 {
            self.schedule_resend(from, to, connection);
        }
    }

    fn schedule_resend(&mut self, from: NodeId, to: NodeId, connection: u64) {
        let run = self.nodes[&to].host.run;
        self.events
            .schedule(self.now_us + RESEND_INTERVAL_US, Event::ResendHeld { from, to, run, connection });
    }

    fn resend_held(&mut self, from: NodeId, to: NodeId, connection: u64) {
        if self.network.connection(from, to) == Some(connection) && self.network.is_cut(from, to) {
            return self.schedule_resend(from, to, connection);
        }
        if self.held_messages.get(&(from, to)).is_none_or(|(over, _)| *over != connection) {
            return;
        }
        let held = self.held_messages.remove(&(from, to));
        if self.network.connection(from, to) == Some(connection) {
            let messages = held.into_iter().flat_map(|(_, messages)| messages);
            messages.for_each(|message| self.deliver_message(from, to, message));
        }
    }

    /// Schedules a run of a node's tasks.
    pub(super) fn wake(&mut self, node: NodeId) {
        let at_us = self.now_us + 1 + self.random.below(100);
        self.schedule_round(node, at_us);
    }

    fn schedule_round(&mut self, node: NodeId, at_us: u64) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        if found.next_round_us.is_none_or(|scheduled_us| scheduled_us > at_us) {
            found.next_round_us = Some(at_us);
            self.events.schedule(at_us, Event::Round { node, run: found.host.run });
        }
    }

    fn round(&mut self, node: NodeId) {
        let now_us = self.now_us;
        let Some(found) = self.nodes.get_mut(&node) else { return };
        if found.next_round_us.is_none_or(|scheduled_us| scheduled_us > now_us) {
            return;
        }
        found.next_round_us = None;
        let now_ms = found.host.clock.advance(now_us);
        let Some(process) = &mut found.process else { return };
        let mut out = std::mem::take(&mut self.out);
        process.round(now_ms, &mut out);
        let due_ms = process.next_due_ms(now_ms);
        let due_us = due_ms.map(|due_ms| found.host.clock.when_us(due_ms).max(now_us + 50));
        for (to, message) in out.drain(..) {
            self.send(node, to, message);
        }
        self.out = out;
        self.schedule_log_write(node);
        self.schedule_cold_store(node);
        if let Some(due_us) = due_us {
            self.schedule_round(node, due_us);
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: P::Message) {
        let Some(run) = self.nodes.get(&to).map(|found| found.host.run) else { return };
        if P::is_datagram(&message) {
            // Raft messages use links too, so they need a connection.
            if self.network.connection(from, to).is_none() {
                return;
            }
            for at_us in self.network.datagram(self.now_us, from, to) {
                let message = message.clone();
                self.events
                    .schedule(at_us, Event::MessageArrival { from, to, run, connection: None, message });
            }
        } else if let Some((at_us, connection)) = self.network.link(self.now_us, from, to) {
            self.events.schedule(
                at_us,
                Event::MessageArrival { from, to, run, connection: Some(connection), message },
            );
        }
    }

    fn schedule_log_write(&mut self, node: NodeId) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        if !found.is_disk_busy {
            found.is_disk_busy = true;
            let at_us = self.now_us + 1 + self.random.below(200);
            self.events.schedule(at_us, Event::WriteLog { node, run: found.host.run });
        }
    }

    fn write(&mut self, node: NodeId) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        let Some(process) = &mut found.process else { return };
        match process.write_log() {
            Ok(true) => {
                let took_us = self.random.skewed(50, found.sync_us);
                let at_us = (self.now_us + took_us).max(found.stalled_until_us);
                self.events.schedule(at_us, Event::SyncLog { node, run: found.host.run });
            }
            Ok(false) => found.is_disk_busy = false,
            Err(error) => self.restart_after_disk_error(node, &error),
        }
    }

    fn sync(&mut self, node: NodeId) {
        let now_us = self.now_us;
        let Some(found) = self.nodes.get_mut(&node) else { return };
        if found.stalled_until_us > now_us {
            let at_us = found.stalled_until_us;
            self.events.schedule(at_us, Event::SyncLog { node, run: found.host.run });
            return;
        }
        let Some(process) = &mut found.process else { return };
        match process.sync_log() {
            Ok(()) => {
                found.is_disk_busy = false;
                self.check_disk_stall(node);
                self.schedule_log_write(node);
                self.wake(node);
            }
            Err(error) => self.restart_after_disk_error(node, &error),
        }
    }

    fn schedule_cold_store(&mut self, node: NodeId) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        if !found.is_cold_busy {
            found.is_cold_busy = true;
            let at_us = self.now_us + self.random.skewed(20, 50_000);
            self.events.schedule(at_us, Event::RunColdStore { node, run: found.host.run });
        }
    }

    fn run_cold_store(&mut self, node: NodeId) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        found.is_cold_busy = false;
        let Some(process) = &mut found.process else { return };
        match process.run_cold_store(&mut self.random) {
            Ok(true) => {
                self.schedule_cold_store(node);
                self.wake(node);
            }
            Ok(false) => {}
            Err(error) => self.restart_after_disk_error(node, &error),
        }
    }

    /// Restarts a node after a disk error.
    fn restart_after_disk_error(&mut self, node: NodeId, error: &StorageError) {
        self.trace(|| format!("{node} fails: {error}"));
        self.crash(node, true);
    }

    /// Ends a node's process and schedules its restart. With `loses_power`, unsynced writes may be lost and
    /// other nodes only notice by a timeout.
    pub(super) fn crash(&mut self, node: NodeId, loses_power: bool) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        if found.process.take().is_none() {
            return;
        }
        // Without a power loss the operating system still has everything that was written.
        let kept = self.random.below(1001);
        let random = &mut self.random;
        found.host.disk.crash(&mut || !loses_power || random.per_mille(kept));
        found.is_disk_busy = false;
        found.is_cold_busy = false;
        found.next_round_us = None;
        found.paused_until_us = 0;
        let left = self.random.index(found.host.cold_files.unflushed_batches() + 1);
        found.host.cold_files.crash(left);
        let run = found.host.run;
        self.trace(|| format!("{node} crashes (power loss: {loses_power})"));
        let others: Vec<_> = self.nodes.keys().copied().filter(|other| *other != node).collect();
        for other in others {
            let state = if loses_power { LinkState::Down } else { LinkState::Dead };
            self.break_link(node, other, state);
        }
        let at_us = self.now_us + self.random.between(PROCESS_START_US.0, PROCESS_START_US.1);
        self.events.schedule(at_us, Event::StartProcess { node, run });
    }

    /// Cuts a connection in one direction. If the cut lasts, the link breaks.
    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.network.cut(from, to);
        let at_us = self.now_us + self.random.between(LINK_TIMEOUT_US.0, LINK_TIMEOUT_US.1);
        self.events.schedule(at_us, Event::LinkTimeout { one: from, other: to });
    }

    pub(super) fn cut_both(&mut self, one: NodeId, other: NodeId) {
        self.cut(one, other);
        self.network.cut(other, one);
    }

    /// Stalls a node's disk for some time.
    pub(super) fn stall(&mut self, node: NodeId, us: u64) {
        let Some(found) = self.nodes.get_mut(&node) else { return };
        found.stalled_until_us = self.now_us + us;
        let run = found.host.run;
        self.events.schedule(self.now_us + STALL_THRESHOLD_US, Event::CheckDiskStall { node, run });
    }

    fn check_disk_stall(&mut self, node: NodeId) {
        let now_us = self.now_us;
        let Some(found) = self.nodes.get_mut(&node) else { return };
        let is_stalled = found.stalled_until_us > now_us && found.is_disk_busy;
        if is_stalled != found.is_reported_stalled {
            found.is_reported_stalled = is_stalled;
            found.process.iter_mut().for_each(|process| process.set_disk_stalled(is_stalled));
            self.trace(|| format!("{node}: disk stalled: {is_stalled}"));
            self.wake(node);
        }
    }

    /// Stops a node's process for some time.
    pub(super) fn pause(&mut self, node: NodeId, us: u64) {
        let until_us = self.now_us + us;
        if let Some(found) = self.nodes.get_mut(&node) {
            // A pause is never extended: new events would overtake those that wait for its old end.
            if found.paused_until_us <= self.now_us {
                found.paused_until_us = until_us;
            }
        }
    }

    /// Starts a node's process.
    pub(super) fn start_process(&mut self, node: NodeId) {
        let now_us = self.now_us;
        let Some(found) = self.nodes.get_mut(&node) else { return };
        found.host.run += 1;
        found.host.clock.advance(now_us);
        found.is_reported_stalled = false;
        found.links.clear();
        found.stalled_until_us = 0;
        match P::start(&self.setup, &found.host) {
            Ok(process) => found.process = Some(process),
            // This fault was injected while the node was down. A node must refuse to start with it.
            Err(StorageError::Cold { reason, .. }) if reason == "the simulated disk fails" => {
                found.host.cold_files.crash(0);
                return self.start_process(node);
            }
            Err(error) => {
                self.failure.get_or_insert_with(|| format!("node {node} does not start: {error}"));
                return;
            }
        }
        self.trace(|| format!("{node} starts"));
        let others: Vec<_> = self.nodes.keys().copied().filter(|other| *other != node).collect();
        for other in others {
            self.schedule_connect(node, other);
        }
        self.wake(node);
    }

    fn schedule_connect(&mut self, one: NodeId, other: NodeId) {
        let at_us = self.now_us + self.random.skewed(RECONNECT_US.0, RECONNECT_US.1);
        self.events.schedule(at_us, Event::Connect { one, other });
    }

    fn connect(&mut self, one: NodeId, other: NodeId) {
        let are_up = self.is_up(one) && self.is_up(other);
        if !are_up || self.network.connection(one, other).is_some() {
            return;
        }
        let is_open = !self.network.is_cut(one, other) && !self.network.is_cut(other, one);
        if !is_open || self.is_paused(one) || self.is_paused(other) {
            return self.schedule_connect(one, other);
        }
        let connection = self.network.connect(one, other);
        // The first node may send at once, but the other is notified before any message arrives.
        for (at, to) in [(one, other), (other, one)] {
            let run = self.nodes[&at].host.run;
            self.events
                .schedule(self.now_us, Event::LinkChange { at, run, to, state: LinkState::Up, connection });
        }
    }

    /// Breaks a link, if there is one. Each running end notices after a delay.
    pub(super) fn break_link(&mut self, one: NodeId, other: NodeId, state: LinkState) {
        let Some(connection) = self.network.disconnect(one, other) else { return };
        for (at, to) in [(one, other), (other, one)] {
            if self.is_up(at) {
                let after_us = match state {
                    LinkState::Dead => self.random.between(200, 5_000),
                    LinkState::Up | LinkState::Down => {
                        self.random.skewed(BREAK_DETECTION_US.0, BREAK_DETECTION_US.1)
                    }
                };
                let run = self.nodes[&at].host.run;
                self.events
                    .schedule(self.now_us + after_us, Event::LinkChange { at, run, to, state, connection });
            }
        }
        // Both ends must notice the break before the link is connected again.
        let at_us = self.now_us + BREAK_DETECTION_US.1 + self.random.skewed(RECONNECT_US.0, RECONNECT_US.1);
        self.events.schedule(at_us, Event::Connect { one, other });
    }

    /// Notifies a node that a link went up or down.
    fn handle_link_change(&mut self, node: NodeId, to: NodeId, state: LinkState, connection: u64) {
        let known = self.nodes.get(&node).and_then(|found| found.links.get(&to)).copied();
        if state == LinkState::Up {
            if self.network.connection(node, to) != Some(connection) {
                return;
            }
            // The link was connected again before the node noticed the break.
            if known.is_some() {
                self.notify_link_change(node, to, LinkState::Down, None);
            }
            self.notify_link_change(node, to, LinkState::Up, Some(connection));
        } else if known == Some(connection) {
            self.notify_link_change(node, to, state, None);
        }
    }

    fn notify_link_change(&mut self, node: NodeId, to: NodeId, state: LinkState, connection: Option<u64>) {
        self.trace(|| format!("{node}: link to {to} is {state:?}"));
        if let Some(found) = self.nodes.get_mut(&node) {
            match connection {
                Some(connection) => drop(found.links.insert(to, connection)),
                None => drop(found.links.remove(&to)),
            }
        }
        if let Some(process) = self.process(node) {
            process.on_link_change(to, state);
        }
        self.wake(node);
    }
}
