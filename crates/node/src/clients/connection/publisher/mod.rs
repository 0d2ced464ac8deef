//! `basic.publish`: checks, routing and batching.
//!
//! - `headers`: headers that affect routing, and those that the broker changes
//! - `routing`: finds the targets
//! - `cache`: fast path for repeated publishes
//! - `large`: publishes whose body is not copied
//! - `named`: delayed messages with an ID, and transactional messages
//! - `order`: holds back a message until the log has its body, and remembers which other nodes have got messages
//! - `shovel`: publishes of shovels to several queues
//! - `transaction`: publishes and settlements that wait for `tx.commit`
//! - `unverified`: publishes while the node may not know all declarations
//! - `backpressure`: stops reading while a receiver is over its limit
//! - `alarm`: publishes that may pass an alarm
//! - `firehose`: message tracing

mod alarm;
mod backpressure;
mod cache;
mod firehose;
mod headers;
mod large;
mod named;
mod order;
mod routing;
mod shovel;
mod transaction;
mod unverified;

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::batch::{Batch, Message, Role};
use warren_broker::channel::ChannelId;
use warren_broker::channel::confirm::ConfirmTracker;
use warren_broker::channel::outgoing::{OutgoingBatches, PendingConfirms};
use warren_broker::channel::routes::RouteCache;
use warren_broker::ids::TargetQueue;
use warren_broker::source::Source;
use warren_protocol::error::{AmqpError, Cause, precondition_failed};
use warren_protocol::frame_templates::FrameTemplate;
use warren_protocol::inbound::Publish;
use warren_protocol::properties::{Properties, PropertiesError};
use warren_protocol::reply_code::ReplyCode;
use warren_storage::shared_buffers::{SHARED_BYTES_MIN, share};

use self::backpressure::{FullReceiver, FullReceivers};
use self::cache::PublishCache;
pub use self::headers::check_properties;
use self::headers::{RoutingHeaders, due_at_ms, rewrite_header, routing_headers};
use self::large::PreparedPublish;
use self::named::MandatoryRequests;
use self::order::PublishOrder;
pub(super) use self::routing::route_error;
use self::routing::{PublishRoute, RouteParts, Router};
use self::transaction::OpenTransactions;
use self::unverified::UnverifiedPublishes;
use super::context::{Context, channel_not_open};
use super::pending_commit::PendingCommit;
use crate::base::cluster::ClusterState;
use crate::base::connections::replies::{RemoteReply, ReplyRoute};
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::{QueueRequest, ReplyTo};
use crate::base::resources::disk_budget::copied_bytes;
use crate::base::statistics::FailureRecorder;

/// Open batches are sent when they reach this size, even in the middle of a read.
const OPEN_BATCH_BYTES_MAX: usize = 256 * 1024;

/// After this number of steps for routing messages, other tasks have their turn. Cached routes take none.
const ROUTING_STEPS_PER_TURN: usize = 10_000;

/// Users with this tag may set another user's name in `user_id`.
const IMPERSONATOR_TAG: &str = "impersonator";

/// The publishes of a connection until their queues have them.
#[derive(Default)]
pub(super) struct Publisher {
    router: Router,
    outgoing: OutgoingBatches,
    cache: PublishCache,
    order: PublishOrder,
    mandatory_requests: MandatoryRequests,
    unverified: UnverifiedPublishes,
    transactions: OpenTransactions,
    pending_commit: Option<Box<PendingCommit>>,
    /// Receivers over their limit. Reading waits for them.
    full_receivers: FullReceivers,
    /// Bytes of large messages sent since a shard last had capacity.
    sent_large_bytes: usize,
    /// The last result from a queue was a nack.
    was_refused: bool,
    watchers: firehose::Watchers,
}

/// A publish that was checked and routed.
#[derive(Clone, Copy)]
struct RoutedPublish<'a> {
    publish: &'a Publish<'a>,
    message: &'a Message<'a>,
    /// The form in which it waits in the internal queues of exchanges.
    delayed: &'a Message<'a>,
    route: &'a PublishRoute,
}

impl RoutedPublish<'_> {
    /// Whether the broker has left the header unchanged. Only then can the record be built in the receive
    /// buffer.
    #[inline]
    fn has_received_header(self) -> bool {
        self.message.header.as_ptr() == self.publish.header.as_ptr()
    }
}

impl Publisher {
    /// Prepares the publishes of one read.
    pub(super) fn begin_turn(&mut self, context: &Context) {
        self.router.begin_turn();
        self.unverified.check_declarations(context);
    }

