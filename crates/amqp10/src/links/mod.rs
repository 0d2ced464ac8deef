//! A link from its `attach` to its `detach` (section 2.6), and its channel.
//!
//! The broker must agree before `attach` is answered. A link that fails before then is answered without its terminus, and
//! detached at once (section 2.6.3).
//!
//! - `attach`: reads the request, and writes the answer
//! - `incoming`: collects the transfers of a message, and grants credit
//! - `publisher`, `consumer`: the two directions

mod attach;
mod consumer;
pub(crate) mod incoming;
mod publisher;

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, queue};
use warren_protocol::translation::{BrokerOutput, Credit, Request, Response};

use self::attach::{Attach, Node};
use self::consumer::{Consumer, Supply};
use self::incoming::Incoming;
use self::publisher::Publisher;
use crate::address::Target;
use crate::channels::LinkId;
use crate::codec::frame::Frame;
use crate::codec::{Fields, Item, Kind, Value};
use crate::context::{Context, short};
use crate::error::{Condition, Error, Origin};
use crate::management::{Management, Responses};
use crate::transport::Transport;

#[derive(Debug)]
pub(crate) struct Link {
    handle: u32,
    /// Present until the broker has closed it.
    channel: Option<u16>,
    /// The client's `attach`, until it is answered.
    request: Option<Box<Attach>>,
    temporary_queue: Option<String>,
    state: State,
}

