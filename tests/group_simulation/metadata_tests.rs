//! Declarations: a confirmed message is in every queue that was bound before it was published, through whichever
//! nodes this happened.

use std::collections::BTreeSet;
use std::ops::Range;

use amq_protocol::types::{AMQPValue, FieldTable};
use tokio::sync::oneshot;

use super::cluster::{SimulatedCluster, Step};
use super::faults::{Faults, heal};
use super::metadata_node::{EXCHANGE, MetadataEvent, MetadataNode, SentMessage, Setup};
use super::random::Random;
use crate::broker::ids::{NodeId, QueueId};
use crate::broker::topology::{Command, Destination};
use crate::node::inputs::{AppliedCommand, MetadataInput};
use crate::protocol::error::AmqpError;

/// Seeds per test run.
const SEEDS: u64 = 40;

const INJECT_FAULT: u64 = 0;
const DECLARE: u64 = 1;
const PUBLISH: u64 = 2;
const END: u64 = 3;

/// Time after the last fault until everything works again.
const RECOVERY_US: u64 = 20_000_000;

type Answer = oneshot::Receiver<Result<AppliedCommand, AmqpError>>;

/// A queue that is being declared and bound through one node.
struct Declaration {
    node: NodeId,
    name: String,
    /// Set when the queue exists and its binding was requested.
    queue: Option<QueueId>,
    answer: Answer,
}

struct MetadataSimulation {
    cluster: SimulatedCluster<MetadataNode>,
    faults: Faults,
    random: Random,
    faults_until_us: u64,
    declared: u64,
    declarations: Vec<Declaration>,
    /// Queues whose binding was confirmed.
    bound: Vec<(QueueId, String)>,
    /// For each message, the positions of the queues that must receive it.
    published: Vec<Range<usize>>,
    stored: BTreeSet<(u64, QueueId)>,
    confirmed: Vec<u64>,
    problems: Vec<String>,
}

impl MetadataSimulation {
    fn new(seed: u64, dir: &std::path::Path) -> Self {
        let mut random = Random::new(seed ^ 0xdec1);
        let nodes = random.pick(&[3, 3, 3, 5]).unwrap_or(3);
        let mut cluster = SimulatedCluster::new(Setup { nodes }, random.next(), dir, nodes);
        let faults_until_us = random.between(5_000_000, 20_000_000);
        cluster.schedule(2_000_000, INJECT_FAULT);
        cluster.schedule(1_000_000, DECLARE);
        cluster.schedule(1_000_000, PUBLISH);
        cluster.schedule(faults_until_us + RECOVERY_US, END);
        Self {
            cluster,
            faults: Faults::with_refusals(random.fork()),
            random,
            faults_until_us,
            declared: 0,
            declarations: Vec::new(),
            bound: Vec::new(),
            published: Vec::new(),
            stored: BTreeSet::new(),
            confirmed: Vec::new(),
            problems: Vec::new(),
        }
    }

    fn run(mut self) -> Self {
        while let Some(step) = self.cluster.step() {
            match step {
                Step::External(INJECT_FAULT) if self.cluster.now_us < self.faults_until_us => {
                    let after_us = self.faults.inject(&mut self.cluster);
                    self.cluster.schedule(after_us, INJECT_FAULT);
                }
                Step::External(INJECT_FAULT) => heal(&mut self.cluster),
                Step::External(DECLARE) => {
                    self.declare();
                    let after_us = self.random.skewed(20_000, 1_500_000);
                    self.cluster.schedule(after_us, DECLARE);
                }
                Step::External(PUBLISH) => {
                    self.publish();
                    let after_us = self.random.skewed(2_000, 200_000);
                    self.cluster.schedule(after_us, PUBLISH);
                }
                Step::External(_) => break,
                Step::Round(node) => {
                    self.collect_events(node);
                    self.continue_declarations(node);
                }
                Step::Other => {}
            }
            if !self.problems.is_empty() || self.cluster.failure.is_some() {
                break;
            }
        }
        self.problems.extend(self.cluster.failure.take());
        let last_confirmed = self.confirmed.iter().max().map_or(0, |number| number + 1);
        if self.problems.is_empty() && last_confirmed + 100 < self.published.len() as u64 {
            self.problems.push(format!("no message after {last_confirmed} was confirmed"));
        }
        self
    }

