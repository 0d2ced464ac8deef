//! Begins and ends the faults of a scenario, and tells the model what they excuse.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::{Channel, Connection};
use crate::http::{self, Request};
use crate::machines::{ALARM_BUDGET_BYTES, Release, name};
use crate::model::{Harm, Nodes, Rule, WORK_MS};
use crate::run::Run;
use crate::scenario::{Fault, NodeId, TrapEffect};

/// A busy machine holds up any task for this time, so that is no fault.
const HARMLESS_MS: u64 = 50;
/// Most conversions take less time.
const CONVERSION_MS: u64 = 3000;

/// The effects of faults that outlast a repair.
#[derive(Default)]
pub(crate) struct Faults {
    /// Nodes whose disk has had a fault, which is a reason to stop.
    bad_disks: BTreeSet<NodeId>,
    /// Some data may be damaged or gone.
    has_damage: bool,
    /// The last node has lost its disk, and the cluster does not know that yet.
    is_disk_lost: bool,
    /// The last node gets new replicas, and the cluster has not been calm since.
    is_rebuilding: bool,
    /// The last node stays off.
    is_node_given_up: bool,
    /// Number of nodes, from the first on, that have the next release.
    upgraded: usize,
    /// Number of memory alarms that have begun, once for each node whose publishers they block.
    memory_alarms: usize,
    paused: BTreeSet<NodeId>,
}

impl Run {
    /// Returns the nodes that run when there is no fault.
    pub(crate) fn expected_nodes(&self) -> Range<NodeId> {
        0..self.setup.nodes - usize::from(self.faults.is_node_given_up)
    }

    /// Tells the model of the faults whose moment the nodes choose: a trap springs, or a process ends.
    pub(crate) fn notice_faults(&mut self) {
        // While a replica is rebuilt, the next fault may take the majority of its group, which delays the new replica again.
        self.faults.is_rebuilding &= !self.model.is_calm();
        if let Some((node, effect)) = self.machines.take_sprung_trap() {
            match effect {
                TrapEffect::HoldUp { ms } if ms <= HARMLESS_MS => {}
                TrapEffect::HoldUp { ms } => self.model.suffers(Harm::Separation, 1 << node, ms),
                TrapEffect::StallDisk { ms } => self.model.suffers(Harm::Refusals, 1 << node, ms),
                TrapEffect::Pause => self.note_pause(node),
                TrapEffect::Isolate => self.model.suffers(Harm::Separation, 1 << node, 0),
                TrapEffect::Crash { .. } => self.model.suffers(Harm::End, 1 << node, 0),
            }
        }
        for node in self.expected_nodes().filter(|node| self.machines.is_ending(*node)) {
            self.model.suffers(Harm::End, 1 << node, 0);
        }
    }

    /// The paused nodes can be the majority of a group. The other nodes then end their links to its leader, but cannot
    /// replace it. To that leader, it is they that were cut off.
    ///
    /// docs/guides/clusters.md: "A queue's node loses its connection to a consumer's node."
    fn note_pause(&mut self, node: NodeId) {
        self.faults.paused.insert(node);
        let may_be_majority = self.faults.paused.len() as u32 > self.setup.tolerated_failures();
        let nodes = if may_be_majority { (1 << self.setup.nodes) - 1 } else { 1 << node };
        self.model.suffers(Harm::Separation, nodes, 0);
    }

    /// Returns what a fault does to which nodes.
    fn harm_of(&self, fault: Fault) -> (Harm, Nodes) {
        let (all, last): (Nodes, _) = ((1 << self.setup.nodes) - 1, self.setup.nodes - 1);
        match fault {
            Fault::MoveLeader { .. } => (Harm::Delay, 0),
            // An alarm blocks the publishers of all nodes.
            Fault::MemoryAlarm { .. } | Fault::FillDisk { .. } => (Harm::Refusals, all),
            Fault::StallDisk { node, .. } => (Harm::Refusals, 1 << node),
            Fault::Damage { .. } => (Harm::Refusals, 1 << last),
            Fault::Pause { node, .. } | Fault::Isolate { node } => (Harm::Separation, 1 << node),
            Fault::Cut { from, to } | Fault::ResetLink { from, to } => {
                (Harm::Separation, (1 << from) | (1 << to))
            }
            // With three replicas on five nodes, either side may have the majority of a group.
            Fault::Partition { side } => {
                let is_minority = |nodes: &Nodes| nodes.count_ones() <= self.setup.tolerated_failures();
                (Harm::Separation, [side, all & !side].into_iter().find(is_minority).unwrap_or(all))
            }
            // It resets a link of every node, and the leader at the other end may stay in office.
            Fault::Firewall { .. } => (Harm::Separation, all),
            Fault::Stop { node }
            | Fault::Crash { node, .. }
            | Fault::CrashAtChange { node, .. }
            | Fault::DiskError { node, .. } => (Harm::End, 1 << node),
            Fault::ReplaceDisk => (Harm::End, 1 << last),
            Fault::Outage { .. } => (Harm::End, all),
        }
    }

