//! Replays the inputs that coverage-guided fuzzing has collected. `scripts/fuzz` searches for more.
//!
//! - `targets`: the code under test, and what must hold for any input
//! - `corpus/`: one file per target, in which each input follows its length, a big-endian `u16`
//! - `search`: the program that libFuzzer drives

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test, which prints why")]

mod targets;

use std::path::Path;

/// One test for all targets, because they measure the memory of the whole process.
#[test]
fn all_inputs_of_the_corpus_pass() {
    for (name, target) in targets::ALL {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fuzz/corpus/{name}.bin"));
        let corpus = std::fs::read(file).unwrap();
        let (mut rest, mut count) = (corpus.as_slice(), 0);
        while let Some((length, after)) = rest.split_first_chunk() {
            let input;
            (input, rest) = after.split_at(u16::from_be_bytes(*length).into());
            let passes = std::panic::catch_unwind(|| targets::run(target, input)).is_ok();
            assert!(passes, "the target {name} fails with \"{}\"", input.escape_ascii());
            count += 1;
        }
        assert!(count >= 10, "the target {name} has only {count} inputs");
    }
}
