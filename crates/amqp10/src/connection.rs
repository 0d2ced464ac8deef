//! A connection from its first byte to its end (section 2.4).

use std::collections::BTreeMap;

use amq_protocol::protocol::{AMQPClass, channel, connection};
use warren_protocol::connection::CloseReason;
use warren_protocol::connection::Limits;
use warren_protocol::error::AmqpError;
use warren_protocol::translation::{BrokerOutput, Response, Translator, Wires};

use crate::codec::frame::{self, Frame};
use crate::codec::{Item, Kind};
use crate::context::{Common, Context};
use crate::error::{Condition, Error};
use crate::handshake::{Handshake, SESSION_MAX};
use crate::session::Session;

/// The translator for one client of AMQP 1.0.
#[derive(Debug)]
pub struct Connection {
    phase: Phase,
    common: Common,
    sessions: BTreeMap<u16, Box<Session>>,
}

#[derive(Debug)]
enum Phase {
    Handshake(Box<Handshake>),
    Open {
        wants_heartbeats: bool,
    },
    /// The client has sent `close`. The answer waits for the broker, so that it means what `connection.close-ok` means.
    ClosedByClient,
    /// The broker waits for the client's answer. Closing a socket with unread input resets it, which could lose our `close`.
    ClosedByBroker,
    /// All input is discarded.
    Closed,
    Refused,
}

impl Connection {
    /// `limits` are those of the connection task, and `node` is the name of its node.
    #[must_use]
    pub fn new(limits: Limits, node: String) -> Self {
        let phase = Phase::Handshake(Box::new(Handshake::new(node)));
        Self { phase, common: Common { limits, ..Common::default() }, sessions: BTreeMap::new() }
    }

    /// Handles one frame. Returns its length, or 0 if it is incomplete.
    fn receive_one(&mut self, bytes: &[u8], wires: &mut Wires) -> Result<usize, Error> {
        let context = &mut Context { common: &mut self.common, wires };
        let is_open = match &mut self.phase {
            Phase::Handshake(handshake) => return handshake.receive(bytes, context),
            Phase::Open { .. } => true,
            Phase::ClosedByBroker => false,
            Phase::ClosedByClient | Phase::Closed | Phase::Refused => return Ok(bytes.len()),
        };
        let Some(bytes) = frame::split(bytes, context.common.limits.frame_max as usize)? else {
            return Ok(0);
        };
        match &frame::parse(bytes)? {
            Some(Frame { kind: Kind::Close, .. }) if is_open => {
                context.send(0, connection::Close::default());
                self.sessions.values_mut().for_each(|session| session.stop_deliveries(context));
                self.phase = Phase::ClosedByClient;
            }
            Some(Frame { kind: Kind::Close, .. }) => {
                context.send(0, connection::CloseOk {});
                self.phase = Phase::Closed;
            }
            Some(frame) if is_open => self.on_frame(frame, wires)?,
            _ => {}
        }
        Ok(bytes.len())
    }

    fn on_frame(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        let (context, Frame { number, kind, .. }) = (&mut Context { common: &mut self.common, wires }, frame);
        if *number > SESSION_MAX {
            let text = format!("channel number ({number}) exceeds maximum channel number ({SESSION_MAX})");
            return Err(Condition::Framing.with(text));
        }
        match (kind, self.sessions.get_mut(number)) {
            (Kind::Begin, former) if former.as_ref().is_none_or(|session| session.is_ended_by_client()) => {
                former.into_iter().for_each(|session| session.answer_end(context));
                self.sessions.insert(*number, Box::new(Session::begin(frame, context)?));
            }
            (Kind::Begin | Kind::Open, _) => {
                return Err(Condition::IllegalState.with(format!("second {kind:?} on channel {number}")));
            }
            (_, Some(session)) => session.on_frame(frame, context),
            // As in RabbitMQ. Some clients still settle or detach after the end of their session.
            (_, None) => {}
        }
        Ok(())
    }

    fn fail(&mut self, error: &Error, wires: &mut Wires) {
        let context = &mut Context { common: &mut self.common, wires };
        match self.phase {
            Phase::Handshake(_) => context.report(error),
            Phase::Open { .. } => {
                context.report(error);
                context.send(0, connection::Close::default());
            }
            _ => context.send(0, connection::CloseOk {}),
        }
        let next = if matches!(self.phase, Phase::Handshake(_)) { Phase::Refused } else { Phase::Closed };
        self.close(Some(error), next, wires);
    }

