//! A session passes frames to its links, and settles the deliveries of all of them (sections 2.5 and 2.7).
//!
//! Sessions and links have the numbers that the client has chosen. The answers to its `detach` and `end` wait until the broker
//! has closed their channels, so that the client then finds its messages requeued. If it uses a number again without waiting,
//! it gets the answer at once.

use std::collections::{BTreeMap, BTreeSet};

use warren_protocol::translation::{BrokerOutput, Request};

use crate::codec::frame::Frame;
use crate::codec::{Fields, Item, Kind, Value};
use crate::context::Context;
use crate::error::{Condition, Error};
use crate::links::{EndedBy, Link};
use crate::transport::Transport;

/// The highest handle of a link.
const HANDLE_MAX: u32 = 255;

#[derive(Debug)]
pub(crate) struct Session {
    state: State,
    transport: Transport,
    links: BTreeMap<u32, Box<Link>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// The client's `end` is not answered yet.
    Ending,
    /// The client has got an error, and its frames are ignored up to its `end`.
    Failed,
    Ended,
}

impl Session {
    pub(crate) fn begin(frame: &Frame<'_>, context: &mut Context<'_>) -> Result<Self, Error> {
        let handle_max =
            frame.fields.optional(4, "handle-max", Value::unsigned)?.unwrap_or(u32::MAX).min(HANDLE_MAX);
        let transport = Transport::begin(frame.number, &frame.fields, handle_max, context)?;
        Ok(Self { state: State::Open, transport, links: BTreeMap::new() })
    }

    pub(crate) fn is_ended_by_client(&self) -> bool {
        matches!(self.state, State::Ending | State::Ended)
    }

    pub(crate) fn on_frame(&mut self, frame: &Frame<'_>, context: &mut Context<'_>) {
        let result = match (self.state, frame.kind) {
            (State::Open, Kind::Transfer) => self.on_transfer(frame, context),
            (State::Open, Kind::Disposition) => self.on_disposition(&frame.fields, context),
            (State::Open, Kind::Flow) => self.on_flow(&frame.fields, context),
            (State::Open, Kind::Attach) => self.on_attach(&frame.fields, context),
            (State::Open, Kind::Detach) => self.on_detach(&frame.fields, context),
            (State::Open, Kind::End) => return self.end(State::Ending, context),
            (State::Open, kind) => Err(Condition::IllegalState.with(format!("unexpected frame {kind:?}"))),
            (State::Failed, Kind::End) => return self.state = State::Ended,
            _ => return,
        };
        self.check(result, context);
    }

    pub(crate) fn on_output(
        &mut self,
        handle: u32,
        channel: u16,
        output: &BrokerOutput<'_>,
        context: &mut Context<'_>,
    ) {
        let Some(link) = self.links.get_mut(&handle).filter(|link| link.uses(channel)) else { return };
        link.on_output(output, &mut self.transport, context);
        if link.is_gone() {
            self.links.remove(&handle);
            if self.links.is_empty() {
                self.answer_end(context);
            }
        } else if link.has_responses() {
            let result = self.send_responses(handle, context);
            self.check(result, context);
        }
    }

    /// Credit cannot be taken back safely: some clients count a negative rest as billions. So the window stops the publishers
    /// that have some, as in RabbitMQ. Other sessions stay open for declarations, which may be needed to end the alarm.
    pub(crate) fn on_alarm(&mut self, context: &mut Context<'_>) {
        if self.state == State::Open {
            let is_closed = context.common.is_blocked && self.links.values().any(|link| link.is_publisher());
            self.transport.set_window_closed(is_closed, context);
            self.links.values_mut().for_each(|link| link.update_credit(&mut self.transport, context));
        }
    }

    /// A new token may allow less. The broker checks the consumers itself, but does not know the targets of publishers.
    pub(crate) fn check_targets(&self, context: &mut Context<'_>) {
        self.links.values().for_each(|link| link.check_target(context));
    }

    /// The client opens its window no more, and the broker's next outputs must not wait for that.
    pub(crate) fn stop_deliveries(&mut self, context: &mut Context<'_>) {
        self.transport.forget_all(context);
    }

    /// Answers the client's `end` if that is due.
    pub(crate) fn answer_end(&mut self, context: &mut Context<'_>) {
        if self.state == State::Ending {
            self.links.values_mut().for_each(|link| link.answer_detach(&self.transport, context));
            self.transport.put(Kind::End, &[], context);
            self.state = State::Ended;
        }
    }

    fn check(&mut self, result: Result<(), Error>, context: &mut Context<'_>) {
        if let Err(error) = result.and_then(|()| self.transport.check_backlog(context)) {
            context.report(&error);
            self.end(State::Failed, context);
            self.links.clear();
            self.transport.put(Kind::End, &[Item::Error(&error)], context);
        }
    }

    fn end(&mut self, state: State, context: &mut Context<'_>) {
        self.state = state;
        self.transport.forget_all(context);
        self.links.retain(|_, link| {
            link.end(EndedBy::Session, &mut self.transport, context);
            !link.is_gone()
        });
        if self.links.is_empty() {
            self.answer_end(context);
        }
    }

