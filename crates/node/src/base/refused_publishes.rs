//! The accounts of publishes that are neither stored nor unroutable.
//!
//! A publisher without confirms learns nothing about a refusal, so the node counts each one under a reason, and logs it.
//! The task that drops a message counts it, whether or not it can tell the publisher. Therefore
//!
//! ```text
//! published = entered a queue + unroutable + refused
//! ```
//!
//! where a message for several queues counts once for each. `crates/broker/src/exit.rs` continues these accounts
//! inside a queue.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use warren_broker::ids::QueueId;
use warren_platform::sync::lock;

use super::statistics::{Failure, FailureReason, FailureRecorder};

/// Minimum time between two log lines about the same reason and queue.
const LOG_INTERVAL_MS: u64 = 60_000;
/// Further queues share one log line for each reason, so that a client cannot flood the log by using many names.
const LOGGED_QUEUES_MAX: usize = 256;

/// Why a publish was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalReason {
    QueueFull,
    QueueUnavailable,
    QueueStopped,
    QueueDeleted,
    ExchangeRefused,
    ChannelClosed,
    NotCommitted,
    Alarm,
    ReplyDropped,
    VhostFull,
    DeadLettersWaiting,
    NotRetained,
    WillDropped,
}

impl RefusalReason {
    /// In the order of the variants.
    const ALL: [Self; 13] = [
        Self::QueueFull,
        Self::QueueUnavailable,
        Self::QueueStopped,
        Self::QueueDeleted,
        Self::ExchangeRefused,
        Self::ChannelClosed,
        Self::NotCommitted,
        Self::Alarm,
        Self::ReplyDropped,
        Self::VhostFull,
        Self::DeadLettersWaiting,
        Self::NotRetained,
        Self::WillDropped,
    ];

    /// Returns the name in logs, metrics and the HTTP API.
    pub fn name(self) -> &'static str {
        match self {
            Self::QueueFull => "queue_full",
            Self::QueueUnavailable => "queue_unavailable",
            Self::QueueStopped => "queue_stopped",
            Self::QueueDeleted => "queue_deleted",
            Self::ExchangeRefused => "exchange_refused",
            Self::ChannelClosed => "channel_closed",
            Self::NotCommitted => "not_committed",
            Self::Alarm => "alarm",
            Self::ReplyDropped => "reply_dropped",
            Self::VhostFull => "vhost_full",
            Self::DeadLettersWaiting => "dead_letters_waiting",
            Self::NotRetained => "not_retained",
            Self::WillDropped => "will_dropped",
        }
    }

    /// Returns what has happened and what to do; `None` for the effects of what clients have asked for, and for direct
    /// replies, which have a line of their own.
    pub fn remedy(self) -> Option<&'static str> {
        Some(match self {
            Self::QueueFull => {
                "the queue has reached its length limit, or its limit per tenant or on producers: consume \
                 its messages, or raise the limit"
            }
            Self::QueueUnavailable => "the queue cannot be reached: start its node, or replicate the queue",
            Self::QueueStopped => "the queue has stopped: see `warren health`",
            Self::ExchangeRefused => {
                "the exchange cannot store the delayed or transactional message, or cannot cancel or commit \
                 it: publish with `mandatory` and confirms to learn why"
            }
            Self::ChannelClosed => {
                "the broker closed the publisher's channel or connection: see `warren failures` for the \
                 reason"
            }
            Self::Alarm => "the client disconnected while publishers were blocked: see `warren health`",
            Self::VhostFull => {
                "the vhost has reached its limit max-stored-bytes: consume or purge messages, delete undeliverable \
                 ones, or raise the limit"
            }
            Self::DeadLettersWaiting => {
                "undeliverable at-least-once messages count against the length limit of the queue: make \
                 room in their target queue, or delete them (warren undeliverable list)"
            }
            Self::NotRetained => {
                "a retained message does not fit, or comes from a connection that a newer one has replaced: delete \
                 retained messages that are no longer needed, or raise the vhost's limits"
            }
            Self::WillDropped => {
                "the will of an MQTT client could not be published before the client reconnected or its \
                 node stopped: the log names the client and the reason"
            }
            Self::QueueDeleted | Self::NotCommitted | Self::ReplyDropped => return None,
        })
    }
}

type LogKey = (RefusalReason, String, Option<String>);

