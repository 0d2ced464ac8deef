//! The parts of a connection that its sessions and links use.

use warren_protocol::connection::Limits;
pub(crate) use warren_protocol::translation::short;
use warren_protocol::translation::{Method, Request, Wires};

use crate::channels::Channels;
use crate::error::{Error, Origin};

#[derive(Debug, Default)]
pub(crate) struct Common {
    /// The limits of the broker.
    pub(crate) limits: Limits,
    /// The largest frame that is sent to the client.
    pub(crate) client_frame_bytes_max: usize,
    pub(crate) vhost: String,
    pub(crate) channels: Channels,
    /// The broker has an alarm.
    pub(crate) is_blocked: bool,
    /// The sums over all links and sessions.
    pub(crate) incomplete_bytes: usize,
    pub(crate) withheld_bytes: usize,
}

pub(crate) struct Context<'a> {
    pub(crate) common: &'a mut Common,
    pub(crate) wires: &'a mut Wires,
}

impl Context<'_> {
    pub(crate) fn message_bytes_max(&self) -> usize {
        usize::try_from(self.common.limits.body_max).unwrap_or(usize::MAX)
    }

    /// Returns the limit for arguments and properties, which must fit one frame together with a few names.
    pub(crate) fn table_bytes_max(&self) -> usize {
        (self.common.limits.frame_max as usize).saturating_sub(1024)
    }

    pub(crate) fn send(&mut self, channel: u16, method: impl Method) {
        self.wires.send(channel, method);
    }

    pub(crate) fn request(&mut self, channel: u16, request: &Request) {
        self.wires.broker.request(channel, request);
    }

    /// Lets operators know of an error that the client gets.
    pub(crate) fn report(&mut self, error: &Error) {
        if error.origin() != Origin::Broker {
            self.request(
                0,
                &Request::Report {
                    text: error.to_string(),
                    is_about_message: error.origin() == Origin::Message,
                },
            );
        }
    }
}
