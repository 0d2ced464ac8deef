//! The clients and messages that are still on the broker that they must leave.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::links::{self, Direction};
use super::{Migration, key_of};
use crate::cli::access::Output;
use crate::cli::error::CliError;
use crate::cli::http::ApiClient;
use crate::cli::output::{cell_text, field, print_json, print_line, print_result, print_rows};

const QUEUE_COLUMNS: [&str; 7] = ["vhost", "queue", "state", "messages", "publish_rate", "moved", "link"];
const CLIENT_COLUMNS: [&str; 5] = ["address", "user", "vhost", "protocol", "connections"];

pub(super) struct Progress {
    direction: Direction,
    queues: Vec<Value>,
    clients: Vec<Value>,
}

impl Progress {
    /// Asks both brokers. The links determine the direction; `default` applies if there are none.
    pub(super) fn fetch(migration: &Migration, default: Direction) -> Result<Self, CliError> {
        let links = links::list(&migration.node)?;
        let direction = links.values().next().map_or(default, Direction::of);
        let (source, destination) = direction.order(migration.old.api(), &migration.node);
        let targets = destination.list_pages("queues")?.into_iter();
        let targets: BTreeMap<_, _> = targets.map(|queue| (key_of(&queue), queue)).collect();
        let queues = source.list_pages("queues")?.into_iter().filter(|queue| !links::is_stream(queue));
        let row = |queue: Value| {
            let [link, target] =
                [&links, &targets].map(|all| all.get(&key_of(&queue)).unwrap_or(&Value::Null));
            queue_row(&queue, link, target)
        };
        Ok(Self { direction, queues: queues.map(row).collect(), clients: clients(source)? })
    }

    pub(super) fn direction(&self) -> Direction {
        self.direction
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    pub(super) fn has_messages(&self) -> bool {
        self.queues.iter().any(|queue| queue["state"] != "empty")
    }

    pub(super) fn summary(&self) -> String {
        let sum =
            |rows: &[Value], column| rows.iter().filter_map(|row| field(row, column).as_u64()).sum::<u64>();
        let (connections, messages) = (sum(&self.clients, "connections"), sum(&self.queues, "messages"));
        let (source, _) = self.direction.order("the old broker", "Warren");
        let is_stuck = self.queues.iter().any(|queue| queue["state"] == "stuck");
        let hint = if is_stuck { "; some have no working link, see `warren migrate --status`" } else { "" };
        format!("left on {source}: {connections} connections, {messages} messages{hint}")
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
        print_result(&format!("\n{}", self.summary()), output);
    }
}

/// `link` and `target`, the queue at the destination, are null if they do not exist.
fn queue_row(queue: &Value, link: &Value, target: &Value) -> Value {
    let is_positive = |count: &Value| count.as_u64().is_some_and(|count| count > 0);
    let state = match queue["messages"].as_u64() {
        None => "unknown",
        Some(0) if !is_positive(&link["pending"]) => "empty",
        Some(_) if link.is_null() || link["state"] == "terminated" => "stuck",
        Some(_) if is_positive(&target["consumers"]) || is_positive(&link["pending"]) => "moving",
        Some(_) => "waiting",
    };
    json!({
        "vhost": queue["vhost"],
        "queue": queue["name"],
        "state": state,
        "messages": queue["messages"],
        "publish_rate": publish_rate(queue),
        "moved": link["forwarded"],
        "link": link["reason"].as_str().or_else(|| link["state"].as_str()).unwrap_or("none"),
    })
}

/// Returns the messages per second that enter a queue.
pub(super) fn publish_rate(queue: &Value) -> f64 {
    field(queue, "message_stats.publish_details.rate").as_f64().unwrap_or_default().round()
}

/// Returns the connections of a broker except those of links, grouped by client.
pub(super) fn clients(broker: &ApiClient) -> Result<Vec<Value>, CliError> {
    let mut counts = BTreeMap::<_, u64>::new();
    for connection in broker.list_pages("connections")?.iter().filter(|connection| !links::owns(connection)) {
        let client = ["peer_host", "user", "vhost", "protocol"].map(|name| cell_text(&connection[name]));
        *counts.entry(client).or_default() += 1;
    }
    let rows = counts.into_iter().map(|([address, user, vhost, protocol], count)| {
        json!({"address": address, "user": user, "vhost": vhost, "protocol": protocol, "connections": count})
    });
    Ok(rows.collect())
}