    fn on_attach(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        let handle = fields.required(1, "handle", Value::unsigned)?;
        if handle > HANDLE_MAX {
            let text =
                format!("link handle value ({handle}) exceeds maximum link handle value ({HANDLE_MAX})");
            return Err(Condition::Framing.with(text));
        }
        if let Some(former) = self.links.get_mut(&handle) {
            if former.is_attached() {
                return Err(Condition::HandleInUse.with(format!("link handle {handle} is in use")));
            }
            former.end(EndedBy::Session, &mut self.transport, context);
            former.answer_detach(&self.transport, context);
        }
        self.links.insert(handle, Box::new(Link::attach(handle, fields, &mut self.transport, context)?));
        Ok(())
    }

    fn on_detach(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        let handle = fields.required(0, "handle", Value::unsigned)?;
        if let Some(link) = self.links.get_mut(&handle) {
            link.end(EndedBy::Detach { is_closed: fields.flag(1, "closed")? }, &mut self.transport, context);
            if link.is_gone() {
                self.links.remove(&handle);
            }
        }
        Ok(())
    }

    fn on_flow(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        self.transport.on_flow(fields, context)?;
        match fields.optional(4, "handle", Value::unsigned)? {
            Some(handle) => {
                let unattached =
                    || Condition::UnattachedHandle.with(format!("Unattached link handle: {handle}"));
                self.links.get_mut(&handle).ok_or_else(unattached)?.on_flow(
                    fields,
                    &mut self.transport,
                    context,
                );
            }
            None if fields.flag(9, "echo")? => self.transport.put_flow(None, context),
            None => {}
        }
        self.links.values_mut().for_each(|link| link.update_credit(&mut self.transport, context));
        Ok(())
    }

    fn on_transfer(&mut self, frame: &Frame<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        self.transport.count_transfer(context);
        let handle = frame.fields.required(0, "handle", Value::unsigned)?;
        let unknown = || Condition::UnattachedHandle.with(format!("Unknown link handle: {handle}"));
        let link = self.links.get_mut(&handle).ok_or_else(unknown)?;
        link.on_transfer(frame, &mut self.transport, context);
        if link.has_responses() { self.send_responses(handle, context) } else { Ok(()) }
    }

    /// Passes the responses of a link to `/management` to the other link of its pair.
    fn send_responses(&mut self, handle: u32, context: &mut Context<'_>) -> Result<(), Error> {
        let Some((name, responses)) = self.links.get_mut(&handle).and_then(|link| link.take_responses())
        else {
            return Ok(());
        };
        let half_open =
            || Condition::PreconditionFailed.with("received transfer on half open management link pair");
        let consumer = self
            .links
            .values_mut()
            .find_map(|link| link.consumer_of_responses(&name))
            .ok_or_else(half_open)?;
        responses
            .into_iter()
            .try_for_each(|response| consumer.send_response(response?, &mut self.transport, context))
    }

    fn on_disposition(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        // A publisher that settles its own messages only says that it no longer waits for them.
        if !fields.required(0, "role", Value::bool)? {
            return Ok(());
        }
        let first: u32 = fields.required(1, "first", Value::unsigned)?;
        let last = fields.optional(2, "last", Value::unsigned)?.unwrap_or(first);
        if last < first && last.wrapping_sub(first).cast_signed() < 0 {
            return Err(
                Condition::InvalidField.with(format!("a disposition has the range {first} to {last}"))
            );
        }
        let is_settled = fields.flag(3, "settled")?;
        let state = fields.optional(4, "state", Value::composite)?;
        let has_annotations =
            matches!(&state, Some((Kind::Modified, modified)) if modified.0[2].entries().next().is_some());
        let mut annotated = BTreeSet::new();
        let outcome = match &state {
            Some((Kind::Accepted, _)) => Outcome::Ack,
            Some((Kind::Rejected, _)) => Outcome::Reject,
            Some((Kind::Modified, modified)) if modified.flag(1, "undeliverable-here")? => Outcome::Reject,
            Some((Kind::Modified, modified)) if modified.flag(0, "delivery-failed")? => Outcome::Fail,
            Some((Kind::Received, _)) | None if !is_settled => return Ok(()),
            // `released` is the default outcome of every source.
            Some((Kind::Released | Kind::Modified | Kind::Received, _)) | None => Outcome::Release,
            Some((kind, _)) => {
                return Err(
                    Condition::InvalidField.with(format!("Unrecognised state: {kind:?} in DISPOSITION"))
                );
            }
        };
        while let Some((channel, tag)) = self.transport.take_unsettled((first, last)) {
            annotated.extend(has_annotations.then_some(channel));
            match outcome {
                Outcome::Ack => context.wires.broker.ack(channel, tag, false),
                Outcome::Reject => context.wires.broker.reject(channel, tag, false),
                Outcome::Fail => context.wires.broker.reject(channel, tag, true),
                Outcome::Release => context.request(channel, &Request::Release(tag)),
            }
        }
        if !is_settled {
            self.transport.put_disposition(false, (first, last), Item::Copy(fields.0[4]), context);
        }
        // A disposition has no answer, so only the end of its link can tell the client that the message was not changed.
        for channel in annotated {
            if let Some(link) = self.links.values_mut().find(|link| link.uses(channel) && link.is_attached())
            {
                let text = "the outcome modified was applied without its message-annotations, which are not supported: publish a changed copy instead, or delay retries with the queue argument x-delayed-retry-type";
                link.check(Err(Condition::NotImplemented.with(text)), &mut self.transport, context);
            }
        }
        Ok(())
    }
}

enum Outcome {
    Ack,
    Reject,
    Fail,
    Release,
}
