//! One task per connection: reads input, passes it to the protocol state machine and the channels, and writes
//! output.
//!
//! - `session`: the state of a connection without its socket; dispatch of inputs
//! - `context`: the parts of it that all methods need
//! - `socket`: a plain TCP socket or a buffered stream such as TLS; `output`: frames that wait for it
//! - `login`: authentication, opening a vhost, connection limits
//! - `pending_commit`: a commit that waits for other nodes
//! - `permissions`: permission checks
//! - `declare`: exchanges, queues and bindings
//! - `publisher`: publishes and transactions; `internal_publisher`: publishes without a socket
//! - `returns`: returns mandatory messages with their confirms
//! - `block`: stops publishers while a resource alarm is on
//! - `budget`: limits the memory for incomplete messages
//! - `consume`: starts and ends consumers; `consumer_migration`: moves those of migrated queues
//! - `deliver`, `settle`: fast path of consumers
//! - `timeouts`: delivery acknowledgement timeout
//! - `direct_reply`: direct reply-to
//! - `counters`, `events`: statistics and events of connections, channels and consumers
//! - `retry`: requests that meet a passing state of the cluster
//! - `release`: cleanup when a channel or connection ends
//!
//! In these files `number` is the number of a channel.

mod block;
mod budget;
mod consume;
mod consumer_migration;
mod context;
mod counters;
mod declare;
mod deliver;
mod direct_reply;
mod events;
pub(crate) mod internal_publisher;
mod login;
mod output;
mod pending_commit;
mod permissions;
mod publisher;
mod release;
mod retry;
mod returns;
mod session;
mod settle;
mod socket;
#[cfg(test)]
mod tests;
mod timeouts;

pub(crate) use publisher::check_properties;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use warren_core::broker::named;
use warren_core::protocol::inbound::Inbound;

use crate::base::connections::slots::ConnectionSlot;
use crate::base::shared::shutdown_error;
use crate::base::timer::Timer;
use crate::clients::Clients;
use crate::clients::client_endpoint::ClientEndpoint;
use session::Session;
pub(crate) use socket::{ByteStream, Socket};

/// Size of a read. It grows while reads fill the buffer and shrinks while they return little.
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 64 * 1024;

/// After this time, output is written before further requests are handled.
const HANDLING_TIME_MAX_MS: u64 = 1000;

/// After a turn with expensive routing, a connection waits for each of its turns during this time.
const EXPENSIVE_ROUTING_MS: u64 = 1000;

/// An idle connection frees its buffers after this time.
const IDLE_AFTER_MS: u64 = 1000;

/// Time that a client has to close its socket after `connection.close-ok`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a connection until it ends.
pub(crate) async fn run(
    clients: Arc<Clients>,
    socket: Socket,
    endpoint: ClientEndpoint,
    slot: Arc<ConnectionSlot>,
) {
    let peer = endpoint.peer;
    let mut client = Client::new(clients, socket, endpoint);
    client.session.slot = Some(slot);
    let reason = client.serve().await;
    client.session.budget.leave(&client.session.context);
    let settlement = client.session.block.last_settlement();
    client.session.release(settlement).await;
    client.count_dropped_publishes().await;
    client.socket.shut_down().await;
    if client.session.was_closed_by_client {
        client.linger().await;
    }
    tracing::debug!(connection = client.session.context.link.id, %peer, reason, "connection ended");
}

struct Client {
    socket: Socket,
    inbound: Inbound,
    /// Received bytes; those from `consumed` on are not handled yet.
    read: Vec<u8>,
    consumed: usize,
    read_bytes: usize,
    session: Session,
    timer: Timer,
    /// Time of the last input from the socket or the mailbox.
    active_ms: u64,
    /// The buffers were freed since then.
    has_released_buffers: bool,
    /// The socket was closed or cannot be read.
    is_socket_ended: bool,
    /// Received input is left, because too much output is queued or handling it was too much work for one
    /// turn. The socket does not signal readiness for it.
    has_unhandled_inputs: bool,
    /// Until this time the connection takes turns with the others whose routing is expensive.
    takes_turns_until_ms: u64,
}

