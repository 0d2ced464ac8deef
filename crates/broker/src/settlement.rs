//! The ways in which a delivery ends. Channels choose them, queues carry them out, and a two-phase commit stores them.

use serde::{Deserialize, Serialize};

use super::ids::ConsumerId;
use super::queue::SeqRange;

/// How a delivery is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    Ack,
    /// Returned to the queue by the client.
    Requeue,
    /// Returned to the queue because the consumer failed.
    Fail,
    /// Dead-lettered or dropped.
    Reject,
    /// Released by a client of AMQP 1.0, or taken back after a consumer timeout. The retry delay applies, but this does not
    /// count towards the delivery limit: a worker that holds messages for later, or has merely prefetched them, has not
    /// failed to process them.
    Release,
    /// Taken back for a reason of the broker or of an operator, such as a broken link, a refused commit or a shutdown.
    /// The message is ready again at once, and is only marked as redelivered.
    ///
    /// Such reasons repeat without regard to the message. If they counted as failures, an unstable link or a full queue
    /// of results would use up the delivery limit of all prefetched messages within seconds.
    Withdraw,
    /// Like [`Self::Withdraw`], for a first delivery that the client's node has not passed on. The message stays unmarked.
    Unseen,
}

impl Settlement {
    /// Whether a client is done with the message, so that it will not be delivered again.
    #[inline]
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Ack | Self::Reject)
    }
}

/// Deliveries that a transaction settles in the same way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitSettlement {
    /// `None` if the channel's consumer is known not to hold these messages, because they were delivered before a link
    /// broke or the leader changed.
    pub consumer: Option<ConsumerId>,
    pub kind: Settlement,
    pub ranges: Vec<SeqRange>,
    /// The consumer reads a stream under a name, so its settlements move a stored offset.
    pub is_named: bool,
}

impl CommitSettlement {
    /// Whether the messages will not be delivered again.
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.kind.is_final()
    }
}
