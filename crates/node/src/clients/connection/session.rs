//! The state of a connection without its socket, and the dispatch of inputs.

use std::sync::Arc;
use std::time::Duration;

use warren_broker::channel::Channel;
use warren_broker::channel::unacked::Settlement;
use warren_protocol::connection::{CloseReason, Connection, Event, Limits};
use warren_protocol::error::{AmqpError, MethodId, Scope};
use warren_protocol::inbound::{InboundError, Input, LARGE_BODY_BYTES};
use warren_protocol::method::BASIC_PUBLISH;
use warren_protocol::negotiation::server_properties;
use warren_protocol::reply_code::ReplyCode;

use super::block::BlockState;
use super::budget::BudgetShare;
use super::context::Context;
use super::deliver::Consumers;
use super::pause::Pause;
use super::publisher::Publisher;
use super::socket::Socket;
use super::timeouts::AckTimeouts;
use crate::base::connections::slots::ConnectionSlot;
use crate::base::inputs::ClientInput;
use crate::base::refused_publishes::RefusalReason;
use crate::base::statistics::model::client_name;
use crate::base::statistics::{ConnectionState, Failure, FailureReason};
use crate::clients::Clients;
use crate::clients::client_endpoint::ClientEndpoint;

/// `connection.close` is sent after this time even if a queue does not respond, as after a failure of its shard.
pub(super) const LAST_DELIVERIES_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection without its socket.
pub(super) struct Session {
    pub(super) context: Context,
    pub(super) connection: Connection,
    pub(super) publisher: Publisher,
    pub(super) consumers: Consumers,
    pub(super) ack_timeouts: AckTimeouts,
    pub(super) budget: BudgetShare,
    /// Whether reading is blocked by an alarm.
    pub(super) block: BlockState,
    /// The place of the connection, which the login protects.
    pub(super) slot: Option<Arc<ConnectionSlot>>,
    pub(super) mqtt: Option<Box<super::mqtt::MqttState>>,
    /// The connection has or had a direct-reply consumer.
    pub(super) has_reply_consumer: bool,
    /// The next turn includes the [upkeep](super::upkeep), whatever the time.
    pub(super) needs_upkeep: bool,
    pub(super) was_open: bool,
    pub(super) is_released: bool,
    pub(super) was_closed_by_client: bool,
    /// The node is drained, leaving or cut off, and has told the client to use another one.
    pub(super) is_dismissed: bool,
    /// Distinguishes channels with the same number.
    epoch: u32,
    inputs: Vec<ClientInput>,
    pub(super) close_reason: Option<CloseReason>,
    /// Set when the broker or an operator requests that the connection is closed.
    pub(super) forced_close: Option<Box<AmqpError>>,
    /// Time in which the machine was suspended, as of the last timeout.
    suspended_ms: u64,
}

impl Session {
    pub(super) fn new(clients: Arc<Clients>, endpoint: ClientEndpoint) -> Self {
        let config = clients.shared.live_config.load_full();
        let limits = Limits {
            // A shovel may bring a header that has outgrown the limit at its source, as those of our own dead letters do.
            frame_max: config.limits.frame_max_bytes.saturating_mul(if endpoint.is_shovel { 2 } else { 1 }),
            channel_max: config.limits.channel_max,
            heartbeat_s: config.limits.heartbeat_s,
            handshake_timeout_ms: config.listener.handshake_timeout_ms,
            body_max: config.limits.message_bytes_max,
            ..Limits::default()
        };
        let mut context = Context::new(clients, endpoint);
        if context.endpoint.is_shovel {
            context.output.frames.keep_originals();
        }
        Self {
            connection: Connection::new(
                limits,
                server_properties(&context.shared.cluster_name()),
                context.steady_ms,
            ),
            publisher: Publisher::default(),
            consumers: Consumers::default(),
            ack_timeouts: AckTimeouts::default(),
            budget: BudgetShare::default(),
            block: BlockState::default(),
            slot: None,
            mqtt: None,
            has_reply_consumer: false,
            needs_upkeep: true,
            was_open: false,
            is_released: false,
            was_closed_by_client: false,
            epoch: 0,
            inputs: Vec::new(),
            close_reason: None,
            is_dismissed: false,
            forced_close: None,
            suspended_ms: context.shared.clock.suspended_ms(),
            context,
        }
    }

    /// Whether to read from the socket.
    pub(super) fn may_read(&self) -> bool {
        !Pause::any(self, Pause::stops_reading)
    }

