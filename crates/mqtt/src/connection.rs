//! A connection from its first byte to its end.

use amq_protocol::protocol::{AMQPClass, channel, confirm, connection};
use warren_protocol::connection::CloseReason;
use warren_protocol::translation::{BrokerOutput, Login, MqttConnect, Request, Response, Translator, Wires};

use crate::codec::{self, kind};
use crate::connect::Client;
use crate::error::{Error, Reason};
use crate::session::Session;
use crate::{CHANNEL, Settings};

/// The translator for one client of MQTT.
#[derive(Debug)]
pub struct Connection(Phase);

#[derive(Debug)]
enum Phase {
    Handshake(Box<Handshake>),
    Open(Box<Session>),
    /// All input is discarded.
    Closed,
    Refused,
}

#[derive(Debug)]
struct Handshake {
    settings: Settings,
    client: Client,
    /// From `connection.start` on.
    login: Option<Login>,
    has_connect: bool,
    /// From `CONNECT` until the login has succeeded.
    request: Option<MqttConnect>,
}

impl Connection {
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let handshake =
            Handshake { settings, client: Client::default(), login: None, has_connect: false, request: None };
        Self(Phase::Handshake(Box::new(handshake)))
    }

    /// Writes the last packet. `error` is the broker's reason, if it has ended the connection.
    fn end(&mut self, error: Option<&Error>, wires: &mut Wires) {
        match (std::mem::replace(&mut self.0, Phase::Closed), error) {
            (Phase::Open(session), _) => session.finish(error, wires),
            (Phase::Handshake(handshake), Some(error)) if handshake.has_connect => {
                wires.client.extend(handshake.client.refusal(error));
            }
            _ => {}
        }
    }

    fn on_handshake_output(&mut self, output: BrokerOutput<'_>, wires: &mut Wires) {
        match (output, &mut self.0) {
            (BrokerOutput::Method(AMQPClass::Connection(method)), Phase::Handshake(handshake)) => {
                handshake.on_method(&method, wires);
            }
            (BrokerOutput::Response(Response::ChannelClosed(error)), _) => {
                wires.send(CHANNEL, channel::CloseOk {});
                wires.send(0, connection::Close::default());
                self.end(Some(&Error::of_broker(&error)), wires);
            }
            (BrokerOutput::Response(Response::Session(opened)), _) => {
                if let Phase::Handshake(handshake) = std::mem::replace(&mut self.0, Phase::Closed) {
                    self.0 = Phase::Open(Box::new(Session::open(
                        handshake.settings,
                        handshake.client,
                        *opened,
                        wires,
                    )));
                }
            }
            _ => {}
        }
    }
}

impl Handshake {
    /// Returns the length of the `CONNECT`, or 0 if it is incomplete.
    fn receive(&mut self, bytes: &[u8], wires: &mut Wires) -> Result<usize, Error> {
        let Some(login) = self.login.as_mut().filter(|_| bytes.first() == Some(&kind::CONNECT)) else {
            return Err(Reason::Protocol.with("the first MQTT packet must be CONNECT"));
        };
        let Some((length, fields)) = codec::split(bytes, self.settings.limits.pre_login_frame_max as usize)?
        else {
            return Ok(0);
        };
        self.request = Some(self.client.connect(fields, login, &self.settings, wires)?);
        self.has_connect = true;
        Ok(length)
    }

    fn on_method(&mut self, method: &connection::AMQPMethod, wires: &mut Wires) {
        match method {
            connection::AMQPMethod::Start(start) => return self.login = Some(Login::new(start)),
            connection::AMQPMethod::Tune(_) => {
                self.request
                    .take()
                    .into_iter()
                    .for_each(|it| wires.broker.request(0, &Request::Connect(Box::new(it))));
            }
            _ => {}
        }
        if self.login.as_mut().is_some_and(|login| login.handle(method, wires)) {
            wires.send(CHANNEL, channel::Open::default());
            wires.send(CHANNEL, confirm::Select { nowait: true });
            wires.broker.request(CHANNEL, &Request::OpenSession);
        }
    }
}

impl Translator for Connection {
    fn receive_frame(&mut self, bytes: &[u8], wires: &mut Wires) -> usize {
        match &mut self.0 {
            Phase::Open(session) => session.receive(bytes, wires),
            Phase::Handshake(handshake) => match handshake.receive(bytes, wires) {
                Ok(length) => length,
                Err(error) => {
                    error.report(wires);
                    wires.client.extend(handshake.client.refusal(&error));
                    self.0 = Phase::Refused;
                    bytes.len()
                }
            },
            Phase::Closed | Phase::Refused => bytes.len(),
        }
    }

    fn wants_input(&self) -> bool {
        match &self.0 {
            Phase::Handshake(handshake) => handshake.login.is_some() && !handshake.has_connect,
            Phase::Open(session) => session.output().wants_input(),
            Phase::Closed | Phase::Refused => true,
        }
    }

    fn handle(&mut self, _channel: u16, output: BrokerOutput<'_>, wires: &mut Wires) {
        match (output, &mut self.0) {
            (BrokerOutput::Response(Response::ConnectionClosed(error)), _) => {
                wires.send(0, connection::CloseOk {});
                self.end(Some(&Error::of_broker(&error)), wires);
            }
            (BrokerOutput::Method(AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))), _) => {
                self.end(None, wires);
            }
            (output, Phase::Open(session)) => session.on_output(output, wires),
            (output, Phase::Handshake(_)) => self.on_handshake_output(output, wires),
            _ => {}
        }
    }

    fn incomplete_bytes(&self) -> usize {
        0
    }

    fn withheld_bytes(&self) -> usize {
        if let Phase::Open(session) = &self.0 { session.output().withheld_bytes() } else { 0 }
    }

    fn has_failed(&self) -> bool {
        matches!(self.0, Phase::Refused)
    }

    fn finish(&mut self, reason: &CloseReason, wires: &mut Wires) {
        self.end(Some(&Error::of_close(reason)), wires);
    }
}
