//! `ERROR` frames. As in RabbitMQ, a frame that is well-formed but makes no sense does not end the connection.

use warren_protocol::error::AmqpError;
use warren_protocol::translation::{Request, Wires};
use warren_protocol::wire::truncate;

use crate::frame::{self, VERSIONS};

/// Texts may quote the client.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Error {
    /// The header `message`.
    message: Box<str>,
    text: Box<str>,
    ends_connection: bool,
}

impl Error {
    #[cold]
    pub(crate) fn new(message: &str, text: impl AsRef<str>) -> Self {
        Self {
            message: message.into(),
            text: truncate(text.as_ref(), TEXT_BYTES_MAX).into(),
            ends_connection: false,
        }
    }

    pub(crate) fn invalid_header(name: &str, expected: &str) -> Self {
        Self::new("Invalid header", format!("'{name}' must be {expected}.\n"))
    }

    /// Converts an error of AMQP 0-9-1. As in RabbitMQ, the name of its reply code becomes the header
    /// `message`.
    pub(crate) fn of_broker(error: &AmqpError) -> Self {
        Self::new(&error.code.name().to_lowercase(), error.reply_text()).fatal()
    }

    pub(crate) fn fatal(self) -> Self {
        Self { ends_connection: true, ..self }
    }

    pub(crate) fn ends_connection(&self) -> bool {
        self.ends_connection
    }

    /// Lets operators know of an error that the translator has found.
    pub(crate) fn report(&self, is_about_message: bool, wires: &mut Wires) {
        let text = format!("{}: {}", self.message, self.text.trim_end().replace('\n', " "));
        wires.broker.request(0, &Request::Report { text, is_about_message });
    }

    /// `cause` is a header that names the frame or the subscription that has failed.
    pub(crate) fn encode(&self, cause: Option<(&str, &str)>) -> Vec<u8> {
        let versions = VERSIONS.join(",");
        let headers = [("message", &*self.message), ("content-type", "text/plain"), ("version", &versions)];
        frame::encode("ERROR", headers.into_iter().chain(cause), self.text.as_bytes())
    }
}
