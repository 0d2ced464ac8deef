//! Counters, rates and histories in RabbitMQ's format.

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use time::UtcDateTime;
use warren_broker::counts::MessageCounts;
use warren_broker::exit::{Exit, MessageFlow};
use warren_server::Control;
use warren_server::statistics::{HistoryOf, MetricDetails, Sample, Span, Spans};

use super::common::Object;
use crate::http::{ApiResult, List, ListQuery, Parameters};

const COUNT: usize = MessageCounts::COUNT;

/// The field names for the rates of [`MessageCounts::NAMES`].
const DETAILS: [&str; COUNT] = [
    "publish_details",
    "confirm_details",
    "return_unroutable_details",
    "drop_unroutable_details",
    "deliver_details",
    "deliver_no_ack_details",
    "get_details",
    "get_no_ack_details",
    "get_empty_details",
    "redeliver_details",
    "ack_details",
];
/// Counters that exist for channels but not for queues.
const PUBLISHER_COUNTS: [&str; 3] = ["confirm", "return_unroutable", "drop_unroutable"];

/// The counters that are summed up in `deliver_get`.
const DELIVERED: [&str; 4] = ["deliver", "deliver_no_ack", "get", "get_no_ack"];

/// A rate per second, with its history if it has samples.
#[derive(Clone, Debug, Default)]
pub(super) struct Rate(MetricDetails);

impl Serialize for Rate {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !self.0.samples.is_empty() {
            return self.0.serialize(serializer);
        }
        let mut object = Object::new(serializer)?;
        object.field("rate", self.0.rate)?;
        object.end()
    }
}

/// Histories by the names of their counters.
#[derive(Clone, Debug, Default)]
pub(super) struct Histories(pub(super) Vec<(String, MetricDetails)>);

impl Histories {
    /// Fetches the histories of an object from all nodes, if the request asks for them.
    pub(super) async fn fetch(control: &Control, of: HistoryOf, parameters: &Parameters) -> Self {
        let Some(spans) = spans(parameters) else { return Self::default() };
        Self::fetch_all(control, vec![of], spans).await.pop().unwrap_or_default()
    }

    async fn fetch_all(control: &Control, of: Vec<HistoryOf>, spans: Spans) -> Vec<Self> {
        let mut sums = vec![Self::default(); of.len()];
        for (_, all) in control.statistics().histories(of, spans).await {
            sums.iter_mut().zip(all).for_each(|(sum, series)| sum.add(Self(series.unwrap_or_default().0)));
        }
        sums
    }

    /// Returns the rate of a counter with its history, or `current` if there is no history.
    pub(super) fn rate(&self, name: &str, current: f64) -> Rate {
        self.sum(&[name], current)
    }

    /// Returns the rate and history of the number of all messages in queues.
    pub(super) fn depth_rate(&self) -> Rate {
        self.sum(&["messages_ready", "messages_unacknowledged", "messages_delayed"], 0.0)
    }

    /// Adds the histories of another node.
    fn add(&mut self, other: Self) {
        for (name, details) in other.0 {
            match self.0.iter_mut().find(|(key, _)| *key == name) {
                Some((_, sum)) => add(sum, &details),
                None => self.0.push((name, details)),
            }
        }
    }

    /// Like [`Self::rate`], for the sum of several counters.
    fn sum(&self, names: &[&str], current: f64) -> Rate {
        let mut found = self.0.iter().filter(|(key, _)| names.contains(&key.as_str()));
        let Some((_, first)) = found.next() else {
            return Rate(MetricDetails { rate: current, ..MetricDetails::default() });
        };
        let mut sum = first.clone();
        found.for_each(|(_, details)| add(&mut sum, details));
        Rate(sum)
    }
}

/// A row of a list whose object has histories.
pub(super) trait HasHistories: Serialize {
    fn history_of(&self) -> HistoryOf;
    fn set_histories(&mut self, histories: Histories);
}

/// Responds with a list. If the request asks for histories, they are fetched for the rows of the requested page.
pub(super) async fn reply_with_histories(
    control: &Control,
    query: &ListQuery,
    rows: Vec<impl HasHistories>,
) -> ApiResult {
    Ok(reply_with_selected(control, query, query.apply(rows)?).await)
}

/// Like [`reply_with_histories`], for rows that are already filtered, sorted and cut.
pub(super) async fn reply_with_selected(
    control: &Control,
    query: &ListQuery,
    mut list: List<impl HasHistories>,
) -> axum::response::Response {
    if let Some(spans) = spans(&query.parameters) {
        let all =
            Histories::fetch_all(control, list.items.iter().map(HasHistories::history_of).collect(), spans)
                .await;
        list.items.iter_mut().zip(all).for_each(|(row, histories)| row.set_histories(histories));
    }
    query.reply_with(list)
}