    pub(super) fn note_received(&mut self) {
        self.connection.on_bytes_received(self.context.steady_ms);
    }

    pub(super) fn check_timeouts(&mut self) {
        let is_due = self.connection.next_timeout().is_some_and(|at_ms| at_ms <= self.context.steady_ms);
        if Pause::any(self, Pause::excuses_silence) || is_due && self.was_suspended() {
            // Reading was paused, so silence does not mean that the client is dead.
            self.connection.on_bytes_received(self.context.steady_ms);
        }
        let was_running = self.connection.is_running();
        let was_connecting = !self.was_open && self.connection.failure().is_none();
        if self.connection.next_timeout().is_some_and(|at_ms| at_ms <= self.context.steady_ms)
            && let Some(Event::Closed(reason)) =
                self.connection.handle_timeout(self.context.steady_ms, &mut self.context.output.frames)
        {
            if was_connecting {
                self.record_violation(&reason.to_string());
            }
            self.end_unresponsive(FailureReason::MissedHeartbeats, reason, was_running);
        }
    }

    /// Whether the machine was suspended since the last call.
    fn was_suspended(&mut self) -> bool {
        let before_ms = std::mem::replace(&mut self.suspended_ms, self.context.shared.clock.suspended_ms());
        self.suspended_ms > before_ms
    }

    /// Ends the connection of a client that will not read the remaining output either.
    fn end_unresponsive(&mut self, kind: FailureReason, reason: CloseReason, was_running: bool) {
        if was_running {
            self.record_disconnection(Failure::new(kind, reason.to_string()));
            tracing::info!(
                connection = self.context.link.id,
                peer = %self.context.endpoint.peer,
                reason = reason.to_string(),
                "client does not respond: closing its connection"
            );
        }
        self.context.output.abandon(self.context.steady_ms);
        self.close_reason = Some(reason);
    }

    /// Returns the reason if the connection has ended and its output is written or cannot be.
    pub(super) fn end_reason(&mut self, socket_ended: bool) -> Option<CloseReason> {
        if socket_ended
            || self.context.output.is_stuck()
            || self.block.must_drop_input(&self.context.shared.resources)
        {
            if self.connection.is_running() && self.close_reason.is_none() && !self.context.endpoint.is_shovel
            {
                let text = "the socket was closed without connection.close";
                self.record_disconnection(Failure::new(FailureReason::ConnectionLost, text));
            }
            return Some("the peer closed the socket".into());
        }
        let closed = self.connection.is_closed().then(|| "closed".into());
        let reason = self.close_reason.clone().or(closed)?;
        self.context.output.is_finished(self.context.steady_ms).then_some(reason)
    }

    /// Handles one input completely. Returns the maximum frame size if it was negotiated now.
    pub(super) async fn handle(&mut self, input: Input<'_>) -> Option<u32> {
        let mut frame_max = None;
        self.publisher.clear_cache();
        // The protocol machine drops a publish whose channel is closed, and refuses one that is too large.
        if input.ends_publish() && !self.connection.is_passed_through(&input) {
            self.context.count_refused(RefusalReason::ChannelClosed, 1);
        }
        let (was_running, length_before) =
            (self.connection.is_running(), self.context.output.frames.buf.len());
        let had_failed = self.connection.failure().is_some();
        if let Input::Request { channel: 0, request } = &input {
            let result = self.on_request(0, request).await;
            debug_assert!(result.is_ok(), "requests without a channel cannot fail");
        } else if let Err(error) = self.check_channel_limit(&input) {
            self.record_failure(Failure::new(FailureReason::LimitReached, error.to_string()));
            self.close_connection(&error, (0, 0)).await;
        } else if let Some(event) =
            self.connection.handle(input, &mut self.context.output.frames, self.context.steady_ms)
        {
            frame_max = matches!(event, Event::Tuned).then(|| self.connection.tuning().frame_max);
            self.on_event(event).await;
        } else if let Some(reason) = self.connection.failure().filter(|_| !had_failed) {
            self.record_violation(&reason.to_string());
            if was_running {
                // The protocol machine has written `connection.close`. Move it behind the last deliveries.
                let close = self.context.output.frames.buf.split_off(length_before);
                self.stop_deliveries().await;
                self.context.output.frames.buf.extend(close);
            }
        }
        self.release_if_failed().await;
        self.refresh_time();
        frame_max
    }

