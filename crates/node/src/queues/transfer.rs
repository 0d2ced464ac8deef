//! The one way of a message from a queue to others. Dead letters, delayed and refused messages, moves, copies
//! and restores all use it.
//!
//! 1. The source finds the target queues.
//! 2. `TransferBatches` collects the messages for each target.
//! 3. A [`Ticket`] per message counts the targets that have responded, and then reports to the source.
//!    A target that refuses a dead letter returns it to the source's shard, which sends it to the queue for
//!    undeliverable messages. That queue takes the target's place on the ticket.
//!    Jobs and shovels do the same through `routed_transfers.rs`, unless no target at all has taken the message.
//! 4. Only then the source settles the message. A crash leaves it in the source, in the targets or in both.
//!
//! A new leader of the source repeats unfinished transfers and marks them as duplicates. The originals may still
//! arrive afterwards, when a partition or pause of the former leader ends. So they name their [`Leadership`], and the
//! target marks them too if it knows a later one.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use warren_broker::batch::{self, Batch, Message};
use warren_broker::ids::{QueueId, TargetQueue};
use warren_broker::maps::Map;
use warren_broker::source::Source;
use warren_storage::shared_buffers::{SHARED_BYTES_MIN, share};

use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::requests::{Leadership, QueueRequest, ReplyTo};
use crate::base::resources::disk_budget;
use crate::base::ticket::{MissingCopy, Origin, Ticket, TransferOutcome};

/// A batch is closed at this size.
pub const BATCH_BYTES: usize = 256 * 1024;

/// Messages that have not been sent yet, in their order for each target.
#[derive(Default)]
pub(crate) struct TransferBatches {
    batches: Vec<TransferBatch>,
    /// By target: position of its last batch. Only that one may take the next message.
    last: Map<QueueId, usize>,
    /// Capacity for the first batch, so that it is not copied while it grows: a little more than the last one needed.
    expected_bytes: usize,
}

pub(crate) struct TransferBatch {
    target: TargetQueue,
    source: Source,
    leadership: Option<Leadership>,
    content: Content,
    persistent: u32,
    tickets: Vec<Option<Arc<Ticket>>>,
}

enum Content {
    /// Records to which more can be added.
    Open(Vec<u8>),
    /// Records that exist already: one large message that all its targets share, or those of a transaction.
    Complete(Bytes),
}

impl TransferBatches {
    /// Adds a message for each target; the ticket must already count them. For `copies` see [`batch::copies`].
    pub(crate) fn add(
        &mut self,
        source: Source,
        targets: &[TargetQueue],
        message: &Message<'_>,
        copies: u32,
        ticket: Option<&Arc<Ticket>>,
    ) {
        self.add_with(source, targets, message, copies, || ticket.cloned());
    }

    /// Like [`Self::add`]. `next_ticket` returns the ticket of each target in turn.
    fn add_with(
        &mut self,
        source: Source,
        targets: &[TargetQueue],
        message: &Message<'_>,
        copies: u32,
        mut next_ticket: impl FnMut() -> Option<Arc<Ticket>>,
    ) {
        let encode = |records: &mut Vec<u8>| {
            let start = records.len();
            message.encode(records);
            batch::set_copies(&mut records[start..], copies);
        };
        let shared_record = (targets.len() > 1 && message.length() >= SHARED_BYTES_MIN).then(|| {
            let mut record = Vec::new();
            encode(&mut record);
            share(record.into(), targets.len())
        });
        for target in targets {
            let fits = |at: &usize| shared_record.is_none() && self.batches[*at].takes_more(source);
            let at = self.last.get(&target.id).copied().filter(fits).unwrap_or(self.batches.len());
            if at == self.batches.len() {
                let expected_bytes =
                    if source.is_commit() { 0 } else { std::mem::take(&mut self.expected_bytes) };
                let capacity = expected_bytes.max(message.length());
                let content = shared_record
                    .clone()
                    .map_or_else(|| Content::Open(Vec::with_capacity(capacity)), Content::Complete);
                self.push(TransferBatch::new(source, *target, content));
            }
            let batch = &mut self.batches[at];
            if let Content::Open(records) = &mut batch.content {
                encode(records);
            }
            batch.persistent += u32::from(message.persistent);
            batch.tickets.push(next_ticket());
        }
    }