fn add(sum: &mut MetricDetails, other: &MetricDetails) {
    sum.rate += other.rate;
    sum.avg_rate += other.avg_rate;
    sum.avg += other.avg;
    // Nodes take their samples at different times. The longer history defines the times of the sum.
    let own = std::mem::take(&mut sum.samples);
    let start_ms = |samples: &[Sample]| samples.last().map_or(u64::MAX, |oldest| oldest.timestamp);
    let longer = if start_ms(&own) <= start_ms(&other.samples) { &own } else { &other.samples };
    let sample = |&Sample { timestamp, .. }: &Sample| Sample {
        timestamp,
        sample: value_at(&own, timestamp).saturating_add(value_at(&other.samples, timestamp)),
    };
    sum.samples = longer.iter().map(sample).collect();
}

/// Estimates a value from the two nearest samples. The newest sample comes first.
fn value_at(samples: &[Sample], time_ms: u64) -> u64 {
    let later = samples.iter().take_while(|sample| sample.timestamp > time_ms).count();
    let at = later.max(1);
    let (Some(newer), Some(older)) = (samples.get(at - 1), samples.get(at)) else {
        return samples.last().map_or(0, |oldest| oldest.sample);
    };
    let ms_between = |from_ms, to_ms| i128::from(to_ms) - i128::from(from_ms);
    let change = i128::from(newer.sample) - i128::from(older.sample);
    let passed_ms = ms_between(older.timestamp, time_ms);
    let change = change * passed_ms / ms_between(older.timestamp, newer.timestamp).max(1);
    u64::try_from((i128::from(older.sample) + change).max(0)).unwrap_or(u64::MAX)
}

/// Parses which histories are requested. A kind that is not mentioned has the span of another one.
fn spans(parameters: &Parameters) -> Option<Spans> {
    let [lengths, msg_rates, data_rates] =
        ["lengths", "msg_rates", "data_rates"].map(|kind| span(parameters, kind));
    let default = lengths.or(msg_rates).or(data_rates)?;
    Some(Spans {
        lengths: lengths.unwrap_or(default),
        msg_rates: msg_rates.unwrap_or(default),
        data_rates: data_rates.unwrap_or(default),
    })
}

/// Parses which histories of nodes are requested. By default, they have the span of message rates.
pub(super) fn node_spans(parameters: &Parameters) -> Option<Spans> {
    let span = span(parameters, "node_stats").or_else(|| Some(spans(parameters)?.msg_rates))?;
    Some(Spans { lengths: span, msg_rates: span, data_rates: span })
}

fn span(parameters: &Parameters, kind: &str) -> Option<Span> {
    let number = |field: &str| {
        let text = parameters.get(&format!("{kind}_{field}"))?;
        text.parse().ok().filter(|number| *number > 0)
    };
    Some(Span { age_s: number("age")?, incr_s: number("incr")? })
}

/// The field `message_stats`.
#[derive(Clone, Debug, Default)]
pub(super) struct MessageStats {
    counts: [u64; COUNT],
    rates: [f64; COUNT],
    histories: Histories,
    /// Whether to omit the counters that queues do not have.
    is_of_queue: bool,
    /// Disk reads and writes; only known for the whole node.
    disk: Option<[u64; 2]>,
}

impl MessageStats {
    /// Combines counters and rates; missing rates are 0.
    pub(super) fn new(counts: &MessageCounts, rates: &[f32]) -> Self {
        let rate = |at: usize| rates.get(at).copied().map_or(0.0, rounded);
        Self { counts: counts.to_array(), rates: std::array::from_fn(rate), ..Self::default() }
    }

    /// Returns the statistics of a queue; `None` if it has never been used.
    pub(super) fn of_queue(counts: &MessageCounts, rates: Option<&[f32; COUNT]>) -> Option<Self> {
        let rates = rates.map_or(&[][..], |rates| &rates[..]);
        (!counts.is_zero()).then(|| Self { is_of_queue: true, ..Self::new(counts, rates) })
    }

    /// Adds histories.
    pub(super) fn with(mut self, histories: &Histories) -> Self {
        self.histories = histories.clone();
        self
    }

    /// Adds disk reads and writes.
    pub(super) fn with_disk(mut self, reads: u64, writes: u64) -> Self {
        self.disk = Some([reads, writes]);
        self
    }

    fn delivered(&self) -> (u64, f64) {
        let mut sum = (0, 0.0);
        for (at, name) in MessageCounts::NAMES.iter().enumerate() {
            if DELIVERED.contains(name) {
                sum = (sum.0 + self.counts[at], sum.1 + self.rates[at]);
            }
        }
        sum
    }
}

/// Rounds a rate for display.
pub(super) fn rounded(rate: f32) -> f64 {
    (f64::from(rate) * 10.0).round() / 10.0
}

