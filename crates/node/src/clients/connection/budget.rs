//! A memory budget that all connections share limits how many large messages are received at a time.

use std::future::poll_fn;
use std::task::Poll;

use warren_protocol::inbound::LARGE_BODY_BYTES;

use super::Client;
use super::context::Context;
use super::session::Session;
use crate::base::refused_publishes::RefusalReason;
use crate::base::resources::large_message_budget::Usage;

/// Time after which a small decrease of the usage is reported. An idle connection wakes once after this time.
const USAGE_REPORT_INTERVAL_MS: u64 = super::IDLE_AFTER_MS;

/// While much output waits, it is checked at this interval, because a translator writes it without a turn.
const OUTPUT_CHECK_INTERVAL_MS: u64 = 250;

/// A connection's share of the budget.
#[derive(Default)]
pub(super) struct BudgetShare {
    usage: Usage,
    /// When it was last reported.
    reported_ms: u64,
    /// Reading waits for the budget. The request is repeated at this time.
    retry_ms: Option<u64>,
    /// The most output that has waited since there was little. A message stays in memory until its last byte is written.
    output_bytes: usize,
}

impl BudgetShare {
    /// Gives the share back.
    pub(super) fn leave(&mut self, context: &Context) {
        self.retry_ms = None;
        self.set_usage(context, Usage::default());
        self.report_output(context, 0);
    }

    /// Reports the output that waits for the client.
    pub(super) fn report_output(&mut self, context: &Context, bytes: usize) {
        let bytes = if bytes < LARGE_BODY_BYTES { 0 } else { bytes.max(self.output_bytes) };
        if std::mem::replace(&mut self.output_bytes, bytes) != bytes {
            let user = &context.access.identity().name;
            context.shared.resources.output_budget.set_usage(&context.link, user, Usage::new(bytes, 0));
        }
    }

    /// Returns when to report the output again, if it has just been reported.
    pub(super) fn next_output_report_ms(&self, context: &Context) -> Option<u64> {
        (self.output_bytes > 0).then_some(context.steady_ms + OUTPUT_CHECK_INTERVAL_MS)
    }

    pub(super) fn is_used(&self) -> bool {
        !self.usage.is_empty()
    }

    /// Reports the connection's usage if it differs much from the last report, if that is old, or if others wait for it.
    pub(super) fn report(&mut self, context: &Context, usage: Usage) {
        if usage.differs_much_from(self.usage)
            || context.shared.resources.large_message_budget.is_exceeded()
            || context.steady_ms >= self.reported_ms + USAGE_REPORT_INTERVAL_MS
        {
            self.set_usage(context, usage);
        }
    }

    fn set_usage(&mut self, context: &Context, usage: Usage) {
        self.reported_ms = context.steady_ms;
        if std::mem::replace(&mut self.usage, usage) != usage {
            context.shared.resources.large_message_budget.set_usage(
                &context.link,
                &context.access.identity().name,
                usage,
            );
        }
    }

    /// Returns a time while reading must wait until other connections have finished their large messages.
    pub(super) fn retry_ms(&self) -> Option<u64> {
        self.retry_ms
    }
}

impl Client {
    /// Returns the memory for incomplete messages, open transactions, and large messages that wait for their shard.
    #[inline]
    pub(super) fn usage(&self) -> Usage {
        let Session { publisher, block, .. } = &self.session;
        let unhandled_bytes =
            self.read.len() - self.consumed + block.held_large_bytes() + self.socket.incomplete_bytes();
        let incomplete_bytes =
            self.inbound.incomplete_bytes() + publisher.transaction_bytes() + unhandled_bytes;
        Usage::new(incomplete_bytes, publisher.sent_large_bytes())
    }

    /// Reports the memory used for incomplete messages and open transactions, and requests permission to
    /// continue.
    pub(super) async fn update_budget(&mut self) {
        let usage = self.usage();
        let Session { context, publisher, budget: share, block, .. } = &mut self.session;
        share.report(context, usage);
        let budget = &context.shared.resources.large_message_budget;
        // A blocked client that leaves has sent all that it will send, so it completes its message at once.
        if share.usage.is_empty() || !budget.is_exceeded() || block.is_leaving() {
            share.retry_ms = None;
            return;
        }
        // Connections without input do not wait in the queue for the budget.
        let has_input = poll_fn(|cx| Poll::Ready(self.socket.poll_read_ready(cx).is_ready())).await;
        share.retry_ms = if publisher.is_waiting() {
            // Reading is stopped by a full shard already. The connection keeps its place.
            budget.keep_turn(&context.link);
            None
        } else if !has_input {
            budget.yield_turn(&context.link, context.steady_ms);
            None
        } else {
            budget.try_continue(&context.link, context.steady_ms).err()
        };
    }

    /// Drops incomplete messages of a closed connection. The client may take long to answer the close.
    pub(super) fn drop_incomplete_if_closed(&mut self) {
        if self.inbound.incomplete_bytes() > 0 && !self.session.connection.is_running() {
            self.session.context.count_refused(RefusalReason::ChannelClosed, self.inbound.skip_bodies());
            self.session.budget.leave(&self.session.context);
        }
    }
}
