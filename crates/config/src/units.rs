//! Sizes and durations with a unit, such as `"4GiB"` and `"30s"`.
//!
//! The name of a key says what its plain number means: bytes if it contains `bytes`, milliseconds if it ends with `_ms`,
//! seconds if it ends with `_s`. Each such key also accepts a text with a unit, from the file and from overlays. The
//! text becomes the plain number before its range is checked, so no other code knows about units.

/// Units of sizes in lower case. A single character means a power of 1024, as in RabbitMQ, Docker and systemd.
const SIZE_UNITS: [(&[&str], u128); 9] = [
    (&["", "b"], 1),
    (&["kb"], 1000),
    (&["mb"], 1_000_000),
    (&["gb"], 1_000_000_000),
    (&["tb"], 1_000_000_000_000),
    (&["kib", "ki", "k"], 1 << 10),
    (&["mib", "mi", "m"], 1 << 20),
    (&["gib", "gi", "g"], 1 << 30),
    (&["tib", "ti", "t"], 1 << 40),
];

/// Units of durations, in milliseconds. They are in lower case only, because `M` could mean months.
const DURATION_UNITS: [(&[&str], u128); 5] =
    [(&["ms"], 1), (&["s"], 1000), (&["m", "min"], 60_000), (&["h"], 3_600_000), (&["d"], 86_400_000)];

/// The meaning of a key's plain number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Milliseconds,
    Seconds,
}

impl Unit {
    /// Returns the unit in the name of a key.
    pub(super) fn of(key: &str) -> Option<Self> {
        // Bytes come first, because `scrub_bytes_per_s` is no duration.
        if key.contains("bytes") {
            Some(Self::Bytes)
        } else if key.ends_with("_ms") {
            Some(Self::Milliseconds)
        } else {
            key.ends_with("_s").then_some(Self::Seconds)
        }
    }

    /// Converts a text to a number of this unit. A size is rounded down to bytes. A duration that is no whole number
    /// of this unit is invalid: `"500ms"` would otherwise become 0 seconds, which turns several timeouts off.
    #[must_use]
    pub fn parse(self, text: &str) -> Option<i64> {
        let text = text.trim();
        if let Ok(number) = text.parse() {
            return Some(number);
        }
        let number = match self {
            Self::Bytes => {
                let text = text.to_ascii_lowercase();
                let (quantity, rest) = Quantity::split_off(&text, &SIZE_UNITS)?;
                rest.is_empty().then(|| quantity.numerator / quantity.denominator)?
            }
            Self::Milliseconds => duration_ms(text)?,
            Self::Seconds => duration_ms(text).filter(|ms| ms.is_multiple_of(1000))? / 1000,
        };
        number.try_into().ok()
    }

    /// Describes the valid values in errors.
    pub(super) fn allowed(self) -> &'static str {
        match self {
            Self::Bytes => "a number of bytes, or a size such as \"512MiB\" or \"4GB\"",
            Self::Milliseconds => {
                "a number of milliseconds, or a duration such as \"250ms\", \"30s\" or \"1h30m\""
            }
            Self::Seconds => {
                "a number of seconds, or a duration of whole seconds such as \"30s\", \"1h30m\" or \"7d\""
            }
        }
    }

    /// Returns a regular expression for the texts that [`Self::parse`] understands.
    pub(super) fn pattern(self) -> String {
        const NUMBER: &str = r"[0-9]+(\.[0-9]+)? *";
        if self == Self::Bytes {
            // JSON Schema has no flag to ignore the case.
            let any_case = |name: &&str| {
                name.chars().map(|c| format!("[{c}{}]", c.to_ascii_uppercase())).collect::<String>()
            };
            let names: Vec<_> = SIZE_UNITS.iter().flat_map(|(names, _)| *names).map(any_case).collect();
            return format!("^ *{NUMBER}({}) *$", names.join("|"));
        }
        let names: Vec<_> = DURATION_UNITS.iter().flat_map(|(names, _)| *names).copied().collect();
        format!("^ *([0-9]+ *|({NUMBER}({}) *)+)$", names.join("|"))
    }
}

/// Adds the parts of a duration such as `1h30m`.
fn duration_ms(mut text: &str) -> Option<u128> {
    let mut sum_ms = 0_u128;
    loop {
        let (Quantity { numerator, denominator }, rest) = Quantity::split_off(text, &DURATION_UNITS)?;
        sum_ms =
            sum_ms.checked_add(numerator.is_multiple_of(denominator).then(|| numerator / denominator)?)?;
        if rest.is_empty() {
            return Some(sum_ms);
        }
        text = rest;
    }
}

/// A decimal number times its unit, as an exact fraction.
struct Quantity {
    numerator: u128,
    denominator: u128,
}

impl Quantity {
    /// Reads a number and one of `units` from the start of a text. Also returns the rest.
    fn split_off<'a>(text: &'a str, units: &[(&[&str], u128)]) -> Option<(Self, &'a str)> {
        let (number, rest) = split_while(text, |c| c.is_ascii_digit() || c == '.');
        let (unit, rest) = split_while(rest.trim_start(), |c| c.is_ascii_alphabetic());
        let (_, factor) = units.iter().find(|(names, _)| names.contains(&unit))?;
        let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
        if whole.is_empty() || decimals.is_empty() {
            return None;
        }
        let numerator = format!("{whole}{decimals}").parse::<u128>().ok()?.checked_mul(*factor)?;
        let denominator = 10_u128.checked_pow(decimals.len().try_into().ok()?)?;
        Some((Self { numerator, denominator }, rest.trim_start()))
    }
}

fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()))
}
