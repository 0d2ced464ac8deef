//! What a queue is for.

use serde::{Deserialize, Serialize};

/// The purpose of a queue. All but [`Self::Declared`] are internal queues, which clients cannot find by name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueueRole {
    /// A client or an operator has declared the queue.
    #[default]
    Declared,
    /// The delayed messages of an exchange, whose name the queue has.
    Delayed,
    /// The half messages of an exchange, whose name the queue has.
    HalfMessages,
    /// The delayed or half messages of an exchange that was deleted automatically, and whose name the queue has.
    Orphan,
    /// The undeliverable messages of a vhost, limited by age and size.
    Undeliverable,
    /// The undeliverable dead letters of a vhost's queues with `dead-letter-strategy: at-least-once`. The queue drops and
    /// refuses nothing: its messages count against the limits of their sources. They are retried automatically.
    AtLeastOnce,
    /// The retained messages of MQTT in a vhost, and the markers of its publishes with QoS 2.
    Retained,
}

impl QueueRole {
    /// Whether the queue stores the delayed or half messages of an exchange. They are not delivered, but leave like
    /// dead letters when their wait ends.
    #[inline]
    #[must_use]
    pub fn serves_exchange(self) -> bool {
        matches!(self, Self::Delayed | Self::HalfMessages | Self::Orphan)
    }

    /// Whether this is an internal queue that no exchange owns, so that it lasts until it or its vhost is deleted.
    #[must_use]
    pub fn belongs_to_vhost(self) -> bool {
        matches!(self, Self::Orphan | Self::Undeliverable | Self::AtLeastOnce | Self::Retained)
    }
}
