//! Makes a scenario from a seed.
//!
//! Each seed turns most features, operations and faults off (swarm testing). With all of them on, they would hide each
//! other: purges keep queues short, and crashes leave no time for a checkpoint. But if all were drawn independently, four
//! features that meet in the same code would rarely meet in a seed. So most seeds have a subject, whose features are
//! likely and frequent.

use std::collections::BTreeMap;

use warren_machine::random::Random;

use crate::edges;
use crate::scenario::{
    ClientId, ClientSpec, Exchange, Fault, Feature, Hardware, JobAction, Limits, Op, Publish, QueueId,
    QueueSpec, QueueType, Scenario, Settlement, Setup, Target, Violation,
};

const DAY_MS: u64 = 86_400_000;
/// Limit for the bodies of one operation together, which keeps a run short.
const PUBLISH_BYTES_MAX: usize = 300_000;
const LISTS: [&str; 7] =
    ["overview", "queues", "exchanges", "connections", "consumers", "nodes", "definitions"];

/// Switches that belong together. A seed has at most one subject of each list.
const FEATURE_SUBJECTS: [&[&str]; 6] = [
    &["groups", "tenants", "policies", "requeue", "disconnect", "bursts"],
    &["ttl", "at least once", "delivery limit", "requeue", "jobs", "retry undeliverable"],
    &["auto-delete", "consumers leave", "delete", "at least once", "purge"],
    &["deduplication", "sequences", "deduplicating exchange", "purge", "migration"],
    &["delays", "half messages", "retry delay", "large bodies", "fanout", "tx"],
    &["jobs", "shovels", "delete", "policies", "migration", "edges", "priorities"],
];
const FAULT_SUBJECTS: [&[&str]; 3] = [
    &["cut", "reset", "move leader", "no crashes", "no traps"],
    &["stall", "outage", "crash after an answer", "no consumers"],
    &["stop", "pause", "move leader"],
];

struct Generator {
    random: Random,
    /// The switches of this seed's subjects.
    focus: Vec<&'static str>,
    switches: BTreeMap<&'static str, bool>,
    setup: Setup,
    /// All data has replicas, so the last node's disk may be damaged or lost.
    has_weak_disk: bool,
    last_identity: u64,
    /// The last consumer that was started.
    consumer: Option<(ClientId, QueueId)>,
}

pub(crate) fn generate(seed: u64) -> Scenario {
    let mut random = Random::new(seed);
    let nodes = random.pick(&[1, 1, 1, 1, 1, 1, 3, 3, 3, 5]);
    let setup = Setup {
        seed: random.number(),
        nodes,
        hardware: Hardware {
            latency_ms_max: random.pick(&[0, 1, 3, 10]),
            sync_ms_max: random.pick(&[0, 2, 8, 30]),
            socket_buffer_bytes: random.pick(&[16 << 10, 64 << 10, 1 << 20]),
            hold_up_one_in: random.pick(&[0, 0, 20, 200]),
            has_direct_io: random.one_in(2),
        },
        limits: Limits {
            shards: random.pick(&[1, 2, 3]),
            groups: random.pick(&[1, 2, 3]),
            segment_bytes: random.pick(&[8 << 10, 32 << 10, 256 << 10]),
            log_segments_max: random.pick(&[2, 4, 16]),
            messages_bytes: random.pick(&[4 << 10, 64 << 10, 4 << 20]),
            mailbox_bytes: random.pick(&[8 << 10, 1 << 20]),
            is_sync_relaxed: nodes == 1 && random.one_in(8),
            nacks_in_minority: random.one_in(4),
        },
        exchanges: Vec::new(),
        queues: Vec::new(),
        clients: Vec::new(),
        restarts_at_end: random.one_in(2),
        has_inlets: random.one_in(3),
    };
    let has_weak_disk = setup.nodes > 1 && random.one_in(4);
    let mut focus = Vec::new();
    for subjects in [FEATURE_SUBJECTS.as_slice(), &FAULT_SUBJECTS] {
        if !random.one_in(4) {
            focus.extend(random.pick(subjects));
        }
    }
    let mut generator = Generator {
        random,
        focus,
        switches: BTreeMap::new(),
        setup,
        has_weak_disk,
        last_identity: 0,
        consumer: None,
    };
    generator.set_up();
    let count = generator.random.pick(&[15, 40, 80, 160]);
    let ops = (0..count).flat_map(|_| generator.ops()).collect();
    Scenario { setup: generator.setup, ops }
}