/// The counters of a node.
#[derive(Debug, Default)]
pub struct RefusedPublishes {
    counts: [AtomicU64; RefusalReason::ALL.len()],
    /// By reason, vhost and queue: the time of the last log line, and the number of refusals since then.
    lines: Mutex<BTreeMap<LogKey, (u64, u64)>>,
}

impl RefusedPublishes {
    /// Returns the counts by the names of their reasons, also those that are 0.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        RefusalReason::ALL.iter().map(|reason| reason.name().to_owned()).zip(counts).collect()
    }

    /// Notes refusals for the log. If a line is due, returns its key and the number of refusals since the last one.
    fn due_line(&self, mut key: LogKey, count: u64, now_ms: u64) -> Option<(LogKey, u64)> {
        let mut lines = lock(&self.lines);
        if lines.len() >= LOGGED_QUEUES_MAX && !lines.contains_key(&key) {
            lines.retain(|_, (logged_ms, _)| now_ms < *logged_ms + LOG_INTERVAL_MS);
            if lines.len() >= LOGGED_QUEUES_MAX {
                key = (key.0, String::new(), None);
            }
        }
        let unlogged = match lines.get_mut(&key) {
            Some((logged_ms, unlogged)) if now_ms < *logged_ms + LOG_INTERVAL_MS => {
                *unlogged += count;
                return None;
            }
            line => line.map_or(0, |(_, unlogged)| *unlogged),
        };
        lines.insert(key.clone(), (now_ms, 0));
        Some((key, unlogged + count))
    }
}

impl FailureRecorder {
    /// Counts and logs publishes that are not stored. `queue` is the name of their target, if they were routed.
    pub fn count_refused(&self, reason: RefusalReason, vhost: &str, queue: Option<&str>, count: u64) {
        if count == 0 {
            return;
        }
        let refused = &self.statistics.refused_publishes;
        refused.counts[reason as usize].fetch_add(count, Ordering::Relaxed);
        let Some(remedy) = reason.remedy() else { return };
        let (text, hint) = remedy.split_once(": ").unwrap_or((remedy, remedy));
        let failure = Failure::new(FailureReason::PublishRefused, text).of_queue(queue);
        let failure = Failure { detail: reason.name().to_owned(), hint: hint.to_owned(), ..failure };
        // The close of a channel has an entry already, which names its client.
        if reason != RefusalReason::ChannelClosed {
            self.record_in(vhost, failure, count);
        }
        let key = (reason, vhost.to_owned(), queue.map(str::to_owned));
        if let Some(((_, vhost, queue), count)) = refused.due_line(key, count, self.clock.steady_ms()) {
            let vhost = Some(vhost).filter(|vhost| !vhost.is_empty());
            tracing::warn!(vhost, queue, reason = reason.name(), count, "publishes were refused; {remedy}");
        }
    }

    /// Like [`Self::count_refused`], for a queue that is known by its ID. The topology must not be locked.
    pub fn count_refused_by(&self, reason: RefusalReason, id: QueueId, count: u64) {
        let queue = self.current_topology.snapshot().queue_by_id(id).cloned();
        match queue {
            Some(queue) => self.count_refused(reason, &queue.vhost, Some(&queue.name), count),
            None => self.count_refused(RefusalReason::QueueDeleted, "", None, count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(queue: usize) -> LogKey {
        (RefusalReason::QueueFull, "/".to_owned(), Some(queue.to_string()))
    }

    #[test]
    fn a_queue_gets_one_line_per_interval_with_the_count_since_the_last() {
        let refused = RefusedPublishes::default();
        assert_eq!(refused.due_line(key(0), 2, 5), Some((key(0), 2)));
        assert_eq!(refused.due_line(key(0), 3, LOG_INTERVAL_MS), None);
        assert_eq!(refused.due_line(key(1), 1, LOG_INTERVAL_MS), Some((key(1), 1)));
        assert_eq!(refused.due_line(key(0), 4, LOG_INTERVAL_MS + 5), Some((key(0), 7)));
    }

    #[test]
    fn many_names_flood_neither_the_log_nor_the_memory() {
        let refused = RefusedPublishes::default();
        let lines = (0..10_000).filter_map(|queue| refused.due_line(key(queue), 1, 0)).count();
        assert_eq!(lines, LOGGED_QUEUES_MAX + 1);
        assert_eq!(refused.due_line(key(20_000), 1, LOG_INTERVAL_MS), Some((key(20_000), 1)));
    }
}
