//! The storage that each vhost is charged for. Everything that may refuse a message for that asks a [`Quota`].
//!
//! A quota has two parts:
//!
//! - **Stored bytes** of all queues of the vhost, including the internal ones, if it has the limit `max-stored-bytes`.
//! - **Waiting messages** in the vhost's at-least-once queue, which itself drops and refuses nothing. Each counts against
//!   the length limits of its source, if that is a queue with at-least-once dead letters. All others are *shared*, such
//!   as those of deleted queues and the missing copies of jobs. They count against the limits of operator policies.
//!   Otherwise a tenant would get a new allowance with each new queue.
//!
//! The shards of this node keep their part up to date (`queues/shard/quota.rs`). A task adds the queues on other nodes
//! and counts the waiting messages, about once per second (`crates/server/src/admin/storage.rs`). Nothing of a quota is
//! durable: it follows from the queues, so it is the same after a restart or an election.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use warren_broker::maps::Map;
use warren_broker::queue::Usage;
use warren_broker::topology::{QueueEntry, Topology};
use warren_broker::undeliverable::{ObjectName, SourceKind};

use warren_platform::sync::lock;

const NO_LIMIT: u64 = u64::MAX;
/// Confirmed messages may still be copied to several queues until the vhost stores this many times its limit. If that
/// ended at the limit, dead letters that have filled the vhost could never reach their consumers.
const COPIES_FACTOR: u64 = 2;
/// A waiting message is expected in its queue this long after a shard has sent it.
const ARRIVAL_MS: u64 = 1000;
/// The waiting messages of this time share one entry in [`WaitingUsage::recent`].
const RECENT_STEP_MS: u64 = 250;

/// The quotas of all vhosts on this node.
#[derive(Debug, Default)]
pub struct Quotas {
    by_vhost: Mutex<Map<Arc<str>, Arc<Quota>>>,
    /// Wakes the task that measures the queues.
    pub limit_changed: Notify,
}

impl Quotas {
    pub fn of(&self, vhost: &Arc<str>) -> Arc<Quota> {
        Arc::clone(lock(&self.by_vhost).entry(Arc::clone(vhost)).or_default())
    }

    /// Takes over the limits of the vhosts, and removes the quotas of deleted ones.
    pub fn set_limits(&self, topology: &Topology) {
        let mut quotas = lock(&self.by_vhost);
        for vhost in topology.vhosts() {
            quotas.entry(vhost).or_default();
        }
        quotas.retain(|vhost, quota| {
            let settings = topology.vhost_settings(vhost);
            let limit = settings.and_then(|settings| settings.limits.max_stored_bytes).unwrap_or(NO_LIMIT);
            if quota.limit_bytes.swap(limit, Ordering::Relaxed) != limit {
                self.limit_changed.notify_one();
            }
            // A queue that still has the quota must share it with all later ones.
            settings.is_some() || Arc::strong_count(quota) > 1
        });
    }
}

/// Returns the queue that is charged for a waiting message with this source, or `None` if the message is shared.
pub fn charged_queue(topology: &Topology, vhost: &str, source: &ObjectName) -> Option<Arc<str>> {
    let queue = topology.queue(vhost, &source.name).filter(|_| source.kind == SourceKind::Queue)?;
    queue.settings.is_at_least_once.then(|| Arc::clone(&queue.name))
}

#[derive(Debug)]
pub struct Quota {
    limit_bytes: AtomicU64,
    /// Stored bytes of the queues that this node leads, and of all others.
    here_bytes: AtomicU64,
    elsewhere_bytes: AtomicU64,
    /// By [`charged_queue`].
    waiting: Mutex<Map<Option<Arc<str>>, WaitingUsage>>,
}

#[derive(Debug, Default)]
struct WaitingUsage {
    usage: Usage,
    /// Messages of this node that the last count may lack, with the steady time by which they were sent.
    recent: VecDeque<(u64, Usage)>,
}

impl Default for Quota {
    fn default() -> Self {
        Self {
            limit_bytes: NO_LIMIT.into(),
            here_bytes: 0.into(),
            elsewhere_bytes: 0.into(),
            waiting: Mutex::default(),
        }
    }
}

impl Quota {
    #[inline]
    pub fn limit_bytes(&self) -> Option<u64> {
        Some(self.limit_bytes.load(Ordering::Relaxed)).filter(|limit| *limit != NO_LIMIT)
    }

    /// Returns the stored bytes in the whole cluster. They are measured only while the vhost has a limit.
    pub fn stored_bytes(&self) -> u64 {
        self.here_bytes.load(Ordering::Relaxed).saturating_add(self.elsewhere_bytes.load(Ordering::Relaxed))
    }

