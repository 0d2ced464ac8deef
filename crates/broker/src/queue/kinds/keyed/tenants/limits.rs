//! The limits of each tenant: its rate, and its unacknowledged messages.
//!
//! They belong to the tenant and not to its lane, so they also hold when a tenant shares a lane or has none for a while.
//!
//! A lane of one tenant simply waits. In a shared lane that would hold up the others, so the messages of a tenant at a limit
//! are parked. Its first parked message is examined again when the tenant has a token or settles a delivery, and each
//! further one when the message before it is gone.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use super::TENANTS_MAX;
use crate::arguments::Rate;
use crate::maps::{Map, Set};
use crate::queue::WaitReason;
use crate::queue::kinds::keyed::PARKED_MAX;
use crate::queue::kinds::keyed::parked::Parked;
use crate::queue::states::MessageStates;
use crate::queue::store::{Change, Store};
use crate::token_bucket::{Bucket, BucketKey};

/// Full buckets are forgotten at most this often.
const CLEANUP_INTERVAL_MS: u64 = 1000;

/// A hash of the name, equal on all nodes. It is cryptographic, so that no tenant can choose a name that shares the limits
/// of another.
pub(in crate::queue) type TenantId = u64;

/// The decision about the next message of a lane.
pub(in crate::queue) enum TenantTurn {
    Allowed,
    Parked,
    /// It must wait, and no more messages can be parked.
    Blocks,
}

#[derive(Debug, Default)]
struct WaitingTenants {
    messages: Parked,
    /// The tenants of these messages that wait for a token, by its time, and those that wait for a settlement.
    awaiting_token: BTreeSet<(u64, TenantId)>,
    awaiting_settlement: Set<TenantId>,
    /// The tenants that have settled a delivery since the last round.
    settled: Vec<TenantId>,
}

