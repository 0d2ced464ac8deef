//! Back-pressure: stops reading from a connection while receivers of its messages are over their limit.

use std::sync::Arc;

use warren_broker::ids::{QueueId, TargetQueue};

use crate::base::clock::Clock;
use crate::base::connections::replies::Requester;
use crate::base::queue_mailboxes::QueueMailboxes;
use crate::base::resources::Resources;
use crate::base::shared::Shared;

/// While a shard is full, a connection may still send it this fraction of its limit, so that light publishers
/// do not wait behind heavy ones.
const EXTRA_FRACTION: usize = 1024;

/// Longest time that a connection waits for a full queue before it may send more. Queues need no client to dead-letter
/// their messages, but a change of limits may concern millions of them, and other nodes may fail.
const QUEUE_WAIT_MAX_MS: u64 = 10_000;

/// Longest time that a connection waits for another node on behalf of subscriptions with QoS 0.
const BEST_EFFORT_WAIT_MAX_MS: u64 = 1000;

/// A receiver that is over its limit.
#[derive(Clone)]
pub(super) enum FullReceiver {
    /// The shard of a queue.
    Shard(TargetQueue),
    /// Another node with a best-effort queue. The connection waits for it until this time, in Unix milliseconds.
    BestEffort(TargetQueue, u64),
    /// A queue that cannot dead-letter its oldest messages fast enough. The connection waits for it until this time,
    /// in Unix milliseconds.
    Queue(QueueId, u64),
    /// A direct-reply requester. The connection waits for it until this time, in Unix milliseconds.
    Requester(Arc<Requester>, u64),
}

impl FullReceiver {
    fn has_capacity(&self, queues: &QueueMailboxes, resources: &Resources, now_ms: u64) -> bool {
        match self {
            Self::Shard(target) => queues.of(*target).has_capacity(),
            Self::BestEffort(target, until_ms) => queues.of(*target).has_capacity() || *until_ms <= now_ms,
            Self::Queue(id, until_ms) => !resources.full_queues.contains(*id) || *until_ms <= now_ms,
            Self::Requester(requester, until_ms) => requester.has_capacity() || *until_ms <= now_ms,
        }
    }

    pub(super) async fn capacity_available(&self, queues: &QueueMailboxes, resources: &Resources) {
        match self {
            Self::Shard(target) | Self::BestEffort(target, _) => {
                queues.of(*target).capacity_available().await;
            }
            Self::Requester(requester, _) => requester.capacity_available().await,
            Self::Queue(id, _) => resources.full_queues.capacity_available(*id).await,
        }
    }
}

/// All receivers that the connection waits for.
#[derive(Default)]
pub(super) struct FullReceivers {
    receivers: Vec<FullReceiver>,
    /// Bytes sent to full shards since the connection last waited.
    extra_bytes: usize,
    /// The mailboxes that were still full after the wait for a best-effort queue.
    stalled: Vec<u16>,
}

impl FullReceivers {
    /// Whether the connection waits for no receiver.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.receivers.is_empty()
    }

    #[cold]
    pub(super) fn add(&mut self, receiver: FullReceiver) {
        let is_known = |known: &FullReceiver| match (known, &receiver) {
            (FullReceiver::Shard(one), FullReceiver::Shard(other))
            | (FullReceiver::BestEffort(one, _), FullReceiver::BestEffort(other, _)) => {
                one.shard == other.shard
            }
            // There may be thousands, so the connection waits for one at a time.
            (FullReceiver::Queue(..), FullReceiver::Queue(..)) => true,
            (FullReceiver::Requester(one, _), FullReceiver::Requester(other, _)) => Arc::ptr_eq(one, other),
            (
                FullReceiver::Shard(_)
                | FullReceiver::BestEffort(..)
                | FullReceiver::Queue(..)
                | FullReceiver::Requester(..),
                _,
            ) => false,
        };
        if !self.receivers.iter().any(is_known) {
            self.receivers.push(receiver);
        }
    }

    /// Notes the receivers of messages for this queue that are full.
    pub(super) fn add_if_full(
        &mut self,
        clock: &Clock,
        queues: &QueueMailboxes,
        resources: &Resources,
        target: TargetQueue,
    ) {
        self.add_queue_if_full(clock, resources, target);
        if !queues.of(target).has_capacity() {
            self.add(FullReceiver::Shard(target));
        }
    }

    #[inline]
    fn add_queue_if_full(&mut self, clock: &Clock, resources: &Resources, target: TargetQueue) {
        if resources.full_queues.contains(target.id) {
            self.add(FullReceiver::Queue(target.id, clock.now_ms() + QUEUE_WAIT_MAX_MS));
        }
    }

    /// Notes that `bytes` were sent to the shard of a queue.
    #[inline]
    pub(super) fn note_sent(&mut self, shared: &Shared, target: TargetQueue, bytes: usize) {
        self.add_queue_if_full(&shared.clock, &shared.resources, target);
        if shared.queues.of(target).has_capacity() {
            return;
        }
        self.extra_bytes = self.extra_bytes.saturating_add(bytes);
        if self.extra_bytes > shared.config.limits.mailbox_bytes / EXTRA_FRACTION {
            self.add(if target.is_best_effort && !shared.queues.is_local(target) {
                FullReceiver::BestEffort(target, shared.clock.now_ms() + BEST_EFFORT_WAIT_MAX_MS)
            } else {
                FullReceiver::Shard(target)
            });
        }
    }

    /// Whether the connection has waited in vain for the node of a best-effort queue, and that is still full.
    pub(super) fn is_stalled(&mut self, queues: &QueueMailboxes, target: TargetQueue) -> bool {
        self.stalled.retain(|shard| !queues.all()[usize::from(*shard)].has_capacity());
        self.stalled.contains(&target.shard)
    }

    /// Removes receivers that have capacity again or whose wait has timed out. Reading continues when none is
    /// left.
    pub(super) fn check(&mut self, queues: &QueueMailboxes, resources: &Resources, now_ms: u64) {
        if self.is_empty() {
            return;
        }
        for receiver in
            self.receivers.extract_if(.., |receiver| receiver.has_capacity(queues, resources, now_ms))
        {
            if let FullReceiver::BestEffort(target, _) = receiver
                && !queues.of(target).has_capacity()
            {
                self.stalled.push(target.shard);
            }
        }
        if self.is_empty() {
            self.extra_bytes = 0;
        }
    }

    pub(super) fn first(&self) -> Option<&FullReceiver> {
        self.receivers.first()
    }

    /// When to check the full receivers again even if none signals capacity.
    pub(super) fn check_at_ms(&self) -> Option<u64> {
        let until_ms = |receiver: &FullReceiver| match receiver {
            FullReceiver::Requester(_, until_ms)
            | FullReceiver::Queue(_, until_ms)
            | FullReceiver::BestEffort(_, until_ms) => Some(*until_ms),
            FullReceiver::Shard(_) => None,
        };
        self.receivers.iter().filter_map(until_ms).min()
    }
}
