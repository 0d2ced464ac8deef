//! Destinations, such as `/queue/orders` (RabbitMQ: STOMP Plugin, Destinations).

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use crate::error::Error;

pub(crate) const TEMP_QUEUE: &str = "/temp-queue/";
const REPLY_QUEUE: &str = "/reply-queue/";
/// The beginnings of the destinations to which a client can send.
const PREFIXES: [&str; 5] = ["/exchange", "/topic", "/queue", "/amq/queue", REPLY_QUEUE];
pub(crate) const TOPIC_EXCHANGE: &str = "amq.topic";
const ENCODED: &AsciiSet = &CONTROLS.add(b'/').add(b'%');

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A queue that is declared at its first use.
    Queue,
    ExistingQueue,
    ReplyQueue,
    /// An exchange, which may be that of `/topic`.
    Exchange,
}

/// For a queue, the exchange is the default one and the key is its name. Both have at most 255 bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Destination<'a> {
    pub(crate) kind: Kind,
    pub(crate) exchange: Cow<'a, str>,
    pub(crate) key: Cow<'a, str>,
}

impl<'a> Destination<'a> {
    pub(crate) fn parse(text: &'a str, command: &str) -> Result<Self, Error> {
        let invalid = |text: String| Error::new("Invalid destination", text);
        let after =
            |prefix| text.strip_prefix(prefix).filter(|rest: &&str| rest.is_empty() || rest.starts_with('/'));
        let one_name = |rest: &'a str, kind: &str| {
            let name = rest.strip_prefix('/').filter(|name| !name.is_empty() && !name.contains('/'));
            name.ok_or_else(|| invalid(format!("'{rest}' is not a valid {kind} destination\n")))
        };
        let (kind, exchange, key) = if let Some(rest) = after("/queue") {
            (Kind::Queue, "", one_name(rest, "queue")?)
        } else if let Some(rest) = after("/topic") {
            (Kind::Exchange, TOPIC_EXCHANGE, one_name(rest, "topic")?)
        } else if let Some(rest) = after("/amq/queue") {
            (Kind::ExistingQueue, "", one_name(rest, "amqqueue")?)
        } else if let Some(rest) = after("/exchange") {
            let names = rest.get(1..).unwrap_or_default();
            let (exchange, key) = names.split_once('/').unwrap_or((names, ""));
            if exchange.is_empty() || key.contains('/') {
                return Err(invalid(format!("'{rest}' is not a valid exchange destination\n")));
            }
            (Kind::Exchange, exchange, key)
        } else if let Some(name) =
            text.strip_prefix(REPLY_QUEUE).filter(|name| command == "SEND" && !name.is_empty())
        {
            (Kind::ReplyQueue, "", name)
        } else if text.starts_with(TEMP_QUEUE) || text.starts_with(REPLY_QUEUE) {
            return Err(invalid(format!("'{text}' is not a valid destination for '{command}'\n")));
        } else if text.is_empty() {
            return Err(invalid("Destination cannot be blank".to_owned()));
        } else if !text.contains('/') {
            (Kind::Queue, "", text)
        } else {
            let known = PREFIXES.join(", ");
            let text = format!(
                "'{text}' is not a valid destination.\nValid destination types are: /temp-queue, {known}.\n"
            );
            return Err(Error::new("Unknown destination", text));
        };
        let decode = |name: &'a str| {
            // A client gets the name of a reply queue as it is, and returns it so.
            let name = if kind == Kind::ReplyQueue {
                Some(name.into())
            } else {
                percent_decode_str(name).decode_utf8().ok()
            };
            let too_long = || invalid(format!("the names in '{text}' must be UTF-8 of at most 255 bytes\n"));
            name.filter(|name| name.len() <= 255).ok_or_else(too_long)
        };
        Ok(Self { kind, exchange: decode(exchange)?, key: decode(key)? })
    }
}

/// Returns the destination of a message that was published with this exchange and routing key.
pub(crate) fn of_message(exchange: &[u8], key: &[u8]) -> String {
    let encoded = percent_encode(key, ENCODED);
    match exchange {
        b"" => format!("/queue/{encoded}"),
        _ if exchange == TOPIC_EXCHANGE.as_bytes() => format!("/topic/{encoded}"),
        _ if key.is_empty() => format!("/exchange/{}", percent_encode(exchange, ENCODED)),
        _ => format!("/exchange/{}/{encoded}", percent_encode(exchange, ENCODED)),
    }
}

/// Returns the destination for the property `reply_to`, which is one already if a client of STOMP has set it.
pub(crate) fn of_reply_to(reply_to: &[u8]) -> Vec<u8> {
    let is_destination = PREFIXES.iter().any(|prefix| reply_to.starts_with(prefix.as_bytes()));
    [if is_destination { b"" } else { REPLY_QUEUE.as_bytes() }, reply_to].concat()
}
