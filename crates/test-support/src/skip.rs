//! Tests that cannot run on this machine.

use std::io::Write;

/// Reports that the current test has not run. Rust counts it as passed, so `scripts/test` looks for this line, counts
/// the test as skipped instead, and fails in CI.
pub fn skip(reason: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    // Not `eprintln!`: the output of passing tests is hidden. One write, so that no other output gets in between.
    let _ = std::io::stderr().write_all(format!("\nskipped: {test}: {reason}\n").as_bytes());
}
