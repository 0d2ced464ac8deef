//! Requests and responses for searches, jobs and backups.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker::ids::QueueId;
use warren_broker::role::QueueRole;
use warren_broker::topology::{QueueEntry, Topology};

use super::filter::MessageFilter;
use super::found_message::FoundMessage;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct QueueName {
    pub vhost: String,
    /// The name of the queue or exchange; empty for undeliverable and retained messages.
    pub queue: String,
    #[serde(default)]
    pub source: MessageSource,
}

/// The messages that a name refers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub enum MessageSource {
    #[default]
    Queue,
    /// The delayed messages of an exchange.
    Delayed,
    /// The half messages of an exchange.
    Transactions,
    /// The undeliverable messages of a vhost.
    Undeliverable,
    /// The undeliverable dead letters of a vhost that are retried automatically.
    AtLeastOnce,
    /// The retained messages of MQTT in a vhost.
    Retained,
}

impl MessageSource {
    #[must_use]
    pub fn is_undeliverable(self) -> bool {
        matches!(self, Self::Undeliverable | Self::AtLeastOnce)
    }

    /// Whether the broker creates this source by itself, so that an empty one is of no interest.
    #[must_use]
    pub fn belongs_to_vhost(self) -> bool {
        self.is_undeliverable() || self == Self::Retained
    }
}

impl QueueName {
    #[must_use]
    pub fn of_vhost(vhost: &str, source: MessageSource) -> Self {
        Self { vhost: vhost.to_owned(), queue: String::new(), source }
    }

    /// Returns the name of a queue, or of the exchange that it belongs to.
    #[must_use]
    pub fn of(entry: &QueueEntry) -> Self {
        let source = match entry.role {
            QueueRole::Delayed | QueueRole::Orphan => MessageSource::Delayed,
            QueueRole::HalfMessages => MessageSource::Transactions,
            _ => MessageSource::Queue,
        };
        Self { vhost: entry.vhost.to_string(), queue: entry.name.to_string(), source }
    }

    /// Returns the queue, or the text for a missing one.
    pub fn find(&self, topology: &Topology) -> Result<Arc<QueueEntry>, String> {
        let Self { vhost, queue: name, source } = self;
        let exchange = topology.exchange(vhost, name);
        let (entry, kind) = match source {
            MessageSource::Queue => (topology.queue(vhost, name), "queue"),
            MessageSource::Delayed => {
                (exchange.and_then(|exchange| exchange.waiting_queue.as_ref()), "delayed exchange")
            }
            MessageSource::Transactions => {
                (exchange.and_then(|exchange| exchange.half_queue.as_ref()), "transactional exchange")
            }
            MessageSource::Undeliverable | MessageSource::AtLeastOnce => {
                let is_limited = *source == MessageSource::Undeliverable;
                let purpose = if is_limited { QueueRole::Undeliverable } else { QueueRole::AtLeastOnce };
                let entry = topology.vhost_queue(vhost, purpose).cloned();
                return entry.ok_or_else(|| format!("no undeliverable messages in vhost '{vhost}'"));
            }
            MessageSource::Retained => {
                let entry = topology.vhost_queue(vhost, QueueRole::Retained).cloned();
                return entry.ok_or_else(|| format!("no retained messages in vhost '{vhost}'"));
            }
        };
        entry.cloned().ok_or_else(|| format!("no {kind} '{name}' in vhost '{vhost}'"))
    }
}

/// A search for messages in a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct MessageSearch {
    pub filter: MessageFilter,
    /// First message ID to check.
    pub from: u64,
    /// Number of messages to skip without checking them.
    pub offset: u64,
    /// Maximum number of messages to return.
    pub limit: usize,
    /// The search stops after this time.
    pub timeout_ms: u64,
    /// Bodies are truncated to this size.
    pub body_bytes_max: usize,
    /// The search stops when the headers and bodies of its messages reach this size.
    pub result_bytes_max: usize,
}

