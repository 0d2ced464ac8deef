//! The transactions task makes each commit a single log record, so that a crash leaves all of it or nothing.
//!
//! 1. It asks the shards to reserve sequence numbers for the messages ([`ShardInput::Reserve`]). If a queue
//!    is full, the commit fails: reserved numbers are released and settled deliveries are requeued.
//! 2. Messages, with their sequence numbers, and settlements go into one log record. Commits of several
//!    clients share a sync.
//! 3. When the record is synced, the shards apply the commit ([`ShardInput::Apply`]), then the client gets
//!    its reply. Requests that a client sends after the reply therefore see the whole commit. Queues with
//!    deduplication record IDs and drop duplicates only in this step, so their clients wait until this is
//!    logged as well.
//!
//! Queues in Raft groups or on other nodes are not part of the record. They receive their part through the queue
//! client, and the client's reply waits for them. Each group or node executes its part completely or not at all,
//! but a failure can leave some parts without the others. So a commit that also settles deliveries first sends
//! the parts that only publish, after step 1, and continues when they are stored. Otherwise, an acknowledged
//! message could be lost together with the one that replaces it.
//!
//! No message of a commit enters a queue or the cold store before the log contains the commit. A commit that
//! has begun completes even if its client disconnects.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_machine::sometimes;

use super::shard::{record, take_up_to};
use crate::broker::batch::Batch;
use crate::broker::channel::transaction::QueuePublishes;
use crate::broker::channel::unacked::{SettledDeliveries, Settlement};
use crate::broker::ids::QueueId;
use crate::broker::maps::Map;
use crate::broker::queue::QueueCommand;
use crate::node::inputs::{
    Commit, CommitReceiver, CommitResponder, ReservationReply, ReservationRequest, ShardInput,
    TransactionInput,
};
use crate::node::queues::requests::ReplyTo;
use crate::node::resources::disk_budget;
use crate::node::shared::{Shared, TRANSACTIONS_SHARD};
use crate::protocol::error::{AmqpError, precondition_failed};
use crate::storage::{Append, LogHandle, PAYLOAD_BYTES_MAX};

type CommitReply = oneshot::Sender<Result<(), AmqpError>>;

/// State of the transactions task.
pub(crate) struct Transactions {
    shared: Arc<Shared>,
    log: LogHandle,
    /// The last log index that was assigned.
    index: u64,
    /// The shards have received all commits up to this log index.
    applied: u64,
    /// Number of the last commit.
    last_number: u64,
    /// Commits that wait for reservations, by number.
    reserving: Map<u64, PendingCommit>,
    /// Commits that wait until other nodes have stored their publishes, by number.
    publishing: Map<u64, PendingCommit>,
    /// Commits that wait for the log, by log index.
    unsynced: VecDeque<(u64, Vec<ShardPart>, CommitReply)>,
    /// Checkpoints that wait for the commits up to a log index.
    checkpoints: VecDeque<(u64, oneshot::Sender<u64>)>,
    appends: Vec<Append>,
}

struct PendingCommit {
    parts: Vec<ShardPart>,
    /// Number of shards that have not answered.
    unanswered: usize,
    error: Option<AmqpError>,
    reply: CommitReply,
}

/// A shard's part of a commit.
#[derive(Default)]
struct ShardPart {
    shard: usize,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
    /// The shard's answer.
    reserved: ReservationReply,
}

impl Transactions {
    /// `index` is the last index in the log.
    pub(crate) fn new(shared: Arc<Shared>, log: LogHandle, index: u64) -> Self {
        Self {
            shared,
            log,
            index,
            applied: index,
            last_number: 0,
            reserving: Map::default(),
            publishing: Map::default(),
            unsynced: VecDeque::new(),
            checkpoints: VecDeque::new(),
            appends: Vec::new(),
        }
    }

    /// Runs until the runtime stops.
    pub(crate) async fn run(mut self) {
        let mailbox = Arc::clone(&self.shared.transactions);
        let mut inputs = Vec::new();
        loop {
            mailbox.wait_until_filled().await;
            mailbox.take(&mut inputs);
            for input in inputs.drain(..) {
                self.handle(input);
            }
            self.log.append(std::mem::take(&mut self.appends));
            tokio::task::consume_budget().await;
        }
    }

    fn handle(&mut self, input: TransactionInput) {
        match input {
            TransactionInput::Commit(commit, reply) => self.begin(*commit, reply),
            TransactionInput::Reserved(number, position, reply) => self.on_reserved(number, position, reply),
            TransactionInput::Published(number, result) => {
                if let Some(PendingCommit { parts, reply, .. }) = self.publishing.remove(&number) {
                    match result {
                        Ok(()) => self.log_commit(parts, reply),
                        Err(error) => self.reject(parts, error, reply),
                    }
                }
            }
            TransactionInput::LogSynced(index) => self.on_synced(index),
            TransactionInput::Checkpoint(reply) => self.checkpoints.push_back((self.index, reply)),
        }
        take_up_to(&mut self.checkpoints, self.applied).for_each(|reply| _ = reply.send(self.applied));
    }

