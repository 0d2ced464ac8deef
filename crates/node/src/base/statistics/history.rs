//! History of metrics in four resolutions: for the last minute, ten minutes, hour and eight hours.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use warren_broker::ids::ConnectionId;

/// Resolutions: interval between samples in milliseconds, and number of samples.
const RINGS: [(u64, usize); 4] = [(5_000, 13), (20_000, 31), (60_000, 61), (600_000, 49)];

/// Period over which current rates are computed.
const RATE_PERIOD_MS: u64 = 5_000;

/// While there are more active objects than slots, objects that have been idle for this time lose their history.
const IDLE_EXPIRY_MS: u64 = 10 * 60 * 1000;

/// Converts a count within a period to a rate per second.
#[expect(clippy::cast_possible_truncation, reason = "rates are approximate")]
pub(crate) fn rate(count: u64, passed_ms: u64) -> f32 {
    if passed_ms == 0 { 0.0 } else { (count as f64 * 1000.0 / passed_ms as f64) as f32 }
}

/// Value of a metric at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Time in Unix milliseconds.
    pub timestamp: u64,
    pub sample: u64,
}

/// Requested part of a history: the last `age_s` seconds, with a sample every `incr_s` seconds (RabbitMQ:
/// `msg_rates_age` and `msg_rates_incr`, `lengths_age` and `lengths_incr`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// Duration in seconds.
    pub age_s: u64,
    /// Interval between samples in seconds.
    pub incr_s: u64,
}

/// Requested parts of the histories of an object, by kind of metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spans {
    /// Numbers of messages in queues.
    pub lengths: Span,
    /// Counters of messages, and everything without its own span.
    pub msg_rates: Span,
    /// Bytes received from clients and sent to them.
    pub data_rates: Span,
}

impl Spans {
    /// Returns the requested part of the history of this metric.
    pub(crate) fn for_metric(&self, name: &str) -> Span {
        match name {
            _ if name.starts_with("messages_") => self.lengths,
            "recv_oct" | "send_oct" => self.data_rates,
            _ => self.msg_rates,
        }
    }
}

/// Histories of a node or an object by metric name. The names are RabbitMQ's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Series(pub Vec<(String, MetricDetails)>);

/// History of a metric, with the fields of RabbitMQ's `*_details` objects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MetricDetails {
    /// Current change per second.
    pub rate: f64,
    /// Samples, newest first.
    pub samples: Vec<Sample>,
    /// Average change per second over all samples.
    pub avg_rate: f64,
    /// Average value over the time of all samples.
    pub avg: f64,
}

/// History of `N` metrics that are sampled together.
#[derive(Debug, Default)]
pub(crate) struct History<const N: usize> {
    rings: [VecDeque<(u64, [u64; N])>; RINGS.len()],
}

impl<const N: usize> History<N> {
    /// Records a sample in every resolution that is due.
    pub(crate) fn record(&mut self, now_ms: u64, values: [u64; N]) {
        for (ring, (every_ms, samples_max)) in self.rings.iter_mut().zip(RINGS) {
            // Coarse samples follow the clock, so that those of several nodes can be added up.
            if every_ms > RINGS[0].0
                && ring.back().is_some_and(|(last_ms, _)| last_ms / every_ms == now_ms / every_ms)
            {
                continue;
            }
            if ring.len() == samples_max {
                ring.pop_front();
            } else if ring.len() == ring.capacity() {
                ring.reserve_exact(ring.len().max(4).min(samples_max - ring.len()));
            }
            ring.push_back((now_ms, values));
        }
    }