    /// Handles an input that has left the read buffer. Returns the maximum frame size if it was negotiated now.
    pub(super) async fn handle_owned(&mut self, input: Input<'static>) -> Option<u32> {
        if !self.connection.is_passed_through(&input) {
            return self.handle(input).await;
        }
        // Publishes on open channels bypass the protocol machine. Small ones share a batch with others.
        match input.publish().filter(|publish| publish.body.len() < LARGE_BODY_BYTES) {
            Some(publish) => Box::pin(self.handle_unverified(Input::Publish(publish))).await,
            None => Box::pin(self.handle_unverified(input)).await,
        }
        // The frames of this publish are gone, and the cache must not learn those of the next input for it.
        self.publisher.clear_cache();
        None
    }

    /// Updates the clock after an operation that may have waited. Nothing was read from the client during
    /// that time, so it counts as alive.
    pub(super) fn refresh_time(&mut self) {
        self.context.read_clock();
        self.note_received();
    }

    async fn on_event(&mut self, event: Event<'_>) {
        match event {
            Event::Tuned => self.context.output.frames.set_frame_max(self.connection.tuning().frame_max),
            Event::Login { mechanism, user, password } => self.login(mechanism, user, password).await,
            Event::Open { vhost } => self.open_vhost(vhost).await,
            Event::UpdateSecret { secret } => self.update_secret(secret).await,
            Event::ChannelOpened(number) => {
                self.epoch = self.epoch.wrapping_add(1);
                self.context.channels.insert(number, Channel::new(self.epoch));
                self.context.shared.statistics.count_churn(|churn| churn.channel_created += 1);
                self.context.counters.report_soon();
                self.context.emit_channel_event("channel.created", number);
            }
            Event::Channel(number, input) => self.on_channel(number, input).await,
            Event::ChannelClosing(number) => {
                self.release_channel(number, Settlement::Fail).await;
                self.connection.channel_close_ok(number, &mut self.context.output.frames);
            }
            Event::Closing => {
                self.release(Settlement::Fail).await;
                // `Client::answer_close` writes `close-ok`, because it must watch the socket while it waits.
                self.was_closed_by_client = true;
            }
            Event::Closed(reason) => self.close_reason = Some(reason),
        }
    }

    /// Handles publishes and settlements, which bypass the protocol machine. Never waits.
    #[inline(always)]
    pub(super) fn handle_fast_path(&mut self, input: Input<'_>) -> Result<(), AmqpError> {
        match input {
            Input::Publish(publish) => {
                let sent = self.publisher.publish(&mut self.context, &publish);
                sent.or_else(|error| self.hold_or_refuse(Input::Publish(publish), error))
            }
            Input::LargePublish(publish) => {
                let sent = self.publisher.publish_large(&mut self.context, publish);
                sent.or_else(|(error, publish)| self.hold_or_refuse(Input::LargePublish(publish), error))
            }
            Input::Ack { channel, tag, multiple } => {
                self.context.settle(channel, tag, multiple, Settlement::Ack)
            }
            Input::Nack { channel, tag, multiple, requeue } => {
                let settlement = if requeue { Settlement::Requeue } else { Settlement::Reject };
                self.context.settle(channel, tag, multiple, settlement)
            }
            // Unlike `basic.nack`, this counts as a failed delivery (RabbitMQ: Quorum Queues, Delayed Retry).
            Input::Reject { channel, tag, requeue } => {
                let settlement = if requeue { Settlement::Fail } else { Settlement::Reject };
                self.context.settle(channel, tag, false, settlement)
            }
            Input::PublishStarted { .. }
            | Input::Method { .. }
            | Input::Request { .. }
            | Input::TooLarge { .. }
            | Input::Preamble(_)
            | Input::Heartbeat => Ok(()),
        }
    }

    /// Closes a channel or the connection because a request has failed.
    pub(super) async fn close_with_error(&mut self, number: u16, error: &AmqpError, cause: MethodId) {
        self.record_error(error, cause);
        self.close_after_failure(number, error, cause).await;
    }

