//! The limits of each tenant: its rate, and its unacknowledged messages.
//!
//! They belong to the tenant and not to its lane, so they also hold when a tenant shares a lane or has none for a while.

use std::hash::BuildHasher;

use super::TENANTS_MAX;
use crate::broker::arguments::Rate;
use crate::broker::maps::{HashState, Map};
use crate::broker::queue::WaitReason;
use crate::broker::queue::throttle::Bucket;

/// Full buckets are forgotten at most this often.
const CLEANUP_INTERVAL_MS: u64 = 1000;
/// Tenants above [`TENANTS_MAX`] share the bucket with this ID.
const OVERFLOW: TenantId = 0;

/// A hash of the name. Tenants with the same one would only share their limits.
pub(in crate::broker::queue) type TenantId = u64;

#[derive(Debug, Default)]
pub(in crate::broker::queue) struct TenantLimits {
    hasher: HashState,
    rate: Option<Rate>,
    /// 0 means no limit.
    unacked_max: u32,
    /// A tenant without an entry has a full bucket.
    buckets: Map<TenantId, Bucket>,
    unacked: Map<TenantId, u32>,
    /// The tenant of each unacknowledged message in a shared lane, so that a settlement need not read the message.
    holders: Map<u64, TenantId>,
    now_ms: u64,
    cleaned_ms: u64,
    /// Why tenants had to wait in the last round: the time of the first next token, and whether one was at its limit.
    next_token_ms: Option<u64>,
    has_reached_unacked_max: bool,
}

impl TenantLimits {
    pub(super) fn id(&self, name: &[u8]) -> TenantId {
        self.hasher.hash_one(name)
    }

    pub(super) fn configure(&mut self, rate: Option<Rate>, unacked_max: u32, now_ms: u64) {
        match self.rate.zip(rate) {
            Some((old, new)) => self.buckets.values_mut().for_each(|bucket| bucket.convert(old, new, now_ms)),
            None => self.buckets = Map::default(),
        }
        (self.rate, self.unacked_max, self.now_ms) = (rate, unacked_max, now_ms);
    }

    /// Takes the tokens of a tenant that the previous leader may have served.
    pub(super) fn empty_bucket(&mut self, tenant: TenantId) {
        self.buckets.extend(self.rate.map(|_| (tenant, Bucket::empty(self.now_ms))));
    }

    pub(in crate::broker::queue) fn begin_round(&mut self, now_ms: u64) {
        (self.now_ms, self.next_token_ms, self.has_reached_unacked_max) = (now_ms, None, false);
        if let Some(rate) = self.rate.filter(|_| now_ms >= self.cleaned_ms + CLEANUP_INTERVAL_MS) {
            self.cleaned_ms = now_ms;
            self.buckets.retain(|_, bucket| {
                bucket.refill(rate, now_ms);
                bucket.tokens(rate) < rate.burst
            });
        }
    }

    fn bucket(&mut self, tenant: TenantId) -> Option<(Rate, &mut Bucket)> {
        let rate = self.rate?;
        let has_room = self.buckets.len() < TENANTS_MAX || self.buckets.contains_key(&tenant);
        let bucket = self
            .buckets
            .entry(if has_room { tenant } else { OVERFLOW })
            .or_insert(Bucket::full(rate, self.now_ms));
        bucket.refill(rate, self.now_ms);
        Some((rate, bucket))
    }

    /// Returns whether a tenant may get a message now, and otherwise remembers why not.
    #[inline]
    pub(super) fn allow(&mut self, tenant: TenantId) -> bool {
        if self.unacked_max > 0 && self.is_at_unacked_max(tenant) {
            self.has_reached_unacked_max = true;
            return false;
        }
        let Some(at_ms) = self.bucket(tenant).and_then(|(rate, bucket)| bucket.next_token_ms(rate)) else {
            return true;
        };
        self.next_token_ms = Some(self.next_token_ms.map_or(at_ms, |known_ms| known_ms.min(at_ms)));
        false
    }

    pub(super) fn unacked(&self, tenant: TenantId) -> u32 {
        self.unacked.get(&tenant).copied().unwrap_or(0)
    }

    pub(super) fn is_at_unacked_max(&self, tenant: TenantId) -> bool {
        (1..=self.unacked(tenant)).contains(&self.unacked_max)
    }

    pub(super) fn take_token(&mut self, tenant: TenantId) {
        self.bucket(tenant).into_iter().for_each(|(rate, bucket)| bucket.take(rate, 1));
    }

    /// `shared_seq` is the number of the message if its lane does not tell its tenant.
    pub(super) fn begin_delivery(&mut self, tenant: TenantId, shared_seq: Option<u64>) {
        *self.unacked.entry(tenant).or_default() += 1;
        self.holders.extend(shared_seq.map(|seq| (seq, tenant)));
    }

    /// `owner` is the tenant of the message's lane, unless that is shared.
    pub(super) fn end_delivery(&mut self, owner: Option<TenantId>, seq: u64) {
        let Some(tenant) = owner.or_else(|| self.holders.remove(&seq)) else { return };
        match self.unacked.get_mut(&tenant) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.unacked.remove(&tenant)),
        }
    }

    pub(in crate::broker::queue) fn next_token_ms(&self) -> Option<u64> {
        self.next_token_ms
    }

    /// `backlog` is that of the largest tenant.
    pub(super) fn rate_reason(&self, backlog: impl FnOnce() -> u64) -> Option<WaitReason> {
        let Rate { count, period_ms, .. } = self.next_token_ms.and(self.rate)?;
        let drained_in_ms = backlog().saturating_mul(period_ms) / count;
        Some(WaitReason::TenantRate { limit: count, period_ms, drained_in_ms })
    }

    pub(in crate::broker::queue) fn unacked_reason(&self) -> Option<WaitReason> {
        self.has_reached_unacked_max.then_some(WaitReason::TenantMaxUnacked { limit: self.unacked_max })
    }
}
