//! The paths below `/bindings`. A binding has the ID `src=SOURCE;dstq=QUEUE;key=KEY;args=DIGEST`, or `dste` for an exchange.

use amq_protocol::protocol::{exchange, queue};
use sha2::{Digest, Sha256};
use warren_protocol::table;
use warren_protocol::translation::{BindingQuery, Request};

use super::operations::{Body, Operation, bad, check_name, encode_arguments};
use crate::address;
use crate::codec::{Item, LIST, Value, put_compound};
use crate::context::{Context, short};
use crate::error::Error;

pub(super) fn bind(body: Value<'_>, channel: u16, context: &mut Context<'_>) -> Result<Operation, Error> {
    let body = Body::of(
        body,
        "binding field",
        &["source", "binding_key", "destination_queue", "destination_exchange"],
    )?;
    let [source, routing_key] =
        [body.text("source")?, body.text("binding_key")?].map(|text| short(text.unwrap_or_default()));
    let (arguments, nowait) = (body.arguments(context)?, false);
    match (body.text("destination_queue")?, body.text("destination_exchange")?) {
        (Some(name), _) => {
            context.send(
                channel,
                queue::Bind {
                    queue: short(&check_name(name)?),
                    exchange: source,
                    routing_key,
                    nowait,
                    arguments,
                },
            );
        }
        (_, Some(name)) => context.send(
            channel,
            exchange::Bind { destination: short(name), source, routing_key, nowait, arguments },
        ),
        (None, None) => return Err(bad("missing 'destination_queue' or 'destination_exchange'")),
    }
    Ok(Operation::ChangeBinding)
}

pub(super) fn list(query: &str, channel: u16, context: &mut Context<'_>) -> Result<Operation, Error> {
    let parsed = parse(&query.replace('+', " ").replace('/', "%2F"), '&');
    let (query, _) = parsed.ok_or_else(|| bad(&format!("missing 'dste' or 'dstq' in query: {query}")))?;
    context.request(channel, &Request::ListBindings(query.clone()));
    Ok(Operation::ListBindings(query))
}

pub(super) fn delete(id: &str, channel: u16, context: &mut Context<'_>) -> Result<Operation, Error> {
    let (query, digest) = parse(id, ';').ok_or_else(|| bad(&format!("bad binding path segment '{id}'")))?;
    if digest.is_empty() {
        return Ok(unbind(&query, &[], channel, context));
    }
    context.request(channel, &Request::ListBindings(query.clone()));
    Ok(Operation::FindBinding(query, digest))
}

pub(super) fn unbind(
    query: &BindingQuery,
    arguments: &[u8],
    channel: u16,
    context: &mut Context<'_>,
) -> Operation {
    let [source, destination, routing_key] =
        [&query.source, &query.destination, &query.key].map(|text| short(text));
    let arguments = table::to_field_table(arguments).unwrap_or_default();
    if query.is_to_queue {
        context.send(channel, queue::Unbind { queue: destination, exchange: source, routing_key, arguments });
    } else {
        context
            .send(channel, exchange::Unbind { destination, source, routing_key, nowait: false, arguments });
    }
    Operation::ChangeBinding
}

/// Returns the bindings that a query or an ID names, and the digest of their arguments.
fn parse(text: &str, separator: char) -> Option<(BindingQuery, String)> {
    let (mut query, mut digest) = (BindingQuery::default(), String::new());
    for part in text.split(separator) {
        let (name, value) = part.split_once('=')?;
        query.is_to_queue |= name == "dstq";
        *match name {
            "src" => &mut query.source,
            "dstq" | "dste" => &mut query.destination,
            "key" => &mut query.key,
            "args" => &mut digest,
            _ => return None,
        } = address::decode(value)?;
    }
    check_name(&query.source).and_then(|_| check_name(&query.destination)).ok().map(|_| (query, digest))
}

/// Empty without arguments, so that clients can build such an ID themselves.
pub(super) fn digest(arguments: &[u8]) -> String {
    let length = if arguments.is_empty() { 0 } else { 12 };
    Sha256::digest(arguments)[..length].iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn encode(query: &BindingQuery, found: &[Vec<u8>]) -> Vec<u8> {
    let [source, destination, key] =
        [&query.source, &query.destination, &query.key].map(|text| address::encode(text.as_bytes()));
    let (long_name, short_name) =
        if query.is_to_queue { ("destination_queue", "dstq") } else { ("destination_exchange", "dste") };
    let mut out = Vec::new();
    put_compound(&mut out, LIST, |out| {
        for arguments in found {
            let location = format!(
                "/bindings/src={source};{short_name}={destination};key={key};args={}",
                digest(arguments)
            );
            Item::Map(&[
                ("source", Item::String(&query.source)),
                (long_name, Item::String(&query.destination)),
                ("binding_key", Item::String(&query.key)),
                ("arguments", Item::Encoded(&encode_arguments(arguments))),
                ("location", Item::String(&location)),
            ])
            .put(out);
        }
        found.len()
    });
    out
}
