//! The results of a run and their output.

use std::fmt::Write as _;

use hdrhistogram::Histogram;

use crate::Result;
use crate::ledger::DeliveryErrors;

/// The results of one scenario.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) figures: Vec<(String, f64, &'static str)>,
    pub(crate) notes: Vec<String>,
    /// Messages or other objects per second.
    pub(crate) rate: Option<f64>,
    /// CPU time of the broker per message.
    pub(crate) cpu_us: Option<f64>,
    /// Figure for comparing brokers; higher is better.
    pub(crate) score: Option<f64>,
    /// Further figures of the scenario in a few words.
    pub(crate) remark: String,
    pub(crate) delivery_errors: DeliveryErrors,
    /// Whether all messages were checked.
    pub(crate) checked: bool,
}

impl Outcome {
    pub(crate) fn add_figure(&mut self, name: impl Into<String>, value: f64, unit: &'static str) {
        self.figures.push((name.into(), value, unit));
    }

    /// Adds a figure if it is known.
    pub(crate) fn add_figure_if(&mut self, name: impl Into<String>, value: Option<f64>, unit: &'static str) {
        if let Some(value) = value {
            self.add_figure(name, value, unit);
        }
    }

    /// Adds the percentiles of times in nanoseconds. Returns p50 and p99 in microseconds.
    pub(crate) fn percentiles(&mut self, name: &str, times: &Histogram<u64>) -> (f64, f64) {
        let us = |ns: u64| ns as f64 / 1e3;
        for (label, quantile) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)] {
            self.add_figure(format!("{name} {label}"), us(times.value_at_quantile(quantile)), "us");
        }
        self.add_figure(format!("{name} max"), us(times.max()), "us");
        (us(times.value_at_quantile(0.5)), us(times.value_at_quantile(0.99)))
    }

    /// Fails if messages were not delivered correctly.
    pub(crate) fn check(&self, broker: &str) -> Result<()> {
        self.delivery_errors.summary().map_or(Ok(()), |errors| Err(format!("{broker}: {errors}")))
    }

    /// Formats the results as aligned lines with name and value.
    pub(crate) fn lines(&self) -> Vec<String> {
        let width = self.figures.iter().map(|(name, ..)| name.chars().count()).max().unwrap_or(0);
        let figures = self.figures.iter().map(|(name, value, unit)| {
            format!("{name:width$}  {:>12} {unit}", number(*value)).trim_end().to_owned()
        });
        let success = self.checked.then(|| "all messages delivered once and in order".to_owned());
        figures.chain(self.notes.iter().cloned()).chain(self.delivery_errors.summary().or(success)).collect()
    }

    /// Formats the results as one JSON object; field names contain the units.
    pub(crate) fn json(&self, scenario: &str, broker: &str) -> String {
        let mut text = format!("{{\"scenario\":{},\"broker\":{}", quoted(scenario), quoted(broker));
        for (name, value, unit) in &self.figures {
            let unit = unit.replace("/s", " per_s").replace('%', "percent");
            let name = format!("{name} {}", unit.trim()).trim().replace([' ', '/', '-', '.'], "_");
            let _ = write!(text, ",{}:{value}", quoted(&name));
        }
        let DeliveryErrors { lost, duplicated, out_of_order, damaged, rejected, early } =
            self.delivery_errors;
        let _ = write!(
            text,
            ",\"lost\":{lost},\"duplicated\":{duplicated},\"out_of_order\":{out_of_order},\
             \"damaged\":{damaged},\"rejected\":{rejected},\"early\":{early}}}"
        );
        text
    }
}

/// Creates a histogram for times up to five minutes, in nanoseconds.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 300_000_000_000, 3).unwrap_or_else(|_| unreachable!("valid bounds"))
}

pub(crate) fn merged<'h>(all: impl Iterator<Item = &'h Histogram<u64>>) -> Histogram<u64> {
    all.fold(histogram(), |mut sum, one| {
        let _ = sum.add(one);
        sum
    })
}

/// Formats a number: three significant digits below 100, groups of three digits above.
pub(crate) fn number(value: f64) -> String {
    if value.abs() < 9.995 {
        return format!("{value:.2}");
    }
    if value.abs() < 99.95 {
        return format!("{value:.1}");
    }
    let digits = format!("{:.0}", value.abs());
    let mut text = if value < 0.0 { "-".to_owned() } else { String::new() };
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a size in bytes.
pub(crate) fn byte_size(value: f64) -> String {
    let units = ["B", "KiB", "MiB", "GiB"];
    let (mut value, mut unit) = (value, 0);
    while value.abs() >= 1024.0 && unit + 1 < units.len() {
        (value, unit) = (value / 1024.0, unit + 1);
    }
    format!("{} {}", number(value), units[unit])
}

/// Formats a time in microseconds.
pub(crate) fn duration(us: f64) -> String {
    if us < 1000.0 { format!("{} us", number(us)) } else { format!("{} ms", number(us / 1000.0)) }
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from("\"");
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            character if character.is_control() => quoted.push(' '),
            character => quoted.push(character),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_readable() {
        let cases =
            [(0.123, "0.12"), (12.34, "12.3"), (123.4, "123"), (1234567.0, "1,234,567"), (-4096.0, "-4,096")];
        for (value, text) in cases {
            assert_eq!(number(value), text);
        }
        assert_eq!((byte_size(1536.0), duration(1500.0)), ("1.50 KiB".to_owned(), "1.50 ms".to_owned()));
    }

    #[test]
    fn json_names_carry_units() {
        let mut outcome = Outcome::default();
        outcome.add_figure("delivered", 5.0, "/s");
        outcome.add_figure("bodies", 1.5, "MiB/s");
        let text = outcome.json("a\"b", "c");
        assert!(
            text.starts_with(
                r#"{"scenario":"a\"b","broker":"c","delivered_per_s":5,"bodies_MiB_per_s":1.5,"lost":0"#
            ),
            "{text}"
        );
    }

    #[test]
    fn percentiles_are_of_the_recorded_times() {
        let mut times = histogram();
        (1..=1000).for_each(|n| times.record(n * 10_000).unwrap());
        let (p50, p99) = Outcome::default().percentiles("x", &times);
        assert!((4990.0..5010.0).contains(&p50) && (9880.0..9920.0).contains(&p99), "{p50} {p99}");
    }
}