impl Generator {
    /// Whether this seed uses something at all.
    fn is_on(&mut self, name: &'static str) -> bool {
        let draw = || match self.focus.contains(&name) {
            true => !self.random.one_in(4),
            false => self.random.one_in(if self.focus.is_empty() { 3 } else { 5 }),
        };
        *self.switches.entry(name).or_insert_with(draw)
    }

    fn sometimes(&mut self, name: &'static str, one_in: u64) -> bool {
        let chances = if self.focus.contains(&name) { 3 } else { 2 };
        self.is_on(name) && self.random.below(2 * one_in) < chances
    }

    fn index(&mut self, len: usize) -> usize {
        self.random.below(len as u64) as usize
    }

    fn set_up(&mut self) {
        let exchanges = [
            ("fanout", Exchange::Fanout),
            ("topic", Exchange::Topic),
            ("delays", Exchange::Delayed),
            ("half messages", Exchange::Transactional),
            ("deduplicating exchange", Exchange::Deduplicating),
        ];
        self.setup.exchanges =
            exchanges.into_iter().filter(|(name, _)| self.is_on(name)).map(|on| on.1).collect();
        let queues = self.random.pick(&[1, 1, 2, 2, 2, 3, 4]);
        self.setup.queues = (0..queues).map(|_| self.queue(queues)).collect();
        for _ in 0..=self.index(4) {
            let client = ClientSpec {
                node: self.index(self.setup.nodes),
                is_transactional: self.sometimes("tx", 2),
                prefetch: self.random.pick(&[1, 3, 20, 500]),
            };
            self.setup.clients.push(client);
        }
    }

    fn queue(&mut self, queues: usize) -> QueueSpec {
        let is_quorum = self.has_weak_disk || self.random.one_in(if self.setup.nodes > 1 { 2 } else { 4 });
        let kind = match (self.sometimes("streams", 3), is_quorum) {
            (true, _) => QueueType::Stream,
            (false, true) => QueueType::Quorum,
            (false, false) => QueueType::Classic,
        };
        let mut features = Vec::new();
        if self.sometimes("deduplication", 2) {
            let has_cache = kind == QueueType::Stream || self.random.one_in(2);
            features.push(if has_cache { Feature::Deduplication } else { Feature::DeduplicationWhileQueued });
        }
        features.extend(self.sometimes("sequences", 3).then_some(Feature::Sequences));
        if kind != QueueType::Stream {
            features.extend(self.changeable_features());
            // The last number is a queue that does not exist.
            let target = Feature::DeadLetterTo(self.index(queues + 1));
            let has_target = self.random.one_in(2) || self.focus.contains(&"at least once");
            features.extend(has_target.then_some(target));
            features.extend(self.sometimes("single active", 2).then_some(Feature::SingleActiveConsumer));
            if kind == QueueType::Quorum && has_target && self.sometimes("at least once", 2) {
                features.extend([Feature::AtLeastOnce, Feature::RejectPublish]);
            } else if self.sometimes("reject-publish", 2) {
                let passes_on = kind == QueueType::Classic && self.random.one_in(3);
                features.push(if passes_on { Feature::RejectPublishDlx } else { Feature::RejectPublish });
            }
            if kind == QueueType::Classic
                && !features.contains(&Feature::Groups)
                && !features.contains(&Feature::Tenants)
                && self.sometimes("priorities", 2)
            {
                features.push(Feature::Priorities);
            }
            if kind == QueueType::Classic && self.sometimes("auto-delete", 3) {
                features.push(Feature::AutoDelete);
            }
        }
        let bound_to = self.setup.exchanges.clone().into_iter().filter(|_| !self.random.one_in(3)).collect();
        QueueSpec { kind, node: self.index(self.setup.nodes), features, bound_to }
    }

