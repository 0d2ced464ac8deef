//! One task per connection: reads input, passes it to the protocol state machine and the channels, and writes
//! output.
//!
//! The task works in turns (`Client::poll_turns`): it reads the socket, handles its mailbox, writes, and waits. That is all
//! that publishes, deliveries, acknowledgements and confirms need. All of it is in this file, and none of it
//! waits. Everything else is `upkeep`.
//!
//! - `session`: the state of a connection without its socket; dispatch of inputs; `methods`: of those on a channel
//! - `context`: the parts of it that all methods need
//! - `pause`: all reasons to take no more input; `timers`: all deadlines
//! - `socket`: a plain TCP socket or a buffered stream such as TLS; `output`: frames that wait for it
//! - `driver`: a socket that translates another protocol; `translation`: the requests of translators
//! - `mqtt`: client IDs, sessions, wills and retained messages
//! - `spare_buffer`: the memory for a small read or write
//! - `login`: authentication, opening a vhost, connection limits
//! - `pending_commit`: a commit that waits for other nodes
//! - `permissions`: permission checks
//! - `declare`: exchanges, queues and bindings
//! - `publisher`: publishes and transactions; `internal_publisher`: publishes without a socket
//! - `returns`: returns mandatory messages with their confirms
//! - `block`: stops publishers while a resource alarm is on
//! - `budget`: limits the memory for incomplete messages
//! - `consume`: starts and ends consumers
//! - `deliver`, `settle`: fast path of consumers
//! - `timeouts`: delivery acknowledgement timeout
//! - `direct_reply`: direct reply-to
//! - `counters`, `events`: statistics and events of connections, channels and consumers
//! - `failures`: adds errors and lost connections to the record of the node
//! - `retry`: requests that meet a passing state of the cluster
//! - `release`: cleanup when a channel or connection ends
//!
//! In these files `number` is the number of a channel.

mod block;
mod budget;
mod consume;
mod context;
mod counters;
mod declare;
mod deliver;
mod direct_reply;
pub mod driver;
mod events;
mod failures;
pub mod internal_publisher;
mod login;
mod methods;
mod mqtt;
mod output;
mod pause;
mod pending_commit;
mod permissions;
mod publisher;
mod release;
mod retry;
mod returns;
mod session;
mod settle;
pub mod socket;
mod spare_buffer;
#[cfg(test)]
mod tests;
mod timeouts;
mod timers;
mod translation;
mod upkeep;

pub(super) use mqtt::RetainedReads;
pub use publisher::check_properties;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{self, Poll, ready};
use std::time::Duration;

use tokio::task::coop;
use warren_protocol::connection::CloseReason;
use warren_protocol::inbound::{Inbound, ParseStep};

use crate::base::connections::slots::ConnectionSlot;
use crate::base::timer::Timer;
use crate::clients::Clients;
use crate::clients::client_endpoint::ClientEndpoint;
use context::Context;
use pause::Pause;
use session::Session;
pub use socket::{ByteStream, Socket};
use upkeep::Deferred;

/// Size of a read. It grows while reads fill the buffer and shrinks while they return little.
const READ_BYTES_MIN: usize = spare_buffer::SPARE_BYTES;
const READ_BYTES_MAX: usize = 64 * 1024;

/// A connection counts as busy for this time after expensive routing or translating, and then waits behind the other busy ones.
const BUSY_MS: u64 = 1000;

/// An idle connection frees its buffers after this time.
const IDLE_AFTER_MS: u64 = 1000;

/// Time that a client has to close its socket after `connection.close-ok`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a connection until it ends. The pipe of a shovel is no socket, so it has no `slot`.
pub async fn run(
    clients: Arc<Clients>,
    socket: Socket,
    endpoint: ClientEndpoint,
    slot: Option<Arc<ConnectionSlot>>,
) {
    let peer = endpoint.peer;
    let mut client = Client::new(clients, socket, endpoint);
    client.session.slot = slot;
    let reason = client.serve().await;
    client.session.budget.leave(&client.session.context);
    let settlement = client.session.block.last_settlement();
    client.session.release(settlement).await;
    client.count_dropped_publishes().await;
    client.socket.shut_down(&reason).await;
    if client.session.was_closed_by_client {
        client.linger().await;
    }
    let reason = reason.to_string();
    tracing::debug!(connection = client.session.context.link.id, %peer, reason, "connection ended");
}

struct Client {
    socket: Socket,
    inbound: Inbound,
    /// Received bytes; those from `consumed` on are not handled yet.
    read: Vec<u8>,
    consumed: usize,
    read_bytes: usize,
    /// The input before `consumed`, if the upkeep must handle it.
    deferred: Option<Box<Deferred>>,
    session: Session,
    timer: Timer,
    /// The steady time of the next upkeep, unless an input needs one earlier.
    upkeep_at_ms: Option<u64>,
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
    /// The client has got `connection.close` for the shutdown of the node.
    is_stop_sent: bool,
}

