//! The clients and messages that are still on the broker that they must leave.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use warren_protocol::uri::AmqpUri;

use super::federation::{OwnLinks, is_upstream};
use super::links::{self, Direction};
use super::tally::Tally;
use super::{Migration, key_of};
use crate::cli::access::Output;
use crate::cli::error::CliError;
use crate::cli::http::ApiClient;
use crate::cli::output::{cell_text, field, field_text, print_json, print_line, print_result, print_rows};

const QUEUE_COLUMNS: [&str; 9] =
    ["vhost", "queue", "state", "messages", "at_destination", "missing", "publish_rate", "moved", "link"];
const CLIENT_COLUMNS: [&str; 5] = ["address", "user", "vhost", "protocol", "connections"];

/// States of queues that need the operator, with the remedy.
const PROBLEMS: [(&str, &str); 5] = [
    (
        "missing",
        "messages have left one broker and are not on the other: look for length and delivery limits, expirations and deduplication",
    ),
    ("stuck", "the link is absent or cannot move messages: `warren migrate --status` shows why"),
    ("stranded", "publishers have moved before the consumers: move these consumers now"),
    (
        "full",
        "the destination queue would drop messages because of its length limit: consume some, or raise the \
         length limit",
    ),
    ("stays", "the messages of streams, and those in `warren undeliverable list`, are not moved"),
];

pub(super) struct Progress {
    /// The counts from which the last step would start.
    last_tally: Tally,
    direction: Direction,
    queues: Vec<Value>,
    clients: Vec<Value>,
}

impl Progress {
    /// Asks both brokers. The links determine the direction; `default` applies if there are none. Updates and saves the tally.
    pub(super) fn fetch(
        migration: &Migration,
        default: Direction,
        tally: &mut Tally,
    ) -> Result<Self, CliError> {
        let direction = links::list(&migration.node)?.values().next().map_or(default, Direction::of);
        let (source, destination) = direction.order(migration.old.api(), &migration.node);
        let targets = destination.list_pages("queues")?.into_iter();
        let targets: BTreeMap<_, _> = targets.map(|queue| (key_of(&queue), queue)).collect();
        // The source empties the queues of its own federation links by itself.
        let own_links = OwnLinks::of(source)?;
        let is_shown = |queue: &Value| !own_links.has(&queue["name"]) || is_positive(&queue["messages"]);
        let sources: Vec<_> = source.list_pages("queues")?.into_iter().filter(is_shown).collect();
        // Last, so that the links have counted all messages that have left the source.
        let links = links::list(&migration.node)?;
        let ends = |queue| [&links, &targets].map(|all| all.get(&key_of(queue)).unwrap_or(&Value::Null));
        for queue in &sources {
            let [link, target] = ends(queue);
            let may_link_consume =
                link["dest_on_demand"] == false || !link.is_null() && is_positive(&target["consumers"]);
            tally.follow_source(queue, link, is_consumed(queue, may_link_consume.into()));
        }
        migration.old.save_tally(tally);
        let (mut queues, mut last_tally) = (Vec::new(), tally.clone());
        for queue in &sources {
            let [link, target] = ends(queue);
            queues.push(queue_row(queue, link, target, tally.missing(queue, target, link)));
            last_tally.add(queue, target, link);
        }
        for exchange in
            source.list_pages("exchanges")?.iter().filter(|it| is_positive(&it["messages_delayed"]))
        {
            let (vhost, name, messages) =
                (&exchange["vhost"], &exchange["name"], &exchange["messages_delayed"]);
            queues.push(json!({"vhost": vhost, "queue": name, "state": "delayed", "messages": messages}));
        }
        // RabbitMQ has no such path.
        for group in source.list("undeliverable").unwrap_or_default() {
            let (vhost, name, messages) = (&group["vhost"], &group["source"], &group["count"]);
            queues.push(json!({"vhost": vhost, "queue": name, "state": "stays", "messages": messages}));
        }
        Ok(Self { last_tally, direction, queues, clients: clients(source)? })
    }

    pub(super) fn last_tally(&self) -> &Tally {
        &self.last_tally
    }

    /// Returns whether all queues are in one of these states.
    pub(super) fn has_only(&self, states: &[&str]) -> bool {
        self.queues.iter().all(|queue| states.iter().any(|state| queue["state"] == *state))
    }

