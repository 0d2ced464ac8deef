//! A connection from its first byte to its end.

use amq_protocol::protocol::{AMQPClass, connection};
use amq_protocol::types::AMQPValue;
use warren_protocol::connection::CloseReason;
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::table;
use warren_protocol::translation::{BrokerOutput, ClientSettings, Login, Response, Translator, Wires};
use warren_protocol::wire::truncate;

use crate::error::Error;
use crate::frame::{self, Frame, Parser, VERSIONS};
use crate::replies::Step;
use crate::session::Session;
use crate::{CLEANUP_CHANNEL, Settings};

const HEAD_BYTES_MAX: usize = 64 * 1024;
/// The headers of a frame grow by at most this much when they become one frame of AMQP.
const HEAD_GROWTH_BYTES: usize = 4096;
/// A client counts as dead after this many of its heart-beats are missing. Browsers delay the timers of hidden pages.
const MISSED_HEARTBEATS_MAX: u64 = 3;

/// The translator for one client of STOMP.
#[derive(Debug)]
pub struct Connection {
    phase: Phase,
    parser: Parser,
    wants_heartbeats: bool,
}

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
    /// From `connection.start` on.
    login: Option<Login>,
    /// From `CONNECT` on.
    request: Option<ConnectRequest>,
}

#[derive(Debug)]
struct ConnectRequest {
    user: Option<String>,
    vhost: String,
    version: &'static str,
    /// The intervals of the broker's heart-beats and of the client's, or 0.
    heartbeats_ms: (u64, u64),
}

impl Connection {
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let bytes_max = settings.limits.pre_login_frame_max as usize;
        let phase = Phase::Handshake(Box::new(Handshake { settings, login: None, request: None }));
        Self { phase, parser: Parser::new(bytes_max, bytes_max, true), wants_heartbeats: false }
    }

    /// Handles one frame. Returns its length, or 0 if it cannot be handled yet.
    fn receive_one(&mut self, bytes: &[u8], wires: &mut Wires) -> Result<usize, Error> {
        let is_closing = match &mut self.phase {
            Phase::Handshake(_) => false,
            Phase::Open(session) => session.replies().is_closing(),
            Phase::Closed | Phase::Refused => true,
        };
        let (length, frame) = if is_closing { (bytes.len(), None) } else { self.parser.next(bytes)? };
        match (&mut self.phase, &frame) {
            (Phase::Open(session), Some(frame)) => {
                return Ok(if session.on_frame(frame, wires) { length } else { 0 });
            }
            (Phase::Handshake(handshake), Some(frame)) => handshake.connect(frame, wires)?,
            _ => {}
        }
        Ok(length)
    }

    fn on_connection_method(&mut self, method: &connection::AMQPMethod, wires: &mut Wires) {
        match (method, &mut self.phase) {
            (connection::AMQPMethod::CloseOk(_), _) => self.end(None, wires),
            (connection::AMQPMethod::Start(start), Phase::Handshake(handshake)) => {
                handshake.login = Some(Login::new(start));
            }
            (method, Phase::Handshake(handshake)) => {
                let is_open = handshake.login.as_mut().is_some_and(|login| login.handle(method, wires));
                if is_open {
                    self.open(wires);
                }
            }
            _ => {}
        }
    }

    fn open(&mut self, wires: &mut Wires) {
        let Phase::Handshake(handshake) = std::mem::replace(&mut self.phase, Phase::Closed) else { return };
        let Handshake { settings, request: Some(request), .. } = *handshake else { return };
        let ConnectRequest { version, heartbeats_ms: (sent_ms, received_ms), .. } = request;
        let headers = [
            ("server", concat!("Warren/", env!("CARGO_PKG_VERSION"))),
            ("session", &settings.session),
            ("heart-beat", &format!("{sent_ms},{received_ms}")),
            ("version", version),
        ];
        wires.client.extend(frame::encode("CONNECTED", headers, &[]));
        let head_bytes_max = HEAD_BYTES_MAX.min(settings.limits.frame_max as usize - HEAD_GROWTH_BYTES);
        self.parser = Parser::new(head_bytes_max, settings.frame_bytes_max, version == "1.0");
        self.wants_heartbeats = sent_ms > 0;
        self.phase = Phase::Open(Box::new(Session::open(settings, version, wires)));
    }

    /// Writes the last frame. `error` is the broker's reason, if it has ended the connection.
    fn end(&mut self, error: Option<&AmqpError>, wires: &mut Wires) {
        match (std::mem::replace(&mut self.phase, Phase::Closed), error) {
            (Phase::Open(mut session), _) => {
                session.replies().finish(error.map(Error::of_broker).as_ref(), wires);
            }
            (Phase::Handshake(handshake), Some(error)) => {
                wires.client.extend(handshake.refusal(error).encode(None));
            }
            _ => {}
        }
    }
}

