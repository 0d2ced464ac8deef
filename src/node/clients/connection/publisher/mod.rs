//! `basic.publish`: checks, routing and batching.

use std::sync::Arc;

use bytes::Bytes;

use super::backpressure::FullReceivers;
use super::direct_reply::{is_reply_name, send_replies};
use super::large_publish::{LargePublishState, PreparedPublish};
use super::named_publish::Waiting;
use super::publish_headers::{RoutingHeaders, due_at_ms, rewrite_header, routing_headers};
use super::session::{Session, channel_not_open};
use crate::broker::batch::{Batch, Message, Role};
use crate::broker::channel::outgoing::ClosedBatch;
use crate::broker::channel::routes::{Route, RouteCache, RouteIndex};
use crate::broker::ids::TargetQueue;
use crate::broker::topology::{self, DedupCheck, RouteError, RouteQuery, remove_repeated_keys};
use crate::broker::trace::{Entry, Event};
use crate::node::clients::auth::ObjectKind;
use crate::node::clients::replies::ReplyRoute;
use crate::node::inputs::{ClientLink, ShardInput};
use crate::node::queues::requests::ReplyTo;
use crate::node::shared::Shared;
use crate::protocol::error::AmqpError;
use crate::protocol::inbound::Publish;
use crate::protocol::properties::Properties;
use crate::protocol::reply_code::ReplyCode;
use crate::storage::shared_buffers::{SHARED_BYTES_MIN, share};

/// Open batches are sent when they reach this size, even in the middle of a read.
pub(super) const OPEN_BATCH_BYTES_MAX: usize = 256 * 1024;

/// Users with this tag may set another user's name in `user_id`.
const IMPERSONATOR_TAG: &str = "impersonator";

/// Route of a publish.
pub(super) enum PublishRoute {
    /// Position in the channel's route cache. Valid for all publishes with this exchange and routing key.
    Cached(RouteIndex),
    /// Route of this publish only. Boxed, because it is rare and large.
    Uncached(Box<UncachedRoute>),
}

/// Targets of a route.
pub(super) struct RouteParts<'a> {
    /// Queues that receive the message.
    pub(super) targets: &'a [TargetQueue],
    /// Receivers of a direct reply.
    pub(super) replies: &'a [ReplyRoute],
    /// Delay queues that hold the message until its delay has passed.
    pub(super) delay_queues: &'a [TargetQueue],
    /// The message reaches no queue and no reply consumer.
    pub(super) is_unroutable: bool,
}

impl PublishRoute {
    fn is_only_request(&self) -> bool {
        matches!(self, Self::Uncached(route) if route.waiting.is_only_request())
    }

    pub(super) fn parts<'a>(&'a self, routes: &'a RouteCache) -> RouteParts<'a> {
        match self {
            Self::Cached(_) => {
                let targets = self.route(routes).map_or(&[][..], |route| route);
                RouteParts { targets, replies: &[], delay_queues: &[], is_unroutable: targets.is_empty() }
            }
            Self::Uncached(route) => RouteParts {
                targets: &route.targets,
                replies: &route.replies,
                delay_queues: &route.delay_queues,
                is_unroutable: route.is_unroutable(),
            },
        }
    }

    fn route<'a>(&'a self, routes: &'a RouteCache) -> Option<&'a Route> {
        match self {
            Self::Cached(index) => routes.get(*index),
            Self::Uncached(route) => Some(&route.targets),
        }
    }
}

/// Route of a single publish.
pub(super) struct UncachedRoute {
    pub(super) targets: Route,
    /// Receivers, if the message is a direct reply.
    replies: Vec<ReplyRoute>,
    /// Delay queues that hold the message until its delay has passed.
    pub(super) delay_queues: Vec<TargetQueue>,
    /// Number of targets that only keep the message as exchange history for future bindings.
    history_queues: usize,
    /// Deduplication check that the message must pass first.
    pub(super) dedup_check: Option<DedupCheck>,
    /// The meaning of the message for its delay queues.
    pub(super) waiting: Waiting,
    is_traced: bool,
}

