//! The state of a connection without its socket, and the dispatch of inputs.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use super::backpressure::FullReceivers;
use super::block::BlockState;
use super::counters::SessionCounters;
use super::large_publish::LargePublishState;
use super::named_publish::MandatoryRequests;
use super::permissions::UserPermissions;
use super::publish_cache::PublishCache;
use super::transaction::OpenTransactions;
use super::unverified::UnverifiedPublishes;
use crate::broker::channel::Channel;
use crate::broker::channel::channels::Channels;
use crate::broker::channel::outgoing::OutgoingBatches;
use crate::broker::channel::routes::RouteCache;
use crate::broker::ids::{QueueId, TargetQueue};
use crate::broker::maps::Map;
use crate::broker::queue::ConsumerId;
use crate::node::admin::statistics::ChurnEvent;
use crate::node::clients::auth::Identity;
use crate::node::clients::client_endpoint::ClientEndpoint;
use crate::node::clients::connection_slots::ConnectionSlot;
use crate::node::inputs::{ClientInput, ClientLink};
use crate::node::mailbox::Mailbox;
use crate::node::resources::large_message_budget::Usage;
use crate::node::shared::Shared;
use crate::protocol::connection::{Connection, Deadline, Event, Limits};
use crate::protocol::error::{AmqpError, MethodId, Scope};
use crate::protocol::inbound::{InboundError, Input};
use crate::protocol::negotiation::server_properties;
use crate::protocol::outbound::Outbound;
use crate::protocol::reply_code::ReplyCode;

/// Maximum time without progress while the remaining output of a closed connection is written.
const FLUSH_TIMEOUT_MS: u64 = 5000;

/// A connection without its socket.
pub(super) struct Session {
    pub(super) shared: Arc<Shared>,
    pub(super) link: Arc<ClientLink>,
    pub(super) peer: SocketAddr,
    /// Address, TLS session and transport of the client.
    pub(super) endpoint: ClientEndpoint,
    /// The place of the connection, which the login protects.
    pub(super) slot: Option<Arc<ConnectionSlot>>,
    pub(super) connection: Connection,
    pub(super) out: Outbound,
    /// Written bytes of the first part of `out`.
    pub(super) written: usize,
    /// Total bytes written to the socket.
    pub(super) sent_bytes: u64,
    /// Queued delivery bytes; excluded when deciding whether to stop reading. They count again when the next
    /// consumer starts. May include the same number of reply bytes queued behind deliveries that were already
    /// written.
    pub(super) queued_delivery_bytes: usize,
    /// Queued bytes of direct replies, excluded in the same way.
    pub(super) queued_reply_bytes: usize,
    /// Positions in the output that wait for the log of the topology: (bytes since the connection began, log
    /// index).
    pub(super) barriers: VecDeque<(u64, u64)>,
    pub(super) channels: Channels,
    pub(super) epoch: u32,
    /// Channel number of each consumer.
    pub(super) consumers: Map<ConsumerId, u16>,
    /// Migrated queues whose consumers must move to the successor.
    pub(super) migrated_queues: Vec<QueueId>,
    /// Consumers whose deliveries have not been credited yet.
    pub(super) uncredited: Vec<ConsumerId>,
    pub(super) outgoing: OutgoingBatches,
    pub(super) targets: Vec<TargetQueue>,
    /// Steps for routing messages since other tasks last had their turn.
    pub(super) routing_steps: usize,
    pub(super) publish_cache: PublishCache,
    pub(super) mandatory_requests: MandatoryRequests,
    pub(super) unverified: UnverifiedPublishes,
    pub(super) counters: SessionCounters,
    /// Receivers over their limit. Reading waits for them.
    pub(super) full_receivers: FullReceivers,
    /// State of the current publish, if it is large.
    pub(super) large_publish: LargePublishState,
    /// Bytes of large messages sent since a shard last had capacity.
    pub(super) sent_large_bytes: usize,
    /// This connection's share of the large-message budget.
    pub(super) budget_usage: Usage,
    /// When it was last reported.
    pub(super) budget_reported_ms: u64,
    /// Reading waits for the large-message budget. The request is repeated at this time.
    pub(super) budget_retry_ms: Option<u64>,
    /// Whether reading is blocked by an alarm.
    pub(super) block: BlockState,
    pub(super) transactions: OpenTransactions,
    /// The connection has or had a direct-reply consumer.
    pub(super) has_reply_consumer: bool,
    pub(super) vhost: String,
    /// Whether the vhost is traced, as of `tracing_version`.
    pub(super) is_traced: bool,
    pub(super) tracing_version: u64,
    pub(super) user: String,
    pub(super) permissions: UserPermissions,
    pub(super) inputs: Vec<ClientInput>,
    pub(super) now_ms: u64,
    /// Negotiated frame size that `inbound` does not know yet.
    pub(super) new_frame_max: Option<u32>,
    pub(super) close_reason: Option<String>,
    /// When to check for deliveries that were not acknowledged in time.
    pub(super) delivery_check_ms: Option<u64>,
    /// Since when the socket has accepted none of the output that waits for it.
    pub(super) unread_since_ms: Option<u64>,
    /// Limit for that time; 0 means no limit.
    pub(super) send_timeout_ms: u64,
    /// Time in which the machine was suspended, as of the last timeout.
    suspended_ms: u64,
    /// When the socket is closed even if output is left.
    pub(super) flush_deadline: Option<Deadline>,
    /// Set when the broker or an operator requests that the connection is closed.
    pub(super) forced_close: Option<Box<AmqpError>>,
    pub(super) was_open: bool,
    pub(super) is_released: bool,
    pub(super) was_closed_by_client: bool,
    limits: Limits,
}

