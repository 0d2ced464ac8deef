//! How messages arrive in a queue, and the rules that follow from that.
//!
//! [`Source::rules`] is the table of `docs/reference/ways-into-a-queue.md`. Two questions decide most of a row. Can the
//! sender be refused and keep the message? Then a tenant's share applies. Does the sender repeat messages whose fate it
//! does not know? Only then a known ID or sequence number shows a duplicate. A dead letter or a moved message with a
//! known ID may well be the only copy that is left.

use serde::{Deserialize, Serialize};

use super::queue::CommitKey;
use super::role::QueueRole;

/// Where the messages come from that a queue is asked to store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A client, with `basic.publish` or `tx.commit`.
    Publisher,
    /// A shovel of this node. It repeats a refused message, so `reject-publish-dlx` makes no dead letter of it.
    Shovel,
    /// Dead letters of another queue, or messages whose delay has ended.
    DeadLetters,
    /// Like [`Self::DeadLetters`], with the guarantee of `dead-letter-strategy: at-least-once`. A full queue of another
    /// node must know that if it passes them on to a delayed exchange, because their source then forgets them.
    AtLeastOnce,
    /// A half message that its producer has committed. The key identifies a repetition.
    HalfMessage(CommitKey),
    /// All messages of a transaction for this queue, from the queue that has decided it. The key identifies a repetition.
    Transaction(CommitKey),
    /// An operator's copy.
    Copy,
    /// An operator's move, redrive or retry.
    Move,
    /// A move out of the vhost's at-least-once queue. That is how waiting dead letters stop counting against the limits
    /// of their queues, so these limits must not prevent it.
    Relief,
    /// A copy or move for one of several targets. A full `drop-head` queue makes room for it, as for a publish.
    FanOut,
    /// A backup. Messages of a stream name the offset that the first of them must get, and are rejected if it was used.
    Restore { first_offset: Option<u64> },
}

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub when_full: WhenFull,
    /// With `reject-publish`, a tenant that has more than its share of the length limit is refused.
    pub limits_tenants: bool,
    /// Deduplication and producer sequences drop repeated messages.
    pub drops_duplicates: bool,
    pub storage: Storage,
}

/// The fate of a message for which a length limit leaves no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// `x-overflow` decides: it pushes out the oldest message, or is refused.
    Overflow,
    /// It is refused, also with `drop-head`, so that no message is lost.
    Refuse,
    /// It is stored. With `drop-head` it pushes out the oldest message.
    Store,
}

/// How the storage limit of the vhost applies to a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// The message is new to the vhost, and the queue refuses it above the limit.
    New,
    /// The vhost stores the message already, and a refusal would only make it undeliverable. The queue refuses it only
    /// if too many of its own dead letters are waiting.
    Stored,
    /// The sender asks for room before it sends, for every copy. The queue does not check again.
    Copied,
    /// Like [`Self::Copied`], but one copy needs no room, because it replaces the original.
    Moved,
    /// The message was admitted earlier, and cannot be refused any more.
    Admitted,
}

impl Source {
    /// Returns the row of these messages.
    #[inline]
    #[must_use]
    pub const fn rules(self) -> Rules {
        let (when_full, limits_tenants, drops_duplicates, storage) = match self {
            Self::Publisher | Self::Shovel => (WhenFull::Overflow, true, true, Storage::New),
            Self::DeadLetters | Self::AtLeastOnce => (WhenFull::Overflow, false, false, Storage::Stored),
            Self::Transaction(_) => (WhenFull::Store, false, true, Storage::Admitted),
            Self::HalfMessage(_) => (WhenFull::Store, false, false, Storage::Admitted),
            Self::Copy => (WhenFull::Refuse, true, false, Storage::Copied),
            Self::Move | Self::Relief => (WhenFull::Refuse, true, false, Storage::Moved),
            Self::FanOut => (WhenFull::Overflow, true, false, Storage::Moved),
            // The share of a tenant was checked when the messages first arrived, and it may have been alone then.
            Self::Restore { .. } => (WhenFull::Refuse, false, false, Storage::New),
        };
        Rules { when_full, limits_tenants, drops_duplicates, storage }
    }

    /// Returns the source of dead letters with or without the at-least-once guarantee.
    #[must_use]
    pub fn of_dead_letters(is_at_least_once: bool) -> Self {
        if is_at_least_once { Self::AtLeastOnce } else { Self::DeadLetters }
    }

    /// Returns the source of messages that are moved out of a queue with this role.
    #[must_use]
    pub fn of_move(from: QueueRole) -> Self {
        if from == QueueRole::AtLeastOnce { Self::Relief } else { Self::Move }
    }

    /// Whether a publisher waits for the result.
    #[inline]
    #[must_use]
    pub fn is_client(self) -> bool {
        matches!(self, Self::Publisher | Self::Shovel)
    }

    /// Whether an operator sends the messages, and still has them if the queue is full or deleted.
    #[inline]
    #[must_use]
    pub fn is_operator(self) -> bool {
        matches!(self, Self::Copy | Self::Move | Self::Relief | Self::FanOut | Self::Restore { .. })
    }

    /// Whether a refusal could reach no client. Such messages wait for an unavailable queue as long as necessary, and
    /// return to their source if the queue does not store them.
    #[inline]
    #[must_use]
    pub fn is_final(self) -> bool {
        !self.is_client() && !self.is_operator()
    }

    /// Whether a client waits until the target has stored these committed messages.
    #[inline]
    #[must_use]
    pub fn is_commit(self) -> bool {
        matches!(self, Self::HalfMessage(_) | Self::Transaction(_))
    }
}