    /// Like [`Self::close_with_error`], for a failure that is recorded already.
    pub(super) async fn close_after_failure(&mut self, number: u16, error: &AmqpError, cause: MethodId) {
        tracing::info!(
            connection = self.context.link.id,
            peer = %self.context.endpoint.peer,
            client_name = client_name(&self.connection.shared_client_properties()),
            user = self.context.access.user(),
            channel = number,
            %error,
            hint = error.hint.as_deref(),
            "client error: closing the channel or connection"
        );
        self.publisher.clear_cache();
        let settlement = if error.blames_client() { Settlement::Fail } else { Settlement::Withdraw };
        let is_translated = self.context.endpoint.is_translated();
        // Each link of a translated client has a channel, and a mistake on one must not end the others.
        let scope = if is_translated && error.blames_client() { Scope::Channel } else { error.scope };
        match scope {
            Scope::Channel
                if cause == BASIC_PUBLISH
                    && self.connection.takes_refusals()
                    && self.context.refuse_publish(number, error) => {}
            Scope::Channel => {
                self.release_channel(number, settlement).await;
                self.connection.fail_channel(number, error, cause, &mut self.context.output.frames);
            }
            Scope::Connection => {
                self.close_connection(error, cause).await;
                self.release(settlement).await;
            }
        }
        self.refresh_time();
    }

    /// Sends `connection.close` after the last deliveries, because clients discard everything that follows it.
    pub(super) async fn close_connection(&mut self, error: &AmqpError, cause: MethodId) {
        let _ = tokio::time::timeout(LAST_DELIVERIES_TIMEOUT, self.stop_deliveries()).await;
        self.publisher.clear_cache();
        self.refresh_time();
        self.connection.fail(error, cause, &mut self.context.output.frames, self.context.steady_ms);
        self.context.output.frames.seal();
    }

    pub(super) async fn close_for_inbound_error(&mut self, error: &InboundError) {
        self.record_inbound_error(error);
        tracing::info!(
            connection = self.context.link.id,
            peer = %self.context.endpoint.peer,
            client_name = client_name(&self.connection.shared_client_properties()),
            ?error,
            "client error: closing the connection"
        );
        self.stop_deliveries().await;
        self.publisher.clear_cache();
        if let Some(Event::Closed(reason)) =
            self.connection.fail_inbound(error, &mut self.context.output.frames, self.context.steady_ms)
        {
            self.close_reason = Some(reason);
        }
    }

    /// Closes the connection if the broker or an operator requested it, for instance because its vhost was
    /// deleted.
    pub(super) async fn close_if_forced(&mut self, socket: &mut Socket) {
        let Some(error) = self.forced_close.take() else { return };
        self.force_close(&error).await;
        if error.code == ReplyCode::ResourceError {
            // Unread output and the buffers of a translator must be freed now, not when the client has answered the close.
            self.flush(socket);
            if self.context.output.has_bytes() || socket.driver().is_some() {
                self.context.output.abandon(self.context.steady_ms);
                self.close_reason = Some(CloseReason::from(&*error));
            }
        }
    }

    pub(super) fn must_close(&self) -> bool {
        self.forced_close.is_some()
    }

    pub(super) async fn force_close(&mut self, error: &AmqpError) {
        let Context { link, endpoint, .. } = &self.context;
        tracing::info!(connection = link.id, peer = %endpoint.peer, %error, "connection closed by the broker");
        self.record_error(error, (0, 0));
        self.close_connection(error, (0, 0)).await;
        self.release(Settlement::Withdraw).await;
    }

    /// Cleans up after the protocol machine has closed the connection itself.
    pub(super) async fn release_if_failed(&mut self) {
        if self.was_open && !self.connection.is_running() && !self.was_closed_by_client {
            self.context.output.frames.seal();
            self.release(Settlement::Fail).await;
        }
    }

