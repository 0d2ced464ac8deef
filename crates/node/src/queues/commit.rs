//! How a `tx.commit` is atomic over the nodes and groups of a cluster.
//!
//! A *participant* is a Raft group, or a node with its queues that are not replicated. A participant executes its part of a
//! transaction as a whole, or refuses it and requeues the deliveries that it would have settled. Most transactions have
//! one participant, and need nothing more. With several, this is a two-phase commit, and one of their queues is the
//! *coordinator*:
//!
//! 1. The other participants check their parts, so that a full queue refuses the commit before it has any effect. Those
//!    with jobs also *prepare*: they give these to no other worker until they know the outcome.
//! 2. The coordinator's participant logs its own part together with the messages for all others. That is the decision.
//! 3. The coordinator's participant sends the outcome and the messages, and repeats that after each failure until their
//!    targets have them. The targets recognise a repetition. The client gets `commit-ok` when all have arrived.
//!
//! A worker acknowledges a job in one group, and publishes its result to another. The job's group decides, so the
//! acknowledgement and the result are in one Raft entry. If the worker's node sent each to its own participant and
//! failed in between, the job would be gone without a result, or be delivered again and get a second one.
//!
//! Messages for a deleted queue become undeliverable. Another queue of the transaction forwards them, so that they are
//! in the record of the decision. If there is none, the commit has no other effect, and the client's node keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use warren_broker::batch::{self, Batch};
use warren_broker::channel::transaction::QueuePublishes;
use warren_broker::channel::unacked::SettledDeliveries;
use warren_broker::debug_unreachable;
use warren_broker::ids::{Home, QueueId, TargetQueue};
use warren_broker::queue::{CommitPart, CommitSettlement, ForwardedPart, TransactionId};
use warren_broker::role::QueueRole;
use warren_broker::source::Source;
use warren_broker::undeliverable::ObjectName;
use warren_platform::sometimes;
use warren_protocol::error::{AmqpError, precondition_failed};

use super::transfer::TaskTransfers;
use crate::base::barrier::Held;
use crate::base::clock::Clock;
use crate::base::cluster::ClusterState;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::current_topology::CurrentTopology;
use crate::base::inputs::{ShardInput, TransactionInput};
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::base::resources::disk_budget;
use crate::base::retry_deadline::RETRY_DEADLINE_MS;
use crate::base::shared::Shared;
use crate::base::shutdown::shutdown_error;
use crate::base::ticket::MissingCopy;

/// Maximum duration of a commit while the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a client waits for the targets of a decided commit.
const TARGETS_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for which a client of a cluster waits for the queue of undeliverable messages, which needs a majority.
const UNDELIVERABLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a participant that was not reached is asked again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Participant {
    /// The index of the mailbox of a queue client; `None` for this node.
    remote: Option<u16>,
    /// Queues that were deleted since the publish count as another participant. Their messages are then forwarded, and
    /// become undeliverable. Otherwise the commit would acknowledge a job, and drop its result in silence.
    is_deleted: bool,
}

