//! Checks a message that has not arrived in frames, but over HTTP or in a file.
//!
//! The broker stores the bytes of a message as they are, and writes them into frames for its consumers. The decoder has
//! checked those of a client. Others must be just as valid, or each consumer that gets them loses its connection.

use super::error::{AmqpError, Cause, precondition_failed};
use super::fast_path::{is_utf8, parse_body_size};
use super::frame;
use super::inbound::Publish;
use super::properties::Properties;

/// Checks that the parts of a message could be those of valid frames. Returns its properties.
///
/// # Errors
/// Describes the malformed part.
pub fn check_form<'a>(publish: &Publish<'a>) -> Result<Properties<'a>, AmqpError> {
    let is_name = |name: &[u8]| u8::try_from(name.len()).is_ok() && is_utf8(name);
    if !is_name(publish.exchange) || !is_name(publish.routing_key) {
        return Err(precondition_failed("a name or routing key is longer than 255 bytes, or is not UTF-8"));
    }
    if parse_body_size(publish.header) != Some(publish.body.len() as u64) {
        return Err(precondition_failed("the content header does not match the body"));
    }
    Properties::parse(publish.header).map_err(|error| error.to_amqp_error())
}

/// Checks a message against the limits of a connection. A content header cannot be split, so it must fit one frame.
///
/// # Errors
/// Names the size and its limit.
pub fn check_size(publish: &Publish<'_>, body_max: u64, frame_max: u32) -> Result<(), AmqpError> {
    let (header, body) = (publish.header.len(), publish.body.len());
    if body as u64 > body_max {
        let text = format!("message size {body} is larger than configured max size {body_max}");
        return Err(precondition_failed(text).with_cause(Cause::MessageTooLarge));
    }
    if header + frame::OVERHEAD > frame_max as usize {
        let text =
            format!("the properties need {header} bytes, which is more than limits.frame_max_bytes allows");
        return Err(precondition_failed(text));
    }
    Ok(())
}
