//! One task per connection: reads input, passes it to the protocol state machine and the channels, and writes
//! output.
//!
//! - `session`: the state of a connection without its socket; dispatch of inputs
//! - `socket`: a plain TCP socket or a buffered stream such as TLS
//! - `login`: authentication, opening a vhost, connection limits
//! - `permissions`: permission checks
//! - `publish`, `publish_cache`, `settle`: fast path for input
//! - `named_publish`: delayed messages with an ID, and transactional messages
//! - `exchange_dedup`: publishes to exchanges with deduplication
//! - `large_publish`: publishes whose body is not copied
//! - `deliver`, `flush`: fast path for output
//! - `internal_publisher`: publishes without a socket
//! - `backpressure`: stops reading while a receiver is over its limit
//! - `block`: stops publishers while a resource alarm is on
//! - `declare`, `consume`: requests that the metadata task or a shard answers
//! - `transaction`: publishes and settlements that wait for `tx.commit`
//! - `direct_reply`: direct reply-to
//! - `counters`: traffic and message counters
//! - `events`: connection, channel and consumer events
//! - `consumer_migration`: moves consumers of migrated queues
//! - `firehose`: message tracing
//! - `unverified`: publishes while the node may not know all declarations
//! - `timeouts`: delivery acknowledgement timeout
//! - `release`: cleanup when a channel or connection ends
//!
//! In these files `number` is the number of a channel.

mod backpressure;
mod block;
mod consume;
mod consumer_migration;
mod counters;
mod declare;
mod deliver;
mod direct_reply;
mod events;
mod exchange_dedup;
mod firehose;
mod flush;
pub(crate) mod internal_publisher;
mod large_publish;
mod login;
mod named_publish;
mod permissions;
mod publish;
mod publish_cache;
mod publish_headers;
mod release;
mod session;
mod settle;
mod socket;
#[cfg(test)]
mod tests;
mod timeouts;
mod transaction;
mod unverified;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::broker::named;
use crate::node::clients::client_endpoint::ClientEndpoint;
use crate::node::clients::connection_slots::ConnectionSlot;
use crate::node::shared::{Shared, shutdown_error};
use crate::node::timer::Timer;
use crate::protocol::inbound::Inbound;
use session::Session;
pub(crate) use socket::{ByteStream, Socket};

/// Size of a read. It grows while reads fill the buffer and shrinks while they return little.
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 64 * 1024;

/// After this time, output is written before further requests are handled.
const HANDLING_TIME_MAX_MS: u64 = 1000;

/// After this number of steps for routing messages, other tasks have their turn. Cached routes take none.
const ROUTING_STEPS_PER_TURN: usize = 10_000;

/// An idle connection frees its buffers after this time.
const IDLE_AFTER_MS: u64 = 1000;

/// Time that a client has to close its socket after `connection.close-ok`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a connection until it ends.
pub(crate) async fn run(
    shared: Arc<Shared>,
    socket: Socket,
    endpoint: ClientEndpoint,
    slot: Arc<ConnectionSlot>,
) {
    let peer = endpoint.peer;
    let mut client = Client::new(shared, socket, endpoint);
    client.session.slot = Some(slot);
    let reason = client.serve().await;
    client.session.leave_budget();
    client.session.release().await;
    client.socket.shut_down().await;
    if client.session.was_closed_by_client {
        client.linger().await;
    }
    tracing::debug!(connection = client.session.link.id, %peer, reason, "connection ended");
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
}

