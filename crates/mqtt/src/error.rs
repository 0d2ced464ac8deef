//! Reason codes (section 2.4). Every error ends the connection.

use warren_core::protocol::translation::{Request, TAKEN_OVER, Wires};
use warren_core::protocol::wire::truncate;

/// Texts may quote the client.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    NoSubscribers = 0x10,
    NoSubscription = 0x11,
    Unspecified = 0x80,
    Malformed = 0x81,
    Protocol = 0x82,
    Refused = 0x83,
    Version = 0x84,
    ClientId = 0x85,
    Credentials = 0x86,
    NotAuthorized = 0x87,
    Unavailable = 0x88,
    ShuttingDown = 0x8b,
    AuthenticationMethod = 0x8c,
    KeepAlive = 0x8d,
    TakenOver = 0x8e,
    TopicFilter = 0x8f,
    TopicName = 0x90,
    TopicAlias = 0x94,
    TooLarge = 0x95,
    Quota = 0x97,
    Administrator = 0x98,
    Qos = 0x9b,
    SharedSubscriptions = 0x9e,
    SubscriptionIds = 0xa1,
}

impl Reason {
    #[cold]
    pub(crate) fn with(self, text: impl AsRef<str>) -> Error {
        Error { reason: self, text: truncate(text.as_ref(), TEXT_BYTES_MAX).replace('\0', " ") }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Error {
    reason: Reason,
    text: String,
}

impl Error {
    /// Converts a reply text of AMQP 0-9-1, such as `NOT_FOUND - no exchange`, or the reason for which the socket is closed.
    pub(crate) fn of_broker(text: &str) -> Self {
        let has = |part| text.contains(part);
        let reason = match text.split(" - ").next().and_then(|start| start.rsplit(' ').next()) {
            Some("ACCESS_REFUSED") if has(" - Login was refused") => Reason::Credentials,
            Some("NOT_ALLOWED") if has(" - vhost ") => Reason::Credentials,
            Some("NOT_ALLOWED" | "PRECONDITION_FAILED" | "RESOURCE_ERROR") if has(" limit ") => Reason::Quota,
            Some("ACCESS_REFUSED" | "NOT_ALLOWED") => Reason::NotAuthorized,
            Some("CONNECTION_FORCED") if text.ends_with(TAKEN_OVER) => Reason::TakenOver,
            Some("CONNECTION_FORCED") if has("shutdown") => Reason::ShuttingDown,
            Some("CONNECTION_FORCED") => Reason::Administrator,
            Some("PRECONDITION_FAILED") if has(" - message size ") => Reason::TooLarge,
            _ if text.starts_with("missed heartbeats") => Reason::KeepAlive,
            _ => Reason::Unspecified,
        };
        reason.with(text)
    }

    pub(crate) fn reason(&self) -> Reason {
        self.reason
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the code for a `CONNACK`, which allows fewer reasons than a `DISCONNECT`. Version 3 has codes of its own.
    pub(crate) fn connack_code(&self, is_v5: bool) -> u8 {
        use Reason::{Administrator, KeepAlive, ShuttingDown, TakenOver, Unspecified};
        match self.reason {
            Administrator | KeepAlive | ShuttingDown | TakenOver | Unspecified if is_v5 => {
                Reason::Unavailable as u8
            }
            reason if is_v5 => reason as u8,
            Reason::Version => 1,
            Reason::ClientId => 2,
            Reason::Credentials => 4,
            Reason::NotAuthorized | Reason::Quota => 5,
            _ => 3,
        }
    }

    /// Lets operators know of an error that the translator has found.
    pub(crate) fn report(&self, wires: &mut Wires) {
        let is_about_message = matches!(self.reason, Reason::TopicName | Reason::Refused);
        wires.broker.request(0, &Request::Report { text: self.text.clone(), is_about_message });
    }
}

pub(crate) fn malformed(part: &str) -> Error {
    Reason::Malformed.with(format!("malformed MQTT packet: {part}"))
}
