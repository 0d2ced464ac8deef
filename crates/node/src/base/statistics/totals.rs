//! Sums of the statistics of queues.

use serde::{Deserialize, Serialize};
use warren_core::broker::counts::MessageCounts;
use warren_core::broker::exit::MessageFlow;

use super::QueueStats;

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
    /// Sum of the capacities of the queues' consumers, each from 0 to 1. Not sent to other nodes.
    #[serde(skip)]
    pub consumer_capacity: f64,
    pub counts: MessageCounts,
    pub flow: MessageFlow,
}

impl QueueTotals {
    /// Returns the number of all messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.ready + self.delayed + self.unacked
    }

    pub fn add(&mut self, queue: &QueueStats) {
        self.queues += 1;
        self.ready += queue.ready;
        self.outside_backlog += queue.ready - queue.backlog();
        self.delayed += queue.delayed;
        self.unacked += queue.unacked;
        self.bytes += queue.bytes;
        self.in_memory += queue.in_memory;
        self.in_memory_bytes += queue.in_memory_bytes;
        self.persistent += queue.persistent;
        self.persistent_bytes += queue.persistent_bytes;
        self.ready_bytes += queue.ready_bytes;
        self.consumers += u64::from(queue.consumers.count);
        self.pending_commits += queue.features.as_ref().map_or(0, |features| features.pending_commits);
        self.oldest_ms = self.oldest_ms.into_iter().chain(queue.waiting_since_ms()).min();
        self.head_timestamp_s = self.head_timestamp_s.into_iter().chain(queue.head.timestamp_s).min();
        self.consumer_capacity += f64::from(queue.consumers.capacity);
        self.counts.add(&queue.counts);
        self.flow.add(&queue.flow);
    }

    pub fn merge(&mut self, other: &Self) {
        self.queues += other.queues;
        self.ready += other.ready;
        self.outside_backlog += other.outside_backlog;
        self.delayed += other.delayed;
        self.unacked += other.unacked;
        self.bytes += other.bytes;
        self.in_memory += other.in_memory;
        self.in_memory_bytes += other.in_memory_bytes;
        self.persistent += other.persistent;
        self.persistent_bytes += other.persistent_bytes;
        self.ready_bytes += other.ready_bytes;
        self.consumers += other.consumers;
        self.pending_commits += other.pending_commits;
        self.oldest_ms = self.oldest_ms.into_iter().chain(other.oldest_ms).min();
        self.head_timestamp_s = self.head_timestamp_s.into_iter().chain(other.head_timestamp_s).min();
        self.consumer_capacity += other.consumer_capacity;
        self.flow.add(&other.flow);
        self.counts.add(&other.counts);
    }
}
