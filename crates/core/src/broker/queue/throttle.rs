//! Limits for the deliveries of a whole queue: a rate, and a number of unacknowledged messages.
//!
//! The rate is a token bucket, and each delivery takes a token. A queue that has run out asks for a tick at the time of
//! its next token, and only while it has messages and a free consumer. Tokens are not logged. A leader that does not know
//! the latest deliveries begins with none, so a restart or failover never allows a second burst.

use super::WaitReason;
use crate::broker::arguments::{DeliveryLimits, Rate};

/// A tick may be this late without lowering the rate.
const LATENESS_MS: u64 = 10;

/// Tokens are counted in parts of `1 / period_ms`, so that each millisecond adds exactly `count` of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bucket {
    parts: u64,
    at_ms: u64,
}

impl Bucket {
    pub(super) fn empty(now_ms: u64) -> Self {
        Self { parts: 0, at_ms: now_ms }
    }

    pub(super) fn full(rate: Rate, now_ms: u64) -> Self {
        Self { parts: rate.burst * rate.period_ms, at_ms: now_ms }
    }

    /// Adds the tokens since the last call.
    ///
    /// The bucket holds a fraction of a token more than the burst. With 100 deliveries per second and a burst of 1, each
    /// tick would otherwise lose the millisecond by which it is late, and the queue would deliver 91.
    pub(super) fn refill(&mut self, rate: Rate, now_ms: u64) {
        let parts_max = rate.burst * rate.period_ms + (rate.count * LATENESS_MS).min(rate.period_ms - 1);
        let added = now_ms.saturating_sub(self.at_ms).saturating_mul(rate.count);
        *self =
            Self { parts: self.parts.saturating_add(added).min(parts_max), at_ms: now_ms.max(self.at_ms) };
    }

    /// Lets the time since the last call pass without adding tokens.
    pub(super) fn skip_to(&mut self, now_ms: u64) {
        self.at_ms = now_ms.max(self.at_ms);
    }

    pub(super) fn tokens(self, rate: Rate) -> u64 {
        self.parts / rate.period_ms
    }

    pub(super) fn take(&mut self, rate: Rate, count: u64) {
        self.parts = self.parts.saturating_sub(count * rate.period_ms);
    }

    /// Returns the time of the next token, or `None` if there is one.
    pub(super) fn next_token_ms(self, rate: Rate) -> Option<u64> {
        let missing = rate.period_ms.checked_sub(self.parts).filter(|missing| *missing > 0)?;
        Some(self.at_ms + missing.div_ceil(rate.count))
    }

    /// Keeps the tokens under another rate, as far as its burst allows.
    pub(super) fn convert(&mut self, old: Rate, new: Rate, now_ms: u64) {
        self.refill(old, now_ms);
        let parts = u128::from(self.parts) * u128::from(new.period_ms) / u128::from(old.period_ms);
        self.parts = u64::try_from(parts).unwrap_or(u64::MAX);
        self.refill(new, now_ms);
    }
}

/// Empty in a queue without limits, which pays one branch for each question.
#[derive(Debug, Default)]
pub(super) struct Throttle(Option<Box<Limited>>);

#[derive(Debug)]
struct Limited {
    rate: Option<(Rate, Bucket)>,
    unacked_max: Option<u64>,
    /// The unacknowledged messages of the queue, including those of the current round.
    unacked: u64,
}

impl Throttle {
    /// Follows the settings. `may_have_delivered` is set for a leader that does not know its queue's latest deliveries.
    pub(super) fn configure(&mut self, limits: DeliveryLimits, may_have_delivered: bool, now_ms: u64) {
        let before = self.0.take().and_then(|limited| limited.rate);
        let with_bucket = |rate| match before {
            Some((old, mut bucket)) => {
                bucket.convert(old, rate, now_ms);
                (rate, bucket)
            }
            None if may_have_delivered => (rate, Bucket::empty(now_ms)),
            None => (rate, Bucket::full(rate, now_ms)),
        };
        let DeliveryLimits { rate, unacked_max, .. } = limits;
        if rate.is_some() || unacked_max.is_some() {
            self.0 = Some(Box::new(Limited { rate: rate.map(with_bucket), unacked_max, unacked: 0 }));
        }
    }

    /// See [`Bucket::skip_to`].
    pub(super) fn skip_to(&mut self, now_ms: u64) {
        self.0
            .iter_mut()
            .flat_map(|limited| &mut limited.rate)
            .for_each(|(_, bucket)| bucket.skip_to(now_ms));
    }

    #[inline]
    pub(super) fn begin_round(&mut self, unacked: u64, now_ms: u64) {
        if let Some(limited) = &mut self.0 {
            limited.unacked = unacked;
            limited.rate.iter_mut().for_each(|(rate, bucket)| bucket.refill(*rate, now_ms));
        }
    }

    /// Returns how many more messages may be delivered in this round.
    #[inline]
    pub(super) fn room(&self, no_ack: bool) -> u64 {
        let Some(limited) = &self.0 else { return u64::MAX };
        let tokens = limited.rate.map_or(u64::MAX, |(rate, bucket)| bucket.tokens(rate));
        limited
            .unacked_max
            .filter(|_| !no_ack)
            .map_or(tokens, |max| max.saturating_sub(limited.unacked).min(tokens))
    }

    #[inline]
    pub(super) fn count(&mut self, deliveries: u64, no_ack: bool) {
        if let Some(limited) = &mut self.0 {
            limited.unacked += if no_ack { 0 } else { deliveries };
            limited.rate.iter_mut().for_each(|(rate, bucket)| bucket.take(*rate, deliveries));
        }
    }

    /// Returns the time of the next token, if the last round has left none.
    pub(super) fn next_token_ms(&self) -> Option<u64> {
        let (rate, bucket) = self.0.as_ref()?.rate?;
        bucket.next_token_ms(rate)
    }

    pub(super) fn rate_reason(&self, ready: u64) -> Option<WaitReason> {
        let (Rate { count, period_ms, .. }, _) = self.0.as_ref()?.rate?;
        let drained_in_ms = ready.saturating_mul(period_ms) / count;
        (self.room(true) == 0).then_some(WaitReason::Rate { limit: count, period_ms, drained_in_ms })
    }

    pub(super) fn unacked_reason(&self) -> Option<WaitReason> {
        let limited = self.0.as_ref()?;
        limited
            .unacked_max
            .filter(|max| limited.unacked >= *max)
            .map(|limit| WaitReason::MaxUnacked { limit })
    }
}
