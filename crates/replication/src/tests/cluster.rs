//! A simulated cluster: members, the network between them, and faults.

use std::collections::BTreeSet;

use bytes::Bytes;
use warren_broker::ids::NodeId;

use super::checker::{Checker, TestRng};
use super::member::{Bug, Member};
use crate::{Damage, LinkState};

/// Faults in a run. Without a unit they are chances per thousand and step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Faults {
    pub(super) loss: u64,
    pub(super) duplicate: u64,
    pub(super) delay_ms: u64,
    pub(super) sync_ms: u64,
    pub(super) crash: u64,
    pub(super) pause: u64,
    pub(super) cut: u64,
    pub(super) transfer: u64,
    pub(super) members: u64,
    pub(super) checkpoint: u64,
    /// Damage to a member while all are intact.
    pub(super) damage: u64,
}

impl Faults {
    pub(super) const NONE: Self = Self {
        loss: 0,
        duplicate: 0,
        delay_ms: 5,
        sync_ms: 5,
        crash: 0,
        pause: 0,
        cut: 0,
        transfer: 0,
        members: 0,
        checkpoint: 20,
        damage: 0,
    };
    pub(super) const ALL: Self = Self {
        loss: 40,
        duplicate: 30,
        delay_ms: 60,
        sync_ms: 60,
        crash: 12,
        pause: 8,
        cut: 25,
        transfer: 8,
        members: 15,
        checkpoint: 30,
        damage: 0,
    };
}

#[derive(Debug)]
enum Packet {
    Raft(Bytes),
    Link(LinkState),
    SnapshotDone(bool),
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    pub(super) checker: Checker,
    pub(super) rng: TestRng,
    pub(super) now: f64,
    seed: u64,
    packets: Vec<(f64, NodeId, NodeId, Packet)>,
    /// Disconnected pairs of nodes: from, to.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    proposals: u64,
    initial_voters: Vec<NodeId>,
    /// Whether no data is proposed.
    pub(super) quiet: bool,
    /// A node whose appends are collected here instead of delivered. Its heartbeats still arrive, as on a busy link.
    pub(super) withheld_appends: Option<(NodeId, Vec<Bytes>)>,
    pub(super) withholds_snapshots: bool,
}

impl Cluster {
    pub(super) fn new(seed: u64, nodes: NodeId, initial_voters: &[NodeId], bug: Bug) -> Self {
        let mut rng = TestRng(seed);
        let members = (1..=nodes).map(|node| Member::new(node, bug, &mut rng)).collect();
        let mut cluster = Self {
            members,
            checker: Checker::default(),
            rng,
            now: 0.0,
            seed,
            packets: Vec::new(),
            cut: BTreeSet::new(),
            proposals: 0,
            initial_voters: initial_voters.to_vec(),
            quiet: false,
            withheld_appends: None,
            withholds_snapshots: false,
        };
        for at in 0..usize::from(nodes) {
            cluster.start(at);
        }
        cluster
    }

    pub(super) fn start(&mut self, at: usize) {
        let member = &mut self.members[at];
        let initial_voters = self.initial_voters.contains(&member.node).then_some(&self.initial_voters[..]);
        if let Err(problem) = member.start(self.now, self.seed, initial_voters) {
            self.checker.fail(format!("node {} does not start: {problem}", member.node));
        }
        let node = member.node;
        self.announce_link(node, LinkState::Up);
    }

    pub(super) fn crash(&mut self, at: usize) {
        let link = if self.rng.per_mille(500) { LinkState::Dead } else { LinkState::Down };
        self.crash_with(at, link);
    }

    /// Ends the node's process, and the other nodes notice that.
    pub(super) fn crash_dead(&mut self, at: usize) {
        self.crash_with(at, LinkState::Dead);
    }

    fn crash_with(&mut self, at: usize, link: LinkState) {
        self.members[at].crash(&mut self.rng);
        let node = self.members[at].node;
        self.checker.no_lease(node);
        self.announce_link(node, link);
    }

    /// Refuses connections to a node, although its process is alive.
    pub(super) fn refuse_connections(&mut self, at: usize) {
        self.announce_link(self.members[at].node, LinkState::Dead);
    }

    fn announce_link(&mut self, node: NodeId, link: LinkState) {
        for to in 1..=self.members.len() as NodeId {
            let at = self.now + self.rng.below(20) as f64;
            self.packets.push((at, node, to, Packet::Link(link)));
        }
    }

