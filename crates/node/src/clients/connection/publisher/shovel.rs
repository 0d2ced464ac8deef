//! Publishes of this node's shovels that match several queues.
//!
//! `basic.nack` does not say which queue has refused a message. A shovel would publish it again and again, and the
//! queues with room would get a copy each time. So these messages travel like those of a job: the shovel gets a nack
//! only if no queue has taken one, see `queues/routed_transfers.rs`.

use std::sync::Arc;
use std::time::Duration;

use warren_broker::batch::Role;
use warren_broker::channel::ChannelId;
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::source::Source;
use warren_platform::task;

use super::routing::PublishRoute;
use super::{Publisher, RoutedPublish, reply_to};
use crate::clients::connection::context::Context;
use crate::queues::routed_transfers::{Arrived, RoutedTransfers};

/// Time for which the result of a message is awaited when the node stops. A shovel completes its messages in that time.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);

impl Publisher {
    /// Sends a message of a shovel. Returns false if it must take the way of an ordinary publish.
    #[expect(clippy::disallowed_methods, reason = "a task for each message in the window of a shovel")]
    pub(super) fn publish_for_shovel(
        &mut self,
        context: &mut Context,
        RoutedPublish { publish, message, delayed, route }: RoutedPublish<'_>,
    ) -> bool {
        // The routes of a shovel are cached only if they have at most one queue.
        let PublishRoute::Uncached(route) = route else { return false };
        let (targets, waiting_queues) = (&route.targets[..], &route.info.waiting_queues[..]);
        let is_plain = targets.len() + waiting_queues.len() > 1
            && matches!(delayed.role, Role::Message | Role::Named)
            && route.waiting.request().is_none()
            && !publish.exchange.is_empty()
            && self.unverified.version().is_none()
            && !self.order.is_holding();
        let Some(channel) = context.channels.get_mut(publish.channel).filter(|_| is_plain) else {
            return false;
        };
        let Some(number) =
            channel.confirms.as_mut().map(|confirms| confirms.publish(1, 1, publish.mandatory))
        else {
            return false;
        };
        let channel = ChannelId { number: publish.channel, epoch: channel.epoch };
        // Earlier publishes must keep their place.
        self.send_batches(context);
        let (shared, mut transfers) =
            (Arc::clone(&context.shared), RoutedTransfers::new(Source::Shovel, None));
        transfers.add(&shared, None, &[(targets, *message), (waiting_queues, *delayed)], 0, false);
        transfers.send_now(&shared.queues);
        for target in targets.iter().chain(waiting_queues) {
            self.order.note_sent(context, *target);
            self.full_receivers.note_sent(&shared, *target, message.length());
        }
        let publisher = reply_to(context, Some(PendingConfirms::of_one(channel, number)));
        task::spawn(async move {
            let arrived = transfers.store(&shared, || shared.shutdown.begun(), STOP_GRACE_PERIOD).await;
            publisher.complete(arrived.into_iter().all(Arrived::has_left));
        });
        true
    }
}
