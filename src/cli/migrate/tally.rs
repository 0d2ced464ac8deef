//! Counts the messages on both brokers during the last step, to find those that leave one and never reach the other.
//!
//! While the source has no clients, the sum of a queue's messages on both brokers and of its deliveries at the
//! destination cannot fall, unless a limit or an expiry removes messages.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{QueueKey, key_of};
use crate::cli::output::field;

/// The sum for each queue when the last step began.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tally(Vec<(QueueKey, u64)>);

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
            self.0.push((key_of(source), sum(source, destination)));
            self.0.sort();
        }
    }

    pub(super) fn missing(&self, source: &Value, destination: &Value) -> u64 {
        self.expected(source).map_or(0, |expected| expected.saturating_sub(sum(source, destination)))
    }

    fn expected(&self, source: &Value) -> Option<u64> {
        let key = key_of(source);
        let position = self.0.binary_search_by(|(known, _)| known.cmp(&key)).ok()?;
        self.0.get(position).map(|(_, sum)| *sum)
    }
}

fn sum(source: &Value, destination: &Value) -> u64 {
    let counts =
        [&source["messages"], &destination["messages"], field(destination, "message_stats.deliver_get")];
    counts.into_iter().filter_map(Value::as_u64).sum()
}
