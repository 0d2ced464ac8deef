//! Sums of the statistics of queues.

use serde::{Deserialize, Serialize};
use warren_broker::counts::MessageCounts;
use warren_broker::exit::MessageFlow;

use super::QueueStats;

const MILLION: f64 = 1e6;

/// Sums over several queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueueTotals {
    pub queues: u64,
    pub ready: u64,
    /// The part of `ready` that is in streams and delay queues.
    pub outside_backlog: u64,
    /// Requeued messages in a retry delay.
    pub delayed: u64,
    pub unacked: u64,
    /// Body bytes of all messages.
    pub bytes: u64,
    pub in_memory: u64,
    /// Body bytes of messages in memory.
    pub in_memory_bytes: u64,
    pub persistent: u64,
    /// Body bytes of persistent messages.
    pub persistent_bytes: u64,
    /// Body bytes of ready messages.
    pub ready_bytes: u64,
    pub consumers: u64,
    /// Decided transactions whose messages have not reached all their queues.
    pub pending_commits: u64,
    /// The earliest [`QueueStats::waiting_since_ms`].
    pub oldest_ms: Option<u64>,
    /// The oldest `timestamp` property of the queues' first messages, in Unix seconds. Not sent to other nodes.
    #[serde(skip)]
    pub head_timestamp_s: Option<u64>,
    /// Sum of the capacities of the queues' consumers, each in millionths. Not sent to other nodes.
    #[serde(skip)]
    consumer_capacity: u64,
    pub counts: MessageCounts,
    pub flow: MessageFlow,
}

impl QueueTotals {
    /// Returns the number of all messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.ready + self.delayed + self.unacked
    }

    /// Returns the sum of the capacities of the queues' consumers, each from 0 to 1.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "capacities are approximate")]
    pub fn consumer_capacity(&self) -> f64 {
        self.consumer_capacity as f64 / MILLION
    }

    #[must_use]
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a capacity is between 0 and 1"
    )]
    pub fn of(queue: &QueueStats) -> Self {
        Self {
            queues: 1,
            ready: queue.ready,
            outside_backlog: queue.ready - queue.backlog(),
            delayed: queue.delayed,
            unacked: queue.unacked,
            bytes: queue.bytes,
            in_memory: queue.in_memory,
            in_memory_bytes: queue.in_memory_bytes,
            persistent: queue.persistent,
            persistent_bytes: queue.persistent_bytes,
            ready_bytes: queue.ready_bytes,
            consumers: queue.consumers.count.into(),
            pending_commits: queue.features.as_ref().map_or(0, |features| features.pending_commits),
            oldest_ms: queue.waiting_since_ms(),
            head_timestamp_s: queue.head.timestamp_s,
            consumer_capacity: (f64::from(queue.consumers.capacity) * MILLION).round() as u64,
            counts: queue.counts,
            flow: queue.flow,
        }
    }

    pub fn merge(&mut self, other: &Self) {
        for (sum, number) in self.sums_mut().zip({ *other }.sums_mut()) {
            *sum += *number;
        }
        self.merge_oldest(other.oldest_ms, other.head_timestamp_s);
    }

    pub(crate) fn merge_oldest(&mut self, oldest_ms: Option<u64>, head_timestamp_s: Option<u64>) {
        self.oldest_ms = self.oldest_ms.into_iter().chain(oldest_ms).min();
        self.head_timestamp_s = self.head_timestamp_s.into_iter().chain(head_timestamp_s).min();
    }

    /// Returns the fields that are sums, in a fixed order.
    pub(crate) fn sums_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let own = [
            &mut self.queues,
            &mut self.ready,
            &mut self.outside_backlog,
            &mut self.delayed,
            &mut self.unacked,
            &mut self.bytes,
            &mut self.in_memory,
            &mut self.in_memory_bytes,
            &mut self.persistent,
            &mut self.persistent_bytes,
            &mut self.ready_bytes,
            &mut self.consumers,
            &mut self.pending_commits,
            &mut self.consumer_capacity,
        ];
        own.into_iter().chain(self.counts.counters_mut()).chain(self.flow.counters_mut())
    }
}
