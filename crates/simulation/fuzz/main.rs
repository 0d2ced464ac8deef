//! Coverage-guided fuzzing of the parsers. As a test, this replays the inputs that the search has collected. With the
//! feature `fuzz` it is the program with which `scripts/fuzz` searches for more.
//!
//! - `targets`: the code under test, and what must hold for any input
//! - `replay`: reads the files in `../corpus/`
//!
//! The target `operations` needs a whole node and the model, so it is part of `crates/simulation/src/`.

#![cfg_attr(feature = "fuzz", no_main)]
#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test, which prints why")]

mod replay;
mod targets;

/// One test for all targets, because they measure the memory of the whole process.
#[test]
fn all_inputs_of_the_corpus_pass() {
    for (name, target) in targets::ALL {
        replay::replay(name, |input| targets::run(target, input));
    }
}

#[cfg(feature = "fuzz")]
libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    #[expect(clippy::disallowed_methods, reason = "libFuzzer owns the command line")]
    static TARGET: std::sync::LazyLock<targets::Target> = std::sync::LazyLock::new(|| {
        let wanted = std::env::var("WARREN_FUZZ_TARGET").unwrap();
        targets::ALL.iter().find(|(name, _)| *name == wanted).expect("there is no such target").1
    });
    targets::run(*TARGET, input);
});