    /// Sends the last frame, unless the client has got it.
    fn close(&mut self, error: Option<&Error>, next: Phase, wires: &mut Wires) {
        match (std::mem::replace(&mut self.phase, next), error) {
            (Phase::Handshake(handshake), Some(error)) => {
                handshake.refuse(error, &mut Context { common: &mut self.common, wires });
            }
            (Phase::Open { .. } | Phase::ClosedByClient, _) => {
                frame::put(&mut wires.client, 0, Kind::Close, &[error.map_or(Item::Null, Item::Error)]);
            }
            _ => {}
        }
        self.sessions.clear();
        (self.common.incomplete_bytes, self.common.withheld_bytes) = (0, 0);
    }

    fn on_closed_by_broker(&mut self, error: &AmqpError, wires: &mut Wires) {
        let mut next = Phase::ClosedByBroker;
        if matches!(self.phase, Phase::ClosedByClient | Phase::Closed) {
            Context { common: &mut self.common, wires }.send(0, connection::CloseOk {});
            next = Phase::Closed;
        }
        self.close(Some(&Error::of_broker(error)), next, wires);
    }

    fn on_connection_method(&mut self, method: connection::AMQPMethod, wires: &mut Wires) {
        use connection::AMQPMethod as Method;
        let context = &mut Context { common: &mut self.common, wires };
        match (method, &mut self.phase) {
            (Method::CloseOk(_), _) => self.close(None, Phase::Closed, wires),
            (method, Phase::Handshake(handshake)) => {
                let is_open = handshake.handle(method, context);
                if is_open {
                    self.phase = Phase::Open { wants_heartbeats: handshake.wants_heartbeats() };
                }
            }
            (method @ (Method::Blocked(_) | Method::Unblocked(_)), _) => {
                context.common.is_blocked = matches!(method, Method::Blocked(_));
                self.sessions.values_mut().for_each(|session| session.on_alarm(context));
            }
            (Method::UpdateSecretOk(_), _) => {
                self.sessions.values().for_each(|session| session.check_targets(context));
            }
            _ => {}
        }
    }
}

impl Translator for Connection {
    fn receive_frame(&mut self, bytes: &[u8], wires: &mut Wires) -> usize {
        self.receive_one(bytes, wires).unwrap_or_else(|error| {
            self.fail(&error, wires);
            bytes.len()
        })
    }

    fn wants_input(&self) -> bool {
        if let Phase::Handshake(handshake) = &self.phase { handshake.wants_input() } else { true }
    }

    fn handle(&mut self, channel: u16, output: BrokerOutput<'_>, wires: &mut Wires) {
        let context = &mut Context { common: &mut self.common, wires };
        match output {
            BrokerOutput::Method(AMQPClass::Connection(method)) => {
                return self.on_connection_method(method, wires);
            }
            BrokerOutput::Response(Response::ConnectionClosed(error)) => {
                return self.on_closed_by_broker(&error, wires);
            }
            BrokerOutput::Heartbeat if matches!(self.phase, Phase::Open { wants_heartbeats: true }) => {
                context.wires.client.extend(frame::EMPTY);
            }
            BrokerOutput::Response(Response::ChannelClosed(_)) => {
                context.send(channel, channel::CloseOk {});
            }
            BrokerOutput::Method(AMQPClass::Channel(channel::AMQPMethod::CloseOk(_))) => {
                context.common.channels.free(channel);
            }
            BrokerOutput::Deliver(_) | BrokerOutput::Body(_)
                if matches!(self.phase, Phase::ClosedByClient) =>
            {
                return;
            }
            _ => {}
        }
        if let Some(link) = context.common.channels.link_of(channel)
            && let Some(session) = self.sessions.get_mut(&link.session)
        {
            session.on_output(link.handle, channel, &output, context);
        }
    }

    fn incomplete_bytes(&self) -> usize {
        self.common.incomplete_bytes
    }

    fn withheld_bytes(&self) -> usize {
        self.common.withheld_bytes
    }

    fn has_failed(&self) -> bool {
        matches!(self.phase, Phase::Refused)
    }

    fn finish(&mut self, reason: &CloseReason, wires: &mut Wires) {
        self.close(Some(&Error::of_close(reason)), Phase::Closed, wires);
    }
}
