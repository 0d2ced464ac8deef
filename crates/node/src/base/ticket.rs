//! Tickets tell the source of a transfer when all targets have its message, so that it may forget its own copy.
//! `queues/transfer.rs` has the transfers themselves.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use warren_broker::batch::{self, Role};
use warren_broker::exit::Exit;
use warren_broker::ids::QueueId;
use warren_broker::topology::QueueEntry;
use warren_broker::undeliverable::{ObjectName, Reason};
use warren_platform::sync::lock;

use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;

/// Identifies a transfer at its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The queue keeps the message with this number until the transfer is complete, and then counts this exit.
    Queue(QueueId, u64, Exit),
    /// The dead letter of a publish that a full queue has refused. Its publisher has got a nack and waits no longer.
    RefusedPublish,
    /// The queue keeps the messages of the transaction with this number for a target until the transfer is complete.
    Forward { source: QueueId, number: u64, target: QueueId },
    /// A number of a task that is not a shard.
    Task(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferOutcome {
    /// All targets have stored the message.
    Stored,
    /// A target was full, was deleted, or could not be reached.
    Refused,
    /// A target has not answered, so it may have the message or not.
    InDoubt,
}

/// Tracks the transfer of a message. After the last target, its source gets [`ShardInput::Transferred`].
///
/// A target reports only when its copy is durable, and the source removes its own copy only after the last report. So
/// at every moment at least one log has the message. A ticket is never completed by being dropped: without a report the
/// source keeps the message, and sends it again after a restart or an election.
#[derive(Debug)]
pub struct Ticket {
    source: Arc<Mailbox<ShardInput>>,
    origin: Origin,
    /// The queue whose shard takes back the message if a target refuses it, even after the queue's deletion.
    sender: Option<Arc<QueueEntry>>,
    /// If the message is undeliverable, it is never dropped, and is retried automatically.
    is_at_least_once: bool,
    /// The names of the targets, if a refused copy must reach its own target and no other.
    names: Mutex<Vec<(QueueId, ObjectName)>>,
    pending_targets: AtomicU32,
    is_refused: AtomicBool,
    is_in_doubt: AtomicBool,
    is_passed_on: AtomicBool,
    undeliverable: OnceLock<Reason>,
}

/// A dead letter that a target has not stored. That target is still pending on the ticket.
#[derive(Debug)]
pub struct Refusal {
    pub(crate) sender: Arc<QueueEntry>,
    pub(crate) ticket: Arc<Ticket>,
    pub(crate) target: QueueId,
    /// The target could not be asked. Otherwise it is full or deleted.
    pub(crate) is_unavailable: bool,
    pub(crate) record: Bytes,
}

/// The copy of a routed message that one target lacks, and for which no source waits. A shard keeps it as undeliverable.
#[derive(Debug)]
pub struct MissingCopy {
    pub vhost: Arc<str>,
    /// See [`Undeliverable::source`](warren_broker::undeliverable::Undeliverable::source).
    pub source: ObjectName,
    pub target: QueueId,
    pub target_name: ObjectName,
    pub reason: Reason,
    /// The copy is never dropped, and the broker retries it by itself.
    pub is_at_least_once: bool,
    pub record: Bytes,
}

impl MissingCopy {
    /// Describes a message of a transaction whose queue was deleted.
    pub(crate) fn of_commit(vhost: &Arc<str>, target: QueueId, name: &ObjectName, record: Bytes) -> Self {
        Self {
            vhost: Arc::clone(vhost),
            source: name.clone(),
            target,
            target_name: name.clone(),
            reason: Reason::TargetDeleted,
            is_at_least_once: false,
            record,
        }
    }
}

impl Ticket {
    /// Creates a ticket for one target.
    pub fn new(source: &Arc<Mailbox<ShardInput>>, origin: Origin) -> Arc<Self> {
        Self::with_sender(source, origin, None, false)
    }

    /// Creates a ticket for one target. With a `sender`, a refusal arrives as [`ShardInput::Refused`].
    pub fn with_sender(
        source: &Arc<Mailbox<ShardInput>>,
        origin: Origin,
        sender: Option<Arc<QueueEntry>>,
        is_at_least_once: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            source: Arc::clone(source),
            origin,
            sender,
            is_at_least_once,
            names: Mutex::default(),
            pending_targets: 1.into(),
            is_refused: false.into(),
            is_in_doubt: false.into(),
            is_passed_on: false.into(),
            undeliverable: OnceLock::new(),
        })
    }

    pub(crate) fn origin(&self) -> Origin {
        match (self.origin, self.undeliverable.get()) {
            (Origin::Queue(id, seq, _), Some(reason)) => Origin::Queue(id, seq, Exit::Undeliverable(*reason)),
            (origin, _) => origin,
        }
    }

    pub fn sender(&self) -> Option<&QueueEntry> {
        self.sender.as_deref()
    }

    pub fn is_at_least_once(&self) -> bool {
        self.is_at_least_once
    }

    /// Replaces one pending target by this number of targets, at least one.
    pub fn split_target(&self, targets: usize) {
        let more = u32::try_from(targets.saturating_sub(1)).unwrap_or(u32::MAX);
        self.pending_targets.fetch_add(more, Ordering::AcqRel);
    }

    /// Notes names for [`Self::name_of`], before the message is sent to these targets.
    pub(crate) fn name_targets(&self, names: impl IntoIterator<Item = (QueueId, ObjectName)>) {
        let mut known = lock(&self.names);
        known.extend(names);
        known.sort_by_key(|(id, _)| *id);
    }

    /// Returns the name that a target had when the message was routed, if it was noted.
    pub(crate) fn name_of(&self, target: QueueId) -> Option<ObjectName> {
        let known = lock(&self.names);
        let at = known.binary_search_by_key(&target, |(id, _)| *id).ok()?;
        known.get(at).map(|(_, name)| name.clone())
    }

    /// Makes the outcome [`TransferOutcome::Refused`].
    pub(crate) fn mark_refused(&self) {
        self.is_refused.store(true, Ordering::Release);
    }

    /// Makes the outcome of a refusal [`TransferOutcome::InDoubt`].
    pub fn mark_in_doubt(&self) {
        self.is_in_doubt.store(true, Ordering::Release);
    }

    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    /// A full target dead-letters the message instead of storing it, and stays pending until then.
    pub fn mark_passed_on(&self) {
        self.is_passed_on.store(true, Ordering::Release);
    }

    /// Whether the target's own log lacks the message.
    pub fn has_missed_target(&self) -> bool {
        self.is_refused() || self.is_passed_on.load(Ordering::Acquire)
    }

    /// Lets the source count the message as undeliverable. With several targets, the first reason applies.
    pub(crate) fn mark_undeliverable(&self, reason: Reason) {
        self.undeliverable.get_or_init(|| reason);
    }

    /// One target has not stored a dead letter with this record, and will not pass it on.
    pub fn refuse(self: Arc<Self>, target: QueueId, record: Bytes) {
        self.send_back(target, false, record);
    }

    /// Returns a dead letter to its sender, which keeps it until this unavailable target is back.
    pub fn set_aside(self: Arc<Self>, target: QueueId, record: Bytes) {
        self.send_back(target, true, record);
    }

    fn send_back(self: Arc<Self>, target: QueueId, is_unavailable: bool, record: Bytes) {
        // The queue for undeliverable messages refuses them only after its vhost was deleted.
        let is_last_target =
            batch::read(&record).is_some_and(|(message, _)| message.role == Role::Undeliverable);
        match self.sender.clone().filter(|_| !is_last_target) {
            Some(sender) => {
                let source = Arc::clone(&self.source);
                source.push(ShardInput::Refused(Box::new(Refusal {
                    sender,
                    ticket: self,
                    target,
                    is_unavailable,
                    record,
                })));
            }
            None => {
                self.mark_refused();
                self.target_done();
            }
        }
    }

    /// One target has stored the message, or has refused it for good.
    pub fn target_done(&self) {
        if self.pending_targets.fetch_sub(1, Ordering::AcqRel) == 1 {
            let outcome = match self.is_refused() {
                false => TransferOutcome::Stored,
                true if self.is_in_doubt.load(Ordering::Acquire) => TransferOutcome::InDoubt,
                true => TransferOutcome::Refused,
            };
            self.source.push(ShardInput::Transferred(self.origin(), outcome));
        }
    }
}
