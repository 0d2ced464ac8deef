//! Stops reading from publishing connections while a resource alarm is on (RabbitMQ: Memory and Disk Alarms).
//!
//! Normally the next publish stays unread until the alarm ends. Some inputs may pass, within the
//! [budget](crate::base::resources::alarm_budget) that all connections share: resolutions of half messages, commits, and
//! the last publishes of a client that is leaving, because other clients may be waiting for messages that it holds. Their
//! size is known only after they have been parsed and routed, so one that does not fit is *held*, and tried again each
//! second.
//!
//! A group without a majority is an alarm only for the connections that have published to it. Likewise, a message whose
//! copies exceed the [disk budget](crate::base::resources::disk_budget) is held, and blocks only its own connection.
//!
//! A client with flow control is stopped by its translator instead. Its publishes that were in flight pass within the same
//! budget, so that the acknowledgements behind them are read.
//!
//! Nothing overtakes a publish that waits, even when it is dropped because its socket has gone. A worker publishes a
//! result, acknowledges its job and exits: if the acknowledgement were handled without the publish, the job would be gone
//! without a result. Likewise, `close-ok` would tell a client that its messages are stored. The test
//! `resources::alarms::leaving_clients_share_one_budget` shows both.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::time::Duration;

use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::TargetQueue;
use warren_broker::named;
use warren_protocol::connection::Connection;
use warren_protocol::error::{AmqpError, MethodId};
use warren_protocol::frame::{self, Head};
use warren_protocol::inbound::{Input, LARGE_BODY_BYTES, Publish};
use warren_protocol::method::BASIC_PUBLISH;
use warren_protocol::wire::Reader;

use super::context::Context;
use super::session::Session;
use super::{Client, READ_BYTES_MAX};
use crate::base::refused_publishes::RefusalReason;
use crate::base::resources::Resources;
use crate::base::resources::missing_majorities::{Majority, NO_MAJORITY};
use crate::base::resources::resumption::Ticket;

/// How often a blocked connection is checked for a closed socket or a pending `connection.close`.
pub(super) const CHECK_INTERVAL_MS: u64 = 1000;

/// Maximum time for counting the unread publishes of a connection that has ended. Its socket may still be open.
const COUNTING_TIMEOUT: Duration = Duration::from_secs(1);

const TX_COMMIT: MethodId = (90, 20);

/// Effect of resource alarms on this connection.
#[derive(Debug, Default)]
pub(super) struct BlockState {
    /// Set while the connection is blocked.
    next_check_ms: Option<u64>,
    /// Set while the connection waits for its turn to resume after an alarm.
    ticket: Option<Ticket>,
    /// The client was sent `connection.blocked`, and not yet `connection.unblocked`.
    is_notified: bool,
    /// The client has sent `connection.close` or closed its socket, so its remaining input is finite.
    is_leaving: bool,
    /// The client has closed its socket.
    is_gone: bool,
    /// A translator stops the publishes of the client when it gets `connection.blocked`.
    has_flow_control: bool,
    /// A publish or commit for which the budget was too small.
    held: Option<Box<Input<'static>>>,
    /// The size of the copies of the held publish, if it waits for the disk budget; otherwise 0.
    awaited_disk_bytes: u64,
    /// The mailboxes of the groups without a majority to which the client has published.
    awaited_groups: BTreeSet<u16>,
}

impl BlockState {
    fn awaits_group(&self, resources: &Resources) -> bool {
        let missing = &resources.alarms.missing_majorities;
        self.awaited_groups.iter().any(|mailbox| missing.contains(Majority::Queues(*mailbox)))
    }

    fn awaits_disk(&self, resources: &Resources) -> bool {
        !resources.disk_budget.allows(self.awaited_disk_bytes)
    }