    #[cfg(test)]
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.rings.iter().map(|ring| ring.capacity() * size_of::<(u64, [u64; N])>()).sum()
    }

    /// Returns the current change per second of each metric.
    pub(crate) fn rates(&self) -> Option<[f32; N]> {
        let ring = &self.rings[0];
        let (now_ms, now) = ring.back()?;
        let (before_ms, before) = ring.iter().rev().skip(1).find(|(at_ms, _)| {
            // Usually the previous sample.
            now_ms.saturating_sub(*at_ms) + RATE_PERIOD_MS / 5 >= RATE_PERIOD_MS
        })?;
        let passed_ms = now_ms - before_ms;
        Some(std::array::from_fn(|at| rate(now[at].saturating_sub(before[at]), passed_ms)))
    }

    /// Returns the histories of all metrics; `names` are their names.
    pub(crate) fn series<'a>(
        &self,
        names: impl IntoIterator<Item = &'a &'static str>,
        spans: Spans,
        now_ms: u64,
    ) -> Series {
        let details = |(at, name): (usize, &&str)| {
            ((*name).to_owned(), self.details(at, spans.for_metric(name), now_ms))
        };
        Series(names.into_iter().enumerate().map(details).collect())
    }

    fn details(&self, at: usize, span: Span, now_ms: u64) -> MetricDetails {
        let samples = self.samples(at, span, now_ms);
        let rate = self.rates().and_then(|rates| rates.get(at).copied()).unwrap_or(0.0);
        details(f64::from(rate), samples)
    }

    /// Returns samples of one resolution, the newest first. With finer ones at its end, a regular load would seem to have
    /// just become turbulent.
    fn samples(&self, at: usize, span: Span, now_ms: u64) -> Vec<Sample> {
        let (wanted_ms, age_ms) = (span.incr_s.saturating_mul(1000), span.age_s.saturating_mul(1000));
        let fits = |index: &usize| {
            let (every_ms, samples_max) = RINGS[*index];
            let is_complete = self.rings[*index].len() < samples_max;
            age_ms < every_ms * samples_max as u64 || is_complete && wanted_ms < RINGS[index + 1].0
        };
        let index = (0..RINGS.len() - 1).find(fits).unwrap_or(RINGS.len() - 1);
        let every_ms = RINGS[index].0;
        let from_ms = now_ms.saturating_sub(age_ms.saturating_add(every_ms));
        let recent = self.rings[index].iter().rev().take_while(|(at_ms, _)| *at_ms > from_ms);
        let chosen = recent.step_by(usize::try_from(wanted_ms / every_ms).unwrap_or(usize::MAX).max(1));
        chosen.map(|(timestamp, values)| Sample { timestamp: *timestamp, sample: values[at] }).collect()
    }
}

/// Limits the number of objects of one kind with a history. All objects are sampled in rounds.
#[derive(Debug, Default)]
pub(crate) struct HistorySlots {
    /// Histories found or started in this round.
    used: usize,
    /// Histories that may still start in this round.
    free: usize,
    /// Whether an active object got no history in this round, and in the previous one.
    is_short: [bool; 2],
}

impl HistorySlots {
    /// Starts a round with at most `max` histories. Objects that were deleted since the last one have released
    /// their slots.
    pub(crate) fn start_round(&mut self, max: usize) {
        self.free = max.saturating_sub(std::mem::take(&mut self.used));
        self.is_short = [false, self.is_short[0]];
    }

    fn take(&mut self) -> bool {
        let is_free = self.free > 0;
        (self.free, self.used) = (self.free - usize::from(is_free), self.used + usize::from(is_free));
        self.is_short[0] |= !is_free;
        is_free
    }

    /// Returns whether an object that has been idle for this time keeps its history.
    fn keep(&mut self, idle_ms: u64) -> bool {
        let keeps = idle_ms < IDLE_EXPIRY_MS || !self.is_short[1];
        self.used += usize::from(keeps);
        keeps
    }
}

/// Samples of an object: its history if it has a slot, otherwise only the current rates.
#[derive(Debug)]
pub(crate) enum ObjectHistory<const N: usize> {
    Latest(Box<LatestSample<N>>),
    Full { samples: Box<History<N>>, active_ms: u64 },
}

/// Latest sample, and the rates between the last two.
#[derive(Debug)]
pub(crate) struct LatestSample<const N: usize> {
    /// `None` before the first sample.
    at_ms: Option<NonZeroU64>,
    values: [u64; N],
    rates: [f32; N],
}

impl<const N: usize> Default for ObjectHistory<N> {
    fn default() -> Self {
        Self::Latest(Box::new(LatestSample { at_ms: None, values: [0; N], rates: [0.0; N] }))
    }
}

