//! SASL and `open` (sections 2.4.1 and 5.3). Each step waits for the other side:
//!
//! ```text
//! client                translator                broker
//!                                     <-- connection.start
//! SASL header     -->   <-- header, mechanisms
//! sasl-init       -->   start-ok -->  <-- connection.tune
//!                 <--   sasl-outcome
//! header, open    -->   open     -->  <-- connection.open-ok
//!                 <--   header, open
//! ```

use amq_protocol::protocol::connection::{self, AMQPMethod};
use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::table;
use warren_protocol::translation::{ClientSettings, Request};

use crate::codec::frame::{self, Frame};
use crate::codec::{Fields, Item, Kind, Value};
use crate::context::{Context, short};
use crate::error::{Condition, Error};
use crate::message::values;

const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\0\0";
const AMQP_HEADER: [u8; 8] = *b"AMQP\0\x01\0\0";
/// The highest number of a session.
pub(crate) const SESSION_MAX: u16 = 63;
/// RabbitMQ's clients choose features by it: 4.1 refreshes tokens, and 4.2 has direct replies. With 4.3 they would wait for
/// notifications about the single active consumer.
const VERSION: &str = "4.2.0";
/// A shorter idle timeout would keep the broker busy with heartbeats.
const IDLE_MS_MIN: u64 = 1000;

/// Whether a client with these first bytes speaks AMQP 1.0.
#[must_use]
pub fn is_protocol_header(header: &[u8; 8]) -> bool {
    matches!(header, [b'A', b'M', b'Q', b'P', _, 1, 0, 0])
}

/// The input that the handshake waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Start,
    SaslHeader,
    SaslInit,
    Tune,
    AmqpHeader,
    Open,
    OpenOk,
}

#[derive(Debug)]
pub(crate) struct Handshake {
    step: Step,
    node: String,
    start: connection::Start,
    session_max: u16,
    wants_heartbeats: bool,
}

impl Handshake {
    pub(crate) fn new(node: String) -> Self {
        Self {
            step: Step::Start,
            node,
            start: connection::Start::default(),
            session_max: SESSION_MAX,
            wants_heartbeats: false,
        }
    }

    pub(crate) fn wants_input(&self) -> bool {
        !matches!(self.step, Step::Start | Step::Tune | Step::OpenOk)
    }

    pub(crate) fn wants_heartbeats(&self) -> bool {
        self.wants_heartbeats
    }

    /// Handles one header or frame. Returns its length, or 0 if it is incomplete.
    pub(crate) fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, Error> {
        if matches!(self.step, Step::SaslHeader | Step::AmqpHeader) {
            let Some(header) = bytes.first_chunk() else { return Ok(0) };
            return self.on_header(*header, &mut context.wires.client).map(|()| header.len());
        }
        let Some(bytes) = frame::split(bytes, context.common.limits.pre_login_frame_max as usize)? else {
            return Ok(0);
        };
        match (self.step, frame::parse(bytes)?) {
            (_, None) => {}
            (Step::SaslInit, Some(Frame { kind: Kind::SaslInit, fields, .. })) => {
                self.log_in(&fields, context)?;
            }
            (Step::Open, Some(Frame { kind: Kind::Open, fields, .. })) => self.open(&fields, context)?,
            (step, Some(Frame { kind, .. })) => {
                return Err(Condition::IllegalState.with(format!("expected {step:?}, got {kind:?}")));
            }
        }
        Ok(bytes.len())
    }

    /// A client with a wrong header gets the right one (section 2.2).
    fn on_header(&mut self, header: [u8; 8], out: &mut Vec<u8>) -> Result<(), Error> {
        let (expected, next) = if self.step == Step::SaslHeader {
            (SASL_HEADER, Step::SaslInit)
        } else {
            (AMQP_HEADER, Step::Open)
        };
        out.extend(expected);
        if header != expected {
            let text =
                "wrong protocol header: AMQP 1.0 needs SASL, so give the client a user name and password";
            return Err(Condition::NotAllowed.with(text));
        }
        if next == Step::SaslInit {
            let offered = self.start.mechanisms.to_string();
            let mechanisms: Vec<_> = offered.split(' ').filter(|name| *name != "AMQPLAIN").collect();
            frame::put(out, 0, Kind::SaslMechanisms, &[Item::Symbols(&mechanisms)]);
        }
        self.step = next;
        Ok(())
    }

    fn log_in(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        let start_ok = connection::StartOk {
            mechanism: short(fields.required(0, "mechanism", Value::text)?),
            response: fields.optional(1, "initial-response", Value::bytes)?.unwrap_or_default().into(),
            // Without the capability `authentication_failure_close`, a refusal comes with the end of the socket. That is
            // delayed, which slows down the guessing of passwords.
            ..Default::default()
        };
        context.send(0, start_ok);
        self.step = Step::Tune;
        Ok(())
    }