    /// Returns the reason for `connection.blocked`, if an alarm concerns this connection.
    fn reason(&self, resources: &Resources) -> Option<&'static str> {
        if self.awaits_group(resources) {
            return Some(NO_MAJORITY);
        }
        resources.alarms.reason().or_else(|| self.awaits_disk(resources).then_some("low on disk"))
    }

    /// Whether the next method must wait. Closing connections are never blocked.
    pub(super) fn is_blocked(&self, connection: &Connection) -> bool {
        self.next_check_ms.is_some() && connection.is_running()
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Whether an alarm has left any state that must end with it.
    pub(super) fn is_affected(&self) -> bool {
        self.next_check_ms.is_some() || self.is_notified || self.is_holding()
    }

    pub(super) fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Returns how the unacknowledged messages return when the socket has ended.
    ///
    /// The input that still waits is dropped, and may have acknowledged them. If that counted as a failure, workers that
    /// connect for each job would use up the delivery limits of healthy jobs during an alarm.
    pub(super) fn last_settlement(&self) -> Settlement {
        if self.next_check_ms.is_some() || self.is_holding() {
            Settlement::Withdraw
        } else {
            Settlement::Fail
        }
    }

    /// Whether a publish may be read during an alarm, to compare it with the budget. Once that is used up, the messages
    /// of further clients stay in their sockets. One that `has_begun` is completed, because it is in memory anyway.
    pub(super) fn may_read_publish(&self, resources: &Resources, has_begun: bool) -> bool {
        (self.is_leaving || self.has_flow_control) && (has_begun || !resources.alarm_budget.is_used_up())
    }

    /// Returns the size of a held message if it is large. It counts as incomplete, so that it cannot keep a memory
    /// alarm on, for whose end it waits.
    pub(super) fn held_large_bytes(&self) -> usize {
        let bytes = self.held.as_deref().and_then(Input::publish).map(|publish| publish.body.len());
        bytes.filter(|bytes| *bytes >= LARGE_BODY_BYTES).unwrap_or(0)
    }

    /// Whether the connection must end without its remaining input, because its client has gone and the budget is too
    /// small. If such connections waited, they would take the places of consumers, and keep their exclusive queues and
    /// unacknowledged messages.
    pub(super) fn must_drop_input(&self, resources: &Resources) -> bool {
        self.is_gone
            && self.next_check_ms.is_some()
            && (resources.alarms.is_lasting() || self.awaits_group(resources) || self.awaits_disk(resources))
    }

    /// Blocks the connection if an alarm is on. Called before a publish is read.
    pub(super) fn block(&mut self, context: &mut Context, connection: &Connection) -> bool {
        let Some(reason) = self.reason(&context.shared.resources) else { return false };
        if !connection.is_running() {
            return false;
        }
        tracing::debug!(connection = context.link.id, peer = %context.endpoint.peer, reason, "connection blocked");
        self.is_notified = self.is_notified || connection.send_blocked(reason, &mut context.output.frames);
        context.counters.report_soon();
        self.next_check_ms = Some(context.now_ms + CHECK_INTERVAL_MS);
        true
    }

    pub(super) fn set_flow_control(&mut self, has_flow_control: bool) {
        self.has_flow_control = has_flow_control;
    }

    /// Lets the translator of a client with flow control know of an alarm, before the next publish.
    pub(super) fn announce(&mut self, context: &mut Context, connection: &Connection) {
        if self.has_flow_control
            && !self.is_notified
            && connection.is_running()
            && let Some(reason) = self.reason(&context.shared.resources)
        {
            self.is_notified = connection.send_blocked(reason, &mut context.output.frames);
            context.counters.report_soon();
        }
    }

    /// Whether flow control has stopped a connection that has published.
    pub(super) fn stops_publishers(&self, context: &Context) -> bool {
        self.has_flow_control
            && self.is_notified
            && context.channels.iter().any(|(_, channel)| channel.counts.publish > 0)
    }

    /// Blocks a connection whose unconfirmed publishes wait for a majority, so that a client that waits for
    /// confirms is notified too.
    pub(super) fn block_for_missing_majority(&mut self, context: &mut Context, connection: &Connection) {
        if self.next_check_ms.is_none() && !self.is_leaving && !self.has_flow_control {
            self.block(context, connection);
        }
    }

    /// Blocks a connection that has published to the group behind this mailbox, until that has a majority again.
    pub(super) fn await_group(&mut self, context: &mut Context, connection: &Connection, mailbox: u16) {
        if context.shared.resources.alarms.missing_majorities.contains(Majority::Queues(mailbox)) {
            self.awaited_groups.insert(mailbox);
            self.block_for_missing_majority(context, connection);
        }
    }

    pub(super) fn check_at_ms(&self) -> Option<u64> {
        self.next_check_ms
    }
}

impl Session {
    /// Returns whether a parsed input may be handled during an alarm, and if so takes what it stores from the budget.
    #[cold]
    pub(super) fn pass_alarm(&mut self, input: &Input<'_>) -> bool {
        let Self { context, connection, publisher, .. } = self;
        match input.publish() {
            Some(publish) => {
                !connection.is_channel_open(publish.channel) || publisher.pass_alarm(context, &publish)
            }
            None if input.method_id() == TX_COMMIT && connection.is_running() => {
                let channel = context.channels.get(input.channel());
                let transaction = channel.and_then(|channel| channel.transaction.as_deref());
                transaction
                    .is_none_or(|transaction| context.shared.resources.pass_alarm(transaction.bytes() as u64))
            }
            None => true,
        }
    }