    /// Returns the room for messages that are new to the vhost.
    #[inline]
    pub fn room_bytes(&self) -> u64 {
        self.limit_bytes().map_or(u64::MAX, |limit| limit.saturating_sub(self.stored_bytes()))
    }

    /// Returns the room for further copies of messages that leave one queue for several.
    #[inline]
    pub(crate) fn room_for_copies_bytes(&self) -> u64 {
        let room = |limit: u64| limit.saturating_mul(COPIES_FACTOR).saturating_sub(self.stored_bytes());
        self.limit_bytes().map_or(u64::MAX, room)
    }

    /// Notes the new size of a queue that this node leads.
    pub(crate) fn queue_changed(&self, before_bytes: u64, after_bytes: u64) {
        self.here_bytes.fetch_add(after_bytes.wrapping_sub(before_bytes), Ordering::Relaxed);
    }

    pub fn set_elsewhere_bytes(&self, bytes: u64) {
        self.elsewhere_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the waiting messages that a queue is charged for, or with `None` the shared ones.
    pub fn waiting(&self, queue: Option<&Arc<str>>) -> Usage {
        lock(&self.waiting).get(&queue.cloned()).map(|charge| charge.usage).unwrap_or_default()
    }

    /// Whether waiting messages use up a length limit of the queue. `own` are those that it is charged for.
    pub(crate) fn is_used_up(&self, queue: &QueueEntry, own: Usage) -> bool {
        let (length, bytes) =
            queue.effective_policy.as_ref().map(|it| it.operator_limits()).unwrap_or_default();
        own.reaches(queue.settings.max_length, queue.settings.max_length_bytes)
            || own.plus(self.waiting(None)).reaches(length, bytes)
    }

    /// Adds waiting messages at once. A publisher could send very many before the next count.
    pub(crate) fn add_waiting(&self, queue: Option<Arc<str>>, added: Usage, now_ms: u64) {
        let mut waiting = lock(&self.waiting);
        let charge = waiting.entry(queue).or_default();
        charge.usage = charge.usage.plus(added);
        match charge.recent.back_mut() {
            Some((until_ms, usage)) if now_ms <= *until_ms => *usage = usage.plus(added),
            _ => charge.recent.push_back((now_ms + RECENT_STEP_MS, added)),
        }
    }

    pub fn clear_waiting(&self) {
        lock(&self.waiting).clear();
    }

    /// Takes over a count of the waiting messages, which has all that were in their queue at this steady time.
    ///
    /// Recent messages may be part of the count or not. The sum of both would refuse publishes at half of a limit, so a
    /// charge only rises above its present value if the count alone does.
    pub fn set_waiting(&self, counted: &Map<Option<Arc<str>>, Usage>, counted_ms: u64) {
        let mut waiting = lock(&self.waiting);
        for queue in counted.keys() {
            waiting.entry(queue.clone()).or_default();
        }
        waiting.retain(|queue, charge| {
            let counted = counted.get(queue).copied().unwrap_or_default();
            charge.recent.retain(|(sent_ms, _)| sent_ms + ARRIVAL_MS > counted_ms);
            let with_recent = charge.recent.iter().fold(counted, |sum, (_, usage)| sum.plus(*usage));
            charge.usage = with_recent.combine(charge.usage.combine(counted, u64::max), u64::min);
            charge.usage.messages > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_message_counts_at_once_and_once_until_a_later_count_lacks_it() {
        let (quota, usage) = (Quota::default(), |messages| Usage { messages, bytes: messages * 10 });
        let after_count = |messages, at_ms| {
            quota.set_waiting(&[(None, usage(messages))].into_iter().collect(), at_ms);
            quota.waiting(None)
        };
        assert_eq!(after_count(5, 0), usage(5));
        quota.add_waiting(None, usage(2), 10_000);
        assert_eq!(after_count(5, 9_000), usage(7));
        assert_eq!(after_count(7, 10_500), usage(7));
        assert_eq!(after_count(1, 10_600), usage(3));
        assert_eq!(after_count(0, 12_000), usage(0));
    }

    #[test]
    fn copies_have_room_after_new_messages_have_none() {
        let quota = Quota { limit_bytes: 100.into(), ..Quota::default() };
        quota.queue_changed(0, 90);
        quota.queue_changed(90, 70);
        assert_eq!((quota.room_bytes(), quota.room_for_copies_bytes()), (30, 130));
        quota.set_elsewhere_bytes(50);
        assert_eq!((quota.room_bytes(), quota.room_for_copies_bytes()), (0, 80));
    }
}