    fn random_node(&mut self) -> Option<NodeId> {
        let nodes: Vec<_> =
            self.cluster.nodes.keys().copied().filter(|node| self.cluster.is_up(*node)).collect();
        self.random.pick(&nodes)
    }

    fn apply(&mut self, node: NodeId, command: Command) -> Option<Answer> {
        let (reply, answer) = oneshot::channel();
        self.cluster.process(node)?.shared.metadata.push(MetadataInput::Apply(Box::new(command), reply));
        self.cluster.wake(node);
        Some(answer)
    }

    fn declare(&mut self) {
        let Some(node) = self.random_node() else { return };
        self.declared += 1;
        let name = format!("q{}", self.declared);
        let mut arguments = FieldTable::default();
        if self.random.per_mille(500) {
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        }
        let command = Command::DeclareQueue {
            vhost: "/".to_owned(),
            name: name.clone(),
            generated: false,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments,
            owner: 0,
        };
        let answer = self.apply(node, command);
        self.declarations.extend(answer.map(|answer| Declaration { node, name, queue: None, answer }));
    }

    /// Binds declared queues. Failed declarations are forgotten.
    fn continue_declarations(&mut self, node: NodeId) {
        for mut declaration in std::mem::take(&mut self.declarations) {
            if declaration.node != node {
                self.declarations.push(declaration);
                continue;
            }
            match (declaration.answer.try_recv(), declaration.queue) {
                (Err(oneshot::error::TryRecvError::Empty), _) => self.declarations.push(declaration),
                (Ok(Ok(_)), Some(queue)) => {
                    self.cluster.trace(|| format!("{} ({}) is bound", declaration.name, queue.0));
                    self.bound.push((queue, declaration.name));
                }
                (Ok(Ok(applied)), None) => {
                    let command = Command::Bind {
                        vhost: "/".to_owned(),
                        source: EXCHANGE.to_owned(),
                        destination: Destination::Queue(declaration.name.clone()),
                        routing_key: String::new(),
                        arguments: FieldTable::default(),
                        owner: 0,
                    };
                    let queue = applied.outcome.queue.map(|queue| queue.id);
                    let answer = self.apply(node, command);
                    self.declarations.extend(answer.map(|answer| Declaration {
                        queue,
                        answer,
                        ..declaration
                    }));
                }
                (Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed), _) => {}
            }
        }
    }

    fn publish(&mut self) {
        let Some(node) = self.random_node() else { return };
        let number = self.published.len() as u64;
        let newest = self.bound.last().filter(|_| self.random.per_mille(300)).map(|(_, name)| name.clone());
        let bound = self.bound.len();
        self.published.push(if newest.is_some() { bound - 1..bound } else { 0..bound });
        self.cluster.trace(|| format!("message {number} is published through {node} to {newest:?}"));
        let message = SentMessage { number, queue: newest };
        self.cluster.process(node).unwrap().received.push(message);
        self.cluster.wake(node);
    }

    fn collect_events(&mut self, node: NodeId) {
        let Some(process) = self.cluster.process(node) else { return };
        for event in std::mem::take(&mut process.events) {
            match event {
                MetadataEvent::Stored(number, queue) => drop(self.stored.insert((number, queue))),
                MetadataEvent::Answered(_, false) => {}
                MetadataEvent::Answered(number, true) => {
                    self.confirmed.push(number);
                    let expected = &self.bound[self.published[number as usize].clone()];
                    let missing = expected.iter().find(|(queue, _)| !self.stored.contains(&(number, *queue)));
                    self.problems.extend(missing.map(|(_, name)| {
                        let at_ms = self.cluster.now_us / 1000;
                        format!("at {at_ms} ms node {node} confirmed message {number}, which {name} lacks")
                    }));
                }
            }
        }
    }
}

#[test]
fn confirmed_messages_are_in_all_queues_that_were_bound_before() {
    let (mut confirmed, mut published, mut bound) = (0, 0, 0);
    for seed in super::seeds(SEEDS) {
        let dir = super::temp_dir();
        let simulation = MetadataSimulation::new(seed, dir.path()).run();
        assert!(simulation.problems.is_empty(), "seed {seed}: {:?}", simulation.problems);
        confirmed += simulation.confirmed.len();
        published += simulation.published.len();
        bound += simulation.bound.len();
    }
    assert!(bound > 0 && confirmed > published / 2, "{confirmed} of {published} confirmed, {bound} queues");
}