impl WaitingTenants {
    /// Makes the first message of a tenant a candidate, and forgets those before it that have expired or were removed.
    fn wake(&mut self, states: &mut MessageStates, tenant: TenantId) {
        while let Some(seq) = self.messages.first(tenant) {
            if !states.has_left(seq) {
                return states.watch.examine(seq);
            }
            self.messages.remove(seq);
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::queue) struct TenantLimits {
    rate: Option<Rate>,
    /// 0 means no limit.
    unacked_max: u32,
    /// Full buckets are left out. Tenants above [`TENANTS_MAX`] share [`BucketKey::OtherTenants`].
    buckets: Map<BucketKey, Bucket>,
    /// The buckets that the current command has changed or forgotten.
    unlogged: BTreeSet<BucketKey>,
    unacked: Map<TenantId, u32>,
    /// The tenant of each unacknowledged message in a shared lane, so that a settlement need not read the message.
    holders: Map<u64, TenantId>,
    parked: WaitingTenants,
    now_ms: u64,
    cleaned_ms: u64,
    /// Why tenants had to wait in the last round: the time of the first next token, and whether one was at its limit.
    next_token_ms: Option<u64>,
    has_reached_unacked_max: bool,
}

impl TenantLimits {
    pub(super) fn id(name: &[u8]) -> TenantId {
        u64::from_le_bytes(Sha256::digest(name).first_chunk().copied().unwrap_or_default())
    }

    /// Follows the settings, and continues the logged buckets. The caller must make all parked messages candidates.
    pub(super) fn configure(&mut self, store: &Store, rate: Option<Rate>, unacked_max: u32, now_ms: u64) {
        let former = self.rate;
        self.parked = Default::default();
        self.buckets = Default::default();
        self.rate = rate;
        self.unacked_max = unacked_max;
        self.now_ms = now_ms;
        let Some(rate) = rate else { return };
        // Full buckets are forgotten, so a higher burst would give their tenants tokens that no time has earned.
        if let Some(former) = former.filter(|former| former.burst < rate.burst) {
            let full = (former, Bucket::full(former, now_ms));
            self.buckets.insert(BucketKey::OtherTenants, Bucket::restore(full, rate, now_ms));
            self.unlogged.insert(BucketKey::OtherTenants);
        }
        for (key, logged) in store.tables().buckets().range(BucketKey::OtherTenants..) {
            self.buckets.insert(*key, Bucket::restore(*logged, rate, now_ms));
            self.unlogged.extend((logged.0 != rate).then_some(*key));
        }
    }

    /// Adds the buckets that the current command has changed to its log record.
    pub(in crate::queue) fn log(&mut self, store: &mut Store) {
        while let Some(key) = self.unlogged.pop_first() {
            store.record(&Change::Tokens(key, self.rate.zip(self.buckets.get(&key).copied())));
        }
    }

    pub(in crate::queue) fn begin_round(&mut self, states: &mut MessageStates, now_ms: u64) {
        while let Some((_, tenant)) =
            self.parked.awaiting_token.first().copied().filter(|(at_ms, _)| *at_ms <= now_ms)
        {
            self.parked.awaiting_token.pop_first();
            self.parked.wake(states, tenant);
        }
        while let Some(tenant) = self.parked.settled.pop() {
            self.parked.wake(states, tenant);
        }
        self.now_ms = now_ms;
        self.next_token_ms = None;
        self.has_reached_unacked_max = false;
        if let Some(rate) = self.rate.filter(|_| now_ms >= self.cleaned_ms + CLEANUP_INTERVAL_MS) {
            self.cleaned_ms = now_ms;
            let full = self.buckets.extract_if(|_, bucket| {
                bucket.refill(rate, now_ms);
                bucket.tokens(rate) >= rate.burst
            });
            self.unlogged.extend(full.map(|(key, _)| key));
        }
    }

    fn bucket(&self, tenant: TenantId) -> Option<(Rate, Bucket)> {
        let rate = self.rate?;
        let known = self
            .buckets
            .get(&BucketKey::Tenant(tenant))
            .or_else(|| self.buckets.get(&BucketKey::OtherTenants));
        let mut bucket = known.copied().unwrap_or_else(|| Bucket::full(rate, self.now_ms));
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

    /// Decides about a ready message.
    #[inline]
    pub(in crate::queue) fn admit(&mut self, tenant: TenantId, seq: u64) -> TenantTurn {
        let is_behind = self.parked.messages.first(tenant).is_some_and(|first| first < seq);
        if !is_behind && self.allow(tenant) {
            return TenantTurn::Allowed;
        }
        // The other half is left for message groups.
        if self.parked.messages.len() >= PARKED_MAX / 2 && self.parked.messages.key_of(seq).is_none() {
            return TenantTurn::Blocks;
        }
        self.parked.messages.insert(tenant, seq);
        if is_behind {
            // The first message decides what the tenant waits for.
        } else if self.is_at_unacked_max(tenant) {
            self.parked.awaiting_settlement.insert(tenant);
        } else if let Some(at_ms) = self.bucket(tenant).and_then(|(rate, bucket)| bucket.next_token_ms(rate))
        {
            self.parked.awaiting_token.insert((at_ms, tenant));
        }
        TenantTurn::Parked
    }

    /// Forgets a message that is delivered, gone, or waits for something else. Returns whether it was parked.
    #[inline]
    pub(in crate::queue) fn unpark(&mut self, states: &mut MessageStates, seq: u64) -> bool {
        let Some(tenant) = self.parked.messages.remove(seq) else { return false };
        self.parked.wake(states, tenant);
        true
    }

    pub(super) fn unacked(&self, tenant: TenantId) -> u32 {
        self.unacked.get(&tenant).copied().unwrap_or(0)
    }

    pub(super) fn is_at_unacked_max(&self, tenant: TenantId) -> bool {
        (1..=self.unacked(tenant)).contains(&self.unacked_max)
    }

    pub(super) fn take_token(&mut self, tenant: TenantId) {
        let Some((rate, mut bucket)) = self.bucket(tenant) else { return };
        let own = BucketKey::Tenant(tenant);
        let has_room = self.buckets.len() < TENANTS_MAX || self.buckets.contains_key(&own);
        let key = if has_room { own } else { BucketKey::OtherTenants };
        bucket.take(rate, 1);
        self.buckets.insert(key, bucket);
        self.unlogged.insert(key);
    }

    /// `shared_seq` is the number of the message if its lane does not tell its tenant.
    pub(super) fn begin_delivery(&mut self, tenant: TenantId, shared_seq: Option<u64>) {
        *self.unacked.entry(tenant).or_default() += 1;
        self.holders.extend(shared_seq.map(|seq| (seq, tenant)));
    }

    /// `owner` is the tenant of the message's lane, unless that is shared.
    pub(super) fn end_delivery(&mut self, owner: Option<TenantId>, seq: u64) {
        // A delivery from the shared lane has a known tenant only if it was counted.
        let Some(tenant) = owner.or_else(|| self.holders.remove(&seq)) else { return };
        self.parked.settled.extend(self.parked.awaiting_settlement.take(&tenant));
        match self.unacked.get_mut(&tenant) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.unacked.remove(&tenant)),
        }
    }

    pub(in crate::queue) fn next_token_ms(&self) -> Option<u64> {
        self.parked
            .awaiting_token
            .first()
            .map(|(at_ms, _)| *at_ms)
            .into_iter()
            .chain(self.next_token_ms)
            .min()
    }

    /// `backlog` is that of the largest tenant.
    pub(super) fn rate_reason(&self, backlog: impl FnOnce() -> u64) -> Option<WaitReason> {
        let Rate { count, period_ms, .. } = self.next_token_ms().and(self.rate)?;
        let drained_in_ms = backlog().saturating_mul(period_ms) / count;
        Some(WaitReason::TenantRate { limit: count, period_ms, drained_in_ms })
    }

    pub(in crate::queue) fn unacked_reason(&self) -> Option<WaitReason> {
        (self.has_reached_unacked_max || !self.parked.awaiting_settlement.is_empty())
            .then_some(WaitReason::TenantMaxUnacked { limit: self.unacked_max })
    }
}