    /// Advances the time, injects faults, and runs every node.
    pub(super) fn step(&mut self, faults: &Faults) {
        self.now += (1 + self.rng.below(25)) as f64;
        self.disturb(faults);
        self.deliver();
        for at in 0..self.members.len() {
            if self.members[at].is_paused {
                continue;
            }
            if !self.quiet && self.rng.per_mille(300) {
                self.propose(at);
            }
            if self.rng.per_mille(faults.checkpoint) {
                self.members[at].checkpoint();
            }
            if self.rng.per_mille(200) && !self.members[at].finish_snapshot() {
                self.answer_snapshot(at, false);
            }
            self.round(at, faults);
        }
    }

    fn round(&mut self, at: usize, faults: &Faults) {
        let outcome = self.members[at].round(self.now, &mut self.rng, faults.sync_ms, &mut self.checker);
        let from = self.members[at].node;
        for (to, bytes) in outcome.messages {
            if usize::from(to) > self.members.len() {
                continue;
            }
            if let Some((node, appends)) = &mut self.withheld_appends
                && *node == to
                && crate::has_entries(&bytes)
            {
                appends.push(bytes);
                continue;
            }
            let copies = 1 + u64::from(self.rng.per_mille(faults.duplicate));
            for _ in 0..copies {
                if !self.rng.per_mille(faults.loss) {
                    let due = self.now + self.rng.below(faults.delay_ms) as f64;
                    self.packets.push((due, from, to, Packet::Raft(bytes.clone())));
                }
            }
        }
        for to in outcome.needs_snapshot {
            self.send_snapshot(at, to);
        }
        if let Some(to) = outcome.rejected_snapshot_from {
            self.packets.push((self.now + 10.0, from, to, Packet::SnapshotDone(false)));
        }
        if let Some(to) = outcome.installed_snapshot_from {
            self.packets.push((self.now + 10.0, from, to, Packet::SnapshotDone(true)));
        }
    }

    fn propose(&mut self, at: usize) {
        self.proposals += 1;
        let length = 8 + self.rng.below(if self.rng.0.is_multiple_of(16) { 400 } else { 60 });
        let mut data = self.proposals.to_be_bytes().to_vec();
        data.resize(usize::try_from(length).unwrap(), 7);
        self.members[at].propose(Bytes::from(data), &mut self.checker);
    }

    fn send_snapshot(&mut self, at: usize, to: NodeId) {
        let (from, live) = (self.members[at].node, self.members[at].live.clone());
        self.members[at].checkpoint();
        let reached = !self.withholds_snapshots && !self.cut.contains(&(from, to)) && self.rng.per_mille(900);
        let Some(group) = self.members[at].group.as_mut() else { return };
        let Some(meta) = group.snapshot_meta(live.applied).filter(|_| reached) else {
            return group.snapshot_failed(to);
        };
        group.snapshot_started(to, live.applied);
        let mut content = live.content;
        content.entry(0).or_insert((0, Vec::new()));
        let is_taken = self.members[usize::from(to) - 1].begin_snapshot(from, meta, content);
        if !is_taken || self.rng.per_mille(100) {
            self.packets.push((self.now + 200.0, to, from, Packet::SnapshotDone(false)));
        }
    }