impl<const N: usize> ObjectHistory<N> {
    /// Records a sample. Returns whether a value has changed since the previous one.
    pub(crate) fn record(&mut self, now_ms: u64, values: [u64; N], slots: &mut HistorySlots) -> bool {
        let before = match self {
            Self::Latest(latest) => latest.values,
            Self::Full { samples, .. } => samples.rings[0].back().map_or([0; N], |(_, values)| *values),
        };
        let is_active = before != values;
        self.record_if_active(now_ms, values, is_active, slots);
        is_active
    }

    /// Notes that an object without a history was unchanged until this time, although it was not sampled. Its next rate would
    /// otherwise be an average over the whole quiet period.
    pub(crate) fn extend_latest(&mut self, until_ms: u64) {
        if let Self::Latest(latest) = self
            && latest.at_ms.is_some()
        {
            latest.at_ms = latest.at_ms.max(NonZeroU64::new(until_ms));
        }
    }

    /// Records a sample. Only active objects get a history.
    pub(crate) fn record_if_active(
        &mut self,
        now_ms: u64,
        values: [u64; N],
        is_active: bool,
        slots: &mut HistorySlots,
    ) {
        match self {
            Self::Full { samples, active_ms } => {
                samples.record(now_ms, values);
                *active_ms = if is_active { now_ms } else { *active_ms };
                if !slots.keep(now_ms.saturating_sub(*active_ms)) {
                    let at_ms = NonZeroU64::new(now_ms);
                    *self = Self::Latest(Box::new(LatestSample { at_ms, values, rates: [0.0; N] }));
                }
            }
            Self::Latest(latest) if is_active && slots.take() => {
                let mut samples = Box::<History<N>>::default();
                if let Some(at_ms) = latest.at_ms {
                    samples.record(at_ms.get(), latest.values);
                }
                samples.record(now_ms, values);
                *self = Self::Full { samples, active_ms: now_ms };
            }
            Self::Latest(latest) => {
                let passed_ms = latest.at_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms.get()));
                let before = latest.values;
                latest.rates =
                    std::array::from_fn(|at| rate(values[at].saturating_sub(before[at]), passed_ms));
                (latest.at_ms, latest.values) = (NonZeroU64::new(now_ms), values);
            }
        }
    }

    /// Returns the current change per second of each metric.
    pub(crate) fn rates(&self) -> [f32; N] {
        match self {
            Self::Latest(latest) => latest.rates,
            Self::Full { samples, .. } => samples.rates().unwrap_or([0.0; N]),
        }
    }

    /// Returns the history, if the object has one.
    pub(crate) fn samples(&self) -> Option<&History<N>> {
        match self {
            Self::Latest(_) => None,
            Self::Full { samples, .. } => Some(samples),
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "averages are approximate")]
fn details(rate: f64, samples: Vec<Sample>) -> MetricDetails {
    let (Some(newest), Some(oldest)) = (samples.first().copied(), samples.last().copied()) else {
        return MetricDetails { rate, ..MetricDetails::default() };
    };
    let passed_ms = newest.timestamp - oldest.timestamp;
    if passed_ms == 0 {
        return MetricDetails { rate, avg_rate: 0.0, avg: newest.sample as f64, samples };
    }
    // The first samples are closer to each other, so values count by the time between them.
    let area = |pair: &[Sample]| {
        let sum = u128::from(pair[0].sample) + u128::from(pair[1].sample);
        sum * u128::from(pair[0].timestamp - pair[1].timestamp)
    };
    let doubled_area: u128 = samples.windows(2).map(area).sum();
    let change = newest.sample as f64 - oldest.sample as f64;
    MetricDetails {
        rate,
        avg_rate: change * 1000.0 / passed_ms as f64,
        avg: doubled_area as f64 / 2.0 / passed_ms as f64,
        samples,
    }
}

