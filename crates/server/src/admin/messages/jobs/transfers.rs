//! Prepares messages for another queue or exchange, and finds their targets.

use amq_protocol::types::AMQPValue;
use warren_broker::batch::Message;
use warren_broker::deduplication::with_former_place;
use warren_broker::delay;
use warren_broker::ids::TargetQueue;
use warren_broker::topology::{QueueEntry, RouteError, RouteInfo, RouteQuery, Topology};
use warren_broker::undeliverable::ObjectName;
use warren_config::Config;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::routing::route_query;
use warren_node::base::routing::too_many_steps;
use warren_node::base::shared::Shared;
use warren_node::queues::routed_transfers::RoutedTransfers;
use warren_node::queues::shard;
use warren_protocol::properties::Properties;
use warren_protocol::table;

use crate::admin::control::ControlError;
use crate::admin::messages::requests::{JobSpec, TransferDestination};

/// Checks that an exchange name and a routing key fit into short strings (AMQP 4.2.5.3), as in a stored message.
pub(super) fn check_name_lengths(exchange: &str, key: &str) -> Result<(), String> {
    if exchange.len().max(key.len()) > usize::from(u8::MAX) {
        return Err("a name or routing key is longer than 255 bytes".to_owned());
    }
    Ok(())
}

/// Checks that a job's destination exists.
pub(super) fn check_destination(topology: &Topology, spec: &JobSpec) -> Result<(), ControlError> {
    let vhost = &spec.name.vhost;
    match spec.action.destination() {
        Some(TransferDestination::Queue(name)) => {
            queue(topology, vhost, name).map(drop).map_err(ControlError::NotFound)
        }
        Some(TransferDestination::Exchange(name, key)) => match topology.exchange(vhost, name) {
            None => Err(ControlError::NotFound(format!("no exchange '{name}' in vhost '{vhost}'"))),
            Some(exchange) if exchange.internal => {
                Err(ControlError::NotFound(internal_exchange(vhost, name)))
            }
            Some(_) => {
                check_name_lengths(name, key.as_deref().unwrap_or_default()).map_err(ControlError::Invalid)
            }
        },
        _ => Ok(()),
    }
}

/// Prepares a message for its destination. `origin` is its source if it should become undeliverable.
///
/// # Errors
/// The reason why the message cannot be transferred.
pub(super) fn prepare_transfer(
    shared: &Shared,
    source: &QueueEntry,
    origin: &ObjectName,
    to: &TransferDestination,
    stored: &Message<'_>,
    now_ms: u64,
    transfers: &mut RoutedTransfers,
) -> Result<(), String> {
    let vhost = &*source.vhost;
    // A delayed message arrives as if its delay had ended.
    let header = source.exchange().and_then(|_| delay::released_header(stored.header));
    let original = &header.as_ref().map_or(*stored, |header| delay::release_message(stored, header, now_ms));
    let properties = Properties::parse(original.header).unwrap_or_default();
    let (mut exchange, mut key) = (text(original.exchange), text(original.routing_key));
    let targets = match to {
        TransferDestination::Queue(name) => queue(&shared.topology(), vhost, name)?,
        TransferDestination::Exchange(name, new_key) => {
            exchange.clone_from(name);
            new_key.iter().for_each(|new_key| key.clone_from(new_key));
            route(&shared.config, &shared.current_topology, vhost, &exchange, &key, &properties)?
        }
        TransferDestination::FirstDeathQueue => {
            let death = first_death(&properties).ok_or_else(no_death_header)?;
            (exchange, key) = (death.exchange, death.key);
            queue(&shared.topology(), vhost, &death.queue)?
        }
        TransferDestination::FirstDeathExchange => {
            let death = first_death(&properties).ok_or_else(no_death_header)?;
            let targets =
                route_to_former_queue(&shared.config, &shared.current_topology, vhost, &death, &properties)?;
            (exchange, key) = (death.exchange, death.key);
            targets
        }
        // Keys in `BCC` are used for routing, but are only in the stored header.
        TransferDestination::DelayOver(name) => {
            let mut targets = Vec::new();
            let routed = shard::route(
                &shared.config,
                &shared.current_topology,
                vhost,
                name,
                stored,
                true,
                &mut targets,
            );
            found_targets(&shared.config, vhost, name, &key, routed, targets)?
        }
    };
    // A client can forge `x-death` with names of any length.
    check_name_lengths(&exchange, &key)?;
    let time_to_live_ms = original.due_at_ms.map(|due_at_ms| due_at_ms.saturating_sub(original.enqueued_ms));
    let marked =
        source.drops_duplicates().then(|| with_former_place(original.header, &source.name)).flatten();
    let message = Message {
        header: marked.as_deref().unwrap_or(original.header),
        // The message may pass its former queues again.
        automatic_deaths: 0,
        exchange: exchange.as_bytes(),
        routing_key: key.as_bytes(),
        enqueued_ms: now_ms,
        due_at_ms: time_to_live_ms.map(|time_to_live_ms| now_ms.saturating_add(time_to_live_ms)),
        ..*original
    };
    transfers.add(shared, Some(origin), &[(&targets[..], message)], 0, false);
    Ok(())
}

fn internal_exchange(vhost: &str, name: &str) -> String {
    format!("exchange '{name}' in vhost '{vhost}' is internal: it accepts messages only from other exchanges")
}

fn no_death_header() -> String {
    "a message has no headers about its first death (x-first-death-queue, x-death)".to_owned()
}