    /// Keeps an input that [`Self::pass_alarm`] has refused, and blocks the connection.
    #[cold]
    pub(super) fn hold(&mut self, input: Input<'_>) {
        if let Some(publish) = input.publish() {
            let bytes = publish.header.len() + publish.body.len();
            self.context.shared.resources.alarm_budget.spend(bytes as u64);
        }
        self.block_with(Box::new(input.into_owned()));
    }

    /// Handles a publish that has failed. If only the disks lack the room for it, it waits.
    #[cold]
    pub(super) fn hold_or_refuse(&mut self, input: Input<'_>, error: AmqpError) -> Result<(), AmqpError> {
        let publish = input.publish().filter(|_| error.is_temporary);
        let Some(bytes) =
            publish.and_then(|publish| self.publisher.needed_bytes(&mut self.context, &publish))
        else {
            self.context.count_refused(RefusalReason::ChannelClosed, 1);
            return Err(error);
        };
        if std::mem::replace(&mut self.block.awaited_disk_bytes, bytes) == 0 {
            let (connection, user) = (self.context.link.id, self.context.access.user());
            tracing::warn!(
                connection,
                user,
                reason = error.text,
                "a publisher is blocked until its message fits on the disks"
            );
        }
        self.needs_upkeep = true;
        self.block_with(Box::new(input.into_owned()));
        Ok(())
    }

    fn block_with(&mut self, held: Box<Input<'static>>) {
        self.block.held = Some(held);
        if !self.block.block(&mut self.context, &self.connection) {
            // The alarm has just ended. The next turn notices that.
            self.block.next_check_ms = Some(self.context.now_ms);
        }
    }

    /// Handles the held input, if there is one. Returns false if it must wait further.
    pub(super) async fn handle_held(&mut self) -> bool {
        let Some(input) = self.block.held.take() else { return true };
        if !self.pass_alarm(&input) {
            self.block_with(input);
            return false;
        }
        self.handle_owned(*input).await;
        if !self.block.is_holding() {
            self.block.awaited_disk_bytes = 0;
        }
        !self.block.is_holding()
    }
}

impl Client {
    /// During an alarm: whether the next input is a publish that must stay unread. Commits and rollbacks of transactional
    /// messages free space, so they pass.
    #[cold]
    pub(super) fn must_wait_for_alarm(&mut self) -> bool {
        if self.must_wait_for_group() {
            return true;
        }
        let bytes = self.read.get(self.consumed..).unwrap_or_default();
        let Session { context, connection, block, .. } = &mut self.session;
        self.inbound.continues_with_publish(bytes)
            && !block.may_read_publish(&context.shared.resources, !self.inbound.is_between_inputs())
            && self
                .inbound
                .continues_with_header(bytes, named::is_resolution)
                .is_none_or(|passes| !passes && block.block(context, connection))
    }

    /// Whether the next input is a publish for a group without a majority that must stay unread.
    ///
    /// It is routed before its body is read. Otherwise clients that connect for each message would fill the memory, and the
    /// alarm for that would block everyone. A client that is leaving or has flow control may still fill the group's mailbox.
    fn must_wait_for_group(&mut self) -> bool {
        let Session { context, connection, publisher, block, .. } = &mut self.session;
        if !context.shared.resources.alarms.missing_majorities.any() || !self.inbound.is_between_inputs() {
            return false;
        }
        let publish = peek_publish(self.read.get(self.consumed..).unwrap_or_default());
        let Some(publish) = publish.filter(|publish| connection.is_channel_open(publish.channel)) else {
            return false;
        };
        let targets = publisher.targets_without_majority(context, &publish);
        block.awaited_groups.extend(targets.iter().map(|target| target.shard));
        let has_exception = block.is_leaving || block.has_flow_control;
        let may_pass =
            |target: &TargetQueue| has_exception && context.shared.queues.of(*target).has_capacity();
        !targets.iter().all(may_pass) && block.block(context, connection)
    }