    /// Whether this node was not up to date at the beginning of the turn.
    #[inline]
    pub(super) fn is_unverified(&self) -> bool {
        self.unverified.version().is_some()
    }

    /// Whether confirms wait until this node is up to date.
    pub(super) fn has_unverified(&self) -> bool {
        !self.unverified.is_empty()
    }

    /// Whether routing has taken so long that other tasks must have their turn.
    #[inline]
    pub(super) fn is_turn_over(&self) -> bool {
        self.router.steps() >= ROUTING_STEPS_PER_TURN
    }

    /// Whether reading must wait for a full receiver, a commit, or the body of a large message.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        !self.full_receivers.is_empty() || self.order.is_holding() || self.pending_commit.is_some()
    }

    pub(super) fn pending_commit(&mut self) -> &mut Option<Box<PendingCommit>> {
        &mut self.pending_commit
    }

    pub(super) fn check_backpressure(&mut self, context: &Context) {
        if self.order.can_release() {
            self.send_held(context);
        }
        self.full_receivers.check(&context.shared.queues, &context.shared.resources, context.now_ms);
        if !self.is_waiting() {
            self.sent_large_bytes = 0;
        }
    }

    /// Waits until the first full receiver has capacity, or held messages can be sent. Pending if there are none.
    pub(super) fn capacity_available(&self, context: &Context) -> impl Future<Output = ()> + use<> {
        let can_release = self.order.can_release();
        let first = self.full_receivers.first().map(|first| (first.clone(), Arc::clone(&context.shared)));
        async move {
            match first {
                _ if can_release => {}
                Some((receiver, shared)) => {
                    receiver.capacity_available(&shared.queues, &shared.resources).await;
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Sends the message that waits for the log. A connection that ends calls this without waiting.
    pub(super) fn send_held(&mut self, context: &Context) {
        self.order.release(context, &mut self.full_receivers);
    }

    /// See [`UnverifiedPublishes::verify`].
    pub(super) fn verify(&mut self, context: &mut Context) -> bool {
        self.transactions.verify(context);
        self.unverified.verify(context)
    }

    /// Returns when backpressure, unverified publishes or a pending commit must be checked without an input.
    pub(super) fn check_at_ms(&self) -> Option<u64> {
        let commit_ms = self.pending_commit.as_deref().map(PendingCommit::check_at_ms);
        [self.full_receivers.check_at_ms(), self.unverified.check_at_ms(), commit_ms]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn transaction_bytes(&self) -> usize {
        self.transactions.bytes()
    }

    pub(super) fn sent_large_bytes(&self) -> usize {
        self.sent_large_bytes
    }

    #[inline]
    pub(super) fn is_traced(&self) -> bool {
        self.watchers.is_traced
    }

    pub(super) fn clear_cache(&mut self) {
        self.cache.clear();
    }

    /// Notes whether more input has arrived behind the next publish. Only such publishes are cached.
    #[inline]
    pub(super) fn expect_more(&mut self, has_more_input: bool) {
        self.cache.expect_more(has_more_input);
    }

    /// Adds the last publish to the cache if it has a template.
    #[inline]
    pub(super) fn learn(&mut self, template: impl FnOnce() -> Option<FrameTemplate>) {
        self.cache.learn(template);
    }

    /// Clears cached routes, so that the next publishes are routed again.
    pub(super) fn clear_routes(&mut self, context: &mut Context) {
        self.cache.clear();
        context.channels.iter_mut().for_each(|channel| channel.routes = RouteCache::default());
    }

    /// Frees empty buffers and cached routes.
    pub(super) fn release_buffers(&mut self, context: &mut Context) {
        self.outgoing.release_memory();
        self.clear_routes(context);
    }

    /// A queue has stored or rejected messages.
    pub(super) fn on_result(&mut self, context: &mut Context, confirm: &PendingConfirms, is_accepted: bool) {
        self.was_refused = !is_accepted;
        match confirm.channel {
            Some(channel) => context.on_confirmed(channel, &confirm.ranges, is_accepted),
            None => self.mandatory_requests.on_result(context, confirm, is_accepted),
        }
    }

    /// Whether a request that the channel has published without confirm mode may still be returned.
    pub(super) fn may_return_unnumbered(&self, channel: ChannelId) -> bool {
        self.mandatory_requests.has_unnumbered(channel)
    }

    /// # Errors
    /// A temporary one if the disks lack the room. Nothing has happened then, and the publish can be repeated.
    #[inline(always)]
    pub(super) fn publish(&mut self, context: &mut Context, publish: &Publish<'_>) -> Result<(), AmqpError> {
        self.check_and_send(context, publish, false).map(drop)
    }

    /// If `is_large`, the message may be returned instead of copied into a batch.
    fn check_and_send(
        &mut self,
        context: &mut Context,
        publish: &Publish<'_>,
        is_large: bool,
    ) -> Result<Option<Box<PreparedPublish>>, AmqpError> {
        if publish.immediate {
            return Err(AmqpError::connection(ReplyCode::NotImplemented, "immediate=true"));
        }
        // The properties are large, so they stay where they were parsed.
        let properties = Properties::parse(publish.header);
        let properties = properties.as_ref().map_err(|error| error.to_amqp_error())?;
        if properties.original.is_some() && !context.endpoint.is_translated() && !context.endpoint.is_shovel {
            return Err(PropertiesError::UnknownFlag.to_amqp_error());
        }
        let (parsed, no_keys) =
            (routing_headers(properties.headers.unwrap_or_default()), RoutingHeaders::default());
        let keys = parsed.as_ref().unwrap_or(&no_keys);
        let route = self.router.route(context, !self.watchers.any(), publish, properties, keys)?;
        // Report permission and missing-exchange errors before header errors, as RabbitMQ does.
        parsed.as_ref().map_err(AmqpError::clone)?;
        let due_at_ms = due_at_ms(properties, context.now_ms)?;
        check_user_id(context, properties)?;
        let reply_name = context.reply_name(publish.channel, properties.reply_to)?;
        let new_header = rewrite_header(publish.header, properties, keys.has_bcc, reply_name.as_deref())?;
        let new_header =
            route.undelayed_header(new_header.as_deref().unwrap_or(publish.header)).or(new_header);
        let message = Message {
            exchange: publish.exchange,
            routing_key: publish.routing_key,
            header: new_header.as_deref().unwrap_or(publish.header),
            body: publish.body,
            enqueued_ms: context.now_ms,
            due_at_ms,
            priority: properties.priority,
            persistent: properties.delivery_mode == Some(2),
            may_be_duplicate: false,
            automatic_deaths: 0,
            role: Role::Message,
        };
        check_disk_budget(context, publish, &route)?;
        if let PublishRoute::Uncached(uncached) = &route
            && uncached.info.is_traced
        {
            self.trace_published(context, &message);
        }
        let routed = RoutedPublish { publish, message: &message, delayed: &message, route: &route };
        let prepared = if let Some(waiting) = route.waiting() {
            // The waiting queue needs the BCC keys for routing after the delay.
            let delayed_header = rewrite_header(publish.header, properties, false, reply_name.as_deref())?;
            let header = delayed_header.as_deref().unwrap_or(publish.header);
            let delayed = waiting.record(&Message { header, ..message });
            self.send(context, RoutedPublish { delayed: &delayed, ..routed }, false)?
        } else {
            self.send(context, routed, is_large)?
        };
        let parts = route.parts(&context.channel(publish.channel)?.routes);
        let (copies, is_unroutable) = (parts.targets.len() + parts.waiting_queues.len(), parts.is_unroutable);
        context.count_publish(publish, copies, is_unroutable);
        // With an expiration, the message may reach a delayed exchange as a dead letter.
        if keys.has_delay && route.waiting().is_none() && due_at_ms.is_none() && !is_unroutable {
            context.note_undelayed(publish.exchange, properties.headers.unwrap_or_default());
        }
        if self.watchers.is_tapped {
            context.shared.events.offer_to_taps(context.access.vhost(), &message, !is_unroutable);
        }
        match route {
            // Publishes with a direct reply name are checked each time, because the reply consumer may be
            // gone.
            PublishRoute::Cached(index) if reply_name.is_none() => {
                self.cache_publish(context, publish, &message, index);
            }
            PublishRoute::Uncached(route) if self.watchers.is_traced => {
                self.trace_publish(context, publish.channel, &message, &route.targets);
            }
            _ => {}
        }
        Ok(prepared)
    }

    /// Appends a publish to the open batches of its queues. If `is_large`, it may be returned instead, so
    /// that its body need not be copied.
    #[inline(always)]
    fn send(
        &mut self,
        context: &mut Context,
        routed: RoutedPublish<'_>,
        is_large: bool,
    ) -> Result<Option<Box<PreparedPublish>>, AmqpError> {
        let RoutedPublish { publish, message, route, .. } = routed;
        let channel = context.channel(publish.channel)?;
        if channel.transaction.is_some() {
            return self.add_to_transaction(context, routed).map(|()| None);
        }
        if route.parts(&channel.routes).has_deduplicating_target() {
            self.send_settled_in_order(context);
        }
        if context.endpoint.is_shovel && self.publish_for_shovel(context, routed) {
            return Ok(None);
        }

        let channel = context.channels.get_mut(publish.channel).ok_or_else(channel_not_open)?;
        let channel_id = ChannelId { number: publish.channel, epoch: channel.epoch };
        let parts = route.parts(&channel.routes);
        let RouteParts { targets, replies, waiting_queues, is_unroutable } = parts;
        let number =
            channel.confirms.as_mut().map(|confirms| self.begin_confirm(confirms, channel_id, routed, parts));
        let encode = |records: &mut Vec<u8>| message.encode(records);
        let mut prepared = None;
        if is_large && routed.has_received_header() {
            prepared = Some(PreparedPublish::new(&context.shared, message, channel_id, targets, number));
        } else if let Some(route) = route.route(&channel.routes) {
            self.outgoing.append_to_all(channel_id, route, message.persistent, number, encode);
        }

        if !replies.is_empty() {
            self.send_replies(
                &context.shared.failures,
                context.shared.cluster.as_deref(),
                context.access.vhost(),
                replies,
                message.enqueued_ms,
                encode,
            );
        }
        let awaits_queues = !targets.is_empty() || !waiting_queues.is_empty();
        if let Some(waiting) = route.waiting() {
            self.send_waiting(context, routed, waiting, channel_id, number);
        }
        if is_unroutable && publish.mandatory {
            context.return_unroutable(publish.channel, number, message);
        }
        if !awaits_queues {
            context.write_confirms(publish.channel);
        }
        if self.outgoing.bytes() > OPEN_BATCH_BYTES_MAX {
            self.send_batches(context);
        }
        Ok(prepared)
    }

    /// Registers a publish in confirm mode, and returns its publish number.
    #[inline(always)]
    fn begin_confirm(
        &mut self,
        confirms: &mut ConfirmTracker,
        channel: ChannelId,
        RoutedPublish { publish, route, .. }: RoutedPublish<'_>,
        parts: RouteParts<'_>,
    ) -> u64 {
        let copies = parts.targets.len() + parts.waiting_queues.len();
        let queues = copies - usize::from(route.is_retained());
        let is_unverified = self.is_unverified();
        // The verification counts as one more result.
        let number = confirms.publish(copies + usize::from(is_unverified), queues, publish.mandatory);
        if is_unverified && parts.is_unroutable {
            // A matching queue may exist.
            confirms.complete(&[(number, 1)], false);
        } else if is_unverified {
            self.unverified.add(channel, number);
        }
        number
    }

    /// Sends a reply, encoded by `encode`, to its receivers. Notes one that is full, if any.
    #[inline(never)]
    fn send_replies(
        &mut self,
        failures: &FailureRecorder,
        cluster: Option<&ClusterState>,
        vhost: &str,
        routes: &[ReplyRoute],
        now_ms: u64,
        encode: impl Fn(&mut Vec<u8>),
    ) {
        let mut full_receiver = None;
        for route in routes {
            match route {
                ReplyRoute::Local(requester) => {
                    if !requester.reply(now_ms, &encode) {
                        failures.count_refused(RefusalReason::ReplyDropped, vhost, None, 1);
                    }
                    if !requester.has_capacity() && requester.may_accept(now_ms) {
                        full_receiver = Some(FullReceiver::Requester(
                            Arc::clone(requester),
                            requester.wait_until_ms(now_ms),
                        ));
                    }
                }
                ReplyRoute::Remote(node, name) => {
                    let mut record = Vec::new();
                    encode(&mut record);
                    let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
                    let reply = RemoteReply { vhost: text(vhost), name: text(name), record: record.into() };
                    if let Some(cluster) = cluster {
                        cluster.other_nodes().send_reply(*node, reply);
                    }
                }
            }
        }
        if let Some(full) = full_receiver {
            self.full_receivers.add(full);
        }
    }

    /// Sends the open batches to their shards.
    fn send_batches(&mut self, context: &Context) {
        let Self { outgoing, order, full_receivers, .. } = self;
        // The first batches have the same records, one for each queue of a fanout.
        let sharing_queues = outgoing.sharing_queues();
        let (mut position, mut records) = (0, None);
        outgoing.close_all(|mut closed| {
            if position < sharing_queues && closed.batch.records.len() >= SHARED_BYTES_MIN {
                let own = closed.batch.records;
                closed.batch.records = records.get_or_insert_with(|| share(own, sharing_queues)).clone();
            }
            position += 1;
            order.send_batch(context, full_receivers, closed);
        });
    }

    /// Sends earlier settlements before the next publish. Otherwise a client could not acknowledge a message
    /// and publish its ID again.
    fn send_settled_in_order(&mut self, context: &mut Context) {
        if context.channels.iter().any(|(_, channel)| channel.unacked.has_settled()) {
            self.send_pending(context);
        }
    }

    /// Sends everything collected from earlier inputs: first messages, then settlements.
    #[inline(always)]
    pub(super) fn send_pending(&mut self, context: &mut Context) {
        if !self.outgoing.is_empty() {
            self.send_batches(context);
        }
        context.send_settled();
    }
}

/// Returns the number by which queues distinguish this connection from others.
fn publisher_id(context: &Context) -> u32 {
    // The upper half of a connection's ID names its node.
    u32::try_from((context.link.id ^ context.link.id >> 32) & 0xffff_ffff).unwrap_or(0)
}

#[inline(always)]
fn publish_request(context: &Context, batch: Batch) -> QueueRequest {
    let source = if context.endpoint.is_shovel { Source::Shovel } else { Source::Publisher };
    QueueRequest::publish(Batch { publisher: publisher_id(context), ..batch }, source)
}

/// Sends a request to its shard, and notes the shard if it is full.
#[inline(always)]
fn send_now(
    context: &Context,
    full: &mut FullReceivers,
    target: TargetQueue,
    request: QueueRequest,
    confirm: Option<PendingConfirms>,
) {
    if target.is_best_effort {
        return send_best_effort(context, full, target, request, confirm);
    }
    let bytes = request.message_bytes();
    context.shared.queues.send_messages(target, request, reply_to(context, confirm));
    full.note_sent(&context.shared, target, bytes);
}

/// Confirms messages for MQTT subscriptions with QoS 0 at once. They are dropped while their node makes no progress, so that it
/// cannot stop the publisher.
#[inline(never)]
fn send_best_effort(
    context: &Context,
    full: &mut FullReceivers,
    target: TargetQueue,
    request: QueueRequest,
    confirm: Option<PendingConfirms>,
) {
    let (shared, bytes) = (&context.shared, request.message_bytes());
    reply_to(context, confirm).complete(true);
    if full.is_stalled(&shared.queues, target) {
        shared.failures.count_refused_by(RefusalReason::QueueUnavailable, target.id, request.publish_count());
    } else {
        shared.queues.send_messages(target, request, ReplyTo::None);
        full.note_sent(shared, target, bytes);
    }
}

#[inline(always)]
fn reply_to(context: &Context, confirm: Option<PendingConfirms>) -> ReplyTo {
    confirm.map_or(ReplyTo::None, |confirm| ReplyTo::Publisher(Arc::clone(&context.link), confirm))
}

/// The protocol layer has validated that names are UTF-8.
fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap_or_default()
}

/// Fails for a message whose copies would not fit on the disks.
#[inline(always)]
fn check_disk_budget(
    context: &Context,
    publish: &Publish<'_>,
    route: &PublishRoute,
) -> Result<(), AmqpError> {
    let channel = context.channels.get(publish.channel).ok_or_else(channel_not_open)?;
    let RouteParts { targets, waiting_queues, .. } = route.parts(&channel.routes);
    let (shared, bytes) = (&*context.shared, publish.header.len() + publish.body.len());
    let copied =
        copied_bytes(&shared.queues, targets, bytes) + copied_bytes(&shared.queues, waiting_queues, bytes);
    let queues = targets.len() + waiting_queues.len();
    shared.resources.disk_budget.check(copied, || format!("a message of {bytes} bytes for {queues} queues"))
}

fn check_user_id(context: &Context, properties: &Properties<'_>) -> Result<(), AmqpError> {
    match properties.user_id {
        Some(user)
            if user != context.access.user().as_bytes()
                && !context.access.identity().has_tag(IMPERSONATOR_TAG) =>
        {
            Err(precondition_failed(format!(
                "user_id property set to '{}' but authenticated user was '{}'",
                String::from_utf8_lossy(user),
                context.access.user()
            ))
            .with_cause(Cause::WrongUserId))
        }
        Some(_) | None => Ok(()),
    }
}