    /// Asks the shards to reserve sequence numbers.
    fn begin(&mut self, commit: Commit, reply: CommitReply) {
        self.last_number += 1;
        let copied =
            |it: &QueuePublishes| disk_budget::batch_bytes(&self.shared, it.target, &it.batch.records);
        let copied_bytes = commit.publishes.iter().map(copied).sum();
        let parts = split_by_shard(commit);
        if let Err(error) =
            self.shared.resources.disk_budget.check(copied_bytes, || "the transaction".to_owned())
        {
            return self.reject(parts, error, reply);
        }
        disk_budget::spend(&self.shared, copied_bytes);
        let is_local = |part: &ShardPart| part.shard < self.shared.local_shards().len();
        let unanswered = parts.iter().filter(|part| is_local(part)).count();
        for (position, part) in parts.iter().enumerate().filter(|(_, part)| is_local(part)) {
            let publishes = part
                .publishes
                .iter()
                .map(|publishes| (publishes.target.id, publishes.batch.clone(), publishes.body_bytes));
            let request = ReservationRequest {
                transaction: self.last_number,
                part: position,
                publishes: publishes.collect(),
                settlements: part
                    .settled
                    .iter()
                    .map(|settled| (settled.source.target.id, settled.settlement))
                    .collect(),
            };
            self.shared.shards[part.shard].push(ShardInput::Reserve(Box::new(request)));
        }
        let pending = PendingCommit { parts, unanswered, error: None, reply };
        if unanswered == 0 {
            return self.decide(self.last_number, pending);
        }
        self.reserving.insert(self.last_number, pending);
    }

    fn on_reserved(&mut self, number: u64, position: usize, reply: Result<ReservationReply, AmqpError>) {
        let Some(commit) = self.reserving.get_mut(&number) else { return };
        match reply {
            Ok(reserved) => {
                if let Some(part) = commit.parts.get_mut(position) {
                    part.reserved = reserved;
                }
            }
            Err(error) => commit.error = Some(error),
        }
        commit.unanswered -= 1;
        if commit.unanswered == 0
            && let Some(commit) = self.reserving.remove(&number)
        {
            self.decide(number, commit);
        }
    }

    /// All shards have answered.
    fn decide(&mut self, number: u64, mut commit: PendingCommit) {
        if let Some(error) = commit.error {
            return self.reject(commit.parts, error, commit.reply);
        }
        let first = self.take_first_parts(&mut commit.parts);
        if first.is_empty() {
            return self.log_commit(commit.parts, commit.reply);
        }
        self.publishing.insert(number, commit);
        let task = CommitReceiver::Task(Arc::clone(&self.shared.transactions), number);
        let responder = Arc::new(CommitResponder::new(task));
        first.into_iter().for_each(|part| self.apply_part(part, &responder));
    }

    /// Removes the parts for other nodes that must be stored before anything is settled.
    fn take_first_parts(&self, parts: &mut Vec<ShardPart>) -> Vec<ShardPart> {
        if parts.iter().all(|part| part.settled.is_empty()) {
            return Vec::new();
        }
        let local_shards = self.shared.local_shards().len();
        parts.extract_if(.., |part| part.shard >= local_shards && part.settled.is_empty()).collect()
    }

    /// Logs the durable changes of this node's queues.
    fn log_commit(&mut self, parts: Vec<ShardPart>, reply: CommitReply) {
        // A queue may have stopped since its reservation. Its checkpoint (`broken.rs`) knows no reservations, so a restart
        // would ignore a later record with these numbers.
        let mut targets = parts.iter().flat_map(|part| &part.publishes).map(|publishes| publishes.target);
        let is_local = |shard: u16| usize::from(shard) < self.shared.local_shards().len();
        if targets
            .any(|target| is_local(target.shard) && self.shared.admin.stopped.queue(target.id).is_some())
        {
            return self.reject(parts, precondition_failed("cannot commit: a queue has stopped"), reply);
        }
        let (publishes, settled) = durable_part(&parts);
        if publishes.is_empty() && settled.is_empty() {
            return self.apply(parts, reply);
        }
        let (head, body) = record::transaction(&publishes, &settled);
        if head.len() + body.len() > PAYLOAD_BYTES_MAX {
            let text = format!("a transaction of {} bytes is too large", head.len() + body.len());
            let error = precondition_failed(text);
            return self.reject(parts, error, reply);
        }
        self.index += 1;
        let (shard, index) = (TRANSACTIONS_SHARD, self.index);
        self.appends.push(Append { shard, index, kind: record::TRANSACTION, head, body });
        self.unsynced.push_back((index, parts, reply));
    }

    /// The log is synced up to this index, so the commits up to it are final.
    fn on_synced(&mut self, index: u64) {
        while self.unsynced.front().is_some_and(|(log_index, ..)| *log_index <= index)
            && let Some((index, parts, reply)) = self.unsynced.pop_front()
        {
            sometimes!("a commit is synced but not applied");
            self.apply(parts, reply);
            debug_assert!(index > self.applied, "commits are applied in the order of the log, and once");
            self.applied = index;
        }
    }