    /// Handles everything in the mailbox.
    pub(super) fn drain_mailbox(&mut self) {
        let (mut inputs, check_at_ms) = (std::mem::take(&mut self.inputs), self.ack_timeouts.check_at_ms());
        self.context.link.mailbox.take(&mut inputs);
        self.context.output.borrow_buffer();
        for input in inputs.drain(..) {
            self.needs_upkeep |= !matches!(
                input,
                ClientInput::Deliver(_) | ClientInput::Confirmed(..) | ClientInput::Reply { .. }
            );
            match input {
                ClientInput::Deliver(delivery) => {
                    self.consumers.deliver(&mut self.context, &delivery, &mut self.ack_timeouts);
                    if self.context.endpoint.is_translated() {
                        self.hold_calls(&delivery);
                    }
                    if self.publisher.is_traced()
                        && let Some(number) = self.consumers.channel_of(delivery.consumer)
                    {
                        self.publisher.trace_delivery(&self.context, number, &delivery);
                        self.needs_upkeep |= self.publisher.is_waiting();
                    }
                }

                ClientInput::Confirmed(confirm, accepted) => {
                    self.publisher.on_result(&mut self.context, &confirm, accepted);
                }
                ClientInput::Failed(number, failure) => self.publisher.on_failure(number, failure),
                ClientInput::QueueGone(gone) => self.context.on_queue_gone(&gone),
                ClientInput::BodyWritten => self.publisher.on_body_written(),
                ClientInput::CommitArrived(has_arrived) => {
                    self.publisher.pending_commit().iter_mut().for_each(|commit| commit.finish(has_arrived));
                }
                ClientInput::Drained(consumer) => self.on_drained(consumer),
                ClientInput::PrefetchHasRoom(number) => self.context.offer_places(number),
                ClientInput::ConsumerCancelled(consumer) => self.on_consumer_cancelled(consumer),
                ClientInput::DeliveriesReturned(queue, consumer) => {
                    let number = self.consumers.channel_of(consumer);
                    if let Some(channel) = number.and_then(|number| self.context.channels.get_mut(number)) {
                        channel.unacked.mark_returned(queue, consumer);
                    }
                }
                ClientInput::Reply { channel, consumer, record } => {
                    self.context.deliver_reply(channel, consumer, &record);
                }
                ClientInput::MajorityMissing(mailbox) => {
                    self.block.await_group(&mut self.context, &self.connection, mailbox);
                }
                ClientInput::Close(error) => self.forced_close = Some(error),
                ClientInput::TakeOver(resumes) => self.note_successor(resumes),
                ClientInput::ClaimChanged => _ = self.close_if_fenced(),
                ClientInput::Dismiss(reason) if self.must_leave() => {
                    self.is_dismissed = true;
                    self.forced_close = Some(Box::new(reason.error()));
                }
                ClientInput::NextDue(reply) => {
                    // The time may have advanced since this turn began.
                    self.context.read_clock();
                    self.ack_timeouts.add_request(reply, self.context.now_ms);
                }
                ClientInput::StreamPosition(..) | ClientInput::Dismiss(_) => {}
                // These only cause an upkeep, which checks the state itself.
                ClientInput::MetadataSynced
                | ClientInput::UpToDate
                | ClientInput::AlarmsChanged
                | ClientInput::ContinueLargeMessage
                | ClientInput::Stopping => {}
            }
        }
        self.inputs = inputs;
        self.needs_upkeep |= self.ack_timeouts.check_at_ms() != check_at_ms;
        self.context.output.release_unused_buffer();
    }

    /// Writes as much as the socket accepts, without waiting.
    pub(super) fn flush(&mut self, socket: &mut Socket) {
        let Context { shared, output, counters, steady_ms, .. } = &mut self.context;
        let flushed = output.flush(socket, shared.metadata_sync.index(), counters, *steady_ms);
        if flushed.was_full {
            // The peer may be too busy reading to send heartbeats, so accepted output counts as a sign of life.
            self.note_received();
        }
        if flushed.has_progress {
            self.connection.on_bytes_sent(self.context.steady_ms);
        }
        if flushed.is_complete {
            self.consumers.refill_window(&mut self.context);
        }
        let is_excused = flushed.has_progress || Pause::any(self, Pause::waits_for_others);
        if let Some(reason) = self.context.output.check_send_timeout(is_excused, self.context.steady_ms)
            && self.close_reason.is_none()
        {
            self.end_unresponsive(
                FailureReason::NotReading,
                CloseReason::Other(reason),
                self.connection.is_running(),
            );
        }
        if self.has_reply_consumer {
            self.context.link.mailbox.set_paused(self.context.output.is_full_of_replies());
        }
    }

    /// Frees what an idle connection does not need: empty buffers and cached routes.
    pub(super) fn release_buffers(&mut self) {
        self.report_counters();
        self.context.output.release_buffer();
        self.publisher.release_buffers(&mut self.context);
        self.inputs = Vec::new();
        self.context.link.mailbox.shrink_if_empty();
    }

    pub(super) fn report_counters(&mut self) {
        let state = if !self.connection.is_running() {
            ConnectionState::Closing
        } else if self.block.is_blocked(&self.connection) || self.block.stops_publishers(&self.context) {
            ConnectionState::Blocked
        } else if Pause::any(self, Pause::waits_for_others) {
            ConnectionState::Flow
        } else {
            ConnectionState::Running
        };
        if self.context.report_counters(state) {
            self.publisher.clear_cache();
        }
    }
}