    /// Unblocks the connection when all alarms are over. Until then, checks periodically whether the client has closed
    /// its socket or has sent `connection.close`, and lets it try the budget.
    pub(super) async fn check_block(&mut self) {
        let Session { context, connection, block, .. } = &mut self.session;
        if block.next_check_ms.is_none() && !block.is_notified {
            return;
        }
        let resources = &context.shared.resources;
        if block.reason(resources).is_none() {
            if block.next_check_ms.is_some() {
                let is_memory_short = resources.large_message_budget.is_exceeded();
                block.ticket = resources.resumption.next(block.ticket, is_memory_short, context.now_ms);
                if let Some(ticket) = block.ticket {
                    block.next_check_ms = Some(ticket.at_ms);
                    return;
                }
            }
            (block.next_check_ms, self.has_unhandled_inputs) = (None, true);
            block.awaited_groups.clear();
            context.counters.report_soon();
            // A client that has closed its socket cannot read the notification.
            if std::mem::take(&mut block.is_notified)
                && connection.is_running()
                && !self.socket.is_half_closed().await
            {
                connection.send_unblocked(&mut context.output.frames);
            }
            return;
        }
        if block.next_check_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
            return;
        }
        // The ticket has expired during the next alarm.
        block.ticket = None;
        block.next_check_ms = Some(context.now_ms + CHECK_INTERVAL_MS);
        let is_leaving = self.session.block.is_leaving || self.is_peer_leaving().await;
        let is_gone = is_leaving && self.socket.is_half_closed().await;
        let block = &mut self.session.block;
        (block.is_leaving, block.is_gone) = (is_leaving, is_gone);
        if is_leaving || block.is_holding() {
            (block.next_check_ms, self.has_unhandled_inputs) = (None, true);
        }
    }

    /// Whether a client from which nothing is read has closed its socket, or has sent `connection.close`.
    pub(super) async fn is_peer_leaving(&mut self) -> bool {
        if self.socket.is_half_closed().await {
            return true;
        }
        let mut input = self.read.get(self.consumed..).unwrap_or_default().to_vec();
        let buffered = input.len();
        input.resize(buffered + READ_BYTES_MAX, 0);
        let peeked = self.socket.peek(input.get_mut(buffered..).unwrap_or_default()).await;
        input.truncate(buffered + peeked);
        self.inbound.contains_connection_close(&input)
    }

    /// Counts the publishes that have arrived and were not handled, after their connection has ended.
    pub(super) async fn count_dropped_publishes(&mut self) {
        let Session { connection, block, context, was_open, was_closed_by_client, .. } = &mut self.session;
        if !*was_open || *was_closed_by_client {
            return;
        }
        let has_waited = block.next_check_ms.is_some() || block.is_leaving || block.is_holding();
        let reason = if has_waited && connection.is_running() {
            RefusalReason::Alarm
        } else {
            RefusalReason::ChannelClosed
        };
        let is_gone = reason == RefusalReason::Alarm || context.output.is_broken();
        let mut count = u64::from(block.held.take().is_some_and(|input| input.publish().is_some()));
        let _ = tokio::time::timeout(COUNTING_TIMEOUT, self.skip_publishes(is_gone, &mut count)).await;
        // The rest of a message that was too large for the socket's buffer has never arrived.
        count += u64::from(reason == RefusalReason::Alarm && self.inbound.incomplete_bytes() > 0);
        self.session.context.count_refused(reason, count);
    }

    /// Discards input and adds its publishes to `count`: all input if the client `is_gone`, else what has arrived.
    async fn skip_publishes(&mut self, is_gone: bool, count: &mut u64) {
        loop {
            while let Ok(step) = self.inbound.next(self.read.get(self.consumed..).unwrap_or_default())
                && step.consumed > 0
            {
                *count += u64::from(step.input.as_ref().is_some_and(Input::ends_publish));
                self.consumed += step.consumed;
            }
            if self.is_socket_ended || !is_gone && !self.socket.has_unread_bytes() {
                return;
            }
            self.read.drain(..self.consumed);
            self.consumed = 0;
            self.read.reserve(READ_BYTES_MAX);
            self.renew_translator_turn().await;
            let read = poll_fn(|cx| self.socket.poll_read(&mut self.read, cx)).await;
            if !matches!(read, Ok(1..)) {
                return;
            }
        }
    }
}

/// Returns the publish at the start of `bytes` without its body, if its method and its header are there.
fn peek_publish(bytes: &[u8]) -> Option<Publish<'_>> {
    let mut rest = bytes;
    let mut next_frame = |kind| {
        let head = Head::parse(rest).filter(|head| head.kind == kind)?;
        let (payload, _) = frame::payload(rest, &head)?;
        rest = rest.get(frame::OVERHEAD + payload.len()..)?;
        Some((head.channel, payload))
    };
    let ((channel, method), (header_channel, header)) =
        (next_frame(frame::METHOD)?, next_frame(frame::HEADER)?);
    let mut method = Reader::new(method);
    let (id, _reserved) = ((method.u16()?, method.u16()?), method.u16()?);
    let (exchange, routing_key) = (method.short_str()?, method.short_str()?);
    let is_valid = [exchange, routing_key].iter().all(|name| str::from_utf8(name).is_ok());
    let publish =
        Publish { channel, exchange, routing_key, mandatory: false, immediate: false, header, body: &[] };
    (id == BASIC_PUBLISH && channel == header_channel && is_valid).then_some(publish)
}
