//! Counts the messages on both brokers during the last step, to find those that leave one and never reach the other.
//!
//! While the source has no clients, the sum of a queue's messages on both brokers and of its deliveries at the
//! destination cannot fall, unless a limit or an expiry removes messages.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{QueueKey, key_of};
use crate::cli::output::field;

/// The counts of each queue when the last step began.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tally(Vec<(QueueKey, Counts)>);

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
    /// Adds a queue, unless its counts are not exact or its messages are meant to expire.
    pub(super) fn add(&mut self, source: &Value, destination: &Value, link: &Value) {
        // A message in transfer is counted on both brokers.
        let is_moving = [&source["consumers"], &destination["consumers"], &link["pending"]]
            .iter()
            .any(|count| count.as_u64().is_some_and(|count| count > 0));
        let ttls = ["arguments.x-message-ttl", "effective_policy_definition.message-ttl"];
        if !is_moving
            && ttls.iter().all(|path| field(source, path).is_null())
            && self.expected(source).is_none()
        {
            self.0.push((key_of(source), Counts::of(source, destination)));
            self.0.sort();
        }
    }

    pub(super) fn missing(&self, source: &Value, destination: &Value) -> u64 {
        let Some(before) = self.expected(source) else { return 0 };
        let now = Counts::of(source, destination);
        // The deliveries begin again at 0 when the destination restarts.
        let delivered = now.deliveries.checked_sub(before.deliveries).unwrap_or(now.deliveries);
        before.messages.saturating_sub(now.messages + delivered)
    }

    fn expected(&self, source: &Value) -> Option<Counts> {
        let key = key_of(source);
        let position = self.0.binary_search_by(|(known, _)| known.cmp(&key)).ok()?;
        self.0.get(position).map(|(_, counts)| *counts)
    }
}
