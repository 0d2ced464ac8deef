//! Times, sizes and counts as people read them, for findings and for the command line.

/// Formats a duration with at most two units: `350 ms`, `45 s`, `3 min 20 s`, `2 d 4 h`.
#[must_use]
pub fn duration(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    let Some(at) = UNITS.iter().position(|(unit_ms, _)| ms >= *unit_ms) else { return format!("{ms} ms") };
    let (unit_ms, unit) = UNITS[at];
    match UNITS.get(at + 1).map(|(next_ms, next)| (ms % unit_ms / next_ms, next)) {
        Some((rest @ 1.., next)) => format!("{} {unit} {rest} {next}", ms / unit_ms),
        _ => format!("{} {unit}", ms / unit_ms),
    }
}

/// Formats a size with a binary unit: `512 B`, `1.5 MiB`.
#[must_use]
pub fn bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return format!("{bytes} B");
    };
    let tenths = (u128::from(bytes) * 10) >> shift;
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

/// Formats a count with a noun whose plural ends in "s": `1 message`, `12,000 messages`.
#[must_use]
pub fn count(count: u64, noun: &str) -> String {
    let mut digits = count.to_string();
    for at in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(at, ',');
    }
    format!("{digits} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Joins words for a sentence: `a, b or c`.
#[must_use]
pub fn alternatives(words: &[&str]) -> String {
    match words {
        [first @ .., last] if !first.is_empty() => format!("{} or {last}", first.join(", ")),
        _ => words.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_written_as_documented() {
        let durations = [0, 999, 45_900, 200_000, 3_600_000, 187_200_000].map(duration);
        assert_eq!(durations, ["0 ms", "999 ms", "45 s", "3 min 20 s", "1 h", "2 d 4 h"]);
        assert_eq!([512, 1024, 3 << 19].map(bytes), ["512 B", "1.0 KiB", "1.5 MiB"]);
        let counts = [1, 999, 1000, 12_345_678].map(|number| count(number, "key"));
        assert_eq!(counts, ["1 key", "999 keys", "1,000 keys", "12,345,678 keys"]);
        assert_eq!([alternatives(&["a"]), alternatives(&["a", "b", "c"])], ["a", "a, b or c"]);
    }
}
