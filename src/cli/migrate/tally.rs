//! Counts messages, to find those that leave one broker and never reach the other. Two sums cannot fall, unless a limit or an
//! expiry removes messages:
//!
//! - While only the link consumes a queue: its messages at the source, and those that were acknowledged there.
//! - While the source has no clients at all: its messages on both brokers, and its deliveries at the destination.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{QueueKey, key_of};
use crate::cli::output::field;

/// The counts from which each queue started, sorted by queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tally {
    /// When its clients last had no consumer at the source.
    at_source: Vec<(QueueKey, SourceCounts)>,
    /// When the last step began.
    on_both: Vec<(QueueKey, Counts)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SourceCounts {
    messages: u64,
    /// Acknowledged, or delivered without acknowledgements, since the source was started.
    taken: u64,
    /// Since the link was started. RabbitMQ reports `taken` up to five seconds later.
    forwarded: u64,
}

impl SourceCounts {
    fn of(source: &Value, link: &Value) -> Self {
        let taken =
            ["ack", "deliver_no_ack", "get_no_ack"].map(|name| source["message_stats"][name].as_u64());
        Self {
            messages: source["messages"].as_u64().unwrap_or(0),
            taken: taken.into_iter().flatten().sum(),
            forwarded: link["forwarded"].as_u64().unwrap_or(0),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Counts {
    /// On both brokers together.
    messages: u64,
    /// At the destination, since it was started.
    deliveries: u64,
}

impl Counts {
    fn of(source: &Value, destination: &Value) -> Self {
        Self {
            messages: [source, destination].iter().filter_map(|queue| queue["messages"].as_u64()).sum(),
            deliveries: field(destination, "message_stats.deliver_get").as_u64().unwrap_or(0),
        }
    }
}

impl Tally {
    /// Begins to count a queue at the source when it is at rest, and ends when a client consumes it, which may reject messages.
    pub(super) fn follow_source(&mut self, source: &Value, link: &Value, has_consumers: bool) {
        let (key, now) = (key_of(source), SourceCounts::of(source, link));
        let rates = [field(source, "message_stats.ack_details.rate"), field(link, "forwarded_details.rate")];
        // RabbitMQ's number of messages can include acknowledged ones for some seconds, and its first acknowledgements have no rate.
        let is_current = source["messages"].is_u64() && (now.forwarded == 0 || now.taken > now.forwarded);
        let is_at_rest = is_current && rates.iter().all(|rate| rate.as_f64() <= Some(0.0));
        match self.at_source.binary_search_by(|(known, _)| known.cmp(&key)) {
            Ok(_) if self.missing_at_source(source, link) > 0 => {}
            Ok(position) if has_consumers => drop(self.at_source.remove(position)),
            Err(position) if !has_consumers && is_at_rest && !expires(source) => {
                self.at_source.insert(position, (key, now));
            }
            // Messages that have been published since then must not hide a loss. Their number is exact while none has left.
            Ok(position) => {
                let before = &mut self.at_source[position].1;
                if (before.taken, before.forwarded) == (now.taken, now.forwarded) {
                    before.messages = before.messages.max(now.messages);
                }
            }
            Err(_) => {}
        }
    }

    /// Adds a queue for the last step, unless its counts are not exact or its messages are meant to expire.
    pub(super) fn add(&mut self, source: &Value, destination: &Value, link: &Value) {
        // A message in transfer is counted on both brokers.
        let is_moving = [&source["consumers"], &destination["consumers"], &link["pending"]]
            .iter()
            .any(|count| count.as_u64().is_some_and(|count| count > 0));
        if !is_moving
            && !expires(source)
            && let Err(position) = self.on_both.binary_search_by(|(known, _)| known.cmp(&key_of(source)))
        {
            self.on_both.insert(position, (key_of(source), Counts::of(source, destination)));
        }
    }

    pub(super) fn is_in_last_step(&self) -> bool {
        !self.on_both.is_empty()
    }

    /// Clients are back at the source. They take messages that would be reported as missing.
    pub(super) fn leave_last_step(&mut self) {
        self.on_both.clear();
    }

    pub(super) fn missing(&self, source: &Value, destination: &Value, link: &Value) -> u64 {
        let on_both = find(&self.on_both, source).map_or(0, |before| {
            let now = Counts::of(source, destination);
            before.messages.saturating_sub(now.messages + growth(before.deliveries, now.deliveries))
        });
        on_both.max(self.missing_at_source(source, link))
    }

    fn missing_at_source(&self, source: &Value, link: &Value) -> u64 {
        // RabbitMQ has no such statistics if its metrics are turned off.
        let before = find(&self.at_source, source).filter(|_| source["message_stats"].is_object());
        before.map_or(0, |before| {
            let now = SourceCounts::of(source, link);
            let taken = growth(before.taken, now.taken).max(growth(before.forwarded, now.forwarded));
            before.messages.saturating_sub(now.messages + taken)
        })
    }
}

/// Counters begin again at 0 after a restart.
fn growth(before: u64, now: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

fn expires(queue: &Value) -> bool {
    ["arguments.x-message-ttl", "effective_policy_definition.message-ttl"]
        .iter()
        .any(|path| !field(queue, path).is_null())
}

fn find<T: Copy>(counts: &[(QueueKey, T)], queue: &Value) -> Option<T> {
    let key = key_of(queue);
    counts.get(counts.binary_search_by(|(known, _)| known.cmp(&key)).ok()?).map(|(_, counts)| *counts)
}
