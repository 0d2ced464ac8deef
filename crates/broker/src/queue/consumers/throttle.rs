//! Limits for the deliveries of a whole queue: a rate, and a number of unacknowledged messages.
//!
//! The rate is a token bucket, and each delivery takes a token. A queue that has run out asks for a tick at the time of
//! its next token, and only while it has messages and a free consumer.
//!
//! A command that spends tokens logs what is left, with the time, and the next leader refills the bucket from that time. With
//! a full bucket it would allow a second burst. With an empty one, a queue with one delivery per day would deliver nothing
//! while its node is restarted daily.

use crate::arguments::{DeliveryLimits, Rate};
use crate::queue::WaitReason;
use crate::queue::core::Core;
use crate::queue::recovery::CLOCK_DIFFERENCE_MS;
use crate::queue::store::{Change, Store};
use crate::token_bucket::{Bucket, BucketKey};

/// Empty in a queue without limits, which pays one branch for each question.
#[derive(Debug, Default)]
pub(in crate::queue) struct Throttle(Option<Box<Limited>>);

#[derive(Debug)]
struct Limited {
    rate: Option<(Rate, Bucket)>,
    unacked_max: Option<u64>,
    /// The unacknowledged messages of the queue, including those of the current round.
    unacked: u64,
    /// The current command has spent tokens or changed the rate.
    is_unlogged: bool,
}

/// Takes the tokens that deliveries may have spent without a trace in the store.
///
/// A replicated queue delivers only after the commit of its record. Any other does not wait for the sync, so a crash can
/// lose the last records.
pub(in crate::queue) fn take_tokens_in_doubt(core: &mut Core, now_ms: u64) {
    let DeliveryLimits { rate, tenant_rate, .. } = core.options.features().limits;
    let mut buckets = core.states.store.tables().buckets().clone();
    for (key, rate) in [(BucketKey::Queue, rate), (BucketKey::OtherTenants, tenant_rate)] {
        if let Some(rate) = rate {
            buckets.entry(key).or_insert_with(|| (rate, Bucket::full(rate, now_ms)));
        }
    }
    for (key, (rate, mut bucket)) in buckets {
        bucket.refill(rate, now_ms);
        bucket.take_all(rate);
        core.states.store.record(&Change::Tokens(key, Some((rate, bucket))));
    }
}

/// Earns no tokens for the time by which this leader's clock may be ahead of the one that logged the buckets.
///
/// A rate that earns at most one token in that time is exempt. Otherwise frequent changes of the leader would keep it from
/// ever earning one. At worst, its next token comes early by the difference of the clocks.
pub(in crate::queue) fn skip_clock_difference(core: &mut Core, now_ms: u64) {
    for (key, (rate, bucket)) in core.states.store.tables().buckets().clone() {
        if rate.count * CLOCK_DIFFERENCE_MS > rate.period_ms {
            let bucket = bucket.paused_for(CLOCK_DIFFERENCE_MS, now_ms);
            core.states.store.record(&Change::Tokens(key, Some((rate, bucket))));
        }
    }
}

/// Makes the limits follow the options, and forgets the buckets of rates that no longer apply.
pub(in crate::queue) fn configure(core: &mut Core, now_ms: u64) {
    let DeliveryLimits { rate, tenant_rate, unacked_max } = core.options.features().limits;
    let store = &mut core.states.store;
    let has_no_rate = |key: &BucketKey| if *key == BucketKey::Queue { rate } else { tenant_rate }.is_none();
    for key in store.tables().buckets().keys().copied().filter(has_no_rate).collect::<Vec<_>>() {
        store.record(&Change::Tokens(key, None));
    }
    let with_bucket = |rate| match store.tables().buckets().get(&BucketKey::Queue) {
        Some(logged) => (rate, Bucket::restore(*logged, rate, now_ms)),
        None => (rate, Bucket::full(rate, now_ms)),
    };
    let limited = Limited { rate: rate.map(with_bucket), unacked_max, unacked: 0, is_unlogged: true };
    core.consumers.throttle = Throttle((rate.is_some() || unacked_max.is_some()).then(|| Box::new(limited)));
}

impl Throttle {
    /// Adds the bucket to the log record of the current command, if that has changed it.
    pub(in crate::queue) fn log(&mut self, store: &mut Store) {
        if let Some(limited) = &mut self.0
            && std::mem::take(&mut limited.is_unlogged)
            && limited.rate.is_some()
        {
            store.record(&Change::Tokens(BucketKey::Queue, limited.rate));
        }
    }

    #[inline]
    pub(in crate::queue) fn begin_round(&mut self, unacked: u64, now_ms: u64) {
        if let Some(limited) = &mut self.0 {
            limited.unacked = unacked;
            if let Some((rate, bucket)) = &mut limited.rate {
                bucket.refill(*rate, now_ms);
            }
        }
    }

    /// Returns how many more messages may be delivered in this round.
    #[inline]
    pub(in crate::queue) fn room(&self, no_ack: bool) -> u64 {
        let Some(limited) = &self.0 else { return u64::MAX };
        let tokens = limited.rate.map_or(u64::MAX, |(rate, bucket)| bucket.tokens(rate));
        limited
            .unacked_max
            .filter(|_| !no_ack)
            .map_or(tokens, |max| max.saturating_sub(limited.unacked).min(tokens))
    }

    #[inline]
    pub(in crate::queue) fn count(&mut self, deliveries: u64, no_ack: bool) {
        if let Some(limited) = &mut self.0 {
            limited.unacked += if no_ack { 0 } else { deliveries };
            limited.is_unlogged |= deliveries > 0;
            if let Some((rate, bucket)) = &mut limited.rate {
                bucket.take(*rate, deliveries);
            }
        }
    }

    /// Returns the time of the next token, if the last round has left none.
    pub(in crate::queue) fn next_token_ms(&self) -> Option<u64> {
        let (rate, bucket) = self.0.as_ref()?.rate?;
        bucket.next_token_ms(rate)
    }

    pub(in crate::queue) fn rate_reason(&self, ready: u64) -> Option<WaitReason> {
        let (Rate { count, period_ms, .. }, _) = self.0.as_ref()?.rate?;
        let drained_in_ms = ready.saturating_mul(period_ms) / count;
        (self.room(true) == 0).then_some(WaitReason::Rate { limit: count, period_ms, drained_in_ms })
    }

    pub(in crate::queue) fn unacked_reason(&self) -> Option<WaitReason> {
        let limited = self.0.as_ref()?;
        limited
            .unacked_max
            .filter(|max| limited.unacked >= *max)
            .map(|limit| WaitReason::MaxUnacked { limit })
    }
}