/// Commits a transaction. It is durable when this returns, and visible unless there is an [`Arrival`] to wait for.
///
/// # Errors
/// 406 if a queue refuses it, 404 if one has stopped or its node is down, 541 if it is unreachable otherwise, or the disks have no room in time. The
/// deliveries that it would have settled are requeued. If the coordinator's participant did not answer, the whole
/// transaction may have taken effect all the same. 320 if this node is stopping.
pub(crate) async fn commit(
    shared: &Shared,
    vhost: &str,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Result<Option<Arrival>, AmqpError> {
    shared.barrier.pass(Held::Commits).await;
    let copied = |it: &QueuePublishes| disk_budget::batch_bytes(&shared.queues, it.target, &it.batch.records);
    let copied_bytes = publishes.iter().map(copied).sum();
    let mut queues = by_queue(&shared.current_topology, &shared.queues, publishes, settled);
    let mut participants = Participants::of(&queues);
    let steps = async {
        let resources = &shared.resources;
        let has_room = resources.checked.until(|| resources.disk_budget.allows(copied_bytes));
        if tokio::time::timeout(Duration::from_millis(RETRY_DEADLINE_MS), has_room).await.is_err() {
            resources.disk_budget.check(copied_bytes, || "the transaction".to_owned())?;
        }
        resources.spend(copied_bytes);
        check_settled_once(&shared.current_topology, &queues)?;
        while let Some((participant, coordinator)) = choose_coordinator(&queues)? {
            let id = match participants.execute(shared, &queues, participant, coordinator).await? {
                Attempt::Committed(arrival) => return Ok(arrival),
                Attempt::Deleted(id) => id,
            };
            // Each attempt takes one queue out, so the loop ends.
            let deleted = queues.iter_mut().find(|it| it.participant == participant && it.target.id == id);
            deleted
                .ok_or_else(|| CommitRefusal::Deleted(id).into_error(&shared.topology()))?
                .participant
                .is_deleted = true;
            participants = Participants::of(&queues);
        }
        keep_messages(&shared.queues, shared.cluster.as_deref(), vhost, &queues).await.map(|()| None)
    };
    let timeout = async {
        shared.shutdown.begun().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    let result = tokio::select! {
        biased;
        result = steps => result,
        () = timeout => Err(shutdown_error()),
    };
    participants
        .0
        .iter()
        .for_each(|(participant, unsent)| participant.requeue(&shared.queues, unsent.requeues()));
    result
}

struct QueuePart {
    target: TargetQueue,
    /// Present if the part has messages.
    name: Option<ObjectName>,
    participant: Participant,
    part: CommitPart,
    is_stream: bool,
    /// The queue of retained messages, which is the coordinator for MQTT.
    is_retained: bool,
    /// The queue belongs to an MQTT session that ends with its connection, and so with its node.
    is_clean_session: bool,
}

impl QueuePart {
    /// Returns the settlements of messages that would otherwise be delivered again. An unnamed consumer of a stream has none.
    fn jobs(&self) -> impl Iterator<Item = &CommitSettlement> {
        self.part.settlements.iter().filter(|it| it.is_final() && (it.is_named || !self.is_stream))
    }

    fn has_jobs(&self) -> bool {
        self.jobs().next().is_some()
    }
}

/// The result of an attempt that no queue has refused.
enum Attempt {
    Committed(Option<Arrival>),
    /// This queue of the coordinator's participant is closed or deleted, although this node still knows it. Nothing has
    /// taken effect.
    Deleted(QueueId),
}

/// Keeps the messages of a transaction whose queues are all deleted.
async fn keep_messages(
    mailboxes: &QueueMailboxes,
    cluster: Option<&ClusterState>,
    vhost: &str,
    queues: &[QueuePart],
) -> Result<(), AmqpError> {
    let (vhost, mut transfers) = (Arc::<str>::from(vhost), TaskTransfers::new(Source::Move));
    for QueuePart { target, name, part, .. } in queues {
        // A part without a name only settles, and has no messages to keep.
        let Some(name) = name else { continue };
        for record in batch::split_records(part.batch.records.clone()) {
            transfers.add_missing(MissingCopy::of_commit(&vhost, target.id, name, record));
        }
    }
    let timeout = async {
        if cluster.is_none() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(UNDELIVERABLE_TIMEOUT).await;
    };
    if transfers.store(mailboxes, timeout, Duration::ZERO).await.contains(&false) {
        return Err(AmqpError::temporary(format!(
            "the queues of the transaction were deleted, and vhost '{vhost}' cannot keep its messages as \
             undeliverable now: start the nodes that are down, and republish the messages"
        )));
    }
    Ok(())
}

fn by_queue(
    current_topology: &CurrentTopology,
    queues: &QueueMailboxes,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Vec<QueuePart> {
    let mut parts = BTreeMap::<_, (_, _, CommitPart)>::new();
    for QueuePublishes { target, name, batch } in publishes {
        let name = (batch.count > 0).then_some(name);
        parts.insert(
            target.id,
            (target, name, CommitPart { batch, settlements: Vec::new(), prepares_for: None }),
        );
    }
    for SettledDeliveries { source, settlement: kind, ranges } in settled {
        let settlement =
            CommitSettlement { consumer: Some(source.consumer), kind, ranges, is_named: source.is_named };
        parts
            .entry(source.target.id)
            .or_insert_with(|| (source.target, None, CommitPart::default()))
            .2
            .settlements
            .push(settlement);
    }
    let topology = current_topology.snapshot();
    // The end of an MQTT session deletes its queues without asking them, so they must not keep messages for other queues.
    // That of a clean session on another node may end at any time, so it does not even decide about its own messages.
    let is_clean_session =
        |id| topology.queue_by_id(id).is_some_and(|it| it.exclusive.is_some() && it.mqtt_use().is_some());
    if let Some(first) = parts.values().next().map(|(target, ..)| target.shard)
        && parts.values().any(|(target, ..)| {
            target.shard != first || !queues.is_local(*target) && is_clean_session(target.id)
        })
        && let Some(session) =
            parts.keys().find_map(|id| topology.queue_by_id(*id).filter(|it| it.mqtt_use().is_some()))
        && let Some(retained) = topology.vhost_queue(&session.vhost, QueueRole::Retained)
    {
        parts.entry(retained.id).or_insert_with(|| (retained.target(), None, CommitPart::default()));
    }
    let locate = |(target, name, part): (TargetQueue, _, _)| {
        let entry = topology.queue_by_id(target.id);
        let remote = Some(target.shard).filter(|shard| *shard >= queues.layout().shards);
        let is_stream = entry.is_some_and(|entry| entry.settings.is_stream());
        QueuePart {
            target,
            name,
            participant: Participant { remote, is_deleted: entry.is_none() },
            part,
            is_stream,
            is_retained: entry.is_some_and(|entry| entry.role == QueueRole::Retained),
            is_clean_session: is_clean_session(target.id),
        }
    };
    parts.into_values().map(locate).collect()
}

/// Refuses a commit that settles two deliveries of one message.
///
/// When a link breaks, the queue takes its messages back, and may deliver them to the same consumer again. A worker that
/// collects several jobs in a transaction then has the same job twice, with two results. The queue would see only that
/// the consumer holds the message, and accept the commit.
fn check_settled_once(current_topology: &CurrentTopology, queues: &[QueuePart]) -> Result<(), AmqpError> {
    for queue in queues {
        // Each consumer of a stream gets every message, and a deleted queue may have been one.
        let may_be_stream = queue.is_stream || queue.participant.is_deleted;
        let reader = |settlement: &CommitSettlement| settlement.consumer.filter(|_| may_be_stream);
        let mut ranges: Vec<_> =
            queue.jobs().flat_map(|it| it.ranges.iter().map(move |range| (reader(it), *range))).collect();
        ranges.sort_unstable();
        let mut pairs = ranges.iter().zip(ranges.iter().skip(1));
        if pairs.any(|((one, (first, count)), (other, (next, _)))| one == other && next - first < *count) {
            return Err(CommitRefusal::Returned(queue.target.id).into_error(&current_topology.snapshot()));
        }
    }
    Ok(())
}

/// Returns the queue that keeps the messages for other participants, if there are any. Returns `None` if all queues are
/// deleted.
///
/// The choice follows these rules, in order:
///
/// 1. If the transaction both settles and publishes in a queue with deduplication, that queue's participant decides.
///    Otherwise the copy could arrive first, and be dropped as a duplicate of the original, which is acknowledged
///    afterwards.
/// 2. The queue is durable. Any other would lose the messages that it keeps in a crash.
/// 3. The queue has jobs, so that a transaction with jobs of one participant needs no first phase.
/// 4. The queue is that of retained messages. The marker of a publish with QoS 2 is then in the record of the decision.
fn choose_coordinator(queues: &[QueuePart]) -> Result<Option<(Participant, TargetQueue)>, AmqpError> {
    if queues.iter().all(|queue| queue.participant == queues[0].participant) {
        return Ok(queues
            .first()
            .filter(|queue| !queue.participant.is_deleted)
            .map(|queue| (queue.participant, queue.target)));
    }
    let replaces =
        |queue: &&QueuePart| queue.target.drops_duplicates && queue.part.batch.count > 0 && queue.has_jobs();
    let existing = || queues.iter().filter(|queue| !queue.participant.is_deleted);
    let required = existing().find(replaces).map(|queue| queue.participant);
    if existing().filter(replaces).any(|queue| Some(queue.participant) != required) {
        return Err(precondition_failed(
            "cannot commit: the transaction settles and publishes in several queues that drop duplicates, and these \
             are not stored together; use one transaction for each of them",
        ));
    }
    let best = existing().max_by_key(|queue| {
        (Some(queue.participant) == required, queue.target.durable, queue.has_jobs(), queue.is_retained)
    });
    Ok(best.map(|queue| (queue.participant, queue.target)))
}

/// The parts of a transaction that were not sent yet.
#[derive(Default)]
struct Participants(BTreeMap<Participant, Commit>);

impl Participants {
    fn of(queues: &[QueuePart]) -> Self {
        let mut participants = Self::default();
        for QueuePart { target, name, participant, part, .. } in queues {
            let commit = participants.0.entry(*participant).or_default();
            commit.parts.push((target.id, part.clone()));
            commit.names.extend(name.clone().map(|name| (target.id, name)));
        }
        participants
    }

    /// Takes the steps of the module's header. With one participant, that is only the decision.
    async fn execute(
        &mut self,
        shared: &Shared,
        queues: &[QueuePart],
        participant: Participant,
        coordinator: TargetQueue,
    ) -> Result<Attempt, AmqpError> {
        let others = || queues.iter().filter(|queue| queue.participant != participant);
        let with_jobs =
            others().filter(|it| it.has_jobs() && it.target.durable && !it.participant.is_deleted);
        let preparing: BTreeSet<_> = with_jobs.map(|queue| queue.participant).collect();
        let is_prepared =
            |it: &QueuePart| preparing.contains(&it.participant) && !it.part.settlements.is_empty();
        let forwards = others().filter(|it| it.name.is_some() || is_prepared(it)).map(|it| ForwardedPart {
            target: it.target.id,
            name: it.name.clone().unwrap_or_else(|| ObjectName::queue("")),
            is_prepared: is_prepared(it),
            batch: it.part.batch.clone(),
        });
        let forwards: Vec<_> = forwards.collect();
        let token = if forwards.is_empty() { 0 } else { shared.next_id() };
        let entry = (token != 0).then(|| shared.topology().queue_by_id(coordinator.id).cloned()).flatten();
        let durable_home = entry.filter(|it| it.survives_restart()).map(|it| it.home);
        // Without this request, the queues would keep their jobs until they ask the coordinator.
        let abort_prepared = || {
            for queue in others().filter(|it| is_prepared(it)) {
                shared
                    .queues
                    .send(queue.target, QueueRequest::ResolvePrepared { token, is_committed: false });
            }
        };
        let mut preparations = self.take_preparations(
            participant,
            &preparing,
            TransactionId { coordinator: coordinator.id, token },
        );
        // A subscriber whose node is lost must not fail the commit. Its messages are dropped when its queue has ended.
        let needed: BTreeSet<_> =
            queues.iter().filter(|it| !it.is_clean_session).map(|it| it.participant).collect();
        preparations.0.retain(|participant, _| participant.remote.is_none() || needed.contains(participant));
        if let Err(failure) = preparations.send(shared).await {
            abort_prepared();
            return Err(failure.into_error(&shared.clock, &shared.current_topology, &shared.queues).await);
        }
        if !preparing.is_empty() {
            sometimes!("jobs are prepared for a transaction that is not decided");
        }
        let mut decision = Commit { forwards, token, ..self.0.remove(&participant).unwrap_or_default() };
        decision.parts.sort_by_key(|(queue, _)| *queue != coordinator.id);
        match Self([(participant, decision)].into()).send(shared).await {
            Ok(()) => {}
            // The prepared participants know this coordinator, so no other queue can replace it.
            Err(Failure::Refused(CommitRefusal::Deleted(id))) if preparing.is_empty() => {
                return Ok(Attempt::Deleted(id));
            }
            Err(Failure::Refused(refusal)) => {
                abort_prepared();
                return Err(refusal.into_error(&shared.topology()));
            }
            Err(unanswered) => {
                return Err(unanswered
                    .into_error(&shared.clock, &shared.current_topology, &shared.queues)
                    .await);
            }
        }
        // Only settlements are left that were not prepared, such as requeues. The transaction has taken effect, so an error
        // would mislead the client.
        for rest in self.0.values_mut() {
            rest.parts.retain(|(_, part)| !part.settlements.is_empty());
            rest.parts.iter_mut().for_each(|(_, part)| part.batch = Batch::default());
        }
        let _ = std::mem::take(self).send(shared).await;
        Ok(Attempt::Committed((token != 0).then_some(Arrival { coordinator, durable_home, token })))
    }

    /// Returns the requests that precede the decision: a prepare, which is the last request to its participant, or else
    /// a check.
    fn take_preparations(
        &mut self,
        coordinator: Participant,
        preparing: &BTreeSet<Participant>,
        id: TransactionId,
    ) -> Self {
        let mut requests: BTreeMap<_, _> =
            preparing.iter().filter_map(|participant| self.0.remove_entry(participant)).collect();
        requests.values_mut().flat_map(|it| &mut it.parts).for_each(|(_, part)| part.prepares_for = Some(id));
        let checked =
            self.0.iter().filter(|(participant, _)| **participant != coordinator && !participant.is_deleted);
        requests
            .extend(checked.map(|(participant, it)| (*participant, Commit { is_check: true, ..it.clone() })));
        // If the coordinator's participant is down already, the commit must fail before its outcome is in doubt.
        // Otherwise the prepared jobs would stop healthy partitions until that participant is back.
        if !preparing.is_empty() {
            let parts = vec![(id.coordinator, CommitPart::default())];
            requests.insert(coordinator, Commit { parts, is_check: true, ..Commit::default() });
        }
        Self(requests)
    }

    /// Sends all parts at once, and waits for all of them. Returns the first failure.
    async fn send(self, shared: &Shared) -> Result<(), Failure> {
        let mut sent = Vec::new();
        for (participant, part) in self.0 {
            // After the decision, nothing is left for a participant that only gets messages.
            let Some(queue) = part.first_queue() else { continue };
            let (reply_to, response) = ReplyTo::requester();
            participant.send(shared, queue, Box::new(part), reply_to);
            sent.push((queue, response));
        }
        let mut result = Ok(());
        for (queue, response) in sent {
            result = result.and(match response.wait().await {
                QueueResponse::Commit(answer) => answer.map_err(Failure::Refused),
                _ => Err(Failure::Unanswered(queue)),
            });
        }
        result
    }
}

enum Failure {
    Refused(CommitRefusal),
    /// The participant of this queue may have executed its part, or may still do so.
    Unanswered(QueueId),
}

impl Failure {
    async fn into_error(
        self,
        clock: &Clock,
        current_topology: &CurrentTopology,
        queues: &QueueMailboxes,
    ) -> AmqpError {
        match self {
            Self::Refused(refusal) => refusal.into_error(&current_topology.snapshot()),
            Self::Unanswered(queue) => queues.unavailable_error_for(clock, queue).await,
        }
    }
}

/// The messages of a decided transaction, which the coordinator still sends to other participants.
pub(crate) struct Arrival {
    coordinator: TargetQueue,
    token: u64,
    /// The home of the coordinator, unless that can end with a connection or a process.
    durable_home: Option<Home>,
}

impl Arrival {
    /// Waits until the messages are in their targets. Returns false if that takes too long, or cannot be learned.
    pub(crate) async fn wait(
        self,
        current_topology: &CurrentTopology,
        queues: &QueueMailboxes,
        cluster: Option<&ClusterState>,
    ) -> bool {
        let arrival = async {
            while current_topology.snapshot().queue_by_id(self.coordinator.id).is_some() {
                match queues.request(self.coordinator, QueueRequest::AwaitCommit(self.token)).wait().await {
                    QueueResponse::Commit(Ok(())) => return true,
                    QueueResponse::Commit(Err(CommitRefusal::Stopped(_))) => return false,
                    _ => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
            // A queue agrees to its deletion only when the messages have arrived. One of a forgotten node is not asked.
            match (self.durable_home, cluster) {
                (Some(Home::Node(node)), Some(cluster)) => cluster.members().name(node).is_some(),
                (home, _) => home.is_some(),
            }
        };
        tokio::time::timeout(TARGETS_TIMEOUT, arrival).await == Ok(true)
    }
}

impl Participant {
    fn send(self, shared: &Shared, queue: QueueId, part: Box<Commit>, reply_to: ReplyTo) {
        let Some(mailbox) = self.remote else {
            return shared.transactions.push(TransactionInput::Commit(part, reply_to));
        };
        let bytes = part.message_bytes();
        let request = ShardInput::Request(queue, QueueRequest::Commit(part), reply_to);
        shared.queues.all()[usize::from(mailbox)].push_counted(request, bytes);
    }

    fn requeue(self, queues: &QueueMailboxes, requests: impl Iterator<Item = ShardInput>) {
        for request in requests {
            let ShardInput::Request(queue, ..) = &request else {
                debug_unreachable!("a requeue is a request to a queue");
                continue;
            };
            let mailbox = self.remote.unwrap_or_else(|| queues.layout().local_shard(*queue));
            queues.all()[usize::from(mailbox)].push(request);
        }
    }
}
