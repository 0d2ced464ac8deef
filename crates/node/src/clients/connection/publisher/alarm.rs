//! Finds out whether a publish may be stored: how much it needs of the [budget for alarms](crate::base::resources::alarm_budget),
//! and whether it goes to a [group without a majority](crate::base::resources::missing_majorities).

use warren_broker::ids::TargetQueue;
use warren_protocol::inbound::Publish;
use warren_protocol::properties::Properties;

use super::Publisher;
use super::headers::routing_headers;
use super::named::Waiting;
use super::routing::{PublishRoute, RouteParts};
use crate::base::resources::disk_budget::copied_bytes;
use crate::base::resources::missing_majorities::Majority;
use crate::clients::connection::context::Context;

/// Bytes that a stored message needs besides its content, so that empty ones count too.
const OVERHEAD_BYTES: usize = 64;

impl Publisher {
    /// Returns whether a publish may be stored during an alarm, and if so takes all its copies from the budget.
    ///
    /// The publish is routed for this, and again when it is stored. That costs time only during an alarm.
    pub(in crate::clients::connection) fn pass_alarm(
        &mut self,
        context: &mut Context,
        publish: &Publish<'_>,
    ) -> bool {
        // An invalid publish passes, because it only causes an error.
        self.needed_bytes(context, publish).is_none_or(|bytes| context.shared.resources.pass_alarm(bytes))
    }

    /// Returns the queues of a publish that have no majority. Its body does not matter.
    pub(in crate::clients::connection) fn targets_without_majority(
        &mut self,
        context: &mut Context,
        publish: &Publish<'_>,
    ) -> Vec<TargetQueue> {
        let (route, channel) = (self.route_ahead(context, publish), context.channels.get(publish.channel));
        let Some((route, channel)) = route.zip(channel) else { return Vec::new() };
        let RouteParts { targets, waiting_queues, .. } = route.parts(&channel.routes);
        let missing = &context.shared.resources.alarms.missing_majorities;
        let lacks_majority = |target: &&TargetQueue| missing.contains(Majority::Queues(target.shard));
        targets.iter().chain(waiting_queues).filter(lacks_majority).copied().collect()
    }

    fn route_ahead(&mut self, context: &mut Context, publish: &Publish<'_>) -> Option<PublishRoute> {
        let properties = Properties::parse(publish.header).ok()?;
        let keys = properties.headers.map(routing_headers).transpose().ok()?.unwrap_or_default();
        self.router.route(context, !self.watchers.any(), publish, &properties, &keys).ok()
    }

    /// Returns the size of all copies of a publish, or `None` if it cannot be routed.
    pub(in crate::clients::connection) fn needed_bytes(
        &mut self,
        context: &mut Context,
        publish: &Publish<'_>,
    ) -> Option<u64> {
        let route = self.route_ahead(context, publish)?;
        let channel = context.channels.get(publish.channel)?;
        let RouteParts { targets, replies, waiting_queues, .. } = route.parts(&channel.routes);
        let shared = &*context.shared;
        // A resolution or cancellation is not stored, and may be the only way to end the alarm. It needs memory only
        // while it waits in a mailbox. If that is full, connections that leave at once could add any number of them.
        if route.waiting().is_some_and(Waiting::is_only_request)
            && waiting_queues.iter().all(|queue| shared.queues.of(*queue).has_capacity())
        {
            return Some(0);
        }
        let Publish { exchange, routing_key, header, body, .. } = publish;
        let bytes = OVERHEAD_BYTES + exchange.len() + routing_key.len() + header.len() + body.len();
        let queued_bytes = copied_bytes(&shared.queues, targets, bytes)
            + copied_bytes(&shared.queues, waiting_queues, bytes);
        // A message without a target still takes memory while it is read.
        Some((queued_bytes + replies.len() as u64 * bytes as u64).max(bytes as u64))
    }
}
