//! The ways into a queue, and the checks that each of them meets.
//!
//! [`Way::rules`] is the table of `docs/reference/ways-into-a-queue.md`, and `publishing` follows it. Two questions decide a
//! row. Can the sender be refused and keep the message? Then a tenant's share applies. Does the sender repeat messages
//! whose fate it does not know? Only then a known ID or sequence number shows a duplicate. A dead letter or a moved
//! message with a known ID may well be the only copy that is left.
//!
//! A migration has no row here: the messages of a predecessor have passed all checks there, and are always stored.

/// How messages reach a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// From a client. A shovel is a client too, possibly of another broker.
    Publish,
    /// From `tx.commit`.
    Transaction,
    /// A dead letter, or a message whose delay has ended.
    DeadLetter,
    /// A half message that its producer has committed.
    Commit,
    /// An operator's move, copy or redrive.
    Job,
    /// From a backup. A tenant's share does not apply: it was checked when the messages first arrived, and a tenant may
    /// have had the queue to itself then.
    Restore,
}

/// The fate of a message for which a length limit leaves no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WhenFull {
    /// `x-overflow` decides: it pushes out the oldest message, or is refused.
    Overflow,
    /// It is refused also with `drop-head`, so that no message is lost.
    Refuse,
    /// It is never refused. With `drop-head` it pushes out the oldest message.
    Store,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) when_full: WhenFull,
    /// With `reject-publish`, a tenant that has more than its share of the limit is refused.
    pub(super) limits_tenants: bool,
    /// Deduplication and producer sequences drop repeated messages.
    pub(super) drops_duplicates: bool,
}

impl Way {
    #[inline]
    pub(super) const fn rules(self) -> Rules {
        let (when_full, limits_tenants, drops_duplicates) = match self {
            Self::Publish | Self::Transaction => (WhenFull::Overflow, true, true),
            Self::DeadLetter => (WhenFull::Overflow, false, false),
            Self::Job => (WhenFull::Refuse, true, false),
            Self::Restore => (WhenFull::Refuse, false, false),
            Self::Commit => (WhenFull::Store, false, false),
        };
        Rules { when_full, limits_tenants, drops_duplicates }
    }
}