#[derive(Debug)]
enum State {
    Publishing(Publisher),
    Consuming(Consumer),
    Managing(Box<Management>),
    /// The client has got an error, and its frames are ignored up to its `detach`.
    Failed,
    /// Like `Failed`, for a receiver that keeps its channel until then. The client may be settling earlier messages while the
    /// error is in flight, and they would come again if they were requeued at once.
    Stopping,
    /// Waits for the end of the channel.
    Detaching(EndedBy),
    Gone,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum EndedBy {
    /// The client's `detach`, whose field `closed` the answer repeats.
    Detach { is_closed: bool },
    /// The end of the session, which needs no answer for each link.
    Session,
}

impl Link {
    /// Fails only if the frame is too malformed for an answer.
    pub(crate) fn attach(
        handle: u32,
        fields: &Fields<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<Self, Error> {
        let mut link =
            Self { handle, channel: None, request: None, temporary_queue: None, state: State::Failed };
        let mut request = Box::new(Attach::read(fields)?);
        let result = link.open(&mut request, fields, transport.number(), context);
        link.request = Some(request);
        link.check(result, transport, context);
        Ok(link)
    }

    /// Opens the channel, and asks the broker for the node. [`Self::continue_attach`] handles its answers.
    fn open(
        &mut self,
        request: &mut Attach,
        fields: &Fields<'_>,
        session: u16,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let (node, handle) = (request.read_terminus(fields, context)?, self.handle);
        let first_count = fields.optional(9, "initial-delivery-count", Value::unsigned)?.unwrap_or(0);
        let bytes_max = fields.optional(10, "max-message-size", Value::unsigned)?.filter(|bytes| *bytes > 0);
        let count_max =
            Some(context.common.limits.channel_max).filter(|count| *count > 0).unwrap_or(u16::MAX);
        let channel =
            context.common.channels.take(LinkId { session, handle }, count_max).ok_or_else(|| {
                Condition::ResourceLimitExceeded
                    .with(format!("a connection may have {count_max} links (limits.channel_max)"))
            })?;
        self.channel = Some(channel);
        context.send(channel, channel::Open {});
        let is_settled = request.is_always_settled();
        let incoming = Incoming::new(handle, first_count, is_settled);
        let consumer =
            |supply| State::Consuming(Consumer::new(handle, channel, supply, is_settled, bytes_max));
        self.state = match &node {
            Node::Management if request.is_receiver() => {
                consumer(Supply::Responses(request.name().to_owned()))
            }
            Node::Management => {
                State::Managing(Box::new(Management::new(request.name().to_owned(), channel, incoming)))
            }
            Node::Replies => consumer(Supply::Replies),
            _ if request.is_receiver() => consumer(Supply::Queue),
            _ => {
                if !is_settled {
                    context.send(channel, confirm::Select { nowait: true });
                }
                let target = if let Node::Target(target) = &node { Some(target.clone()) } else { None };
                State::Publishing(Publisher::new(channel, target, incoming))
            }
        };
        match node.queue().filter(|_| request.depends_on_queue_type()) {
            Some(name) => context.request(channel, &Request::DescribeQueue(name.to_owned())),
            None => Self::ask_for_node(request, channel, context),
        }
        Ok(())
    }

    fn ask_for_node(request: &Attach, channel: u16, context: &mut Context<'_>) {
        match request.node().clone() {
            Node::Management | Node::Relay => {}
            Node::Temporary => {
                context.send(channel, queue::Declare { exclusive: true, ..Default::default() });
            }
            Node::Target(Target { exchange, key }) => {
                context.request(channel, &Request::CheckTarget { exchange, key });
            }
            Node::Queue(name) => request.consume(&name, channel, context),
            Node::Replies => {
                let queue = attach::REPLY_QUEUE.into();
                context.send(
                    channel,
                    basic::Consume { queue, no_ack: true, nowait: true, ..Default::default() },
                );
                context.request(channel, &Request::ReplyName);
            }
        }
    }

    fn continue_attach(
        &mut self,
        channel: u16,
        output: &BrokerOutput<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) {
        use BrokerOutput::Method;
        let Some(request) = &self.request else { return };
        let mut new_queue = None;
        match (output, request.node().clone()) {
            (Method(AMQPClass::Channel(channel::AMQPMethod::OpenOk(_))), Node::Management | Node::Relay)
            | (
                Method(AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(_)))
                | BrokerOutput::Response(Response::TargetExists),
                _,
            ) => {}
            (Method(AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared))), _) => {
                let name = self.temporary_queue.insert(declared.queue.to_string());
                let State::Publishing(publisher) = &mut self.state else {
                    return request.consume(name, channel, context);
                };
                publisher.set_target(Target::of_queue(name.clone()));
            }
            (BrokerOutput::Response(Response::Queue(queue)), _) => {
                // If the queue is missing, the next request gets the usual error.
                let result =
                    queue.as_ref().map_or(Ok(()), |it| request.check_queue_type(it.kind == "stream"));
                let result = result.map(|()| Self::ask_for_node(request, channel, context));
                return self.check(result, transport, context);
            }
            (BrokerOutput::Response(Response::ReplyName(name)), _) => new_queue = Some(name.as_str()),
            _ => return,
        }
        context.request(
            channel,
            &Request::NameLink(request.describe(
                transport.number(),
                self.handle,
                self.temporary_queue.as_deref(),
            )),
        );
        request.accept(self.handle, new_queue.or(self.temporary_queue.as_deref()), transport, context);
        self.request = None;
        self.update_credit(transport, context);
    }

    pub(crate) fn uses(&self, channel: u16) -> bool {
        self.channel == Some(channel)
    }

    pub(crate) fn is_attached(&self) -> bool {
        matches!(self.state, State::Publishing(_) | State::Consuming(_) | State::Managing(_))
    }

    pub(crate) fn is_publisher(&self) -> bool {
        matches!(self.state, State::Publishing(_)) && self.request.is_none()
    }

    pub(crate) fn check_target(&self, context: &mut Context<'_>) {
        if let State::Publishing(publisher) = &self.state {
            publisher.check_target(context);
        }
    }

    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.state, State::Gone)
    }

    pub(crate) fn has_responses(&self) -> bool {
        matches!(&self.state, State::Managing(management) if management.has_responses())
    }

    /// Returns the name of a link to `/management`, and its responses.
    pub(crate) fn take_responses(&mut self) -> Option<(String, Responses)> {
        if let State::Managing(management) = &mut self.state {
            Some(management.take_responses())
        } else {
            None
        }
    }

    pub(crate) fn consumer_of_responses(&mut self, name: &str) -> Option<&mut Consumer> {
        let State::Consuming(consumer) = &mut self.state else { return None };
        Some(consumer).filter(|consumer| self.request.is_none() && consumer.gets_responses_for(name))
    }

    /// Gives a publisher new credit, or passes that of a consumer to its queue, if either is due.
    pub(crate) fn update_credit(&mut self, transport: &mut Transport, context: &mut Context<'_>) {
        match &mut self.state {
            _ if self.request.is_some() => {}
            State::Publishing(publisher) => publisher.grant_credit(transport, context),
            State::Consuming(consumer) => consumer.apply_credit(transport, context),
            State::Managing(management) => management.grant_credit(transport, context),
            _ => {}
        }
    }

    fn incoming(&mut self) -> Option<&mut Incoming> {
        match &mut self.state {
            State::Publishing(publisher) => Some(publisher.incoming()),
            State::Managing(management) => Some(management.incoming()),
            _ => None,
        }
    }

    pub(crate) fn on_flow(
        &mut self,
        fields: &Fields<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) {
        let is_answered = self.request.is_none();
        let result = match &mut self.state {
            State::Consuming(consumer) => consumer.on_flow(fields),
            _ => self
                .incoming()
                .filter(|_| is_answered)
                .map_or(Ok(()), |it| it.on_flow(fields, transport, context)),
        };
        self.check(result, transport, context);
    }

    pub(crate) fn on_transfer(
        &mut self,
        frame: &Frame<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) {
        let result = match &mut self.state {
            State::Publishing(publisher) => publisher.on_transfer(frame, transport, context),
            State::Managing(management) => management.on_transfer(frame, transport, context),
            State::Consuming(_) => Err(Condition::IllegalState.with("a receiver has sent a transfer")),
            _ => Ok(()),
        };
        self.check(result, transport, context);
        self.update_credit(transport, context);
    }

    pub(crate) fn on_output(
        &mut self,
        output: &BrokerOutput<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) {
        use channel::AMQPMethod::CloseOk;
        let Some(channel) = self.channel else { return };
        let result = match (output, &mut self.state) {
            (BrokerOutput::Method(AMQPClass::Channel(CloseOk(_))), _) => {
                self.channel = None;
                return self.answer_detach(transport, context);
            }
            (_, State::Failed | State::Detaching(_) | State::Gone) => return,
            (BrokerOutput::Response(Response::ChannelClosed(error)), state) => {
                // With the channel open again, all links end in the same way.
                context.send(channel, channel::Open {});
                let error = Error::of_broker(error);
                match state {
                    State::Stopping => return self.close(State::Failed, transport, context),
                    // The broker has requeued its messages already.
                    State::Consuming(_) => {
                        self.close(State::Failed, transport, context);
                        Err(error)
                    }
                    State::Managing(management) => return management.on_error(error, transport, context),
                    State::Publishing(publisher) if self.request.is_none() => Err(publisher.explain(error)),
                    _ => Err(error),
                }
            }
            (_, State::Stopping) => return,
            (BrokerOutput::Method(AMQPClass::Basic(basic::AMQPMethod::Cancel(_))), _) => {
                Err(Condition::ResourceDeleted
                    .with("the queue was deleted, or its node cannot be reached")
                    .with_origin(Origin::Broker))
            }
            _ if self.request.is_some() => return self.continue_attach(channel, output, transport, context),
            (_, State::Publishing(publisher)) => publisher.on_output(output, transport, context),
            (_, State::Consuming(consumer)) => consumer.on_output(output, transport, context),
            (_, State::Managing(management)) => return management.on_output(output, transport, context),
        };
        self.check(result, transport, context);
    }

    pub(crate) fn end(&mut self, cause: EndedBy, transport: &mut Transport, context: &mut Context<'_>) {
        if self.is_attached() {
            self.close(State::Detaching(cause), transport, context);
        } else if matches!(self.state, State::Stopping) {
            self.close(State::Gone, transport, context);
        } else if matches!(self.state, State::Failed) {
            self.state = State::Gone;
        }
    }

    /// Answers the client's `detach` if that is due.
    pub(crate) fn answer_detach(&mut self, transport: &Transport, context: &mut Context<'_>) {
        if let State::Detaching(cause) = self.state {
            if let EndedBy::Detach { is_closed } = cause {
                transport.put(Kind::Detach, &[Item::Uint(self.handle), Item::Bool(is_closed)], context);
            }
            self.state = State::Gone;
        }
    }

    /// Detaches the link if the result is an error.
    pub(crate) fn check(
        &mut self,
        result: Result<(), Error>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) {
        if let Err(error) = result {
            context.report(&error);
            match (&self.state, self.channel) {
                (State::Consuming(_), Some(channel)) if self.request.is_none() => {
                    self.state = State::Stopping;
                    context.request(channel, &Request::SetCredit(Credit::default()));
                    transport.drop_backlog(self.handle, context);
                }
                (State::Failed, _) if self.request.is_none() => {}
                _ => self.close(State::Failed, transport, context),
            }
            transport.put(
                Kind::Detach,
                &[Item::Uint(self.handle), Item::Bool(true), Item::Error(&error)],
                context,
            );
        }
    }

    /// Closes the channel. Unsettled deliveries count as failed only at the end of the session. An error of the link must not
    /// count, or one message that is too large for the receiver would use up the delivery limit of all behind it.
    fn close(&mut self, next: State, transport: &mut Transport, context: &mut Context<'_>) {
        if let Some(request) = self.request.take() {
            request.refuse(self.handle, transport, context);
            if *request.node() == Node::Temporary && !matches!(next, State::Failed) {
                // The empty name means the queue that the channel has declared last.
                self.temporary_queue.get_or_insert_default();
            }
        }
        self.incoming().into_iter().for_each(|incoming| incoming.discard(context));
        if let State::Managing(management) = &mut self.state {
            management.discard(context);
        }
        let was_consumer =
            matches!(std::mem::replace(&mut self.state, next), State::Consuming(_) | State::Stopping);
        let Some(channel) = self.channel else { return };
        if was_consumer {
            transport.forget_unsettled(channel);
            transport.drop_backlog(self.handle, context);
        }
        if let Some(name) = self.temporary_queue.take() {
            context.send(channel, basic::Cancel { consumer_tag: short(attach::TEMPORARY_TAG), nowait: true });
            context.send(channel, queue::Delete { queue: short(&name), nowait: true, ..Default::default() });
        } else if was_consumer && !matches!(self.state, State::Detaching(EndedBy::Session)) {
            context.request(channel, &Request::Withdraw);
        }
        context.send(channel, channel::Close::default());
    }
}