impl Client {
    fn new(clients: Arc<Clients>, socket: Socket, endpoint: ClientEndpoint) -> Self {
        let mut session = Session::new(clients, endpoint);
        session.offer_mechanisms();
        let inbound = Inbound::new(&session.connection.limits());
        let active_ms = session.context.now_ms;
        Self {
            socket,
            inbound,
            read: Vec::new(),
            consumed: 0,
            read_bytes: READ_BYTES_MIN,
            deferred: None,
            session,
            timer: Timer::default(),
            upkeep_at_ms: None,
            is_stop_sent: false,
            active_ms,
            has_released_buffers: false,
            is_socket_ended: false,
            has_unhandled_inputs: false,
            takes_turns_until_ms: 0,
        }
    }

    /// Runs the connection until it ends. Returns the reason.
    async fn serve(&mut self) -> CloseReason {
        loop {
            poll_fn(|cx| self.poll_turns(cx)).await;
            // Boxed, so that an idle connection does not have the memory for all methods.
            if let Some(reason) = Box::pin(self.keep_up()).await {
                return reason;
            }
        }
    }

    /// Runs turns until one needs the upkeep.
    #[inline]
    fn poll_turns(&mut self, cx: &mut task::Context<'_>) -> Poll<()> {
        // If both have woken the task, the socket has the second turn.
        let mut may_be_readable = self.session.needs_upkeep || self.session.context.link.mailbox.is_empty();
        loop {
            let count = if may_be_readable { self.read_socket(cx) } else { 0 };
            // The clock must not be older than the input, or a delay would begin before its message has arrived.
            self.session.context.read_clock();
            self.session.publisher.check_tracing(&mut self.session.context);
            if count > 0 {
                self.handle_read(count);
            }
            if self.deferred.is_some() {
                return Poll::Ready(());
            }
            self.finish_turn();
            if self.is_upkeep_due() {
                // A timeout must not be judged while the heartbeat or acknowledgement lies unread in the socket.
                if !may_be_readable
                    && !self.session.must_close()
                    && self.upkeep_at_ms.is_some_and(|at_ms| at_ms <= self.session.context.steady_ms)
                {
                    may_be_readable = true;
                    continue;
                }
                return Poll::Ready(());
            }
            may_be_readable = ready!(self.poll_work(cx));
            ready!(coop::poll_proceed(cx)).made_progress();
        }
    }

    /// Handles the mailbox, and writes the output.
    #[inline(always)]
    fn finish_turn(&mut self) {
        // Only a connection with large reads keeps a buffer of its own.
        if self.read.capacity() > 0 && self.consumed == self.read.len() && self.read_bytes == READ_BYTES_MIN {
            spare_buffer::release(&mut self.read);
            self.consumed = 0;
        }
        if !self.session.context.link.mailbox.is_empty() {
            self.session.drain_mailbox();
            self.note_activity();
        }
        if self.session.context.output.has_bytes() && !self.session.consumers.awaits_sync() {
            self.session.flush(&mut self.socket);
        }
    }

    /// Waits for the socket, the mailbox or the next upkeep. Returns whether the socket may be readable.
    #[inline(always)]
    fn poll_work(&mut self, cx: &mut task::Context<'_>) -> Poll<bool> {
        let reads = !self.is_reading_paused();
        if !self.drain_socket(cx) {
            return Poll::Ready(true);
        }
        let Context { shared, link, .. } = &self.session.context;
        // After an error, the next read finds it again, or the end of the stream.
        if reads && self.socket.poll_read_ready(cx).is_ready() {
            return Poll::Ready(true);
        }
        // The poll of the socket may have run a translator.
        if link.mailbox.poll_filled(cx).is_ready() || self.is_translator_turn_over() {
            return Poll::Ready(false);
        }
        let upkeep_at_ms = self.upkeep_at_ms.map(|at_ms| at_ms.saturating_add(shared.clock.advanced_ms()));
        self.timer.poll(&shared.clock, upkeep_at_ms, cx).map(|()| false)
    }

    /// Sends the bytes that the socket has buffered, as far as it can. Returns false if that breaks the connection.
    #[inline(always)]
    fn drain_socket(&mut self, cx: &mut task::Context<'_>) -> bool {
        let output = &mut self.session.context.output;
        if !output.is_broken() && self.socket.poll_drain(cx).is_err() {
            output.mark_broken();
            self.session.needs_upkeep = true;
            return false;
        }
        true
    }

