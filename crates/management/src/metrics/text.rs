//! The text format of Prometheus.

use std::fmt::Write;

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
    Untyped,
}

impl Kind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Untyped => "untyped",
        }
    }
}

/// Metrics in text format.
#[derive(Debug, Default)]
pub(super) struct Text {
    pub(super) out: String,
    name: String,
}

impl Text {
    /// Starts a metric; the following samples belong to it.
    pub(super) fn family(&mut self, prefix: &str, name: &str, kind: Kind, help: &str) {
        self.name = format!("{prefix}{name}");
        // Writing to a string cannot fail.
        let _ = writeln!(self.out, "# TYPE {} {}\n# HELP {} {help}", self.name, kind.as_str(), self.name);
    }

    /// Writes a sample with labels.
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: f64) {
        self.sample_part("", labels, value);
    }

    /// Writes a sample of a part of the metric, such as `_bucket`.
    pub(super) fn sample_part(&mut self, part: &str, labels: &[(&str, &str)], value: f64) {
        self.out.push_str(&self.name);
        self.out.push_str(part);
        for (at, (name, text)) in labels.iter().enumerate() {
            self.out.push(if at == 0 { '{' } else { ',' });
            self.out.push_str(name);
            self.out.push_str("=\"");
            push_escaped(&mut self.out, text);
            self.out.push('"');
        }
        if !labels.is_empty() {
            self.out.push('}');
        }
        let _ = writeln!(self.out, " {value}");
    }

    /// Writes a metric with a single sample.
    pub(super) fn one(&mut self, prefix: &str, name: &str, kind: Kind, help: &str, value: f64) {
        self.family(prefix, name, kind, help);
        self.sample(&[], value);
    }

    /// Writes a histogram: the cumulative counts per bound, the total count and the sum.
    pub(super) fn histogram(
        &mut self,
        labels: &[(&str, &str)],
        buckets: &[(f64, u64)],
        count: u64,
        sum: f64,
    ) {
        for (bound, count) in buckets {
            self.bucket(labels, &bound_text(*bound), *count);
        }
        self.bucket(labels, "+Inf", count);
        self.sample_part("_count", labels, to_f64(count));
        self.sample_part("_sum", labels, sum);
    }

    fn bucket(&mut self, labels: &[(&str, &str)], bound: &str, count: u64) {
        let labels: Vec<_> = labels.iter().copied().chain([("le", bound)]).collect();
        self.sample_part("_bucket", &labels, to_f64(count));
    }
}

/// Formats a bound like Prometheus itself, because dashboards use these labels: `1000.0`, `1e+06`.
fn bound_text(bound: f64) -> String {
    let text = format!("{bound:e}");
    match text.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent))) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => format!("{bound:?}"),
    }
}

fn push_escaped(out: &mut String, text: &str) {
    for character in text.chars() {
        match character {
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str("\\n"),
            character => out.push(character),
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus uses floating point numbers only")]
pub(super) fn to_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_whole_numbers_stay_whole() {
        let mut text = Text::default();
        text.family("a_", "b", Kind::Gauge, "What it is");
        text.sample(&[("queue", "q\"\\\n"), ("vhost", "/")], 3.0);
        text.sample(&[], 0.5);
        assert_eq!(
            text.out,
            "# TYPE a_b gauge\n# HELP a_b What it is\na_b{queue=\"q\\\"\\\\\\n\",vhost=\"/\"} 3\na_b 0.5\n"
        );
    }

    #[test]
    fn a_histogram_ends_with_the_total_count() {
        let mut text = Text::default();
        text.family("", "h", Kind::Histogram, "h");
        text.histogram(&[("x", "y")], &[(0.5, 1), (1.0, 2), (5e7, 2)], 3, 7.5);
        let lines: Vec<_> = text.out.lines().skip(2).collect();
        assert_eq!(
            lines,
            [
                "h_bucket{x=\"y\",le=\"0.5\"} 1",
                "h_bucket{x=\"y\",le=\"1.0\"} 2",
                "h_bucket{x=\"y\",le=\"5e+07\"} 2",
                "h_bucket{x=\"y\",le=\"+Inf\"} 3",
                "h_count{x=\"y\"} 3",
                "h_sum{x=\"y\"} 7.5"
            ]
        );
    }
}