impl Session {
    pub(super) fn new(shared: Arc<Shared>, endpoint: ClientEndpoint) -> Self {
        let config = shared.live_config.load_full();
        let limits = Limits {
            frame_max: config.limits.frame_max_bytes,
            channel_max: config.limits.channel_max,
            heartbeat_s: config.limits.heartbeat_s,
            handshake_timeout_ms: config.listener.handshake_timeout_ms,
            body_max: config.limits.message_bytes_max,
            ..Limits::default()
        };
        let (now_ms, suspended_ms) = (shared.clock.now_ms(), shared.clock.suspended_ms());
        let connection = Connection::new(limits, server_properties(&shared.cluster_name()), now_ms);
        let link =
            Arc::new(ClientLink { id: shared.next_id(), mailbox: Mailbox::new(config.limits.outbox_bytes) });
        shared.clients.insert(link.id, Arc::clone(&link));
        Self {
            shared,
            link,
            peer: endpoint.peer,
            endpoint,
            slot: None,
            connection,
            out: Outbound::new(limits.frame_max),
            written: 0,
            sent_bytes: 0,
            queued_delivery_bytes: 0,
            queued_reply_bytes: 0,
            barriers: VecDeque::new(),
            channels: Channels::default(),
            epoch: 0,
            consumers: Map::default(),
            migrated_queues: Vec::new(),
            uncredited: Vec::new(),
            outgoing: OutgoingBatches::default(),
            targets: Vec::new(),
            routing_steps: 0,
            publish_cache: PublishCache::default(),
            mandatory_requests: MandatoryRequests::default(),
            unverified: UnverifiedPublishes::default(),
            counters: SessionCounters::default(),
            full_receivers: FullReceivers::default(),
            large_publish: LargePublishState::default(),
            sent_large_bytes: 0,
            budget_usage: Usage::default(),
            budget_reported_ms: 0,
            budget_retry_ms: None,
            block: BlockState::default(),
            transactions: OpenTransactions::default(),
            has_reply_consumer: false,
            vhost: String::new(),
            is_traced: false,
            tracing_version: u64::MAX,
            user: String::new(),
            permissions: UserPermissions::of(Identity::named("")),
            inputs: Vec::new(),
            now_ms,
            new_frame_max: None,
            close_reason: None,
            delivery_check_ms: None,
            unread_since_ms: None,
            send_timeout_ms: config.limits.send_timeout_ms,
            suspended_ms,
            flush_deadline: None,
            forced_close: None,
            was_open: false,
            is_released: false,
            was_closed_by_client: false,
            limits,
        }
    }

    pub(super) fn limits(&self) -> Limits {
        self.limits
    }

    /// Whether to read from the socket.
    pub(super) fn may_read(&self) -> bool {
        !self.waits_for_others() && !self.is_blocked() && !self.is_output_full() && self.wants_input()
    }

    /// Whether the protocol machine accepts input.
    pub(super) fn wants_input(&self) -> bool {
        self.close_reason.is_none() && self.connection.wants_input()
    }

    pub(super) fn note_received(&mut self) {
        self.connection.on_bytes_received(self.now_ms);
    }