impl Client {
    fn new(clients: Arc<Clients>, socket: Socket, endpoint: ClientEndpoint) -> Self {
        let mut session = Session::new(clients, endpoint);
        session.offer_mechanisms();
        let inbound = Inbound::new(&session.limits());
        let active_ms = session.context.now_ms;
        Self {
            socket,
            inbound,
            read: Vec::new(),
            consumed: 0,
            read_bytes: READ_BYTES_MIN,
            session,
            timer: Timer::default(),
            active_ms,
            has_released_buffers: false,
            is_socket_ended: false,
            has_unhandled_inputs: false,
            takes_turns_until_ms: 0,
        }
    }

    /// Runs the connection until it ends. Returns the reason.
    async fn serve(&mut self) -> String {
        let mut is_stop_sent = false;
        loop {
            self.session.context.read_clock();
            let Session { context, publisher, .. } = &mut self.session;
            publisher.check_backpressure(context);
            publisher.check_tracing(context);
            self.check_block().await;
            self.update_budget().await;
            if self.session.may_read() {
                self.read_and_handle().await;
            }
            if self.session.drain_mailbox() {
                self.note_activity();
            }
            self.session.close_if_forced().await;
            self.session.close_if_token_expired().await;
            self.continue_commit().await;
            self.drop_incomplete_if_closed();
            let Session { context, connection, publisher, block, .. } = &mut self.session;
            if publisher.verify(context) {
                block.block_for_missing_majority(context, connection);
            }
            self.session.check_timeouts();
            self.session.check_deliveries().await;
            self.session.migrate_consumers().await;
            if self.session.was_closed_by_client
                && !self.session.connection.is_closed()
                && !self.answer_close().await
            {
                return "the connection ended while its messages were in flight".to_owned();
            }
            self.session.flush(&mut self.socket);
            if self.session.ack_timeouts.has_request() && !self.has_unread_input() {
                self.session.ack_timeouts.answer_request(self.session.context.now_ms);
            }
            if self.session.context.counters.is_report_due(self.session.context.now_ms) {
                self.session.report_counters();
            }
            if let Some(reason) = self.session.end_reason(self.is_socket_ended) {
                return reason;
            }
            if !is_stop_sent && self.session.context.shared.is_stopping() {
                is_stop_sent = true;
                // The node waits only for connections that are not released, and this one still has output.
                self.session.close_connection(&shutdown_error(), (0, 0)).await;
                continue;
            }
            if self.session.may_read() && std::mem::take(&mut self.has_unhandled_inputs) {
                // After expensive routing, the next turn begins with a yield.
                if !self.session.publisher.is_turn_over() {
                    tokio::task::yield_now().await;
                }
                continue;
            }
            self.release_buffers();
            self.wait().await;
            tokio::task::consume_budget().await;
        }
    }

    /// Writes `connection.close-ok` when all earlier publishes have their results. Returns false if the client leaves or
    /// the node stops before.
    ///
    /// Clients without confirms take `close-ok` to mean that their messages are stored. Those for a group without a
    /// majority are only in the memory of this node, and its restart would lose them. The mailboxes of local queues need
    /// no wait, because a stop empties them. `cluster::passing_states` tests this.
    async fn answer_close(&mut self) -> bool {
        if let Some(mut answered) = self.session.publisher.await_remote(&self.session.context) {
            self.session.flush(&mut self.socket);
            let interval = Duration::from_millis(block::CHECK_INTERVAL_MS);
            while tokio::time::timeout(interval, &mut answered).await.is_err() {
                if self.session.context.shared.is_stopping() || self.socket.is_half_closed().await {
                    return false;
                }
            }
            self.session.refresh_time();
        }
        let Session { connection, context, .. } = &mut self.session;
        connection.close_ok(&mut context.output.frames);
        context.output.frames.seal();
        true
    }

    /// Whether the client has sent something that this task will handle soon. An advance of the time waits for it:
    /// a test that publishes without a confirm and then skips an hour expects its message to be an hour old.
    fn has_unread_input(&self) -> bool {
        self.session.may_read() && (self.has_unhandled_inputs || self.socket.has_unread_bytes())
    }