    /// Adds messages that must reach their target as one batch; the ticket must already count each of them.
    pub(crate) fn add_batch(
        &mut self,
        source: Source,
        target: TargetQueue,
        batch: Batch,
        ticket: &Arc<Ticket>,
    ) {
        self.push(TransferBatch {
            persistent: batch.persistent,
            tickets: (0..batch.count).map(|_| Some(Arc::clone(ticket))).collect(),
            ..TransferBatch::new(source, target, Content::Complete(batch.records))
        });
    }

    fn push(&mut self, batch: TransferBatch) {
        self.last.insert(batch.target.id, self.batches.len());
        self.batches.push(batch);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(crate) fn take(&mut self) -> Vec<TransferBatch> {
        self.last.clear();
        if let Some(TransferBatch { content: Content::Open(records), .. }) = self.batches.first() {
            self.expected_bytes = records.len().min(BATCH_BYTES) / 8 * 9;
        }
        std::mem::take(&mut self.batches)
    }
}

impl TransferBatch {
    fn new(source: Source, target: TargetQueue, content: Content) -> Self {
        Self { target, source, leadership: None, content, persistent: 0, tickets: Vec::new() }
    }

    fn records(&self) -> &[u8] {
        match &self.content {
            Content::Open(records) => records,
            Content::Complete(records) => records,
        }
    }

    pub(crate) fn source(&self) -> Source {
        self.source
    }

    fn disk_bytes(&self, queues: &QueueMailboxes) -> u64 {
        match &self.content {
            Content::Complete(records) => disk_budget::batch_bytes(queues, self.target, records),
            Content::Open(_) => self.records().len() as u64,
        }
    }

    fn takes_more(&self, source: Source) -> bool {
        self.source == source
            && matches!(&self.content, Content::Open(records) if records.len() < BATCH_BYTES)
    }

    pub(crate) fn target(&self) -> TargetQueue {
        self.target
    }

    /// Returns the source and the size of each message that is still in a queue.
    pub(crate) fn source_queues(&self) -> impl Iterator<Item = (QueueId, usize)> {
        let messages = batch::messages(self.records());
        messages.zip(&self.tickets).filter_map(|(message, ticket)| match ticket.as_ref()?.origin() {
            Origin::Queue(queue, ..) => Some((queue, message.length())),
            _ => None,
        })
    }

    /// Names the leader that sends the batch.
    pub(crate) fn set_leadership(&mut self, leadership: Option<Leadership>) {
        self.leadership = leadership;
    }

    pub(crate) fn send(self, queues: &QueueMailboxes) {
        let count = u32::try_from(self.tickets.len()).unwrap_or(u32::MAX);
        let Self { source, leadership, persistent, .. } = self;
        let batch = match self.content {
            Content::Open(records) => Batch::new(records, count, persistent),
            Content::Complete(records) => Batch { records, count, persistent, ..Batch::default() },
        };
        let request = QueueRequest::Publish { batch, source, leadership };
        queues.send_messages(self.target, request, ReplyTo::Tickets(self.tickets));
    }
}

/// Transfers of a task that waits for them: add messages, then store them.
pub struct TaskTransfers {
    source: Source,
    batches: TransferBatches,
    missing: Vec<(Box<MissingCopy>, Arc<Ticket>)>,
    reports: Arc<Mailbox<ShardInput>>,
    outcomes: Vec<Option<TransferOutcome>>,
}

impl TaskTransfers {
    pub fn new(source: Source) -> Self {
        Self {
            source,
            batches: TransferBatches::default(),
            missing: Vec::new(),
            reports: Arc::new(Mailbox::new(usize::MAX)),
            outcomes: Vec::new(),
        }
    }

    /// Sets the source of the following messages. Another source begins a new batch.
    pub fn set_source(&mut self, source: Source) {
        self.source = source;
    }

    /// Returns the position that the next outcome will have.
    pub(crate) fn next_position(&self) -> usize {
        self.outcomes.len()
    }