    /// Returns the next time at which the session, or its task (`other_ms`), must act.
    pub(super) fn next_timeout(&self, other_ms: Option<u64>) -> Option<tokio::time::Instant> {
        let own = [
            self.connection.next_timeout(),
            self.flush_deadline.map(|deadline| deadline.at_ms),
            self.send_timeout_at_ms(),
            self.delivery_check_ms,
            self.backpressure_timeout_ms(),
            self.block_timeout_ms(),
            self.verification_at_ms(),
            self.budget_retry_ms,
            self.token_expires_at_ms(),
        ];
        let at_ms = own.into_iter().chain([other_ms]).flatten().min();
        at_ms.map(|at_ms| self.shared.clock.instant_of(at_ms))
    }

    pub(super) fn check_timeouts(&mut self) {
        let is_due = self.connection.next_timeout().is_some_and(|at_ms| at_ms <= self.now_ms);
        if self.waits_for_others() || self.is_blocked() || is_due && self.was_suspended() {
            // Reading was paused, so silence does not mean that the client is dead.
            self.connection.on_bytes_received(self.now_ms);
        }
        let was_running = self.connection.is_running();
        if self.connection.next_timeout().is_some_and(|at_ms| at_ms <= self.now_ms)
            && let Some(Event::Closed(reason)) = self.connection.handle_timeout(self.now_ms, &mut self.out)
        {
            self.end_unresponsive(reason, was_running);
        }
    }

    /// Whether the machine was suspended since the last call.
    fn was_suspended(&mut self) -> bool {
        let before_ms = std::mem::replace(&mut self.suspended_ms, self.shared.clock.suspended_ms());
        self.suspended_ms > before_ms
    }

    /// Whether reading is paused because receivers or other publishers are busy.
    pub(super) fn waits_for_others(&self) -> bool {
        !self.full_receivers.is_empty() || self.waits_for_budget()
    }

    /// Ends the connection of a client that will not read the remaining output either.
    pub(super) fn end_unresponsive(&mut self, reason: String, was_running: bool) {
        if was_running {
            tracing::info!(
                connection = self.link.id,
                peer = %self.peer,
                reason,
                "client does not respond: closing its connection"
            );
        }
        self.flush_deadline = Some(Deadline::at(self.now_ms));
        self.close_reason = Some(reason);
    }

    /// Returns the reason if the connection has ended and its output is written or cannot be.
    pub(super) fn end_reason(&mut self, socket_ended: bool) -> Option<String> {
        if socket_ended {
            return Some("the peer closed the socket".to_owned());
        }
        let closed = self.connection.is_closed().then(|| "closed".to_owned());
        let reason = self.close_reason.clone().or(closed)?;
        let deadline =
            *self.flush_deadline.get_or_insert_with(|| Deadline::after_idle(FLUSH_TIMEOUT_MS, self.now_ms));
        (!self.has_output() || deadline.at_ms <= self.now_ms).then_some(reason)
    }

    /// Handles one input completely.
    pub(super) async fn handle(&mut self, input: Input<'_>) {
        self.publish_cache.clear();
        if let Err(error) = self.check_channel_limit(&input) {
            self.close_connection(&error, (0, 0));
        } else if let Some(event) = self.connection.handle(input, &mut self.out, self.now_ms) {
            self.on_event(event).await;
        }
        self.release_if_failed().await;
        self.refresh_time();
    }

    /// Updates the clock after an operation that may have waited. Nothing was read from the client during
    /// that time, so it counts as alive.
    pub(super) fn refresh_time(&mut self) {
        self.now_ms = self.shared.clock.now_ms();
        self.note_received();
    }

    async fn on_event(&mut self, event: Event<'_>) {
        match event {
            Event::Tuned => {
                let frame_max = self.connection.tuning().frame_max;
                self.out.set_frame_max(frame_max);
                self.new_frame_max = Some(frame_max);
            }
            Event::Login { mechanism, user, password } => {
                self.counters.auth_mechanism = mechanism.to_owned();
                self.login(mechanism, user, password).await;
            }
            Event::Open { vhost } => self.open_vhost(vhost),
            Event::UpdateSecret { secret } => self.update_secret(secret).await,
            Event::ChannelOpened(number) => {
                self.epoch = self.epoch.wrapping_add(1);
                self.channels.insert(number, Channel::new(self.epoch));
                self.shared.statistics.count_churn(ChurnEvent::Channel, 1);
                self.counters.report_soon();
                self.emit_channel_event("channel.created", number);
            }
            Event::Channel(number, input) => self.on_channel(number, input).await,
            Event::ChannelClosing(number) => {
                self.release_channel(number).await;
                self.connection.channel_close_ok(number, &mut self.out);
            }
            Event::Closing => {
                self.release().await;
                self.was_closed_by_client = true;
                self.connection.close_ok(&mut self.out);
            }
            Event::Closed(reason) => self.close_reason = Some(reason),
        }
    }

