//! The transactions task makes each commit a single log record, so that a crash leaves all of it or nothing.
//!
//! 1. It asks the shards to let their queues decide ([`ShardInput::Reserve`]). Each returns the changes that it will
//!    make. If a queue refuses its part, the others abort theirs, and the settled deliveries are requeued. If a queue
//!    has just been deleted, they abort too, and the commit begins again without it (`Commit::forward_deleted`).
//! 2. All changes go into one log record. Commits of several clients share a sync.
//! 3. When the record is synced, the shards apply the changes ([`ShardInput::FinishCommit`]), and the client gets its
//!    reply. Requests that it sends afterwards queue up behind that input, and so see the whole commit.
//!
//! No message of a commit enters a queue or the cold store before the log contains the commit. Otherwise a consumer could
//! get the result of a job that a crash then brings back. A commit that has begun completes even if its client
//! disconnects.
//!
//! The task knows only the queues of this node that are not replicated. `commit.rs` divides a transaction among the nodes
//! and groups of a cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::maps::Map;
use warren_broker::queue::record::LogRecord;
use warren_broker::queue::{QueueCommand, Reserved, record};
use warren_platform::sometimes;
use warren_storage::{Append, LogHandle, PAYLOAD_BYTES_MAX};

use super::shard::take_up_to;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::inputs::{ReservationRequest, ShardInput, TransactionInput};
use crate::base::requests::{QueueResponse, ReplyTo};
use crate::base::shared::{Shared, TRANSACTIONS_SHARD};

/// State of the transactions task.
pub struct Transactions {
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
    /// The parts that queues have accepted, by shard.
    reserved: BTreeMap<u16, Vec<(QueueId, Reserved)>>,
    /// Number of shards that have not answered.
    unanswered: usize,
    refusal: Option<CommitRefusal>,
    /// The commit itself, to return its deliveries after a refusal or to begin again.
    request: Commit,
    reply_to: ReplyTo,
}

impl Transactions {
    /// `index` is the last index in the log.
    pub fn new(shared: Arc<Shared>, log: LogHandle, index: u64) -> Self {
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
    pub async fn run(mut self) {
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

    /// Asks the shards to decide their parts.
    fn begin(&mut self, commit: Commit, reply_to: ReplyTo) {
        self.last_number += 1;
        let (mut forwards, token, is_check) = (commit.forwards.clone(), commit.token, commit.is_check);
        let mut by_shard = BTreeMap::new();
        for (id, part) in commit.parts.iter().cloned() {
            // The first queue keeps the messages for other participants.
            let new =
                || Commit { forwards: std::mem::take(&mut forwards), token, is_check, ..Commit::default() };
            by_shard
                .entry(self.shared.queues.layout().local_shard(id))
                .or_insert_with(new)
                .parts
                .push((id, part));
        }
        let pending = PendingCommit {
            reserved: BTreeMap::new(),
            unanswered: by_shard.len(),
            refusal: None,
            request: commit,
            reply_to,
        };
        for (shard, commit) in by_shard {
            let bytes = commit.message_bytes();
            let request = ReservationRequest { transaction: self.last_number, shard, commit };
            self.shared.queues.all()[usize::from(shard)]
                .push_counted(ShardInput::Reserve(Box::new(request)), bytes);
        }
        if pending.unanswered == 0 {
            return self.decide(pending);
        }
        self.reserving.insert(self.last_number, pending);
    }

    fn on_reserved(
        &mut self,
        number: u64,
        shard: u16,
        reply: Result<Vec<(QueueId, Reserved)>, CommitRefusal>,
    ) {
        let Some(commit) = self.reserving.get_mut(&number) else {
            return debug_unreachable!("a commit waits until all its shards have answered");
        };
        match reply {
            Ok(reserved) => drop(commit.reserved.insert(shard, reserved)),
            Err(refusal) => commit.refusal = Some(refusal),
        }
        commit.unanswered -= 1;
        if commit.unanswered == 0
            && let Some(commit) = self.reserving.remove(&number)
        {
            self.decide(commit);
        }
    }

    /// Logs the changes of a commit for which all shards have answered, or refuses it.
    fn decide(&mut self, mut commit: PendingCommit) {
        if let Some(CommitRefusal::Deleted(id)) = commit.refusal {
            commit.refusal = commit.request.forward_deleted(&self.shared.topology(), id).err();
            if commit.refusal.is_none() {
                self.end_reservations(commit.reserved, QueueCommand::Abort);
                return self.begin(commit.request, commit.reply_to);
            }
        }
        // A queue may have stopped since its reservation. Its checkpoint (`broken.rs`) knows no reservations, so a restart
        // would ignore a later record with these numbers.
        let mut queues = commit.reserved.values().flatten().map(|(id, _)| *id);
        let stopped = queues.find(|id| self.shared.stopped_parts.queue(*id).is_some());
        if let Some(refusal) = commit.refusal.take().or_else(|| stopped.map(CommitRefusal::Stopped)) {
            return self.finish(commit, Err(refusal));
        }
        let parts = commit.reserved.values_mut().flatten();
        let changes: Vec<_> =
            parts.filter_map(|(id, reserved)| Some((*id, reserved.changes.take()?))).collect();
        if changes.is_empty() {
            return self.finish(commit, Ok(()));
        }
        let LogRecord { kind, head, body } = record::encode(&changes);
        if head.len() + body.len() > PAYLOAD_BYTES_MAX {
            return self.finish(commit, Err(CommitRefusal::TooLarge(head.len() + body.len())));
        }
        self.index += 1;
        self.appends.push(Append { shard: TRANSACTIONS_SHARD, index: self.index, kind, head, body });
        self.unsynced.push_back((self.index, commit));
    }

    /// The log is synced up to this index, so the commits up to it are final.
    fn on_synced(&mut self, index: u64) {
        while self.unsynced.front().is_some_and(|(log_index, _)| *log_index <= index)
            && let Some((index, commit)) = self.unsynced.pop_front()
        {
            sometimes!("a commit is synced but not applied");
            self.finish(commit, Ok(()));
            debug_assert!(index > self.applied, "commits are applied in the order of the log, and once");
            self.applied = index;
        }
    }

    /// Lets the shards apply or abort their parts, and answers the client.
    fn finish(&self, commit: PendingCommit, result: Result<(), CommitRefusal>) {
        let command = if result.is_ok() { QueueCommand::Commit } else { QueueCommand::Abort };
        self.end_reservations(commit.reserved, command);
        if result.is_err() && !commit.request.is_check {
            for request in commit.request.requeues() {
                if let ShardInput::Request(id, ..) = &request {
                    self.shared.queues.all()[usize::from(self.shared.queues.layout().local_shard(*id))]
                        .push(request);
                }
            }
        }
        commit.reply_to.respond(QueueResponse::Commit(result));
    }

    fn end_reservations(
        &self,
        by_shard: BTreeMap<u16, Vec<(QueueId, Reserved)>>,
        command: fn(u64) -> QueueCommand,
    ) {
        for (shard, reserved) in by_shard.into_iter().filter(|(_, reserved)| !reserved.is_empty()) {
            let commands =
                reserved.into_iter().map(|(id, reserved)| (id, command(reserved.number))).collect();
            self.shared.queues.all()[usize::from(shard)].push(ShardInput::FinishCommit(commands));
        }
    }
}
