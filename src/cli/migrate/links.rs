//! Links: shovels in Warren between the queues with the same name on both brokers. They are the only state of a
//! migration.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use warren_broker::shovel::hide_passwords;

use super::federation::OwnLinks;
use super::{Migration, QueueKey, key_of};
use crate::cli::definitions::send_import;
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment};
use crate::cli::output::field_text;

/// The name of a link is this prefix and the name of its queue.
const PREFIX: &str = "migrate:";
/// All links share the connections with this name.
const CONNECTION_NAME: &str = "migrate:links";
/// Limits the messages that wait at the destination while consumers at the source could take them.
const ON_DEMAND_PREFETCH: u16 = 200;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Direction {
    ToWarren,
    Back,
}

impl Direction {
    pub(super) fn of(link: &Value) -> Self {
        if link["dest_protocol"] == "local" { Self::ToWarren } else { Self::Back }
    }

    /// Returns the source first and the destination second.
    pub(super) fn order<T>(self, old: T, warren: T) -> (T, T) {
        if self == Self::ToWarren { (old, warren) } else { (warren, old) }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Pace {
    /// Messages move while the destination has consumers with free prefetch.
    OnDemand,
    Unlimited,
}

/// Returns why a queue cannot have a link.
pub(super) fn obstacle(queue: &Value) -> Option<&'static str> {
    if is_stream(queue) {
        return Some("the messages of a stream are not moved");
    }
    // A link cannot consume from an exclusive queue, and would keep or delete an auto-delete queue.
    let is_temporary = queue["exclusive"] == true || queue["auto_delete"] == true;
    is_temporary.then_some("a temporary queue has no link: move its consumer together with the publishers")
}

pub(super) fn is_stream(queue: &Value) -> bool {
    queue["type"] == "stream"
}

/// Returns whether the messages of a queue on both brokers together exceed a length limit with `drop-head`, so that the
/// old ones would push out newer ones.
pub(super) fn would_push_out(source: &Value, target: &Value) -> bool {
    let settings = |name: &str| {
        [&target["arguments"][format!("x-{name}")], &target["effective_policy_definition"][name]]
    };
    let exceeds = |(limit, count): (&str, &str)| {
        let [left, arrived] = [source, target].map(|queue| queue[count].as_u64().unwrap_or(0));
        left > 0 && settings(limit).into_iter().filter_map(Value::as_u64).any(|limit| left + arrived > limit)
    };
    let overflow = settings("overflow").into_iter().find_map(Value::as_str);
    overflow.is_none_or(|mode| mode == "drop-head")
        && [("max-length", "messages_ready"), ("max-length-bytes", "message_bytes_ready")]
            .into_iter()
            .any(exceeds)
}

/// Returns whether a connection belongs to a link.
pub(super) fn owns(connection: &Value) -> bool {
    field_text(connection, "client_properties.connection_name").starts_with(&format!("Shovel {PREFIX}"))
}

/// Returns the status of all links.
pub(super) fn list(node: &ApiClient) -> Result<BTreeMap<QueueKey, Value>, CliError> {
    let with_key = |shovel: Value| {
        let (vhost, name) = key_of(&shovel);
        Some(((vhost, name.strip_prefix(PREFIX)?.to_owned()), shovel))
    };
    Ok(node.list("shovels")?.into_iter().filter_map(with_key).collect())
}

/// Links the queues that exist on both brokers, and deletes other links. Returns the number of links.
pub(super) fn create(migration: &Migration, direction: Direction, pace: Pace) -> Result<usize, CliError> {
    let Migration { node, old, .. } = migration;
    let (sources, targets) = direction.order(linkable_queues(old.api())?, linkable_queues(node)?);
    let queues: BTreeSet<_> = sources.keys().filter(|key| targets.contains_key(*key)).cloned().collect();
    let parameter = |key: &QueueKey| {
        let (vhost, queue) = key;
        let local = ("local", format!("amqp:///{}", encode_segment(vhost)));
        let (from, to) = direction.order(("amqp091", old.uri(vhost)), local);
        let is_on_demand = pace == Pace::OnDemand || would_push_out(&sources[key], &targets[key]);
        let value = json!({
            "src-protocol": from.0, "src-uri": from.1, "src-queue": queue, "src-predeclared": true,
            "dest-protocol": to.0, "dest-uri": to.1, "dest-queue": queue, "dest-predeclared": true,
            "connection-name": CONNECTION_NAME,
            "dest-on-demand": is_on_demand, "src-prefetch-count": is_on_demand.then_some(ON_DEMAND_PREFETCH),
        });
        json!({"component": "shovel", "vhost": vhost, "name": format!("{PREFIX}{queue}"), "value": value})
    };
    for queue in list(node)?.keys().filter(|queue| !queues.contains(*queue)) {
        delete_one(node, queue)?;
    }
    // Setting a shovel restarts it, which RabbitMQ counts as a failed delivery of the messages that it holds. A stuck link
    // would get the same messages again, so twenty repetitions of the command would destroy them. It keeps its pace.
    let (existing, statuses) = (node.list("parameters/shovel")?, list(node)?);
    let existing: BTreeMap<_, _> = existing.iter().map(|link| (key_of(link), &link["value"])).collect();
    let changed = queues.iter().map(|queue| (queue, parameter(queue))).filter(|(queue, link)| {
        let Some(status) = statuses.get(*queue).filter(|status| status["state"] == "running") else {
            return true;
        };
        if status["blocked_status"] == "blocked" && Direction::of(status) == direction {
            return false;
        }
        existing.get(&key_of(link)).copied() != Some(&hide_passwords(&link["value"].to_string()))
    });
    // Imported shovels may use all vhosts, and keep the `user_id` of messages.
    let file = json!({"parameters": changed.map(|(_, link)| link).collect::<Value>()});
    let (_, result) = send_import(node, &file, None, false)?;
    result.map(|()| queues.len())
}

fn linkable_queues(broker: &ApiClient) -> Result<BTreeMap<QueueKey, Value>, CliError> {
    let (mut queues, own_links) = (broker.list_pages("queues")?, OwnLinks::of(broker)?);
    queues.retain(|queue| !own_links.has(&queue["name"]));
    Ok(queues
        .into_iter()
        .filter(|queue| obstacle(queue).is_none())
        .map(|queue| (key_of(&queue), queue))
        .collect())
}

/// Deletes all links.
pub(super) fn delete(node: &ApiClient) -> Result<(), CliError> {
    list(node)?.keys().try_for_each(|queue| delete_one(node, queue))
}

fn delete_one(node: &ApiClient, (vhost, queue): &QueueKey) -> Result<(), CliError> {
    let path = format!("shovels/vhost/{}/{PREFIX}{}", encode_segment(vhost), encode_segment(queue));
    node.call("DELETE", &path, None).map(drop)
}