    /// A node ends by itself, or reports a loss, only if something has happened to a disk.
    pub(crate) fn check_nodes(&mut self) {
        for node in 0..self.setup.nodes {
            let Some(failure) = self.machines.take_failure(node) else { continue };
            tracing::info!(target: "client", "n{node} has ended: {failure}");
            // docs/guides/clusters.md: "the node refuses to start as an outdated copy"
            let needs_new_disk = self.faults.has_damage && failure.contains("outdated copy");
            if needs_new_disk {
                self.machines.inject(Fault::ReplaceDisk);
                self.disk_is_lost();
            }
            let has_bad_disk = needs_new_disk || self.faults.bad_disks.contains(&node);
            self.model.check(has_bad_disk, || format!("a node has ended: {failure} (n{node})"));
            self.model.suffers(Harm::End, 1 << node, 0);
        }
        for (node, line) in self.machines.take_logged() {
            let is_damaged = self.faults.has_damage && node + 1 == self.setup.nodes;
            self.model.logged(node, &line, is_damaged || self.faults.bad_disks.contains(&node));
            let is_alarm = line.contains("memory alarm") && line.contains("publishers are blocked");
            self.faults.memory_alarms += usize::from(is_alarm);
        }
        self.check_alarm_budget();
    }

    /// All clients that close their connections during an alarm share its budget.
    fn check_alarm_budget(&mut self) {
        let alarms = self.faults.memory_alarms;
        if alarms == 0 {
            return;
        }
        let bytes: usize = self.channels().map(Channel::bytes_past_alarm).sum();
        self.model.require(Rule::AlarmBudget, bytes <= alarms * ALARM_BUDGET_BYTES, || {
            format!("{bytes} bytes have passed {alarms} memory alarms")
        });
    }

    pub(crate) async fn inject(&mut self, fault: Fault) {
        if self.faults.is_rebuilding {
            self.model.suffers(Harm::Refusals, 1 << (self.setup.nodes - 1), 0);
        }
        let (harm, nodes) = self.harm_of(fault);
        match fault {
            Fault::ResetLink { .. } => self.model.suffers_reset(nodes),
            Fault::StallDisk { ms, .. } => self.model.suffers(harm, nodes, ms),
            _ => self.model.suffers(harm, nodes, 0),
        }
        self.machines.inject(fault);
        match fault {
            Fault::Pause { node, is_paused: true } => self.note_pause(node),
            Fault::Pause { node, is_paused: false } => _ = self.faults.paused.remove(&node),
            Fault::Crash { loses_power: true, .. } | Fault::Outage { loses_power: true, .. }
                if self.setup.limits.is_sync_relaxed =>
            {
                // Answers that have arrived before the failure are read first.
                self.serve(async {}).await;
                self.model.forget_unsynced();
                self.abandon_backups();
            }
            Fault::DiskError { node, .. } | Fault::FillDisk { node, .. } => {
                self.faults.bad_disks.insert(node);
            }
            Fault::MoveLeader { group, to } => {
                self.call(
                    to,
                    "POST",
                    "cluster/transfer".to_owned(),
                    json!({"group": group, "node": name(to)}),
                    None,
                );
            }
            Fault::Damage { .. } => self.faults.has_damage = true,
            Fault::ReplaceDisk => self.disk_is_lost(),
            _ => {}
        }
        if let Fault::Outage { ms, .. } = fault {
            self.wait(ms).await;
        }
    }

    fn disk_is_lost(&mut self) {
        self.faults.is_disk_lost = true;
        self.faults.is_rebuilding = true;
        // The others may finalize an upgrade without this node.
        self.machines.upgrade(self.setup.nodes - 1, Release::Next);
    }

    pub(crate) fn set_trap(&mut self, mark: &str, passes: u64, effect: TrapEffect) {
        // The model learns of the trap's effect a little late, and must not count on the time in between.
        if !matches!(effect, TrapEffect::HoldUp { ms } if ms <= HARMLESS_MS) {
            self.model.suffers(Harm::Delay, 0, 0);
        }
        self.machines.set_trap(mark, passes, effect);
    }

    /// Starts a node, unless it has lost its disk or was given up.
    pub(crate) fn start(&mut self, node: NodeId) {
        if node + 1 < self.setup.nodes || !self.faults.is_disk_lost && !self.faults.is_node_given_up {
            self.machines.start(node);
        }
    }

    pub(crate) async fn heal(&mut self) {
        self.machines.repair();
        // A client finds out that a host has lost its power only when it sends something.
        self.connections.iter_mut().for_each(Connection::send_heartbeat);
        self.start_all().await;
        self.note_healed();
    }

