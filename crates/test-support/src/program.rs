//! The program under test.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// Returns the path of the program that `WARREN_TEST_BIN` names, which `scripts/test` sets. Under plain `cargo test`,
/// the first call builds the program as `scripts/run` does, so that no test runs against an outdated one.
///
/// # Panics
/// If the build fails.
#[must_use]
pub fn program() -> PathBuf {
    static PROGRAM: LazyLock<PathBuf> =
        LazyLock::new(|| env::var_os("WARREN_TEST_BIN").map_or_else(build, PathBuf::from));
    PROGRAM.clone()
}

fn build() -> PathBuf {
    // A test program is in TARGET/PROFILE/build/PACKAGE/HASH/out.
    let target = env::current_exe().unwrap().ancestors().nth(6).unwrap().to_owned();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--release", "--locked", "--package", "warren", "--target-dir"]).arg(&target);
    let status = cargo.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).status();
    assert!(status.unwrap().success(), "the program cannot be built; see the errors above");
    target.join("release/warren")
}
