//! The options of a queue.

use std::sync::Arc;

use super::Priorities;

use warren_protocol::properties;

use crate::arguments::{Features, QueueSettings, SequenceMode};
use crate::batch::Message;
use crate::deduplication::former_queues;
use crate::role::QueueRole;

/// What a queue knows about its declaration: its settings, and what follows from its place in the topology.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The name by which the queue recognises its own dead letters. An exchange shares its name with its queues.
    pub name: Arc<str>,
    /// What the queue is for.
    pub role: QueueRole,
    /// The arguments of the queue, merged with its policies.
    pub settings: QueueSettings,
    /// Persistent messages survive a restart.
    pub durable: bool,
    /// Other nodes replay the same log records and may become the leader. Message numbers therefore depend on
    /// the records only, and clients may settle messages that an earlier leader delivered.
    pub replicated: bool,
    /// The queue logs how far it has delivered, so that a crash does not mark all its messages as redelivered.
    pub logs_high_water_marks: bool,
    /// Delete the queue with its last consumer.
    pub auto_delete: bool,
    /// A replicated auto-delete queue is also deleted if no consumer returns after a failure.
    pub has_grace_period: bool,
    /// Whether messages leave as dead letters: to a dead-letter exchange, or to the exchange that has delayed them.
    pub dead_letters: bool,
    /// The priorities of the queue type, or those of `x-max-priority`. `None` ignores priorities.
    pub priorities: Option<Priorities>,
    /// An operator has paused deliveries. Publishing is still possible.
    pub paused: bool,
}

impl Options {
    /// Whether the queue needs more than the steps of an ordinary one.
    #[inline]
    pub(super) fn uses_features(&self) -> bool {
        self.settings.features.is_some()
            || self.settings.deduplication.is_some()
            || self.role.serves_exchange()
            || self.role == QueueRole::Retained
    }

    #[inline]
    pub(super) fn features(&self) -> &Features {
        self.settings.features()
    }

    #[inline]
    pub(super) fn is_stream(&self) -> bool {
        self.features().stream.is_some()
    }

    /// Whether messages are persistent whatever their delivery mode.
    ///
    /// Many clients set no delivery mode, and rely on the type of the queue. A queue that remembers sequence numbers
    /// must not forget their messages, or it would drop the repetition of a message that a restart has removed.
    #[inline]
    pub(super) fn stores_all(&self) -> bool {
        self.settings.is_quorum() || self.is_stream() || self.features().producers.is_some()
    }

    /// Returns the number of IDs that the queue remembers.
    pub(super) fn id_count_max(&self) -> usize {
        self.settings.deduplication.as_ref().map_or(0, |cache| cache.size)
    }

    /// Whether the queue checks new messages for repeated IDs or sequence numbers.
    pub(super) fn drops_duplicates(&self) -> bool {
        self.settings.deduplication.is_some()
            || self.features().producers.is_some()
            || self.role == QueueRole::HalfMessages
    }

    pub(super) fn detects_gaps(&self) -> bool {
        self.features().producers.is_some_and(|settings| settings.mode == SequenceMode::DetectGaps)
    }

    /// Whether the message has left this queue as a dead letter or through a job, so that it is no duplicate now.
    pub(super) fn is_returning(&self, message: &Message<'_>) -> bool {
        former_queues(properties::headers(message.header)).any(|name| name == self.name.as_bytes())
    }

    /// Whether deliveries say how often they were requeued. All queues count that, but an ordinary classic queue of
    /// RabbitMQ adds no header, and consumers that publish a message again would pass it on.
    #[inline]
    pub(super) fn shows_requeues(&self) -> bool {
        self.settings.delivery_limit.is_some() || self.settings.retry.schedule().is_some()
    }
}

#[cfg(test)]
impl Options {
    /// Returns these options with changed settings.
    pub(super) fn with(mut self, change: impl FnOnce(&mut QueueSettings)) -> Self {
        change(&mut self.settings);
        self
    }
}
