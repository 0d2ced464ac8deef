//! The transactions task makes each commit a single log record, so that a crash leaves all of it or nothing.
//!
//! 1. It asks the shards to reserve sequence numbers for the messages ([`ShardInput::Reserve`]). If a queue
//!    refuses its part, the commit fails: reserved numbers are released and settled deliveries are requeued.
//! 2. Messages, with their sequence numbers, and settlements go into one log record. Commits of several
//!    clients share a sync.
//! 3. When the record is synced, the shards apply the commit ([`ShardInput::Apply`]), then the client gets
//!    its reply. Requests that a client sends after the reply therefore see the whole commit. Queues with
//!    deduplication record IDs and drop duplicates only in this step, so their clients wait until this is
//!    logged as well.
//!
//! The task knows only the queues of this node that are not replicated. `commit.rs` divides a transaction among the nodes
//! and groups of a cluster.
//!
//! No message of a commit enters a queue or the cold store before the log contains the commit. A commit that
//! has begun completes even if its client disconnects.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_machine::sometimes;

use super::shard::{record, take_up_to};
use crate::broker::batch::Batch;
use crate::broker::ids::QueueId;
use crate::broker::maps::Map;
use crate::broker::queue::QueueCommand;
use crate::node::inputs::{
    CommitResponder, ReservationReply, ReservationRequest, ReservedBatch, ShardInput, TransactionInput,
};
use crate::node::queues::commit::{Commit, CommitRefusal, CommitSettlement};
use crate::node::queues::requests::{QueueResponse, ReplyTo};
use crate::node::shared::{Shared, TRANSACTIONS_SHARD};
use crate::storage::{Append, LogHandle, PAYLOAD_BYTES_MAX};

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
    /// Commits that wait for the log, by log index.
    unsynced: VecDeque<(u64, PendingCommit)>,
    /// Checkpoints that wait for the commits up to a log index.
    checkpoints: VecDeque<(u64, oneshot::Sender<u64>)>,
    appends: Vec<Append>,
}

struct PendingCommit {
    /// By shard.
    parts: BTreeMap<u16, ShardPart>,
    is_check: bool,
    /// Number of shards that have not answered.
    unanswered: usize,
    refusal: Option<CommitRefusal>,
    reply_to: ReplyTo,
}

