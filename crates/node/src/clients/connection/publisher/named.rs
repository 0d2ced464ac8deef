//! Publishes that store or change a message under an ID: named delayed messages and transactional messages.

use super::{Publisher, RoutedPublish, publisher_id};
use crate::base::requests::QueueRequest;
use std::collections::BTreeMap;

use bytes::Bytes;
use warren_broker::arguments::describe_object;
use warren_broker::batch::{Batch, Message, Role};
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::{Channel, ChannelId};
use warren_broker::debug_unreachable;
use warren_broker::ids::TargetQueue;
use warren_broker::named::{Action, Failure, Intent, InvalidHeader, Request};
use warren_broker::topology::RouteInfo;
use warren_broker::{batch, delay, named};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::inbound::Publish;
use warren_protocol::properties::{self, Properties};
use warren_protocol::reply_code::ReplyCode;

use super::text;
use crate::clients::connection::context::Context;

/// The meaning of a publish for the internal queues of exchanges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiting {
    /// The message waits if it has an `x-delay`.
    Delayed(Role),
    /// The message cancels the waiting messages, and is routed at once.
    UndelayedReplacement,
    /// The half message waits in this queue, with this time until its first check.
    Half(TargetQueue, u64),
    /// The publish is only a request to this queue.
    Request(TargetQueue, Action),
}

impl Waiting {
    pub(super) fn is_only_request(self) -> bool {
        matches!(self, Self::Request(..))
    }

    /// Returns the action if the internal queue gets a request instead of the message.
    pub(super) fn request(self) -> Option<Action> {
        match self {
            Self::Request(_, action) => Some(action),
            Self::UndelayedReplacement => Some(Action::Cancel),
            Self::Delayed(_) | Self::Half(..) => None,
        }
    }

    /// Reads the headers that name a message.
    pub(super) fn of(
        context: &Context,
        publish: &Publish<'_>,
        properties: &Properties<'_>,
        has_action: bool,
        routed: &RouteInfo,
        half_queue: &mut LastHalfQueue,
    ) -> Result<Self, AmqpError> {
        let headers = properties.headers.unwrap_or_default();
        let exchange = || describe_object("exchange", text(publish.exchange), context.access.vhost());
        let invalid = |InvalidHeader { name, reason }| {
            precondition_failed(format!("invalid header '{}' for {}: {reason}", text(name), exchange()))
                .about_exchange(text(publish.exchange))
        };
        let ordinary = Intent::Store(Role::Message);
        let mut intent =
            if has_action { named::transaction_intent(headers).map_err(invalid)? } else { ordinary };
        if matches!(intent, Intent::Store(_)) && routed.own_waiting_queue.is_some() {
            // For a half message these headers take effect with its commit, when it is too late to refuse it.
            let delay_intent = named::delay_intent(headers).map_err(invalid)?;
            if intent == ordinary {
                intent = delay_intent;
            }
        }
        if intent == ordinary {
            return Ok(Self::Delayed(Role::Message));
        }
        let is_in_transaction =
            context.channels.get(publish.channel).is_some_and(|channel| channel.transaction.is_some());
        if is_in_transaction && matches!(intent, Intent::Request(_) | Intent::Store(Role::Replacement)) {
            let reason = format!("messages in {} cannot be changed on a channel in tx mode", exchange());
            return Err(AmqpError::connection(ReplyCode::NotImplemented, reason)
                .about_exchange(text(publish.exchange)));
        }
        let mut half_queue = || half_queue.find(context, publish.exchange);
        let waiting = match intent {
            Intent::Request(Action::Cancel) => {
                routed.own_waiting_queue.map(|queue| Self::Request(queue, Action::Cancel))
            }
            Intent::Request(action) => half_queue().map(|(queue, _)| Self::Request(queue, action)),
            Intent::Store(Role::Half) => {
                half_queue().and_then(|(queue, timeout_ms)| Some(Self::Half(queue, timeout_ms?)))
            }
            Intent::Store(Role::Replacement) if routed.waiting_queues.is_empty() => {
                Some(Self::UndelayedReplacement)
            }
            Intent::Store(role) => Some(Self::Delayed(role)),
        };
        waiting.ok_or_else(|| {
            precondition_failed(format!("{} has no transaction-check-queue", exchange()))
                .about_exchange(text(publish.exchange))
        })
    }

    /// Changes the route of an ordinary message. `is_returned` means that it is mandatory and would reach no queue.
    pub(super) fn redirect(self, routed: &mut RouteInfo, targets: &mut Vec<TargetQueue>, is_returned: bool) {
        match self {
            Self::Delayed(_) if is_returned => routed.waiting_queues.clear(),
            Self::Delayed(_) => {}
            Self::UndelayedReplacement => routed.waiting_queues.extend(routed.own_waiting_queue),
            Self::Half(queue, _) | Self::Request(queue, _) => {
                targets.clear();
                routed.waiting_queues =
                    Vec::from_iter((self.is_only_request() || !is_returned).then_some(queue));
            }
        }
    }

    /// Returns the record for the internal queues.
    pub(super) fn record<'a>(self, message: &Message<'a>) -> Message<'a> {
        let (role, delay_ms) = match self {
            Self::Delayed(role) => (role, delay::delay_ms(properties::headers(message.header)).unwrap_or(0)),
            Self::Half(_, timeout_ms) => (Role::Half, timeout_ms),
            Self::UndelayedReplacement | Self::Request(..) => return *message,
        };
        Message { role, ..delay::delay_message(message, delay_ms) }
    }
}