    fn open(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        let limits = context.common.limits;
        let container = fields.required(0, "container-id", Value::text)?;
        let vhost = fields
            .optional(1, "hostname", Value::text)?
            .and_then(|host| host.strip_prefix("vhost:"))
            .unwrap_or("/");
        let frame_bytes_max = fields.optional(2, "max-frame-size", Value::unsigned)?.unwrap_or(u32::MAX);
        self.session_max =
            fields.optional(3, "channel-max", Value::unsigned)?.unwrap_or(u16::MAX).min(SESSION_MAX);
        let idle_ms = fields.optional(4, "idle-time-out", Value::unsigned::<u32>)?.map_or(0, u64::from);
        if (frame_bytes_max as usize) < frame::BYTES_MIN
            || (1..IDLE_MS_MIN).contains(&idle_ms)
            || vhost.len() > 255
        {
            let text = "max-frame-size must be at least 512, idle-time-out at least 1000 ms, and the vhost at most 255 bytes";
            return Err(Condition::InvalidField.with(text));
        }
        let mut properties = values::to_table(fields.0[9].entries());
        table::put_field(&mut properties, b"container_id", &AMQPValue::ShortString(short(container)));
        let mut capabilities = FieldTable::default();
        for name in ["consumer_cancel_notify", "connection.blocked"] {
            capabilities.insert(name.into(), AMQPValue::Boolean(true));
        }
        table::put_field(&mut properties, b"capabilities", &AMQPValue::FieldTable(capabilities));
        let silence_ms_max = u64::from(limits.heartbeat_s) * 1500;
        let settings = ClientSettings {
            properties,
            heartbeat_s: limits.heartbeat_s,
            heartbeat_after_ms: idle_ms / 2,
            silence_ms_max,
            has_flow_control: true,
            takes_refusals: true,
            version: String::new(),
        };
        context.request(0, &Request::Configure(settings));
        context.send(0, connection::Open { virtual_host: short(vhost) });
        context.common.vhost = vhost.to_owned();
        context.common.client_frame_bytes_max = frame_bytes_max.min(limits.frame_max) as usize;
        (self.step, self.wants_heartbeats) = (Step::OpenOk, idle_ms > 0);
        Ok(())
    }

    /// Returns whether the connection is open now.
    pub(crate) fn handle(&mut self, method: AMQPMethod, context: &mut Context<'_>) -> bool {
        match method {
            AMQPMethod::Start(start) => (self.start, self.step) = (start, Step::SaslHeader),
            AMQPMethod::Tune(connection::Tune { channel_max, frame_max, heartbeat }) => {
                context.send(0, connection::TuneOk { channel_max, frame_max, heartbeat });
                context.wires.broker.set_frame_max(frame_max);
                frame::put(&mut context.wires.client, 0, Kind::SaslOutcome, &[Item::Ubyte(0)]);
                self.step = Step::AmqpHeader;
            }
            AMQPMethod::OpenOk(_) => {
                self.put_open(false, context);
                return true;
            }
            _ => {}
        }
        false
    }

    /// Tells the client of a failure in the way that the current step allows.
    pub(crate) fn refuse(&self, error: &Error, context: &mut Context<'_>) {
        if self.step >= Step::Open {
            self.put_open(true, context);
            frame::put(&mut context.wires.client, 0, Kind::Close, &[Item::Error(error)]);
        } else if matches!(self.step, Step::SaslInit | Step::Tune) {
            // Clients give up after `auth`, and try again after `sys-temp`, which fits a node that is not up to date.
            frame::put(
                &mut context.wires.client,
                0,
                Kind::SaslOutcome,
                &[Item::Ubyte(if error.is_temporary() { 4 } else { 1 })],
            );
        }
    }

    fn put_open(&self, is_refused: bool, context: &mut Context<'_>) {
        let of_broker = |name| {
            let text = self.start.server_properties.inner().get(name).and_then(AMQPValue::as_long_string);
            Item::String(text.and_then(|text| std::str::from_utf8(text.as_bytes()).ok()).unwrap_or_default())
        };
        let mut properties =
            Vec::from(["cluster_name", "platform", "product"].map(|name| (name, of_broker(name))));
        properties.extend([("node", Item::String(&self.node)), ("version", Item::String(VERSION))]);
        // This lets clients wait for the `close` that has the reason.
        properties.extend(is_refused.then_some(("amqp:connection-establishment-failed", Item::Bool(true))));
        let limits = context.common.limits;
        let fields = [
            of_broker("cluster_name"),
            Item::Null,
            Item::Uint(limits.frame_max),
            Item::Ushort(self.session_max),
            Item::Uint(u32::from(limits.heartbeat_s) * 500),
            Item::Null,
            Item::Null,
            Item::Symbols(&["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"]),
            Item::Null,
            Item::Fields(&properties),
        ];
        frame::put(&mut context.wires.client, 0, Kind::Open, &fields);
    }
}
