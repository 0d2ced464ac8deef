//! The origins of published messages, and what follows from each.

use serde::{Deserialize, Serialize};

use super::CommitKey;

/// Origin of published messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PublishSource {
    Publisher,
    /// Dead letters of another queue.
    DeadLetters,
    /// An operator's move or copy. Skips deduplication; if the queue is full or deleted, the source keeps the
    /// message.
    Transfer,
    /// A half message that its producer has committed.
    HalfMessage(CommitKey),
    /// All messages of a transaction for this queue, from the queue that has decided it.
    Transaction(CommitKey),
    /// Messages of the queue's predecessor, which were requeued this number of times.
    Migration {
        requeues: u32,
    },
    /// Like [`Self::Transfer`], from a backup. Messages of a stream name the offset that the first of them must get.
    Restore {
        first_offset: Option<u64>,
    },
    /// Like [`Self::Transfer`], for one of several targets. A full `drop-head` queue makes room, as for a publish.
    FanOut,
    /// Like [`Self::DeadLetters`], with the guarantee of `dead-letter-strategy: at-least-once`. A full queue of another
    /// node must know that if it passes them on to a delayed exchange, because their source then forgets them.
    AtLeastOnce,
    /// Like [`Self::Publisher`], but a refused message will come again, so `reject-publish-dlx` makes no dead letter of it.
    Shovel,
}

impl PublishSource {
    pub(crate) fn of_dead_letters(is_at_least_once: bool) -> Self {
        if is_at_least_once { Self::AtLeastOnce } else { Self::DeadLetters }
    }

    pub(crate) fn is_client(self) -> bool {
        matches!(self, Self::Publisher | Self::Shovel)
    }

    /// Whether an operator sends the messages, and still has them if the queue is full or deleted.
    pub(crate) fn is_operator(self) -> bool {
        matches!(self, Self::Transfer | Self::FanOut | Self::Restore { .. })
    }

    /// Whether a refusal could reach no client. Such messages wait for an unavailable queue as long as necessary, and
    /// return to their source if the queue does not store them.
    pub(crate) fn is_final(self) -> bool {
        matches!(
            self,
            Self::DeadLetters
                | Self::AtLeastOnce
                | Self::HalfMessage(_)
                | Self::Transaction(_)
                | Self::Migration { .. }
        )
    }

    /// Whether a client waits until the target has stored these committed messages.
    pub(crate) fn is_commit(self) -> bool {
        matches!(self, Self::HalfMessage(_) | Self::Transaction(_))
    }
}
