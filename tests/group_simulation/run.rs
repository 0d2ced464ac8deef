//! One run: clients work while faults are injected. Then the faults end, the queues are drained and the
//! history is checked.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::checker::{check, check_so_far};
use super::clients::{Broker, Client, ClientContext, Connection, ConnectionState};
use super::cluster::{SimulatedCluster, Step};
use super::consumer::Consumer;
use super::faults::{Faults, heal};
use super::get_client::GetClient;
use super::history::Observation;
use super::publisher::Publisher;
use super::random::Random;
use crate::broker::ids::QueueId;
use crate::node::inputs::ShardInput;
use crate::node::queues::requests::{QueueRequest, QueueResponse, ReplyTo};

const INJECT_FAULT: u64 = 0;
const CHECK_PROGRESS: u64 = 1;
const FIRST_CLIENT: u64 = 2;

/// Interval of the checks whether the run is finished.
const CHECK_INTERVAL_US: u64 = 500_000;
/// The run ends when nothing was observed for this time.
const QUIET_US: u64 = 8_000_000;
/// Maximum time after the last fault until all work is done. A longer run counts as stuck.
const RECOVERY_MAX_US: u64 = 180_000_000;

/// Outcome of a run.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) problems: Vec<String>,
    #[cfg_attr(
        not(feature = "small-limits"),
        expect(dead_code, reason = "only this feature makes runs repeatable")
    )]
    pub(super) fingerprint: u64,
    pub(super) sent: usize,
    pub(super) delivered: usize,
    pub(super) faults: u64,
}

/// Number of clients, and duration of the faults.
pub(super) struct Workload {
    pub(super) publishers: u32,
    pub(super) consumers: u32,
    /// Only this number of queues has consumers.
    pub(super) consumed_queues: usize,
    pub(super) get_clients: u32,
    pub(super) faults_until_us: u64,
    /// All queues have message groups, tenants and producer sequences.
    pub(super) is_keyed: bool,
}

impl Workload {
    pub(super) fn new(random: &mut Random) -> Self {
        Self {
            publishers: random.between(1, 4) as u32,
            consumers: random.between(1, 3) as u32,
            consumed_queues: usize::MAX,
            get_clients: random.below(3) as u32,
            faults_until_us: random.between(2_000_000, 25_000_000),
            is_keyed: false,
        }
    }
}

struct Run<P: Broker> {
    cluster: SimulatedCluster<P>,
    context: ClientContext,
    clients: Vec<Box<dyn Client<P>>>,
    publishers: usize,
    faults: Faults,
    faults_until_us: u64,
    end_us: u64,
    observation_count: usize,
    quiet_since_us: u64,
    final_counts: Option<FinalCountRequest>,
    /// Why the run made no progress before all nodes were restarted.
    stuck: Option<String>,
    random: Random,
}

/// A request for the message counts of all queues at the end of the run.
struct FinalCountRequest {
    connection: Connection,
    answers: Vec<(QueueId, oneshot::Receiver<QueueResponse>)>,
}

pub(super) fn run<P: Broker>(
    mut cluster: SimulatedCluster<P>,
    workload: &Workload,
    queues: Vec<QueueId>,
    dead_letter_targets: BTreeMap<QueueId, QueueId>,
    on_step: &mut dyn FnMut(&mut SimulatedCluster<P>, &mut ClientContext, Step),
) -> (SimulatedCluster<P>, Outcome) {
    let random = cluster.random.fork();
    let mut context = ClientContext::new(queues.clone());
    context.history.dead_letter_targets = dead_letter_targets;
    context.history.is_keyed = workload.is_keyed;
    context.history.has_skewed_clocks = !P::has_synchronized_clocks(&cluster.setup);
    let mut clients: Vec<Box<dyn Client<P>>> = Vec::new();
    for number in 1..=workload.publishers {
        clients.push(Box::new(Publisher::new(number, cluster.random.fork())));
    }
    for queue in queues.iter().take(workload.consumed_queues) {
        for _ in 0..workload.consumers {
            clients.push(Box::new(Consumer::new(*queue, cluster.random.fork())));
        }
    }
    for _ in 0..workload.get_clients {
        clients.push(Box::new(GetClient::new(cluster.random.fork())));
    }
    for at in 0..clients.len() {
        let after_us = cluster.random.below(1_000_000);
        cluster.schedule(after_us, FIRST_CLIENT + at as u64);
    }
    cluster.schedule(1_000_000, INJECT_FAULT);
    cluster.schedule(CHECK_INTERVAL_US, CHECK_PROGRESS);
    let mut run = Run {
        faults: Faults::new(cluster.random.fork()),
        context,
        publishers: workload.publishers as usize,
        faults_until_us: workload.faults_until_us,
        end_us: workload.faults_until_us + RECOVERY_MAX_US,
        observation_count: 0,
        quiet_since_us: 0,
        final_counts: None,
        stuck: None,
        clients,
        cluster,
        random,
    };
    run.run(on_step);
    let outcome = run.outcome();
    (run.cluster, outcome)
}

