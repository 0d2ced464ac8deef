//! Internal queues of exchanges. They store the recent messages of a history exchange, or the message IDs of
//! a deduplicating one.
//!
//! An internal queue has an ID, a shard and records in the log like any other queue. Clients cannot address
//! it by name, and it is created and deleted with its exchange. Delayed messages are in an internal queue
//! too, see [`ExchangeEntry::delay_queue`].

use std::sync::Arc;

use amq_protocol::types::FieldTable;

use crate::broker::arguments::{QueueSettings, erlang_term, has_deduplication, integer, number};
use crate::broker::deduplication::Deduplication;
use crate::broker::exchange::ExchangeKind;
use crate::broker::ids::{Home, QueueId, TargetQueue};
use crate::broker::undeliverable::{ObjectName, SourceKind};
use crate::protocol::error::{AmqpError, precondition_failed};
use crate::protocol::properties::Properties;
use crate::protocol::table;

use super::exchanges::ExchangeEntry;
use super::queues::Queues;
use super::{QueueEntry, Row};

/// Argument with the number of messages to keep.
pub(super) const HISTORY_LENGTH: &str = "x-recent-history-length";
const HISTORY_LENGTH_DEFAULT: u64 = 20;
/// Upper limit for the bodies in a history, in bytes, whatever its length in messages.
const HISTORY_BYTES_MAX: u64 = 64 * 1024 * 1024;
const NAME_PREFIX: &str = "amq.exchange.";
/// Messages with this header are not added to the history.
const NO_STORE: &[u8] = b"x-recent-history-no-store";

/// Deduplication that must accept a message before it is routed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DedupCheck {
    /// The internal queue that stores the IDs.
    pub internal_queue: TargetQueue,
    /// Defines how the ID is formed.
    pub deduplication: Arc<Deduplication>,
}

/// Request to send an exchange's recent messages to a new binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryReplay {
    /// The internal queue that stores the messages.
    pub internal_queue: TargetQueue,
    pub target: ReplayTarget,
}

/// Destination of replayed messages.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReplayTarget {
    Queue(QueueId),
    /// An exchange in the same vhost, which routes them on.
    Exchange(String),
}

pub(super) fn check_history_length(arguments: &FieldTable) -> Result<(), AmqpError> {
    match arguments.inner().get(HISTORY_LENGTH) {
        Some(value) if integer(value).is_none_or(|length| length <= 0) => Err(precondition_failed(format!(
            "Invalid argument {}, '{HISTORY_LENGTH}' must be a positive integer",
            erlang_term(value)
        ))),
        Some(_) | None => Ok(()),
    }
}

impl ExchangeEntry {
    /// Returns whether the exchange stores recent messages for new bindings.
    #[must_use]
    pub fn keeps_history(&self) -> bool {
        self.kind == ExchangeKind::RecentHistory
    }

    pub(super) fn needs_internal_queue(&self) -> bool {
        self.keeps_history() || self.deduplication.is_some()
    }

    /// Returns the internal queue if this message belongs in the history.
    pub(super) fn history_queue_for(&self, properties: Option<&Properties<'_>>) -> Option<TargetQueue> {
        let headers = properties.and_then(|properties| properties.headers).unwrap_or_default();
        let is_stored =
            table::find(headers, NO_STORE).is_none_or(|field| (field.kind, field.value) != (b't', &[1]));
        let internal_queue = self.internal_queue.as_ref().filter(|_| self.keeps_history() && is_stored);
        internal_queue.map(|internal_queue| internal_queue.target())
    }

    pub(super) fn dedup_check(&self) -> Option<DedupCheck> {
        let internal_queue = self.internal_queue.as_ref()?.target();
        Some(DedupCheck { internal_queue, deduplication: Arc::clone(self.deduplication.as_ref()?) })
    }

    pub(super) fn internal_queue_row(&self, vhost: &str, queues: &Queues) -> Option<Row> {
        let internal_queue = self.internal_queue.as_ref()?;
        let home = queues.persisted_home(internal_queue.home);
        Some(Row::InternalQueue {
            vhost: vhost.to_owned(),
            exchange: self.name.to_string(),
            id: internal_queue.id,
            home,
        })
    }

    fn internal_queue_settings(&self) -> QueueSettings {
        let length = number(&self.arguments, HISTORY_LENGTH).unwrap_or(HISTORY_LENGTH_DEFAULT);
        QueueSettings {
            max_length: self.keeps_history().then_some(length),
            max_length_bytes: self.keeps_history().then_some(HISTORY_BYTES_MAX),
            id_cache_size: self.deduplication.as_ref().map(|deduplication| deduplication.size),
            ..QueueSettings::default()
        }
    }
}

impl QueueEntry {
    /// Whether this is the internal queue with the recent messages of an exchange.
    #[must_use]
    pub fn is_history(&self) -> bool {
        self.name.starts_with(NAME_PREFIX) && self.settings.max_length.is_some()
    }

    #[must_use]
    pub fn object_name(&self) -> ObjectName {
        match &self.delay_queue_of {
            Some(exchange) => ObjectName { kind: SourceKind::Exchange, name: Arc::clone(exchange) },
            None if self.exclusive.is_some() => {
                ObjectName { kind: SourceKind::ExclusiveQueue, name: Arc::clone(&self.name) }
            }
            None => ObjectName { kind: SourceKind::Queue, name: Arc::clone(&self.name) },
        }
    }
}

impl ObjectName {
    /// Whether the target of a message with this name is the history of an exchange, which only ever has copies.
    #[must_use]
    pub fn is_history(&self) -> bool {
        self.kind == SourceKind::Queue && self.name.starts_with(NAME_PREFIX)
    }
}

impl Queues {
    /// Creates the internal queue of an exchange.
    pub(super) fn add_internal_queue(
        &mut self,
        id: QueueId,
        vhost: &Arc<str>,
        exchange: &mut ExchangeEntry,
        home: Home,
    ) {
        // Clients cannot declare a name with this prefix, and this queue cannot be found by its name.
        let name = format!("{NAME_PREFIX}{}", exchange.name);
        let internal_queue = Arc::new(QueueEntry {
            durable: true,
            settings: exchange.internal_queue_settings(),
            ..self.plain_entry(id, home, vhost, &name)
        });
        self.insert(&internal_queue);
        exchange.internal_queue = Some(internal_queue);
    }
}

/// Returns whether the exchange drops duplicates. Exchanges of the type `x-message-deduplication` always do.
pub(super) fn is_deduplicating(kind: ExchangeKind, arguments: &FieldTable) -> bool {
    has_deduplication(arguments) || kind == ExchangeKind::Deduplication
}
