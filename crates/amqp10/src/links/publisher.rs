//! A link on which the client sends. Each message is a publish, and its confirm is the outcome.

use std::borrow::Cow;
use std::collections::VecDeque;

use amq_protocol::protocol::{AMQPClass, basic};
use bytes::Bytes;
use warren_protocol::translation::{BrokerOutput, Request, Response};

use super::incoming::{Incoming, Received};
use crate::address::Target;
use crate::codec::frame::Frame;
use crate::codec::{Item, Kind};
use crate::context::Context;
use crate::error::{Condition, Error, Origin};
use crate::message::{self, Sections};
use crate::transport::Transport;

/// The credit for small messages, as in RabbitMQ.
const CREDIT_MAX: usize = 170;
/// Larger messages get credit for about this many bytes. Those that are in flight when an alarm begins must fit its budget, or
/// the connection cannot be read until its end.
const CREDIT_BYTES: usize = 2 << 20;
/// The broker's reply text for a message that no queue matches.
const NO_ROUTE: &str = "NO_ROUTE";

#[derive(Debug)]
pub(super) struct Publisher {
    channel: u16,
    /// `None` if each message has its own.
    target: Option<Target>,
    incoming: Incoming,
    /// The publishes from the number `confirmed + 1` on.
    unconfirmed: VecDeque<Unconfirmed>,
    confirmed: u64,
    /// The size of the largest recent messages.
    message_bytes: usize,
    /// The broker is checking whether the target queue still exists.
    is_checking: bool,
}

#[derive(Debug)]
struct Unconfirmed {
    /// The delivery ID, if the client waits for the outcome.
    id: Option<u32>,
    failure: Option<Box<Failure>>,
}

#[derive(Debug)]
enum Failure {
    Unroutable,
    /// Concerns only this message.
    Rejected(Error),
    EndsLink(Error),
}

impl Publisher {
    pub(super) fn new(channel: u16, target: Option<Target>, incoming: Incoming) -> Self {
        Self {
            channel,
            target,
            incoming,
            unconfirmed: VecDeque::new(),
            confirmed: 0,
            message_bytes: 0,
            is_checking: false,
        }
    }

    pub(super) fn set_target(&mut self, target: Target) {
        self.target = Some(target);
    }

    pub(super) fn incoming(&mut self) -> &mut Incoming {
        &mut self.incoming
    }

    pub(super) fn grant_credit(&mut self, transport: &mut Transport, context: &mut Context<'_>) {
        if !context.common.is_blocked {
            let credit = (CREDIT_BYTES / self.message_bytes.max(1)).clamp(2, CREDIT_MAX);
            self.incoming.grant(u32::try_from(credit).unwrap_or(0), transport, context);
        }
    }

    pub(super) fn on_transfer(
        &mut self,
        frame: &Frame<'_>,
        transport: &Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let Some(message) = self.incoming.receive(frame, context.message_bytes_max(), context)? else {
            return Ok(());
        };
        self.message_bytes = message.bytes.len().max(self.message_bytes - self.message_bytes / 8);
        let id = message.unsettled_id();
        match (
            self.publish(message, transport, context).map_err(|error| error.with_origin(Origin::Message)),
            id,
        ) {
            // One link may serve all targets of an application, so a wrong address must not end it.
            (Err(error), Some(id)) if error.condition() == Condition::PreconditionFailed => {
                context.report(&error);
                transport.put_disposition(
                    true,
                    (id, id),
                    Item::Composite(Kind::Rejected, &[Item::Error(&error)]),
                    context,
                );
                Ok(())
            }
            (result, _) => result,
        }
    }

    fn publish(
        &mut self,
        message: Received<'_>,
        transport: &Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let (id, sections) =
            (message.unsettled_id(), Sections::parse(&message.bytes, context.table_bytes_max())?);
        let target = self
            .target
            .as_ref()
            .map_or_else(|| target_of(&sections).map(Cow::Owned), |it| Ok(Cow::Borrowed(it)))?;
        let now_ms = context.wires.now_ms;
        sections.check_delivery_time(now_ms)?;
        // With an `expiration` of 0, a waiting consumer would still get the message. Its sender gets no error, because any
        // message with a short life can expire on its way.
        if sections.ms_until_expiry(now_ms) == Some(0) {
            let text = "a message was dropped, because its absolute-expiry-time had passed: check the sender's clock, or set only ttl";
            context.report(&Condition::PreconditionFailed.with(text).with_origin(Origin::Message));
            if let Some(id) = id {
                transport.put_disposition(true, (id, id), Item::Composite(Kind::Accepted, &[]), context);
            }
            return Ok(());
        }
        let (header, body) =
            (message::to_header(&sections, now_ms, context.table_bytes_max())?, sections.body());
        let (broker, exchange, key) =
            (&mut context.wires.broker, target.exchange.as_bytes(), target.key.as_bytes());
        match message.bytes {
            Cow::Owned(bytes) if !body.is_empty() => {
                broker.publish(self.channel, exchange, key, id.is_some(), &header, &[]);
                broker.queue_large_body(self.channel, Bytes::from(bytes).slice(body));
            }
            bytes => broker.publish(self.channel, exchange, key, id.is_some(), &header, &bytes[body]),
        }
        if !self.incoming.is_always_settled() {
            self.unconfirmed.push_back(Unconfirmed { id, failure: None });
        }
        Ok(())
    }

