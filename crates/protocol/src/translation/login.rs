//! The handshake with the broker, for protocols whose first frame has all that a login needs.

use amq_protocol::protocol::connection::{self, AMQPMethod};
use amq_protocol::types::{AMQPValue, FieldTable};

use super::{ClientSettings, Request, Wires, short};
use crate::table;

/// A login between `connection.start` and `connection.open-ok`.
///
/// The broker refuses a wrong password by closing the socket after a delay, which slows down guessing. The translator learns
/// of it in [`super::Translator::finish`]. A refused vhost gives [`super::Response::ConnectionClosed`].
#[derive(Debug)]
pub struct Login {
    has_certificate: bool,
    capabilities: FieldTable,
    /// The vhost and the settings, from the client's first frame until `connection.tune`.
    opening: Option<(String, ClientSettings)>,
}

impl Login {
    #[must_use]
    pub fn new(start: &connection::Start) -> Self {
        let has_certificate = start.mechanisms.to_string().split(' ').any(|name| name == "EXTERNAL");
        let mut login = Self { has_certificate, capabilities: FieldTable::default(), opening: None };
        login.add_capability("consumer_cancel_notify");
        login
    }

    /// Adds a capability to the client properties of the next [`Self::begin`].
    pub fn add_capability(&mut self, name: &str) {
        self.capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }

    /// Without a user name and its password, the client is the user of its certificate, or else the anonymous user. The
    /// name must contain no NUL, and the vhost must have at most 255 bytes.
    pub fn begin(
        &mut self,
        credentials: Option<(&str, &[u8])>,
        vhost: &str,
        mut settings: ClientSettings,
        wires: &mut Wires,
    ) {
        let (mechanism, response) = match credentials {
            Some((user, password)) => ("PLAIN", [b"\0", user.as_bytes(), b"\0", password].concat()),
            None => (if self.has_certificate { "EXTERNAL" } else { "ANONYMOUS" }, Vec::new()),
        };
        let (mechanism, response) = (short(mechanism), response.into());
        wires.send(0, connection::StartOk { mechanism, response, ..Default::default() });
        let capabilities = std::mem::take(&mut self.capabilities);
        table::put_field(&mut settings.properties, b"capabilities", &AMQPValue::FieldTable(capabilities));
        self.opening = Some((vhost.to_owned(), settings));
    }

    /// Returns whether the connection is open now.
    pub fn handle(&mut self, method: &AMQPMethod, wires: &mut Wires) -> bool {
        if let AMQPMethod::Tune(connection::Tune { channel_max, frame_max, heartbeat }) = *method
            && let Some((vhost, settings)) = self.opening.take()
        {
            wires.send(0, connection::TuneOk { channel_max, frame_max, heartbeat });
            wires.broker.set_frame_max(frame_max);
            wires.broker.request(0, &Request::Configure(settings));
            wires.send(0, connection::Open { virtual_host: short(&vhost) });
        }
        matches!(method, AMQPMethod::OpenOk(_))
    }
}
