//! The token bucket of a rate limit, as a queue uses and logs it.

use serde::{Deserialize, Serialize};

use super::arguments::Rate;

/// A tick may be this late without lowering the rate.
const LATENESS_MS: u64 = 10;

/// The owner of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum BucketKey {
    Queue,
    /// All tenants without a bucket of their own. A tenant that gets one begins with a copy of this.
    OtherTenants,
    /// The tenant whose name has this hash.
    Tenant(u64),
}

/// Tokens are counted in parts of `1 / period_ms`, so that each millisecond adds exactly `count` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bucket {
    parts: u64,
    at_ms: u64,
}

impl Bucket {
    /// Continues a logged bucket under the present rate. A clock that was set back since then does not stop it.
    pub(super) fn restore((old, logged): (Rate, Self), rate: Rate, now_ms: u64) -> Self {
        let mut bucket = Self { at_ms: logged.at_ms.min(now_ms), ..logged };
        bucket.convert(old, rate, now_ms);
        bucket
    }

    pub(super) fn full(rate: Rate, now_ms: u64) -> Self {
        Self { parts: rate.burst * rate.period_ms, at_ms: now_ms }
    }

    /// Returns the bucket after a time without new tokens, which ends now at the latest.
    pub(super) fn paused_for(self, pause_ms: u64, now_ms: u64) -> Self {
        Self { at_ms: (self.at_ms + pause_ms).min(now_ms), ..self }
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

    /// Takes all whole tokens. A full bucket also loses its fraction, because it may have been emptied just now.
    pub(super) fn take_all(&mut self, rate: Rate) {
        self.parts = if self.tokens(rate) < rate.burst { self.parts % rate.period_ms } else { 0 };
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
    fn convert(&mut self, old: Rate, new: Rate, now_ms: u64) {
        self.refill(old, now_ms);
        let parts = u128::from(self.parts) * u128::from(new.period_ms) / u128::from(old.period_ms);
        self.parts = u64::try_from(parts).unwrap_or(u64::MAX);
        self.refill(new, now_ms);
    }
}