    fn note_healed(&mut self) {
        self.faults.paused.clear();
        self.model.healed();
    }

    async fn start_all(&mut self) {
        (0..self.setup.nodes).for_each(|node| self.start(node));
        if self.faults.is_disk_lost && !self.faults.is_node_given_up {
            self.replace_last_node().await;
        }
    }

    /// Ends all faults, but lets the last node have this one instead.
    pub(crate) async fn heal_majority(&mut self, fault: Fault) {
        self.faults.is_node_given_up = true;
        self.heal().await;
        self.inject(fault).await;
        self.abandon(self.setup.nodes - 1);
        self.note_healed();
    }

    /// Lets the next [`Self::heal`] start the last node too.
    pub(crate) fn recall_last_node(&mut self) {
        self.faults.is_node_given_up = false;
    }

    /// Starts nodes that were still stopping when the faults ended.
    pub(crate) async fn restart_stopped_nodes(&mut self) {
        if self.expected_nodes().any(|node| !self.machines.is_running(node)) {
            self.notice_faults();
            self.start_all().await;
        }
        self.note_healed();
    }

    /// Returns whether some nodes have the next release, and whether all have it.
    pub(crate) fn upgrade_state(&self) -> (bool, bool) {
        (self.faults.upgraded > 0, self.faults.upgraded == self.setup.nodes)
    }

    /// docs/guides/clusters.md describes these steps. A node that does not stop in time is killed.
    pub(crate) async fn upgrade_next_node(&mut self) {
        let node = self.faults.upgraded;
        if node < self.setup.nodes {
            self.inject(Fault::Stop { node }).await;
            self.wait_while(|run| run.machines.is_running(node)).await;
            self.inject(Fault::Crash { node, loses_power: false }).await;
            self.machines.upgrade(node, Release::Next);
            self.faults.upgraded += 1;
            self.start(node);
        }
    }

    /// Kills all nodes, and starts them with a release that converts their data. `fault` hits that conversion.
    pub(crate) async fn begin_conversion(&mut self, fault: Fault) {
        // A conversion waits for a lost node until it is forgotten, and these nodes answer no requests meanwhile.
        self.heal().await;
        self.inject(Fault::Outage { loses_power: false, ms: 1 }).await;
        (0..self.setup.nodes).for_each(|node| self.machines.upgrade(node, Release::Later));
        self.faults.upgraded = self.setup.nodes;
        (0..self.setup.nodes).for_each(|node| self.start(node));
        self.inject(fault).await;
        self.wait(CONVERSION_MS).await;
    }

    /// docs/guides/clusters.md describes these steps for a node that has lost its disk.
    async fn replace_last_node(&mut self) {
        let mut refusal = None;
        for _ in 0..60 {
            (0..self.setup.nodes).for_each(|node| self.start(node));
            self.wait(1000).await;
            refusal = self.forget_lost_node().await.err();
            if refusal.is_none() || self.has_failed() {
                return self.start(self.setup.nodes - 1);
            }
        }
        self.model.fail(format!("a node without its disk cannot be forgotten: {refusal:?}"));
    }

    /// Fails with the response if the cluster refuses.
    pub(crate) async fn forget_lost_node(&mut self) -> Result<(), String> {
        if !self.faults.is_disk_lost {
            return Ok(());
        }
        let before = self.groups_without_leader().await;
        let body = json!({"node": name(self.setup.nodes - 1)});
        match self.ask(Request { node: 0, method: "POST", path: "cluster/forget".to_owned(), body }).await {
            Some((200..300, _)) => {
                let after = self.groups_without_leader().await;
                self.model.check_forgotten_node(&before, &after);
            }
            // An earlier request may have succeeded, or the node has lost its disk again before it could join.
            Some((_, body))
                if body["reason"].as_str().is_some_and(|text| text.starts_with("no node is named")) => {}
            response => return Err(format!("{response:?}")),
        }
        self.faults.is_disk_lost = false;
        self.model.begin_rejoin(self.setup.nodes - 1);
        Ok(())
    }

    /// Returns the groups for which no node that answers knows a leader. A single node may merely be cut off from it.
    async fn groups_without_leader(&mut self) -> Vec<u64> {
        let mut without: Vec<_> = (0..=self.setup.limits.groups.into()).collect();
        for node in 0..self.setup.nodes - 1 {
            let request =
                http::send(Request { node, method: "GET", path: "cluster".to_owned(), body: Value::Null });
            let status =
                self.serve(timeout(Duration::from_millis(2 * WORK_MS), request)).await.ok().flatten();
            let groups =
                status.and_then(|(_, status)| status["groups"].as_array().cloned()).unwrap_or_default();
            without.retain(|number| !groups.iter().any(|it| it["group"] == *number && it["leader"] != 0));
            if without.is_empty() {
                break;
            }
        }
        without
    }
}