impl UncachedRoute {
    /// Whether the message reaches no queue and no reply consumer.
    pub(super) fn is_unroutable(&self) -> bool {
        self.targets.len() == self.history_queues
            && self.replies.is_empty()
            && (self.delay_queues.is_empty() || self.waiting == Waiting::UndelayedReplacement)
    }
}

impl Session {
    pub(super) fn publish(&mut self, publish: &Publish<'_>) -> Result<(), AmqpError> {
        if publish.immediate {
            return Err(AmqpError::connection(ReplyCode::NotImplemented, "immediate=true"));
        }
        let properties = Properties::parse(publish.header).map_err(|error| error.to_amqp_error())?;
        let keys = properties.headers.map(routing_headers).transpose();
        let (keys, header_error) = keys.map_or_else(|error| (None, Some(error)), |keys| (keys, None));
        let keys = keys.unwrap_or_default();
        let route = self.route(publish, &properties, &keys)?;
        // Report permission and missing-exchange errors before header errors, as RabbitMQ does.
        header_error.map_or(Ok(()), Err)?;
        let due_at_ms = due_at_ms(&properties, self.now_ms)?;
        self.check_user_id(&properties)?;
        let reply_name = self.reply_name(publish.channel, properties.reply_to)?;
        let new_header = rewrite_header(publish.header, &properties, keys.has_bcc, reply_name.as_deref())?;
        let message = Message {
            exchange: publish.exchange,
            routing_key: publish.routing_key,
            header: new_header.as_deref().unwrap_or(publish.header),
            body: publish.body,
            enqueued_ms: self.now_ms,
            due_at_ms,
            priority: properties.priority,
            persistent: properties.delivery_mode == Some(2),
            may_be_duplicate: false,
            role: Role::Message,
        };
        if let PublishRoute::Uncached(uncached) = &route
            && uncached.is_traced
        {
            self.trace_published(&message);
        }
        if let PublishRoute::Uncached(uncached) = &route
            && !uncached.delay_queues.is_empty()
        {
            // The delay queue needs the BCC keys for routing after the delay.
            let delayed_header = rewrite_header(publish.header, &properties, false, reply_name.as_deref())?;
            let header = delayed_header.as_deref().unwrap_or(publish.header);
            let delayed = uncached.waiting.record(&Message { header, ..message });
            let header = uncached.waiting.routed_header(message.header);
            let message = Message { header: header.as_deref().unwrap_or(message.header), ..message };
            self.send_or_deduplicate(publish, &message, &delayed, &route)?;
        } else {
            self.send_or_deduplicate(publish, &message, &message, &route)?;
        }
        self.count_publish(publish, &route);
        match route {
            // Publishes with a direct reply name are checked each time, because the reply consumer may be
            // gone.
            PublishRoute::Cached(index) if reply_name.is_none() => {
                self.cache_publish(publish.channel, &message, index);
            }
            PublishRoute::Uncached(route) if self.is_traced => {
                self.trace_publish(publish.channel, &message, &route.targets);
            }
            PublishRoute::Cached(_) | PublishRoute::Uncached(_) => {}
        }
        Ok(())
    }

    /// Writes the first entry of a message's trace.
    fn trace_published(&mut self, message: &Message<'_>) {
        let Some(target) = self.shared.trace_stream(&self.vhost) else { return };
        let entry =
            Entry::new(Event::Published, None, Some(*message), self.shared.clock.to_unix_ms(self.now_ms));
        entry.send(self.now_ms, |entry| {
            let batch = ClosedBatch { target, batch: Batch::of([*entry]), confirm: None };
            send_batch(&self.shared, &self.link, &mut self.full_receivers, batch);
        });
    }