/// An object with histories.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum HistoryOf {
    /// The node that responds.
    Node,
    /// A queue by its ID. Only its leader has a history.
    Queue(u64),
    /// Messages that the node's clients published to an exchange.
    Exchange { vhost: String, name: String },
    /// Clients of a vhost on the node, and queues that the node leads.
    Vhost(String),
    /// A connection. Only its node has a history.
    Connection(ConnectionId),
    /// A channel by its connection and number.
    Channel(ConnectionId, u16),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(seconds: u64) -> History<2> {
        let mut history = History::default();
        for at in (0..=seconds).step_by(5) {
            history.record(1_200_000 + at * 1000, [at * 10, 7]);
        }
        history
    }

    #[test]
    fn older_samples_are_kept_in_lower_resolution() {
        let (history, now_ms) = (filled(7200), 1_200_000 + 7_200_000);
        let minute = history.details(0, Span { age_s: 60, incr_s: 5 }, now_ms);
        assert_eq!(minute.samples.len(), 13);
        assert_eq!(minute.samples[0], Sample { timestamp: now_ms, sample: 72_000 });
        assert_eq!(minute.samples[12], Sample { timestamp: now_ms - 60_000, sample: 71_400 });
        assert!((minute.rate - 10.0).abs() < 1e-6 && (minute.avg_rate - 10.0).abs() < 1e-6);
        assert!((minute.avg - 71_700.0).abs() < 1e-6);
        let hour = history.details(0, Span { age_s: 3600, incr_s: 60 }, now_ms);
        assert_eq!(hour.samples.len(), 61);
        assert_eq!(hour.samples[1].timestamp, now_ms - 60_000);
        let day = history.details(1, Span { age_s: 28_800, incr_s: 600 }, now_ms);
        assert_eq!((day.samples.len(), day.rate), (13, 0.0));
        assert!((day.avg - 7.0).abs() < 1e-9);
    }

    #[test]
    fn the_requested_interval_selects_samples() {
        let history = filled(600);
        let details = history.details(0, Span { age_s: 60, incr_s: 30 }, 1_800_000);
        let times: Vec<_> = details.samples.iter().map(|sample| sample.timestamp).collect();
        assert_eq!(times, [1_800_000, 1_770_000, 1_740_000]);
    }

    #[test]
    fn the_number_of_samples_is_limited() {
        let history = filled(100_000);
        let kept: Vec<_> = history.rings.iter().map(VecDeque::len).collect();
        assert_eq!(kept, [13, 31, 61, 49]);
    }

    #[test]
    fn a_single_sample_has_no_rate() {
        let history = filled(0);
        assert_eq!(history.rates(), None);
        let details = history.details(1, Span { age_s: 60, incr_s: 5 }, 1_200_000);
        assert_eq!((details.rate, details.avg_rate, details.samples.len()), (0.0, 0.0, 1));
    }

    #[test]
    fn a_history_has_one_resolution() {
        let (history, now_ms) = (filled(3600), 1_200_000 + 3_600_000);
        let ages = |span| {
            let samples = history.details(0, span, now_ms).samples;
            samples.iter().map(|sample| (now_ms - sample.timestamp) / 1000).collect::<Vec<_>>()
        };
        let expected: Vec<_> = (0..=600).step_by(20).collect();
        assert_eq!(ages(Span { age_s: 600, incr_s: 5 }), expected);
        assert_eq!(ages(Span { age_s: u64::MAX, incr_s: u64::MAX }), [0]);
    }

    #[test]
    fn the_number_of_histories_is_limited() {
        let mut slots = HistorySlots::default();
        let mut objects: [ObjectHistory<1>; 4] = Default::default();
        // The last object is always idle, the first one only later.
        let mut sample = |objects: &mut [ObjectHistory<1>; 4], at_s: u64| {
            slots.start_round(2);
            for (index, object) in objects.iter_mut().enumerate() {
                let value = [at_s.min(1000), at_s, at_s, 0][index];
                object.record(at_s * 1000, [value], &mut slots);
            }
            objects.each_ref().map(|object| object.samples().is_some())
        };
        for at_s in (5..1600).step_by(5) {
            assert_eq!(sample(&mut objects, at_s), [true, true, false, false], "after {at_s} s");
            assert!(at_s == 5 || (objects[2].rates()[0] - 1.0).abs() < 1e-6);
        }
        assert_eq!(sample(&mut objects, 1600), [false, true, false, false], "idle for ten minutes");
        assert_eq!(sample(&mut objects, 1605), [false, true, true, false]);
        let newest = objects[2].samples().unwrap().details(0, Span { age_s: 60, incr_s: 5 }, 1_605_000);
        assert_eq!(newest.samples.len(), 2, "the new history begins with the previous sample");
    }
}