    pub(super) fn direction(&self) -> Direction {
        self.direction
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Returns a line with the totals, and one for each kind of problem.
    pub(super) fn summary(&self) -> Vec<String> {
        let sum =
            |rows: &[Value], column| rows.iter().filter_map(|row| field(row, column).as_u64()).sum::<u64>();
        let (connections, messages) = (sum(&self.clients, "connections"), sum(&self.queues, "messages"));
        let (source, _) = self.direction.order("the old broker", "Warren");
        let (mut summary, arrived) = (format!("left on {source}: "), sum(&self.queues, "at_destination"));
        summary += &format!(
            "{connections} connections, {messages} messages; at the destination: {arrived} messages"
        );
        let mut lines = vec![summary];
        for (state, remedy) in PROBLEMS {
            let queues = self.queues.iter().filter(|queue| queue["state"] == state);
            let names: Vec<_> = queues.map(|queue| cell_text(&queue["queue"])).collect();
            if !names.is_empty() {
                lines.push(format!("{state} ({}): {remedy}", names.join(", ")));
            }
        }
        lines
    }

    pub(super) fn print(&self, output: Output) {
        if output == Output::Json {
            let reversed = self.direction == Direction::Back;
            let progress = json!({"reversed": reversed, "queues": self.queues, "clients": self.clients});
            return print_json(&progress);
        }
        print_rows(&self.queues, &QUEUE_COLUMNS, true, output);
        if self.has_clients() {
            print_line("");
            print_rows(&self.clients, &CLIENT_COLUMNS, true, output);
        }
        print_result("", output);
        self.summary().iter().for_each(|line| print_result(line, output));
    }
}

/// `link` and `target`, the queue at the destination, are null if they do not exist.
fn queue_row(queue: &Value, link: &Value, target: &Value, missing: u64) -> Value {
    let is_left = is_positive(&queue["messages"]) || is_positive(&link["pending"]);
    let is_failing = link.is_null() || link["state"] == "terminated" || link["blocked_status"] == "blocked";
    // RabbitMQ counts at-least-once dead letters that wait for a target, but no consumer can take them.
    let has_dead_letters = is_positive(&queue["messages_dlx"]);
    let state = if queue["messages"].is_null() {
        "unknown"
    } else if links::is_stream(queue) {
        if is_left { "stays" } else { "empty" }
    } else if missing > 0 {
        "missing"
    } else if is_left && is_failing || has_dead_letters {
        "stuck"
    } else if is_stranded(queue, link, target) {
        "stranded"
    } else if !is_left {
        "empty"
    } else if is_positive(&target["consumers"]) || is_positive(&link["pending"]) {
        "moving"
    } else if links::would_push_out(queue, target) {
        "full"
    } else {
        "waiting"
    };
    let dead_letters =
        has_dead_letters.then_some("dead letters on the source broker are waiting for their target queue");
    json!({
        "vhost": queue["vhost"],
        "queue": queue["name"],
        "state": state,
        "messages": queue["messages"],
        "at_destination": target["messages"],
        "missing": missing,
        "publish_rate": publish_rate(queue),
        "moved": link["forwarded"],
        "link": link["reason"].as_str().or(dead_letters).or_else(|| link["state"].as_str()).unwrap_or("none"),
    })
}

/// Returns whether messages wait at the destination while the consumers of their queue are still at the source.
fn is_stranded(queue: &Value, link: &Value, target: &Value) -> bool {
    // A link that is not on demand is always one of the consumers.
    let own_consumers = u64::from(link["state"] == "running" && link["dest_on_demand"] == false);
    is_consumed(queue, own_consumers)
        && is_positive(&target["messages"])
        && !is_positive(&target["consumers"])
}

/// Returns whether a queue has a consumer besides those of its link.
fn is_consumed(queue: &Value, own_consumers: u64) -> bool {
    let is_polled = ["get", "get_no_ack", "get_empty"]
        .iter()
        .any(|name| field(queue, &format!("message_stats.{name}_details.rate")).as_f64() > Some(0.0));
    is_polled || queue["consumers"].as_u64().is_some_and(|count| count > own_consumers)
}

fn is_positive(count: &Value) -> bool {
    count.as_u64().is_some_and(|count| count > 0)
}

/// Returns the connection names of the shovels that only pass on messages of their own broker. A shovel whose source has
/// a host brings new messages, so it counts as a client until the operator deletes it.
fn own_shovels(broker: &ApiClient) -> BTreeSet<String> {
    // RabbitMQ has this path only with its shovel plugin.
    let shovels = broker.list("parameters/shovel").unwrap_or_default();
    let local = shovels.iter().filter(|shovel| has_local_source(shovel));
    local.map(|shovel| format!("Shovel {}", cell_text(&shovel["name"]))).collect()
}

/// Returns whether the source of a shovel or an upstream, given as a parameter, is the broker that runs it.
pub(super) fn has_local_source(shovel: &Value) -> bool {
    let is_local = |uri: &Value| cell_text(uri).parse::<AmqpUri>().is_ok_and(|uri| uri.address().is_none());
    match &shovel["value"][if is_upstream(shovel) { "uri" } else { "src-uri" }] {
        Value::Array(uris) => uris.iter().all(is_local),
        uri => is_local(uri),
    }
}

/// Returns the messages per second that enter a queue.
pub(super) fn publish_rate(queue: &Value) -> f64 {
    field(queue, "message_stats.publish_details.rate").as_f64().unwrap_or_default().round()
}

/// Returns the connections of a broker except those of links and of its own shovels and federation, grouped by client.
pub(super) fn clients(broker: &ApiClient) -> Result<Vec<Value>, CliError> {
    let mut counts = BTreeMap::<_, u64>::new();
    let shovels = own_shovels(broker);
    let is_client = |connection: &&Value| {
        let name = field_text(connection, "client_properties.connection_name");
        // The links of other sites come through the network, and must move like any client. RabbitMQ's own have no name.
        let is_in_process = connection["peer_port"].as_u64().is_none_or(|port| port == 0);
        let is_own_federation = is_in_process
            && (name.starts_with("Federation link")
                || name.is_empty() && connection["protocol"] == "Direct 0-9-1");
        !links::owns(connection) && !shovels.contains(&name) && !is_own_federation
    };
    for connection in broker.list_pages("connections")?.iter().filter(is_client) {
        let client = ["peer_host", "user", "vhost", "protocol"].map(|name| cell_text(&connection[name]));
        *counts.entry(client).or_default() += 1;
    }
    let rows = counts.into_iter().map(|([address, user, vhost, protocol], count)| {
        json!({"address": address, "user": user, "vhost": vhost, "protocol": protocol, "connections": count})
    });
    Ok(rows.collect())
}