    fn check_user_id(&self, properties: &Properties<'_>) -> Result<(), AmqpError> {
        match properties.user_id {
            Some(user)
                if user != self.user.as_bytes() && !self.permissions.identity.has_tag(IMPERSONATOR_TAG) =>
            {
                Err(precondition_failed(format!(
                    "user_id property set to '{}' but authenticated user was '{}'",
                    String::from_utf8_lossy(user),
                    self.user
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn route(
        &mut self,
        publish: &Publish<'_>,
        properties: &Properties<'_>,
        extra_keys: &RoutingHeaders<'_>,
    ) -> Result<PublishRoute, AmqpError> {
        if !extra_keys.is_empty() {
            let (route, _) = self.find_route(publish, properties, extra_keys)?;
            return Ok(PublishRoute::Uncached(Box::new(route)));
        }
        let version = self.shared.topology_version();
        let routes = &mut self.channel(publish.channel)?.routes;
        if let Some(index) = routes.find(version, publish.exchange, publish.routing_key) {
            return Ok(PublishRoute::Cached(index));
        }
        let (route, cacheable) = self.find_route(publish, properties, extra_keys)?;
        if !cacheable || self.is_traced {
            return Ok(PublishRoute::Uncached(Box::new(route)));
        }
        Ok(PublishRoute::Cached(self.channel(publish.channel)?.routes.insert(route.targets)))
    }

    fn find_route(
        &mut self,
        publish: &Publish<'_>,
        properties: &Properties<'_>,
        extra_keys: &RoutingHeaders<'_>,
    ) -> Result<(UncachedRoute, bool), AmqpError> {
        let mut keys = vec![text(publish.routing_key)];
        keys.extend(extra_keys.cc.iter().chain(&extra_keys.bcc));
        remove_repeated_keys(&mut keys);
        self.check_write(ObjectKind::Exchange, text(publish.exchange))?;
        let query = RouteQuery {
            vhost: &self.vhost,
            exchange: text(publish.exchange),
            keys: &keys,
            properties: Some(properties),
            allow_internal: false,
            is_delay_over: false,
            steps_max: self.shared.config.limits.routing_steps_max,
        };
        self.targets.clear();
        let routed = self.shared.topology().route(&query, &mut self.targets);
        self.routing_steps += routed.as_ref().map_or(query.steps_max, |routed| routed.steps);
        let mut routed = routed.map_err(|error| self.route_error(error, query.exchange))?;
        let waiting = self.waiting(publish, properties, extra_keys.has_action, &routed)?;
        for key in keys.iter().filter(|_| !waiting.is_only_request()) {
            self.permissions.check_write_key(&self.shared, (&self.vhost, query.exchange), key)?;
        }
        let is_returned = publish.mandatory
            && self.targets.len() == routed.history_targets
            && !self.would_be_routed(&query, &routed);
        waiting.redirect(&mut routed, &mut self.targets, publish.mandatory, is_returned);
        let mut replies = Vec::new();
        let mut cacheable = routed.is_cacheable;
        if publish.exchange.is_empty() && keys.iter().any(|key| is_reply_name(key)) {
            replies = self.reply_routes(&keys);
            // The reply consumer may disappear without a change of the topology.
            cacheable = false;
        }
        let targets = Arc::from(self.targets.as_slice());
        let topology::RouteInfo { delay_queues, history_targets, dedup_check, is_traced, .. } = routed;
        Ok((
            UncachedRoute {
                targets,
                replies,
                delay_queues,
                history_queues: history_targets,
                dedup_check,
                waiting,
                is_traced,
            },
            cacheable,
        ))
    }

    /// Whether a delayed mandatory message would reach a queue if it were routed now. The publisher cannot be
    /// notified after the delay.
    fn would_be_routed(&self, query: &RouteQuery<'_>, routed: &topology::RouteInfo) -> bool {
        let mut targets = Vec::new();
        let query = RouteQuery { is_delay_over: true, ..*query };
        let history_targets = |routed: topology::RouteInfo| routed.history_targets;
        let found = self.shared.topology().route(&query, &mut targets).map(history_targets);
        !routed.delay_queues.is_empty() && found.is_ok_and(|history_targets| targets.len() > history_targets)
    }

    fn route_error(&self, error: RouteError, exchange: &str) -> AmqpError {
        let vhost = &self.vhost;
        match error {
            RouteError::NoExchange => {
                let text = format!("no exchange '{exchange}' in vhost '{vhost}'");
                AmqpError::channel(ReplyCode::NotFound, text)
            }
            RouteError::InternalExchange => {
                let text = format!("cannot publish to internal exchange '{exchange}' in vhost '{vhost}'");
                AmqpError::channel(ReplyCode::AccessRefused, text)
            }
            RouteError::TooManySteps => precondition_failed(self.shared.too_many_steps(vhost, exchange)),
        }
    }

    fn send_or_deduplicate(
        &mut self,
        publish: &Publish<'_>,
        message: &Message<'_>,
        delayed: &Message<'_>,
        route: &PublishRoute,
    ) -> Result<(), AmqpError> {
        match route {
            PublishRoute::Uncached(uncached) if uncached.dedup_check.is_some() => {
                let is_transactional = self.channel(publish.channel)?.transaction.is_some();
                if is_transactional {
                    Err(not_transactional(publish))
                } else {
                    self.publish_deduplicated(publish, message, delayed, uncached)
                }
            }
            PublishRoute::Uncached(_) | PublishRoute::Cached(_) => {
                self.send_publish(publish, message, delayed, route)
            }
        }
    }

    fn send_publish(
        &mut self,
        publish: &Publish<'_>,
        message: &Message<'_>,
        delayed: &Message<'_>,
        route: &PublishRoute,
    ) -> Result<(), AmqpError> {
        let channel = self.channels.get_mut(publish.channel).ok_or_else(channel_not_open)?;
        if channel.transaction.is_some() {
            return self.add_to_transaction(publish, message, delayed, route);
        }
        let drops_duplicates = |target: &TargetQueue| target.drops_duplicates;
        if route.parts(&channel.routes).targets.iter().any(drops_duplicates) {
            self.send_settled_in_order();
        }
        let channel = self.channels.get_mut(publish.channel).ok_or_else(channel_not_open)?;
        let RouteParts { targets, replies, delay_queues, is_unroutable } = route.parts(&channel.routes);
        let is_unverified = self.unverified.version().is_some();
        let results = targets.len() + delay_queues.len() + usize::from(is_unverified);
        let number = channel.confirms.as_mut().map(|confirms| confirms.publish(results));
        let channel_epoch = (publish.channel, channel.epoch);
        if let (Some(number), Some(confirms)) = (number.filter(|_| is_unverified), &mut channel.confirms) {
            if is_unroutable {
                // A matching queue may exist.
                confirms.complete(&[(number, 1)], false);
            } else {
                self.unverified.add(channel_epoch, number);
            }
        }
        // If the header was changed, the record cannot be built in the receive buffer.
        let is_unchanged = delay_queues.is_empty() && message.header.as_ptr() == publish.header.as_ptr();
        if is_unchanged && matches!(self.large_publish, LargePublishState::Expected) {
            self.large_publish =
                LargePublishState::Prepared(PreparedPublish::of(message, channel_epoch, targets, number));
        } else if let ([target], true) = (delay_queues, publish.mandatory && route.is_only_request()) {
            let request = self.mandatory_requests.begin(*target, delayed, channel_epoch, number);
            self.send_batches();
            send_batch(&self.shared, &self.link, &mut self.full_receivers, request);
            return Ok(());
        } else {
            for target in delay_queues {
                self.outgoing.append(channel_epoch, *target, delayed.persistent, number, |records| {
                    delayed.encode(records);
                });
            }
            if let Some(route) = route.route(&channel.routes) {
                let encode = |records: &mut Vec<u8>| message.encode(records);
                self.outgoing.append_to_all(channel_epoch, route, message.persistent, number, encode);
            }
        }
        let full = send_replies((&self.shared, &self.vhost), replies, message.enqueued_ms, |record| {
            message.encode(record);
        });
        if let Some(full) = full {
            self.full_receivers.add(full);
        }
        let is_stored = !targets.is_empty() || !delay_queues.is_empty();
        if is_unroutable && publish.mandatory {
            self.return_unroutable(publish.channel, message);
        }
        if !is_stored {
            self.write_confirms(publish.channel);
        }
        if self.outgoing.bytes() > OPEN_BATCH_BYTES_MAX {
            self.send_batches();
        }
        Ok(())
    }

    /// Returns an unroutable mandatory message to its publisher.
    pub(super) fn return_unroutable(&mut self, number: u16, message: &Message<'_>) {
        self.out.return_message(
            number,
            ReplyCode::NoRoute,
            ReplyCode::NoRoute.name(),
            message.exchange,
            message.routing_key,
            message.header,
            message.body,
        );
    }

    /// Writes all confirms that are ready.
    pub(super) fn write_confirms(&mut self, number: u16) {
        use crate::broker::channel::confirm::ConfirmReply;
        let Some(confirms) = self.channels.get_mut(number).and_then(|channel| channel.confirms.as_mut())
        else {
            return;
        };
        let mut confirmed = 0;
        let mut answered = confirms.confirmed_up_to();
        while let Some(reply) = confirms.next_reply() {
            match reply {
                ConfirmReply::Ack(last, multiple) => {
                    confirmed += last - answered;
                    self.out.ack(number, last, multiple);
                }
                ConfirmReply::Nack(last, multiple) => self.out.nack(number, last, multiple),
            }
            answered = confirms.confirmed_up_to();
        }
        if confirmed > 0 {
            self.count_messages(number, |counts| counts.confirm += confirmed);
        }
    }

    /// Sends the open batches to their shards.
    pub(super) fn send_batches(&mut self) {
        let Self { outgoing, shared, link, full_receivers, .. } = self;
        // The first batches have the same records, one for each queue of a fanout.
        let sharing_queues = outgoing.sharing_queues();
        let mut records = Bytes::new();
        for (position, mut closed) in outgoing.close_all().enumerate() {
            if position < sharing_queues && closed.batch.records.len() >= SHARED_BYTES_MIN {
                if position == 0 {
                    records = share(closed.batch.records, sharing_queues);
                }
                closed.batch.records = records.clone();
            }
            send_batch(shared, link, full_receivers, closed);
        }
    }
}

/// Sends a batch to its shard, and notes the shard if it is full.
pub(super) fn send_batch(
    shared: &Shared,
    link: &Arc<ClientLink>,
    full: &mut FullReceivers,
    mut batch: ClosedBatch,
) {
    // The upper half of a connection's ID names its node.
    batch.batch.publisher = u32::try_from((link.id ^ link.id >> 32) & 0xffff_ffff).unwrap_or(0);
    let shard = shared.shard(batch.target);
    let reply_to = match batch.confirm {
        Some(confirm) => ReplyTo::Publisher(Arc::clone(link), confirm),
        None => ReplyTo::None,
    };
    let bytes = batch.batch.records.len();
    shard.push_counted(ShardInput::publish(batch.target.id, batch.batch, reply_to), bytes);
    full.note_sent(shared, batch.target, bytes);
}

/// Deduplication takes effect immediately, so it cannot wait for a commit.
fn not_transactional(publish: &Publish<'_>) -> AmqpError {
    let exchange = text(publish.exchange);
    precondition_failed(format!(
        "exchange '{exchange}' uses deduplication, which does not support transactions"
    ))
}

pub(super) fn precondition_failed(text: String) -> AmqpError {
    AmqpError::channel(ReplyCode::PreconditionFailed, text)
}

/// The protocol layer has validated that names are UTF-8.
pub(super) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap_or_default()
}
