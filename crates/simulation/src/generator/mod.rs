//! Makes a scenario from a seed.
//!
//! - `swarm`: the features and faults that the seed uses
//! - this file: nodes, queues and clients
//! - `requests`, `dialogues`: what clients and operators do; `edges`: values at the limits
//! - `faults`: what goes wrong meanwhile
//! - `real_time`: changes for the real program, and for RabbitMQ

mod dialogues;
mod edges;
mod faults;
#[cfg(not(feature = "simulation"))]
pub(crate) mod real_time;
mod requests;
mod swarm;

use warren_platform::Random;

use crate::scenario::{
    ClientId, ClientSpec, Exchange, Feature, Hardware, Limits, NodeId, Op, Publish, QueueId, QueueSpec,
    QueueType, Scenario, Setup,
};
use swarm::Swarm;

struct Generator {
    random: Random,
    swarm: Swarm,
    setup: Setup,
    /// The last node may be damaged or lost. No queue is transient then, because it would be declared through another node.
    may_lose_last_node: bool,
    /// Number of jobs that copy messages.
    copies: u32,
    last_identity: u64,
    last_publish: Option<Publish>,
    /// The queue of the last operation, which the next one is likely to use as well.
    last_queue: QueueId,
    /// The consumers that were started. Some of them have ended.
    consumers: Vec<(ClientId, QueueId)>,
}

pub(crate) fn generate(seed: u64) -> Scenario {
    let mut generator = new_generator(seed, usize::MAX, seed.is_multiple_of(3));
    let ops = generator.all_ops();
    let mut setup = generator.setup;
    if generator.random.one_in(2) {
        setup.altered_queues =
            (0..setup.queues.len()).filter(|queue| can_be_altered(&setup, &ops, *queue)).collect();
    }
    Scenario { setup, ops }
}

/// Whether arguments can stand in for a queue's policies. The queue must last, because its policy would outlive it.
fn can_be_altered(setup: &Setup, ops: &[Op], queue: QueueId) -> bool {
    let needs_policy = |feature: &Feature| {
        matches!(
            feature,
            Feature::AutoDelete
                | Feature::Priorities
                | Feature::Transient
                | Feature::Mirrored
                | Feature::DeadLetterKeyBytes(_)
        )
    };
    let spec = &setup.queues[queue];
    spec.kind != QueueType::Stream
        && !setup.limits.is_sync_relaxed
        && !spec.features.iter().any(needs_policy)
        && !ops.iter().any(|op| match op {
            Op::Delete { queue: of, .. } | Op::DeleteOwn { queue: of, .. } => *of == queue,
            Op::Policy { queue: of, features, .. } => *of == queue && features.iter().any(needs_policy),
            _ => false,
        })
}

/// Makes a scenario for one node without faults. Two bytes choose the setup, and each further three a request and its
/// values, so that a change of some bytes leaves the other requests as they are.
#[cfg(feature = "simulation")]
pub(crate) fn from_bytes(input: &[u8]) -> Scenario {
    let (seed, requests) = input.split_first_chunk().unwrap_or((&[0; 2], &[]));
    let (mut generator, mut ops) = (new_generator(u16::from_le_bytes(*seed).into(), 1, false), Vec::new());
    let others = ["publish", "publish", "consume", "ack", "wait", "wait", "await"];
    let names = [&others[..], &requests::CLIENT_REQUESTS, &requests::ADMIN_REQUESTS].concat();
    for [name, values @ ..] in requests.as_chunks::<3>().0.iter().take(40) {
        generator.random = Random::new(u16::from_le_bytes(*values).into());
        match names[usize::from(*name) % names.len()] {
            "wait" => ops.push(generator.wait()),
            "await" => ops.push(Op::AwaitAnswers),
            name => ops.extend(generator.request(name)),
        }
    }
    Scenario { setup: generator.setup, ops }
}

fn new_generator(seed: u64, nodes_max: usize, is_strict: bool) -> Generator {
    let mut random = Random::new(seed);
    let mut swarm = Swarm::new(Random::new(random.number()), seed, is_strict);
    let nodes = swarm.nodes().min(nodes_max);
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
            messages_bytes: if swarm.is_on("little memory") {
                4 << 10
            } else if swarm.is_on("quiet tenant") {
                4 << 20
            } else {
                random.pick(&[4 << 10, 64 << 10, 4 << 20])
            },
            mailbox_bytes: random.pick(&[8 << 10, 1 << 20]),
            is_sync_relaxed: nodes == 1 && swarm.is_on("relaxed sync"),
            nacks_in_minority: random.one_in(4),
            replicas: if nodes == 5 && random.one_in(2) { 3 } else { 0 },
        },
        exchanges: Vec::new(),
        queues: Vec::new(),
        clients: Vec::new(),
        restarts_at_end: random.one_in(2),
        has_inlets: swarm.is_on("inlets"),
        altered_queues: Vec::new(),
        has_definitions_file: swarm.is_on("definitions file"),
        head_start: (nodes > 1 && random.one_in(4))
            .then(|| (random.below(nodes as u64) as NodeId, random.pick(&[10, 1000, 12_000]))),
        lasting_fault: None,
        is_strict,
        is_rabbitmq: false,
    };
    let may_lose_last_node =
        nodes > 1 && (swarm.is_on("weak disk") || !swarm.is_on("transient queues") && random.one_in(3));
    let (copies, last_identity, last_publish, last_queue, consumers) = Default::default();
    let mut generator = Generator {
        random,
        swarm,
        setup,
        may_lose_last_node,
        copies,
        last_identity,
        last_publish,
        last_queue,
        consumers,
    };
    generator.set_up();
    generator
}