/// A shard's part of a commit.
#[derive(Default)]
struct ShardPart {
    commit: Commit,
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
            TransactionInput::Commit(commit, reply_to) => self.begin(*commit, reply_to),
            TransactionInput::Reserved(number, shard, reply) => self.on_reserved(number, shard, reply),
            TransactionInput::LogSynced(index) => self.on_synced(index),
            TransactionInput::Checkpoint(reply) => self.checkpoints.push_back((self.index, reply)),
        }
        take_up_to(&mut self.checkpoints, self.applied).for_each(|reply| _ = reply.send(self.applied));
    }

    /// Asks the shards to check their parts and to reserve sequence numbers.
    fn begin(&mut self, commit: Commit, reply_to: ReplyTo) {
        self.last_number += 1;
        let (Commit { publishes, settlements, is_check }, layout) = (commit, self.shared.layout);
        let mut parts = BTreeMap::<u16, ShardPart>::new();
        for publish in publishes {
            parts.entry(layout.local_shard(publish.queue)).or_default().commit.publishes.push(publish);
        }
        for settled in settlements {
            parts.entry(layout.local_shard(settled.queue)).or_default().commit.settlements.push(settled);
        }
        for (shard, part) in &parts {
            let commit = Commit { is_check, ..part.commit.clone() };
            let request = ReservationRequest { transaction: self.last_number, shard: *shard, commit };
            self.shared.shards[usize::from(*shard)].push(ShardInput::Reserve(Box::new(request)));
        }
        let pending = PendingCommit { unanswered: parts.len(), parts, is_check, refusal: None, reply_to };
        if pending.unanswered == 0 {
            return self.decide(pending);
        }
        self.reserving.insert(self.last_number, pending);
    }

    fn on_reserved(&mut self, number: u64, shard: u16, reply: Result<ReservationReply, CommitRefusal>) {
        let Some(commit) = self.reserving.get_mut(&number) else { return };
        match reply {
            Ok(reserved) => commit.parts.entry(shard).or_default().reserved = reserved,
            Err(refusal) => commit.refusal = Some(refusal),
        }
        commit.unanswered -= 1;
        if commit.unanswered == 0
            && let Some(commit) = self.reserving.remove(&number)
        {
            self.decide(commit);
        }
    }

    /// Logs the durable changes of a commit for which all shards have answered, or refuses it.
    fn decide(&mut self, mut commit: PendingCommit) {
        // A queue may have stopped since its reservation. Its checkpoint (`broken.rs`) knows no reservations, so a restart
        // would ignore a later record with these numbers.
        let mut targets = commit.parts.values().flat_map(|part| &part.commit.publishes).map(|it| it.queue);
        let stopped = targets.find(|id| self.shared.admin.stopped.queue(*id).is_some());
        let refusal = commit.refusal.take().or_else(|| stopped.map(CommitRefusal::Stopped));
        if commit.is_check {
            commit.reply_to.respond(QueueResponse::Commit(refusal.map_or(Ok(()), Err)));
            return;
        }
        if let Some(refusal) = refusal {
            return self.refuse(commit, refusal);
        }
        let (publishes, settled) = durable_part(&commit);
        if publishes.is_empty() && settled.is_empty() {
            return self.apply(commit);
        }
        let (head, body) = record::transaction(&publishes, &settled);
        if head.len() + body.len() > PAYLOAD_BYTES_MAX {
            return self.refuse(commit, CommitRefusal::TooLarge(head.len() + body.len()));
        }
        self.index += 1;
        let (shard, index) = (TRANSACTIONS_SHARD, self.index);
        self.appends.push(Append { shard, index, kind: record::TRANSACTION, head, body });
        self.unsynced.push_back((index, commit));
    }

    /// The log is synced up to this index, so the commits up to it are final.
    fn on_synced(&mut self, index: u64) {
        while self.unsynced.front().is_some_and(|(log_index, _)| *log_index <= index)
            && let Some((index, commit)) = self.unsynced.pop_front()
        {
            sometimes!("a commit is synced but not applied");
            self.apply(commit);
            debug_assert!(index > self.applied, "commits are applied in the order of the log, and once");
            self.applied = index;
        }
    }

    /// Sends the commit to the shards. The client gets its reply when those that log message IDs have synced them.
    fn apply(&self, commit: PendingCommit) {
        let responder = Arc::new(CommitResponder(commit.reply_to));
        for (shard, ShardPart { mut commit, reserved }) in commit.parts {
            let bytes = commit.message_bytes();
            let early = commit.take_early_settlements(&reserved.deduplicating_targets);
            let fill = |ReservedBatch { queue, first, batch, .. }| {
                ShardInput::Command(queue, QueueCommand::FillReservation(first, batch))
            };
            let [early, late] = [early, commit.settlements]
                .map(|settlements| settlements.into_iter().filter_map(CommitSettlement::into_request));
            let inputs = early.chain(reserved.batches.into_iter().map(fill)).chain(late).collect();
            let responder = (!reserved.deduplicating_targets.is_empty()).then(|| Arc::clone(&responder));
            self.shared.shards[usize::from(shard)].push_counted(ShardInput::Apply(inputs, responder), bytes);
        }
    }

    /// Releases the reserved numbers, and requeues the deliveries that the commit would have settled.
    fn refuse(&self, commit: PendingCommit, refusal: CommitRefusal) {
        for (shard, part) in commit.parts {
            let release = |reserved: &ReservedBatch| {
                ShardInput::Command(reserved.queue, QueueCommand::ReleaseReservation(reserved.first))
            };
            let inputs = part.reserved.batches.iter().map(release).chain(part.commit.requeues()).collect();
            self.shared.shards[usize::from(shard)].push(ShardInput::Apply(inputs, None));
        }
        commit.reply_to.respond(QueueResponse::Commit(Err(refusal)));
    }
}

type DurablePart<'a> = (Vec<(QueueId, u64, &'a Batch)>, Vec<(QueueId, &'a [(u64, u64)])>);

/// Returns the messages and settlements that must survive a restart.
fn durable_part(commit: &PendingCommit) -> DurablePart<'_> {
    let (mut publishes, mut settled) = (Vec::new(), Vec::new());
    for ShardPart { commit, reserved } in commit.parts.values() {
        let logged = reserved.batches.iter().filter(|reserved| reserved.is_logged);
        publishes.extend(logged.map(|reserved| (reserved.queue, reserved.first, &reserved.batch)));
        let logged =
            commit.settlements.iter().zip(&reserved.logged_settlements).filter(|(_, is_final)| **is_final);
        settled.extend(logged.map(|(settlement, _)| (settlement.queue, settlement.ranges.as_slice())));
    }
    (publishes, settled)
}
