//! Publishes that store or change a message under an ID: named delayed messages and transactional messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_core::broker::arguments::describe_object;
use warren_core::broker::batch::{Batch, Message, Role};
use warren_core::broker::channel::outgoing::{ClosedBatch, PendingConfirms};
use warren_core::broker::channel::{Channel, ChannelId};
use warren_core::broker::ids::TargetQueue;
use warren_core::broker::named::{Failure, InvalidHeader};
use warren_core::broker::topology::RouteInfo;
use warren_core::broker::{batch, delay, named};
use warren_core::protocol::error::{AmqpError, precondition_failed};
use warren_core::protocol::inbound::Publish;
use warren_core::protocol::properties::{self, Properties};
use warren_core::protocol::reply_code::ReplyCode;

use super::text;
use crate::clients::connection::context::Context;

/// Marks the results of mandatory requests among the confirms. Clients cannot publish on this channel.
pub(super) const REQUEST_CHANNEL: ChannelId = ChannelId { number: 0, epoch: 0 };
const RESULTS: u64 = Failure::RESULTS as u64;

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
    Request(TargetQueue, Role),
}

impl Waiting {
    pub(super) fn is_only_request(self) -> bool {
        matches!(self, Self::Request(..))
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
        };
        let mut role =
            if has_action { named::transaction_role(headers).map_err(invalid)? } else { Role::Message };
        if !role.is_request() && routed.own_delay_queue.is_some() {
            // A half message gets this role with its commit, when it is too late to refuse it.
            let delay_role = named::delay_role(headers).map_err(invalid)?;
            if role == Role::Message {
                role = delay_role;
            }
        }
        if role == Role::Message {
            return Ok(Self::Delayed(role));
        }
        let is_in_transaction =
            context.channels.get(publish.channel).is_some_and(|channel| channel.transaction.is_some());
        if is_in_transaction && (role.is_request() || role == Role::Replacement) {
            let text = format!("messages in {} cannot be changed on a channel in tx mode", exchange());
            return Err(AmqpError::connection(ReplyCode::NotImplemented, text));
        }
        if role.is_transactional() {
            let missing = || precondition_failed(format!("{} has no transaction-check-queue", exchange()));
            return match half_queue.find(context, publish.exchange) {
                Some((queue, _)) if role.is_request() => Ok(Self::Request(queue, role)),
                Some((queue, Some(timeout_ms))) => Ok(Self::Half(queue, timeout_ms)),
                _ => Err(missing()),
            };
        }
        Ok(match (role, routed.own_delay_queue) {
            (Role::Cancel, Some(queue)) => Self::Request(queue, role),
            (Role::Replacement, _) if routed.delay_queues.is_empty() => Self::UndelayedReplacement,
            _ => Self::Delayed(role),
        })
    }

    /// Changes the route of an ordinary message. `is_returned` means that it is mandatory and would reach no queue.
    pub(super) fn redirect(
        self,
        routed: &mut RouteInfo,
        targets: &mut Vec<TargetQueue>,
        is_mandatory: bool,
        is_returned: bool,
    ) {
        match self {
            Self::Delayed(_) if is_returned => routed.delay_queues.clear(),
            Self::Delayed(_) => {}
            Self::UndelayedReplacement => routed.delay_queues.extend(routed.own_delay_queue),
            Self::Half(queue, _) | Self::Request(queue, _) => {
                targets.clear();
                routed.history_targets = 0;
                routed.delay_queues =
                    Vec::from_iter((self.is_only_request() || !is_returned).then_some(queue));
                // Transactions are deduplicated by their own IDs. The path through deduplication cannot report the
                // reasons of a mandatory cancellation.
                routed
                    .dedup_check
                    .take_if(|_| is_mandatory || !matches!(self, Self::Request(_, Role::Cancel)));
            }
        }
    }

    /// Returns the record for the internal queues.
    pub(super) fn record<'a>(self, message: &Message<'a>) -> Message<'a> {
        let (role, delay_ms) = match self {
            Self::Delayed(role) => (role, delay::delay_ms(properties::headers(message.header)).unwrap_or(0)),
            Self::UndelayedReplacement => (Role::Cancel, 0),
            Self::Half(_, timeout_ms) => (Role::Half, timeout_ms),
            Self::Request(_, role) => (role, 0),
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

/// Requests that are returned to their publisher if they fail, see [`Failure`].
#[derive(Default)]
pub(super) struct MandatoryRequests {
    last_number: u64,
    pending: BTreeMap<u64, MandatoryRequest>,
}

struct MandatoryRequest {
    records: Bytes,
    /// The publish; without ranges if its channel has no confirms.
    confirm: PendingConfirms,
    /// For each position of the result: whether the queue has accepted it.
    results: [Option<bool>; Failure::RESULTS as usize],
}

impl MandatoryRequests {
    /// Returns the batch for a request. `number` is its publish number in confirm mode.
    pub(super) fn begin(
        &mut self,
        target: TargetQueue,
        request: &Message<'_>,
        channel: ChannelId,
        number: Option<u64>,
    ) -> ClosedBatch {
        let batch = Batch::of([*request]);
        let confirm =
            PendingConfirms { channel, ranges: number.into_iter().map(|number| (number, 1)).collect() };
        self.last_number += 1;
        self.pending.insert(
            self.last_number,
            MandatoryRequest { records: batch.records.clone(), confirm, results: Default::default() },
        );
        let ranges = vec![(self.last_number * RESULTS, RESULTS)];
        ClosedBatch { target, batch, confirm: Some(PendingConfirms { channel: REQUEST_CHANNEL, ranges }) }
    }

    pub(super) fn has_unnumbered(&self, channel: ChannelId) -> bool {
        self.pending
            .values()
            .any(|request| request.confirm.channel == channel && request.confirm.ranges.is_empty())
    }

    /// Records results, and returns their request when it has all of them.
    fn complete(&mut self, confirm: &PendingConfirms, is_accepted: bool) -> Option<MandatoryRequest> {
        let number = confirm.ranges.first()?.0 / RESULTS;
        let results = &mut self.pending.get_mut(&number)?.results;
        for record in confirm.ranges.iter().flat_map(|(first, count)| *first..first + count) {
            results[usize::try_from(record % RESULTS).ok()?] = Some(is_accepted);
        }
        if results.contains(&None) { None } else { self.pending.remove(&number) }
    }

    pub(super) fn on_result(&mut self, context: &mut Context, confirm: &PendingConfirms, is_accepted: bool) {
        let Some(MandatoryRequest { records, confirm, results }) = self.complete(confirm, is_accepted) else {
            return;
        };
        let ChannelId { number, epoch } = confirm.channel;
        let publish = confirm.ranges.first().map(|(publish, _)| *publish);
        let is_awaited =
            |channel: &Channel| channel.epoch == epoch && channel.confirms.is_some() == publish.is_some();
        let is_awaited = context.channels.get(number).is_some_and(is_awaited);
        let Some((request, _)) = batch::read(&records).filter(|_| is_awaited) else { return };
        let result = Failure::of_results(results.map(|result| result == Some(true)));
        if let Some(Err(failure)) = result {
            context.return_message(number, publish, failure.reply_text(request.role), &request);
        }
        let is_accepted = result.is_some_and(|result| result.is_ok() || !request.role.is_transactional());
        context.on_confirmed(confirm.channel, &confirm.ranges, is_accepted);
    }
}