impl Generator {
    fn index(&mut self, len: usize) -> usize {
        self.random.below(len as u64) as usize
    }

    fn node(&mut self) -> NodeId {
        self.index(self.setup.nodes)
    }

    /// Operations meet only if they use the same queue.
    fn queue(&mut self) -> QueueId {
        if self.random.one_in(4) {
            self.last_queue = self.index(self.setup.queues.len());
        }
        self.last_queue
    }

    fn wait(&mut self) -> Op {
        let ms_max = self.random.pick(&[3, 3, 20, 20, 100, 100, 500, 3000]);
        Op::Wait { ms: 1 + self.random.below(ms_max) }
    }

    fn set_up(&mut self) {
        let exchanges = [
            ("fanout", Exchange::Fanout),
            ("topic", Exchange::Topic),
            ("delays", Exchange::Delayed),
            ("half messages", Exchange::Transactional),
        ];
        self.setup.exchanges =
            exchanges.into_iter().filter(|(name, _)| self.swarm.is_on(name)).map(|on| on.1).collect();
        let needs_several = ["dead letters", "jobs", "shovels", "partitions", "collect", "commits"]
            .into_iter()
            .any(|name| self.swarm.is_on(name));
        let queues = self.random.pick(if needs_several { &[2, 2, 3, 3, 4] } else { &[1, 1, 2, 2, 4] });
        self.setup.queues = (0..queues).map(|queue| self.queue_spec(queue, queues)).collect();
        if self.swarm.has_subject("delay queues") {
            self.chain_delay_queues();
        }
        let has_large_commits = self.swarm.is_on("large commits");
        for _ in 0..self.random.pick(&[1, 2, 3, 3, 4]).max(if has_large_commits { 3 } else { 1 }) {
            let shares_connection = self.swarm.sometimes("channels", 2);
            let first = self.setup.clients.iter().copied().find(|it| it.shares_connection);
            let client = ClientSpec {
                node: first.filter(|_| shares_connection).map_or_else(|| self.node(), |first| first.node),
                shares_connection,
                // Plain publishes pass an open commit.
                is_transactional: has_large_commits && self.setup.clients.len() < 2
                    || self.swarm.sometimes("tx", 4)
                    || self.setup.clients.is_empty()
                        && (self.swarm.is_on("collect") || self.swarm.is_on("commits")),
                prefetch: self.random.pick(&[1, 3, 20, 500, 500]),
            };
            self.setup.clients.push(client);
        }
        self.setup.lasting_fault = self.lasting_fault();
    }

    /// Replaces the queues by one or two that delay messages, and their target.
    fn chain_delay_queues(&mut self) {
        let last: QueueId = self.random.pick(&[1, 2]);
        let spec = |queue: QueueId| {
            let delay =
                [Feature::TtlMs(self.random.pick(&[30_000, 45_000])), Feature::DeadLetterTo(queue + 1)];
            let kind = if self.random.one_in(2) { QueueType::Quorum } else { QueueType::Classic };
            QueueSpec {
                kind,
                node: self.node(),
                features: if queue < last { delay.into() } else { Vec::new() },
                bound_to: Vec::new(),
            }
        };
        self.setup.queues = (0..=last).map(spec).collect();
    }