    pub(super) fn on_output(
        &mut self,
        output: &BrokerOutput<'_>,
        transport: &Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let (number, failure) = match output {
            BrokerOutput::Confirm { last, is_ack } => return self.settle(*last, *is_ack, transport, context),
            // A return comes just before the confirm of its publish.
            BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Return(returned))) => {
                let failure = match returned.reply_text.as_str() {
                    NO_ROUTE => Failure::Unroutable,
                    text => Failure::Rejected(
                        Condition::PreconditionFailed.with(text).with_origin(Origin::Broker),
                    ),
                };
                (self.confirmed + 1, failure)
            }
            BrokerOutput::Response(Response::Refused(number, error)) => {
                let error = Error::of_broker(error);
                let is_wrong_address = self.target.is_none() && error.condition() == Condition::NotFound;
                (*number, if is_wrong_address { Failure::Rejected(error) } else { Failure::EndsLink(error) })
            }
            _ => {
                self.is_checking &= *output != BrokerOutput::Response(Response::TargetExists);
                return Ok(());
            }
        };
        let position =
            number.checked_sub(self.confirmed + 1).and_then(|position| usize::try_from(position).ok());
        if let Some(publish) = position.and_then(|position| self.unconfirmed.get_mut(position)) {
            publish.failure = Some(Box::new(failure));
        }
        Ok(())
    }

    /// Sends the outcomes of the publishes up to this number.
    fn settle(
        &mut self,
        last: u64,
        is_ack: bool,
        transport: &Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let mut first_id = None;
        while self.confirmed < last
            && let Some(Unconfirmed { id, failure }) = self.unconfirmed.pop_front()
        {
            self.confirmed += 1;
            let failure = failure.map(|failure| *failure);
            if let Some(id) = id {
                let first = first_id.take().unwrap_or(id);
                let follows = |next: &Unconfirmed| {
                    next.failure.is_none() && id.checked_add(1).is_some_and(|id| next.id == Some(id))
                };
                if failure.is_none() && self.confirmed < last && self.unconfirmed.front().is_some_and(follows)
                {
                    first_id = Some(first);
                    continue;
                }
                let (outcome, error) = match &failure {
                    None if is_ack => (Kind::Accepted, Item::Null),
                    Some(Failure::Unroutable) if is_ack => (Kind::Released, Item::Null),
                    None | Some(Failure::Unroutable) => (Kind::Rejected, Item::Null),
                    Some(Failure::EndsLink(error)) if error.condition() == Condition::NotFound => {
                        (Kind::Released, Item::Null)
                    }
                    Some(Failure::Rejected(error) | Failure::EndsLink(error)) => {
                        (Kind::Rejected, Item::Error(error))
                    }
                };
                transport.put_disposition(true, (first, id), Item::Composite(outcome, &[error]), context);
            }
            match failure {
                Some(Failure::Unroutable) => self.check_queue(context),
                Some(Failure::EndsLink(error)) => return Err(error),
                Some(Failure::Rejected(error)) if id.is_none() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// A link to a deleted queue must end. If the queue is gone, the broker closes the channel.
    fn check_queue(&mut self, context: &mut Context<'_>) {
        if !self.is_checking && self.target.as_ref().is_some_and(|target| target.exchange.is_empty()) {
            self.check_target(context);
            self.is_checking = true;
        }
    }

    pub(super) fn check_target(&self, context: &mut Context<'_>) {
        if let Some(Target { exchange, key }) = self.target.clone() {
            context.request(self.channel, &Request::CheckTarget { exchange, key });
        }
    }

    /// Returns the error for the client when the broker has closed the channel.
    pub(super) fn explain(&self, error: Error) -> Error {
        if self.is_checking && error.condition() == Condition::NotFound {
            return Condition::ResourceDeleted.with(error.text()).with_origin(Origin::Broker);
        }
        error
    }
}

fn target_of(sections: &Sections<'_>) -> Result<Target, Error> {
    let Some(to) = sections.properties().0[message::TO].text() else {
        return Err(Condition::PreconditionFailed.with("anonymous terminus requires 'to' address to be set"));
    };
    Target::parse(to)
        .ok_or_else(|| Condition::PreconditionFailed.with(format!("bad 'to' address string: {to}")))
}