    /// Adds a message. Each target has an outcome of its own.
    pub fn add(&mut self, targets: &[TargetQueue], message: &Message<'_>, copies: u32) {
        let Self { source, batches, reports, outcomes, .. } = self;
        batches.add_with(*source, targets, message, copies, || Some(new_ticket(reports, outcomes)));
    }

    /// Adds a message whose target is the queue for undeliverable messages.
    pub fn add_missing(&mut self, copy: MissingCopy) {
        self.missing.push((Box::new(copy), new_ticket(&self.reports, &mut self.outcomes)));
    }

    /// Like [`Self::outcomes`]. Returns for each target whether it has stored its message, so that the source may settle it.
    pub async fn store(
        self,
        queues: &QueueMailboxes,
        interrupted: impl Future<Output = ()>,
        grace_period: Duration,
    ) -> Vec<bool> {
        let outcomes = self.outcomes(queues, interrupted, grace_period).await;
        outcomes.into_iter().map(|outcome| outcome == TransferOutcome::Stored).collect()
    }

    /// Sends a few messages that free space, and so must not wait until there is some. Returns whether all of them were stored
    /// within `time_limit`.
    pub async fn store_at_once(mut self, queues: &QueueMailboxes, time_limit: Duration) -> bool {
        self.send_now(queues);
        let _ = timeout(time_limit, self.wait()).await;
        self.outcomes.iter().all(|outcome| *outcome == Some(TransferOutcome::Stored))
    }

    /// Sends the messages, and returns the outcomes in the order in which they were added. `interrupted` ends the wait for
    /// capacity at once, and the wait for responses after `grace_period`.
    pub async fn outcomes(
        mut self,
        queues: &QueueMailboxes,
        interrupted: impl Future<Output = ()>,
        grace_period: Duration,
    ) -> Vec<TransferOutcome> {
        let mut interrupted = pin!(interrupted);
        tokio::select! {
            biased;
            () = self.send( queues) => {}
            () = &mut interrupted => return vec![TransferOutcome::Refused; self.outcomes.len()],
        }
        tokio::select! {
            biased;
            () = self.wait() => {}
            () = interrupted => {}
        }
        // After the timeout, the remaining messages may still arrive.
        let _ = timeout(grace_period, self.wait()).await;
        self.outcomes.iter().map(|outcome| outcome.unwrap_or(TransferOutcome::InDoubt)).collect()
    }

    /// Waits until the targets and the disks have room. Sends all messages then, so that a cancelled call has sent none.
    async fn send(&mut self, queues: &QueueMailboxes) {
        for batch in &self.batches.batches {
            queues.of(batch.target).capacity_available().await;
        }
        let copied_bytes = self.batches.batches.iter().map(|batch| batch.disk_bytes(queues)).sum();
        queues.disk_room_available(copied_bytes).await;
        self.send_now(queues);
    }

    /// Sends the messages without a wait, for a caller that has its own back-pressure.
    pub(crate) fn send_now(&mut self, queues: &QueueMailboxes) {
        for batch in self.batches.take() {
            batch.send(queues);
        }
        for (copy, ticket) in self.missing.drain(..) {
            let shard = &queues.all()[usize::from(queues.layout().local_shard(copy.target))];
            shard.push(ShardInput::Keep(copy, ticket));
        }
    }

    /// Waits for all outcomes. A cancelled call keeps those that have arrived.
    async fn wait(&mut self) {
        let mut reports = Vec::new();
        while self.outcomes.contains(&None) {
            self.reports.wait_until_filled().await;
            self.reports.take(&mut reports);
            for report in reports.drain(..) {
                if let ShardInput::Transferred(Origin::Task(number), outcome) = report
                    && let Ok(number) = usize::try_from(number)
                {
                    self.outcomes[number] = Some(outcome);
                }
            }
        }
    }
}

/// Returns the ticket for one more outcome of a task.
fn new_ticket(
    reports: &Arc<Mailbox<ShardInput>>,
    outcomes: &mut Vec<Option<TransferOutcome>>,
) -> Arc<Ticket> {
    let ticket = Ticket::new(reports, Origin::Task(outcomes.len() as u64));
    outcomes.push(None);
    ticket
}