impl Handshake {
    fn connect(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        let Some(login) = self.login.as_mut().filter(|_| matches!(frame.command, "CONNECT" | "STOMP")) else {
            return Err(Error::new("Illegal command", "You must log in using CONNECT first"));
        };
        let accepted = frame.header("accept-version").unwrap_or("1.0");
        let version =
            VERSIONS.into_iter().rfind(|version| accepted.split(',').any(|it| it.trim() == *version));
        let mismatch =
            || Error::new("Version mismatch", format!("Supported versions are {}\n", VERSIONS.join(",")));
        let (version, heartbeats_ms) = (version.ok_or_else(mismatch)?, heartbeats_ms(frame)?);
        let vhost = frame.short("host")?.unwrap_or(&self.settings.default_vhost);
        let (user, password) =
            (frame.header("login").unwrap_or_default(), frame.header("passcode").unwrap_or_default());
        // A token needs no user name.
        let credentials = (!user.is_empty() || !password.is_empty()).then_some((user, password.as_bytes()));
        let mut properties = Vec::new();
        for (name, value) in
            [("product", Some("STOMP client")), ("connection_name", frame.header("client-id"))]
        {
            let value = value.map(|text| AMQPValue::LongString(truncate(text, 255).into()));
            value.iter().for_each(|value| table::put_field(&mut properties, name.as_bytes(), value));
        }
        let settings = ClientSettings {
            properties,
            heartbeat_s: heartbeats_ms.1.div_ceil(1000).try_into().unwrap_or(u16::MAX),
            heartbeat_after_ms: heartbeats_ms.0 / 2,
            // The announced interval is rounded down, and the client may use its own.
            silence_ms_max: heartbeats_ms.1 * MISSED_HEARTBEATS_MAX,
            version: version.to_owned(),
            ..ClientSettings::default()
        };
        login.begin(credentials, vhost, settings, wires);
        let user = credentials.map(|(user, _)| user.to_owned());
        self.request = Some(ConnectRequest { user, vhost: vhost.to_owned(), version, heartbeats_ms });
        Ok(())
    }

    fn refusal(&self, error: &AmqpError) -> Error {
        let text = match (&self.request, error.code, error.cause) {
            (Some(ConnectRequest { user: Some(user), .. }), ReplyCode::AccessRefused, _) => {
                format!("Access refused for user '{user}'")
            }
            (Some(_), ReplyCode::AccessRefused, _) => "Missing login or passcode header(s)".to_owned(),
            (Some(ConnectRequest { vhost, .. }), _, Cause::UnknownVhost | Cause::NoVhostAccess) => {
                format!("Virtual host '{vhost}' access denied")
            }
            _ => error.reply_text(),
        };
        Error::new("Bad CONNECT", text)
    }
}

/// The broker agrees to what the client asks for, in whole seconds as RabbitMQ does.
fn heartbeats_ms(frame: &Frame<'_>) -> Result<(u64, u64), Error> {
    let interval = |text: &str| match text.trim().parse::<u32>().ok()? {
        0 => Some(0),
        ms => Some(u64::from(ms / 1000).max(1) * 1000),
    };
    let parse = |(of_client, of_broker)| Some((interval(of_broker)?, interval(of_client)?));
    let intervals = frame.header("heart-beat").unwrap_or("0,0").split_once(',').and_then(parse);
    intervals.ok_or_else(|| {
        Error::invalid_header("heart-beat", "two numbers of milliseconds, such as 10000,10000")
    })
}

impl Translator for Connection {
    fn receive_frame(&mut self, bytes: &[u8], wires: &mut Wires) -> usize {
        self.receive_one(bytes, wires).unwrap_or_else(|error| {
            error.report(false, wires);
            if let Phase::Open(session) = &mut self.phase {
                session.replies().push(Step::Close(error.encode(None)), wires);
            } else {
                wires.client.extend(error.encode(None));
                self.phase = Phase::Refused;
            }
            bytes.len()
        })
    }

    fn wants_input(&self) -> bool {
        match &self.phase {
            Phase::Handshake(handshake) => handshake.login.is_some() && handshake.request.is_none(),
            Phase::Open(session) => session.wants_input(),
            Phase::Closed | Phase::Refused => true,
        }
    }

    fn handle(&mut self, channel: u16, output: BrokerOutput<'_>, wires: &mut Wires) {
        match (output, &mut self.phase) {
            (BrokerOutput::Method(AMQPClass::Connection(method)), _) => {
                self.on_connection_method(&method, wires);
            }
            (BrokerOutput::Response(Response::ConnectionClosed(error)), _) => {
                wires.send(0, connection::CloseOk {});
                self.end(Some(&error), wires);
            }
            (BrokerOutput::Heartbeat, Phase::Open(session)) => {
                let is_between_frames = !session.replies().is_inside_message();
                if self.wants_heartbeats && is_between_frames {
                    wires.client.push(b'\n');
                }
            }
            (output, Phase::Open(session)) if channel != CLEANUP_CHANNEL => session.on_output(output, wires),
            _ => {}
        }
    }

    fn incomplete_bytes(&self) -> usize {
        if let Phase::Open(session) = &self.phase { session.transaction_bytes() } else { 0 }
    }

    fn withheld_bytes(&self) -> usize {
        0
    }

    fn has_failed(&self) -> bool {
        matches!(self.phase, Phase::Refused)
    }

    fn finish(&mut self, reason: &CloseReason, wires: &mut Wires) {
        match reason {
            CloseReason::Error(error) => self.end(Some(error), wires),
            other => {
                self.end(Some(&AmqpError::connection(ReplyCode::ConnectionForced, other.to_string())), wires);
            }
        }
    }
}
