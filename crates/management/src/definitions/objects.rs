//! Imports exchanges, queues and bindings.

use amq_protocol::types::AMQPValue;
use serde_json::Value;
use warren_broker::arguments::OFFSET_MAX;
use warren_broker::arguments::QueueType;
use warren_broker::topology::{Command, Destination};
use warren_server::NO_CONNECTION;

use super::fields::Fields;
use super::step::{Context, ImportStep};
use crate::json::table_from_json;

const QUEUE_TYPE: &str = "x-queue-type";
const GENERATED_PREFIX: &str = "amq.gen-";
/// Default for hand-written files without this field, as in RabbitMQ for queues (since 3.13) and exchanges
/// (since 4.3).
const DURABLE_DEFAULT: bool = true;

pub(super) fn exchange(fields: &Fields<'_>, context: Context<'_>) -> Result<ImportStep, String> {
    let (vhost, name) = (fields.vhost(context)?, fields.required("name")?.to_owned());
    let step = ImportStep::declaration(Some(&vhost), &name);
    if name.is_empty() {
        // Every virtual host has the default exchange.
        return Ok(step);
    }
    Ok(step.with(Command::DeclareExchange {
        vhost,
        name,
        kind: fields.required("type")?.to_owned(),
        passive: false,
        durable: fields.boolean_or("durable", DURABLE_DEFAULT)?,
        auto_delete: fields.boolean("auto_delete")?,
        internal: fields.boolean("internal")?,
        arguments: table_from_json(fields.get("arguments").unwrap_or(&Value::Null))?,
    }))
}

pub(super) fn queue(fields: &Fields<'_>, context: Context<'_>) -> Result<ImportStep, String> {
    let (vhost, name) = (fields.vhost(context)?, fields.required("name")?.to_owned());
    let mut arguments = fields.get("arguments").cloned().unwrap_or_default();
    if let Some(arguments) = arguments.as_object_mut() {
        // RabbitMQ exports the type `undefined` for some classic queues.
        arguments.retain(|key, value| key != QUEUE_TYPE || value != "undefined");
    }
    let mut arguments = table_from_json(&arguments)?;
    // Since 3.13, RabbitMQ writes the type into a separate field. It overrides the default type of the
    // virtual host.
    let is_default_type = |kind: &&str| *kind == "classic" && !context.typed_vhosts.contains(&vhost);
    let queue_type =
        fields.text("type")?.filter(|kind| QueueType::from_name(kind).is_some() && !is_default_type(kind));
    if let Some(kind) = queue_type.filter(|_| !arguments.contains_key(QUEUE_TYPE)) {
        arguments.insert(QUEUE_TYPE.into(), AMQPValue::LongString(kind.into()));
    }
    let restored_below = u64::try_from(fields.integer("restored_below")?.unwrap_or(0)).ok();
    let restored_below = restored_below
        .filter(|offset| *offset <= OFFSET_MAX)
        .ok_or("'restored_below' is not a valid offset")?;
    Ok(ImportStep::declaration(Some(&vhost), &name).with(Command::DeclareQueue {
        // A client can have a queue with such a name, but with no other that begins with `amq.`.
        generated: name.starts_with(GENERATED_PREFIX),
        vhost,
        name,
        passive: false,
        durable: fields.boolean_or("durable", DURABLE_DEFAULT)?,
        exclusive: false,
        auto_delete: fields.boolean("auto_delete")?,
        arguments,
        owner: NO_CONNECTION,
        restored_below,
        is_relaxed: false,
    }))
}

pub(super) fn binding(fields: &Fields<'_>, context: Context<'_>) -> Result<ImportStep, String> {
    let vhost = fields.vhost(context)?;
    let (source, destination_name) =
        (fields.required("source")?.to_owned(), fields.required("destination")?.to_owned());
    let routing_key = fields.text("routing_key")?.unwrap_or_default().to_owned();
    let destination = match fields.text("destination_type")? {
        None | Some("queue" | "q") => Destination::Queue(destination_name.clone()),
        Some("exchange" | "e") => Destination::Exchange(destination_name.clone()),
        Some(other) => return Err(format!("'destination_type' is neither queue nor exchange: {other}")),
    };
    let step =
        ImportStep::declaration(Some(&vhost), &format!("{source} -> {destination_name} ({routing_key})"));
    if source.is_empty() {
        // Every queue is bound to the default exchange.
        return Ok(step);
    }
    let arguments = table_from_json(fields.get("arguments").unwrap_or(&Value::Null))?;
    Ok(step.with(Command::Bind { vhost, source, destination, routing_key, arguments, owner: NO_CONNECTION }))
}