impl Client {
    fn new(shared: Arc<Shared>, socket: Socket, endpoint: ClientEndpoint) -> Self {
        let mut session = Session::new(shared, endpoint);
        session.offer_mechanisms();
        let inbound = Inbound::new(&session.limits());
        let active_ms = session.now_ms;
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
        }
    }

    /// Runs the connection until it ends. Returns the reason.
    async fn serve(&mut self) -> String {
        let mut is_stop_sent = false;
        loop {
            self.session.now_ms = self.session.shared.clock.now_ms();
            self.session.check_backpressure();
            self.session.check_alarms();
            self.session.check_tracing();
            self.update_budget().await;
            self.check_blocked_peer().await;
            if self.session.may_read() {
                self.read_and_handle().await;
            }
            if self.session.drain_mailbox() {
                self.note_activity();
            }
            self.session.close_if_forced().await;
            self.session.close_if_token_expired().await;
            self.drop_incomplete_if_closed();
            self.session.verify_publishes();
            self.session.check_timeouts();
            self.session.check_deliveries().await;
            self.session.migrate_consumers().await;
            if let Err(error) = self.session.flush(&mut self.socket) {
                return error.to_string();
            }
            self.session.report_counters_if_due();
            if let Some(reason) = self.session.end_reason(self.is_socket_ended) {
                return reason;
            }
            if !is_stop_sent && self.session.shared.is_stopping() {
                is_stop_sent = true;
                self.session.close_connection(&shutdown_error(), (0, 0));
                continue;
            }
            if self.session.may_read() && std::mem::take(&mut self.has_unhandled_inputs) {
                tokio::task::yield_now().await;
                continue;
            }
            self.release_buffers();
            if let Err(error) = self.wait().await {
                return error.to_string();
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Discards input until the client closes the socket. Clients may still write after `connection.close`;
    /// if the socket were closed at once, the resulting reset could hide our reply from them.
    async fn linger(&mut self) {
        tokio::select! {
            _ = tokio::time::timeout(LINGER_TIMEOUT, self.socket.discard_until_closed()) => {}
            () = self.session.shared.stopped() => {}
        }
    }

    /// Reads available bytes and handles all complete frames.
    async fn read_and_handle(&mut self) {
        self.handle_inputs().await;
        if self.has_unhandled_inputs || !self.session.may_read() || self.is_socket_ended {
            return;
        }
        self.read.drain(..self.consumed);
        self.consumed = 0;
        self.read.reserve(self.read_bytes);
        match self.read_once().await {
            None => {}
            Some(Ok(0) | Err(_)) => self.is_socket_ended = true,
            Some(Ok(count)) => {
                self.adapt_read_size(count);
                // The clock must not be older than the input: a delay must not begin before its message
                // arrived.
                self.session.now_ms = self.session.shared.clock.now_ms();
                self.note_activity();
                self.session.note_received();
                self.session.counters.count_received(count);
                self.handle_inputs().await;
            }
        }
        if self.consumed == self.read.len() && self.read_bytes == READ_BYTES_MIN {
            // Allocating a new buffer is cheap, while thousands of idle connections would keep thousands of
            // buffers.
            self.read = Vec::new();
            self.consumed = 0;
        }
    }

    /// Reads available bytes without waiting. Returns `None` if there are none.
    async fn read_once(&mut self) -> Option<io::Result<usize>> {
        poll_fn(|cx| {
            Poll::Ready(match self.socket.poll_read(&mut self.read, cx) {
                Poll::Ready(result) => Some(result),
                Poll::Pending => None,
            })
        })
        .await
    }

    fn adapt_read_size(&mut self, count: usize) {
        if count >= self.read_bytes {
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
        } else if count < self.read_bytes / 4 {
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
    }

    fn note_activity(&mut self) {
        self.active_ms = self.session.now_ms;
        self.has_released_buffers = false;
    }

    /// Frees the buffers of an idle connection, except those that hold bytes.
    fn release_buffers(&mut self) {
        if self.has_released_buffers || self.session.now_ms < self.active_ms + IDLE_AFTER_MS {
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

    async fn handle_inputs(&mut self) {
        let respects_alarms = self.session.respects_alarms();
        self.session.check_declarations();
        let uses_cache = !respects_alarms && self.session.unverified.version().is_none();
        let until_ms = self.session.now_ms + HANDLING_TIME_MAX_MS;
        self.session.routing_steps = 0;
        // A few messages may go to thousands of queues, so check the receivers before each step.
        while self.session.wants_input()
            && !self.session.is_output_full()
            && self.session.full_receivers.is_empty()
            && self.session.now_ms < until_ms
            && self.session.routing_steps < ROUTING_STEPS_PER_TURN
        {
            let is_between = self.inbound.is_between_inputs();
            if is_between && uses_cache {
                let bytes = self.read.get(self.consumed..).unwrap_or_default();
                self.consumed += self.session.publish_cached(bytes);
            }
            let Some(bytes) = self.read.get(self.consumed..).filter(|bytes| !bytes.is_empty()) else { break };
            // Commits and rollbacks of transactional messages free space, so they pass.
            let mut must_wait = || {
                self.inbound
                    .continues_with_header(bytes, named::is_resolution)
                    .is_none_or(|passes| !passes && self.session.block())
            };
            if respects_alarms && self.inbound.continues_with_publish(bytes) && must_wait() {
                break;
            }
            match self.inbound.next(bytes) {
                Ok(step) => {
                    let consumed = step.consumed;
                    match step.input {
                        Some(input) if self.session.connection.is_passed_through(&input) => {
                            let (channel, cause) = (input.channel(), input.method_id());
                            if let Err(error) = self.session.handle_fast_path(input) {
                                self.session.close_with_error(channel, &error, cause).await;
                            }
                        }
                        Some(input) => self.session.handle(input).await,
                        None if consumed == 0 => break,
                        None => {}
                    }
                    let frames = bytes.get(..consumed).filter(|_| is_between);
                    self.session.publish_cache.learn(|| self.inbound.frame_template(frames?));
                    self.consumed += consumed;
                }
                Err(error) => {
                    self.session.close_for_inbound_error(&error);
                    self.session.release_if_failed().await;
                }
            }
            if let Some(frame_max) = self.session.new_frame_max.take() {
                self.inbound.set_frame_max(frame_max);
            }
        }
        self.inbound.recycle_content();
        self.has_unhandled_inputs = self.session.is_output_full()
            || self.session.now_ms >= until_ms
            || self.session.routing_steps >= ROUTING_STEPS_PER_TURN;
        self.session.send_pending();
    }

    /// Waits for input, socket readiness or a timeout.
    async fn wait(&mut self) -> io::Result<()> {
        let Self { socket, session, timer, .. } = self;
        let (reads, writes) = (session.may_read() && !self.is_socket_ended, session.wants_to_write());
        let idle_at_ms = (!self.has_released_buffers).then_some(self.active_ms + IDLE_AFTER_MS);
        let timeout = session.next_timeout(idle_at_ms);
        let mut capacity = pin!(session.capacity_available());
        poll_fn(|cx| {
            if let Err(error) = socket.poll_drain(cx) {
                return Poll::Ready(Err(error));
            }
            if reads && let Poll::Ready(result) = socket.poll_read_ready(cx) {
                return Poll::Ready(result);
            }
            if writes && let Poll::Ready(result) = socket.poll_write_ready(cx) {
                return Poll::Ready(result);
            }
            let is_woken = session.link.mailbox.poll_filled(cx).is_ready()
                || timer.poll(timeout, cx).is_ready()
                || capacity.as_mut().poll(cx).is_ready();
            if is_woken { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }
}