    /// Returns features that a policy can set as well.
    fn changeable_features(&mut self) -> Vec<Feature> {
        let all = [
            ("ttl", Feature::TtlMs(self.random.pick(&[0, 1, 100, 2000]))),
            ("length", Feature::MaxLength(self.random.pick(&[0, 1, 5, 100]))),
            ("delivery limit", Feature::DeliveryLimit(self.random.pick(&[0, 1, 3]))),
            ("retry delay", Feature::RetryDelayMs(self.random.pick(&[1, 200, 1500]))),
            ("groups", Feature::Groups),
            ("tenants", Feature::Tenants),
        ];
        all.into_iter().filter(|(name, _)| self.sometimes(name, 2)).map(|(_, feature)| feature).collect()
    }

    fn ops(&mut self) -> Vec<Op> {
        let mut ops = loop {
            let ops = match self.random.below(20) {
                0..=5 => vec![Op::Publish(self.publish())],
                6..=13 => Vec::from_iter(self.client_op()),
                14 => self.consumer_leaves(),
                15..=16 => (0..4).map(|_| self.admin_ops()).find(|ops| !ops.is_empty()).unwrap_or_default(),
                _ => self.fault_ops(),
            };
            if !ops.is_empty() {
                break ops;
            }
        };
        // An answer is a promise, and the moment after it is the hardest one in which to keep it.
        let is_change = matches!(ops[0], Op::Job { .. } | Op::Purge { .. } | Op::Put { .. } | Op::Publish(_));
        if is_change
            && self.sometimes("crash after an answer", if let Op::Publish(_) = ops[0] { 30 } else { 2 })
        {
            ops.extend([Op::AwaitAnswers, Op::Fault(Fault::Outage { loses_power: true, ms: 1 }), Op::Heal]);
        }
        if !self.random.one_in(4) {
            ops.push(self.wait());
        }
        ops
    }

    fn wait(&mut self) -> Op {
        let ms_max = self.random.pick(&[3, 3, 20, 20, 100, 100, 500, 3000]);
        Op::Wait { ms: 1 + self.random.below(ms_max) }
    }

    fn publish(&mut self) -> Publish {
        let to = match self.setup.exchanges.is_empty() || self.random.one_in(3) {
            true => Target::Queue(self.index(self.setup.queues.len())),
            false => Target::Exchange(self.random.pick(&self.setup.exchanges)),
        };
        let body_bytes = match self.sometimes("large bodies", 4) {
            true => self.random.pick(&[16_383, 16_384, 65_536, 131_064, 131_065]),
            false => self.random.pick(&[0, 1, 16, 200, 1500]),
        };
        // From this size on, a message gets a file of its own in the cold store.
        let is_huge = self.is_on("large bodies") && self.sometimes("huge bodies", 30);
        let body_bytes = if is_huge { 4 << 20 } else { body_bytes };
        let count = if self.sometimes("bursts", 4) { 150 } else { self.random.pick(&[1, 1, 3, 20]) };
        let count = count.min((PUBLISH_BYTES_MAX / body_bytes.max(1)) as u32).max(1);
        let identity =
            (self.is_on("deduplication") || self.is_on("sequences") || self.is_on("deduplicating exchange"))
                .then(|| {
                    let first = self.last_identity.saturating_sub(self.random.pick(&[0, 0, 0, 1, 5, 30]));
                    self.last_identity = self.last_identity.max(first + u64::from(count));
                    first
                });
        Publish {
            client: self.index(self.setup.clients.len()),
            to,
            count,
            body_bytes,
            is_transient: self.sometimes("transient", 3),
            expiration_ms: self.sometimes("expiration", 4).then(|| self.random.pick(&[0, 50, 1500])),
            delay_ms: if self.sometimes("long delays", 4) {
                DAY_MS
            } else {
                self.random.pick(&[0, 1, 80, 1000, 4000])
            },
            key: self.random.below(3) as u8,
            identity,
        }
    }

