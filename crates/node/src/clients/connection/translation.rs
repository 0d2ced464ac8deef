//! The broker's side of [translated connections](warren_protocol::translation): their start and their typed requests.

use std::time::Duration;

use warren_broker::arguments::queue_argument_from_text;
use warren_broker::batch;
use warren_broker::channel::consumers::ChannelConsumer;
use warren_broker::channel::unacked::Settlement;
use warren_broker::debug_unreachable;
use warren_broker::ids::Home;
use warren_broker::queue::{ConsumerId, Delivery, DeliveryEntry};
use warren_broker::topology::{Destination, QueueEntry, RouteError};
use warren_config::PortProtocol;
use warren_protocol::error::AmqpError;
use warren_protocol::inbound::Inbound;
use warren_protocol::properties::Properties;
use warren_protocol::translation::{BindingQuery, Credit, QueueInfo, Request, Response, Translator};
use warren_protocol::{negotiation, table};

use super::context::{Context, queue_not_found};
use super::declare::generate_name;
use super::direct_reply::is_reply_name;
use super::driver::Driver;
use super::mqtt::{self, MqttState};
use super::publisher::route_error;
use super::session::Session;
use super::{Client, Socket};
use crate::base::refused_publishes::RefusalReason;
use crate::base::requests::QueueRequest;
use crate::base::retry_deadline::OUTDATED;
use crate::base::statistics::{ClientProtocol, Failure, FailureReason};
use crate::clients::auth::{self, ObjectKind};
use crate::clients::other_protocol::record_other_protocol;

/// The nodes of a queue are only a hint for clients, so a node that hangs must not delay declarations for long.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

impl Client {
    /// Looks at the first bytes of a client, and starts a translator or ends the connection if they call for that. Returns
    /// false if they are left to the state machine of AMQP 0-9-1.
    pub(super) fn detect_protocol(&mut self, header: &[u8; 8]) -> bool {
        let Context { shared, endpoint, .. } = &self.session.context;
        if endpoint.is_translated() {
            return false;
        }
        let (limits, spoken) = (self.session.connection.limits(), negotiation::protocol_of(header));
        let (protocol, translator): (_, Box<dyn Translator>) = match endpoint.port {
            PortProtocol::Amqp if warren_amqp10::is_protocol_header(header) => {
                let node = shared.config.node.name.clone();
                (ClientProtocol::Amqp10, Box::new(warren_amqp10::Connection::new(limits, node)))
            }
            PortProtocol::Amqp => {
                if !negotiation::is_supported(header) {
                    record_other_protocol(&shared.failures, endpoint.peer, spoken, "AMQP 0-9-1 or 1.0");
                }
                return false;
            }
            port if spoken.is_some_and(|spoken| spoken != port.name()) => {
                record_other_protocol(&shared.failures, endpoint.peer, spoken, port.name());
                self.session.close_reason = Some("the client speaks another protocol".into());
                return true;
            }
            PortProtocol::Stomp => {
                let Ok(session) = generate_name("session-") else {
                    self.session.close_reason = Some("the system returns no random numbers".into());
                    return true;
                };
                let settings = warren_stomp::Settings {
                    limits,
                    session,
                    default_vhost: shared.config.protocols.stomp.default_vhost.clone(),
                    frame_bytes_max: shared.config.protocols.stomp.frame_bytes_max,
                    transaction_bytes_max: shared.live_config.load().limits.transaction_bytes_max,
                    queue_argument: queue_argument_from_text,
                };
                (ClientProtocol::Stomp, Box::new(warren_stomp::Connection::new(settings)))
            }
            PortProtocol::Mqtt => {
                let Ok(spare_client_id) = generate_name("") else {
                    self.session.close_reason = Some("the system returns no random numbers".into());
                    return true;
                };
                let config = &shared.config.protocols.mqtt;
                let settings = warren_mqtt::Settings {
                    limits,
                    spare_client_id,
                    vhost: config.vhost.clone(),
                    exchange: config.exchange.clone(),
                    prefetch: config.prefetch,
                    session_expiry_s_max: config.session_expiry_s_max,
                    topic_mapping: config.topic_mapping,
                };
                self.session.mqtt = Some(Box::new(MqttState::new(shared)));
                (ClientProtocol::Mqtt311, Box::new(warren_mqtt::Connection::new(settings)))
            }
        };
        let received =
            [header, &std::mem::take(&mut self.read)[std::mem::take(&mut self.consumed)..]].concat();
        self.start_translator(protocol, translator, received);
        true
    }

