//! The requests of clients and operators.

use super::faults::CHECKPOINT_FLUSHED;
use super::{Generator, edges};
use crate::model::WORK_MS;
use crate::scenario::{
    ClientId, DAY_MS, Fault, Feature, JobAction, Op, Publish, QueueId, QueueType, Settlement, Target,
    TrapEffect, Violation,
};

/// Limit for the bodies of one operation together, which keeps a run short.
const PUBLISH_BYTES_MAX: usize = 300_000;
const LISTS: [&str; 8] =
    ["overview", "queues", "exchanges", "connections", "channels", "consumers", "nodes", "definitions"];

/// The switches of requests beyond publishing, consuming and acknowledging.
pub(super) const CLIENT_REQUESTS: [&str; 26] = [
    "backlog",
    "requeue",
    "reject",
    "get",
    "cancel",
    "disconnect",
    "violations",
    "many consumers",
    "consumers leave",
    "repeats",
    "crowds",
    "tx",
    "half messages",
    "delays",
    "catch up",
    "peak",
    "workers",
    "quiet tenant",
    "collect",
    "commits",
    "poison",
    "large commits",
    "dialogues",
    "backups",
    "credit",
    "federation",
];
pub(super) const ADMIN_REQUESTS: [&str; 12] = [
    "delete",
    "purge",
    "bind",
    "policies",
    "tenants later",
    "late mirror",
    "jobs",
    "retry undeliverable",
    "shovels",
    "lists",
    "edges",
    "job meets deletion",
];

impl Generator {
    /// Returns a request, and usually a pause.
    pub(super) fn request_ops(&mut self) -> Vec<Op> {
        let request = self.any_request();
        self.with_aftermath(request)
    }

    /// Returns each request of the seed's subjects once, in quick succession.
    pub(super) fn requests_of_the_subjects(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        for name in self.names_of_subjects() {
            // A purge, for instance, may have used up its budget. Another would excuse any loss since then.
            if !self.swarm.is_on(name) {
                continue;
            }
            let mut request = self.request(name);
            request.extend((!self.random.one_in(4)).then_some(Op::AwaitAnswers));
            ops.extend(self.with_aftermath(request));
        }
        ops
    }

