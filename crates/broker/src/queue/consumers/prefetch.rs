//! Prefetch limit that all consumers of a channel share across shards.

use std::sync::atomic::{AtomicI64, Ordering};

/// The prefetch of a channel (`basic.qos` with `global`; RabbitMQ: Consumer Prefetch).
#[derive(Debug, Default)]
pub struct SharedPrefetch {
    limit: AtomicI64,
    used: AtomicI64,
}

impl SharedPrefetch {
    /// Sets the limit; 0 means unlimited.
    pub fn set_limit(&self, limit: u16) {
        self.limit.store(i64::from(limit), Ordering::SeqCst);
    }

    /// Whether one more message may be delivered.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        let limit = self.limit.load(Ordering::SeqCst);
        limit == 0 || self.used.load(Ordering::SeqCst) < limit
    }

    /// Counts a delivery if the limit allows it. The count never exceeds the limit, not even briefly.
    /// Otherwise another shard could see a full prefetch and wait for a notification that never comes.
    #[must_use]
    pub fn try_take(&self) -> bool {
        let limit = self.limit.load(Ordering::SeqCst);
        let more = |used: i64| (limit == 0 || used < limit).then_some(used + 1);
        self.used.try_update(Ordering::SeqCst, Ordering::SeqCst, more).is_ok()
    }

    /// Counts messages regardless of the limit, for example those of `basic.get`.
    pub fn take_many(&self, count: u64) {
        self.used.fetch_add(i64::try_from(count).unwrap_or(i64::MAX), Ordering::SeqCst);
    }

    /// Frees the places of settled messages.
    pub fn release(&self, count: u64) {
        self.used.fetch_sub(i64::try_from(count).unwrap_or(i64::MAX), Ordering::SeqCst);
    }

    /// Returns the limit; 0 means unlimited.
    #[must_use]
    pub fn limit(&self) -> u16 {
        u16::try_from(self.limit.load(Ordering::SeqCst)).unwrap_or(u16::MAX)
    }

    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.limit.load(Ordering::SeqCst) != 0
    }
}
