//! Declarations through a pair of links to `/management` (RabbitMQ: AMQP 1.0 client libraries; OASIS: HTTP over AMQP).
//!
//! A request has a method of HTTP in `subject` and a path in `to`. Its response has the status in `subject`. Requests run one
//! at a time on the channel of their link, as methods of AMQP 0-9-1, so they need the same permissions.
//!
//! - `operations`: the paths, and their steps; `bindings`: those of bindings

mod bindings;
mod operations;

use std::collections::VecDeque;

use warren_protocol::error::Cause;
use warren_protocol::translation::{BrokerOutput, Link, LinkRole, Request};
use warren_protocol::wire::truncate;

use self::operations::{Operation, Progress};
use crate::address;
use crate::codec::frame::Frame;
use crate::codec::{Item, Kind};
use crate::context::Context;
use crate::error::Error;
use crate::links::incoming::Incoming;
use crate::message::{self, Sections};
use crate::transport::Transport;

/// The number of requests that may wait, as in RabbitMQ.
const CREDIT: u32 = 8;

/// Encoded messages. An error ends the session.
pub(crate) type Responses = Vec<Result<Vec<u8>, Error>>;

/// The link of a pair on which the client sends.
#[derive(Debug)]
pub(crate) struct Management {
    name: String,
    channel: u16,
    incoming: Incoming,
    /// The first one is running.
    requests: VecDeque<Vec<u8>>,
    running: Option<Operation>,
    responses: Responses,
}

/// A status of HTTP, and an encoded body.
struct Reply(u16, Vec<u8>);

impl Reply {
    fn new(status: u16, body: Item<'_>) -> Self {
        Self(status, body.to_vec())
    }

    fn no_content() -> Self {
        Self::new(204, Item::Null)
    }
}

impl Management {
    pub(crate) fn new(name: String, channel: u16, incoming: Incoming) -> Self {
        Self { name, channel, incoming, requests: VecDeque::new(), running: None, responses: Vec::new() }
    }

    pub(crate) fn incoming(&mut self) -> &mut Incoming {
        &mut self.incoming
    }

    pub(crate) fn grant_credit(&mut self, transport: &mut Transport, context: &mut Context<'_>) {
        if self.requests.len() <= 1 {
            self.incoming.grant(CREDIT, transport, context);
        }
    }

    pub(crate) fn has_responses(&self) -> bool {
        !self.responses.is_empty()
    }

    /// Returns the name of the pair, and the responses for its other link.
    pub(crate) fn take_responses(&mut self) -> (String, Responses) {
        (self.name.clone(), std::mem::take(&mut self.responses))
    }

    /// Drops the requests that have no response yet.
    pub(crate) fn discard(&mut self, context: &mut Context<'_>) {
        context.common.incomplete_bytes -=
            self.requests.drain(..).map(|request| request.len()).sum::<usize>();
    }

    pub(crate) fn on_transfer(
        &mut self,
        frame: &Frame<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let Some(request) = self.incoming.receive(frame, context.table_bytes_max(), context)? else {
            return Ok(());
        };
        Sections::parse(&request.bytes, usize::MAX)?;
        if let Some(id) = request.unsettled_id() {
            transport.put_disposition(true, (id, id), Item::Composite(Kind::Accepted, &[]), context);
        }
        context.common.incomplete_bytes += request.bytes.len();
        self.requests.push_back(request.bytes.into_owned());
        self.run_requests(transport, context);
        Ok(())
    }

    pub(crate) fn on_output(
        &mut self,
        output: &BrokerOutput<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) {
        if let Some(operation) = self.running.take() {
            self.advance(operation.on_output(output, self.channel, context), context);
            self.run_requests(transport, context);
        }
    }

    /// The broker has closed the channel, which is open again.
    pub(crate) fn on_error(&mut self, error: Error, transport: &mut Transport, context: &mut Context<'_>) {
        let (session, handle) = (transport.number(), self.incoming.handle());
        let (name, address) = (truncate(&self.name, 255).to_owned(), address::MANAGEMENT.to_owned());
        context.request(
            self.channel,
            &Request::NameLink(Link { session, handle, name, role: LinkRole::Sender, address }),
        );
        // RabbitMQ's clients recognise a missing permission only by the end of the session.
        if matches!(error.cause(), Cause::NoPermission | Cause::ForbiddenRoutingKey) {
            self.responses.push(Err(error));
        } else if let Some(operation) = self.running.take() {
            self.advance(
                Progress::Done(Reply::new(operation.status_of(&error), Item::String(error.text()))),
                context,
            );
            self.run_requests(transport, context);
        }
    }

    fn run_requests(&mut self, transport: &mut Transport, context: &mut Context<'_>) {
        while self.running.is_none()
            && let Some(request) = self.requests.front()
        {
            let request = Sections::parse(request, usize::MAX).unwrap_or_default();
            let progress = Operation::start(&request, self.channel, context).unwrap_or_else(|error| {
                context.report(&error);
                Progress::Done(Reply::new(400, Item::String(error.text())))
            });
            self.advance(progress, context);
        }
        self.grant_credit(transport, context);
    }

    fn advance(&mut self, progress: Progress, context: &mut Context<'_>) {
        let Reply(status, body) = match progress {
            Progress::Running(operation) => return self.running = Some(operation),
            Progress::Done(reply) => reply,
        };
        let (request, status) = (self.requests.pop_front().unwrap_or_default(), status.to_string());
        context.common.incomplete_bytes -= request.len();
        let id =
            Sections::parse(&request, usize::MAX).unwrap_or_default().properties().0[message::MESSAGE_ID];
        let mut properties = [Item::Null; message::CORRELATION_ID + 1];
        (properties[message::SUBJECT], properties[message::CORRELATION_ID]) =
            (Item::String(&status), Item::Copy(id));
        let mut response = Item::Composite(Kind::Properties, &properties).to_vec();
        Item::Section(Kind::ApplicationProperties, &Item::Map(&[("http:response", Item::String("1.1"))]))
            .put(&mut response);
        Item::Section(Kind::AmqpValue, &Item::Encoded(&body)).put(&mut response);
        self.responses.push(Ok(response));
    }
}
