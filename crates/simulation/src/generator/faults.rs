//! Faults, and what clients do while they last.

use super::Generator;
use crate::model::CLUSTER_RECOVERY_MS;
use crate::scenario::{
    DAY_MS, Fault, JobAction, NodeId, Op, Publish, QueueId, QueueSpec, Settlement, Target, TrapEffect,
};

/// About the number of changes that a start with a conversion makes on its disk.
const CONVERSION_CHANGES_MAX: u64 = 150;

const NODE_FAULTS: [&str; 13] = [
    "lost writes",
    "stop",
    "crash",
    "crash at a change",
    "trap",
    "hold up",
    "outage",
    "pause",
    "stall",
    "disk error",
    "full disk",
    "memory alarm",
    "upgrade",
];
const CLUSTER_FAULTS: [&str; 8] =
    ["late binding", "lost answers", "cut", "isolate", "partition", "firewall", "reset", "move leader"];

pub(super) const CHECKPOINT_FLUSHED: &str = "a checkpoint is flushed but the log is not released";
const COLD_STORE_FLUSHED: &str = "the cold store has flushed by itself";
const DELETION_ASKED: &str = "a queue is asked before its deletion";
const JOBS_PREPARED: &str = "jobs are prepared for a transaction that is not decided";
const NEW_LEADER_NOTICED: &str = "a node has noticed a change of the leader";

/// Each `sometimes!` in the code, with the switch that it needs and the request or fault that leads to it.
const MARKS: [(&str, Option<&str>, &str); 20] = [
    (DELETION_ASKED, Some("delete"), "delete"),
    ("a deleted queue still has its messages", Some("delete"), "delete"),
    ("moved messages are in both queues", Some("jobs"), "jobs"),
    ("a commit is synced but not applied", Some("tx"), "tx"),
    ("a request waits for the outcome of a commit", Some("tx"), "tx"),
    ("a decided transaction sends messages to another participant", Some("tx"), "tx"),
    (JOBS_PREPARED, Some("collect"), "collect"),
    ("a decided transaction has a prepared participant", Some("collect"), "collect"),
    ("dead letters or due messages leave their queue", Some("dead letters"), "reject"),
    ("dead letters or due messages leave their queue", Some("ttl"), "publish"),
    ("dead letters or due messages leave their queue", Some("delays"), "publish"),
    ("a node is about to take the images for a backup", Some("backups"), "backups"),
    ("a node has taken the images for a backup", Some("backups"), "backups"),
    (COLD_STORE_FLUSHED, Some("little memory"), "backlog"),
    ("a checkpoint is written but not flushed", None, "publish"),
    (CHECKPOINT_FLUSHED, None, "publish"),
    ("a snapshot is received but not finished", Some("replace disk"), "publish"),
    ("a new leader is not announced yet", Some("move leader"), "move leader"),
    (NEW_LEADER_NOTICED, Some("move leader"), "move leader"),
    ("a leader steps down", Some("move leader"), "move leader"),
];

impl Generator {
    /// Returns a fault from its beginning to its end, with requests in between.
    pub(super) fn fault_ops(&mut self) -> Vec<Op> {
        let Some(name) = self.fault_name() else { return self.request_ops() };
        // A fault matters most while something is in flight.
        let has_traffic = self.random.one_in(3);
        let mut ops = if has_traffic { self.traffic() } else { self.any_request() };
        ops.push(self.round_trips(2));
        let fault = self.fault(name);
        // And it matters most if it hits a leader.
        if let [Op::Fault(Fault::Crash { node, .. } | Fault::Isolate { node } | Fault::Pause { node, .. })] =
            fault[..]
            && self.setup.nodes > 1
            && self.random.one_in(2)
        {
            ops.splice(..0, self.move_leaders(node).into_iter().chain([Op::Wait { ms: 200 }]));
        }
        ops.extend(fault);
        if has_traffic {
            ops.extend(self.traffic());
        }
        while self.swarm.sometimes("overlapping faults", 4)
            && let Some(name) = self.fault_name()
        {
            ops.push(self.wait());
            ops.extend(self.fault(name));
        }
        for _ in 0..self.random.pick(&[0, 1, 3]) {
            ops.extend(self.request_ops());
        }
        // Long enough for an election, or for the timeouts of links and requests.
        let ms = if self.swarm.sometimes("long faults", 6) {
            12_000
        } else {
            self.random.pick(&[1, 100, 1500, 1500])
        };
        ops.push(Op::Wait { ms });
        if self.swarm.is_on("replace disk") {
            ops.push(Op::ForgetLostNode);
        }
        ops.push(if self.swarm.sometimes("overlapping faults", 5) {
            Op::Start { node: self.node() }
        } else {
            Op::Heal
        });
        ops.push(Op::Wait { ms: self.random.pick(&[1, 100, 100, 1500]) });
        ops.extend(self.setup.transient_queues().into_iter().map(|queue| Op::Declare { queue }));
        if self.swarm.is_on("repeats") {
            ops.extend(self.request("repeats"));
        }
        ops
    }

