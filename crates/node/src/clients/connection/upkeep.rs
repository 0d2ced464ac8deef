//! The work of a connection that ordinary messages do not cause: methods, timeouts, alarms, back-pressure, statistics, closing.
//!
//! A turn includes the upkeep in three cases:
//!
//! - Something unusual has happened: any method or input of the mailbox except publishes, settlements, deliveries and
//!   confirms.
//! - The last upkeep has left something unfinished ([`Client::has_unfinished_work`]).
//! - The one deadline has passed that the last upkeep has stored. Messages only move timeouts further away, so it may be
//!   early but is never late.
//!
//! A new feature adds its step here, its deadline to [`timers`], and its reason not to read to
//! [`Pause`](super::pause::Pause). That costs the other turns nothing. Debug builds check in each turn that
//! no unfinished work has begun without an upkeep.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use warren_broker::channel::unacked::Settlement;
use warren_protocol::connection::CloseReason;
use warren_protocol::error::{AmqpError, MethodId};
use warren_protocol::inbound::{InboundError, Input};
use warren_protocol::translation::Request;

use super::driver::Driver;
use super::session::Session;
use super::{Client, IDLE_AFTER_MS, READ_BYTES_MIN, Socket, block, timers};
use crate::base::shutdown::shutdown_error;

/// After this time, output is written before further requests are handled.
const HANDLING_TIME_MAX_MS: u64 = 1000;

/// An input whose handling may have to wait.
pub(super) enum Deferred {
    Input(Input<'static>),
    Invalid(InboundError),
    /// A publish or settlement on this channel has failed.
    Failed(u16, AmqpError, MethodId),
}

/// The step that follows an upkeep.
enum Next {
    Wait,
    /// Work is left that would not wake the task.
    Turn,
    /// The connection has ended for this reason.
    End(CloseReason),
}

impl Client {
    #[inline]
    pub(super) fn is_upkeep_due(&self) -> bool {
        let context = &self.session.context;
        let at_ms = self.upkeep_at_ms.unwrap_or(u64::MAX);
        let is_due = self.session.needs_upkeep
            || at_ms <= context.steady_ms
            || context.output.has_bytes()
            || context.output.is_full_of_held_returns()
            || context.counters.is_report_due(context.now_ms)
            || self.socket.driver().is_some_and(|it| it.is_turn_over() || it.check_at_ms().is_some());
        debug_assert!(is_due || !self.has_unfinished_work(), "work has begun without an upkeep");
        is_due
    }

    /// Whether each turn must check if the connection can continue.
    fn has_unfinished_work(&self) -> bool {
        let session = &self.session;
        !session.connection.is_running()
            || !session.may_read()
            || self.has_unhandled_inputs
            || session.context.output.has_bytes()
            || session.block.is_affected()
            || session.publisher.has_unverified()
            || session.ack_timeouts.has_request()
            || session.has_successor()
            || session.budget.is_used()
            || !self.usage().is_empty()
    }

    /// Completes a turn that needs the upkeep, and prepares the next one. Returns the reason if the connection has ended.
    pub(super) async fn keep_up(&mut self) -> Option<CloseReason> {
        if self.deferred.is_some() {
            self.handle_deferred().await;
            self.finish_turn();
        }
        if self.session.consumers.awaits_sync() {
            self.session.consumers.sync(&self.session.context).await;
            self.session.flush(&mut self.socket);
        }
        match self.do_due_work().await {
            Next::End(reason) => return Some(reason),
            Next::Wait if self.session.needs_upkeep => self.wait().await,
            // The next method may take seconds, and a socket with TLS has only buffered the replies so far.
            Next::Wait | Next::Turn => _ = poll_fn(|cx| Poll::Ready(self.drain_socket(cx))).await,
        }
        self.renew_translator_turn().await;
        tokio::task::consume_budget().await;
        if self.session.needs_upkeep {
            self.resume().await;
        }
        None
    }

    /// Handles the deferred input, and continues with those behind it.
    pub(super) async fn handle_deferred(&mut self) {
        let until_ms = self.session.context.now_ms + HANDLING_TIME_MAX_MS;
        while let Some(deferred) = self.deferred.take() {
            match *deferred {
                Deferred::Input(Input::Preamble(header)) if self.detect_protocol(&header) => {}
                // These two look at the socket.
                Deferred::Input(Input::Request { channel, request })
                    if matches!(*request, Request::Connect(_) | Request::OpenSession) =>
                {
                    Box::pin(super::mqtt::on_connect_request(self, channel, *request)).await;
                }
                Deferred::Input(input) => {
                    if let Some(frame_max) = self.session.handle_owned(input).await {
                        self.inbound.set_frame_max(frame_max);
                    }
                }
                Deferred::Invalid(error) => {
                    self.session.close_for_inbound_error(&error).await;
                    self.session.release_if_failed().await;
                }
                Deferred::Failed(channel, error, cause) => {
                    self.session.close_with_error(channel, &error, cause).await;
                }
            }
            if self.session.context.now_ms < until_ms {
                self.handle_inputs();
            } else {
                self.finish_inputs();
                self.has_unhandled_inputs = true;
            }
        }
    }

    /// Waits like a turn, and also for room in the socket and in full receivers.
    async fn wait(&mut self) {
        let mut capacity = pin!(self.session.publisher.capacity_available(&self.session.context));
        poll_fn(|cx| {
            if self.poll_work(cx).is_ready() || capacity.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            let output = &mut self.session.context.output;
            let writable =
                if output.wants_to_write() { self.socket.poll_write_ready(cx) } else { Poll::Pending };
            writable.map(|result| result.unwrap_or_else(|_| output.mark_broken()))
        })
        .await;
    }