    async fn on_channel(&mut self, number: u16, input: Input<'_>) {
        let cause = input.method_id();
        let result = match input {
            Input::Method { method, .. } => self.on_method(number, *method).await,
            Input::TooLarge { size, .. } => Err(message_too_large(size, self.limits.body_max)),
            input => self.handle_fast_path(input),
        };
        if let Err(error) = result {
            self.close_with_error(number, &error, cause).await;
        }
    }

    /// Handles publishes and settlements, which bypass the protocol machine. Never waits.
    #[inline]
    pub(super) fn handle_fast_path(&mut self, input: Input<'_>) -> Result<(), AmqpError> {
        match input {
            Input::Publish(publish) => self.publish(&publish),
            Input::LargePublish(publish) => self.publish_large(*publish),
            Input::Ack { channel, tag, multiple } => self.ack(channel, tag, multiple),
            Input::Nack { channel, tag, multiple, requeue } => self.nack(channel, tag, multiple, requeue),
            Input::Reject { channel, tag, requeue } => self.reject(channel, tag, requeue),
            Input::PublishStarted { .. }
            | Input::Method { .. }
            | Input::TooLarge { .. }
            | Input::Preamble(_)
            | Input::Heartbeat => Ok(()),
        }
    }

    /// Closes a channel or the connection because of a client error.
    pub(super) async fn close_with_error(&mut self, number: u16, error: &AmqpError, cause: MethodId) {
        tracing::info!(
            connection = self.link.id,
            peer = %self.peer,
            channel = number,
            %error,
            "client error: closing the channel or connection"
        );
        self.publish_cache.clear();
        match error.scope {
            Scope::Channel => {
                self.release_channel(number).await;
                self.connection.fail_channel(number, error, cause, &mut self.out);
            }
            Scope::Connection => {
                self.close_connection(error, cause);
                self.release().await;
            }
        }
        self.refresh_time();
    }

    /// Sends `connection.close`.
    pub(super) fn close_connection(&mut self, error: &AmqpError, cause: MethodId) {
        self.publish_cache.clear();
        self.refresh_time();
        self.connection.fail(error, cause, &mut self.out, self.now_ms);
    }

    pub(super) fn close_for_inbound_error(&mut self, error: &InboundError) {
        tracing::info!(
            connection = self.link.id,
            peer = %self.peer,
            ?error,
            "client error: closing the connection"
        );
        self.publish_cache.clear();
        if let Some(Event::Closed(reason)) = self.connection.fail_inbound(error, &mut self.out, self.now_ms) {
            self.close_reason = Some(reason);
        }
    }

    /// Closes the connection if the broker or an operator requested it, for instance because its vhost was
    /// deleted.
    pub(super) async fn close_if_forced(&mut self) {
        if let Some(error) = self.forced_close.take() {
            tracing::info!(
                connection = self.link.id,
                peer = %self.peer,
                %error,
                "connection closed by the broker"
            );
            self.close_connection(&error, (0, 0));
            self.release().await;
        }
    }

    /// Cleans up after the protocol machine has closed the connection itself.
    pub(super) async fn release_if_failed(&mut self) {
        if self.was_open && !self.connection.is_running() {
            self.release().await;
        }
    }

    /// Clears cached routes, so that the next publishes are routed again.
    pub(super) fn clear_routes(&mut self) {
        self.publish_cache.clear();
        self.channels.iter_mut().for_each(|channel| channel.routes = RouteCache::default());
    }

    /// Returns a channel that the protocol machine knows to be open.
    pub(super) fn channel(&mut self, number: u16) -> Result<&mut Channel, AmqpError> {
        self.channels.get_mut(number).ok_or_else(channel_not_open)
    }
}

fn message_too_large(size: u64, max: u64) -> AmqpError {
    let text = format!("message size {size} is larger than configured max size {max}");
    AmqpError::channel(ReplyCode::PreconditionFailed, text)
}

/// Error for a channel that is not open.
pub(super) fn channel_not_open() -> AmqpError {
    AmqpError::connection(ReplyCode::ChannelError, "expected 'channel.open'")
}