    fn client_op(&mut self) -> Option<Op> {
        let (client, queue) = (self.index(self.setup.clients.len()), self.index(self.setup.queues.len()));
        let (count, commits) = (self.random.pick(&[1, 2, 10, 200]), !self.random.one_in(4));
        let skip = self.random.pick(&[0, 0, 0, 1, 4]);
        let settle = |how| Op::Settle { client, skip, count, how };
        // Without consumers, queues grow until they spill and outlive their log segments.
        let consumes = !self.is_on("no consumers");
        match self.random.below(14) {
            0..=1 => consumes.then(|| {
                self.consumer = Some((client, queue));
                Op::Consume { client, queue, no_ack: self.sometimes("no_ack", 4) }
            }),
            2..=4 => consumes.then(|| settle(Settlement::Ack)),
            5 => self
                .is_on("requeue")
                .then(|| settle(self.random.pick(&[Settlement::Return, Settlement::Fail]))),
            6 => (!self.is_on("no rejections")).then(|| settle(Settlement::Reject)),
            7 => self.is_on("get").then_some(Op::Get { client, queue }),
            8 => self.is_on("cancel").then_some(Op::Cancel { client, queue }),
            9 if self.sometimes("violations", 2) => {
                use Violation::{BodyWithoutHeader, UnknownMethod, UnknownTag, UnopenedChannel};
                let how = self.random.pick(&[UnknownTag, UnopenedChannel, BodyWithoutHeader, UnknownMethod]);
                Some(Op::Violate { client, how })
            }
            9 => self.is_on("disconnect").then_some(Op::Disconnect { client, is_orderly: commits }),
            10..=11 => {
                self.setup.clients[client].is_transactional.then_some(Op::EndTransaction { client, commits })
            }
            12 => self.is_on("half messages").then_some(Op::Resolve { client, count, commits }),
            _ => self.is_on("delays").then_some(Op::CancelDelayed { client, count: count.min(10) }),
        }
    }

    /// A consumer settles all that it has, and leaves without waiting for the effect.
    fn consumer_leaves(&mut self) -> Vec<Op> {
        let leaves = self.is_on("consumers leave");
        let Some((client, queue)) = self.consumer.take_if(|_| leaves) else { return Vec::new() };
        let how = self.random.pick(&[Settlement::Ack, Settlement::Reject, Settlement::Reject]);
        let last = match self.random.below(3) {
            0 => Op::DeleteOwn { client, queue },
            1 => Op::Cancel { client, queue },
            _ => Op::Disconnect { client, is_orderly: true },
        };
        let settle = Op::Settle { client, skip: 0, count: usize::MAX, how };
        vec![settle, Op::EndTransaction { client, commits: true }, last, self.wait(), Op::Declare { queue }]
    }

