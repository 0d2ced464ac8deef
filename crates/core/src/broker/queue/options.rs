//! The options of a queue.

use super::{MigrationState, Priorities};

use crate::broker::arguments::{Features, Overflow, RetrySchedule, SequenceMode};
use crate::broker::batch::Message;
use crate::broker::deduplication::{Deduplication, former_queues};
use crate::protocol::properties;

/// Options from the declaration and policies of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Persistent messages survive a restart.
    pub durable: bool,
    /// Other nodes replay the same log records and may become the leader. Message numbers therefore depend on
    /// the records only, and clients may settle messages that an earlier leader delivered.
    pub replicated: bool,
    /// The queue logs how far it has delivered, so that a crash does not mark all its messages as redelivered.
    pub logs_high_water_marks: bool,
    /// Delete the queue with its last consumer.
    pub auto_delete: bool,
    /// Time to live of messages in milliseconds.
    pub message_ttl_ms: Option<u64>,
    /// Time without use after which the queue is deleted, in milliseconds.
    pub expires_ms: Option<u64>,
    /// Whether the queue has a dead-letter exchange. The caller knows which one.
    pub dead_letters: bool,
    /// Deliver to one consumer at a time.
    pub single_active_consumer: bool,
    /// A quorum queue stores every message, and replaces its single active consumer by one with a higher priority
    /// (RabbitMQ: Quorum Queues).
    pub is_quorum: bool,
    /// Maximum number of ready messages.
    pub max_length: Option<u64>,
    /// Maximum total body size of ready messages.
    pub max_length_bytes: Option<u64>,
    /// Behaviour when a limit is exceeded.
    pub overflow: Overflow,
    /// Maximum number of requeues. `u64::MAX` counts them without a limit, `None` does not count them.
    pub delivery_limit: Option<u64>,
    /// Delay before requeued messages are delivered again.
    pub retry: Option<RetrySchedule>,
    /// `None` ignores priorities.
    pub priorities: Option<Priorities>,
    /// Drop messages with repeated IDs.
    pub deduplication: Option<Deduplication>,
    /// An operator has paused deliveries. Publishing is still possible.
    pub paused: bool,
    /// Whether the queue replaces another one, whose messages are delivered first.
    pub migration: MigrationState,
    pub features: Option<Box<Features>>,
}

impl Options {
    #[inline]
    pub(super) fn settings(&self) -> &Features {
        Features::or_none(self.features.as_deref())
    }

    #[inline]
    pub(super) fn is_stream(&self) -> bool {
        self.settings().stream.is_some()
    }

    /// Whether the queue stores the delayed or half messages of an exchange. They are not delivered, but leave like
    /// dead letters when their wait ends.
    #[inline]
    pub(super) fn belongs_to_exchange(&self) -> bool {
        self.settings().exchange.is_some()
    }

    /// Whether messages are persistent whatever their delivery mode.
    ///
    /// Many clients set no delivery mode, and rely on the type of the queue. A queue that remembers sequence numbers
    /// must not forget their messages, or it would drop the repetition of a message that a restart has removed.
    #[inline]
    pub(super) fn stores_all(&self) -> bool {
        self.is_quorum || self.is_stream() || self.settings().producers.is_some()
    }

    /// Returns the number of IDs that the queue remembers.
    pub(super) fn id_count_max(&self) -> usize {
        self.deduplication.as_ref().map_or(0, |settings| settings.size)
    }

    /// Whether the queue checks new messages for repeated IDs or sequence numbers.
    pub(super) fn drops_duplicates(&self) -> bool {
        self.deduplication.is_some()
            || self.settings().producers.is_some()
            || self.settings().transactions.is_some()
    }

    pub(super) fn detects_gaps(&self) -> bool {
        self.settings().producers.is_some_and(|settings| settings.mode == SequenceMode::DetectGaps)
    }

    /// Whether the message has left this queue as a dead letter or through a job, so that it is no duplicate now.
    pub(super) fn is_returning(&self, message: &Message<'_>) -> bool {
        let Some(own) = &self.settings().queue_name else { return false };
        former_queues(properties::headers(message.header)).any(|name| name == own.as_bytes())
    }

    /// Whether deliveries say how often they were requeued. All queues count that, but an ordinary classic queue of
    /// RabbitMQ adds no header, and consumers that publish a message again would pass it on. A migration needs the counts.
    #[inline]
    pub(super) fn shows_requeues(&self) -> bool {
        self.delivery_limit.is_some() || self.retry.is_some() || self.is_replaced()
    }
}