    fn queue_spec(&mut self, queue: QueueId, queues: usize) -> QueueSpec {
        let needs_classic =
            ["transient queues", "auto-delete"].into_iter().any(|name| self.swarm.is_on(name));
        let quorum_of_4 =
            if self.setup.nodes > 1 && !needs_classic && !self.swarm.is_on("classic queues") { 2 } else { 1 };
        let is_quorum = self.random.below(4) < quorum_of_4 || self.swarm.has_subject("lost mark");
        let kind = match (self.swarm.sometimes("streams", 2), is_quorum) {
            (true, _) => QueueType::Stream,
            (false, true) => QueueType::Quorum,
            (false, false) => QueueType::Classic,
        };
        let mut features = Vec::new();
        if self.swarm.sometimes("deduplication", 2) {
            let has_cache = kind == QueueType::Stream || self.random.one_in(2);
            features.push(if has_cache { Feature::Deduplication } else { Feature::DeduplicationWhileQueued });
        }
        features.extend(self.swarm.sometimes("sequences", 2).then_some(Feature::Sequences));
        if kind != QueueType::Stream {
            if !self.swarm.has_subject("only policies") {
                features.extend(self.changeable_features());
            }
            // The last number is a queue that does not exist.
            let is_chain = self.swarm.is_on("chain");
            let is_forward = is_chain || !self.random.one_in(4);
            let target = if is_forward { queue + 1 } else { self.index(queues + 1) };
            let has_target =
                (is_chain || self.swarm.sometimes("dead letters", 2)) && (target < queues || !is_forward);
            // Dead letters usually stay where they arrive last.
            if !has_target && (is_chain || self.swarm.is_on("dead letters") && !self.random.one_in(4)) {
                features.clear();
            }
            if features.contains(&Feature::Groups) && self.swarm.sometimes("wide groups", 2) {
                features.push(Feature::WideGroups);
            }
            features.extend(has_target.then_some(Feature::DeadLetterTo(target)));
            let has_rate = features.iter().any(|feature| matches!(feature, Feature::Rate(..)));
            if features.contains(&Feature::Tenants) && !has_rate && self.swarm.sometimes("tenant rates", 2) {
                features.push(Feature::TenantRate(self.random.pick(&[100, 500]), self.random.pick(&[1, 50])));
            }
            if self.swarm.sometimes("partitions", 1) {
                features.extend([Feature::SingleActiveConsumer, Feature::Partition(queue as i32)]);
            } else if self.swarm.sometimes("single active", 2) {
                features.push(Feature::SingleActiveConsumer);
            }
            if kind == QueueType::Quorum && has_target && self.swarm.sometimes("at least once", 3) {
                features.extend([Feature::AtLeastOnce, Feature::RejectPublish]);
            } else if queue + 1 == queues && features.is_empty() && self.swarm.is_on("full target") {
                features.extend([Feature::MaxLength(5), Feature::RejectPublish]);
            } else if self.swarm.sometimes("reject-publish", 2) {
                let passes_on = kind == QueueType::Classic && self.random.one_in(3);
                features.push(if passes_on { Feature::RejectPublishDlx } else { Feature::RejectPublish });
            }
        } else if self.swarm.sometimes("partitions", 1) {
            features.push(Feature::Partition(queue as i32));
        }
        if kind == QueueType::Classic {
            let is_keyed = features.contains(&Feature::Groups) || features.contains(&Feature::Tenants);
            features
                .extend((!is_keyed && self.swarm.sometimes("priorities", 3)).then_some(Feature::Priorities));
            let one_in = if self.swarm.is_on("mirrors") { 1 } else { 6 };
            features.extend(self.swarm.sometimes("auto-delete", one_in).then_some(Feature::AutoDelete));
        }
        let bound_to = self.setup.exchanges.clone().into_iter().filter(|_| !self.random.one_in(3)).collect();
        let mut spec = QueueSpec { kind, node: self.node(), features, bound_to };
        if needs_classic && self.setup.nodes > 1 && kind == QueueType::Classic {
            if !self.may_lose_last_node && self.swarm.sometimes("transient queues", 2) {
                spec.features.push(Feature::Transient);
            } else if self.swarm.sometimes("mirrors", 2) || self.random.one_in(3) {
                spec.features.push(Feature::Mirrored);
            }
        }
        spec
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
            ("rates", Feature::Rate(self.random.pick(&[100, 500]), self.random.pick(&[1, 50]))),
            ("max unacked", Feature::MaxUnacked(self.random.pick(&[1, 2, 30]))),
        ];
        all.into_iter()
            .filter(|(name, _)| self.swarm.sometimes(name, 2))
            .map(|(_, feature)| feature)
            .collect()
    }

    fn all_ops(&mut self) -> Vec<Op> {
        let mut ops = match () {
            () if self.swarm.has_subject("delay queues") => self.delays(),
            () if self.swarm.has_subject("abandoned commit") => self.abandon_commit(),
            () if self.swarm.has_subject("lost mark") => self.lose_mark(),
            () => Vec::new(),
        };
        if self.swarm.is_on("full queues") {
            for queue in (0..self.setup.queues.len()).rev() {
                self.last_queue = queue;
                ops.extend([
                    Op::Publish(self.publish()),
                    Op::Publish(self.direct_publish(queue)),
                    Op::AwaitAnswers,
                    Op::Wait { ms: 1 },
                ]);
            }
        }
        // The model can count the messages of these only in queues that nothing else has touched.
        for (switch, name) in [("job meets deletion", "job meets deletion"), ("copies", "jobs")] {
            if self.swarm.is_on(switch) && self.swarm.is_on(name) {
                ops.extend(self.request(name));
            }
        }
        // The subjects come first, before other requests have emptied the queues or have given the model reasons to
        // excuse a loss.
        for is_fault in self.random.pick(&[&[false, true][..], &[true, false], &[true], &[]]) {
            ops.extend(if *is_fault { self.fault_ops() } else { self.requests_of_the_subjects() });
        }
        for _ in 0..self.random.pick(&[0, 10, 30, 60, 100]) {
            let next = if self.random.one_in(6) { self.fault_ops() } else { self.request_ops() };
            ops.extend(next);
        }
        ops
    }
}