impl Serialize for MessageStats {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (at, name) in MessageCounts::NAMES.iter().enumerate() {
            if self.is_of_queue && PUBLISHER_COUNTS.contains(name) {
                continue;
            }
            map.serialize_entry(name, &self.counts[at])?;
            map.serialize_entry(DETAILS[at], &self.histories.rate(name, self.rates[at]))?;
        }
        let (count, rate) = self.delivered();
        map.serialize_entry("deliver_get", &count)?;
        map.serialize_entry("deliver_get_details", &self.histories.sum(&DELIVERED, rate))?;
        // Only the histories of a queue have these. Their sums are in its `flow`.
        for (name, details) in
            self.histories.0.iter().filter(|(name, _)| matches!(&**name, "reject" | "dead_letter"))
        {
            map.serialize_entry(&format!("{name}_details"), details)?;
        }
        if let Some([reads, writes]) = self.disk {
            map.serialize_entry("disk_reads", &reads)?;
            map.serialize_entry("disk_reads_details", &Rate::default())?;
            map.serialize_entry("disk_writes", &writes)?;
            map.serialize_entry("disk_writes_details", &Rate::default())?;
        }
        map.end()
    }
}

/// Formats a time like RabbitMQ: `2026-11-22T00:50:44.822+00:00`.
#[must_use]
pub(super) fn time_text(unix_ms: u64) -> String {
    // Only a test that advances the clock of a temporary broker can get beyond the year 9999.
    let time =
        UtcDateTime::from_unix_timestamp_nanos(i128::from(unix_ms) * 1_000_000).unwrap_or(UtcDateTime::MAX);
    let (hour, minute, second, ms) = time.as_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{ms:03}+00:00", time.date())
}

/// Returns how many messages have entered a queue or exchange, and how many have left for each reason.
pub(super) fn flow_json(flow: &MessageFlow) -> serde_json::Value {
    let left: serde_json::Map<_, _> =
        flow.exits().map(|(exit, count)| (exit.name().to_owned(), count.into())).collect();
    let undeliverable = flow.exits().filter(|(exit, _)| matches!(exit, Exit::Undeliverable(_)));
    let undeliverable: u64 = undeliverable.map(|(_, count)| count).sum();
    serde_json::json!({"entered": flow.entered(), "left": left, "undeliverable": undeliverable})
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_names_of_rates_match_their_counters() {
        let names = MessageCounts::NAMES.map(|name| format!("{name}_details"));
        assert_eq!(DETAILS.map(str::to_owned), names);
    }

    #[test]
    fn queue_statistics_contain_the_delivered_total() {
        let counts = MessageCounts { publish: 3, deliver: 2, get: 1, ..MessageCounts::default() };
        let rates: [f32; COUNT] = std::array::from_fn(|at| if at == 0 { 1.24 } else { 0.5 });
        let stats = serde_json::to_value(MessageStats::of_queue(&counts, Some(&rates)).unwrap()).unwrap();
        assert_eq!(stats["publish_details"], json!({"rate": 1.2}));
        assert_eq!(stats["deliver_get"], 3);
        assert_eq!(stats["deliver_get_details"], json!({"rate": 2.0}));
        assert!(stats.get("confirm").is_none());
        assert!(MessageStats::of_queue(&MessageCounts::default(), None).is_none());
    }

    #[test]
    fn histories_of_nodes_are_added_although_they_have_samples_of_other_times() {
        let history = |samples: &[(u64, u64)]| {
            let sample = |&(timestamp, sample)| Sample { timestamp, sample };
            let samples = samples.iter().map(sample).collect();
            Histories(vec![("publish".to_owned(), MetricDetails { samples, ..MetricDetails::default() })])
        };
        let (long, short) = (history(&[(30, 300), (20, 200), (10, 100)]), history(&[(28, 60), (18, 50)]));
        for (first, second) in [(&long, &short), (&short, &long)] {
            let mut sum = Histories::default();
            sum.add(first.clone());
            sum.add(second.clone());
            let samples = sum.0[0].1.samples.iter().map(|sample| (sample.timestamp, sample.sample));
            assert_eq!(samples.collect::<Vec<_>>(), [(30, 362), (20, 252), (10, 150)]);
        }
    }

    #[test]
    fn times_are_formatted_as_dates() {
        assert_eq!(time_text(0), "1970-01-01T00:00:00.000+00:00");
        assert_eq!(time_text(951_782_399_999), "2000-02-28T23:59:59.999+00:00");
        assert_eq!(time_text(951_782_400_000), "2000-02-29T00:00:00.000+00:00");
        assert_eq!(time_text(1_795_308_644_822), "2026-11-22T00:50:44.822+00:00");
        assert_eq!(time_text(u64::MAX), "9999-12-31T23:59:59.999+00:00");
    }
}
