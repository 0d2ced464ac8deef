//! Golden files: encoded values of every cluster version, in `fixtures/wire/VERSION/FORMAT.txt` of this crate.
//! `docs/internals/formats.md` says what to do if a check fails.
//!
//! Each value has two lines: its bytes, and what they mean. The second one reveals fields and variants that have
//! changed places.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

/// Number of random values from which those for a new file are chosen.
const CANDIDATES: usize = 3000;

/// Checks a format on disk: the values of all versions are decoded as before, and those of the `supported` ones are encoded as
/// before.
///
/// With `WARREN_WRITE_FIXTURES`, writes the newest version's file again from `values`. The files of earlier versions never
/// change. If their values now have other types, the new meanings are written to `FORMAT.from-VERSION.txt` of the newest version.
pub fn check<T: Debug>(
    format: &str,
    supported: RangeInclusive<u16>,
    values: impl Strategy<Value = T>,
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> Option<T>,
) {
    check_from(1, format, supported, values, encode, decode);
}

/// Like [`check`], for a format that is only sent to other nodes. Nothing has to decode its unsupported versions.
pub fn check_sent<T: Debug>(
    format: &str,
    supported: RangeInclusive<u16>,
    values: impl Strategy<Value = T>,
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> Option<T>,
) {
    check_from(*supported.start(), format, supported, values, encode, decode);
}

fn check_from<T: Debug>(
    first: u16,
    format: &str,
    supported: RangeInclusive<u16>,
    values: impl Strategy<Value = T>,
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> Option<T>,
) {
    let (writes, newest) = (std::env::var_os("WARREN_WRITE_FIXTURES").is_some(), *supported.end());
    let newest_file = file(newest, format);
    assert!(writes || newest_file.exists(), "{} is missing", newest_file.display());
    if writes {
        let lines =
            examples(&values).into_iter().map(|value| BASE64_STANDARD.encode(encode(&value)) + "\n-\n");
        fs::create_dir_all(newest_file.parent().unwrap()).unwrap();
        fs::write(&newest_file, lines.collect::<String>()).unwrap();
    }
    for version in first..=newest {
        let path = file(version, format);
        // The format may be younger than this version.
        let Ok(released) = fs::read_to_string(&path) else { continue };
        let reread = |later| file(later, &format!("{format}.from-{version}"));
        let meanings = (version + 1..=newest).rev().find_map(|later| fs::read_to_string(reread(later)).ok());
        let meanings = meanings.unwrap_or_else(|| released.clone());
        let (mut expected, mut actual) = (meanings.lines().skip(1).step_by(2), String::new());
        for line in released.lines().step_by(2) {
            let meaning = expected.next().unwrap_or_default();
            let place = format!("{}: {meaning}", path.display());
            let bytes = BASE64_STANDARD.decode(line).unwrap();
            let value = decode(&bytes).unwrap_or_else(|| panic!("cannot decode {place}"));
            assert!(!supported.contains(&version) || encode(&value) == bytes, "another encoding for {place}");
            assert!(writes || describe(&value) == meaning, "{value:?} instead of {place}");
            actual += &format!("{line}\n{}\n", describe(&value));
        }
        if writes && actual != meanings {
            fs::write(if version == newest { path } else { reread(newest) }, actual).unwrap();
        }
    }
}

fn file(version: u16, format: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/wire/{version}/{format}.txt"))
}

/// Escapes all characters outside ASCII, because `Debug` escapes other ones in each version of Rust.
fn describe(value: &impl Debug) -> String {
    let escape = |c: char| if c.is_ascii() { c.to_string() } else { c.escape_unicode().to_string() };
    format!("{value:?}").chars().map(escape).collect()
}

/// Returns short values in which each variant and field occurs, and each flag with both values.
fn examples<T: Debug>(values: &impl Strategy<Value = T>) -> Vec<T> {
    let mut runner = TestRunner::deterministic();
    let mut candidates: Vec<_> =
        (0..CANDIDATES).map(|_| values.new_tree(&mut runner).unwrap().current()).collect();
    candidates.sort_by_cached_key(|value| format!("{value:?}").len());
    let mut seen = BTreeSet::new();
    candidates.retain(|value| {
        let text = format!("{value:?}").replace("\\\\", "").replace("\\\"", "");
        // Texts count as equal unless they are empty.
        let text: String = text.replace("\"\"", "").split('"').step_by(2).collect::<Vec<_>>().join(" text ");
        let words: Vec<_> =
            text.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty()).collect();
        let is_first = seen.insert(words.first().copied().unwrap_or_default().to_owned());
        words.windows(2).filter(|pair| seen.insert(pair.join(" "))).count() > 0 || is_first
    });
    candidates
}
