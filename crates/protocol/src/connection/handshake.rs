//! The handshake, from the protocol header to `connection.open-ok` (AMQP 0-9-1, section 2.2.4).

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, OpenOk, Start, StartOk, Tune, TuneOk, UpdateSecretOk};

use super::CloseReason;
use super::{Connection, Event, Phase, Tuning};
use crate::inbound::Input;
use crate::outbound::Outbound;
use crate::{negotiation, sasl};

impl Connection {
    /// Accepts the login and sends `connection.tune`.
    pub fn login_ok(&mut self, out: &mut Outbound) {
        if self.phase != Phase::Login {
            return;
        }
        let Tuning { frame_max, channel_max, heartbeat_s } = self.tuning;
        let tune = Tune { channel_max, frame_max, heartbeat: heartbeat_s };
        out.method(0, &AMQPClass::Connection(AMQPMethod::Tune(tune)));
        self.phase = Phase::Tune;
    }

    /// Confirms the new secret.
    pub fn update_secret_ok(&mut self, out: &mut Outbound) {
        if self.phase == Phase::Running {
            out.method(0, &AMQPClass::Connection(AMQPMethod::UpdateSecretOk(UpdateSecretOk {})));
        }
    }

    /// Confirms that the vhost exists and the user may access it.
    pub fn open_ok(&mut self, out: &mut Outbound) {
        if self.phase != Phase::Opening {
            return;
        }
        out.method(0, &AMQPClass::Connection(AMQPMethod::OpenOk(OpenOk {})));
        self.phase = Phase::Running;
    }

    /// Handles inputs while the client must take the next step of the handshake. Unexpected inputs end the
    /// connection without a method, because the peer is not authenticated yet.
    pub(super) fn on_handshake(
        &mut self,
        input: Input<'_>,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'static>> {
        let method = match input {
            Input::Preamble(header) => return self.on_preamble(&header, out),
            Input::Heartbeat => return None,
            Input::Method { channel: 0, method } => *method,
            _ => return self.close_silently("unexpected frame in the handshake", now_ms),
        };
        let AMQPClass::Connection(method) = method else {
            return self.close_silently("unexpected method in the handshake", now_ms);
        };
        match (&self.phase, method) {
            (Phase::Start, AMQPMethod::StartOk(start_ok)) => self.on_start_ok(start_ok, now_ms),
            (Phase::Tune, AMQPMethod::TuneOk(tune_ok)) => self.on_tune_ok(&tune_ok, now_ms),
            (Phase::Open, AMQPMethod::Open(open)) => {
                self.phase = Phase::Opening;
                Some(Event::Open { vhost: open.virtual_host.into() })
            }
            _ => self.close_silently("unexpected method in the handshake", now_ms),
        }
    }

    fn on_preamble(&mut self, header: &[u8; 8], out: &mut Outbound) -> Option<Event<'static>> {
        if !negotiation::is_supported(header) {
            out.buf.extend_from_slice(&negotiation::PROTOCOL_HEADER);
            return Some(self.closed(CloseReason::Other(format!("bad protocol header {header:?}"))));
        }
        let start = Start {
            version_major: 0,
            version_minor: 9,
            server_properties: std::mem::take(&mut self.server_properties),
            mechanisms: self.mechanisms.as_str().into(),
            locales: negotiation::LOCALES.into(),
        };
        out.method(0, &AMQPClass::Connection(AMQPMethod::Start(start)));
        self.phase = Phase::Start;
        None
    }

    fn on_start_ok(&mut self, start_ok: StartOk, now_ms: u64) -> Option<Event<'static>> {
        let StartOk { client_properties, mechanism, response, .. } = start_ok;
        self.client_properties = client_properties.into();
        let is_offered = self.mechanisms.split(' ').any(|offered| offered == mechanism.as_str());
        let credentials = sasl::credentials(mechanism.as_str(), response.as_bytes());
        let Some((mechanism, credentials)) = credentials.filter(|_| is_offered) else {
            return self.close_silently("SASL mechanism not offered, or malformed response", now_ms);
        };
        self.phase = Phase::Login;
        Some(Event::Login { mechanism, user: credentials.user, password: credentials.password })
    }

    fn on_tune_ok(&mut self, tune_ok: &TuneOk, now_ms: u64) -> Option<Event<'static>> {
        let TuneOk { channel_max, frame_max, heartbeat } = *tune_ok;
        let requested = Tuning { frame_max, channel_max, heartbeat_s: heartbeat };
        match negotiation::check_tuning(requested, &self.limits) {
            Ok(tuned) => {
                self.tuning = tuned;
                self.heartbeat.start(heartbeat, now_ms);
                self.phase = Phase::Open;
                Some(Event::Tuned)
            }
            Err(reason) => self.close_silently(CloseReason::Other(reason), now_ms),
        }
    }
}