    fn answer_snapshot(&mut self, at: usize, done: bool) {
        let node = self.members[at].node;
        for to in 1..=self.members.len() as NodeId {
            self.packets.push((self.now + 10.0, node, to, Packet::SnapshotDone(done)));
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        let mut due: Vec<_> = Vec::new();
        let mut at = 0;
        while at < self.packets.len() {
            if self.packets[at].0 <= now {
                due.push(self.packets.swap_remove(at));
            } else {
                at += 1;
            }
        }
        for (_, from, to, packet) in due {
            let is_cut = self.cut.contains(&(from, to));
            let member = &mut self.members[usize::from(to) - 1];
            let clock = member.clock(now);
            if member.is_paused {
                self.packets.push((now + 10.0, from, to, packet));
                continue;
            }
            let Some(group) = member.group.as_mut().filter(|_| from != to) else { continue };
            match packet {
                Packet::Raft(bytes) if !is_cut => {
                    if group.step(from, &bytes, clock).is_err() {
                        self.checker.fail(format!("node {to} rejects a message of node {from}"));
                    }
                }
                Packet::Raft(_) => {}
                Packet::Link(link) => group.on_link_change(from, link, clock),
                Packet::SnapshotDone(true) => group.snapshot_done(from),
                Packet::SnapshotDone(false) => group.snapshot_failed(from),
            }
        }
    }

    fn disturb(&mut self, faults: &Faults) {
        let at = self.rng.below(self.members.len() as u64) as usize;
        if self.rng.per_mille(faults.crash) && self.members[at].group.is_some() {
            self.crash(at);
        } else if self.members[at].group.is_none() && faults.crash > 0 && self.rng.per_mille(100) {
            self.start(at);
        }
        if faults.damage > 0 && self.rng.per_mille(faults.damage) {
            self.damage();
        }
        if self.members[at].is_paused {
            self.members[at].is_paused = !self.rng.per_mille(200);
        } else if self.rng.per_mille(faults.pause) {
            self.members[at].is_paused = true;
        }
        if self.rng.per_mille(faults.cut) {
            self.cut_links();
            if self.rng.per_mille(300) {
                self.refuse_connections(at);
            }
        }
        let nodes = self.members.len() as u64;
        let to = 1 + self.rng.below(nodes) as NodeId;
        if self.rng.per_mille(faults.transfer) {
            for group in self.members.iter_mut().filter_map(|member| member.group.as_mut()) {
                let _ = group.transfer_leadership(to);
            }
        }
        if self.rng.per_mille(faults.members) {
            let voters: Vec<_> = (1..=nodes as NodeId).filter(|_| self.rng.per_mille(600)).collect();
            let learners: Vec<_> = (1..=nodes as NodeId).filter(|_| self.rng.per_mille(200)).collect();
            self.set_members(&voters, &learners);
        }
    }

    /// Damages the messages or the log of one of the first voters, often its newest records.
    fn damage(&mut self) {
        let voters = self.initial_voters.len();
        if !self.members[..voters].iter().all(Member::is_intact) {
            return;
        }
        let at = self.rng.below(voters as u64) as usize;
        if self.rng.per_mille(200) {
            return self.members[at].group.iter_mut().for_each(|group| group.report_damage(Damage::Messages));
        }
        let intact = if self.rng.per_mille(500) { 0 } else { self.rng.below(20) };
        self.members[at].disk.damage(intact + 1 + self.rng.below(12), intact);
        if self.rng.per_mille(800) {
            self.crash(at);
            self.start(at);
        }
    }

    /// Disconnects nodes in one of several patterns, or none.
    fn cut_links(&mut self) {
        self.cut.clear();
        let nodes = self.members.len() as NodeId;
        let side = self.rng.next();
        let in_side = |node: NodeId| side >> node & 1 == 1;
        let shape = self.rng.below(4);
        for from in 1..=nodes {
            for to in 1..=nodes {
                let is_cut = match shape {
                    0 => false,
                    1 => in_side(from) != in_side(to),
                    2 => in_side(from) && !in_side(to),
                    _ => self.rng.per_mille(300),
                };
                if is_cut {
                    self.cut.insert((from, to));
                }
            }
        }
    }

    pub(super) fn set_members(&mut self, voters: &[NodeId], learners: &[NodeId]) -> bool {
        let mut groups = self.members.iter_mut().filter_map(|member| member.group.as_mut());
        groups.any(|group| group.set_members(&group.members().change_to(voters, learners)) == Ok(true))
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.cut.clear();
        for at in 0..self.members.len() {
            self.members[at].is_paused = false;
            if self.members[at].group.is_none() {
                self.start(at);
            }
        }
    }

    /// Checks that all voters have the same contents, including everything that was confirmed.
    pub(super) fn check_end(&mut self, voters: &[NodeId]) {
        for node in voters {
            let live = self.members[usize::from(*node) - 1].live.clone();
            let content = live.content.into_iter().filter(|(index, _)| *index > 0).collect();
            self.checker.has_all(*node, &content);
        }
    }

    /// Returns whether all other nodes have deleted their state of the group.
    pub(super) fn non_members_are_empty(&self, voters: &[NodeId]) -> bool {
        let mut others = self.members.iter().filter(|member| !voters.contains(&member.node));
        others.all(|member| {
            let group = member.group.as_ref();
            group.is_some_and(|group| group.last_index() == 0 && !group.is_restoring())
        })
    }

    pub(super) fn has_settled(&self, voters: &[NodeId]) -> bool {
        let members = voters.iter().map(|node| &self.members[usize::from(*node) - 1]);
        let mut at = members.map(|member| {
            let group = member.group.as_ref()?;
            (group.commit() == group.last_index()
                && member.live.applied == group.commit()
                && group.is_intact()
                && !group.is_restoring())
            .then_some((group.commit(), group.leader(), group.term()))
        });
        let first = at.next().flatten();
        first.is_some_and(|(.., leader, _)| leader.is_some()) && at.all(|other| other == first)
    }
}