    /// Before a read: ends the waits whose reasons have passed, and handles the input that they have kept back.
    async fn resume(&mut self) {
        let Session { publisher, context, .. } = &mut self.session;
        context.read_clock();
        publisher.check_tracing(context);
        publisher.check_backpressure(context);
        self.check_block().await;
        self.update_budget().await;
        let has_bytes = self.consumed < self.read.len();
        if !(has_bytes || self.has_unhandled_inputs || self.session.block.is_holding())
            || !self.session.may_read()
        {
            return;
        }
        if has_bytes && self.session.context.now_ms < self.takes_turns_until_ms {
            self.give_way().await;
        }
        self.session.publisher.begin_turn(&self.session.context);
        if self.session.handle_held().await {
            self.handle_inputs();
            self.handle_deferred().await;
        }
    }

    #[inline]
    pub(super) fn is_translator_turn_over(&self) -> bool {
        self.socket.driver().is_some_and(Driver::is_turn_over)
    }

    /// Gives a translator that has used up its budget a new one, after the others have had their turn.
    pub(super) async fn renew_translator_turn(&mut self) {
        if self.is_translator_turn_over() {
            self.give_way().await;
        }
    }

    /// Waits behind the other busy connections, and then until all other tasks have run. If all busy connections were
    /// ready to run, other users would wait for each of them.
    async fn give_way(&mut self) {
        let permit = self.session.context.clients.busy_turns.acquire().await;
        tokio::task::yield_now().await;
        // The permit is not kept during the turn, which may wait for other things.
        drop(permit);
        if let Socket::Translated(driver) = &mut self.socket {
            driver.begin_turn();
        }
        self.session.refresh_time();
    }

    /// At the end of a turn: does all that is due, and plans the next upkeep.
    async fn do_due_work(&mut self) -> Next {
        self.session.needs_upkeep = true;
        // A device may reconnect right after its `DISCONNECT`, which must be read first, because it discards the will.
        if self.session.has_successor()
            && !self.has_unread_input()
            && !poll_fn(|cx| {
                Poll::Ready(self.session.may_read() && self.socket.poll_read_ready(cx).is_ready())
            })
            .await
        {
            self.session.give_way_to_successor();
        }
        self.session.close_if_forced(&mut self.socket).await;
        self.session.close_if_token_expired().await;
        self.continue_commit().await;
        if let Socket::Translated(driver) = &mut self.socket {
            driver.check_client(self.session.context.steady_ms).await;
        }
        self.drop_incomplete_if_closed();
        let Session { context, connection, publisher, block, .. } = &mut self.session;
        if publisher.verify(context) {
            block.block_for_missing_majority(context, connection);
        }
        block.announce(context, connection);
        self.session.check_timeouts();
        self.session.check_deliveries().await;
        if self.session.was_closed_by_client
            && !self.session.connection.is_closed()
            && !self.answer_close().await
        {
            return Next::End("the connection ended while its messages were in flight".into());
        }
        self.session.flush(&mut self.socket);
        if self.session.ack_timeouts.has_request() && !self.has_unread_input() {
            self.session.ack_timeouts.answer_request(self.session.context.now_ms);
        }
        if self.session.context.counters.is_report_due(self.session.context.now_ms) {
            self.session.report_counters();
        }
        if let Some(reason) = self.session.end_reason(self.is_socket_ended) {
            return Next::End(reason);
        }
        if !self.is_stop_sent && self.session.context.shared.shutdown.has_begun() {
            self.is_stop_sent = true;
            // The node waits only for connections that are not released, and this one still has output.
            self.session.close_connection(&shutdown_error(), (0, 0)).await;
            // A device reconnects as soon as it learns of the stop, so its will must be published before.
            if self.session.mqtt.is_some() {
                self.session.release(Settlement::Withdraw).await;
            }
            return Next::Turn;
        }
        // Some of the steps above handle the mailbox while they wait.
        if self.session.must_close() {
            return Next::Turn;
        }
        if self.session.may_read() && std::mem::take(&mut self.has_unhandled_inputs) {
            // After expensive routing, the next turn begins with a yield.
            if !self.session.publisher.is_turn_over() {
                tokio::task::yield_now().await;
            }
            return Next::Turn;
        }
        self.release_buffers();
        let Session { context, budget, .. } = &mut self.session;
        let output_bytes = context.output.held_bytes() + self.socket.driver().map_or(0, Driver::output_bytes);
        budget.report_output(context, output_bytes);
        self.upkeep_at_ms = timers::next_deadline_ms(self);
        self.session.needs_upkeep = self.has_unfinished_work();
        Next::Wait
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
                if self.session.context.shared.shutdown.has_begun() || self.socket.is_half_closed().await {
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
        self.session.publisher.is_writing_ahead()
            || self.session.may_read() && (self.has_unhandled_inputs || self.socket.has_unread_bytes())
    }

    /// Frees the buffers of an idle connection, except those that hold bytes.
    fn release_buffers(&mut self) {
        if self.has_released_buffers || self.session.context.now_ms < self.active_ms + IDLE_AFTER_MS {
            return;
        }
        self.has_released_buffers = true;
        if self.consumed == self.read.len() {
            self.read = Vec::new();
            (self.consumed, self.read_bytes) = (0, READ_BYTES_MIN);
        }
        self.socket.release_buffers();
        self.inbound.release_memory();
        self.session.release_buffers();
    }
}