impl MessageSearch {
    /// Lowers the limits by messages that were found, so that the search can continue.
    pub(crate) fn subtract(&mut self, found: &SearchResult) {
        self.limit = self.limit.saturating_sub(found.messages.len());
        self.result_bytes_max = self.result_bytes_max.saturating_sub(found.content_bytes());
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct SearchResult {
    /// The messages in delivery order; requeued ones may differ.
    pub messages: Vec<FoundMessage>,
    /// Number of checked messages.
    pub scanned: u64,
    /// The ID at which to continue; `None` at the end of the queue.
    pub next: Option<u64>,
    /// The search stopped because of its timeout.
    pub timed_out: bool,
}

impl SearchResult {
    /// Returns the total size of the messages' headers and bodies.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.messages.iter().map(FoundMessage::content_bytes).sum()
    }
}

/// Destination of moved or copied messages.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum TransferDestination {
    /// A queue in the same vhost; the messages stay unchanged.
    Queue(String),
    /// An exchange, optionally with a new routing key.
    Exchange(String, Option<String>),
    /// The queue in which the message was dead-lettered first.
    FirstDeathQueue,
    /// The exchange and routing key that the message had before it was dead-lettered first.
    FirstDeathExchange,
    /// The queues that this delayed exchange would route the message to at the end of its delay.
    DelayOver(String),
}

/// The operation that a job performs on the messages.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum JobAction {
    Delete,
    Move(TransferDestination),
    Copy(TransferDestination),
    /// Ends delays and retry delays.
    Release,
    /// Sends undeliverable messages the way that has failed.
    Retry,
    /// The broker's own retry of at-least-once dead letters, which leaves out those that would circulate.
    AutomaticRetry,
}

impl JobAction {
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Release => "release",
            Self::Retry | Self::AutomaticRetry => "retry",
            Self::Move(TransferDestination::FirstDeathQueue | TransferDestination::FirstDeathExchange) => {
                "redrive"
            }
            Self::Move(_) => "move",
            Self::Copy(_) => "copy",
        }
    }

    /// Returns whether the job adds messages to queues.
    pub(super) fn publishes(&self) -> bool {
        !matches!(self, Self::Delete | Self::Release)
    }

    #[must_use]
    pub fn destination(&self) -> Option<&TransferDestination> {
        match self {
            Self::Delete | Self::Release | Self::Retry | Self::AutomaticRetry => None,
            Self::Move(to) | Self::Copy(to) => Some(to),
        }
    }
}

/// Parameters of a job.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct JobSpec {
    pub name: QueueName,
    pub action: JobAction,
    /// Selects the messages. Only ready ones are processed.
    pub filter: MessageFilter,
    /// Maximum number of messages.
    pub limit: Option<u64>,
    /// Maximum number of messages per second.
    pub rate: Option<u64>,
    /// Only count the messages.
    pub dry_run: bool,
    /// The user who started the job.
    pub user: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    Running,
    Finished,
    Cancelled,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct JobStatus {
    /// ID of the job, which begins with the ID of the node that started it.
    pub id: String,
    /// Name of the node that runs the job.
    pub node: String,
    /// How often the job has followed the leader of its queue to another node.
    pub handovers: u32,
    pub spec: JobSpec,
    pub state: JobState,
    /// Number of checked messages.
    pub scanned: u64,
    /// Number of selected messages.
    pub matched: u64,
    /// Other matching messages, which were left alone because consumers have them.
    pub in_delivery: u64,
    /// Number of processed messages.
    pub done: u64,
    /// Number of messages that could not be processed and stayed in the queue.
    pub failed: u64,
    /// Number of messages in the queue when the job started.
    pub total: u64,
    /// Unix milliseconds.
    pub started_ms: u64,
    /// Unix milliseconds.
    pub ended_ms: Option<u64>,
    /// Why the job failed, or messages stayed in the queue.
    pub reason: Option<String>,
    /// A message has reached only some of its target queues.
    pub has_missed_targets: bool,
    /// The filter and the new routing key were removed, because the user who asks may not read the messages.
    #[serde(skip)]
    pub is_redacted: bool,
}

impl JobStatus {
    /// Tells operators about the job's most serious problem, if it has one.
    #[must_use]
    pub fn explanation(&self) -> Option<&str> {
        let missed_targets = "one of several target queues is full or cannot be reached: its copies are \
                              among the undeliverable messages (warren undeliverable list)";
        self.reason.as_deref().or_else(|| self.has_missed_targets.then_some(missed_targets))
    }
}

/// How far a job has come. Message numbers are the same on all replicas, so the next leader can continue from here.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct JobPosition {
    /// The numbers mean nothing in another queue of the same name.
    pub(super) queue: QueueId,
    /// Number of the first message that is not processed.
    pub(super) next_seq: u64,
    /// For each lane, the next number when the job read its first page.
    pub(super) end_seqs: Option<Vec<u64>>,
    /// Messages that count as done, but whose removal may not be durable yet.
    pub(super) removed: Vec<u64>,
}

impl JobPosition {
    pub(super) fn start_of(queue: QueueId) -> Self {
        Self { queue, next_seq: 0, end_seqs: None, removed: Vec::new() }
    }
}
