//! Delayed retry: the delay before a requeued message is delivered again (RabbitMQ: Quorum Queues, Delayed
//! Retry).

use amq_protocol::types::AMQPValue;

use super::settings::MergedArguments;
use super::value::{integer, text};

/// Multipliers are stored in thousandths.
const MILLI: u64 = 1000;

/// Maximum delay with a multiplier if `x-delayed-retry-max` is absent: ten years.
const DELAY_MAX_MS: u64 = 315_360_000_000;

/// Requeued messages that are delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryType {
    All,
    /// After `basic.reject`, or after the client has caused the end of its channel or connection.
    Failed,
    /// After `basic.nack`, `basic.recover` or a consumer timeout.
    Returned,
}

/// Reason why a delivery was requeued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequeueCause {
    /// The consumer failed to process it.
    Failed,
    /// The client returned it without a failure.
    Returned,
}

/// Delayed-retry arguments; each is optional.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetrySettings {
    /// `x-delayed-retry-type`; `None` means `disabled`.
    pub kind: Option<RetryType>,
    /// `x-delayed-retry-min`: first delay in milliseconds. Without it messages are not delayed.
    pub min_ms: Option<u64>,
    /// `x-delayed-retry-max`: maximum delay in milliseconds.
    pub max_ms: Option<u64>,
    /// `x-delayed-retry-multiplier` in thousandths, above 1000: factor between consecutive delays.
    pub multiplier_milli: Option<u64>,
    /// `x-delayed-retry-jitter`: maximum deviation from the delay in percent.
    pub jitter_percent: Option<u8>,
}

/// Computes the delay of requeued messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetrySchedule {
    kind: RetryType,
    min_ms: u64,
    max_ms: u64,
    multiplier_milli: Option<u64>,
    jitter_percent: u64,
}

impl RetryType {
    /// Returns the type for a name. `disabled` and unknown names give `None`, as in RabbitMQ.
    fn from_name(name: &str) -> Option<Self> {
        match name {
            "all" => Some(Self::All),
            "failed" => Some(Self::Failed),
            "returned" => Some(Self::Returned),
            _ => None,
        }
    }

    fn covers(self, cause: RequeueCause) -> bool {
        match self {
            Self::All => true,
            Self::Failed => cause == RequeueCause::Failed,
            Self::Returned => cause == RequeueCause::Returned,
        }
    }
}

impl RetrySettings {
    /// In RabbitMQ the policy takes precedence for the retry type.
    pub(super) fn read(merged: &MergedArguments<'_>) -> Self {
        let kind = text(merged.policy, "delayed-retry-type").or_else(|| merged.text("x-delayed-retry-type"));
        let arguments = merged.arguments.inner();
        Self {
            kind: kind.as_deref().and_then(RetryType::from_name),
            min_ms: merged.minimum_above_0("x-delayed-retry-min"),
            max_ms: merged.minimum_above_0("x-delayed-retry-max"),
            multiplier_milli: arguments.get("x-delayed-retry-multiplier").and_then(multiplier_milli),
            jitter_percent: arguments.get("x-delayed-retry-jitter").and_then(jitter_percent),
        }
    }

    /// Returns the schedule, or `None` if requeued messages are not delayed.
    #[inline]
    #[must_use]
    pub fn schedule(&self) -> Option<RetrySchedule> {
        let (kind, min_ms) = (self.kind?, self.min_ms?);
        let default_max_ms = self.multiplier_milli.map(|_| DELAY_MAX_MS);
        let max_ms = self.max_ms.or(default_max_ms).unwrap_or(min_ms);
        let jitter_percent = self.jitter_percent.unwrap_or(0).into();
        Some(RetrySchedule { kind, min_ms, max_ms, multiplier_milli: self.multiplier_milli, jitter_percent })
    }
}

impl RetrySchedule {
    /// Returns the delay of message `seq` after its `count`th requeue, or `None` if it is not delayed.
    #[must_use]
    pub fn delay_ms(&self, cause: RequeueCause, seq: u64, count: u32) -> Option<u64> {
        let count = count.max(1);
        let delay_ms = match self.multiplier_milli {
            None => self.min_ms.saturating_mul(count.into()),
            Some(factor) => self.exponential_ms(factor, count),
        };
        self.kind.covers(cause).then(|| self.with_jitter(delay_ms.min(self.max_ms), seq, count))
    }

    /// Returns `min * factor^(count - 1)`, capped at the maximum.
    fn exponential_ms(&self, factor_milli: u64, count: u32) -> u64 {
        let mut delay_milli = self.min_ms.saturating_mul(MILLI);
        let max_milli = self.max_ms.saturating_mul(MILLI);
        for _ in 1..count {
            if delay_milli >= max_milli {
                break;
            }
            let next = u128::from(delay_milli) * u128::from(factor_milli) / u128::from(MILLI);
            delay_milli = u64::try_from(next).unwrap_or(u64::MAX);
        }
        delay_milli / MILLI
    }

    /// Varies the delay by up to the jitter. The result is deterministic for a message and its count.
    fn with_jitter(&self, delay_ms: u64, seq: u64, count: u32) -> u64 {
        if self.jitter_percent == 0 {
            return delay_ms;
        }
        let span_ms =
            u64::try_from(u128::from(delay_ms) * u128::from(self.jitter_percent) / 100).unwrap_or(u64::MAX);
        let variation_ms = mix(seq ^ u64::from(count) << 48) % (2 * span_ms + 1);
        delay_ms - span_ms + variation_ms
    }
}