    fn names_of_subjects(&self) -> Vec<&'static str> {
        let is_request = |name: &&str| CLIENT_REQUESTS.contains(name) || ADMIN_REQUESTS.contains(name);
        self.swarm.focus().iter().copied().filter(is_request).collect()
    }

    fn with_aftermath(&mut self, mut ops: Vec<Op>) -> Vec<Op> {
        // An answer is a promise, and the moment after it is the hardest one in which to keep it.
        let one_in = match ops.first() {
            Some(Op::Job { .. } | Op::Purge { .. } | Op::Put { .. }) => 2,
            _ if ops.iter().any(|op| matches!(op, Op::Settle { count: usize::MAX, .. })) => 2,
            Some(Op::Publish(_) | Op::Settle { .. }) => 40,
            _ => 0,
        };
        if one_in > 0 && self.swarm.sometimes("crash after an answer", one_in) {
            ops.extend([Op::AwaitAnswers, Op::Fault(Fault::Outage { loses_power: true, ms: 1 }), Op::Heal]);
            ops.push(Op::Wait { ms: 200 });
            if let Op::Job { from: queue, .. } | Op::Purge { queue, .. } = ops[0] {
                ops.push(Op::Get { client: 0, queue });
            }
        }
        if matches!(ops.last(), Some(Op::Consume { .. } | Op::Settle { .. })) && self.random.one_in(3) {
            ops.push(Op::AwaitProgress);
        }
        if !self.random.one_in(4) {
            ops.push(self.wait());
        }
        ops
    }

    pub(super) fn any_request(&mut self) -> Vec<Op> {
        // Without consumers, queues grow until they spill and outlive their log segments.
        let consumes = !self.swarm.is_on("no consumers");
        let name = match self.random.below(10) {
            0..=2 => None,
            3 if consumes => Some("consume"),
            4..=5 if consumes && self.consumers.is_empty() => Some("consume"),
            4..=5 if consumes && !self.swarm.sometimes("slow consumers", 2) => Some("ack"),
            _ => self.swarm.choose(&[&CLIENT_REQUESTS[..], &ADMIN_REQUESTS, &["races"]].concat()),
        };
        self.request(name.unwrap_or("publish"))
    }

    /// Returns a request that has a switch, if any is on.
    fn special_request(&mut self) -> Vec<Op> {
        let name = self.swarm.choose(&[&CLIENT_REQUESTS[..], &ADMIN_REQUESTS].concat());
        self.request(name.unwrap_or("publish"))
    }

    /// Returns the other requests of the subjects, for a short time in which the request `cause` is half done.
    pub(super) fn meanwhile(&mut self, cause: &str) -> Vec<Op> {
        let (mut names, queue, mut ops) = (self.names_of_subjects(), self.last_queue, Vec::new());
        names.extend(self.swarm.choose(&[&CLIENT_REQUESTS[..], &ADMIN_REQUESTS].concat()));
        for name in names.into_iter().filter(|name| *name != cause) {
            self.last_queue = queue;
            ops.extend(self.request(name));
            ops.push(if self.random.one_in(2) { Op::AwaitAnswers } else { self.round_trips(3) });
        }
        ops
    }

    pub(super) fn direct_publish(&mut self, queue: QueueId) -> Publish {
        let (last_queue, publish) = (self.last_queue, self.publish());
        self.last_queue = last_queue;
        *self.last_publish.insert(Publish { to: Target::Queue(queue), ..publish })
    }

    /// Returns more messages than a small memory holds, for the queue of the last operation.
    fn backlog(&mut self) -> Publish {
        let is_large = self.swarm.sometimes("large bodies", 2);
        let (count, body_bytes) =
            if is_large { (3, 65_536) } else { self.random.pick(&[(20, 1500), (150, 200)]) };
        let publish = self.direct_publish(self.last_queue);
        self.last_identity += u64::from(count);
        *self.last_publish.insert(Publish { count, body_bytes, ..publish })
    }

    /// Returns a few round trips in which all clients publish, so that each stage of a message's way has some.
    pub(super) fn traffic(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        for client in (0..self.setup.clients.len()).cycle().take(6) {
            let publish = self.publish();
            ops.extend([
                Op::Publish(Publish { client, count: publish.count.min(3), ..publish }),
                Op::EndTransaction { client, commits: true },
                self.round_trips(1),
            ]);
        }
        ops
    }

    /// Returns the operations for a switch; none if they do not fit the scenario.
    pub(super) fn request(&mut self, name: &'static str) -> Vec<Op> {
        if [
            "purge",
            "delete",
            "jobs",
            "retry undeliverable",
            "consumers leave",
            "large commits",
            "job meets deletion",
        ]
        .contains(&name)
        {
            self.swarm.spend(name);
        }
        match name {
            "publish" => vec![Op::Publish(self.publish())],
            "repeats" => {
                [Op::RepeatUnconfirmed].into_iter().chain(self.last_publish.map(Op::Publish)).collect()
            }
            "crowds" => {
                let publish = self.publish();
                (0..self.setup.clients.len())
                    .map(|client| Op::Publish(Publish { client, key: client as u8 % 3, ..publish }))
                    .collect()
            }
            "consumers leave" => self.consumer_leaves(),
            "catch up" => {
                let (client, queue, mut ops) = self.take_backlog();
                ops.extend(self.result_of_worker(client, queue));
                let ack = Op::Settle { client, skip: 0, count: usize::MAX, how: Settlement::Ack };
                ops.extend([ack, Op::EndTransaction { client, commits: true }, self.wait()]);
                ops
            }
            "peak" => self.peak(),
            "commits" => self.traffic(),
            "large commits" => self.large_commits(),
            "poison" => self.poison(),
            "dialogues" => self.dialogue(),
            "backups" => self.backup(),
            "credit" => self.credit(),
            "federation" => self.federation(),
            "workers" => self.workers(),
            "collect" => self.collect_jobs(),
            "quiet tenant" => self.quiet_tenant(),
            "races" => self.race(),
            // A consumer is hardest to stop while messages arrive, and can only settle what it has.
            "violations" | "disconnect" | "cancel" | "reject" | "requeue" if self.random.one_in(2) => {
                let last = self.client_op(name);
                let flow = Op::Publish(self.direct_publish(self.last_queue));
                let arrival = matches!(name, "reject" | "requeue").then_some(Op::Wait { ms: 60 });
                [flow, self.round_trips(1)].into_iter().chain(arrival).chain(last).collect()
            }
            "backlog" => vec![Op::Publish(self.backlog())],
            _ if ADMIN_REQUESTS.contains(&name) => self.admin_ops(name),
            _ => Vec::from_iter(self.client_op(name)),
        }
    }

    pub(super) fn publish(&mut self) -> Publish {
        let to = match self.setup.exchanges.is_empty() || self.random.one_in(3) {
            true => Target::Queue(self.queue()),
            false => Target::Exchange(self.random.pick(&self.setup.exchanges)),
        };
        let body_bytes = match self.swarm.sometimes("large bodies", 4) {
            true if self.swarm.sometimes("huge bodies", 20) => 4 << 20,
            true => self.random.pick(&[16_383, 16_384, 65_536, 131_064, 131_065]),
            false => self.random.pick(&[0, 1, 16, 200, 1500]),
        };
        let count = if self.swarm.sometimes("bursts", 8) { 150 } else { self.random.pick(&[1, 1, 3, 20]) };
        let count = count.min((PUBLISH_BYTES_MAX / body_bytes.max(1)) as u32).max(1);
        let has_identity = ["deduplication", "sequences"].into_iter().any(|name| self.swarm.is_on(name));
        let identity = has_identity.then(|| {
            let first = self.last_identity.saturating_sub(self.random.pick(&[0, 0, 0, 1, 5, 30]));
            self.last_identity = self.last_identity.max(first + u64::from(count));
            first
        });
        let publish = Publish {
            client: self.index(self.setup.clients.len()),
            to,
            count,
            body_bytes,
            is_transient: self.swarm.sometimes("transient", 3),
            expiration_ms: self.swarm.sometimes("expiration", 4).then(|| self.random.pick(&[0, 50, 1500])),
            delay_ms: match self.swarm.sometimes("long delays", 4) {
                true => DAY_MS,
                false => self.random.pick(&[0, 1, 80, 1000, 4000]),
            },
            key: self.random.below(3) as u8,
            tenant: self.random.below(if self.swarm.is_on("many tenants") { 5 } else { 2 }) as u8,
            identity,
        };
        *self.last_publish.insert(publish)
    }

    fn client_op(&mut self, name: &str) -> Option<Op> {
        let any = (self.index(self.setup.clients.len()), self.queue());
        let (client, queue) = any;
        let (consumer, consumed) =
            if self.consumers.is_empty() { any } else { self.random.pick(&self.consumers) };
        if !["consume", "many consumers", "get"].contains(&name) {
            self.last_queue = consumed;
        }
        let (count, commits) = (self.random.pick(&[1, 2, 10, 200]), !self.random.one_in(4));
        let skip = self.random.pick(&[0, 0, 0, 1, 4]);
        let settle = |how| Op::Settle { client: consumer, skip, count, how };
        Some(match name {
            "consume" | "many consumers" => {
                self.consumers.push(any);
                Op::Consume { client, queue, no_ack: self.swarm.sometimes("no_ack", 6) }
            }
            "ack" => settle(Settlement::Ack),
            "requeue" => settle(self.random.pick(&[Settlement::Return, Settlement::Fail])),
            "reject" => settle(Settlement::Reject),
            "get" => Op::Get { client, queue },
            "cancel" => Op::Cancel { client: consumer, queue: consumed },
            "disconnect" => Op::Disconnect { client: consumer, is_orderly: commits },
            "violations" => {
                use Violation::{BodyWithoutHeader, UnknownMethod, UnknownTag, UnopenedChannel};
                let how = self.random.pick(&[UnknownTag, UnopenedChannel, BodyWithoutHeader, UnknownMethod]);
                Op::Violate { client: consumer, how }
            }
            "tx" => {
                let all = 0..self.setup.clients.len();
                let transactional = all.cycle().skip(client).take(self.setup.clients.len());
                let client = { transactional }.find(|client| self.setup.clients[*client].is_transactional)?;
                Op::EndTransaction { client, commits }
            }
            "half messages" => Op::Resolve { client, count, commits },
            "delays" => Op::CancelDelayed { client, count: count.min(10) },
            _ => return None,
        })
    }

    /// Overlapping commits fill the log, so that a checkpoint begins while some are open. The nodes may crash before the next one.
    fn large_commits(&mut self) -> Vec<Op> {
        let (ms, mut ops) = (4 + self.setup.hardware.sync_ms_max / 6, Vec::new());
        for client in (0..self.setup.clients.len()).cycle().take((300 / ms) as usize) {
            let part = |queue| Op::Publish(Publish { body_bytes: 2000, ..Publish::plain(client, queue, 1) });
            ops.extend((0..self.setup.queues.len().min(2)).map(part));
            ops.extend([Op::EndTransaction { client, commits: true }, Op::Wait { ms }]);
        }
        if self.swarm.is_on("trap") {
            let (mark, effect) = (CHECKPOINT_FLUSHED.to_owned(), TrapEffect::Crash { loses_power: false });
            ops.insert(0, Op::Trap { mark, passes: 0, effect });
            ops.extend([Op::AwaitTrap, Op::Heal, Op::Wait { ms: 200 }]);
        }
        ops
    }

    /// Messages pass the delay queues while faults occur, and a consumer waits for them at the end of the chain.
    pub(super) fn delays(&mut self) -> Vec<Op> {
        let clients = &self.setup.clients;
        let client = (0..clients.len()).max_by_key(|client| clients[*client].prefetch).unwrap();
        let (queue, commit) = (self.setup.queues.len() - 1, Op::EndTransaction { client, commits: true });
        let mut ops = Vec::new();
        for _ in 0..self.random.pick(&[1, 2]) {
            ops.extend([Op::Publish(Publish::plain(client, 0, 3)), commit.clone(), Op::AwaitAnswers]);
            // The longest pause lets the fault meet the first expiry.
            ops.push(Op::Wait { ms: self.random.pick(&[12_000, 20_000, 29_900]) });
            ops.extend(self.fault_ops().into_iter().chain([Op::Heal, Op::Wait { ms: 3000 }]));
        }
        let all = self.setup.queues.iter().flat_map(|spec| &spec.features).filter_map(|it| it.ttl_ms());
        ops.extend([Op::Consume { client, queue, no_ack: false }, Op::Wait { ms: all.sum::<u64>() + 5000 }]);
        ops.push(Op::AwaitProgress);
        ops
    }

    /// A consumer fails at the same messages again and again.
    fn poison(&mut self) -> Vec<Op> {
        let (queue, client) = (self.queue(), self.index(self.setup.clients.len()));
        let mut ops =
            vec![Op::Publish(Publish::plain(client, queue, 2)), Op::Consume { client, queue, no_ack: false }];
        for _ in 0..4 {
            ops.extend([
                Op::Wait { ms: 250 },
                Op::Settle { client, skip: 0, count: 2, how: Settlement::Fail },
            ]);
        }
        ops
    }

    /// Publishes a backlog, and starts a consumer with the largest prefetch on it.
    pub(super) fn take_backlog(&mut self) -> (ClientId, QueueId, Vec<Op>) {
        let client =
            (0..self.setup.clients.len()).max_by_key(|client| self.setup.clients[*client].prefetch).unwrap();
        let queue = self.queue();
        let backlog = Op::Publish(self.backlog());
        let mut ops = vec![backlog, Op::AwaitAnswers, Op::Consume { client, queue, no_ack: false }];
        ops.extend([Op::AwaitAnswers, Op::Wait { ms: self.random.pick(&[5, 200, 200]) }]);
        ops.extend(self.random.one_in(2).then_some(Op::AwaitProgress));
        (client, queue, ops)
    }

    /// A consumer takes a backlog as fast as its queue allows, and the leaders move meanwhile.
    fn peak(&mut self) -> Vec<Op> {
        let (queue, client) = (self.queue(), self.index(self.setup.clients.len()));
        let peak = Publish { count: 100, body_bytes: 16, identity: None, ..self.direct_publish(queue) };
        let consume = Op::Consume { client, queue, no_ack: true };
        let mut ops = vec![Op::Publish(peak), Op::AwaitAnswers, consume, Op::Wait { ms: 100 }];
        if self.setup.nodes > 1 && self.swarm.is_on("move leader") {
            let to = self.node();
            ops.extend(self.move_leaders(to).into_iter().chain([Op::Wait { ms: 300 }, Op::Heal]));
        }
        ops.push(Op::Cancel { client, queue });
        ops
    }

    /// Workers join all queues one after the other while messages flow, and later all queues get more.
    fn workers(&mut self) -> Vec<Op> {
        let (queues, clients, mut ops) =
            (0..self.setup.queues.len(), 0..self.setup.clients.len(), Vec::new());
        let traffic = |generator: &mut Self| {
            let publishes = queues
                .clone()
                .map(|queue| Op::Publish(Publish { count: 1, ..generator.direct_publish(queue) }));
            let acks = clients.clone().map(|client| Op::Settle {
                client,
                skip: 0,
                count: usize::MAX,
                how: Settlement::Ack,
            });
            publishes.chain(acks).chain([Op::Wait { ms: 100 }]).collect::<Vec<_>>()
        };
        for client in clients.clone().take(1 + self.index(4)) {
            for queue in queues.clone() {
                ops.extend([Op::Cancel { client, queue }, Op::Consume { client, queue, no_ack: false }]);
                self.consumers.push((client, queue));
            }
            ops.extend(traffic(self));
        }
        ops.push(Op::Wait { ms: WORK_MS });
        [ops, traffic(self), traffic(self)].concat()
    }

    /// The first client collects jobs of all queues, and commits them together with a result. Leaders may move before the
    /// commit, or while it is in flight.
    fn collect_jobs(&mut self) -> Vec<Op> {
        let (client, mut ops) = (0, Vec::new());
        let commit = Op::EndTransaction { client, commits: true };
        for queue in 0..self.setup.queues.len() {
            let jobs = Op::Publish(Publish { client, count: 2, ..self.direct_publish(queue) });
            ops.extend([jobs, Op::Cancel { client, queue }, Op::Consume { client, queue, no_ack: false }]);
            self.consumers.push((client, queue));
        }
        ops.extend([commit.clone(), Op::AwaitAnswers, Op::Wait { ms: 100 }]);
        if self.setup.nodes > 1 && self.swarm.sometimes("move leader", 2) {
            let to = self.node();
            ops.extend(self.move_leaders(to));
            ops.push(if self.random.one_in(2) { Op::Wait { ms: 500 } } else { self.round_trips(3) });
        }
        let queue = self.queue();
        ops.extend(self.result_of_worker(client, queue));
        ops.extend([Op::Settle { client, skip: 0, count: usize::MAX, how: Settlement::Ack }, commit]);
        ops
    }

    /// A new tenant publishes behind the backlogs of others, and then a consumer starts.
    fn quiet_tenant(&mut self) -> Vec<Op> {
        let (queue, client) = (self.queue(), self.index(self.setup.clients.len()));
        let tenants = (0..=self.random.below(5) as u8)
            .map(|tenant| (tenant, 5))
            .chain([(5 + self.random.below(200) as u8, 1)]);
        let publish = |(tenant, count)| {
            Op::Publish(Publish { tenant, count, body_bytes: 16, ..self.direct_publish(queue) })
        };
        let mut ops: Vec<_> = tenants.map(publish).collect();
        ops.extend([
            Op::AwaitAnswers,
            Op::Disconnect { client, is_orderly: true },
            Op::Wait { ms: 2 },
            Op::Consume { client, queue, no_ack: false },
        ]);
        self.consumers.push((client, queue));
        ops
    }

    /// A consumer with transactions publishes to the next queue in the same commit that settles its jobs.
    fn result_of_worker(&self, client: ClientId, jobs: QueueId) -> Option<Op> {
        let last = self.last_publish.filter(|_| self.setup.clients[client].is_transactional)?;
        let to = Target::Queue((jobs + 1) % self.setup.queues.len());
        Some(Op::Publish(Publish { client, to, count: 1, identity: None, ..last }))
    }

    /// A consumer takes a backlog, settles all that it has, and leaves without waiting for the effect.
    fn consumer_leaves(&mut self) -> Vec<Op> {
        let (client, queue, mut ops) = self.take_backlog();
        let result = self.result_of_worker(client, queue);
        let how =
            self.random.pick(&[Settlement::Ack, Settlement::Reject, Settlement::Reject, Settlement::Reject]);
        let last = match self.random.below(4) {
            0..=1 if !self.setup.queues[queue].has(Feature::AutoDelete) => Op::DeleteOwn { client, queue },
            2 => Op::Cancel { client, queue },
            _ => Op::Disconnect { client, is_orderly: true },
        };
        // The queue of the result may be gone before the commit.
        let deleted = match (&result, &last) {
            (Some(Op::Publish(Publish { to: Target::Queue(to), .. })), Op::Cancel { .. }) => Some(*to),
            _ => None,
        };
        ops.extend(result.into_iter().chain(deleted.map(|queue| Op::DeleteOwn { client, queue })));
        let settle = Op::Settle { client, skip: 0, count: usize::MAX, how };
        ops.extend([
            settle,
            Op::EndTransaction { client, commits: true },
            last,
            self.wait(),
            Op::Declare { queue },
        ]);
        ops.extend(deleted.map(|queue| Op::Declare { queue }));
        ops
    }

    /// Returns a pause of up to this number of round trips.
    pub(super) fn round_trips(&mut self, count: u64) -> Op {
        Op::Wait { ms: self.random.below(2 + 2 * count * self.setup.hardware.latency_ms_max) }
    }

    /// Two requests begin within a few round trips.
    fn race(&mut self) -> Vec<Op> {
        let [mut first, mut second] = [(); 2].map(|()| self.special_request());
        let pause = self.round_trips(3);
        let at = first.len().min(1);
        second.insert(0, pause);
        first.splice(at..at, second);
        first
    }

    fn admin_ops(&mut self, name: &str) -> Vec<Op> {
        let (node, queue, is_on) = (self.node(), self.queue(), !self.random.one_in(3));
        let queues = self.setup.queues.len();
        let other = (queue + 1 + self.index(queues - 1)) % queues;
        let [is_stream, is_other_stream] =
            [queue, other].map(|at| self.setup.queues[at].kind == QueueType::Stream);
        let op = match name {
            "delete" if self.random.one_in(4) => {
                return vec![Op::Delete { node, queue }, self.wait(), Op::Declare { queue }];
            }
            "delete" => return vec![Op::Delete { node, queue }, Op::AwaitAnswers, Op::Declare { queue }],
            "job meets deletion" if queue != other && !is_other_stream => {
                return self.move_during_deletion(node, other, queue);
            }
            "purge" if !is_stream => Op::Purge { node, queue },
            "bind" if !self.setup.exchanges.is_empty() => {
                Op::Bind { node, queue, exchange: self.random.pick(&self.setup.exchanges), is_bound: is_on }
            }
            "policies" if !is_stream => {
                let mut features = self.changeable_features();
                if self.setup.has_inlets && self.random.one_in(2) {
                    features.push(Feature::DeadLetterKeyBytes(self.random.pick(&edges::NAME_BYTES)));
                }
                // The model expects an effect only on what comes after the answer.
                let ops = [Op::Policy { node, queue, features }, Op::AwaitAnswers, Op::Wait { ms: 1 }];
                return ops[..self.random.pick(&[1, 3, 3])].to_vec();
            }
            "tenants later" if !is_stream => Op::Policy { node, queue, features: vec![Feature::Tenants] },
            // It must change nothing for a queue that exists.
            "late mirror" if self.setup.nodes > 1 => {
                Op::Policy { node, queue, features: vec![Feature::Mirrored] }
            }
            // The second job finds what the first has left. They may double the messages, like a copy.
            "jobs" if queues > 2 && !is_stream && self.copies < 3 && self.random.one_in(3) => {
                self.copies += 1;
                let to = [1, 2].map(|step| (queue + step) % queues);
                return vec![Op::MoveToBoth { node, from: queue, to }; 2];
            }
            "jobs" if queue != other => {
                let (from, to, is_source_stream) =
                    self.random.pick(&[(queue, other, is_stream), (other, queue, is_other_stream)]);
                // Each copy may double the number of messages.
                let copies = is_source_stream || self.random.one_in(4) || self.swarm.is_on("copies");
                self.copies += u32::from(copies);
                if copies && self.copies > 3 {
                    return Vec::new();
                }
                let action = if copies { JobAction::Copy } else { JobAction::Move };
                Op::Job { node, action, from, to, key_bytes: self.random.pick(&edges::NAME_BYTES) }
            }
            "retry undeliverable" => Op::RetryUndeliverable { node },
            // Shovels in a circle would never rest, and neither would a shovel whose destination dead-letters into its
            // source. Workers of a partition are refused beside a shovel, which has no index.
            "shovels" => {
                let (from, to) = (queue.min(other), queue.max(other));
                let source = &self.setup.queues[from];
                let queues = &self.setup.queues;
                let targets =
                    std::iter::successors(Some(to), |queue| queues.get(*queue)?.dead_letter_target());
                let is_circle = targets.take(queues.len()).any(|target| target == from);
                if is_circle || source.kind == QueueType::Stream || source.partition_index().is_some() {
                    return Vec::new();
                }
                Op::Shovel { node, from, to, is_on }
            }
            "lists" => Op::Look { node, path: self.random.pick(&LISTS).to_owned() },
            "edges" => {
                return (0..3).flat_map(|_| edges::requests(&mut self.random, node)).collect();
            }
            _ => return Vec::new(),
        };
        vec![op]
    }
}