    fn start_translator(
        &mut self,
        protocol: ClientProtocol,
        translator: Box<dyn Translator>,
        received: Vec<u8>,
    ) {
        let Session { context, connection, .. } = &mut self.session;
        context.endpoint.protocol = protocol;
        context.output.frames.keep_originals();
        connection.set_translated();
        // Many such clients have no credentials by default. If they could not even try, the log could not name the remedy.
        if context.shared.config.security.anonymous_user.is_none() {
            connection.offer_mechanism(auth::ANONYMOUS);
        }
        self.inbound = Inbound::for_translator(&self.session.connection.limits());
        let shared = std::sync::Arc::clone(&self.session.context.shared);
        let socket = std::mem::replace(&mut self.socket, Socket::buffered(tokio::io::empty()));
        self.socket = Socket::Translated(Box::new(Driver::new(socket, translator, received, shared)));
    }
}

impl Session {
    pub(super) async fn on_request(&mut self, number: u16, request: &Request) -> Result<(), AmqpError> {
        // New credit must find the messages that were released before it.
        self.publisher.send_pending(&mut self.context);
        let context = &mut self.context;
        let mut response = None;
        match request {
            Request::Configure(settings) => {
                self.connection.configure(settings);
                context.endpoint.version = settings.version.as_str().into();
                if context.endpoint.port == PortProtocol::Mqtt && settings.version == "5-0" {
                    context.endpoint.protocol = ClientProtocol::Mqtt50;
                }
                self.block.set_flow_control(settings.has_flow_control);
            }
            Request::Report { text, is_about_message } => self.report_mistake(text, *is_about_message),
            Request::NameLink(link) => {
                context.channel(number)?.link = Some(Box::new(link.clone()));
                context.counters.report_soon();
            }
            Request::SetCredit(credit) => context.set_credit(number, *credit)?,
            Request::Release(tag) => context.settle(number, *tag, false, Settlement::Release)?,
            Request::Withdraw => self.release_channel(number, Settlement::Withdraw).await,
            Request::CheckTarget { exchange, key } => {
                response = Some(context.check_target(exchange, key).await?);
            }
            Request::DescribeQueue(name) => {
                response = Some(Response::Queue(context.describe_queue(name).await?));
            }
            Request::ListBindings(query) => response = Some(context.list_bindings(query)?),
            Request::CountDroppedReply => context.count_refused(RefusalReason::ReplyDropped, 1),
            Request::Connect(_) | Request::OpenSession => {
                debug_unreachable!("`on_connect_request` handles these");
            }
            Request::DiscardWill => self.discard_will(),
            Request::RetainedSent => self.note_retained_sent(),
            Request::SetSessionExpiry(expiry_s) => Box::pin(self.set_session_expiry(*expiry_s)).await?,
            Request::Subscribe(subscriptions) => {
                response = Some(Box::pin(self.subscribe(subscriptions)).await?);
            }
            Request::Unsubscribe(filters) => response = Some(Box::pin(self.unsubscribe(filters)).await?),
            Request::ReadRetained(query) => {
                response = Some(Box::pin(mqtt::read_retained(self, number, query)).await?);
            }
            Request::BeginOnce => context.channel(number)?.transaction = Some(Box::default()),
            Request::CommitOnce(marker) => Box::pin(mqtt::commit_once(self, number, *marker)).await?,
            Request::RemoveMarker(packet_id) => {
                response = Some(Box::pin(mqtt::remove_marker(self, *packet_id)).await?);
            }
            Request::ReplyName => {
                response = context
                    .channel(number)?
                    .reply_consumer
                    .as_ref()
                    .map(|it| Response::ReplyName(it.name.clone()));
            }
        }
        if let Some(response) = response {
            self.context.output.frames.respond(number, &response);
        }
        Ok(())
    }

    fn report_mistake(&self, text: &str, is_about_message: bool) {
        let Context { link, endpoint, access, .. } = &self.context;
        let (user, protocol) = (access.user(), endpoint.protocol.name());
        tracing::info!(connection = link.id, peer = %endpoint.peer, user, protocol, error = text, "client error");
        if is_about_message {
            self.record_failure(Failure::new(FailureReason::InvalidMessage, text));
        } else {
            self.record_violation(text);
        }
    }

    /// Keeps stored messages with `reply-to` from their consumer until they are synced, as a replicated queue does anyway.
    ///
    /// RabbitMQ's client for Go expects a reply only after its call was accepted, and drops an earlier one. A server needs less
    /// time for a reply than a disk for a sync, so nearly every call would fail.
    pub(super) fn hold_calls(&mut self, delivery: &Delivery) {
        let is_stored_call = |entry: &DeliveryEntry| {
            let (message, _) = batch::read(delivery.data.get(usize::try_from(entry.offset).ok()?..)?)?;
            Some(message.persistent && Properties::parse(message.header).ok()?.reply_to.is_some())
        };
        if self.context.endpoint.protocol == ClientProtocol::Amqp10
            && delivery.entries.iter().any(|entry| is_stored_call(entry) == Some(true))
            && let Some(number) = self.consumers.channel_of(delivery.consumer)
            && let Some(channel) = self.context.channels.get_mut(number)
            && let Some(ChannelConsumer { target, .. }) = channel.consumers.get_mut(delivery.consumer)
            && target.durable
            && self.context.shared.queues.is_local(*target)
        {
            self.consumers.await_sync_of(*target);
            self.needs_upkeep = true;
        }
    }

