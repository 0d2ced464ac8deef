//! Headers of other brokers that would change which messages a client gets, or when. They are refused, because a subscriber
//! whose `selector` is ignored receives and removes the messages of all others.

use crate::declarations::is_durable;
use crate::destination::Kind;
use crate::error::Error;
use crate::frame::Frame;

/// Fails for the first such header of a `SEND` or `SUBSCRIBE`, unless its value asks for nothing.
pub(crate) fn check(frame: &Frame<'_>, kind: Kind) -> Result<(), Error> {
    for (name, value) in frame.headers() {
        let remedy = match (frame.command, name) {
            ("SUBSCRIBE", "selector") => "subscribe to /topic/KEY, or to a stream with 'x-stream-filter'",
            ("SUBSCRIBE", "browser") => "read a stream, or look at the messages in the web UI",
            ("SUBSCRIBE", "no-local" | "activemq.noLocal") => {
                "mark your own messages with a header, and skip them"
            }
            ("SUBSCRIBE", "activemq.exclusive") => "declare the queue with 'x-single-active-consumer:true'",
            ("SUBSCRIBE", "activemq.retroactive") => "read a stream with 'x-stream-offset'",
            // Portable clients send the headers of several brokers together.
            (
                "SUBSCRIBE",
                "activemq.subscriptionName" | "durable-subscription-name" | "durable-subscriber-name",
            ) if !is_durable(frame)? && kind == Kind::Exchange => "subscribe with 'durable:true' and an 'id'",
            (
                "SEND",
                "AMQ_SCHEDULED_DELAY" | "AMQ_SCHEDULED_TIME" | "AMQ_SCHEDULED_CRON" | "AMQ_SCHEDULED_REPEAT",
            ) => "send the message with 'x-delay' to an exchange of the type x-delayed-message",
            _ => continue,
        };
        // A selector that is false asks for no message at all.
        let is_off = name != "selector" && matches!(value.trim(), "0" | "false" | "False");
        if !is_off && !value.trim().is_empty() {
            let destination = frame.header("destination").unwrap_or_default();
            let text = format!("'{name}' is not supported for '{destination}': {remedy}.\n");
            return Err(Error::new("Unsupported header", text));
        }
    }
    Ok(())
}
