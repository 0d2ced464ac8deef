//! Undeliverable messages: confirmed messages that the broker could not place, such as a dead letter whose exchange
//! is misspelled. Each vhost keeps them in an internal queue. See `docs/guides/undeliverable-messages.md`.
//!
//! A record in that queue has [`Role::Undeliverable`]. Its header is an [`Undeliverable`], and its body is the whole
//! record of the message as it would have arrived. So the message needs no header that clients could see or forge,
//! and the queue's limit of bytes covers its headers too.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batch::{self, Message, Role};
use super::{codec, delay, named};

const VERSION: u8 = 1;

/// Why the broker could not place a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    NoExchange,
    NoRoute,
    /// All queues that match have dead-lettered the message before, without a rejection in between.
    Cycle,
    TooManyCopies,
    TooManySteps,
    TargetFull,
    TargetDeleted,
    /// The delivery limit was exceeded in a queue without a dead-letter exchange.
    DeliveryLimit,
    /// The message waited in an auto-delete exchange that lost its last binding, or was a dead letter that could not
    /// leave before its queue was deleted.
    SourceDeleted,
    InvalidHeaders,
    /// A federation link has fetched a message that this broker takes from no publisher.
    Refused,
    /// The target's node is down, or its group has no majority.
    TargetUnavailable,
}

impl Reason {
    /// In the order of the variants.
    pub const ALL: [Self; 12] = [
        Self::NoExchange,
        Self::NoRoute,
        Self::Cycle,
        Self::TooManyCopies,
        Self::TooManySteps,
        Self::TargetFull,
        Self::TargetDeleted,
        Self::DeliveryLimit,
        Self::SourceDeleted,
        Self::InvalidHeaders,
        Self::Refused,
        Self::TargetUnavailable,
    ];

    /// Returns the name in logs, metrics and the HTTP API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoExchange => "no_exchange",
            Self::NoRoute => "no_route",
            Self::Cycle => "cycle",
            Self::TooManyCopies => "too_many_copies",
            Self::TooManySteps => "too_many_steps",
            Self::TargetFull => "target_full",
            Self::TargetDeleted => "target_deleted",
            Self::DeliveryLimit => "delivery_limit",
            Self::SourceDeleted => "source_deleted",
            Self::InvalidHeaders => "invalid_headers",
            Self::Refused => "refused",
            Self::TargetUnavailable => "target_unavailable",
        }
    }

    /// Returns what has happened and what to repair, for operators.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::NoExchange => {
                "the exchange does not exist: declare it, or correct the dead-letter exchange"
            }
            Self::NoRoute => {
                "no queue matches the routing key: bind a queue to the exchange with that key, or change \
                 the key of dead letters with x-dead-letter-routing-key"
            }
            Self::Cycle => {
                "the message would return to a queue that has dead-lettered it: set x-dead-letter-routing-key \
                 to the key of another queue, or bind a queue outside the cycle"
            }
            Self::TooManyCopies => {
                "queues that dead-letter to each other make too many copies: end the chain in a single \
                 queue, or raise limits.dead_letter_copies_max"
            }
            Self::TooManySteps => {
                "routing needs too many steps: simplify the bindings, or raise limits.routing_steps_max"
            }
            Self::TargetFull => {
                "the target queue is full or cannot be reached: consume its messages, raise its limit, or start its node"
            }
            Self::TargetDeleted => {
                "the target queue was deleted or has stopped: declare and bind it again, or see `warren health`"
            }
            Self::DeliveryLimit => {
                "consumers have requeued the message too often: fix the consumers, or give the queue a \
                 dead-letter exchange"
            }
            Self::SourceDeleted => {
                "the queue or exchange was deleted while the message waited in it: move the message, or \
                 declare the source again and retry once the message is due"
            }
            Self::InvalidHeaders => "the headers of the message cannot be read: move or delete it",
            Self::Refused => {
                "a federation link has fetched a message that is too large or invalid on this broker: see \
                 its header x-federation-refusal for the reason; retry, move or delete it"
            }
            Self::TargetUnavailable => {
                "the target queue's node is down, or its replicas have no majority: start the missing nodes"
            }
        }
    }
}