    pub(super) fn on_drained(&mut self, consumer: ConsumerId) {
        if let Some(number) = self.consumers.channel_of(consumer)
            && let Some(channel) = self.context.channels.get_mut(number)
        {
            channel.credit = Some(Credit::default());
            self.context.output.frames.respond(number, &Response::Drained);
        }
    }
}

impl Context {
    /// Answers a failed publish with its error and a nack. Returns false if the channel is not in confirm mode.
    pub(super) fn refuse_publish(&mut self, number: u16, error: &AmqpError) -> bool {
        let Some(confirms) = self.channels.get_mut(number).and_then(|channel| channel.confirms.as_mut())
        else {
            return false;
        };
        let publish = confirms.publish(1, 0, false);
        confirms.complete(&[(publish, 1)], false);
        self.output.frames.respond(number, &Response::Refused(publish, error.clone()));
        self.write_confirms(number);
        true
    }

    fn set_credit(&mut self, number: u16, credit: Credit) -> Result<(), AmqpError> {
        let channel = self.channel(number)?;
        channel.credit = Some(credit);
        let consumer = channel.consumers.iter().next().map(|consumer| (consumer.id, consumer.target));
        if let Some((id, target)) = consumer {
            self.shared.queues.send(target, QueueRequest::SetCredit(id, credit));
        }
        Ok(())
    }

    async fn check_target(&mut self, exchange: &str, key: &str) -> Result<Response, AmqpError> {
        self.access.check_write(ObjectKind::Exchange, exchange)?;
        let vhost = self.access.vhost();
        if exchange.is_empty() {
            let exists = self.shared.topology().queue(vhost, key).is_some();
            if !exists && !self.has_reply_consumer_anywhere(key).await {
                return Err(queue_not_found(key, vhost));
            }
            return Ok(Response::TargetExists);
        }
        match self.shared.topology().exchange(vhost, exchange) {
            None => Err(route_error(self, RouteError::NoExchange, exchange)),
            Some(found) if found.internal => Err(route_error(self, RouteError::InternalExchange, exchange)),
            Some(_) => Ok(Response::TargetExists),
        }
    }

    async fn describe_queue(&mut self, name: &str) -> Result<Option<Box<QueueInfo>>, AmqpError> {
        let named = QueueInfo { name: name.to_owned(), ..QueueInfo::default() };
        if is_reply_name(name) {
            let info = QueueInfo { kind: "classic".to_owned(), auto_delete: true, consumers: 1, ..named };
            return Ok(self.has_reply_consumer_anywhere(name).await.then(|| Box::new(info)));
        }
        self.access.check_any(ObjectKind::Queue, name)?;
        let was_up_to_date = self.shared.is_up_to_date(self.now_ms);
        let Some(queue) = self.shared.topology().queue(self.access.vhost(), name).cloned() else {
            return if was_up_to_date { Ok(None) } else { Err(AmqpError::temporary(OUTDATED)) };
        };
        let Some(counts) = self.shared.queues.counts(&queue).await? else { return Ok(None) };
        let (leader, replicas) = self.nodes_of(&queue).await.unwrap_or_default();
        Ok(Some(Box::new(QueueInfo {
            kind: queue.settings.queue_type.name().to_owned(),
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            exclusive: queue.exclusive.is_some(),
            arguments: table::from_field_table(&queue.arguments),
            leader,
            replicas,
            ready: counts.ready,
            consumers: counts.consumers,
            ..named
        })))
    }

    /// Returns the names of a queue's leader and of all its replicas.
    async fn nodes_of(&self, queue: &QueueEntry) -> Option<(String, Vec<String>)> {
        let name = |node| self.shared.node_name(node);
        let group = match queue.home {
            Home::Node(node) => return Some((name(node), vec![name(node)])),
            Home::Group(group) => group,
        };
        let nodes = self.shared.cluster.as_ref()?.other_nodes().locate(group);
        let nodes = tokio::time::timeout(STATUS_TIMEOUT, nodes).await.ok()??;
        Some((name(nodes.leader), nodes.members.into_iter().map(name).collect()))
    }

    fn list_bindings(&mut self, query: &BindingQuery) -> Result<Response, AmqpError> {
        let name = query.destination.clone();
        let destination =
            if query.is_to_queue { Destination::Queue(name) } else { Destination::Exchange(name) };
        self.access.check_binding_between(self.link.id, &query.source, &destination, &query.key)?;
        // An outdated list could lack a binding, and a client that wants to delete it would think that it is gone.
        if !self.shared.is_up_to_date(self.now_ms) {
            return Err(AmqpError::temporary(OUTDATED));
        }
        let found = self.shared.topology().binding_arguments(
            self.access.vhost(),
            &query.source,
            &destination,
            &query.key,
        );
        Ok(Response::Bindings(found.unwrap_or_default()))
    }
}