    /// Discards input until the client closes the socket. Clients may still write after `connection.close`;
    /// if the socket were closed at once, the resulting reset could hide our reply from them.
    async fn linger(&mut self) {
        tokio::select! {
            biased;
            _ = tokio::time::timeout(LINGER_TIMEOUT, self.socket.discard_until_closed()) => {}
            () = self.session.context.shared.stopped() => {}
        }
    }

    /// Reads available bytes and handles all complete frames.
    async fn read_and_handle(&mut self) {
        if self.has_unhandled_inputs || self.consumed < self.read.len() || self.session.block.is_holding() {
            self.handle_inputs().await;
        }
        if self.has_unhandled_inputs || !self.session.may_read() || self.is_socket_ended {
            return;
        }
        // Most turns are for a delivery or a confirm, and need no buffer.
        if poll_fn(|cx| Poll::Ready(self.socket.poll_read_ready(cx).is_pending())).await {
            return self.release_read_buffer();
        }
        self.read.drain(..self.consumed);
        self.consumed = 0;
        self.read.reserve(self.read_bytes);
        match poll_fn(|cx| Poll::Ready(self.socket.poll_read(&mut self.read, cx))).await {
            Poll::Pending => {}
            Poll::Ready(Ok(0) | Err(_)) => self.is_socket_ended = true,
            Poll::Ready(Ok(count)) => {
                self.adapt_read_size(count);
                // The clock must not be older than the input: a delay must not begin before its message
                // arrived.
                self.session.context.read_clock();
                self.note_activity();
                self.session.note_received();
                self.session.context.counters.count_received(count);
                self.handle_inputs().await;
            }
        }
        self.release_read_buffer();
    }

    /// Allocating a new buffer is cheap, while thousands of idle connections would keep thousands of buffers.
    fn release_read_buffer(&mut self) {
        if self.consumed == self.read.len() && self.read_bytes == READ_BYTES_MIN {
            self.read = Vec::new();
            self.consumed = 0;
        }
    }