/// Hashes a number (SplitMix64).
fn mix(number: u64) -> u64 {
    let mut hash = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

/// Reads a multiplier above 1 and up to a million, in thousandths.
pub(super) fn multiplier_milli(value: &AMQPValue) -> Option<u64> {
    let factor = match value {
        AMQPValue::Double(number) => *number,
        AMQPValue::Float(number) => f64::from(*number),
        other => f64::from(i32::try_from(integer(other)?).ok()?),
    };
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range was checked")]
    (1.001..=1e6).contains(&factor).then(|| (factor * 1000.0).round() as u64)
}

/// Reads an integer from 0 to 100.
pub(super) fn jitter_percent(value: &AMQPValue) -> Option<u8> {
    integer(value).and_then(|percent| u8::try_from(percent).ok()).filter(|percent| *percent <= 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn settings() -> RetrySettings {
        RetrySettings { kind: Some(RetryType::All), min_ms: Some(100), ..RetrySettings::default() }
    }

    fn delays(settings: &RetrySettings) -> Vec<u64> {
        let retry = settings.schedule().unwrap();
        (0..6).map(|count| retry.delay_ms(RequeueCause::Failed, 7, count).unwrap()).collect()
    }

    #[test]
    fn delays_grow_linearly_up_to_the_maximum() {
        assert_eq!(delays(&settings()), [100; 6], "delays are constant without a maximum");
        assert_eq!(
            delays(&RetrySettings { max_ms: Some(350), ..settings() }),
            [100, 100, 200, 300, 350, 350]
        );
        assert_eq!(delays(&RetrySettings { max_ms: Some(50), ..settings() }), [50; 6]);
    }

    #[test]
    fn delays_with_a_multiplier_grow_exponentially() {
        let factor_2 = RetrySettings { multiplier_milli: Some(2000), ..settings() };
        assert_eq!(delays(&factor_2), [100, 100, 200, 400, 800, 1600]);
        assert_eq!(delays(&RetrySettings { max_ms: Some(500), ..factor_2 }), [100, 100, 200, 400, 500, 500]);
        let factor_1_5 = RetrySettings { multiplier_milli: Some(1500), ..settings() };
        assert_eq!(delays(&factor_1_5), [100, 100, 150, 225, 337, 506]);
        let retry = factor_2.schedule().unwrap();
        assert_eq!(retry.delay_ms(RequeueCause::Failed, 1, u32::MAX), Some(DELAY_MAX_MS));
    }

    #[test]
    fn each_retry_type_delays_its_requeue_causes() {
        for (kind, failed, returned) in [
            (RetryType::All, true, true),
            (RetryType::Failed, true, false),
            (RetryType::Returned, false, true),
        ] {
            let retry = RetrySettings { kind: Some(kind), ..settings() }.schedule().unwrap();
            let is_delayed = |cause| retry.delay_ms(cause, 1, 1).is_some();
            assert_eq!(
                (is_delayed(RequeueCause::Failed), is_delayed(RequeueCause::Returned)),
                (failed, returned)
            );
        }
        assert_eq!(RetrySettings { kind: None, ..settings() }.schedule(), None);
        assert_eq!(RetrySettings { min_ms: None, ..settings() }.schedule(), None);
    }

    #[test]
    fn jitter_spreads_delays_evenly() {
        let jitter = RetrySettings { jitter_percent: Some(20), min_ms: Some(1000), ..settings() };
        let retry = jitter.schedule().unwrap();
        let delays: Vec<_> =
            (0..1000).map(|seq| retry.delay_ms(RequeueCause::Failed, seq, 1).unwrap()).collect();
        assert!(delays.iter().all(|delay_ms| (800..=1200).contains(delay_ms)));
        let lowest = delays.iter().filter(|delay_ms| **delay_ms < 900).count();
        assert!(
            (200..300).contains(&lowest),
            "a quarter of the delays must be in the lowest quarter: {lowest}"
        );
        assert_eq!(retry.delay_ms(RequeueCause::Failed, 5, 1), retry.delay_ms(RequeueCause::Failed, 5, 1));
        assert_ne!(retry.delay_ms(RequeueCause::Failed, 5, 1), retry.delay_ms(RequeueCause::Failed, 5, 2));
    }

    #[test]
    fn multipliers_and_percentages_are_validated() {
        for (value, expected) in [
            (AMQPValue::LongInt(2), Some(2000)),
            (AMQPValue::Double(1.5), Some(1500)),
            (AMQPValue::Float(2.25), Some(2250)),
            (AMQPValue::LongInt(1), None),
            (AMQPValue::Double(f64::NAN), None),
            (AMQPValue::LongLongInt(1 << 40), None),
            (AMQPValue::Boolean(true), None),
        ] {
            assert_eq!(multiplier_milli(&value), expected, "{value:?}");
        }
        for (value, expected) in [(0, Some(0)), (100, Some(100)), (101, None), (-1, None)] {
            assert_eq!(jitter_percent(&AMQPValue::LongInt(value)), expected);
        }
    }

    proptest! {
        #[test]
        fn delays_never_exceed_twice_the_maximum(
            min_ms in 1..u64::MAX,
            max_ms in 1..u64::MAX / 2,
            multiplier_milli in prop::option::of(1001..1_000_000_000u64),
            jitter in 0..=100u8,
            seq in any::<u64>(),
            count in any::<u32>(),
        ) {
            let settings = RetrySettings {
                kind: Some(RetryType::All),
                min_ms: Some(min_ms),
                max_ms: Some(max_ms),
                multiplier_milli,
                jitter_percent: Some(jitter),
            };
            let delay_ms = settings.schedule().unwrap().delay_ms(RequeueCause::Failed, seq, count).unwrap();
            prop_assert!(delay_ms <= max_ms * 2);
        }
    }
}