    /// Sends the commit to the shards. The client gets its reply when all parts
    /// are done.
    fn apply(&self, parts: Vec<ShardPart>, reply: CommitReply) {
        let responder = Arc::new(CommitResponder::new(CommitReceiver::Client(reply)));
        parts.into_iter().for_each(|part| self.apply_part(part, &responder));
    }

    /// Sends a part to its shard. For a queue that another task or node leads, the leader assigns the sequence numbers.
    fn apply_part(&self, part: ShardPart, responder: &Arc<CommitResponder>) {
        let is_local = part.shard < self.shared.local_shards().len();
        let bytes = part.publishes.iter().map(|publishes| publishes.batch.records.len()).sum();
        // A consumer retries a message by acknowledging it and publishing it again. If the queue still had the original
        // when it checks the copy, it would drop the copy as a duplicate and then remove the original.
        let frees_ids = |settled: &SettledDeliveries| {
            let is_checked = |publishes: &QueuePublishes| {
                publishes.target.drops_duplicates && publishes.target.id == settled.source.target.id
            };
            matches!(settled.settlement, Settlement::Ack | Settlement::Reject)
                && part.publishes.iter().any(is_checked)
        };
        let (early, late): (Vec<_>, Vec<_>) = part.settled.into_iter().partition(frees_ids);
        let enqueues: Vec<_> = if is_local {
            let ids = part.publishes.iter().map(|publishes| publishes.target.id);
            let enqueue = ids.zip(part.reserved.publishes).flat_map(|(id, batches)| {
                batches.into_iter().map(move |(first, batch)| {
                    ShardInput::Command(id, QueueCommand::FillReservation(first, batch))
                })
            });
            enqueue.collect()
        } else {
            let enqueue = |publishes: QueuePublishes| {
                ShardInput::publish(publishes.target.id, publishes.batch, ReplyTo::None)
            };
            part.publishes.into_iter().map(enqueue).collect()
        };
        let (early, late) =
            (early.into_iter().map(ShardInput::settle), late.into_iter().map(ShardInput::settle));
        let inputs = early.chain(enqueues).chain(late).collect();
        let responder = (!is_local || part.reserved.logs_dedup_ids).then(|| Arc::clone(responder));
        self.shared.shards[part.shard].push_counted(ShardInput::Apply(inputs, responder), bytes);
    }

    /// Rejects the commit, which closes the channel. Requeues the deliveries that it would have settled.
    fn reject(&self, parts: Vec<ShardPart>, error: AmqpError, reply: CommitReply) {
        for part in parts {
            let ids = part.publishes.iter().map(|publishes| publishes.target.id);
            let released = ids.zip(&part.reserved.publishes).flat_map(|(id, batches)| {
                batches
                    .iter()
                    .map(move |(first, _)| ShardInput::Command(id, QueueCommand::ReleaseReservation(*first)))
            });
            let mut inputs: Vec<_> = released.collect();
            let requeue = |settled| SettledDeliveries { settlement: Settlement::Fail, ..settled };
            inputs.extend(part.settled.into_iter().map(requeue).map(ShardInput::settle));
            self.shared.shards[part.shard].push(ShardInput::Apply(inputs, None));
        }
        // The client may be gone.
        let _ = reply.send(Err(error));
    }
}

/// Splits a commit by shard and keeps the order.
fn split_by_shard(commit: Commit) -> Vec<ShardPart> {
    let mut parts: Vec<ShardPart> = Vec::new();
    for publishes in commit.publishes {
        part_for_shard(&mut parts, publishes.target.shard).publishes.push(publishes);
    }
    for settled in commit.settled {
        part_for_shard(&mut parts, settled.source.target.shard).settled.push(settled);
    }
    parts
}

fn part_for_shard(parts: &mut Vec<ShardPart>, shard: u16) -> &mut ShardPart {
    let shard = usize::from(shard);
    let at = parts.iter().position(|part| part.shard == shard).unwrap_or_else(|| {
        parts.push(ShardPart { shard, ..ShardPart::default() });
        parts.len() - 1
    });
    &mut parts[at]
}

type DurablePart<'a> = (Vec<(QueueId, u64, &'a Batch)>, Vec<(QueueId, &'a [(u64, u64)])>);

/// Returns the messages and settlements that must survive a restart.
fn durable_part(parts: &[ShardPart]) -> DurablePart<'_> {
    let (mut publishes, mut settled) = (Vec::new(), Vec::new());
    for part in parts {
        for (entry, batches) in part.publishes.iter().zip(&part.reserved.publishes) {
            let durable = batches.iter().filter(|(_, batch)| entry.target.durable && batch.persistent > 0);
            publishes.extend(durable.map(|(first, batch)| (entry.target.id, *first, batch)));
        }
        let logged =
            part.settled.iter().zip(&part.reserved.logged_settlements).filter(|(_, is_final)| **is_final);
        settled.extend(logged.map(|(entry, _)| (entry.source.target.id, entry.ranges.as_slice())));
    }
    (publishes, settled)
}