    fn adapt_read_size(&mut self, count: usize) {
        if count >= self.read_bytes {
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
        } else if count < self.read_bytes / 4 {
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
    }

    fn note_activity(&mut self) {
        self.active_ms = self.session.context.now_ms;
        self.has_released_buffers = false;
    }

    /// Frees the buffers of an idle connection, except those that hold bytes.
    fn release_buffers(&mut self) {
        if self.has_released_buffers || self.session.context.now_ms < self.active_ms + IDLE_AFTER_MS {
            return;
        }
        self.has_released_buffers = true;
        if self.consumed == self.read.len() {
            self.read = Vec::new();
            self.consumed = 0;
        }
        self.socket.release_buffers();
        self.inbound.release_memory();
        self.session.release_buffers();
    }

    /// Waits behind the other connections with expensive routing, and then until all other tasks have run. If all
    /// these connections were ready to run, other users would wait for each of them.
    async fn wait_for_routing_turn(&mut self) {
        let permit = self.session.context.clients.routing_turns.acquire().await;
        tokio::task::yield_now().await;
        // The permit is not kept during the turn, which may wait for other things.
        drop(permit);
        self.session.refresh_time();
    }

    async fn handle_inputs(&mut self) {
        if self.session.context.now_ms < self.takes_turns_until_ms && self.consumed < self.read.len() {
            self.wait_for_routing_turn().await;
        }
        let mut uses_cache = self.session.publisher.begin_turn(&self.session.context);
        let until_ms = self.session.context.now_ms + HANDLING_TIME_MAX_MS;
        if self.session.block.is_holding() && !self.session.handle_held().await {
            return;
        }
        let mut has_alarm = self.session.context.shared.resources.alarms.any_active();
        uses_cache &= !has_alarm;

        // A few messages may go to thousands of queues, so check the receivers before each step.
        while self.session.wants_input()
            && !self.session.context.output.is_full()
            && !self.session.publisher.is_waiting()
            && self.session.context.now_ms < until_ms
            && !self.session.publisher.is_turn_over()
        {
            let is_between = self.inbound.is_between_inputs();
            if is_between && uses_cache {
                let bytes = self.read.get(self.consumed..).unwrap_or_default();
                self.consumed += self.session.publisher.publish_cached(&mut self.session.context, bytes);
            }
            let Some(bytes) = self.read.get(self.consumed..).filter(|bytes| !bytes.is_empty()) else { break };
            // Commits and rollbacks of transactional messages free space, so they pass.
            let Session { context, connection, block, .. } = &mut self.session;
            let mut must_wait = || {
                !block.may_read_publish(&context.shared, !is_between)
                    && self
                        .inbound
                        .continues_with_header(bytes, named::is_resolution)
                        .is_none_or(|passes| !passes && block.block(context, connection))
            };
            if has_alarm && self.inbound.continues_with_publish(bytes) && must_wait() {
                break;
            }
            match self.inbound.next(bytes) {
                Ok(step) => {
                    let consumed = step.consumed;
                    self.session.publisher.expect_more(consumed < bytes.len());
                    match step.input {
                        Some(input) if has_alarm && !self.session.pass_alarm(&input) => {
                            self.session.hold(input);
                            self.consumed += consumed;
                            break;
                        }
                        Some(input)
                            if self.session.publisher.is_unverified()
                                && self.session.connection.is_passed_through(&input) =>
                        {
                            Box::pin(self.session.handle_unverified(input)).await;
                            // This may have waited for seconds. The cache is not used in such a turn.
                            has_alarm = self.session.context.shared.resources.alarms.any_active();
                        }
                        Some(input) if self.session.connection.is_passed_through(&input) => {
                            let (channel, cause) = (input.channel(), input.method_id());
                            if let Err(error) = self.session.handle_fast_path(input) {
                                self.session.close_with_error(channel, &error, cause).await;
                            }
                        }
                        Some(input) => {
                            if let Some(frame_max) = self.session.handle(input).await {
                                self.inbound.set_frame_max(frame_max);
                            }
                            // Any number of connections may have waited here while an alarm began.
                            has_alarm = self.session.context.shared.resources.alarms.any_active();
                            uses_cache &= !has_alarm;
                        }
                        None if consumed == 0 => break,
                        None => {}
                    }
                    let frames = bytes.get(..consumed).filter(|_| is_between);
                    self.session.publisher.learn(|| self.inbound.frame_template(frames?));
                    self.consumed += consumed;
                }
                Err(error) => {
                    self.session.close_for_inbound_error(&error).await;
                    self.session.release_if_failed().await;
                }
            }
        }
        self.inbound.recycle_content();
        if self.session.publisher.is_turn_over() {
            self.takes_turns_until_ms = self.session.context.now_ms + EXPENSIVE_ROUTING_MS;
        }
        self.has_unhandled_inputs = self.session.context.output.is_full()
            || self.session.context.now_ms >= until_ms
            || self.session.publisher.is_turn_over();
        self.session.publisher.send_pending(&mut self.session.context);
    }

    /// Waits for input, socket readiness or a timeout.
    async fn wait(&mut self) {
        let Self { socket, session, timer, .. } = self;
        let (reads, writes) =
            (session.may_read() && !self.is_socket_ended, session.context.output.wants_to_write());
        let idle_at_ms = (!self.has_released_buffers).then_some(self.active_ms + IDLE_AFTER_MS);
        let timeout = session.next_timeout(idle_at_ms);
        let is_broken = session.context.output.is_broken();
        let written = {
            let mut capacity = pin!(session.publisher.capacity_available(&session.context));
            poll_fn(|cx| {
                if !is_broken && let Err(error) = socket.poll_drain(cx) {
                    return Poll::Ready(Err(error));
                }
                // The next read finds the error again, or the end of the stream.
                if reads && socket.poll_read_ready(cx).is_ready() {
                    return Poll::Ready(Ok(()));
                }
                if writes && let Poll::Ready(result) = socket.poll_write_ready(cx) {
                    return Poll::Ready(result);
                }
                let is_woken = session.context.link.mailbox.poll_filled(cx).is_ready()
                    || timer.poll(timeout, cx).is_ready()
                    || capacity.as_mut().poll(cx).is_ready();
                if is_woken { Poll::Ready(Ok(())) } else { Poll::Pending }
            })
            .await
        };
        if written.is_err() {
            session.context.output.mark_broken();
        }
    }
}