    /// Returns a fault of the last node that the rest of the cluster must do without.
    pub(super) fn lasting_fault(&mut self) -> Option<Fault> {
        let node = self.setup.nodes - 1;
        let faults = [
            Fault::Crash { node, loses_power: false },
            Fault::Crash { node, loses_power: true },
            Fault::Pause { node, is_paused: true },
            Fault::Isolate { node },
        ];
        (self.may_lose_last_node && self.random.one_in(2)).then(|| self.random.pick(&faults))
    }

    fn fault_name(&mut self) -> Option<&'static str> {
        let mut names = NODE_FAULTS.to_vec();
        names.extend(CLUSTER_FAULTS.iter().filter(|_| self.setup.nodes > 1));
        if self.may_lose_last_node {
            // A replaced disk and damage elsewhere could be two of three replicas, so both happen to the same node.
            names.push(if self.swarm.is_on("replace disk") { "replace disk" } else { "weak disk" });
        }
        self.swarm.choose(&names)
    }

    fn fault(&mut self, name: &str) -> Vec<Op> {
        let node = match self.consumers.is_empty() || self.random.one_in(2) {
            true => self.node(),
            false => self.setup.clients[self.random.pick(&self.consumers).0].node,
        };
        let loses_power = !self.random.one_in(3);
        let to = (node + 1 + self.index(self.setup.nodes - 1)) % self.setup.nodes;
        let after_max = self.random.pick(&[3, 10, 50]);
        let after = self.random.below(after_max);
        let fault = match name {
            "stop" => Fault::Stop { node },
            "crash" if self.setup.limits.is_sync_relaxed && self.swarm.sometimes("catch up", 4) => {
                return self.lose_acknowledgements();
            }
            "crash" => Fault::Crash { node, loses_power },
            "crash at a change" => Fault::CrashAtChange { node, loses_power, after },
            "hold up" if self.setup.nodes > 1 && self.random.one_in(3) => return self.report_late(node),
            "trap" | "hold up" => return self.trap(name == "hold up"),
            "outage" => {
                let ms = self.random.pick(&[1, 3000, DAY_MS + 2000]);
                // One node is back before the others.
                return vec![Op::Fault(Fault::Outage { loses_power, ms }), Op::Start { node }];
            }
            "pause" => Fault::Pause { node, is_paused: true },
            "stall" => Fault::StallDisk { node, ms: self.random.pick(&[100, 1000, 6000]) },
            "disk error" => Fault::DiskError { node, after },
            "full disk" => Fault::FillDisk { node, free_bytes: self.random.pick(&[0, 20_000, 2 << 20]) },
            "memory alarm" if self.random.one_in(2) => return self.leave_during_alarm(node),
            "memory alarm" => Fault::MemoryAlarm { node },
            "upgrade" if self.random.one_in(2) => {
                let after = self.random.below(CONVERSION_CHANGES_MAX);
                return vec![Op::Convert(Fault::CrashAtChange { node, loses_power, after })];
            }
            "upgrade" => return vec![Op::Upgrade],
            "late binding" => return self.late_binding(),
            "lost writes" if self.swarm.is_on("deduplication") && self.random.one_in(2) => {
                return self.lose_ids();
            }
            "lost writes" => return self.lose_writes(),
            "lost answers" => return self.lose_answers(),
            "cut" => Fault::Cut { from: node, to },
            "isolate" => Fault::Isolate { node },
            "partition" => Fault::Partition { side: self.random.below(1 << self.setup.nodes) as u8 },
            "firewall" => Fault::Firewall { node },
            "reset" if self.swarm.is_on("single active") && !self.random.one_in(3) => {
                return self.replace_consumer();
            }
            "reset" => Fault::ResetLink { from: node, to },
            "move leader" if self.random.one_in(2) => return self.move_leaders(to),
            "move leader" => Fault::MoveLeader {
                group: self.random.below(u64::from(self.setup.limits.groups) + 1) as u16,
                to,
            },
            "weak disk" => return self.damage(),
            "replace disk" => Fault::ReplaceDisk,
            _ => unreachable!("no fault is called {name}"),
        };
        vec![Op::Fault(fault)]
    }

    /// A disk stalls under traffic, and then the power fails. Whatever was promised in between must not depend on that disk.
    fn lose_writes(&mut self) -> Vec<Op> {
        let queue = self.index(self.setup.queues.len());
        let node = self.setup.queues[queue].node;
        let mut ops = vec![Op::AwaitAnswers, Op::Fault(Fault::StallDisk { node, ms: 1000 })];
        // With an ID, all but the first are duplicates.
        let publish = self.direct_publish(queue);
        ops.extend((0..self.setup.clients.len()).map(|client| Op::Publish(Publish { client, ..publish })));
        ops.extend([self.traffic(), self.any_request()].concat());
        ops.extend([Op::Wait { ms: 300 }, Op::Fault(Fault::Crash { node, loses_power: true })]);
        ops
    }

    /// The power fails while the cold store may be ahead of the log. A message that survives must be known as a duplicate when
    /// its publisher repeats it.
    fn lose_ids(&mut self) -> Vec<Op> {
        self.last_queue = self.setup.queues.iter().position(QueueSpec::drops_duplicates).unwrap_or(0);
        let (mark, effect) = (COLD_STORE_FLUSHED.to_owned(), TrapEffect::Crash { loses_power: true });
        let mut ops = vec![Op::Trap { mark, passes: 0, effect }];
        for _ in 0..3 {
            ops.extend(self.request("backlog").into_iter().chain([Op::Wait { ms: 3 }]));
        }
        let pause = Op::Wait { ms: 200 };
        ops.extend([Op::AwaitTrap, pause.clone(), Op::Heal, pause, Op::RepeatUnconfirmed, Op::AwaitAnswers]);
        ops
    }

    /// The power fails when a consumer has just begun with a backlog. What it has got must be marked afterwards, so the
    /// high-water mark must not have been waiting for the stalled disk.
    pub(super) fn lose_mark(&self) -> Vec<Op> {
        let (client, queue, node) = (0, 0, self.setup.queues[0].node);
        vec![
            Op::Publish(Publish::plain(client, queue, 20)),
            Op::EndTransaction { client, commits: true },
            Op::AwaitAnswers,
            Op::Wait { ms: 200 },
            Op::Fault(Fault::StallDisk { node, ms: 1000 }),
            Op::Consume { client, queue, no_ack: false },
            Op::Wait { ms: 300 },
            Op::Fault(Fault::Crash { node, loses_power: true }),
            Op::Heal,
        ]
    }

    /// The node of a worker is cut off in the middle of a two-phase commit, until the queues give the transaction up. The
    /// jobs that it has acknowledged must come again.
    pub(super) fn abandon_commit(&mut self) -> Vec<Op> {
        let trap = Op::Trap { mark: JOBS_PREPARED.to_owned(), passes: 0, effect: TrapEffect::Isolate };
        let end = vec![Op::AwaitTrap, Op::Wait { ms: 12_000 }, Op::Heal, Op::AwaitAnswers];
        [vec![trap], self.request("collect"), end].concat()
    }

    /// A job moves messages to a queue that is being deleted. The gap is so short that the deletion is best held up in it.
    pub(super) fn move_during_deletion(&mut self, node: NodeId, from: QueueId, queue: QueueId) -> Vec<Op> {
        let (mark, effect) = (DELETION_ASKED.to_owned(), TrapEffect::HoldUp { ms: 50 });
        let mut ops = match self.swarm.is_on("hold up") {
            true => vec![Op::Trap { mark, passes: 0, effect }, Op::Delete { node, queue }, Op::AwaitTrap],
            false => vec![Op::Delete { node, queue }, self.round_trips(4)],
        };
        let job = Op::Job { node, action: JobAction::Move, from, to: queue, key_bytes: 1 };
        ops.extend([job, Op::AwaitAnswers, Op::Wait { ms: 1 }, Op::Declare { queue }]);
        ops
    }

    /// A leader executes publishes, but fails before its answers arrive. The next one must give the same answers.
    fn lose_answers(&mut self) -> Vec<Op> {
        // The last queue is the one that may be full.
        let publish = self.direct_publish(self.setup.queues.len() - 1);
        let (client, to) = (publish.client, self.setup.clients[publish.client].node);
        let node = (to + 1) % self.setup.nodes;
        let send = [Op::Publish(publish), Op::EndTransaction { client, commits: true }, Op::Wait { ms: 300 }];
        let mut ops = self.move_leaders(node);
        for fault in [Fault::Cut { from: node, to }, Fault::Crash { node, loses_power: false }] {
            ops.extend(send.iter().cloned().chain([Op::Fault(fault)]));
        }
        ops
    }

    /// A consumer loses its messages and its place with the links of its node. The leaders move only when that fault no longer
    /// excuses anything, so none of the next ones may take the consumer for the active one.
    fn replace_consumer(&mut self) -> Vec<Op> {
        let (queue, from, nodes) = (self.queue(), self.setup.clients[0].node, 0..self.setup.nodes);
        let publish = [
            Op::Publish(Publish::plain(0, queue, 1)),
            Op::EndTransaction { client: 0, commits: true },
            Op::Wait { ms: 300 },
        ];
        let consume = |client| [Op::Consume { client, queue, no_ack: false }, Op::AwaitAnswers];
        let mut ops: Vec<_> =
            (0..self.setup.clients.len()).flat_map(consume).chain(publish.clone()).collect();
        ops.extend(nodes.clone().filter(|to| *to != from).map(|to| Op::Fault(Fault::ResetLink { from, to })));
        ops.extend([Op::Heal, Op::Wait { ms: CLUSTER_RECOVERY_MS + 1 }]);
        for to in nodes {
            ops.extend(publish.iter().cloned().chain(self.move_leaders(to)).chain([Op::Wait { ms: 200 }]));
        }
        ops
    }

    /// A node misses the time for reporting its deliveries to a new leader. Requests arrive before and after that time.
    fn report_late(&mut self, to: NodeId) -> Vec<Op> {
        let (_, queue, mut ops) = self.take_backlog();
        let (mark, effect) = (NEW_LEADER_NOTICED.to_owned(), TrapEffect::HoldUp { ms: 3000 });
        ops.extend(self.move_leaders((to + 1) % self.setup.nodes));
        ops.extend([Op::Wait { ms: 200 }, Op::Trap { mark, passes: 0, effect }]);
        ops.extend(self.move_leaders(to));
        for ms in [200, 1000] {
            self.last_queue = queue;
            ops.push(Op::Wait { ms });
            ops.extend(if self.swarm.is_on("purge") { self.request("purge") } else { self.any_request() });
        }
        ops
    }

    /// A queue is bound while the node of a publisher is cut off. That node must not confirm what the queue does not get.
    fn late_binding(&mut self) -> Vec<Op> {
        let Some(&exchange) = self.setup.exchanges.first() else { return Vec::new() };
        let (queue, publish) = (self.queue(), self.publish());
        let (client, node) = (publish.client, self.setup.clients[publish.client].node);
        let bind = |is_bound| Op::Bind { node: (node + 1) % self.setup.nodes, queue, exchange, is_bound };
        vec![
            bind(false),
            Op::AwaitAnswers,
            Op::Fault(Fault::Isolate { node }),
            bind(true),
            Op::AwaitAnswers,
            Op::Wait { ms: 2 },
            Op::Publish(Publish { to: Target::Exchange(exchange), ..publish }),
            Op::EndTransaction { client, commits: true },
        ]
    }

    /// Returns a memory alarm during which the clients of its node are blocked, publish more, and leave.
    fn leave_during_alarm(&mut self, node: NodeId) -> Vec<Op> {
        let mut ops = vec![Op::Fault(Fault::MemoryAlarm { node }), Op::Wait { ms: 300 }];
        for client in (0..self.setup.clients.len()).cycle().take(6) {
            if self.setup.clients[client].node != node {
                continue;
            }
            let [first, last] = [(); 2].map(|()| self.publish());
            ops.extend([
                Op::Publish(Publish { client, count: 1, body_bytes: 16, ..first }),
                Op::Wait { ms: 100 },
                Op::Publish(Publish { client, count: 1, body_bytes: 1500, ..last }),
                Op::Disconnect { client, is_orderly: !self.random.one_in(4) },
            ]);
        }
        // A node looks once per second whether a blocked client is leaving.
        ops.push(Op::Wait { ms: 1200 });
        ops
    }

    /// The power fails between two relaxed syncs, when a consumer has just acknowledged messages of the cold store. The
    /// log may lose the acknowledgements, so the store must still have the messages. A clean stop has put them there.
    fn lose_acknowledgements(&mut self) -> Vec<Op> {
        let (client, _, mut ops) = self.take_backlog();
        let consume = ops.iter().position(|op| matches!(op, Op::Consume { .. })).unwrap();
        let pause = Op::Wait { ms: 300 };
        ops.splice(consume..consume, [Op::Fault(Fault::Stop { node: 0 }), pause.clone(), Op::Heal, pause]);
        ops.extend([
            Op::Settle { client, skip: 0, count: usize::MAX, how: Settlement::Ack },
            Op::EndTransaction { client, commits: true },
            Op::Wait { ms: self.random.pick(&[30, 50, 70]) },
            Op::Fault(Fault::Crash { node: 0, loses_power: true }),
        ]);
        ops
    }

    /// A temporary fault of a sector matters if the node starts once without the sector, and then again with it.
    fn damage(&mut self) -> Vec<Op> {
        let (file, place) = (self.random.number() >> 32, self.random.number() >> 32);
        let (is_unreadable, is_temporary) =
            self.random.pick(&[(false, false), (false, false), (true, false), (true, true)]);
        let mut ops = vec![Op::Fault(Fault::Damage { file, place, is_unreadable, is_temporary })];
        if is_temporary {
            let node = self.setup.nodes - 1;
            let crash = Op::Fault(Fault::Crash { node, loses_power: false });
            let wait = Op::Wait { ms: self.random.pick(&[20, 100, 500, 1500]) };
            ops.extend([crash.clone(), Op::Start { node }, wait, crash]);
        }
        ops
    }

    pub(super) fn move_leaders(&self, to: NodeId) -> Vec<Op> {
        (1..=self.setup.limits.groups).map(|group| Op::Fault(Fault::MoveLeader { group, to })).collect()
    }

    /// Something happens to the node that reaches a mark, and the next requests begin at that moment.
    fn trap(&mut self, holds_up: bool) -> Vec<Op> {
        let is_cluster = self.setup.nodes > 1;
        let mut marks = Vec::new();
        for (mark, switch, cause) in MARKS {
            let weight = match switch {
                Some(switch) if self.swarm.focus().contains(&switch) => 9,
                switch => u64::from(switch.is_none_or(|switch| self.swarm.is_on(switch))),
            };
            marks.extend((0..weight).filter(|_| is_cluster || cause != "move leader").map(|_| (mark, cause)));
        }
        let (mark, cause) = self.random.pick(&marks);
        let effects = [
            TrapEffect::Crash { loses_power: true },
            TrapEffect::Crash { loses_power: self.random.one_in(2) },
            TrapEffect::StallDisk { ms: self.random.pick(&[100, 1500]) },
            TrapEffect::Pause,
            TrapEffect::Isolate,
            TrapEffect::Isolate,
            TrapEffect::Isolate,
        ];
        let effect = match holds_up {
            true => TrapEffect::HoldUp {
                ms: self.random.pick(if is_cluster { &[50, 1500, 3000] } else { &[50; 3] }),
            },
            false => self.random.pick(&effects[..if is_cluster { 7 } else { 3 }]),
        };
        let trap = Op::Trap { mark: mark.to_owned(), passes: self.random.pick(&[0, 0, 0, 0, 0, 2]), effect };
        let mut causes = Vec::new();
        for _ in 0..if matches!(cause, "delete" | "move leader" | "collect" | "backups") { 1 } else { 3 } {
            causes.extend(if cause == "move leader" { self.fault(cause) } else { self.request(cause) });
            causes.extend(matches!(cause, "publish" | "backlog").then(|| self.round_trips(3)));
        }
        // A deletion is followed by a declaration, which comes last.
        let rest = causes.split_off(if cause == "delete" { 1 } else { causes.len() });
        let meanwhile = self.meanwhile(cause);
        [vec![trap], causes, vec![Op::AwaitTrap], meanwhile, rest].concat()
    }
}