pub(super) fn queue(topology: &Topology, vhost: &str, name: &str) -> Result<Vec<TargetQueue>, String> {
    let entry = topology.queue(vhost, name);
    entry.map(|entry| vec![entry.target()]).ok_or_else(|| format!("no queue '{name}' in vhost '{vhost}'"))
}

/// Returns the targets of a dead letter that is published again with the key that had led it to its queue. `x-death`
/// does not contain the keys of `BCC`. So if no key leads to the queue although it is still bound, the message goes to
/// that queue alone. Otherwise another queue would get it twice, and the one that has not processed it never.
fn route_to_former_queue(
    config: &Config,
    current_topology: &CurrentTopology,
    vhost: &str,
    death: &FirstDeath,
    properties: &Properties<'_>,
) -> Result<Vec<TargetQueue>, String> {
    let route_by = |key: &str| route(config, current_topology, vhost, &death.exchange, key, properties);
    let by_first_key = route_by(&death.key);
    let Some(former) = current_topology.snapshot().queue(vhost, &death.queue).map(|queue| queue.target())
    else {
        return by_first_key;
    };
    let reaches_former = |targets: &Vec<TargetQueue>| targets.iter().any(|target| target.id == former.id);
    let is_usable = death.exchange.is_empty()
        || current_topology
            .snapshot()
            .exchange(vhost, &death.exchange)
            .is_some_and(|exchange| !exchange.internal);
    if !is_usable || by_first_key.as_ref().is_ok_and(reaches_former) {
        return by_first_key;
    }
    if let Some(targets) = death.cc_keys.iter().filter_map(|key| route_by(key).ok()).find(reaches_former) {
        return Ok(targets);
    }
    let is_bound = death.exchange.is_empty() || current_topology.snapshot().has_bindings(vhost, &death.queue);
    if is_bound { Ok(vec![former]) } else { by_first_key }
}

/// Returns the queues that an exchange routes a message to. `CC` and `BCC` keys are ignored; they had their
/// effect when the message was published.
fn route(
    config: &Config,
    current_topology: &CurrentTopology,
    vhost: &str,
    exchange: &str,
    key: &str,
    properties: &Properties<'_>,
) -> Result<Vec<TargetQueue>, String> {
    let keys = [key];
    let query = route_query(config, vhost, exchange, &keys);
    // A requested delay has already passed.
    let query =
        RouteQuery { properties: Some(properties), is_delay_over: true, allow_internal: false, ..query };
    let mut targets = Vec::new();
    let routed = current_topology.snapshot().route(&query, &mut targets);
    found_targets(config, vhost, exchange, key, routed, targets)
}

/// Returns the targets of a routed message, or the reason why it must stay where it is.
fn found_targets(
    config: &Config,
    vhost: &str,
    exchange: &str,
    key: &str,
    routed: Result<RouteInfo, RouteError>,
    targets: Vec<TargetQueue>,
) -> Result<Vec<TargetQueue>, String> {
    routed.map_err(|error| match error {
        RouteError::NoExchange => format!("no exchange '{exchange}' in vhost '{vhost}'"),
        RouteError::InternalExchange => internal_exchange(vhost, exchange),
        RouteError::TooManySteps => too_many_steps(config, vhost, exchange),
    })?;
    if targets.is_empty() {
        return Err(format!("exchange '{exchange}' has no queue for routing key '{key}'"));
    }
    Ok(targets)
}

/// The exchange, routing key and queue of a message's first death.
#[derive(Clone)]
struct FirstDeath {
    queue: String,
    exchange: String,
    key: String,
    cc_keys: Vec<String>,
}

fn first_death(properties: &Properties<'_>) -> Option<FirstDeath> {
    let headers = properties.headers?;
    let header = |name: &[u8]| table::find(headers, name).and_then(|field| field.as_str().map(str::to_owned));
    let AMQPValue::FieldArray(deaths) = table::find(headers, b"x-death")?.to_value()? else { return None };
    let deaths: Vec<_> = deaths.as_slice().iter().filter_map(death).collect();
    let (queue, exchange) = (header(b"x-first-death-queue"), header(b"x-first-death-exchange"));
    let is_first = |death: &&FirstDeath| {
        queue.as_ref().is_some_and(|queue| *queue == death.queue)
            && exchange.as_ref().is_none_or(|exchange| *exchange == death.exchange)
    };
    // The latest death is first in the list.
    let first = deaths.iter().rev().find(is_first).or_else(|| deaths.last())?.clone();
    Some(FirstDeath { queue: queue.unwrap_or(first.queue), ..first })
}

fn death(value: &AMQPValue) -> Option<FirstDeath> {
    let AMQPValue::FieldTable(table) = value else { return None };
    let field = |name: &str| match table.inner().get(name)? {
        AMQPValue::LongString(value) => Some(text(value.as_bytes())),
        AMQPValue::ShortString(value) => Some(value.to_string()),
        _ => None,
    };
    let keys = table.inner().get("routing-keys").and_then(AMQPValue::as_array);
    let keys = keys.into_iter().flat_map(|keys| keys.as_slice()).filter_map(AMQPValue::as_long_string);
    let mut keys = keys.map(|key| text(key.as_bytes()));
    let (key, cc_keys) = (keys.next().unwrap_or_default(), keys.collect());
    Some(FirstDeath { queue: field("queue")?, exchange: field("exchange").unwrap_or_default(), key, cc_keys })
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