impl<P: Broker> Run<P> {
    fn run(&mut self, on_step: &mut dyn FnMut(&mut SimulatedCluster<P>, &mut ClientContext, Step)) {
        while let Some(step) = self.cluster.step() {
            on_step(&mut self.cluster, &mut self.context, step);
            if self.cluster.failure.is_some() {
                return;
            }
            match step {
                Step::External(INJECT_FAULT) if self.cluster.now_us < self.faults_until_us => {
                    let after_us = self.faults.inject(&mut self.cluster);
                    self.cluster.schedule(after_us, INJECT_FAULT);
                }
                Step::External(INJECT_FAULT) => heal(&mut self.cluster),
                Step::External(CHECK_PROGRESS) => {
                    if self.is_finished() {
                        return;
                    }
                    self.cluster.schedule(CHECK_INTERVAL_US, CHECK_PROGRESS);
                }
                Step::External(client) => {
                    let at = (client - FIRST_CLIENT) as usize;
                    let after_us = self.clients[at].act(&mut self.cluster, &mut self.context);
                    self.cluster.schedule(after_us, client);
                }
                Step::Round(_) | Step::Other => {}
            }
        }
    }

    fn is_finished(&mut self) -> bool {
        let now_us = self.cluster.now_us;
        if now_us > self.end_us {
            return self.is_stuck();
        }
        let are_published = self.clients[..self.publishers].iter().all(|client| client.is_done());
        if now_us < self.faults_until_us || !are_published {
            return false;
        }
        self.context.is_draining = true;
        let observation_count = self.context.history.observations.len();
        if observation_count != self.observation_count || !self.clients.iter().all(|client| client.is_done())
        {
            (self.observation_count, self.quiet_since_us) = (observation_count, now_us);
        }
        now_us > self.quiet_since_us + QUIET_US && self.has_final_counts()
    }

    /// Handles a timeout. The first time it restarts all nodes, which shows whether messages are lost or only
    /// stuck. Returns true if that did not help.
    fn is_stuck(&mut self) -> bool {
        let pending: Vec<_> = self.clients.iter().filter_map(|client| client.pending_work()).collect();
        let problem =
            format!("no progress in the {} s after the last fault: {pending:?}", RECOVERY_MAX_US / 1_000_000);
        if self.stuck.is_some() {
            self.cluster.failure = Some(problem);
            return true;
        }
        self.cluster.trace(|| problem.clone());
        self.stuck = Some(problem);
        self.end_us = self.cluster.now_us + RECOVERY_MAX_US;
        let nodes: Vec<_> = self.cluster.nodes.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.cluster.crash(node, false));
        false
    }

    fn has_final_counts(&mut self) -> bool {
        let is_lost = |final_counts: &FinalCountRequest| {
            final_counts.connection.state(&self.cluster) == ConnectionState::Lost
        };
        if self.final_counts.as_ref().is_none_or(is_lost) {
            self.request_counts();
            return false;
        }
        let Some(final_counts) = &mut self.final_counts else { return false };
        let (mut open, mut is_closed) = (Vec::new(), false);
        for (queue, mut answer) in final_counts.answers.drain(..) {
            match answer.try_recv() {
                Ok(QueueResponse::Counts(Some(counts))) => {
                    let observation = Observation::FinalCounts {
                        queue,
                        ready: counts.ready + counts.delayed,
                        unacked: counts.unacked,
                    };
                    self.context.history.record(self.cluster.now_us, observation);
                }
                Ok(QueueResponse::Counts(None)) => {
                    self.cluster.failure = Some(format!("queue {} does not exist", queue.0));
                }
                Err(oneshot::error::TryRecvError::Empty) => open.push((queue, answer)),
                Ok(_) | Err(oneshot::error::TryRecvError::Closed) => is_closed = true,
            }
        }
        final_counts.answers = open;
        if is_closed {
            // The connection was lost: request the counts again.
            self.final_counts = None;
            return false;
        }
        self.final_counts.as_ref().is_some_and(|final_counts| final_counts.answers.is_empty())
    }

    fn request_counts(&mut self) {
        let Some(connection) = self.context.connect(&mut self.cluster, &mut self.random) else { return };
        let mut answers = Vec::new();
        for queue in self.context.queues.clone() {
            let (reply, answer) = oneshot::channel();
            connection.send(
                &mut self.cluster,
                queue,
                ShardInput::Request(queue, QueueRequest::Counts, ReplyTo::Requester(reply)),
            );
            answers.push((queue, answer));
        }
        self.final_counts = Some(FinalCountRequest { connection, answers });
    }

    fn outcome(&self) -> Outcome {
        let mut problems: Vec<_> = self.stuck.iter().chain(&self.cluster.failure).cloned().collect();
        // After an early end, undelivered messages are not lost.
        let has_ended = self.cluster.failure.is_none();
        let check = if has_ended { check } else { check_so_far };
        problems.extend(check(&self.context.history));
        let observations = &self.context.history.observations;
        for (at_us, observation) in observations {
            self.cluster.trace(|| format!("{at_us} {observation:?}"));
        }
        Outcome {
            problems,
            fingerprint: self.context.history.fingerprint(),
            sent: observations
                .iter()
                .filter(|(_, observation)| matches!(observation, Observation::Sent { .. }))
                .count(),
            delivered: observations
                .iter()
                .filter(|(_, observation)| matches!(observation, Observation::Delivered { .. }))
                .count(),
            faults: self.faults.count,
        }
    }
}
