//! Publishes to exchanges with deduplication. The exchange's internal queue checks each message before it is
//! routed.

use warren_core::broker::batch::Batch;
use warren_core::broker::channel::ChannelId;
use warren_core::broker::deduplication::has_passed_exchange;
use warren_core::broker::named::Request;
use warren_core::broker::topology::DedupCheck;
use warren_core::protocol::error::{AmqpError, precondition_failed};
use warren_core::protocol::properties;

use super::order::Detour;
use super::routing::UncachedRoute;
use super::{Publisher, RoutedPublish, text};
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::{DedupRequest, QueueRequest};
use crate::clients::connection::context::{Context, channel_not_open};

impl Publisher {
    /// Sends a message through the internal queue. Messages without an ID take the same path, so that all
    /// keep their order.
    pub(super) fn publish_deduplicated(
        &mut self,
        context: &mut Context,
        RoutedPublish { publish, message, delayed, .. }: RoutedPublish<'_>,
        route: &UncachedRoute,
        check: &DedupCheck,
    ) -> Result<(), AmqpError> {
        if context.channel(publish.channel)?.transaction.is_some() {
            // Deduplication takes effect immediately, so it cannot wait for a commit.
            let exchange = text(publish.exchange);
            return Err(precondition_failed(format!(
                "exchange '{exchange}' uses deduplication, which does not support transactions"
            )));
        }
        let queue = check.internal_queue;
        let channel = context.channels.get_mut(publish.channel).ok_or_else(channel_not_open)?;
        let channel_id = ChannelId { number: publish.channel, epoch: channel.epoch };
        let confirm = channel.confirms.as_mut().map(|confirms| confirms.publish(1, 1, publish.mandatory));
        if let (Some(confirm), Some(_)) = (confirm, self.unverified.version()) {
            // If the message had to be repeated later, it would be dropped as a duplicate.
            context.count_refused(RefusalReason::QueueUnavailable, 1);
            context.on_confirmed(channel_id, &[(confirm, 1)], false);
            return Ok(());
        }
        let is_returned = publish.mandatory && route.is_unroutable();
        let confirm = self.confirm_for(is_returned.then_some(message), channel_id, confirm);
        let headers = properties::headers(message.header);
        let id = check.deduplication.message_id(Some(headers)).filter(|_| !route.waiting.is_only_request());
        // A message that returns has the ID of its first publish, but it may be the only copy that is left.
        let id = id.filter(|_| !has_passed_exchange(headers, publish.exchange));
        let cancellation = route
            .waiting
            .request()
            .zip(route.info.own_delay_queue)
            .map(|(action, queue)| (queue.id, Request::of(action, delayed.header, false)));
        let delay_queues = if cancellation.is_some() { &[] } else { &route.info.delay_queues[..] };
        let without_targets = (*message, &[][..]);
        let forms = [(*message, &*route.targets), (*delayed, delay_queues)];
        // A message that may be returned stays in memory until the response, so its size must count for back-pressure.
        let forms = forms
            .iter()
            .filter(|(_, targets)| !targets.is_empty())
            .chain((is_returned || cancellation.is_some()).then_some(&without_targets));
        let mut batch = Batch::of(forms.clone().map(|(message, _)| *message));
        batch.publisher = super::publisher_id(context);
        let check = Box::new(DedupRequest {
            id: id.map(|id| id.to_vec()),
            id_expires_at_ms: check.deduplication.expires_at_ms(Some(headers), context.now_ms),
            targets: forms.map(|(_, targets)| targets.iter().map(|target| target.id).collect()).collect(),
            cancellation,
            is_returned,
        });
        let targets = route.targets.iter().chain(&route.info.delay_queues).copied().collect();
        let detour = Detour {
            internal_queue: queue,
            targets,
            request: QueueRequest::Deduplicate { batch, check },
            confirm,
        };
        if !self.outgoing.is_empty() {
            self.send_batches(context);
        }
        self.order.send_detour(context, &mut self.full_receivers, detour);
        Ok(())
    }
}
