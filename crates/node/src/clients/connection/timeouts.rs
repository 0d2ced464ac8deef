//! Delivery acknowledgement timeout: requeues the messages, and closes the channel or cancels the consumer
//! (RabbitMQ: Consumers, Delivery Acknowledgement Timeout).

use arc_swap::ArcSwap;
use warren_broker::channel::unacked::{AckTimeout, DeliverySource};
use warren_broker::topology::QueueEntry;
use warren_config::Config;
use warren_protocol::error::{AmqpError, precondition_failed};

use super::context::Context;
use crate::base::current_topology::CurrentTopology;
use crate::base::inputs::DueReply;

/// Maximum time between checks, because the timeout of a queue may change while messages are unacknowledged.
const CHECK_INTERVAL_MAX_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct AckTimeouts {
    check_at_ms: Option<u64>,
    /// The earliest time at which a delivery can time out, as of the last check.
    due_at_ms: Option<u64>,
    /// A test that advances the time and waits for `due_at_ms`.
    request: Option<DueReply>,
}

impl AckTimeouts {
    /// Schedules a check for unacknowledged deliveries within `after_ms`.
    pub(super) fn schedule_check(&mut self, after_ms: u64, now_ms: u64) {
        let at_ms = now_ms.saturating_add(after_ms.min(CHECK_INTERVAL_MAX_MS));
        self.check_at_ms = Some(self.check_at_ms.map_or(at_ms, |old_ms| old_ms.min(at_ms)));
    }

    pub(super) fn check_at_ms(&self) -> Option<u64> {
        self.check_at_ms
    }

    /// Returns whether a check is due. The caller must then call [`Self::overdue`] for all channels.
    pub(super) fn begin_check(&mut self, now_ms: u64) -> bool {
        let is_due = self.check_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some();
        if is_due {
            self.due_at_ms = None;
        }
        is_due
    }

    /// Notes a request for the next due time, and schedules the check that finds it.
    pub(super) fn add_request(&mut self, reply: DueReply, now_ms: u64) {
        self.request = Some(reply);
        self.schedule_check(0, now_ms);
    }

    pub(super) fn has_request(&self) -> bool {
        self.request.is_some()
    }

    /// Answers the request for the next due time, unless a check is due first.
    pub(super) fn answer_request(&mut self, now_ms: u64) {
        if self.check_at_ms.is_none_or(|at_ms| at_ms > now_ms)
            && let Some(reply) = self.request.take()
        {
            // The requester may have stopped waiting.
            let _ = reply.send(self.due_at_ms);
        }
    }

    /// Returns the source of an overdue delivery and its timeout. If there is none, schedules the next check.
    pub(super) fn overdue(&mut self, context: &Context, number: u16) -> Option<(DeliverySource, u64)> {
        let unacked = &context.channels.get(number)?.unacked;
        let timeouts_ms: Vec<_> = unacked
            .sources()
            .iter()
            .map(|source| {
                ack_timeout_ms(&context.shared.live_config, &context.shared.current_topology, source)
            })
            .collect();
        match unacked.check_timeouts(context.now_ms, &timeouts_ms)? {
            AckTimeout::Exceeded(source) => Some((
                source,
                ack_timeout_ms(&context.shared.live_config, &context.shared.current_topology, &source),
            )),
            AckTimeout::NextCheckIn(left_ms) => {
                let due_at_ms = context.now_ms.saturating_add(left_ms);
                self.due_at_ms = Some(self.due_at_ms.map_or(due_at_ms, |old_ms| old_ms.min(due_at_ms)));
                self.schedule_check(left_ms, context.now_ms);
                None
            }
        }
    }
}

pub(super) fn ack_timed_out(number: u16, timeout_ms: u64) -> AmqpError {
    precondition_failed(format!(
        "delivery acknowledgement on channel {number} timed out. Timeout value used: {timeout_ms} ms. This timeout \
         value can be configured, see consumers doc guide to learn more"
    ))
}

/// Returns the acknowledgement timeout for a source. The consumer's setting precedes that of the queue
/// and of the node.
pub(super) fn ack_timeout_ms(
    live_config: &ArcSwap<Config>,
    current_topology: &CurrentTopology,
    source: &DeliverySource,
) -> u64 {
    let topology = current_topology.snapshot();
    // Messages of a deleted queue cannot be requeued, so they never time out.
    let queue = topology.queue_by_id(source.target.id);
    queue.map_or(u64::MAX, |queue| queue_ack_timeout_ms(live_config, queue, source.timeout_ms))
}

/// Returns the acknowledgement timeout for a queue, given the consumer's own setting.
pub(super) fn queue_ack_timeout_ms(
    live_config: &ArcSwap<Config>,
    queue: &QueueEntry,
    own_ms: Option<u64>,
) -> u64 {
    let timeout_ms = own_ms.or(queue.settings.consumer_timeout_ms);
    let timeout_ms = timeout_ms.unwrap_or_else(|| live_config.load().limits.consumer_timeout_ms);
    if timeout_ms == 0 { u64::MAX } else { timeout_ms }
}
