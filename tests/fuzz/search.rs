//! Hands the inputs of libFuzzer to the target that `WARREN_FUZZ_TARGET` names. `scripts/fuzz` builds and runs it.

#![no_main]
#![expect(clippy::unwrap_used, reason = "a failed unwrap is a finding")]

mod targets;

use std::sync::LazyLock;

#[expect(clippy::disallowed_methods, reason = "libFuzzer owns the command line")]
static TARGET: LazyLock<targets::Target> = LazyLock::new(|| {
    let wanted = std::env::var("WARREN_FUZZ_TARGET").unwrap();
    targets::ALL.iter().find(|(name, _)| *name == wanted).expect("there is no such target").1
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| targets::run(*TARGET, input));
