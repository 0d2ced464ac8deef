//! The reasons for which a connection takes no more input, and what each of them stops.
//!
//! Input passes two stages: it is *read* from the socket into a buffer, and then *handled*. Most reasons stop
//! both.

use super::session::Session;

/// A reason to take no more input. Several may hold at the same time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// The connection is closed, or the protocol machine waits for the result of a login, an open or a close.
    Protocol,
    /// A publish or commit has been parsed, but waits for the end of an alarm. Nothing may overtake it.
    HeldInput,
    /// The client does not read the replies to its earlier requests.
    FullOutput,
    /// Too many returned messages wait for the confirms of earlier publishes.
    HeldReturns,
    /// Earlier publishes wait for a full queue or shard, for the log, or for a commit on other nodes.
    Backpressure,
    /// Routing has taken so long that other tasks must run first.
    TurnOver,
    /// Other connections must finish their large messages first.
    MemoryBudget,
    /// The next input is a publish, and an alarm blocks it.
    Alarm,
}

impl Pause {
    /// Whether one of the pauses that `matters` selects holds for this connection.
    ///
    /// Pauses are not stored, so they cannot disagree with the state that causes them. This runs for each
    /// message, and is inlined so that only the conditions of the selected pauses remain.
    #[inline(always)]
    pub(super) fn any(session: &Session, matters: impl Fn(Self) -> bool) -> bool {
        let Session { context, connection, publisher, budget, block, close_reason, .. } = session;
        matters(Self::Protocol) && (close_reason.is_some() || !connection.wants_input())
            || matters(Self::HeldInput) && block.is_holding()
            || matters(Self::FullOutput) && context.output.is_full_of_responses()
            || matters(Self::HeldReturns) && context.output.is_full_of_held_returns()
            || matters(Self::Backpressure) && publisher.is_waiting()
            || matters(Self::TurnOver) && publisher.is_turn_over()
            || matters(Self::MemoryBudget) && budget.retry_ms().is_some()
            || matters(Self::Alarm) && block.is_blocked(connection)
    }

    /// Whether the socket stays unread. The two exceptions end only when the upkeep handles input again, and
    /// it does that only for a connection that may read.
    #[inline(always)]
    pub(super) fn stops_reading(self) -> bool {
        !matches!(self, Self::HeldInput | Self::TurnOver)
    }

    /// Whether input that has been read stays in the buffer. It needs no further memory from the budget, and
    /// during an alarm each input is checked by itself.
    #[inline(always)]
    pub(super) fn stops_handling(self) -> bool {
        !matches!(self, Self::MemoryBudget | Self::Alarm)
    }

    /// Whether the connection waits for queues or other connections. The API shows this as the state `flow`.
    #[inline(always)]
    pub(super) fn waits_for_others(self) -> bool {
        matches!(self, Self::HeldReturns | Self::Backpressure | Self::MemoryBudget)
    }

    /// Whether missing heartbeats are the broker's doing, and so do not mean that the client is dead.
    pub(super) fn excuses_silence(self) -> bool {
        self.waits_for_others() || self == Self::Alarm
    }
}