    fn admin_ops(&mut self) -> Vec<Op> {
        let (node, queues) = (self.index(self.setup.nodes), self.setup.queues.len());
        let (queue, to, is_on) = (self.index(queues), self.index(queues), !self.random.one_in(3));
        let is_stream = self.setup.queues[queue].kind == QueueType::Stream;
        let op = match self.random.below(10) {
            0 if self.is_on("delete") => {
                return vec![Op::Delete { node, queue }, self.wait(), Op::Declare { queue }];
            }
            1 if self.is_on("purge") && !is_stream => Op::Purge { node, queue },
            2 if self.is_on("bind") && !self.setup.exchanges.is_empty() => {
                Op::Bind { node, queue, exchange: self.random.pick(&self.setup.exchanges), is_bound: is_on }
            }
            3 if self.is_on("policies") && !is_stream => {
                let mut features = self.changeable_features();
                if self.setup.has_inlets && self.random.one_in(2) {
                    features.push(Feature::DeadLetterKeyBytes(self.random.pick(&edges::NAME_BYTES)));
                }
                Op::Policy { node, queue, features }
            }
            4 if self.is_on("migration") && self.setup.nodes > 1 => {
                Op::Policy { node, queue, features: vec![Feature::Replicated] }
            }
            5 if self.is_on("jobs") && queue != to => {
                let action = if is_stream || !is_on { JobAction::Copy } else { JobAction::Move };
                Op::Job { node, action, from: queue, to, key_bytes: self.random.pick(&edges::NAME_BYTES) }
            }
            6 if self.is_on("retry undeliverable") => Op::RetryUndeliverable { node },
            // Shovels in a circle would never rest.
            7 if self.is_on("shovels") && queue < to && !is_stream => {
                Op::Shovel { node, from: queue, to, is_on }
            }
            8 if self.is_on("lists") => Op::Look { node, path: self.random.pick(&LISTS).to_owned() },
            9 if self.is_on("edges") => return edges::requests(&mut self.random, node),
            _ => return Vec::new(),
        };
        vec![op]
    }

    fn fault_ops(&mut self) -> Vec<Op> {
        if self.is_on("no faults") && self.is_on("really no faults") {
            return Vec::new();
        }
        let (node, to) = (self.index(self.setup.nodes), self.index(self.setup.nodes));
        let (is_cluster, loses_power) = (self.setup.nodes > 1, self.random.one_in(2));
        let after_max = self.random.pick(&[3, 10, 50]);
        let (after, at_mark) = (self.random.below(after_max), self.random.one_in(3));
        let fault = match self.random.below(19) {
            0 if self.is_on("stop") => Fault::Stop { node },
            1..=2 if !self.is_on("no crashes") => Fault::Crash { node, loses_power },
            3..=4 if !self.is_on("no traps") => {
                return vec![Op::Fault(Fault::CrashLater { node, loses_power, at_mark, after })];
            }
            5 if self.is_on("outage") => {
                Fault::Outage { loses_power, ms: self.random.pick(&[1, 3000, DAY_MS]) }
            }
            6 if self.is_on("pause") => Fault::Pause { node, is_paused: true },
            7 if self.is_on("stall") => Fault::StallDisk { node, ms: self.random.pick(&[100, 1000, 6000]) },
            8 if self.is_on("disk error") => Fault::DiskError { node, after },
            9 if self.is_on("full disk") => {
                Fault::FillDisk { node, free_bytes: self.random.pick(&[0, 20_000, 2 << 20]) }
            }
            10 if self.is_on("memory alarm") => Fault::MemoryAlarm { node },
            11 if is_cluster && self.is_on("cut") => Fault::Cut { from: node, to },
            12 if is_cluster && !self.is_on("no isolation") => Fault::Isolate { node },
            13 if is_cluster && self.is_on("reset") => Fault::ResetLink { from: node, to },
            14 if is_cluster && self.is_on("move leader") => Fault::MoveLeader {
                group: self.random.below(u64::from(self.setup.limits.groups) + 1) as u16,
                to,
            },
            15 if self.has_weak_disk && !self.is_on("replace disk") => Fault::Damage {
                file: self.random.number() >> 32,
                place: self.random.number() >> 32,
                is_unreadable: at_mark,
            },
            15 if self.has_weak_disk => Fault::ReplaceDisk,
            16 => return vec![Op::Start { node }],
            17 => return vec![Op::Heal],
            _ => return Vec::new(),
        };
        // Otherwise the fault lasts, and meets the next ones.
        let end = match (fault, self.random.below(3)) {
            (Fault::Pause { .. }, 0) => Some(Op::Fault(Fault::Pause { node, is_paused: false })),
            (_, 0) => Some(Op::Start { node }),
            (_, 1) => Some(Op::Heal),
            _ => (!is_cluster).then_some(Op::Heal),
        };
        [Op::Fault(fault), self.wait()].into_iter().chain(end).collect()
    }
}