/// The kind of object that an undeliverable message came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceKind {
    Queue,
    Exchange,
    /// The queue is usually gone when its messages are read, so they must remember that its name does not give access.
    ExclusiveQueue,
}

/// The name under which users know a queue: its own, or that of the exchange whose delayed or half messages it has.
///
/// The topology forgets it with the queue. So a transfer notes the names of its targets when it is routed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectName {
    pub kind: SourceKind,
    #[serde(with = "codec::shared_text")]
    pub name: Arc<str>,
}

impl ObjectName {
    #[must_use]
    pub fn queue(name: &str) -> Self {
        Self { kind: SourceKind::Queue, name: name.into() }
    }
}

/// Where an undeliverable message came from, and the way that it was to take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undeliverable {
    pub reason: Reason,
    /// When the message became undeliverable, Unix milliseconds by the system clock.
    pub at_ms: u64,
    pub source_kind: SourceKind,
    /// The name of the queue or exchange, whose readers may see the message. One that comes straight from its
    /// publisher has been in no queue, so this is its target.
    pub source: String,
    /// The exchange that was to route the message.
    pub exchange: String,
    /// The routing key, followed by the keys of `CC` and `BCC`.
    pub routing_keys: Vec<String>,
    /// The routing key that the message had in its source, which applies if the source's dead-letter routing key is
    /// removed.
    pub original_routing_key: String,
    /// The one queue that lacks the message: a full or deleted target, or the source after its delivery limit. A retry
    /// goes directly there.
    pub queue: Option<String>,
    /// A delay that had not ended, by the node's clock. A retry must not deliver the message earlier.
    pub due_at_ms: Option<u64>,
    /// A half message whose commit is not known. A retry must not deliver it.
    pub is_uncommitted: bool,
    /// This is the copy for one target, and other targets may have theirs. A retry goes only to `queue`, or without one
    /// to the delayed `exchange`. If it routed the message again, the others would get a second copy.
    #[serde(default)]
    pub is_routed: bool,
}

impl Undeliverable {
    #[must_use]
    pub fn source_name(&self) -> ObjectName {
        ObjectName { kind: self.source_kind, name: self.source.as_str().into() }
    }

    /// Like [`Self::wrap`], for a message that `target` lacks. One that was to wait in an exchange is kept as it would
    /// have left it, with the condition for that.
    #[must_use]
    pub fn wrap_for(self, target: &ObjectName, message: &Message<'_>, now_ms: u64) -> Vec<u8> {
        let name = target.name.to_string();
        if target.kind != SourceKind::Exchange {
            return Self { queue: Some(name), ..self }.wrap(message, now_ms);
        }
        let is_uncommitted = message.role.is_transactional();
        let header = if is_uncommitted {
            named::committed_header(message.header, false)
        } else {
            delay::released_header(message.header)
        };
        let released = delay::release_message(message, header.as_deref().unwrap_or(message.header), now_ms);
        let due_at_ms = message.due_at_ms.filter(|_| !is_uncommitted);
        Self { exchange: name, due_at_ms, is_uncommitted, ..self }.wrap(&released, now_ms)
    }

    /// Returns the record for the queue of undeliverable messages. `now_ms` is the node's time.
    #[must_use]
    pub fn wrap(&self, message: &Message<'_>, now_ms: u64) -> Vec<u8> {
        let (mut body, mut record) = (Vec::new(), Vec::new());
        Message { role: Role::Message, ..*message }.encode(&mut body);
        let wrapper = Message {
            header: &codec::encode(VERSION, self),
            body: &body,
            enqueued_ms: now_ms,
            persistent: true,
            role: Role::Undeliverable,
            ..Message::default()
        };
        wrapper.encode(&mut record);
        record
    }

    /// Returns the description and the record of the message in a record from [`Self::wrap`]; `None` for other
    /// records.
    #[must_use]
    pub fn open(record: &Bytes) -> Option<(Self, Bytes)> {
        let (wrapper, _) = batch::read(record).filter(|(wrapper, _)| wrapper.role == Role::Undeliverable)?;
        Some((codec::decode(VERSION, wrapper.header).ok()?, record.slice_ref(wrapper.body)))
    }
}