/// The queue for the half messages of the exchange that a connection has used last.
#[derive(Default)]
pub(super) struct LastHalfQueue {
    /// Version of the topology.
    version: Option<u64>,
    exchange: Vec<u8>,
    found: Option<(TargetQueue, Option<u64>)>,
}

impl LastHalfQueue {
    /// Returns the queue, and the time until a first check if it accepts new half messages.
    fn find(&mut self, context: &Context, exchange: &[u8]) -> Option<(TargetQueue, Option<u64>)> {
        let version = Some(context.shared.topology_version());
        if self.version != version || self.exchange != exchange {
            let topology = context.shared.topology();
            let entry = topology.exchange(context.access.vhost(), text(exchange));
            self.found = entry.and_then(|entry| entry.half_queue.as_ref()).map(|queue| {
                let settings = queue.settings.features().transactions.as_ref();
                let enabled = settings.filter(|settings| settings.check_queue.is_some());
                (queue.target(), enabled.map(|settings| settings.timeout_ms))
            });
            self.version = version;
            exchange.clone_into(&mut self.exchange);
        }
        self.found
    }
}

impl Publisher {
    /// Sends a message or a request to the internal queues of exchanges. `number` is its publish number in confirm mode.
    #[inline(never)]
    pub(super) fn send_waiting(
        &mut self,
        context: &Context,
        RoutedPublish { publish, delayed, route, .. }: RoutedPublish<'_>,
        waiting: Waiting,
        channel: ChannelId,
        number: Option<u64>,
    ) {
        for target in route.waiting_queues() {
            let Some(action) = waiting.request() else {
                self.outgoing
                    .append(channel, *target, delayed.persistent, number, |records| delayed.encode(records));
                continue;
            };
            let request = Request::of(action, delayed.header, publish.mandatory && waiting.is_only_request());
            let confirm = self.confirm_for(request.is_mandatory.then_some(delayed), channel, number);
            let held_bytes = if request.is_mandatory { delayed.length() } else { 0 };
            let request =
                QueueRequest::ChangeWaiting { request, publisher: publisher_id(context), held_bytes };
            // The request must not pass the message that it is about.
            self.send_batches(context);
            self.order.send_request(context, &mut self.full_receivers, *target, request, confirm);
        }
    }

    /// Returns the confirm for one publish to an internal queue. `returned` is the message if that queue may return it.
    fn confirm_for(
        &mut self,
        returned: Option<&Message<'_>>,
        channel: ChannelId,
        number: Option<u64>,
    ) -> Option<PendingConfirms> {
        let Some(message) = returned else {
            return number.map(|number| PendingConfirms::of_one(channel, number));
        };
        let request =
            MandatoryRequest { record: Batch::of([*message]).records, channel, number, failure: None };
        Some(self.mandatory_requests.add(request))
    }

    pub(in crate::clients::connection) fn on_failure(&mut self, own_number: u64, failure: Failure) {
        let Some(request) = self.mandatory_requests.open.get_mut(&own_number) else {
            return debug_unreachable!("a failure precedes the result of its request");
        };
        request.failure = Some(failure);
    }
}

/// Publishes that are returned if their internal queue reports a [`Failure`], by the connection's own numbers.
#[derive(Default)]
pub(super) struct MandatoryRequests {
    open: BTreeMap<u64, MandatoryRequest>,
    last_number: u64,
}

struct MandatoryRequest {
    record: Bytes,
    channel: ChannelId,
    /// The publish number in confirm mode.
    number: Option<u64>,
    failure: Option<Failure>,
}

impl MandatoryRequests {
    /// Returns a confirm that belongs to no channel, by which [`Self::on_result`] recognises the request.
    fn add(&mut self, request: MandatoryRequest) -> PendingConfirms {
        self.last_number += 1;
        self.open.insert(self.last_number, request);
        PendingConfirms { channel: None, ranges: vec![(self.last_number, 1)] }
    }

    pub(super) fn has_unnumbered(&self, channel: ChannelId) -> bool {
        self.open.values().any(|request| request.channel == channel && request.number.is_none())
    }

    pub(super) fn on_result(&mut self, context: &mut Context, confirm: &PendingConfirms, is_executed: bool) {
        let request = confirm.ranges.first().and_then(|(own_number, _)| self.open.remove(own_number));
        let Some(MandatoryRequest { record, channel: id, number, failure }) = request else {
            return debug_unreachable!("each mandatory request gets one result");
        };
        let is_awaited =
            |channel: &Channel| channel.epoch == id.epoch && channel.confirms.is_some() == number.is_some();
        // The channel may have been closed, or switched to confirm mode, since the request was published.
        if !context.channels.get(id.number).is_some_and(is_awaited) {
            return;
        }
        let Some((message, _)) = batch::read(&record) else {
            return debug_unreachable!("the connection has encoded this record itself");
        };
        if let Some(failure) = failure.filter(|_| is_executed) {
            context.return_message(id.number, number, failure.reply_text(), &message);
        }
        let is_accepted = is_executed && failure.is_none_or(Failure::is_confirmed);
        context.on_confirmed(id, number.map(|number| (number, 1)).as_slice(), is_accepted);
    }
}
