//! Everything that clients and nodes observed, in order.

use std::collections::BTreeMap;
use std::fmt;

use crate::broker::ids::{GroupId, NodeId, QueueId};
use crate::broker::queue::ConsumerId;

/// Identifies a message; it is stored in the body.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct MessageId {
    pub(super) publisher: u32,
    pub(super) number: u32,
    /// A publisher sends a message again after a timeout or rejection. It then counts as a new message with
    /// the next attempt, unless the queue has producer sequences.
    pub(super) attempt: u32,
}

impl MessageId {
    pub(super) const BYTES: usize = 12;
    /// Each publisher uses this number of message groups in turn.
    pub(super) const GROUPS: u32 = 5;

    pub(super) fn body(self) -> [u8; Self::BYTES] {
        let mut body = [0; Self::BYTES];
        for (at, field) in [self.publisher, self.number, self.attempt].into_iter().enumerate() {
            body[at * 4..at * 4 + 4].copy_from_slice(&field.to_le_bytes());
        }
        body
    }

    pub(super) fn of_body(body: &[u8]) -> Option<Self> {
        let field = |at: usize| Some(u32::from_le_bytes(*body.get(at * 4..)?.first_chunk()?));
        Some(Self { publisher: field(0)?, number: field(1)?, attempt: field(2)? })
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}#{}", self.publisher, self.number)?;
        if self.attempt > 0 { write!(f, "'{}", self.attempt) } else { Ok(()) }
    }
}

/// A position in a queue: queue ID and sequence number.
pub(super) type Position = (QueueId, u64);

#[derive(Clone, Debug)]
pub(super) enum Observation {
    /// A publisher sent a message on one of its connections.
    Sent {
        message: MessageId,
        queue: QueueId,
        connection: u64,
    },
    Confirmed(MessageId),
    Rejected(MessageId),
    /// A client received the message.
    Delivered {
        message: MessageId,
        position: Position,
        consumer: ConsumerId,
        emitted_us: u64,
        redelivered: bool,
    },
    /// The leader sent the message to a consumer with automatic acknowledgement, so it may be gone.
    AutoAcked(MessageId),
    /// A client acknowledged the message, so it may be gone.
    AckSent(Position),
    /// The acknowledgement is committed, so the message must never be delivered again.
    AckCommitted(Position),
    /// All ready messages of the queue may be gone until the purge has finished. Without a response it never
    /// finishes.
    PurgeStarted(QueueId),
    PurgeFinished(QueueId),
    /// A leader sent messages to consumers.
    Emitted {
        group: GroupId,
        term: u64,
        node: NodeId,
    },
    BecameLeader {
        group: GroupId,
        term: u64,
        node: NodeId,
    },
    /// Message counts of a queue at the end of the run.
    FinalCounts {
        queue: QueueId,
        ready: u64,
        unacked: u64,
    },
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// Dead-letter queue of each queue.
    pub(super) dead_letter_targets: BTreeMap<QueueId, QueueId>,
    /// All queues have message groups, tenants and producer sequences.
    pub(super) is_keyed: bool,
    /// Clocks may differ by more than a second, so a repeated dead letter may lack its mark (`docs/guides/clusters.md`).
    pub(super) has_skewed_clocks: bool,
    pub(super) observations: Vec<(u64, Observation)>,
}

impl History {
    pub(super) fn record(&mut self, at_us: u64, observation: Observation) {
        self.observations.push((at_us, observation));
    }

    /// Returns a hash of the history. A seed always produces the same one.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for (at_us, observation) in &self.observations {
            for byte in format!("{at_us} {observation:?}").bytes() {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
            }
        }
        hash
    }
}

#[test]
fn message_ids_survive_encoding() {
    let message = MessageId { publisher: 7, number: 70_000, attempt: 2 };
    assert_eq!(MessageId::of_body(&message.body()), Some(message));
    assert_eq!(MessageId::of_body(&message.body()[..11]), None);
}
