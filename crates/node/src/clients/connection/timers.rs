//! The table of all deadlines of a connection. The earliest of them is the time of the next
//! [upkeep](super::upkeep).
//!
//! A deadline stays with the part that sets it, and the upkeep lets each part check its own. So a timer that
//! is added here only makes sure that the task wakes in time.

use super::driver::Driver;
use super::session::Session;
use super::{Client, IDLE_AFTER_MS};

/// A reason to wake a connection that has no input.
#[derive(Clone, Copy)]
enum Timer {
    /// A heartbeat is due or overdue, or the handshake or the close takes too long.
    Protocol,
    /// The token of the user expires.
    Token,
    /// The client has read nothing for `limits.send_timeout_ms`.
    Send,
    /// The remaining output of a closed connection is given up.
    Flush,
    /// The connection asks again for the memory to continue a large message.
    MemoryBudget,
    /// The size of the waiting output is reported again.
    OutputReport,
    /// A translator that waits for the broker checks whether its client has gone.
    Translator,
    /// A delivery may have exceeded its acknowledgement timeout.
    Acknowledgement,
    /// A wait for a full receiver or for the cluster's declarations ends, or a pending commit checks its
    /// client.
    Publisher,
    /// A blocked connection checks whether its client is leaving, or has its turn to resume.
    Alarm,
    /// An idle connection frees its buffers.
    Idle,
}

/// The [two times](crate::base::clock) of a node. They differ only when a test has advanced the time.
enum TimeBase {
    /// For deadlines that a test can skip to.
    Node,
    /// For deadlines that concern the real client, which has not been silent for an hour just because a test
    /// has skipped one.
    Steady,
}

impl Timer {
    const ALL: [Self; 11] = [
        Self::Protocol,
        Self::Token,
        Self::Send,
        Self::Flush,
        Self::MemoryBudget,
        Self::OutputReport,
        Self::Translator,
        Self::Acknowledgement,
        Self::Publisher,
        Self::Alarm,
        Self::Idle,
    ];

    /// Returns the time that this timer uses, and its deadline if it is running.
    fn deadline(self, client: &Client) -> (TimeBase, Option<u64>) {
        use TimeBase::{Node, Steady};
        let Session { context, connection, publisher, ack_timeouts, budget, block, .. } = &client.session;
        match self {
            Self::Protocol => (Steady, connection.next_timeout()),
            Self::Token => (Steady, client.session.token_expires_at_ms()),
            Self::Send => (Steady, context.output.send_timeout_at_ms()),
            Self::Flush => (Steady, context.output.flush_timeout_at_ms()),
            Self::MemoryBudget => (Steady, budget.retry_ms()),
            Self::OutputReport => (Steady, budget.next_output_report_ms(context)),
            Self::Translator => (Steady, client.socket.driver().and_then(Driver::check_at_ms)),
            Self::Acknowledgement => (Node, ack_timeouts.check_at_ms()),
            Self::Publisher => (Node, publisher.check_at_ms()),
            Self::Alarm => (Node, block.check_at_ms()),
            Self::Idle => (Node, (!client.has_released_buffers).then_some(client.active_ms + IDLE_AFTER_MS)),
        }
    }
}

/// Returns the earliest deadline, as a steady time.
pub(super) fn next_deadline_ms(client: &Client) -> Option<u64> {
    let advanced_ms = client.session.context.shared.clock.advanced_ms();
    let steady_deadline = |timer: Timer| match timer.deadline(client) {
        (TimeBase::Steady, at_ms) => at_ms,
        (TimeBase::Node, at_ms) => at_ms.map(|at_ms| at_ms.saturating_sub(advanced_ms)),
    };
    Timer::ALL.into_iter().filter_map(steady_deadline).min()
}