    /// Discards input until the client closes the socket. Clients may still write after `connection.close`;
    /// if the socket were closed at once, the resulting reset could hide our reply from them.
    async fn linger(&mut self) {
        tokio::select! {
            biased;
            _ = tokio::time::timeout(LINGER_TIMEOUT, self.socket.discard_until_closed()) => {}
            () = self.session.context.shared.shutdown.begun() => {}
        }
    }

    /// Reads the available bytes, if that is allowed. Returns their number.
    #[inline]
    fn read_socket(&mut self, cx: &mut task::Context<'_>) -> usize {
        if self.is_reading_paused() || self.has_unhandled_inputs {
            return 0;
        }
        if self.consumed > 0 {
            self.read.drain(..std::mem::take(&mut self.consumed));
        }
        spare_buffer::borrow(&mut self.read);
        self.read.reserve(self.read_bytes);
        match self.socket.try_read(&mut self.read, cx) {
            Poll::Ready(Ok(count @ 1..)) => return count,
            Poll::Ready(_) => (self.is_socket_ended, self.session.needs_upkeep) = (true, true),
            Poll::Pending => {}
        }
        0
    }

    /// Each reason for a pause also causes an upkeep in every turn.
    #[inline]
    fn is_reading_paused(&self) -> bool {
        self.session.needs_upkeep && (!self.session.may_read() || self.is_socket_ended)
    }

    #[inline]
    fn handle_read(&mut self, count: usize) {
        self.adapt_read_size(count);
        self.note_activity();
        self.session.note_received();
        self.session.context.counters.count_received(count);
        if self.session.context.now_ms < self.takes_turns_until_ms {
            (self.has_unhandled_inputs, self.session.needs_upkeep) = (true, true);
        } else {
            self.session.publisher.begin_turn(&self.session.context);
            self.handle_inputs();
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
        // The upkeep plans when to free them again.
        self.session.needs_upkeep |= std::mem::take(&mut self.has_released_buffers);
    }

    /// Handles the received publishes and settlements. Stops at any other input, which it leaves in `deferred`.
    fn handle_inputs(&mut self) {
        let has_alarm = self.session.context.shared.resources.alarms.may_block_publishers();
        let is_unverified = self.session.publisher.is_unverified();
        // A few messages may go to thousands of queues, so check the receivers before each step.
        while self.consumed < self.read.len() && !Pause::any(&self.session, Pause::stops_handling) {
            if has_alarm && self.must_wait_for_alarm() {
                break;
            }
            let (session, is_between) = (&mut self.session, self.inbound.is_between_inputs());
            if session.publisher.has_cached() && is_between && !has_alarm && !is_unverified {
                let bytes = self.read.get(self.consumed..).unwrap_or_default();
                self.consumed += session.publisher.publish_cached(&mut session.context, bytes);
            }
            // The cache may have handled all that was read.
            let Some(bytes) = self.read.get(self.consumed..).filter(|bytes| !bytes.is_empty()) else { break };
            let ParseStep { consumed, input } = match self.inbound.next(bytes) {
                Ok(step) => step,
                Err(error) => return self.defer(Deferred::Invalid(error)),
            };
            self.consumed += consumed;
            let input = match input {
                Some(input) => input,
                None if consumed == 0 => break,
                None => continue,
            };
            if has_alarm && !session.pass_alarm(&input) {
                session.hold(input);
                break;
            }
            if is_unverified || !session.connection.is_passed_through(&input) {
                let input = input.into_owned();
                return self.defer(Deferred::Input(input));
            }
            session.publisher.expect_more(consumed < bytes.len());
            let (channel, cause) = (input.channel(), input.method_id());
            if let Err(error) = session.handle_fast_path(input) {
                return self.defer(Deferred::Failed(channel, error, cause));
            }
            session
                .publisher
                .learn(|| self.inbound.frame_template(bytes.get(..consumed).filter(|_| is_between)?));
        }
        self.session.needs_upkeep |= has_alarm;
        self.finish_inputs();
    }

    #[cold]
    fn defer(&mut self, deferred: Deferred) {
        self.deferred = Some(Box::new(deferred));
    }

    /// Sends the messages and settlements of a turn to their queues.
    #[inline(always)]
    fn finish_inputs(&mut self) {
        let Session { publisher, context, .. } = &mut self.session;
        self.inbound.recycle_content();
        if publisher.is_turn_over() {
            self.takes_turns_until_ms = context.now_ms + BUSY_MS;
        }
        self.has_unhandled_inputs = context.output.is_full() || publisher.is_turn_over();
        publisher.send_pending(context);
        self.session.needs_upkeep |=
            self.has_unhandled_inputs || publisher.is_waiting() || !self.usage().is_empty();
    }
}
